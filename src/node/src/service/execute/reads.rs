//! Serves the reads of a replicated shard at the consistency that each has asked for.
//!
//! The local replica may be behind, or may have lost its leadership without knowing it. A read is therefore looked up only once the replica
//! is known to be recent enough:
//!
//! - A linearizable read is served at once by a leader that is the only voter, or that holds a lease for the read's database. Otherwise it
//!   waits for a `ReadIndex` round, which confirms many reads together.
//! - A session read waits until the replica has applied the log index that its client has already seen.
//! - A stale read is served if the replica's state is younger than the requested age, even if no leader can be reached.
//!
//! A read can also have to wait after that, for three reasons:
//!
//! - It would see an uncommitted change, or a slot that a long-running procedure has locked. A leader *withholds* it until that has ended.
//!   A follower refuses it instead, because only the leader learns of the end promptly.
//! - Its channel has no room for the reply, so it is *postponed*.
//! - It finds an entry that has expired by the clock but not yet in the log. The leader proposes the expiry, and repeats the read after the
//!   commit. A follower refuses the read, except that a stale read goes by this node's clock if no leader can be reached.
//!
//! The shard's `Group` holds the waiting reads and runs the rounds. The lookups themselves are in `lookups`.

use std::cell::LazyCell;
use std::time::Duration;

use generation_engine::{Shard, Version};
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::request::Scan;
use generation_proto::{Consistency, ReplyOptions, Status};
use generation_raft::replica::ReadError;
use generation_raft::runtime::current;

use super::Executor;
use super::lookups::Freshness;
use crate::service::batcher::{Batch, Reader, recycle};
use crate::service::inbox::{Incoming, PAGE_WORK, WORK};
use crate::service::refusals::is_failure_miss;
use crate::shard::group::withheld::{self, Bypass};
use crate::shard::group::{self, Executed, Group, Read, Readiness, Refused, Token, What};

/// The reads that a state could not answer.
#[derive(Default)]
pub(super) struct Left {
    /// Each has met an entry, given by hash and version, that is due by the clock and not by shard time.
    pub(super) expired: Vec<(Read, (u64, Version))>,
    /// Their replies have no room.
    pub(super) unserved: Vec<Read>,
    /// A page has met such entries.
    pub(super) is_page_late: bool,
    /// The pages that only a leader may answer therefore.
    undecided: Vec<Origin>,
}

const fn is_stale(read: &Read) -> bool {
    matches!(read.consistency, Consistency::Stale { .. })
}

