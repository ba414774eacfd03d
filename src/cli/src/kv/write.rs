//! The file formats of `export`, written so that `import` reads the same set back.

use std::io::{self, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::Meta;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::output::put_bytes;
use super::records::Format;

/// Header of an exported CSV. Of each plain and `_b64` column, one is empty.
const CSV_HEADER: [&str; 6] = ["key", "key_b64", "value", "value_b64", "ttl_ms", "expires_at_ms"];

/// Characters that start a formula in a spreadsheet, with their full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// When an exported entry expires, by the clock of the node that returned it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lifetime {
    pub(crate) ttl_ms: u64,
    pub(crate) expires_at_ms: u64,
}

impl Lifetime {
    /// That of an entry in a reply. Its time to live is 0 if it has expired, and has not been removed yet.
    pub(crate) const fn new(expires_at_ms: u64, meta: &Meta) -> Self {
        Self {
            ttl_ms: expires_at_ms.saturating_sub(meta.server_time_ms),
            expires_at_ms,
        }
    }
}

/// Writes entries in one of the formats.
pub(crate) enum Writer<W: Write> {
    Ndjson(W),
    Csv(Box<csv::Writer<W>>),
}

struct Line<'a> {
    key: &'a [u8],
    value: &'a [u8],
    lifetime: Option<Lifetime>,
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        put_bytes(&mut map, "key", "key_b64", self.key)?;
        put_bytes(&mut map, "value", "value_b64", self.value)?;
        if let Some(lifetime) = self.lifetime {
            map.serialize_entry("ttl_ms", &lifetime.ttl_ms)?;
            map.serialize_entry("expires_at_ms", &lifetime.expires_at_ms)?;
        }
        map.end()
    }
}

impl<W: Write> Writer<W> {
    /// A writer onto `out`, with the header where the format has one and `goes_on` does not say it is there already.
    pub(crate) fn new(format: Format, out: W, goes_on: bool) -> io::Result<Self> {
        Ok(match format {
            Format::Ndjson => Self::Ndjson(out),
            Format::Csv | Format::Tsv => {
                let separator = if format == Format::Tsv { b'\t' } else { b',' };
                let mut csv = csv::WriterBuilder::new().delimiter(separator).from_writer(out);
                if !goes_on {
                    csv.write_record(CSV_HEADER).map_err(io::Error::from)?;
                }
                Self::Csv(Box::new(csv))
            }
        })
    }

    /// Writes one entry.
    pub(crate) fn write(&mut self, key: &[u8], value: &[u8], lifetime: Option<Lifetime>) -> io::Result<()> {
        match self {
            Self::Ndjson(out) => {
                serde_json::to_writer(&mut *out, &Line { key, value, lifetime })?;
                out.write_all(b"\n")
            }
            Self::Csv(csv) => {
                let (key, key_b64) = cells(key);
                let (value, value_b64) = cells(value);
                let (ttl_ms, expires_at_ms) = lifetime
                    .map_or_default(|lifetime| (lifetime.ttl_ms.to_string(), lifetime.expires_at_ms.to_string()));
                csv.write_record([key, &key_b64, value, &value_b64, &ttl_ms, &expires_at_ms])
                    .map_err(io::Error::from)
            }
        }
    }

    /// Where lines of collections go. CSV has no place for them.
    pub(crate) const fn ndjson(&mut self) -> Option<&mut W> {
        match self {
            Self::Ndjson(out) => Some(out),
            Self::Csv(_) => None,
        }
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Ndjson(out) => out.flush(),
            Self::Csv(csv) => csv.flush(),
        }
    }
}

/// The plain and the base64 cell of some bytes; one of them is empty.
fn cells(bytes: &[u8]) -> (&str, String) {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !has_formula(text)
    {
        return (text, String::new());
    }
    let mut encoded = BASE64_STANDARD.encode(bytes);
    if encoded.starts_with('+') {
        // Base64 itself can look like a formula. An import drops the apostrophe.
        encoded.insert(0, '\'');
    }
    ("", encoded)
}

