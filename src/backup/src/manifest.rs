//! What a backup holds, and the checksums of its parts.
//!
//! # Format
//! ```text
//! {"format":1,"crc32c":"89abcdef","backup":{…}}
//! ```
//! `crc32c` covers the bytes of `backup` as they stand, which is a [`Manifest`]. A later release may add fields, which this one ignores,
//! and [`Section`]s, which this one refuses if they are required. `format` changes only when entries are stored differently. It is 4 if
//! the backup is [encrypted](crate::encryption), 3 if it has collections, 2 if any entry is pinned or in a database other than 0, and
//! else 1.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use generation_health::BackupId;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use crate::destination::Destination;
use crate::entry::count_keys;
use crate::origin::{self, Origin};
use crate::{Entry, Error, Item};

/// The name of the section that holds the access policy.
pub(crate) const ACCESS_SECTION: &str = "access";

/// The name of the section that holds the libraries of Redis functions, if there are any.
pub(crate) const FUNCTIONS_SECTION: &str = "functions";

/// The name of the section that holds the number of collections, if there are any.
pub(crate) const COLLECTIONS_SECTION: &str = "collections";

/// The name of the section that says that the backup has fields that expire.
const EXPIRING_FIELDS_SECTION: &str = "expiring_fields";

/// The name of the section that says that the backup has pinned collections.
const PINNED_COLLECTIONS_SECTION: &str = "pinned_collections";

/// The name of the section that holds the [`KeyCounts`].
pub(crate) const KEYS_SECTION: &str = "keys";

/// The name of the section that lists the files of an encrypted backup.
pub(crate) const CIPHERTEXT_SECTION: &str = "ciphertext";

/// The name of the section that holds the whole manifest of an encrypted backup.
pub(crate) const ENCRYPTED_MANIFEST_SECTION: &str = "encrypted_manifest";

/// The required sections that this release knows.
const KNOWN_SECTIONS: [&str; 6] = [
    ACCESS_SECTION,
    FUNCTIONS_SECTION,
    EXPIRING_FIELDS_SECTION,
    PINNED_COLLECTIONS_SECTION,
    CIPHERTEXT_SECTION,
    ENCRYPTED_MANIFEST_SECTION,
];

/// The number of keys of each database.
pub(crate) type KeyCounts = [u64; generation_engine::DATABASES as usize];

/// The newest format that this release reads and writes.
pub const FORMAT: u64 = 4;

/// The description of a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Its name.
    pub id: BackupId,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's identity in hexadecimal, which tells clusters of one name apart.
    pub cluster_id: String,
    /// When it was finished, in milliseconds since the Unix epoch.
    pub finished_ms: u64,
    /// The cluster's settings, as `generation cluster config` names them.
    pub settings: BTreeMap<String, String>,
    /// The shards' images, by shard number.
    pub shards: Vec<Image>,
    /// State beside the entries, by name.
    #[serde(default)]
    pub sections: BTreeMap<String, Section>,
}

/// One shard at one index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The index of the last write that it holds.
    pub index: u64,
    /// The node that it was read from.
    pub node: u64,
    /// Its entries.
    #[serde(flatten)]
    pub contents: Contents,
}

/// State beside the entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    /// Whether a release that does not know it must refuse the backup, as it must for an access policy.
    pub required: bool,
    /// Its contents.
    pub data: serde_json::Value,
}

/// A count and a checksum of entries, whatever their order and wherever they are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The number of entries. A collection counts once.
    pub entries: u64,
    /// The length of their keys and values.
    pub bytes: u64,
    /// The number of those that are pinned or in a database other than 0, and of the parts of collections.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub extended: u64,
    /// The sum of their 128-bit SipHash-1-3 with a key of zeros, each over u32 key length, u16 database, u16 1 if pinned, u64 version, u64
    /// expiry or 0, the key and the value. It is 0 in the readable manifest of an encrypted backup.
    #[serde(with = "hexadecimal")]
    pub checksum: u128,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    format: u64,
    crc32c: Option<&'a str>,
    #[serde(borrow)]
    backup: Option<&'a RawValue>,
}

