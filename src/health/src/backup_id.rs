//! The name of a backup.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// A text that is not a [`BackupId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a backup id such as 20300102T030405.678Z-9f3a; `generation backup list` shows them")]
pub struct InvalidBackupId(String);

/// A backup's start in UTC, to the millisecond, and a suffix: `20300102T030405.678Z-9f3a`. Ids sort by time, and are safe in
/// paths and object names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupId(String);

/// `9` is a decimal digit and `f` a hexadecimal one.
const PATTERN: &str = "99999999T999999.999Z-ffff";

impl BackupId {
    /// An id for a backup that starts at `time`, which is between 1970 and 9999.
    pub fn new(time: SystemTime) -> Self {
        Self::with_suffix(time, getrandom::u32().unwrap_or_else(|_| std::process::id()) as u16)
    }

    /// An id whose suffix is derived from `owner`, who can so recognise a backup that never got its manifest.
    pub fn owned_by(owner: u64, started_ms: u64) -> Self {
        let suffix = SipHasher13::new_with_keys(owner, started_ms).hash(&[]) as u16;
        Self::with_suffix(UNIX_EPOCH + Duration::from_millis(started_ms), suffix)
    }

    /// Whether [`BackupId::owned_by`] gave it to `owner`. One in 65,536 other ids passes too.
    pub fn is_owned_by(&self, owner: u64) -> bool {
        *self == Self::owned_by(owner, self.started_ms())
    }

    fn with_suffix(time: SystemTime, suffix: u16) -> Self {
        let time = humantime::format_rfc3339_millis(time)
            .to_string()
            .replace(['-', ':'], "");
        Self(format!("{time}-{suffix:04x}"))
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// When the backup started, in milliseconds since the Unix epoch.
    pub fn started_ms(&self) -> u64 {
        start(&self.0).unwrap_or_default().as_millis() as u64
    }
}

fn start(id: &str) -> Option<Duration> {
    let date = &id[..8];
    let time = &id[9..20];
    let text = format!(
        "{}-{}-{}T{}:{}:{}",
        &date[..4],
        &date[4..6],
        &date[6..],
        &time[..2],
        &time[2..4],
        &time[4..]
    );
    humantime::parse_rfc3339(&text).ok()?.duration_since(UNIX_EPOCH).ok()
}

impl FromStr for BackupId {
    type Err = InvalidBackupId;

    fn from_str(text: &str) -> Result<Self, InvalidBackupId> {
        let fits = |(byte, wanted): (u8, u8)| match wanted {
            b'9' => byte.is_ascii_digit(),
            b'f' => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
            _ => byte == wanted,
        };
        if text.len() == PATTERN.len() && text.bytes().zip(PATTERN.bytes()).all(fits) && start(text).is_some() {
            return Ok(Self(text.to_owned()));
        }
        Err(InvalidBackupId(text.to_owned()))
    }
}

impl TryFrom<String> for BackupId {
    type Error = InvalidBackupId;

    fn try_from(text: String) -> Result<Self, InvalidBackupId> {
        text.parse()
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> Self {
        id.0
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_carries_its_start_and_parses_again() {
        let id = BackupId::new(UNIX_EPOCH + Duration::from_millis(1_893_553_445_678));
        assert!(id.as_str().starts_with("20300102T030405.678Z-"), "{id}");
        assert_eq!(id.started_ms(), 1_893_553_445_678);
        assert_eq!(id.as_str().parse::<BackupId>().unwrap(), id);
    }

    #[test]
    fn an_owner_recognises_its_ids() {
        let id = BackupId::owned_by(7, 1_893_553_445_678);
        assert_eq!((id.is_owned_by(7), id.is_owned_by(8)), (true, false));
    }

    #[test]
    fn other_names_are_refused() {
        for text in [
            "",
            "..",
            "../20300102T030405.678Z-9f",
            "20301302T030405.678Z-9f3a",
            "20300102T030405.678Z-9f3é",
        ] {
            assert!(text.parse::<BackupId>().is_err(), "{text}");
        }
    }
}