/// Whether a spreadsheet might run part of `text` as a formula (OWASP, "CSV Injection").
///
/// A spreadsheet that expects another separator ignores our quotes, so a cell can also start after a semicolon, a tab or a line
/// break.
fn has_formula(text: &str) -> bool {
    let is_formula = |cell: &str| {
        let cell = cell.trim_start_matches(|c: char| c.is_whitespace() || c.is_control() || c == '"');
        cell.starts_with(FORMULA_STARTS) && !cell.trim_end().parse::<f64>().is_ok_and(f64::is_finite)
    };
    let bytes = text.as_bytes();
    let mut breaks = memchr::memchr3_iter(b';', b'\t', b'\n', bytes).chain(memchr::memchr_iter(b'\r', bytes));
    if breaks.next().is_none() {
        return is_formula(text);
    }
    text.starts_with(['\t', '\r']) || text.split([';', '\t', '\n', '\r']).any(is_formula)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::records::{Batch, Expiry, Options, Reader, Step};
    use super::*;

    /// Key, value and expiry time.
    type Entry = (Vec<u8>, Vec<u8>, Option<u64>);

    fn write_all(format: Format, entries: &[Entry]) -> Vec<u8> {
        let mut text = Vec::new();
        let mut writer = Writer::new(format, &mut text, false).unwrap();
        for (key, value, expires_at_ms) in entries {
            let lifetime = expires_at_ms.map(|expires_at_ms| Lifetime {
                ttl_ms: 30_000,
                expires_at_ms,
            });
            writer.write(key, value, lifetime).unwrap();
        }
        writer.flush().unwrap();
        drop(writer);
        text
    }

    fn read_all(format: Format, text: &[u8]) -> Vec<Entry> {
        let mut reader = Reader::new(text, &Options::new(format)).unwrap();
        let mut batch = Batch::default();
        loop {
            match reader.read(&mut batch).unwrap() {
                Step::Pushed => {}
                Step::Bad(line) => panic!("{line:?}"),
                Step::End => break,
            }
        }
        batch
            .into_entries()
            .map(|entry| {
                let expires_at_ms = entry.expiry.map(|expiry| match expiry {
                    Expiry::At(at_ms) => at_ms,
                    Expiry::After(_) => panic!("the absolute time takes precedence"),
                });
                (entry.key.to_vec(), entry.value.to_vec(), expires_at_ms)
            })
            .collect()
    }

    #[test]
    fn ndjson_and_csv_look_as_documented() {
        let entries: [Entry; 3] = [
            (b"a".to_vec(), b"1".to_vec(), None),
            (b"q".to_vec(), b"x,\"y\"\n".to_vec(), Some(1_800_000_030_000)),
            (b"\xff".to_vec(), b"\0\xff".to_vec(), None),
        ];
        assert_eq!(
            String::from_utf8(write_all(Format::Ndjson, &entries)).unwrap(),
            "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"q\",\"value\":\"x,\\\"y\\\"\\n\",\"ttl_ms\":30000,\"expires_at_ms\":1800000030000}\n{\"key_b64\":\"/w==\",\"value_b64\":\"AP8=\"}\n"
        );
        assert_eq!(
            String::from_utf8(write_all(Format::Csv, &entries)).unwrap(),
            "key,key_b64,value,value_b64,ttl_ms,expires_at_ms\na,,1,,,\nq,,\"x,\"\"y\"\"\n\",,30000,1800000030000\n,/w==,,AP8=,,\n"
        );
        assert!(write_all(Format::Tsv, &entries).starts_with(b"key\tkey_b64\t"));
    }

    #[test]
    fn no_cell_is_a_formula() {
        for text in [
            "=1+1", "+A1", "-2+3", "@SUM(A1)", " =1", "\t1", "\r1", "＝1", "-inf", "a;=1", "a;\"=1", "a\n=1", "a\t@b",
        ] {
            assert_eq!(cells(text.as_bytes()), ("", BASE64_STANDARD.encode(text)));
        }
        for text in [
            "",
            "-5",
            "+49",
            "-1.5e-3",
            "a=b",
            "a@b.org",
            "1-2",
            "[1,-2]",
            "a;-5",
            "two\nlines",
        ] {
            assert_eq!(cells(text.as_bytes()), (text, String::new()));
        }
        assert_eq!(cells(b"\xf8\x0d\x7e"), ("", "'+A1+".to_owned()));
    }

    fn bytes(min_len: usize) -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), min_len..24),
            prop::collection::vec(
                prop::sample::select(b"\",;\t=-\n\r\\ a\xef\xbb\xbf\0".to_vec()),
                min_len..24
            ),
            ".{1,12}".prop_map(String::into_bytes),
        ]
    }

    proptest! {
        #[test]
        fn what_is_exported_is_imported(
            entries in prop::collection::vec((bytes(1), bytes(0), prop::option::of(1_000_000_000_000..=u64::MAX)), 0..20)
        ) {
            for format in [Format::Ndjson, Format::Csv, Format::Tsv] {
                prop_assert_eq!(read_all(format, &write_all(format, &entries)), entries.clone());
            }
        }
    }
}
