//! The format that a journal is marked with. A release refuses to open a journal of a newer format than it supports.

use std::io;

use generation_engine::journal::identity::{Identity, Mark};
use generation_env::disk::{BLOCK_BYTES, Open};

use super::Journal;
use super::open::write_identity;
use super::paths::IDENTITY;

impl Journal {
    /// Reads its mark, which is the first for a journal in memory.
    pub async fn mark(&self) -> io::Result<Mark> {
        let Some(disk) = &self.0.disk else {
            return Ok(Mark::FIRST);
        };
        let block = disk.open(IDENTITY, Open::Read).await?.read_at(0, BLOCK_BYTES).await?;
        Ok(Mark::of(&block))
    }

    /// Records that its node has `cores` cores, and marks it, atomically and durably.
    pub async fn mark_cores(&self, cores: u16, mark: Mark) -> io::Result<()> {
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
    pub async fn set_mark(&self, mark: Mark) -> io::Result<()> {
        self.mark_cores(self.0.config.identity.cores, mark).await
    }
}
