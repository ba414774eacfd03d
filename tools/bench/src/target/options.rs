//! The database and the guarantees that a client asks for.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The consistency of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "level")]
pub enum ReadLevel {
    /// A read sees every acknowledged write.
    Linearizable,
    /// A read sees all that its client has written or seen.
    Session,
    /// A read sees a state of bounded age.
    Stale {
        /// The bound in milliseconds.
        max_age_ms: u32,
    },
}

impl std::str::FromStr for ReadLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "linearizable" => Ok(Self::Linearizable),
            "session" => Ok(Self::Session),
            "lease" => Err("set cluster.lease_reads on the nodes, and read with linearizable"),
            _ => text
                .strip_prefix("stale:")
                .and_then(|age| humantime::parse_duration(age).ok()?.as_millis().try_into().ok())
                .map(|max_age_ms| Self::Stale { max_age_ms })
                .ok_or("expected linearizable, session, or stale with an age of at most 49 days: stale:500ms"),
        }
    }
}

impl fmt::Display for ReadLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => f.write_str("linearizable"),
            Self::Session => f.write_str("session"),
            Self::Stale { max_age_ms } => write!(f, "stale:{max_age_ms}ms"),
        }
    }
}

/// Options that reports record. They hold no secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientOptions {
    /// The number of the database.
    pub database: u8,
    /// The consistency of reads; `None` for the target's default.
    pub reads: Option<ReadLevel>,
    /// Size of each client's near cache.
    pub near_cache_mib: Option<u16>,
    /// Whether gets go through the typed cache.
    #[serde(default)]
    pub get_or_load: bool,
    /// Whether the server recognises repeated writes.
    pub exactly_once: bool,
}

impl ClientOptions {
    /// The defaults, in a database.
    pub fn in_database(database: u8) -> Self {
        Self {
            database,
            ..Self::default()
        }
    }
}

impl fmt::Display for ClientOptions {
    /// Writes each option that is not the default, after a comma.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.database != 0 {
            write!(f, ", database {}", self.database)?;
        }
        if let Some(reads) = self.reads {
            write!(f, ", {reads} reads")?;
        }
        if let Some(mib) = self.near_cache_mib {
            write!(f, ", near cache of {mib} MiB")?;
        }
        if self.get_or_load {
            f.write_str(", get_or_load")?;
        }
        if self.exactly_once {
            f.write_str(", exactly-once writes")?;
        }
        Ok(())
    }
}
