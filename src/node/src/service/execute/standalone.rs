//! Executes the batches of a shard without a log, and the requests that have waited for one of its procedures.

use generation_engine::{Obstacle, Version};
use generation_proto::{ReplyOptions, Status};

use super::Executor;
use super::lookups::Freshness;
use crate::service::batcher::Batch;
use crate::shard::group::Read;
use crate::shard::group::withheld::obstacle;
use crate::shard::standalone::Standalone;

impl Executor<'_> {
    pub(super) fn execute_standalone(&mut self, shard: u16, standalone: &mut Standalone, batch: &mut Batch<'_>) {
        let times = (self.moment.now, self.time.now_ms);
        if !batch.writes.is_empty() {
            self.stats.writes += batch.writes.len() as u64;
            standalone.propose(times, &mut batch.writes, &batch.write_hashes);
            self.answer_writes(shard, standalone);
        }
        if !batch.operations.is_empty() {
            self.stats.writes += batch.operations.len() as u64;
            let operations = batch.operations.iter().map(|(_, operation)| operation);
            standalone.machine_mut().prefetch(operations);
            let writes = batch.operations.drain(..);
            standalone.write(times, writes.map(|(origin, operation)| (Some(origin), operation)));
            self.answer_writes(shard, standalone);
        }
        if !standalone.is_idle() {
            self.make_lasting(batch);
            return self.serve_standalone(shard, standalone, std::mem::take(&mut batch.relaxed));
        }
        if !batch.keys.is_empty() {
            let keys = (&batch.keys[..], Some(&batch.hashes[..]));
            self.read(shard, standalone.shard_mut(), keys, &batch.readers, Freshness::Newest);
            if !self.scratch.expired.is_empty() {
                self.read_expired(shard, standalone, batch);
            }
        }
        for (reader, what) in batch.txns.drain(..) {
            let newest = (false, Freshness::Newest);
            while let Some(due) = self.read_keys(shard, standalone.shard_mut(), newest, &reader, &what) {
                standalone.propose_expiry(times, [(due.hash, due.version)].into_iter());
            }
        }
        for (reader, kind, scan) in batch.pages.drain(..) {
            if self.read_page(standalone.shard_mut(), (true, Freshness::Newest), &reader, kind, &scan) {
                standalone.propose_expiry(times, std::iter::empty());
            }
        }
    }

    /// Goes on with the requests that wait for a procedure, as far as they can.
    pub(in crate::service) fn resume_standalone(&mut self, shard: u16, standalone: &mut Standalone) {
        let now = self.moment.now;
        standalone.flush(now, self.time.now_ms);
        self.answer_writes(shard, standalone);
        if standalone.withheld.is_empty() || standalone.check_open() {
            return;
        }
        let mut withheld = std::mem::take(&mut standalone.withheld);
        let ((reads, _), late) = withheld.take(standalone.shard(), now);
        standalone.withheld = withheld;
        for read in late {
            self.replies.behind_procedure(read.origin);
        }
        self.serve_standalone(shard, standalone, reads);
    }

    #[inline]
    fn answer_writes(&mut self, shard: u16, standalone: &mut Standalone) {
        standalone.drain(|state, origin, reply| self.answer_unlogged(shard, origin, reply, state));
    }

    /// Serves reads beside a procedure that is under way.
    #[cold]
    fn serve_standalone(&mut self, shard: u16, standalone: &mut Standalone, mut reads: Vec<Read>) {
        let now = self.moment.now;
        let mut waiting = Vec::new();
        self.drop_late(&mut reads);
        while !reads.is_empty() {
            // The procedure of an open entry may yet extend an entry that is due.
            let least = standalone.check_open().then_some(Obstacle::Uncommitted);
            let is_free = |read: &mut Read| obstacle(standalone.shard(), read).or(least).is_none();
            let free = reads.extract_if(.., is_free).collect();
            waiting.append(&mut reads);
            let left = self.look_up((shard, standalone.shard_mut()), free, (true, false, Freshness::Newest));
            waiting.extend(left.unserved);
            if left.is_page_late || !left.expired.is_empty() {
                standalone.propose_expiry((now, self.time.now_ms), left.expired.iter().map(|(_, entry)| *entry));
                self.answer_writes(shard, standalone);
            }
            reads.extend(left.expired.into_iter().map(|(read, _)| read));
        }
        for read in waiting {
            let obstacle = obstacle(standalone.shard(), &read).unwrap_or(Obstacle::Uncommitted);
            if let Some(refused) = standalone.withheld.push(now, (read, obstacle), 0) {
                self.replies.behind_procedure(refused.origin);
            }
        }
    }

    /// Answers the lookups that met an entry due by the clock but not by shard time. Its expiry is applied first.
    fn read_expired(&mut self, shard: u16, standalone: &mut Standalone, batch: &Batch<'_>) {
        let mut late = std::mem::take(&mut self.scratch.expired);
        let entry = |&(place, version): &(usize, Version)| (batch.hashes[place], version);
        standalone.propose_expiry((self.moment.now, self.time.now_ms), late.iter().map(entry));
        let mut meta = self.replies.meta(Status::NotFound);
        (meta.shard, meta.index) = (shard, standalone.shard().applied_index());
        for (place, _) in late.drain(..) {
            let reader = &batch.readers[place];
            standalone.shard_mut().count_lookup(reader.database, false);
            self.replies.reply(reader.origin, &meta, &ReplyOptions::default(), &[]);
        }
        self.scratch.expired = late;
    }
}
