//! Executes one shard's batch, and answers the requests of earlier turns that its group has decided.
//!
//! Writes go first, as one log entry; then reads, as one batched lookup; then pages. They were all concurrent, so any order is linearizable.
//! A read that would see what is not final is [withheld](crate::shard::group::withheld).

mod lookups;
mod queries;
mod ranges;
mod reads;
mod room;
mod screen;
mod search;
mod standalone;
mod timings;
mod txns;
mod writes;

use std::rc::Rc;
use std::time::Instant;

use bytes::BytesMut;
use generation_commands::procedure::query;
use generation_engine::Version;
use generation_proto::Limits;

pub(super) use crate::shard::proposer::BULK_BYTES;
use generation_env::types::config::NodeLimits;
use generation_env::types::stats::NodeStats;
use generation_env::types::time::ShardTime;

use super::atomic::Lengths;
use super::batcher::{Batch, Reader};
use super::inbox::{Incoming, Moment};
use super::observe::Observer;
use super::replies::Replies;
use crate::cluster::databases::KnownDatabases;
use crate::shard::group::{Group, Token};
use crate::shard::local::Member;
use crate::shard::proposer::Answer;
use crate::shard::unlogged::Results;

/// The reason for refusing an operation that has met a collection.
const NOT_A_STRING: &str = generation_proto::txn::Outcome::WrongType.message();

/// Buffers that are reused from turn to turn.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    page: BytesMut,
    query: query::Buffers,
    /// A paged string in one piece.
    joined: Vec<u8>,
    /// Empty between uses: a proposer's answers, the results of unlogged writes, and the lookups of confirmed reads.
    answers: Vec<(Token, Answer)>,
    results: Results,
    keys: Vec<&'static [u8]>,
    readers: Vec<Reader>,
    /// Lookups that met an entry past its time: place in the batch, and version.
    expired: Vec<(usize, Version)>,
    /// A turn, and the bytes that read-only transactions and queries have returned in it.
    txn_bytes: Option<(Instant, usize)>,
    /// The places of the requests that found no room for their replies.
    pub(super) deferred: Vec<u32>,
}

/// What execution works with, borrowed for one turn.
pub(super) struct Executor<'s> {
    pub(super) moment: Moment,
    pub(super) requests: &'s [Incoming],
    pub(super) limits: Limits,
    pub(super) node_limits: &'s NodeLimits,
    pub(super) databases: &'s Rc<KnownDatabases>,
    pub(super) map: &'s super::map::ShardMap,
    pub(super) replies: &'s mut Replies,
    pub(super) stats: &'s mut NodeStats,
    pub(super) observer: &'s mut Observer,
    pub(super) scratch: &'s mut Scratch,
    /// The work of the pages of earlier turns that were served in this one.
    pub(super) work: usize,
    /// The time of the current shard.
    pub(super) time: ShardTime,
}

impl Executor<'_> {
    pub(super) const fn lengths(&self) -> Lengths {
        Lengths {
            limits: self.limits,
            max_long_len: self.node_limits.max_long_len,
        }
    }

    /// Executes a batch.
    pub(super) fn execute(&mut self, shard: u16, member: &mut Member, batch: &mut Batch<'_>) {
        self.time = member.time(&self.moment.clock);
        self.screen(shard, member, batch);
        self.observer.note_writes(shard, batch);
        match member {
            Member::Elsewhere => {}
            Member::Standalone(standalone) => self.execute_standalone(shard, standalone, batch),
            Member::Group(group) => self.metered(group, |this, group| {
                if !batch.writes.is_empty() || !batch.operations.is_empty() {
                    this.propose(shard, group, batch);
                }
                if batch.has_reads() {
                    this.start_reads(shard, group, batch);
                }
                if !group.is_idle() || !group.proposer.is_quiet() {
                    this.settle(shard, group);
                }
            }),
        }
    }

    /// Answers what a group has decided since the last turn.
    pub(super) fn resume(&mut self, shard: u16, group: &mut Group) {
        self.time = group.time(&self.moment.clock);
        self.metered(group, |this, group| {
            this.resume_reads(shard, group);
            this.reply_snapshots(shard, group);
            this.settle(shard, group);
        });
    }

    /// Counts the operations of `work` towards the group's load.
    fn metered(&mut self, group: &mut Group, work: impl FnOnce(&mut Self, &mut Group)) {
        let before = self.stats.operations();
        work(self, group);
        group.meter.count(self.stats.operations() - before);
    }
}