impl Section {
    /// The section of a backup with `count` collections, with its name. The backup's format makes older releases refuse it.
    pub(crate) fn of_collections(count: u64) -> Option<(String, Self)> {
        let required = false;
        let data = count.into();
        (count > 0).then(|| (COLLECTIONS_SECTION.to_owned(), Self { required, data }))
    }

    /// The section of a backup with fields that expire, with its name. An older release would take their index for
    /// fields.
    pub(crate) fn of_expiring_fields() -> (String, Self) {
        let required = true;
        let data = true.into();
        (EXPIRING_FIELDS_SECTION.to_owned(), Self { required, data })
    }

    /// The section of a backup with pinned collections, with its name. An older release would take them for damage.
    pub(crate) fn of_pinned_collections() -> (String, Self) {
        let required = true;
        let data = true.into();
        (PINNED_COLLECTIONS_SECTION.to_owned(), Self { required, data })
    }

    /// The section with the databases' sizes, with its name. Only retention reads it.
    pub(crate) fn of_keys(counts: &KeyCounts) -> (String, Self) {
        let required = false;
        let data = counts.as_slice().into();
        (KEYS_SECTION.to_owned(), Self { required, data })
    }

    pub(crate) fn of_origin(origin: &Origin) -> Self {
        Self {
            required: false,
            data: serde_json::json!(origin),
        }
    }
}

impl Manifest {
    /// Reads and checks the manifest of a backup.
    pub async fn load(destination: &dyn Destination, id: &BackupId) -> Result<Self, Error> {
        Self::decode(&destination.manifest(id).await?, id, &destination.part(id, None))
    }

    /// The cluster's name and the start of its identity, for people.
    pub fn cluster_label(&self) -> String {
        format!("{} ({:.8})", self.cluster, self.cluster_id)
            .escape_debug()
            .to_string()
    }

    /// Whether its entries can be read only with a secret key.
    pub fn is_encrypted(&self) -> bool {
        self.sections.contains_key(CIPHERTEXT_SECTION)
    }

    /// Whether a schedule took it.
    pub fn is_scheduled(&self) -> bool {
        self.origin().scheduled
    }

    pub(crate) fn origin(&self) -> Origin {
        let section = self.sections.get(origin::SECTION);
        let origin = section.and_then(|section| Origin::deserialize(&section.data).ok());
        origin.unwrap_or_default()
    }

    /// The number of entries.
    pub fn entries(&self) -> u64 {
        self.shards.iter().map(|image| image.contents.entries).sum()
    }

    /// The number of keys in one database, if the release that took the backup has counted them.
    pub(crate) fn keys_in(&self, database: u8) -> Option<u64> {
        self.sections
            .get(KEYS_SECTION)?
            .data
            .get(usize::from(database))?
            .as_u64()
    }

    /// The length of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|image| image.contents.bytes).sum()
    }

    /// How many of its entries are collections.
    pub fn collections(&self) -> u64 {
        let section = self.sections.get(COLLECTIONS_SECTION);
        section.and_then(|section| section.data.as_u64()).unwrap_or(0)
    }

    /// The oldest format that holds its entries.
    fn format(&self) -> u64 {
        if self.is_encrypted() {
            return 4;
        }
        if self.collections() > 0 {
            return 3;
        }
        1 + u64::from(self.shards.iter().any(|image| image.contents.extended > 0))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let backup = serde_json::to_string_pretty(self).expect("invariant: all keys are strings");
        enveloped(self.format(), &backup)
    }

    pub(crate) fn decode(bytes: &[u8], id: &BackupId, part: &str) -> Result<Self, Error> {
        let corrupt = |problem: String| Error::Corrupt {
            part: part.to_owned(),
            problem,
        };
        let newer =
            |what: String| Error::Usage(format!("{part} {what}: use the release that wrote it, or a newer one"));
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(|error| corrupt(error.to_string()))?;
        if envelope.format > FORMAT {
            return Err(newer(format!(
                "has format {}, and this release reads format {FORMAT}",
                envelope.format
            )));
        }
        let is_intact = |backup: &&str| {
            let computed = format!("{:08x}", crc32c::crc32c(backup.as_bytes()));
            envelope.crc32c == Some(&computed)
        };
        let backup = envelope.backup.map(RawValue::get).filter(is_intact);
        let backup = backup.ok_or_else(|| corrupt("its checksum does not match".to_owned()))?;
        let manifest: Self = serde_json::from_str(backup).map_err(|error| corrupt(error.to_string()))?;
        if envelope.format != manifest.format() {
            return Err(corrupt(format!("its entries are not of format {}", envelope.format)));
        }
        // The checksum does not cover the white space around `backup`.
        if manifest.is_encrypted() && bytes != enveloped(envelope.format, backup) {
            return Err(corrupt("it has been changed".to_owned()));
        }
        if manifest.id != *id {
            return Err(corrupt(format!("it belongs to backup {}", manifest.id)));
        }
        if !(1..=generation_proto::limits::MAX_SHARDS).contains(&manifest.shards.len()) {
            return Err(corrupt(format!("it lists {} shards", manifest.shards.len())));
        }
        let is_known = |name: &str| KNOWN_SECTIONS.contains(&name);
        let mut unknown = manifest.sections.iter().filter(|(name, _)| !is_known(name));
        match unknown.find(|(_, section)| section.required) {
            Some((name, _)) => Err(newer(format!("has a section {name:?} that this release does not know"))),
            None => Ok(manifest),
        }
    }
}

