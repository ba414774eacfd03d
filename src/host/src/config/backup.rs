//! `[backup]`: the backups that the cluster takes by itself.

use std::num::{NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use generation_backup::catalog::Retention;
use generation_backup::destination::{self, Destination};
use generation_backup::encryption::Recipients;
use rustix::fs::Access;
use serde::Deserialize;

use super::{ConfigError, duration, wrong};

/// The lowest rate limit, in bytes a second.
pub const MIN_BACKUP_RATE: ByteSize = ByteSize::kib(64);

/// `[backup]`.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Backup {
    /// Where backups go; `None` = this node takes none. It may hold a password.
    pub destination: Option<String>,
    /// The time from the start of one backup to the start of the next.
    #[serde(deserialize_with = "duration")]
    pub interval: Duration,
    /// How many of the newest are kept.
    pub keep: usize,
    /// Those that are younger are kept too.
    #[serde(deserialize_with = "duration")]
    pub keep_for: Duration,
    /// The number of days whose last backup is kept too.
    pub keep_daily: usize,
    /// The number of weeks whose last backup is kept too.
    pub keep_weekly: usize,
    /// How long the last backup before a flush is kept after it.
    #[serde(deserialize_with = "duration")]
    pub keep_before_flush: Duration,
    /// The most bytes a second that are read from the cluster.
    pub rate: Option<ByteSize>,
    /// The file of public keys to which backups are encrypted; `None` = they are not.
    pub recipients_file: Option<PathBuf>,
    /// Whether this node takes unencrypted backups although others are encrypted.
    pub allow_unencrypted: bool,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            destination: None,
            interval: Duration::from_hours(1),
            keep: 24,
            keep_for: Duration::ZERO,
            keep_daily: 0,
            keep_weekly: 0,
            keep_before_flush: Duration::from_hours(7 * 24),
            rate: None,
            recipients_file: None,
            allow_unencrypted: false,
        }
    }
}

impl Backup {
    /// Checks the values and the public keys, and returns the destination if there is one. It is not contacted.
    pub fn open(&self) -> Result<Option<Arc<dyn Destination>>, ConfigError> {
        if !(Duration::from_secs(1)..=Duration::from_hours(366 * 24)).contains(&self.interval) {
            return wrong("backup.interval", "must be \"1s\" to \"366d\"");
        }
        if self.keep == 0 {
            return wrong("backup.keep", "must be at least 1");
        }
        if self.rate.is_some_and(|rate| rate < MIN_BACKUP_RATE) {
            return wrong(
                "backup.rate",
                format!("must be at least {MIN_BACKUP_RATE}; leave it out for no limit"),
            );
        }
        if self
            .destination
            .as_ref()
            .is_some_and(|address| address.starts_with('~'))
        {
            return wrong("backup.destination", "`~` is not expanded; write the whole path");
        }
        if let Some(Err(error)) = self.recipients_file.as_deref().map(Recipients::read) {
            return wrong("backup.recipients_file", error.to_string());
        }
        let opened = self.destination.as_deref().map(destination::open).transpose();
        opened.or_else(|error| wrong("backup.destination", error.to_string()))
    }

    /// Fails if the destination is a directory that this process cannot write to or create. Nothing is changed.
    ///
    /// A start does not check this: the node serves, and other nodes take the backups.
    pub fn check_writable(&self) -> Result<(), ConfigError> {
        let Some(directory) = self.destination.as_ref().filter(|address| !address.contains("://")) else {
            return Ok(());
        };
        let exists = |path: &&Path| path.symlink_metadata().is_ok();
        let nearest = Path::new(directory).ancestors().find(exists).unwrap_or(Path::new("."));
        // The dot makes a plain file fail too.
        rustix::fs::access(nearest.join("."), Access::WRITE_OK | Access::EXEC_OK).or_else(|error| {
            let problem =
                format!("cannot write to {directory}: {error}; check the owner, the permissions and the mount");
            wrong("backup.destination", problem)
        })
    }

    /// A warning if the section was filled in, but takes no backups.
    pub fn warning(&self) -> Option<String> {
        let is_idle = self.destination.is_none() && *self != Self::default();
        is_idle.then(|| "[backup] has no `destination`, so this node takes no backups".to_owned())
    }

    /// A warning if the backups would be lost with the data.
    pub fn placement_warning(&self, data_dir: &Path) -> Option<String> {
        let directory = self.destination.as_ref().filter(|address| !address.contains("://"))?;
        let [directory, data_dir] = [Path::new(directory), data_dir].map(std::path::absolute);
        let is_inside = directory.ok()?.starts_with(data_dir.ok()?);
        is_inside
            .then(|| "`backup.destination` is inside `data_dir`, and is lost with it; choose another disk".to_owned())
    }

