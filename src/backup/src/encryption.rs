//! Encrypts backups with [age](https://age-encryption.org/v1).
//!
//! A *recipient* is a public key, and an *identity* is its secret key. Taking a backup needs only recipients. Each shard's entries, each
//! shard's *recency levels* (its eviction order) and the manifest are encrypted as separate age files. The destination stores the entries
//! and the recency levels as numbered *files* of ciphertext.
//!
//! An encrypted backup has two manifests. The *whole* manifest is complete, and is stored only in encrypted form. The *readable* manifest
//! is stored as plaintext in manifest format 4, and has these two additional sections:
//! ```text
//! ciphertext           {"recipients": [the end of each key], "files": {"NUMBER": {"bytes": its length, "sha256": in base64}, …}}
//! encrypted_manifest   the age file of the whole manifest, in base64
//! ```
//! The readable manifest has only what listing and retention need. It omits all other sections, and the checksums of the entries, with
//! which someone could confirm a guess of their contents. The whole manifest repeats everything that is readable, including the section
//! `ciphertext`. So a reader with an identity detects a changed file even if the readable checksums were changed to match.

mod keys;
mod streams;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_health::BackupId;
use serde::{Deserialize, Serialize};

pub use self::keys::{Identities, Recipients, generate_key};
pub(crate) use self::streams::{Digest, Hasher, decrypt, encrypt};
use crate::destination::common::corrupt;
use crate::destination::{Chunks, Destination};
use crate::manifest::{
    CIPHERTEXT_SECTION, COLLECTIONS_SECTION, ENCRYPTED_MANIFEST_SECTION, KEYS_SECTION, Manifest, Section,
};
use crate::{Error, origin};

/// The sections that stay readable. Every other one is secret, also one that is added later.
const READABLE_SECTIONS: [&str; 4] = [CIPHERTEXT_SECTION, COLLECTIONS_SECTION, KEYS_SECTION, origin::SECTION];

/// The manifest's section `ciphertext`: the abbreviated recipients, and the length and checksum of each encrypted file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ciphertext {
    recipients: Vec<String>,
    files: BTreeMap<u16, Digest>,
}

impl Ciphertext {
    /// Parses the section from an encrypted backup's manifest. Fails unless it lists a file for every shard.
    pub(crate) fn of(destination: &dyn Destination, manifest: &Manifest) -> Result<Self, Error> {
        let is_whole = |found: &Self| (0..manifest.shards.len() as u16).all(|shard| found.files.contains_key(&shard));
        let found = Self::parse(manifest).filter(is_whole);
        found.ok_or_else(|| corrupt(destination.part(&manifest.id, None), "it does not list all its files"))
    }

    fn parse(manifest: &Manifest) -> Option<Self> {
        Self::deserialize(&manifest.sections.get(CIPHERTEXT_SECTION)?.data).ok()
    }

    /// The numbers of the files.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.files.keys().copied()
    }

    /// Streams the ciphertext of a file. The stream ends with an error if its length or checksum differs from this section's.
    pub(crate) async fn read(
        &self,
        destination: &dyn Destination,
        id: &BackupId,
        number: u16,
    ) -> Result<Chunks<'static>, Error> {
        let part = destination.part(id, Some(number));
        let digest = self.files.get(&number).cloned();
        let digest = digest.ok_or_else(|| corrupt(&part, "the manifest does not list it"))?;
        Ok(digest.check(part, destination.read_file(id, number).await?))
    }
}

impl Manifest {
    /// Returns the abbreviated public keys to which the backup is encrypted, such as `age1...k3x9zq7w`.
    pub fn recipients(&self) -> Vec<String> {
        Ciphertext::parse(self).map_or_else(Vec::new, |ciphertext| ciphertext.recipients)
    }
}

/// Builds the readable manifest of a backup with these encrypted `files`. It contains the `whole` manifest in encrypted form.
pub(crate) fn encrypt_manifest(
    mut whole: Manifest,
    files: BTreeMap<u16, Digest>,
    recipients: &Recipients,
) -> Result<Manifest, Error> {
    let required = |data| Section { required: true, data };
    let ciphertext = serde_json::json!(Ciphertext {
        recipients: recipients.labels(),
        files,
    });
    whole.sections.insert(CIPHERTEXT_SECTION.into(), required(ciphertext));
    let encrypted = BASE64_STANDARD.encode(streams::encrypt_bytes(&whole.encode(), recipients)?);
    let mut readable = without_secrets(whole, |name| READABLE_SECTIONS.contains(&name));
    readable
        .sections
        .insert(ENCRYPTED_MANIFEST_SECTION.into(), required(encrypted.into()));
    Ok(readable)
}

/// Decrypts the whole manifest, and checks that `readable` agrees with it. `part` names the manifest in error messages.
pub(crate) fn decrypt_manifest(mut readable: Manifest, part: &str, identities: &Identities) -> Result<Manifest, Error> {
    let section = readable.sections.remove(ENCRYPTED_MANIFEST_SECTION);
    let encrypted = section.and_then(|section| BASE64_STANDARD.decode(section.data.as_str()?).ok());
    let Some(plain) = encrypted.and_then(|encrypted| streams::decrypt_bytes(&encrypted, identities)) else {
        let wanted = readable.recipients();
        let given = identities.labels();
        if given.iter().any(|label| wanted.contains(label)) {
            return Err(streams::undecryptable(part));
        }
        return Err(Error::Refused(format!(
            "backup {} is encrypted to {}, but the identity file has the secret key of {}; pass the file with the right key",
            readable.id,
            wanted.join(", ").escape_debug(),
            given.join(", ")
        )));
    };
    let whole = Manifest::decode(&plain, &readable.id, part)?;
    // A later release may leave more sections readable.
    let is_readable = |name: &str| READABLE_SECTIONS.contains(&name) || readable.sections.contains_key(name);
    if without_secrets(whole.clone(), is_readable) != readable {
        return Err(corrupt(part, "its readable part differs from its encrypted part"));
    }
    Ok(whole)
}

fn without_secrets(mut manifest: Manifest, is_readable: impl Fn(&str) -> bool) -> Manifest {
    manifest.sections.retain(|name, _| is_readable(name));
    for image in &mut manifest.shards {
        image.contents.checksum = 0;
    }
    manifest
}
