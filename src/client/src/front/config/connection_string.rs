//! The format of a connection string, which is a client's whole configuration in one word.
//!
//! ```text
//! string   = "genconn_" Base32(field... checksum)
//! field    = kind: u8, length: u16, bytes
//! checksum = CRC-32 of the fields: u32
//! ```
//!
//! Numbers are big-endian. Base32 without padding has only capitals and digits, so no shell or file format needs quotes for it, and whatever
//! else a transfer has added can be ignored. The checksum detects accidents, not forgery. No error has a part of the text.

use bytes::{Buf as _, BufMut as _};
use crc::{CRC_32_ISO_HDLC, Crc};
use data_encoding::BASE32_NOPAD;

use crate::secret::CONNECTION_STRING_PREFIX as PREFIX;

/// The most bytes in all fields. Their text stays below the 128 KiB that Linux allows a variable.
const MAX_FIELDS_BYTES: usize = u16::MAX as usize;

const CHECKSUM: Crc<u32> = Crc::<u32>::new(&CRC_32_ISO_HDLC);

// The kinds of fields.
const KEY: u8 = 1;
const CERTIFICATE: u8 = 2;
const CA: u8 = 3;
const CLUSTER: u8 = 4;
const SEED: u8 = 5;
const ZONE: u8 = 6;

/// Why a text is no connection string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Invalid {
    #[error("it does not begin with `{PREFIX}`; use the whole line that `generation connection-string` prints")]
    Prefix,
    #[error("it is truncated or damaged; use the whole line that `generation connection-string` prints")]
    Damaged,
    #[error("a later release has written it; upgrade this program")]
    Newer,
}

/// The contents of a connection string. Certificates and the key are in DER. It has no `Debug`, because of the key.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) key: Vec<u8>,
    pub(super) chain: Vec<Vec<u8>>,
    pub(super) authorities: Vec<Vec<u8>>,
    pub(super) cluster: String,
    pub(super) seeds: Vec<String>,
    pub(super) zone: Option<String>,
}

impl Contents {
    /// Returns the string, or `None` if it would be too long.
    pub(super) fn encode(&self) -> Option<String> {
        let fields = std::iter::once((KEY, &self.key[..]))
            .chain(self.chain.iter().map(|der| (CERTIFICATE, &der[..])))
            .chain(self.authorities.iter().map(|der| (CA, &der[..])))
            .chain([(CLUSTER, self.cluster.as_bytes())])
            .chain(self.seeds.iter().map(|seed| (SEED, seed.as_bytes())))
            .chain(self.zone.iter().map(|zone| (ZONE, zone.as_bytes())));
        let mut bytes = Vec::new();
        for (kind, value) in fields {
            bytes.put_u8(kind);
            bytes.put_u16(value.len().try_into().ok()?);
            bytes.put_slice(value);
        }
        (bytes.len() <= MAX_FIELDS_BYTES).then(|| seal(bytes))
    }

    pub(super) fn decode(text: &str) -> Result<Self, Invalid> {
        let text = without_formatting(text);
        let encoded = text.strip_prefix(PREFIX).ok_or(Invalid::Prefix)?;
        let bytes = BASE32_NOPAD.decode(encoded.as_bytes()).map_err(|_| Invalid::Damaged)?;
        let (mut fields, checksum) = bytes.split_last_chunk().ok_or(Invalid::Damaged)?;
        if CHECKSUM.checksum(fields) != u32::from_be_bytes(*checksum) {
            return Err(Invalid::Damaged);
        }
        let mut contents = Self::default();
        while let Ok(kind) = fields.try_get_u8() {
            let len = fields.try_get_u16().map_err(|_| Invalid::Damaged)?;
            let value = fields.split_off(..usize::from(len)).ok_or(Invalid::Damaged)?.to_vec();
            let text = |value| String::from_utf8(value).map_err(|_| Invalid::Damaged);
            match kind {
                KEY => contents.key = value,
                CERTIFICATE => contents.chain.push(value),
                CA => contents.authorities.push(value),
                CLUSTER => contents.cluster = text(value)?,
                SEED => contents.seeds.push(text(value)?),
                ZONE => contents.zone = Some(text(value)?),
                _ => return Err(Invalid::Newer),
            }
        }
        // The checksum of no bytes is 0, so it does not show that all are missing.
        if contents.key.is_empty() {
            return Err(Invalid::Damaged);
        }
        Ok(contents)
    }
}

/// Whether `text` is meant as a connection string, which may be damaged.
pub(super) fn is_connection_string(text: &str) -> bool {
    without_formatting(text).starts_with(PREFIX)
}