impl Contents {
    pub(crate) fn add(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.count(entry, &hasher_of(entry));
        }
        self.entries += count_keys(entries);
    }

    pub(crate) fn add_item(&mut self, item: &Item) -> Result<(), Error> {
        let Item::Long(long) = item else {
            self.add(item.heads());
            return Ok(());
        };
        let mut hasher = hasher_of(&long.head);
        for piece in long.rest.pieces() {
            hasher.write(&piece?);
        }
        self.count(&long.head, &hasher);
        self.bytes += long.rest.len_bytes() as u64;
        self.entries += count_keys(item.heads());
        Ok(())
    }

    fn count(&mut self, entry: &Entry, hasher: &SipHasher13) {
        self.checksum = self.checksum.wrapping_add(hasher.finish128().as_u128());
        self.bytes += entry.len_bytes();
        self.extended += u64::from(entry.is_extended());
    }
}

fn enveloped(format: u64, backup: &str) -> Vec<u8> {
    let crc32c = crc32c::crc32c(backup.as_bytes());
    format!("{{\"format\":{format},\"crc32c\":\"{crc32c:08x}\",\"backup\":{backup}}}\n").into_bytes()
}

/// The hash of an entry, which more bytes of its value may follow.
fn hasher_of(entry: &Entry) -> SipHasher13 {
    let mut hasher = SipHasher13::new();
    let head = entry.key.len() as u64 | u64::from(entry.database) << 32 | u64::from(entry.is_pinned) << 48;
    for word in [head, entry.version, entry.expires_at_ms.unwrap_or(0)] {
        hasher.write(&word.to_le_bytes());
    }
    hasher.write(&entry.key);
    hasher.write(&entry.value);
    hasher
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(count: &u64) -> bool {
    *count == 0
}

mod hexadecimal {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{number:032x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
        u128::from_str_radix(&String::deserialize(deserializer)?, 16).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        Manifest {
            id: "20300102T030405.678Z-9f3a".parse().unwrap(),
            cluster: "demo".into(),
            cluster_id: "2a".into(),
            finished_ms: 1,
            settings: BTreeMap::from([("policy".into(), "lru".into())]),
            shards: vec![Image {
                index: 7,
                node: 2,
                contents: Contents::default(),
            }],
            sections: BTreeMap::new(),
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let manifest = manifest();
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(&bytes, &manifest.id, "m").unwrap(), manifest);
        // The last byte is a line feed, which may become other white space.
        for bit in 0..(bytes.len() - 1) * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&damaged, &manifest.id, "m").is_err(), "bit {bit}");
        }
    }

    #[test]
    fn an_unknown_section_is_refused_only_if_it_is_required() {
        for required in [false, true] {
            let mut manifest = manifest();
            let data = serde_json::json!({ "roles": [] });
            manifest.sections.insert("later".into(), Section { required, data });
            let decoded = Manifest::decode(&manifest.encode(), &manifest.id, "m");
            assert_eq!(matches!(decoded, Err(Error::Usage(_))), required, "{decoded:?}");
            assert_eq!(decoded.is_ok(), !required);
        }
    }
}