    /// Which backups are kept.
    pub fn retention(&self) -> Retention {
        Retention {
            keep: NonZeroUsize::new(self.keep),
            older_than: Some(self.keep_for).filter(|age| !age.is_zero()),
            daily: self.keep_daily,
            weekly: self.keep_weekly,
            before_flush: self.keep_before_flush,
        }
    }

    /// The rate limit in bytes a second.
    pub fn bytes_per_s(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.rate?.as_u64())
    }

    /// Makes relative paths relative to `base`.
    pub(super) fn resolve(&mut self, base: &Path) {
        if let Some(path) = &mut self.recipients_file {
            *path = base.join(&*path);
        }
        // A mistyped URL stays as it is, to be refused: as a path it would pass, with its password.
        let is_directory = |address: &&mut String| {
            !address.contains("://")
                && !address.contains('=')
                && !address.starts_with('~')
                && destination::open(address).is_ok()
        };
        if let Some(directory) = self.destination.as_mut().filter(is_directory) {
            *directory = base.join(&*directory).to_string_lossy().into_owned();
        }
    }
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup")
            .field("interval", &self.interval)
            .field("keep", &self.keep)
            .field("keep_for", &self.keep_for)
            .field("keep_daily", &self.keep_daily)
            .field("keep_weekly", &self.keep_weekly)
            .field("keep_before_flush", &self.keep_before_flush)
            .field("rate", &self.rate)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn a_misplaced_destination_is_refused_without_its_password() {
        let address = "\"postgres://ops:hunter2@db/ops\"";
        for start in [
            "backup = ",
            "[backup]\ninterval = ",
            "[backup]\nkeep = ",
            "[backup]\nrate = ",
        ] {
            let error = Config::parse(Path::new("node.toml"), &format!("{start}{address}")).unwrap_err();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
        let config = Config::parse(Path::new("node.toml"), &format!("[backup]\ndestination = {address}"));
        assert!(!format!("{:?}", config.unwrap()).contains("hunter2"));
    }

    #[test]
    fn a_node_takes_only_public_keys_and_shows_no_secret_one() {
        let root = tempfile::tempdir().unwrap();
        generation_backup::encryption::generate_key(&root.path().join("key")).unwrap();
        let text = std::fs::read_to_string(root.path().join("key")).unwrap();
        let secret = text.lines().last().unwrap();
        let open = |line: String| -> Result<_, ConfigError> {
            let path = root.path().join("node.toml");
            std::fs::write(&path, format!("[backup]\ndestination = \"backups\"\n{line}")).unwrap();
            let sources = crate::config::Sources::read(&path)?;
            let config = sources.config()?;
            assert!(!format!("{config:?}{}", sources.effective_file()).contains(secret));
            config.backup.open().map(drop)
        };
        open("recipients_file = \"key.pub\"".to_owned()).unwrap();
        for (key, value, cause) in [
            ("recipients_file", "key", "holds a secret key"),
            ("recipients_file", "missing", "backup.recipients_file"),
            ("recipients_file", secret, "in place of the path"),
            ("keep", secret, "must not have the secret key"),
        ] {
            let error = open(format!("{key} = {value:?}")).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(secret), "{error}");
        }
    }

    #[test]
    fn a_directory_that_cannot_be_written_fails_the_check() {
        let root = tempfile::tempdir().unwrap();
        let check = |name: &str| {
            let destination = Some(root.path().join(name).display().to_string());
            Backup {
                destination,
                ..Backup::default()
            }
            .check_writable()
        };
        std::fs::write(root.path().join("file"), "").unwrap();
        std::os::unix::fs::symlink("unmounted/backups", root.path().join("link")).unwrap();
        check("not/yet").unwrap();
        assert!(!root.path().join("not").exists());
        assert!(check("file/backups").is_err() && check("link").is_err());

        let read_only = root.path().join("read-only");
        std::fs::create_dir(&read_only).unwrap();
        rustix::fs::chmod(&read_only, rustix::fs::Mode::from_raw_mode(0o555)).unwrap();
        // Root may write to it.
        assert_eq!(
            check("read-only").is_ok(),
            std::fs::write(read_only.join("probe"), "").is_ok()
        );
    }

    #[test]
    fn a_relative_destination_is_resolved_unless_it_is_a_mistyped_url() {
        let resolved = |address: &str| {
            let mut backup = Backup {
                destination: Some(address.to_owned()),
                ..Backup::default()
            };
            backup.resolve(Path::new("/etc"));
            backup
        };
        assert!(resolved("s3:/bucket").open().is_err());
        assert!(resolved("postgres:ops:hunter2@db").open().is_err());
        let warning = |address| resolved(address).placement_warning(Path::new("/etc/data"));
        assert!(warning("data/backups").is_some() && warning("data-backups").is_none());
    }

    #[test]
    fn a_section_without_a_destination_gets_a_warning() {
        let config = Config::parse(Path::new("node.toml"), "[backup]\ninterval = \"6h\"").unwrap();
        assert!(config.backup.warning().is_some());
        assert_eq!(Backup::default().warning(), None);
    }
}
