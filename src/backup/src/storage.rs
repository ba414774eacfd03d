//! Writes and reads the parts of one backup, [encrypted](crate::encryption) or not, so that callers need not tell the two apart.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_health::BackupId;

use crate::destination::common::{recency_file, too_long};
use crate::destination::{Batches, Chunks, Destination, Items, MAX_RECENCY_LEN, Upload, shard_file};
use crate::encryption::{self, Ciphertext, Digest, Hasher, Identities, Recipients};
use crate::{Error, Manifest};

/// A backup that is being written. Its methods are those of [`Upload`].
pub(crate) struct Writer {
    upload: Box<dyn Upload>,
    id: BackupId,
    encryption: Option<Encryption>,
}

struct Encryption {
    recipients: Recipients,
    /// The files that were stored, by number.
    files: BTreeMap<u16, Digest>,
}

impl Writer {
    /// Starts a backup, which is encrypted if there are recipients.
    pub(crate) async fn begin(
        destination: &dyn Destination,
        id: &BackupId,
        recipients: Option<Recipients>,
    ) -> Result<Self, Error> {
        Ok(Self {
            upload: destination.begin(id).await?,
            id: id.clone(),
            encryption: recipients.map(|recipients| Encryption {
                recipients,
                files: BTreeMap::new(),
            }),
        })
    }

    pub(crate) async fn write_items(&mut self, shard: u16, entries: Items<'_>) -> Result<(), Error> {
        let Some(encryption) = &mut self.encryption else {
            return self.upload.write_items(shard, entries).await;
        };
        let plain = shard_file::encode(&self.id, shard, entries);
        encryption.write(&mut *self.upload, shard, plain).await
    }

    pub(crate) async fn write_recency(&mut self, shard: u16, levels: Vec<u8>) -> Result<(), Error> {
        let Some(encryption) = &mut self.encryption else {
            return self.upload.write_recency(shard, levels).await;
        };
        let plain = stream::iter([Ok(levels.into())]).boxed();
        encryption.write(&mut *self.upload, recency_file(shard), plain).await
    }

    /// Completes the backup, and returns the manifest that a listing shows.
    pub(crate) async fn commit(self, mut manifest: Manifest) -> Result<Manifest, Error> {
        if let Some(Encryption { recipients, files }) = self.encryption {
            manifest = encryption::encrypt_manifest(manifest, files, &recipients)?;
        }
        self.upload.commit(manifest.encode()).await?;
        Ok(manifest)
    }
}

impl Encryption {
    async fn write(&mut self, upload: &mut dyn Upload, number: u16, plain: Chunks<'_>) -> Result<(), Error> {
        let mut hasher = Hasher::new();
        let encrypted = encryption::encrypt(plain, &self.recipients).inspect_ok(|chunk| hasher.add(chunk));
        upload.write_file(number, encrypted.boxed()).await?;
        self.files.insert(number, hasher.finish());
        Ok(())
    }
}

/// Reads the entries of a complete backup. Opening an encrypted backup requires one of its secret keys.
pub struct Reader {
    destination: Arc<dyn Destination>,
    id: BackupId,
    decryption: Option<Decryption>,
}

struct Decryption {
    identities: Identities,
    ciphertext: Ciphertext,
}

impl Reader {
    /// Opens the backup that a listed `manifest` describes. Also returns the whole manifest, which is decrypted if necessary.
    pub(crate) fn open(
        destination: Arc<dyn Destination>,
        mut manifest: Manifest,
        identities: Option<&Identities>,
    ) -> Result<(Self, Manifest), Error> {
        let id = manifest.id.clone();
        let mut decryption = None;
        if manifest.is_encrypted() {
            let identities = identities.cloned().ok_or_else(|| {
                Error::Usage(format!(
                    "backup {id} is encrypted to {}; name the file with the secret key in --identity-file",
                    manifest.recipients().join(", ").escape_debug()
                ))
            })?;
            manifest = encryption::decrypt_manifest(manifest, &destination.part(&id, None), &identities)?;
            let ciphertext = Ciphertext::of(&*destination, &manifest)?;
            decryption = Some(Decryption { identities, ciphertext });
        }
        let reader = Self {
            destination,
            id,
            decryption,
        };
        Ok((reader, manifest))
    }

    /// Returns the location of a shard's entries, or of the manifest if `shard` is `None`, for error messages.
    pub(crate) fn part(&self, shard: Option<u16>) -> String {
        self.destination.part(&self.id, shard)
    }

    /// Returns the location of a shard's recency levels, for error messages.
    pub(crate) fn recency_part(&self, shard: u16) -> String {
        match self.decryption {
            Some(_) => self.part(Some(recency_file(shard))),
            None => self.destination.recency_part(&self.id, shard),
        }
    }

    /// The entries of a shard.
    pub(crate) async fn read(&self, shard: u16) -> Result<Batches<'static>, Error> {
        let Some(decryption) = &self.decryption else {
            return self.destination.read(&self.id, shard).await;
        };
        let plain = self.decrypt(decryption, shard).await?;
        shard_file::decode(self.part(Some(shard)), &self.id, shard, plain).await
    }

    /// The recency levels of a shard.
    pub(crate) async fn recency(&self, shard: u16) -> Result<Vec<u8>, Error> {
        let Some(decryption) = &self.decryption else {
            return self.destination.recency(&self.id, shard).await;
        };
        let mut plain = self.decrypt(decryption, recency_file(shard)).await?;
        let mut levels = Vec::new();
        while let Some(piece) = plain.try_next().await? {
            levels.extend_from_slice(&piece);
            if levels.len() > MAX_RECENCY_LEN {
                return Err(too_long(self.recency_part(shard), MAX_RECENCY_LEN));
            }
        }
        Ok(levels)
    }

    async fn decrypt(&self, decryption: &Decryption, number: u16) -> Result<Chunks<'static>, Error> {
        let Decryption { identities, ciphertext } = decryption;
        let encrypted = ciphertext.read(&*self.destination, &self.id, number).await?;
        encryption::decrypt(self.part(Some(number)), encrypted, identities).await
    }
}