/// Adds the checksum and the prefix to the fields.
fn seal(mut fields: Vec<u8>) -> String {
    fields.put_u32(CHECKSUM.checksum(&fields));
    format!("{PREFIX}{}", BASE32_NOPAD.encode(&fields))
}

/// Removes what editors, shells and templates add: white space, quotes, a byte order mark, and line breaks that are escaped or continued.
fn without_formatting(text: &str) -> String {
    let is_formatting = |c: char| c.is_whitespace() || "\"'`\\\u{feff}\u{2018}\u{2019}\u{201c}\u{201d}".contains(c);
    text.replace("\\n", "").replace("\\r", "").replace(is_formatting, "")
}

/// Spells certificates or a key as one word, which [`crate::secret`] hides like a connection string.
pub(super) fn embed(items: &[Vec<u8>]) -> String {
    let items: Vec<_> = items.iter().map(|der| BASE32_NOPAD.encode(der)).collect();
    format!("{PREFIX}der:{}", items.join(":"))
}

/// The inverse of [`embed`], or `None` for any other text.
pub(super) fn embedded(text: &str) -> Option<Vec<Vec<u8>>> {
    let items = text.strip_prefix(PREFIX)?.strip_prefix("der:")?.split(':');
    items.map(|item| BASE32_NOPAD.decode(item.as_bytes()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users store their strings, so every release must read this one.
    const STORED: &str = "genconn_AEAAG23FPEBAABDMMVQWMAQAAZUXG43VMVZAGAADN5WGIAYAANXGK5YEAACHA4TPMQCQAA3BHIYQKAAHLM5DUMK5HIZAMAAHPLB3Y4TJMNUKJAWHHY";

    fn contents() -> Contents {
        Contents {
            key: b"key".to_vec(),
            chain: vec![b"leaf".to_vec(), b"issuer".to_vec()],
            authorities: vec![b"old".to_vec(), b"new".to_vec()],
            cluster: "prod".to_owned(),
            seeds: vec!["a:1".to_owned(), "[::1]:2".to_owned()],
            zone: Some("z\u{fc}rich".to_owned()),
        }
    }

    #[test]
    fn it_survives_quotes_spaces_and_line_breaks() {
        assert_eq!(contents().encode().unwrap(), STORED);
        let wrapped = |separator: &str| {
            let lines = STORED.as_bytes().chunks(5).map(|line| str::from_utf8(line).unwrap());
            lines.collect::<Vec<_>>().join(separator)
        };
        let separated = ["", "\n", "\r\n", " ", "\n\t  ", " \\\n", "\\n", "\\r\\n", "\u{a0}"].map(wrapped);
        for text in separated {
            for [before, after] in [
                ["", ""],
                [" ", "\n"],
                ["\"", "\"\r\n"],
                ["'", "'"],
                ["\\\"", "\\\""],
                ["\u{feff}`", "`"],
                ["\u{201c}", "\u{201d}"],
            ] {
                let text = format!("{before}{text}{after}");
                assert!(is_connection_string(&text), "{text:?}");
                assert!(Contents::decode(&text) == Ok(contents()), "{text:?}");
            }
        }
    }

    #[test]
    fn every_truncation_and_every_changed_character_is_refused() {
        for at in 0..STORED.len() {
            let (head, tail) = STORED.split_at(at);
            let expected = if at < PREFIX.len() {
                Invalid::Prefix
            } else {
                Invalid::Damaged
            };
            assert_eq!(Contents::decode(head).err(), Some(expected), "{at}");
            assert_eq!(Contents::decode(&tail[1..]).err(), Some(Invalid::Prefix), "{at}");
            for other in ["", "A", "7", "=", "\u{fffd}"] {
                let changed = format!("{head}{other}{}", &tail[1..]);
                assert!(changed == STORED || Contents::decode(&changed).is_err(), "{changed}");
            }
        }
        assert_eq!(Contents::decode(&STORED.repeat(2)).err(), Some(Invalid::Damaged));
    }

    #[test]
    fn fields_that_are_unknown_cut_short_or_too_long_are_refused() {
        for (fields, expected) in [
            (&[][..], Invalid::Damaged),
            (&[KEY, 0], Invalid::Damaged),
            (&[KEY, 0, 2, 0], Invalid::Damaged),
            (&[KEY, 0, 1, 0, ZONE, 0, 1, 0xff], Invalid::Damaged),
            (&[KEY, 0, 1, 0, 200, 0, 0], Invalid::Newer),
        ] {
            assert_eq!(
                Contents::decode(&seal(fields.to_vec())).err(),
                Some(expected),
                "{fields:?}"
            );
        }
        let mut long = contents();
        long.authorities = vec![vec![0; 1_000]; 66];
        assert_eq!(long.encode(), None);
    }
}
