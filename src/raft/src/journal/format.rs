//! The format that a journal is marked with. A release refuses to open a journal of a newer format than it supports.

use std::io;

use generation_engine::journal::identity::{Identity, format_of};
use generation_env::disk::{BLOCK_BYTES, Disk, Open};
use generation_proto::format;

use super::open::{inspect, write_identity};
use super::paths::IDENTITY;
use super::{Journal, OpenError};

/// The block of a journal's identity file.
async fn read_identity(disk: &Disk) -> io::Result<Vec<u8>> {
    let block = disk.open(IDENTITY, Open::Read).await?.read_at(0, BLOCK_BYTES).await?;
    Ok(block.to_vec())
}

impl Journal {
    /// The mark of the journal in a directory, without opening it. `None`: there is none, or it cannot be read.
    pub async fn stored_mark(disk: &Disk) -> Option<u8> {
        let block = read_identity(disk).await.ok()?;
        Identity::decode(&block).is_ok().then(|| format_of(&block))
    }

    /// Whether a directory has a readable journal with the log of a replica. It reads the whole journal, and changes nothing.
    pub async fn has_stored_replicas(disk: &Disk) -> bool {
        match Identity::decode(&read_identity(disk).await.unwrap_or_default()) {
            Ok(identity) => inspect(disk, identity).await.unwrap_or(false),
            Err(_) => false,
        }
    }

    /// Reads the format that it is marked with, which is the first for a journal in memory.
    pub async fn mark(&self) -> io::Result<u8> {
        let Some(disk) = &self.0.disk else {
            return Ok(format::FIRST);
        };
        Ok(format_of(&read_identity(disk).await?))
    }

    /// Records that its node has `cores` cores, and marks it, atomically and durably.
    pub async fn mark_cores(&self, cores: u16, mark: u8) -> io::Result<()> {
        let identity = Identity {
            cores,
            ..self.0.config.identity
        };
        match &self.0.disk {
            Some(disk) => write_identity(disk, &identity.encode_as(mark)).await,
            None => Ok(()),
        }
    }

    /// Marks it, atomically and durably.
    pub async fn set_mark(&self, mark: u8) -> io::Result<()> {
        self.mark_cores(self.0.config.identity.cores, mark).await
    }

    /// As [`Journal::set_mark`], as a part of opening it.
    pub async fn set_mark_at_start(&self, mark: u8) -> Result<(), OpenError> {
        self.set_mark(mark).await.map_err(|error| OpenError::Io {
            action: "write",
            path: IDENTITY.to_owned(),
            error,
        })
    }
}
