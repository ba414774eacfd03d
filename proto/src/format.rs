//! Format versions: which log entries, files and peer messages a release understands.
//!
//! A cluster uses a format only once every node supports it, and never returns to an older one. A node runs with [`OLDEST_RUNNING`] or a
//! later format. Code asks whether a [`Feature`] of a later one is [supported](supports), and only [`Feature::format`] knows which format
//! has added it. The earlier formats are named only for the versions of stored data.

/// The format of the first release.
pub const FIRST: u8 = 1;

/// Format 2, which adds cluster settings.
pub const SETTINGS: u8 = 2;

/// Format 3, which adds restores.
pub const RESTORE: u8 = 3;

/// Format 5, which adds transactions.
pub const ATOMIC: u8 = 5;

/// Format 6, which adds procedures.
pub const JOBS: u8 = 6;

/// Format 7, which adds long scripts.
pub const QUEUES: u8 = 7;

/// Format 8, which adds long values.
pub const PAGES: u8 = 8;

/// Format 9, which adds leases.
pub const LEASES: u8 = 9;

/// Format 10, which adds caches and splits in place.
pub const CACHES: u8 = 10;

/// Format 11, which adds pinned streams.
pub const PINS: u8 = 11;

/// Format 12, which adds the [features](Feature).
pub const SAFE_DEFAULTS: u8 = 12;

/// The oldest format that a node runs with.
pub const OLDEST_RUNNING: u8 = PINS;

/// The newest format that this release supports.
pub const NEWEST: u8 = SAFE_DEFAULTS;

/// Something that a node may write or send only once all nodes understand it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Procedures of one connection whose later units are in other slots of the shard.
    ChainsAcrossSlots,
    /// The peer message that announces the version of a node's access policy.
    PolicyNotices,
    /// Claims of idempotency keys that know when they were made, and a retention of those keys that leaves out outages.
    DatedClaims,
    /// Registrations, their renewals, and their grace after an outage.
    Registrations,
    /// The setting that gives a database an index of its keys.
    OrderedDatabases,
}

impl Feature {
    /// The first format that has it.
    #[inline]
    pub const fn format(self) -> u8 {
        match self {
            Self::ChainsAcrossSlots
            | Self::PolicyNotices
            | Self::DatedClaims
            | Self::Registrations
            | Self::OrderedDatabases => SAFE_DEFAULTS,
        }
    }
}

/// Whether a cluster that uses `format` may use `feature`.
#[inline]
pub const fn supports(format: u8, feature: Feature) -> bool {
    format >= feature.format()
}
