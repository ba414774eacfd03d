//! Encrypted backups, with [age](https://age-encryption.org/v1).
//!
//! A *recipient* is a public key, and an *identity* is its secret key. Taking a backup needs only recipients. Each shard's file, each
//! shard's recency levels and the manifest become an age file of their own. A destination stores the first two as numbered *files* of
//! ciphertext, and in place of the manifest a readable one of format 4, with these two sections:
//! ```text
//! ciphertext           {"recipients": [the end of each key], "files": {"NUMBER": {"bytes": its length, "sha256": in base64}, …}}
//! encrypted_manifest   the age file of the whole manifest, in base64
//! ```
//! The readable manifest has what listing and retention need. It lacks all other sections, and the checksums of the entries, which would
//! confirm a guess at them. The whole manifest has the section `ciphertext` too, and repeats all that is readable. So with an identity,
//! a change of any part is noticed even if the readable checksums were adjusted to it.

mod keys;
mod streams;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

pub use self::keys::{Identities, Recipients, generate_key, holds_secret_key};
pub(crate) use self::streams::{Digest, Hasher, decrypt, encrypt};
use crate::destination::common::corrupt;
use crate::destination::{Chunks, Destination};
use crate::manifest::{
    CIPHERTEXT_SECTION, COLLECTIONS_SECTION, ENCRYPTED_MANIFEST_SECTION, KEYS_SECTION, Manifest, Section,
};
use crate::{BackupId, Error, origin};

/// The sections that stay readable. Every other one is secret, also one that is added later.
const READABLE_SECTIONS: [&str; 4] = [CIPHERTEXT_SECTION, COLLECTIONS_SECTION, KEYS_SECTION, origin::SECTION];

/// The section `ciphertext`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ciphertext {
    recipients: Vec<String>,
    files: BTreeMap<u16, Digest>,
}

impl Ciphertext {
    /// The section of an encrypted backup's manifest.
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

    /// The bytes of a file. The stream ends with an error unless they are those that were written.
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
    /// The ends of the public keys to which it is encrypted, such as `age1...k3x9zq7w`.
    pub fn recipients(&self) -> Vec<String> {
        Ciphertext::parse(self).map_or_else(Vec::new, |ciphertext| ciphertext.recipients)
    }
}

/// The readable manifest of a backup with these files. It holds `whole` in encrypted form.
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

/// The whole manifest within the readable one that messages call `part`.
pub(crate) fn decrypt_manifest(mut readable: Manifest, part: &str, identities: &Identities) -> Result<Manifest, Error> {
    let section = readable.sections.remove(ENCRYPTED_MANIFEST_SECTION);
    let encrypted = section.and_then(|section| BASE64_STANDARD.decode(section.data.as_str()?).ok());
    let Some(plain) = encrypted.and_then(|encrypted| streams::decrypt_bytes(&encrypted, identities)) else {
        let (wanted, given) = (readable.recipients(), identities.labels());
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
