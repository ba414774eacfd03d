//! Why a backup operation failed.

/// A failed operation. Each message says what failed, where, and what to do; none contains a password or a key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request or its configuration is wrong, or the backup is of a newer format. Nothing was changed.
    #[error("{0}")]
    Usage(String),
    /// The destination has no such backup.
    #[error("{0}")]
    NotFound(String),
    /// The destination or the cluster refused: wrong credentials, missing permissions, no room.
    #[error("{0}")]
    Refused(String),
    /// The destination or the cluster did not answer, or failed. Trying again may help.
    #[error("{0}")]
    Unavailable(String),
    /// A part of a backup is damaged, truncated or missing.
    #[error("{part} is damaged: {problem}")]
    Corrupt {
        /// The file, object or table.
        part: String,
        /// What is wrong with it.
        problem: String,
    },
}

impl From<generation_health::InvalidBackupId> for Error {
    fn from(error: generation_health::InvalidBackupId) -> Self {
        Self::Usage(error.to_string())
    }
}
