//! Why input cannot be read.

use std::io;

/// A problem, and where it is.
#[derive(Debug, thiserror::Error)]
#[error("at byte {offset}: {problem}")]
pub struct Error {
    /// The number of bytes that had been read.
    pub offset: u64,
    /// What is wrong.
    pub problem: Problem,
}

/// What is wrong with the input.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// It does not begin as a dump.
    #[error("it is not a dump file of Redis or Valkey")]
    NotDump,
    /// It has this version, which is not known. A file has then also had something that no known version has.
    #[error(
        "it has version {0} of the dump format, and this release knows only what versions up to 14 (Redis 8.8) and 80 (Valkey 9.1) hold"
    )]
    Version(u16),
    /// It ends early.
    #[error("it ends too early")]
    Cut,
    /// Its checksum is not that of its bytes.
    #[error("its checksum is wrong")]
    Checksum,
    /// It contradicts the format.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    /// It has a type or an opcode of this number, whose length cannot be known.
    #[error("it has a record of the unknown type {0}")]
    Unknown(u8),
    /// It was saved while its server was receiving slots, and has only some of their keys.
    #[error("it was saved during a slot migration; save it again when that has ended")]
    Migrating,
    /// The visitor has asked to stop.
    #[error("reading was stopped")]
    Stopped,
    /// The source has failed.
    #[error("{0}")]
    Io(io::Error),
}
