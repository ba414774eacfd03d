//! A connection as the [gate](crate::gateway::messages::gate) sees it.

use super::{Connection, Phase};
use crate::gateway::pipeline::Class;

impl Connection {
    /// Whether a command that may write or publish has started and not ended.
    pub(in crate::gateway) fn is_writing(&self) -> bool {
        let client = &self.client;
        let mut entries = self.pipeline.seqs().filter_map(|seq| self.pipeline.get(seq));
        entries.any(|entry| entry.class == Class::Write)
            || (self.is_ended() && self.pending > 0)
            || (client.is_busy() && !client.barrier.is_blocked())
            || client.gathers.has_unsent_parts()
            || !client.publications.is_empty()
    }

    /// Whether a Sentinel's client could lose the reply to a write by closing it.
    pub(in crate::gateway) fn owes_write(&self) -> bool {
        !self.client.is_cluster() && !self.is_ended() && (self.is_writing() || self.unsent() > 0)
    }

    /// Has the command that waits at the gate offered again. At the end of a hold it is dropped if its client has left,
    /// because that repeats it at the new master.
    pub(in crate::gateway) fn pass_gate(&mut self, ends_hold: bool) {
        if self.client.held_since.is_none() {
            return;
        }
        self.client.is_throttled = false;
        if ends_hold && self.phase == Phase::Draining && !self.client.is_cluster() {
            self.halt();
        }
    }
}
