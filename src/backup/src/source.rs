//! What is verified or restored: a backup, or the snapshots of a stopped node. Every read checks what it reads.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_engine::settings::Settings;

use crate::cluster::named;
use crate::destination::{Batches, Destination};
use crate::encryption::{Ciphertext, Identities};
use crate::entry::{Sequence, count_keys};
use crate::manifest::Contents;
use crate::progress::{Observer, Progress, Stage};
use crate::recency::Recency;
use crate::{DataDirectory, Entry, Error, Manifest, Reader};

/// Entries by shard. It displays as a name that tells it from every other source.
pub enum Source {
    /// A complete backup, with its whole manifest.
    Backup(Reader, Manifest),
    /// A node's snapshots.
    Snapshots(DataDirectory),
}

/// Checks that a backup can be restored, as far as that is possible without a key. Of an encrypted one it checks the ciphertext.
pub async fn verify_without_key(
    destination: &Arc<dyn Destination>,
    manifest: &Manifest,
    observer: Observer<'_>,
) -> Result<(), Error> {
    if !manifest.is_encrypted() {
        let source = Source::backup(Arc::clone(destination), manifest.clone(), None)?;
        return source.verify(observer).await.map(drop);
    }
    let ciphertext = Ciphertext::of(&**destination, manifest)?;
    let mut progress = Progress {
        stage: Stage::Verifying,
        entries: 0,
        total: manifest.entries(),
    };
    for number in ciphertext.numbers() {
        let mut chunks = ciphertext.read(&**destination, &manifest.id, number).await?;
        while chunks.try_next().await?.is_some() {}
        let image = manifest.shards.get(usize::from(number));
        progress.entries += image.map_or(0, |image| image.contents.entries);
        observer(progress);
    }
    Ok(())
}

impl Source {
    /// The backup of a manifest. If it is encrypted, one of `identities` must fit.
    pub fn backup(
        destination: Arc<dyn Destination>,
        manifest: Manifest,
        identities: Option<&Identities>,
    ) -> Result<Self, Error> {
        let (reader, manifest) = Reader::open(destination, manifest, identities)?;
        Ok(Self::Backup(reader, manifest))
    }

    /// Whether it is an encrypted backup.
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Self::Backup(_, manifest) if manifest.is_encrypted())
    }

    /// Checks the recency levels if the backup is encrypted, because such a backup is refused for a change of any byte.
    pub(crate) async fn verify_encrypted_recency(&self) -> Result<(), Error> {
        if self.is_encrypted() {
            self.verify_recency().await?;
        }
        Ok(())
    }

    /// Reads all that a restore needs, and checks its checksums. Returns the number of entries.
    pub async fn verify(&self, observer: Observer<'_>) -> Result<u64, Error> {
        self.verify_encrypted_recency().await?;
        self.scan(&self.shards(), observer, async |_| Ok(())).await
    }

    /// Checks the recency levels of a backup. [`Source::verify`] leaves them out unless the backup is encrypted.
    pub async fn verify_recency(&self) -> Result<(), Error> {
        if matches!(self, Self::Backup(..)) {
            for shard in self.shards() {
                self.recency(shard).await?;
            }
        }
        Ok(())
    }

    /// The recency levels of a shard's keys, if it has any.
    pub(crate) async fn recency(&self, shard: u16) -> Result<Option<Recency>, Error> {
        match self {
            Self::Backup(reader, manifest) => Recency::load(reader, manifest, shard).await,
            Self::Snapshots(directory) => directory.snapshots[&shard].recency().await,
        }
    }

    /// The index of each shard's image.
    pub(crate) fn indexes(&self) -> BTreeMap<u16, u64> {
        match self {
            Self::Backup(_, manifest) => (0..).zip(manifest.shards.iter().map(|image| image.index)).collect(),
            Self::Snapshots(directory) => {
                let heads = directory
                    .snapshots
                    .iter()
                    .map(|(shard, snapshot)| (*shard, snapshot.head));
                heads
                    .map(|(shard, head)| (shard, head.index + head.index_offset))
                    .collect()
            }
        }
    }

    pub(crate) fn shards(&self) -> Vec<u16> {
        self.indexes().into_keys().collect()
    }

    /// The settings of its cluster by name, as far as they are known.
    pub(crate) fn settings(&self) -> BTreeMap<String, String> {
        match self {
            Self::Backup(_, manifest) => manifest.settings.clone(),
            Self::Snapshots(directory) => {
                let first = directory.snapshots.values().next();
                let settings = first.map(|snapshot| Settings::of_shard(&snapshot.head.configuration));
                named(&settings.unwrap_or_default(), directory.snapshots.len() as u16)
            }
        }
    }

    /// Passes every entry of `shards` to `visit`, and returns their number.
    pub(crate) async fn scan(
        &self,
        shards: &[u16],
        observer: Observer<'_>,
        mut visit: impl AsyncFnMut(Vec<Entry>) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let mut progress = Progress {
            stage: Stage::Verifying,
            entries: 0,
            total: match self {
                Self::Backup(_, manifest) => manifest.entries(),
                Self::Snapshots(_) => 0,
            },
        };
        for &shard in shards {
            let mut batches = self.read(shard).await?;
            while let Some(batch) = batches.try_next().await? {
                progress.entries += count_keys(&batch);
                visit(batch).await?;
                observer(progress);
            }
        }
        Ok(progress.entries)
    }

    /// A shard's entries. The stream ends with an error unless they are those that were backed up.
    pub(crate) async fn read(&self, shard: u16) -> Result<Batches<'static>, Error> {
        let (reader, manifest) = match self {
            Self::Backup(reader, manifest) => (reader, manifest),
            Self::Snapshots(directory) => return directory.snapshots[&shard].read().await,
        };
        let expected = manifest.shards[usize::from(shard)].contents;
        let part = reader.part(Some(shard));
        let state = (
            reader.read(shard).await?,
            Contents::default(),
            Sequence::default(),
            part,
        );
        let checked = stream::try_unfold(state, move |(mut batches, mut found, mut sequence, part)| async move {
            let problem = match batches.try_next().await? {
                Some(batch) if batch.iter().all(|entry| sequence.admits(entry)) => {
                    found.add(&batch);
                    return Ok(Some((batch, (batches, found, sequence, part))));
                }
                Some(_) => "the parts of a collection are out of order".to_owned(),
                None if found == expected => return Ok(None),
                None if found.entries == expected.entries => {
                    "its entries do not match the manifest's checksum".to_owned()
                }
                None => format!(
                    "it has {} entries, and the manifest lists {}",
                    found.entries, expected.entries
                ),
            };
            Err(Error::Corrupt { part, problem })
        });
        Ok(checked.boxed())
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backup(_, manifest) => write!(f, "backup {} of cluster {}", manifest.id, manifest.cluster_label()),
            Self::Snapshots(directory) => write!(f, "the snapshots in {}", directory.path.display()),
        }
    }
}

#[cfg(test)]
mod tests;
