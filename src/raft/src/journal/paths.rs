//! The names of a journal's files, relative to the core's directory.

pub(super) const DIRECTORY: &str = "journal";
/// The file that says whose journal it is.
pub const IDENTITY: &str = "journal/identity";
pub(super) const NEW_IDENTITY: &str = "journal/identity.new";
pub(super) const SEGMENT_PREFIX: &str = "segment-";

/// The name of a segment file.
pub(super) fn segment_path(number: u64) -> String {
    format!("{DIRECTORY}/{SEGMENT_PREFIX}{number:08}")
}