impl Executor<'_> {
    /// Serves the reads of a batch that need no confirmation, and queues the others in the group.
    pub(super) fn start_reads(&mut self, shard: u16, group: &mut Group, batch: &mut Batch<'_>) {
        let now = self.moment.now;
        // The reads of a fenced replica are refused one by one, below.
        let replica = group.replica().filter(|replica| !group.is_fenced(replica));
        let is_settled = |replica: &group::Replica| replica.machine().with(|machine| machine.shard().is_settled());
        if let Some(replica) = replica
            .as_ref()
            .filter(|replica| replica.reads_alone().is_some() && is_settled(replica) && !group.clock.is_waiting())
        {
            if !batch.keys.is_empty() {
                self.look_up_at_once(shard, (group, replica), batch);
            }
            if !batch.txns.is_empty() && replica.is_sound() {
                self.read_keys_at_once(shard, (group, replica), batch);
            }
            for (reader, kind, scan) in batch.pages.drain(..) {
                let late = replica.machine().with(|machine| {
                    self.read_page(machine.shard_mut(), (true, Freshness::Newest), &reader, kind, &scan)
                });
                if late {
                    self.expire_what_is_due(group);
                }
            }
        } else if let Some(replica) = replica.filter(|replica| {
            !batch.keys.is_empty() && replica.alone().is_none() && group.takes_reads(replica, batch.keys.len())
        }) {
            self.start_lookups(shard, (group, &replica), batch);
        }
        if !batch.has_reads() {
            return;
        }
        self.make_lasting(batch);
        let mut ready = Vec::new();
        let mut oldest_ms = 0;
        let since_boot: LazyCell<Duration> = LazyCell::new(|| current().since_boot());
        for read in batch.relaxed.drain(..) {
            match group.read_now(now, &since_boot, read) {
                Readiness::Now(read, age_ms) => {
                    ready.push(read);
                    oldest_ms = age_ms.max(oldest_ms);
                }
                Readiness::Leased(read) => {
                    self.stats.reads_by_lease += 1;
                    ready.push(read);
                }
                Readiness::Never(origin, refused) => self.refuse_read(shard, origin, refused),
                Readiness::Later => {}
            }
        }
        if !ready.is_empty() {
            self.serve(shard, group, ready, Freshness::AsAsked(oldest_ms));
        }
    }

    /// Queues all lookups of a batch for a round, or serves all on the lease. Where neither is right, they stay in the batch.
    fn start_lookups(&mut self, shard: u16, (group, replica): (&mut Group, &group::Replica), batch: &mut Batch<'_>) {
        let databases = batch.readers.iter().fold(0, |all, reader| all | 1 << reader.database);
        if group.leased_of(databases) == 0 || !replica.leads() {
            let lookups = batch.keys.drain(..).zip(&batch.readers);
            return group.queue_all(
                databases,
                lookups.map(|(key, reader)| lasting(self.requests, reader, key)),
            );
        }
        if !group.serves_on_lease(self.moment.now, replica, databases) {
            return;
        }
        self.stats.reads_by_lease += batch.keys.len() as u64;
        let lookups = || batch.keys.iter().zip(&batch.readers);
        let are_final = !replica.machine().is_emptied()
            && replica.machine().with(|machine| {
                let state = machine.shard();
                let is_settled = state.is_settled();
                lookups().all(|(key, reader)| {
                    (self.databases.admits((shard, state), reader.database, key) || active(Mutant::LeaseKeptInSplit))
                        && (is_settled || state.lookup_obstacle(reader.database, key).is_none())
                })
            });
        if are_final {
            return self.look_up_at_once(shard, (group, replica), batch);
        }
        let reads = lookups()
            .map(|(key, reader)| lasting(self.requests, reader, key))
            .collect();
        batch.keys.clear();
        self.serve(shard, group, reads, Freshness::AsAsked(0));
    }

    /// Answers the lookups of a batch at a confirmed leader, which has their keys and the committed value of each.
    fn look_up_at_once(&mut self, shard: u16, (group, replica): (&mut Group, &group::Replica), batch: &mut Batch<'_>) {
        let machine = replica.machine();
        machine.with(|machine| {
            self.read(
                shard,
                machine.shard_mut(),
                (&batch.keys, None),
                &batch.readers,
                Freshness::Newest,
            );
        });
        if !self.scratch.expired.is_empty() {
            let expired = self.scratch.expired.drain(..).map(|(place, version)| {
                let reader = &batch.readers[place];
                let key = batch.keys[place];
                let hash = machine.with(|machine| machine.shard().hash_in(reader.database, key));
                (lasting(self.requests, reader, key), (hash, version))
            });
            let expired = expired.collect();
            self.expire_for(shard, group, replica, expired);
        }
        batch.keys.clear();
    }

    /// Answers the queries and read-only transactions of a batch at a confirmed leader whose state is committed.
    fn read_keys_at_once(
        &mut self,
        shard: u16,
        (group, replica): (&mut Group, &group::Replica),
        batch: &mut Batch<'_>,
    ) {
        let mut expired = Vec::new();
        replica.machine().with(|machine| {
            for (reader, what) in batch.txns.drain(..) {
                let newest = (false, Freshness::Newest);
                if let Some(due) = self.read_keys(shard, machine.shard_mut(), newest, &reader, &what) {
                    expired.push((lasting_as(self.requests, &reader, what), (due.hash, due.version)));
                }
            }
        });
        if !expired.is_empty() {
            self.expire_for(shard, group, replica, expired);
        }
    }

    /// Makes all reads of a batch such as outlive their turn.
    pub(super) fn make_lasting(&self, batch: &mut Batch<'_>) {
        let lookups = batch.keys.drain(..).zip(&batch.readers);
        batch
            .relaxed
            .extend(lookups.map(|(key, reader)| lasting(self.requests, reader, key)));
        let pages = batch.pages.drain(..).map(|(reader, kind, scan)| {
            let from = &self.requests[reader.place as usize];
            (reader, What::page(&scan, kind, from.request.payload()))
        });
        let others = pages.chain(batch.txns.drain(..));
        batch
            .relaxed
            .extend(others.map(|(reader, what)| lasting_as(self.requests, &reader, what)));
    }

    /// Answers a procedure that has taken no entry, once it is certain that this replica led when it ran.
    pub(super) fn confirm_procedure(&mut self, shard: u16, group: &mut Group, origin: Origin, procedure: Executed) {
        let read = Read {
            origin,
            what: What::Executed(Box::new(procedure)),
            database: 0,
            consistency: Consistency::Linearizable,
            deadline: None,
        };
        match group.read_now(self.moment.now, &LazyCell::new(|| current().since_boot()), read) {
            Readiness::Now(read, _) => self.serve(shard, group, vec![read], Freshness::AsAsked(0)),
            Readiness::Leased(read) => {
                self.stats.reads_by_lease += 1;
                self.serve(shard, group, vec![read], Freshness::AsAsked(0));
            }
            Readiness::Never(origin, refused) => self.replies.not_executed(shard, origin, refused),
            Readiness::Later => {}
        }
    }

    /// Serves the reads whose confirmation, log index, commit or room for a reply has come.
    pub(super) fn resume_reads(&mut self, shard: u16, group: &mut Group) {
        let now = self.moment.now;
        if !group.withheld.is_empty() {
            self.resume_withheld(shard, group);
        }
        let channels = self.replies.channels();
        // Skip the lookups of reads whose channels are still full.
        let has_room = |read: &mut Read| match read.origin {
            Origin::Channel { channel, .. } => !channels.is_full(channel),
            _ => true,
        };
        if let Some((unserved, age_ms)) = group.postponed.take(has_room) {
            self.serve(shard, group, unserved, Freshness::AsAsked(age_ms));
        }
        while let Some((outcome, timeline)) = group.confirmed(now) {
            match outcome {
                // The duration of the round does not matter, because they arrived before it began.
                group::Outcome::Fresh(reads) => {
                    self.stats.reads_by_round += reads.len() as u64;
                    self.observe_reads(shard, timeline, &reads, None);
                    self.serve(shard, group, reads, Freshness::AsAsked(0));
                }
                group::Outcome::Failed(error, reads) => {
                    let status = match error {
                        ReadError::NotLeader(_) => Status::Moved,
                        ReadError::NoQuorum | ReadError::Stopped => Status::NoQuorum,
                    };
                    self.observe_reads(shard, timeline, &reads, Some(status));
                    for read in reads {
                        self.not_confirmed(shard, group, read, error);
                    }
                }
            }
        }
        let mut served = Vec::new();
        let mut late = Vec::new();
        if let Some(since) = group.caught_up(now, &mut served, &mut late) {
            self.observe_catch_up(shard, since, &served, &late);
        }
        if !served.is_empty() {
            self.serve(shard, group, served, Freshness::AsAsked(0));
        }
        for read in late {
            self.replies.too_stale(shard, read.origin, None);
        }
    }

    /// Answers a read whose `ReadIndex` round failed. A stale read may still be served.
    fn not_confirmed(&mut self, shard: u16, group: &mut Group, read: Read, error: ReadError) {
        let now = self.moment.now;
        let replica = group.replica();
        let leader_serves = replica.as_ref().is_some_and(|replica| group.cannot_catch_up(replica));
        if let Consistency::Stale { max_age_ms } = read.consistency
            && !(leader_serves && matches!(error, ReadError::NotLeader(Some(_))))
        {
            let applied = replica.as_ref().and_then(|replica| replica.machine().applied());
            let age = group.age(current().since_boot(), applied.map_or(0, |applied| applied.index));
            let serves = replica.is_some_and(|replica| replica.is_sound() && !replica.has_ended());
            return match age.filter(|age| serves && age.as_millis() < max_age_ms.into()) {
                Some(age) => self.serve(
                    shard,
                    group,
                    vec![read],
                    Freshness::Unconfirmed(age.as_millis() as u32 + 1),
                ),
                None => self.replies.too_stale(shard, read.origin, age),
            };
        }
        let refused = match (error, replica) {
            (_, Some(replica)) if replica.has_ended() => group.not_leading(now, &replica),
            (ReadError::NotLeader(_), Some(replica)) => group.not_leading(now, &replica),
            (_, None) => group.not_here(now),
            (ReadError::NoQuorum | ReadError::Stopped, Some(_)) => Refused::NoQuorum,
        };
        self.refuse_read(shard, read.origin, refused);
    }

    #[cold]
    fn refuse_read(&mut self, shard: u16, origin: Origin, refused: Refused) {
        self.stats.failure_misses += u64::from(is_failure_miss(origin, refused));
        self.replies.not_executed(shard, origin, refused);
    }

    /// Looks up reads for which the replica is fresh enough.
    pub(super) fn serve(&mut self, shard: u16, group: &mut Group, mut reads: Vec<Read>, freshness: Freshness) {
        let Some(replica) = group.replica().filter(|replica| !replica.machine().is_emptied()) else {
            for read in reads {
                let refused = group.not_here(self.moment.now);
                self.refuse_read(shard, read.origin, refused);
            }
            return;
        };
        self.drop_late(&mut reads);
        self.leave_excess(group, &mut reads, freshness);
        let leads = replica.leads();
        let mut bypass = None;
        if !replica.machine().with(|machine| machine.shard().is_settled()) {
            bypass = self.withhold(shard, (group, &replica), &mut reads, freshness);
        }
        let is_executed = |read: &mut Read| matches!(read.what, What::Executed(_));
        for read in reads.extract_if(.., is_executed) {
            match read.what {
                What::Executed(procedure)
                    if leads
                        && replica.term() == procedure.term
                        && replica.machine().shard_index() >= procedure.index =>
                {
                    let place = (shard, procedure.index);
                    let machine = replica.machine();
                    machine.with(|machine| self.answer_write(place, read.origin, procedure.reply, machine.shard()));
                }
                _ => self.replies.outdated(read.origin),
            }
        }
        // If no leader is reachable, a stale read uses this node's clock for expiry.
        let is_cut_off = matches!(freshness, Freshness::Unconfirmed(_))
            || (reads.iter().any(is_stale) && group.is_cut_off(&replica));
        let mut left = replica.machine().with(|machine| {
            let how = (leads, is_cut_off, freshness);
            let look_up = |state: &mut Shard| self.look_up((shard, state), reads, how);
            match bypass {
                None => look_up(machine.shard_mut()),
                Some(bypass) => bypass.read(machine.shard_mut(), look_up),
            }
        });
        group.postponed.extend(left.unserved, freshness.age_ms());
        for (read, _) in left.expired.extract_if(.., |(read, _)| is_cut_off && is_stale(read)) {
            self.expired_here(shard, &replica, &read, freshness);
        }
        if left.is_page_late {
            self.expire_what_is_due(group);
        }
        for origin in left.undecided {
            let refused = group.not_leading(self.moment.now, &replica);
            self.replies.not_executed(shard, origin, refused);
        }
        if !left.expired.is_empty() {
            self.expire_for(shard, group, &replica, left.expired);
        }
    }

    /// Takes out the reads that would see what is not final. Only a leader keeps them: it alone learns in good time that a unit has ended.
    /// Without a leader no unit ends, so weak reads stay, and need the state before it.
    fn withhold(
        &mut self,
        shard: u16,
        (group, replica): (&mut Group, &group::Replica),
        reads: &mut Vec<Read>,
        freshness: Freshness,
    ) -> Option<Box<Bypass>> {
        let now = self.moment.now;
        let leads = replica.leads();
        let machine = replica.machine();
        let is_stuck = machine.with(|machine| machine.shard().long_since().is_some())
            && reads.iter().any(|read| read.consistency != Consistency::Linearizable)
            && (matches!(freshness, Freshness::Unconfirmed(_))
                || replica.leader().is_none()
                || group.is_cut_off(replica));
        if !leads || is_stuck {
            machine.rewind();
        }
        let obstacle = |read: &Read| {
            machine.with(|machine| {
                withheld::obstacle(machine.shard(), read)
                    .filter(|_| !(is_stuck && Bypass::takes(machine.shard(), read)))
            })
        };
        for read in reads.extract_if(.., |read| obstacle(read).is_some() && !active(Mutant::EarlyReply)) {
            match obstacle(&read).filter(|_| leads) {
                Some(obstacle) => {
                    if let Some(refused) = group.withheld.push(now, (read, obstacle), freshness.age_ms()) {
                        self.replies.behind_procedure(refused.origin);
                    }
                }
                None => self
                    .replies
                    .not_executed(shard, read.origin, group.not_leading(now, replica)),
            }
        }
        is_stuck.then(|| machine.with(|machine| Bypass::of(machine.shard(), reads)))?
    }

    fn resume_withheld(&mut self, shard: u16, group: &mut Group) {
        let Some(replica) = group.replica() else { return };
        let now = self.moment.now;
        if group.withheld.is_overdue(now) {
            replica.machine().rewind();
        }
        let ((reads, age_ms), late) = replica
            .machine()
            .with(|machine| group.withheld.take(machine.shard(), now));
        for read in late {
            self.replies.behind_procedure(read.origin);
        }
        if !reads.is_empty() {
            self.serve(shard, group, reads, Freshness::AsAsked(age_ms));
        }
    }

    /// Answers reads from a state, of a replica that `leads` or `is_cut_off` or neither.
    pub(super) fn look_up(
        &mut self,
        (shard, state): (u16, &mut Shard),
        mut reads: Vec<Read>,
        (leads, is_cut_off, freshness): (bool, bool, Freshness),
    ) -> Left {
        let deferred = std::mem::take(&mut self.scratch.deferred);
        let mut left = Left::default();
        let mut expired = Vec::new();
        let mut keys: Vec<&[u8]> = std::mem::take(&mut self.scratch.keys);
        let mut readers = std::mem::take(&mut self.scratch.readers);
        for (place, read) in reads.iter().enumerate() {
            let decides_alone = is_cut_off && is_stale(read);
            let reader = Reader {
                origin: read.origin,
                place: place as u32,
                consistency: read.consistency.code(),
                database: read.database,
            };
            match &read.what {
                What::Entry(key) if !self.may_read((shard, state), &reader, key) => {}
                What::Entry(key) => {
                    keys.push(key);
                    readers.push(reader);
                }
                What::Page {
                    kind,
                    limit,
                    cursor,
                    prefix,
                } => {
                    let scan = Scan {
                        shard,
                        limit: *limit,
                        cursor: *cursor,
                        prefix,
                    };
                    let decides = leads || decides_alone;
                    let is_late = self.read_page(state, (decides, freshness), &reader, *kind, &scan);
                    left.is_page_late |= is_late && !decides_alone;
                    left.undecided.extend((is_late && !decides).then_some(read.origin));
                }
                what => {
                    let due = self.read_keys(shard, state, (decides_alone, freshness), &reader, what);
                    expired.extend(due.map(|due| (reader.place, Some((due.hash, due.version)))));
                }
            }
        }
        self.read(shard, state, (&keys, None), &readers, freshness);
        for (place, version) in self.scratch.expired.drain(..) {
            let hash = state.hash_in(readers[place].database, keys[place]);
            expired.push((readers[place].place, Some((hash, version))));
        }
        readers.clear();
        (self.scratch.keys, self.scratch.readers) = (recycle(keys, |_| &[][..]), readers);
        let unserved = std::mem::replace(&mut self.scratch.deferred, deferred);
        expired.extend(unserved.into_iter().map(|place| (place, None)));
        // In reverse order, so that the remaining positions stay valid.
        expired.sort_unstable_by_key(|(place, _)| std::cmp::Reverse(*place));
        for (place, entry) in expired {
            let read = reads.swap_remove(place as usize);
            if let Some(entry) = entry {
                left.expired.push((read, entry));
            } else {
                self.stay_heavy(&read);
                left.unserved.push(read);
            }
        }
        left
    }

    /// A page that is postponed is still pending, so it still counts as heavy.
    fn stay_heavy(&mut self, read: &Read) {
        if let (What::Page { .. }, Origin::Channel { channel, .. }) = (&read.what, read.origin)
            && let Some(channel) = self.replies.channels_mut().get_mut(channel)
        {
            channel.begin_heavy();
        }
    }

    /// Postpones the pages that exceed this turn's work: they arrived over many turns and were confirmed together. Every shard serves one.
    fn leave_excess(&mut self, group: &mut Group, reads: &mut Vec<Read>, freshness: Freshness) {
        let mut is_first = true;
        let is_too_much = |read: &mut Read| {
            let is_page = matches!(read.what, What::Page { .. });
            let is_full = self.work >= WORK && !is_first;
            if is_page && !is_full {
                is_first = false;
                self.work += PAGE_WORK;
            }
            is_page && is_full
        };
        let left: Vec<Read> = reads.extract_if(.., is_too_much).collect();
        if !left.is_empty() {
            group.postponed.extend(left, freshness.age_ms());
            group.mark_ready();
        }
    }

    /// Answers the reads whose deadline has passed, and removes them.
    pub(super) fn drop_late(&mut self, reads: &mut Vec<Read>) {
        reads.retain(|read| {
            let late = self.moment.is_past(read.deadline);
            if late {
                self.replies.late(read.origin);
            }
            !late
        });
    }

    /// Answers a stale read whose entry has expired by this node's clock.
    fn expired_here(&mut self, shard: u16, replica: &group::Replica, read: &Read, freshness: Freshness) {
        let mut meta = self.replies.meta(Status::NotFound);
        meta.shard = shard;
        meta.index = replica.machine().shard_index();
        meta.consistency = read.consistency.code();
        let options = ReplyOptions {
            age_ms: Some(freshness.age_ms()),
            ..ReplyOptions::default()
        };
        self.replies.reply(read.origin, &meta, &options, &[]);
    }

    /// Proposes the expiry of entries that are due by the clock. The reads that met them wait for its commit.
    fn expire_for(
        &mut self,
        shard: u16,
        group: &mut Group,
        replica: &group::Replica,
        expired: Vec<(Read, (u64, Version))>,
    ) {
        if replica.leads() {
            let wake = group.wake();
            let expired = expired
                .into_iter()
                .map(|(read, what)| (Token::Expired(Box::new(read)), what));
            let now = self.moment.now;
            let now_ms = self.time.now_ms;
            group.proposer.propose_expiry(replica, now, now_ms, expired, &wake);
        } else {
            // Only the leader's clock decides on expiry.
            for (read, _) in expired {
                let refused = group.not_leading(self.moment.now, replica);
                self.replies.not_executed(shard, read.origin, refused);
            }
        }
    }

    /// Advances shard time to the clock, after a page met entries that are due.
    fn expire_what_is_due(&mut self, group: &mut Group) {
        let Some(replica) = group.replica().filter(group::Replica::leads) else {
            return;
        };
        let wake = group.wake();
        let now = self.moment.now;
        let now_ms = self.time.now_ms;
        let nothing = std::iter::empty();
        group.proposer.propose_expiry(&replica, now, now_ms, nothing, &wake);
    }
}

/// A linearizable lookup that outlives its turn.
#[inline]
fn lasting(incoming: &[Incoming], reader: &Reader, key: &[u8]) -> Read {
    let key = incoming[reader.place as usize].request.payload().slice_ref(key);
    lasting_as(incoming, reader, What::Entry(key))
}

/// A linearizable read of any kind that outlives its turn.
#[inline]
fn lasting_as(incoming: &[Incoming], reader: &Reader, what: What) -> Read {
    Read {
        origin: reader.origin,
        what,
        database: reader.database,
        consistency: Consistency::Linearizable,
        deadline: incoming[reader.place as usize].effective_deadline(),
    }
}
