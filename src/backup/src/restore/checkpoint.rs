//! How far a restore is, in a JSON file on the machine that runs it.
//!
//! A checkpoint names the state that the restore gave the cluster. A cluster that was created anew, lost a shard or got another
//! restore meanwhile does not match it, so a resume never skips entries that the cluster lacks. Losing the file only loses time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::{Existing, OneDatabase, RestoreOptions};
use crate::cluster::Shard;
use crate::{Error, Source};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    #[serde(skip)]
    path: PathBuf,
    source: String,
    source_indexes: BTreeMap<u16, u64>,
    prefix: Vec<u8>,
    #[serde(default)]
    database: Option<OneDatabase>,
    pub(super) existing: Existing,
    /// The epoch and index offset of each shard of the cluster.
    target: Vec<(u32, u64)>,
    /// Whether entries that are to be replaced may be left.
    pub(super) has_to_delete: bool,
    /// Whether the entries [barely fit](super::capacity::Fit::Tight).
    #[serde(default)]
    pub(super) is_tight: bool,
    /// The shards of the source that were written.
    pub(super) done: BTreeSet<u16>,
}

impl Checkpoint {
    pub(super) fn new(source: &Source, options: &RestoreOptions, target: &[Shard]) -> Self {
        Self {
            path: options.checkpoint.clone(),
            source: source.to_string(),
            source_indexes: source.indexes(),
            prefix: options.prefix.clone(),
            database: options.database,
            existing: options.existing,
            target: target.iter().map(|shard| (shard.epoch, shard.index_offset)).collect(),
            has_to_delete: options.existing == Existing::Replace,
            is_tight: false,
            done: BTreeSet::new(),
        }
    }

    /// Reads the checkpoint of an interrupted restore, if it is one of this source into this cluster.
    pub(super) fn load(source: &Source, options: &RestoreOptions, target: &[Shard]) -> Result<Self, Error> {
        let read = || -> io::Result<Self> { Ok(serde_json::from_slice(&fs::read(&options.checkpoint)?)?) };
        let expected = Self::new(source, options, target);
        let problem = match read() {
            Err(error) => error.to_string(),
            Ok(found) if (&found.source, &found.source_indexes) != (&expected.source, &expected.source_indexes) => {
                format!("it is of {}, not of {source}; choose that one with --id", found.source)
            }
            Ok(found) if found.prefix != expected.prefix => "it was started with another --prefix".to_owned(),
            Ok(found) if found.database != expected.database => {
                "it was started with another --database or --into-database".to_owned()
            }
            Ok(found) if ![found.existing, Existing::Refuse].contains(&expected.existing) => {
                "it was started with another choice of --merge and --replace".to_owned()
            }
            Ok(found) if !expected.target.starts_with(&found.target) => {
                "it is of another cluster, or the cluster has lost data or had another restore since".to_owned()
            }
            Ok(mut found) => {
                // A shard that was split off since may have lost entries unnoticed, so all are written again.
                if found.target.len() < target.len() {
                    found.done.clear();
                }
                return Ok(Self {
                    path: expected.path,
                    target: expected.target,
                    ..found
                });
            }
        };
        Err(Error::Usage(format!(
            "cannot resume from {}: {problem}. To start again, use --merge or --replace without --resume",
            options.checkpoint.display()
        )))
    }

    pub(super) fn save(&self) -> Result<(), Error> {
        let write = || -> io::Result<()> {
            fs::create_dir_all(self.path.parent().unwrap_or(&self.path))?;
            // Only its owner can read such a file.
            let temporary = tempfile::NamedTempFile::new_in(self.path.with_file_name("."))?;
            fs::write(&temporary, serde_json::to_vec(self)?)?;
            temporary.persist(&self.path)?;
            Ok(())
        };
        write().map_err(|error| {
            Error::Usage(format!(
                "cannot write the checkpoint {}: {error}; choose another place with --checkpoint",
                self.path.display()
            ))
        })
    }

    pub(super) fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the checkpoint");
        }
    }
}
