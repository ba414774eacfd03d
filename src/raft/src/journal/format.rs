//! The format that a journal is marked with. A release refuses to open a journal of a newer format than it supports.

use std::io;

use generation_engine::format;
use generation_engine::journal::identity::{self, Identity};
use generation_env::disk::{BLOCK_BYTES, Open};

use super::Journal;
use super::open::write_identity;
use super::paths::IDENTITY;

impl Journal {
    /// The format that it is marked with; the first for a journal in memory.
    pub async fn format(&self) -> io::Result<u8> {
        let Some(disk) = &self.0.disk else {
            return Ok(format::FIRST);
        };
        let block = disk.open(IDENTITY, Open::Read).await?.read_at(0, BLOCK_BYTES).await?;
        Ok(identity::format_of(&block))
    }

    /// Records that its node has `cores` cores, and marks it with `format`, atomically and durably.
    pub async fn mark_cores(&self, cores: u16, format: u8) -> io::Result<()> {
        let identity = Identity {
            cores,
            ..self.0.config.identity
        };
        match &self.0.disk {
            Some(disk) => write_identity(disk, &identity.encode_as(format)).await,
            None => Ok(()),
        }
    }

    /// Marks it with `format`, atomically and durably.
    pub async fn mark_format(&self, format: u8) -> io::Result<()> {
        self.mark_cores(self.0.config.identity.cores, format).await
    }
}
