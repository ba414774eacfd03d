//! Executing what a turn asks of one shard: writes as one log entry, reads as one batched lookup, pages; and answering, of a shard with
//! a group, what earlier turns have asked.

use std::cell::LazyCell;
use std::time::Duration;

use generation_engine::batch::Operation;
use generation_engine::machine::Reply;
use generation_engine::{Command, Cursor, EntryRef, Outcome, Shard, Version};
use generation_proto::limits::FRAME_OVERHEAD;
use generation_proto::reply::{Page, PageEntry, ReplyTemplate};
use generation_proto::request::Scan;
use generation_proto::{Consistency, ReplyOptions, Status};

use crate::env::disk::Disk;
use crate::raft::replica::{ReadError, SnapshotError};
use crate::raft::runtime::current;
use crate::service::channels::Streams;
use crate::service::dispatch::{Batch, Incoming, Member, Reader, Turn};
use crate::service::replies::{Origin, Replies};
use crate::shard::group::{self, Group, Read, Readiness, Refused, Token, What};
use crate::shard::proposer::{Answer, Write};
use crate::shard::standalone::Replica;
use generation_engine::mutants::{Mutant, active};

/// How much work a turn takes on, in bytes of requests. Those with long replies count for many: a node that takes as long for a turn as it
/// may keep silent is taken for dead by the others.
pub(crate) const WORK: usize = 4 << 20;

/// What a page counts for, which looks at thousands of entries.
pub(crate) const PAGE_WORK: usize = 64 << 10;

/// How long a client waits before it asks again who leads a shard, where nobody does.
const LEADERLESS_RETRY: Duration = Duration::from_millis(50);

/// A turn's writes to one shard are bulk writes if their keys and values are longer than this: the smallest frame of the journal.
const BULK_BYTES: usize = 4 << 10;

/// How fresh what is read may be called.
#[derive(Debug, Clone, Copy)]
enum Freshness {
    /// Every reader gets the newest.
    Newest,
    /// Readers get what they asked for, of at most this age in milliseconds.
    AsAsked(u32),
    /// Like `AsAsked`, after no leader could be reached.
    Unconfirmed(u32),
}

impl Freshness {
    /// How old what is read may be, in milliseconds.
    fn age_ms(self) -> u32 {
        match self {
            Self::Newest => 0,
            Self::AsAsked(age_ms) | Self::Unconfirmed(age_ms) => age_ms,
        }
    }

    /// The age that is said in a reply, in milliseconds, if the code of the consistency asked for is of one with a bound.
    fn told(self, consistency: u8) -> Option<u32> {
        (consistency == Consistency::Stale { max_age_ms: 0 }.code()).then_some(self.age_ms())
    }
}

/// A linearizable read that outlives its turn.
fn lasting(incoming: &[Incoming], reader: &Reader, key: &[u8]) -> Read {
    let from = &incoming[reader.incoming as usize];
    Read {
        origin: reader.origin,
        what: What::Entry(from.frame.payload.slice_ref(key)),
        consistency: Consistency::Linearizable,
        deadline: from.deadline,
    }
}

/// Whether a turn's writes to one shard are bulk writes.
fn is_bulk(batch: &Batch<'_>) -> bool {
    let plain = batch.writes.iter().map(|(_, command)| command);
    let in_sessions = batch
        .in_sessions
        .iter()
        .filter_map(|(_, operation)| operation.command());
    let lengths = plain.chain(in_sessions).map(|command| match command {
        Command::Put { key, value, .. } => key.len() + value.len(),
        Command::Delete { key, .. } | Command::Incr { key, .. } | Command::Touch { key, .. } => key.len(),
        _ => 0,
    });
    lengths.sum::<usize>() > BULK_BYTES
}

impl<D: Disk> Turn<'_, '_, D> {
    /// Executes what the turn asks of one shard.
    pub(crate) fn execute(&mut self, shard: u16) {
        let mut batch = std::mem::take(&mut self.batches[usize::from(shard)]);
        let place = &mut self.dispatch.members[usize::from(shard)];
        let mut member = std::mem::replace(place, Member::Elsewhere);
        self.time = member.time(&self.moment.clock);
        match &mut member {
            Member::Elsewhere => {}
            Member::Alone(replica) => self.execute_alone(shard, replica, &mut batch),
            Member::Group(group) => {
                let before = self.dispatch.stats.operations();
                self.execute_in_group(shard, group, &mut batch);
                group.meter.count(self.dispatch.stats.operations() - before);
            }
        }
        batch.keys.clear();
        batch.hashes.clear();
        batch.readers.clear();
        batch.write_hashes.clear();
        self.dispatch.members[usize::from(shard)] = member;
        self.batches[usize::from(shard)] = batch;
    }

    fn execute_alone(&mut self, shard: u16, replica: &mut Replica<Origin>, batch: &mut Batch<'_>) {
        if !batch.writes.is_empty() {
            self.dispatch.stats.writes += batch.writes.len() as u64;
            replica.propose(self.time.now_ms, &mut batch.writes, &batch.write_hashes);
            replica.drain(|state, origin, reply| self.applied(shard, state.applied_index(), origin, reply));
        }
        if !batch.in_sessions.is_empty() {
            self.dispatch.stats.writes += batch.in_sessions.len() as u64;
            replica.propose_in_sessions(self.time.now_ms, &mut batch.in_sessions);
            replica.drain(|state, origin, reply| self.applied(shard, state.applied_index(), origin, reply));
        }
        if !batch.keys.is_empty() {
            self.read(
                shard,
                replica.shard_mut(),
                (&batch.keys, Some(&batch.hashes)),
                &batch.readers,
                Freshness::Newest,
            );
            if !self.dispatch.late.is_empty() {
                self.read_expired(shard, replica, batch);
            }
        }
        for (reader, values, scan) in batch.pages.drain(..) {
            if self.read_page(replica.shard(), (true, Freshness::Newest), &reader, values, &scan) {
                replica.propose_expiry(self.time.now_ms, &[]);
            }
        }
    }

    fn execute_in_group(&mut self, shard: u16, group: &mut Group<D>, batch: &mut Batch<'_>) {
        let now = self.moment.now;
        if !batch.writes.is_empty() || !batch.in_sessions.is_empty() {
            group.throttle(now);
            self.propose(shard, group, batch);
        }
        let alone = group.replica().filter(|replica| replica.alone().is_some());
        if let Some(replica) = alone {
            if !batch.keys.is_empty() {
                replica.machine().with(|machine| {
                    let state = machine.shard_mut();
                    self.read(shard, state, (&batch.keys, None), &batch.readers, Freshness::Newest);
                });
                if !self.dispatch.late.is_empty() {
                    let hash = |&(place, version): &(usize, Version)| {
                        replica
                            .machine()
                            .with(|machine| (machine.shard().hash(batch.keys[place]), version))
                    };
                    let expired: Vec<_> = self.dispatch.late.iter().map(hash).collect();
                    let late = self.dispatch.late.drain(..);
                    let tokens = late.map(|(place, _)| {
                        let read = lasting(self.incoming, &batch.readers[place], batch.keys[place]);
                        Token::Expired(Box::new(read))
                    });
                    let wake = group.wake();
                    let (proposer, now_ms) = (&mut group.proposer, self.time.now_ms);
                    proposer.propose_expiry(&replica, now, now_ms, tokens.zip(expired), &wake);
                }
            }
            for (reader, values, scan) in batch.pages.drain(..) {
                let late = replica
                    .machine()
                    .with(|machine| self.read_page(machine.shard(), (true, Freshness::Newest), &reader, values, &scan));
                if late {
                    self.expire_what_is_due(group);
                }
            }
        } else {
            for (key, reader) in batch.keys.iter().zip(&batch.readers) {
                batch.lax.push(lasting(self.incoming, reader, key));
            }
            for (reader, values, scan) in batch.pages.drain(..) {
                let payload = &self.incoming[reader.incoming as usize].frame.payload;
                batch.lax.push(Read {
                    origin: reader.origin,
                    what: What::Page {
                        values,
                        limit: scan.limit,
                        cursor: scan.cursor,
                        prefix: payload.slice_ref(scan.prefix),
                    },
                    consistency: Consistency::Linearizable,
                    deadline: self.incoming[reader.incoming as usize].deadline,
                });
            }
        }
        let (mut ready, mut oldest_ms) = (Vec::new(), 0);
        let since_boot: LazyCell<Duration> = LazyCell::new(|| current().since_boot());
        for read in batch.lax.drain(..) {
            match group.read_now(now, &since_boot, read) {
                Readiness::Now(read, age_ms) => {
                    ready.push(read);
                    oldest_ms = age_ms.max(oldest_ms);
                }
                Readiness::Never(origin, refused) => self.refuse(shard, origin, refused),
                Readiness::Later => {}
            }
        }
        if !ready.is_empty() {
            self.serve(shard, group, ready, Freshness::AsAsked(oldest_ms));
        }
        group.confirm(now);
        self.settle(shard, group);
    }

    /// Proposes the writes of a turn.
    fn propose(&mut self, shard: u16, group: &mut Group<D>, batch: &mut Batch<'_>) {
        let admitted = group.may_propose(self.moment.now).and_then(|replica| {
            let refused = group.refuses_bulk(self.moment.now).filter(|_| is_bulk(batch));
            refused.map_or(Ok(replica), Err)
        });
        let replica = match admitted {
            Ok(replica) => replica,
            Err(refused) => {
                let plain = batch.writes.drain(..).map(|(origin, _)| origin);
                for origin in plain.chain(batch.in_sessions.drain(..).map(|(origin, _)| origin)) {
                    self.refuse(shard, origin, refused);
                }
                return;
            }
        };
        self.dispatch.stats.writes += (batch.writes.len() + batch.in_sessions.len()) as u64;
        let plain = batch.writes.drain(..);
        let plain = plain.map(|(origin, command)| (origin, Operation::from(command)));
        let writes = plain.chain(batch.in_sessions.drain(..));
        let writes = writes.map(|(origin, operation)| Write {
            token: Token::Write(origin),
            operation,
        });
        let adjustment = group.adjustment(&replica, &self.moment.clock);
        let mut writes: Vec<Write<'_, Token>> = adjustment.into_iter().chain(writes).collect();
        let wake = group.wake();
        let (now, now_ms) = (self.moment.now, self.time.now_ms);
        group.proposer.propose(&replica, now, now_ms, &mut writes, &wake);
    }

    /// Commits that shard time is the clock's: entries were met whose time is over.
    fn expire_what_is_due(&mut self, group: &mut Group<D>) {
        let Some(replica) = group.replica().filter(group::Replica::leads) else {
            return;
        };
        let wake = group.wake();
        let (now, now_ms) = (self.moment.now, self.time.now_ms);
        let nothing = std::iter::empty();
        group.proposer.propose_expiry(&replica, now, now_ms, nothing, &wake);
    }

    /// Answers what earlier turns have asked, of every shard of which there is news.
    pub(crate) fn news(&mut self) {
        let Some(news) = &self.dispatch.news else { return };
        let mut shards = std::mem::take(&mut self.dispatch.newsworthy);
        news.take(&mut shards);
        for shard in self.dispatch.unserved() {
            if !shards.contains(&shard) {
                shards.push(shard);
            }
        }
        for shard in shards.drain(..) {
            let place = &mut self.dispatch.members[usize::from(shard)];
            let mut member = std::mem::replace(place, Member::Elsewhere);
            if let Member::Group(group) = &mut member {
                self.time = group.time(&self.moment.clock);
                let before = self.dispatch.stats.operations();
                self.hear(shard, group);
                group.meter.count(self.dispatch.stats.operations() - before);
            }
            self.dispatch.members[usize::from(shard)] = member;
            self.dispatch.occupy(shard);
        }
        self.dispatch.newsworthy = shards;
    }

    fn hear(&mut self, shard: u16, group: &mut Group<D>) {
        let now = self.moment.now;
        let most = self.dispatch.node_limits.stream_reply_bytes;
        let streams = &mut *self.streams;
        // Those whose streams are still full are not looked up in vain.
        let has_room = |read: &mut Read| match read.origin {
            Origin::Stream { stream, .. } => streams.get(stream).is_none_or(|stream| stream.output.len() <= most),
            _ => true,
        };
        let unserved: Vec<Read> = group.unserved.extract_if(.., has_room).collect();
        if !unserved.is_empty() {
            // They were this old when they came, and no later state is older.
            let age_ms = group.unserved_age_ms;
            if group.unserved.is_empty() {
                group.unserved_age_ms = 0;
            }
            self.serve(shard, group, unserved, Freshness::AsAsked(age_ms));
        }
        match group.confirmed() {
            None => {}
            // However long it took: they had come before it was asked for.
            Some(group::Outcome::Fresh(reads)) => self.serve(shard, group, reads, Freshness::AsAsked(0)),
            Some(group::Outcome::Failed(error, reads)) => {
                for read in reads {
                    self.not_confirmed(shard, group, read, error);
                }
            }
        }
        let (mut served, mut late) = (Vec::new(), Vec::new());
        group.caught_up(now, &mut served, &mut late);
        if !served.is_empty() {
            self.serve(shard, group, served, Freshness::AsAsked(0));
        }
        for read in late {
            self.too_stale(shard, read.origin, None);
        }
        for (origin, taken) in group.snapshots_taken() {
            self.snapshot_taken(shard, origin, taken);
        }
        group.confirm(now);
        self.settle(shard, group);
    }

    /// Has a snapshot taken of the replica here.
    pub(crate) fn take_snapshot(&mut self, shard: u16, origin: Origin) {
        let busy = match &mut self.dispatch.members[usize::from(shard)] {
            Member::Group(group) => group.take_snapshot(origin).err(),
            Member::Alone(_) | Member::Elsewhere => {
                let message = "this node stores nothing on disk and has no snapshots; snapshots require replication or durability \"sync\"";
                return self.say(shard, origin, Status::InvalidArgument, message);
            }
        };
        if let Some(message) = busy {
            self.dispatch.stats.requests_busy += 1;
            self.say(shard, origin, Status::Busy, message);
        }
    }

    fn snapshot_taken(&mut self, shard: u16, origin: Origin, taken: Result<u64, SnapshotError>) {
        match taken {
            Ok(index) => {
                let mut meta = self.replies.meta(Status::Ok);
                (meta.shard, meta.index) = (shard, index);
                let options = ReplyOptions::default();
                self.replies.reply(self.streams, origin, &meta, &options, &[]);
            }
            Err(error @ SnapshotError::NotWritten(_)) => {
                self.say(shard, origin, Status::DiskFailed, &error.to_string());
            }
            // Another comes in its place, or the node is restarted.
            Err(error @ SnapshotError::Stopped) => self.say(shard, origin, Status::Busy, &error.to_string()),
        }
    }

    fn not_confirmed(&mut self, shard: u16, group: &mut Group<D>, read: Read, error: ReadError) {
        let now = self.moment.now;
        let replica = group.replica();
        if let Consistency::Stale { max_age_ms } = read.consistency {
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
                None => self.too_stale(shard, read.origin, age),
            };
        }
        let refused = match (error, replica) {
            (_, Some(replica)) if replica.has_ended() => group.not_leading(now, &replica),
            (ReadError::NotLeader(_), Some(replica)) => group.not_leading(now, &replica),
            (_, None) => group.not_here(now),
            (ReadError::NoQuorum | ReadError::Stopped, Some(_)) => Refused::NoQuorum,
        };
        self.refuse(shard, read.origin, refused);
    }

    /// Answers everything whose entry of the log has come to an end.
    fn settle(&mut self, shard: u16, group: &mut Group<D>) {
        let mut answers = Vec::new();
        let (wake, now, now_ms) = (group.wake(), self.moment.now, self.time.now_ms);
        group.throttle(now);
        let note = |token, answer| answers.push((token, answer));
        if let Some(replica) = group.replica() {
            group.proposer.drain(&replica, now, now_ms, &wake, note);
            group.leave_when_quiet(&replica);
            group.index_offset = replica.machine().with(|machine| machine.index_offset());
        } else {
            group.proposer.abandon(now, note);
            for read in group.stranded() {
                let refused = group.not_here(now);
                self.refuse(shard, read.origin, refused);
            }
        }
        for (token, answer) in answers {
            self.settled(shard, group, token, answer);
        }
    }

    fn settled(&mut self, shard: u16, group: &mut Group<D>, token: Token, answer: Answer) {
        let (origin, is_write) = match token {
            Token::Configured => return group.adjusted(),
            Token::Write(origin) => (origin, true),
            Token::Expired(read) => {
                if let Answer::Applied { .. } = answer {
                    // It is looked up again, for the same entry of the log may have written the key anew.
                    return self.serve(shard, group, vec![*read], Freshness::AsAsked(0));
                }
                (read.origin, false)
            }
        };
        let now = self.moment.now;
        match answer {
            Answer::Applied { index, reply } => self.applied(shard, index + group.index_offset, origin, reply),
            Answer::NotProposed(_) => {
                let replica = group.replica();
                let refused = match replica {
                    // It is the leader and took nothing: its queue is full, or what is in flight takes all room there is.
                    Some(replica) if replica.leads() => Refused::Busy,
                    Some(replica) => group.not_leading(now, &replica),
                    None => group.not_here(now),
                };
                self.refuse(shard, origin, refused);
            }
            // The protocol's limits are checked when a request is decoded and are not above those of a log entry.
            Answer::Refused(error) => self.say(shard, origin, Status::ValueTooLarge, &error.to_string()),
            Answer::InDoubt if is_write && !active(Mutant::DoubtRefused) => {
                let message = "the write was proposed, but its outcome is unknown";
                self.say(shard, origin, Status::InDoubt, message);
            }
            // A read can be repeated, whether the expiry it waited for was committed or not.
            Answer::InDoubt | Answer::NoQuorum => self.refuse(shard, origin, Refused::NoQuorum),
        }
    }

    /// Answers a write, or what opens or ends a session, with what came of it when it was applied.
    fn applied(&mut self, shard: u16, index: u64, origin: Origin, reply: Reply) {
        let (status, message) = match reply {
            Reply::Outcome(outcome) => {
                return write_reply(self.replies, self.streams, shard, index, origin, outcome);
            }
            Reply::SessionOpened | Reply::SessionEnded | Reply::Configured => {
                let mut meta = self.replies.meta(Status::Ok);
                (meta.shard, meta.index) = (shard, index);
                let options = ReplyOptions::default();
                return self.replies.reply(self.streams, origin, &meta, &options, &[]);
            }
            Reply::SessionExpired => (Status::SessionExpired, "the session is unknown or has expired"),
            Reply::Acknowledged => (
                Status::InvalidArgument,
                "the client has already acknowledged the reply to this sequence number",
            ),
            Reply::Busy => {
                self.dispatch.stats.requests_busy += 1;
                let message = "the shard's session table is full: close sessions, or wait until idle ones expire";
                return self.replies.refuse(self.streams, origin, Status::Busy, message);
            }
            Reply::PolicyFixed | Reply::ReplicaId(_) => {
                (Status::Internal, "internal error: the reply does not match the request")
            }
        };
        self.say(shard, origin, status, message);
    }

    fn say(&mut self, shard: u16, origin: Origin, status: Status, message: &str) {
        let mut meta = self.replies.meta(status);
        meta.shard = shard;
        let options = ReplyOptions::message(message);
        self.replies.reply(self.streams, origin, &meta, &options, &[]);
    }

    pub(crate) fn refuse(&mut self, shard: u16, origin: Origin, refused: Refused) {
        let (status, message) = match refused {
            Refused::Moved(moved) => {
                let mut meta = self.replies.meta(Status::Moved);
                meta.shard = shard;
                let message = if moved.leader == 0 {
                    "this node's replica of the shard has stopped: another node is the leader, or will be soon"
                } else {
                    "another node leads the shard"
                };
                let options = ReplyOptions {
                    moved: Some(moved),
                    ..ReplyOptions::message(message)
                };
                return self.replies.reply(self.streams, origin, &meta, &options, &[]);
            }
            Refused::Leaderless => {
                return self.retry_after(shard, origin, LEADERLESS_RETRY, "the shard is electing its leader");
            }
            Refused::Throttled(wait) => {
                let message = "writes fill the journal faster than snapshots free it: retry, or give the journal more disk space (`journal.size`)";
                let wait = wait.max(self.dispatch.node_limits.retry_after);
                return self.retry_after(shard, origin, wait, message);
            }
            Refused::Busy => return self.busy(origin),
            Refused::TooStale => return self.too_stale(shard, origin, None),
            Refused::NoQuorum => (
                Status::NoQuorum,
                "the shard has no quorum: a majority of its replicas is unreachable",
            ),
            Refused::ReadOnly => (
                Status::ReadOnly,
                "the journal is full and no snapshot can be written to free space: the disk is full or failing",
            ),
        };
        self.say(shard, origin, status, message);
    }

    /// Answers `Busy`, with how long to wait.
    fn retry_after(&mut self, shard: u16, origin: Origin, wait: Duration, message: &str) {
        self.dispatch.stats.requests_busy += 1;
        let mut meta = self.replies.meta(Status::Busy);
        meta.shard = shard;
        let options = ReplyOptions {
            retry_after_ms: Some(wait.as_millis() as u32),
            ..ReplyOptions::message(message)
        };
        self.replies.reply(self.streams, origin, &meta, &options, &[]);
    }

    /// Leaves pages to the turns that follow where they are too much for this one: they were asked for over many turns, and confirmed together.
    /// Every shard gets on.
    fn leave_excess(&mut self, group: &mut Group<D>, reads: &mut Vec<Read>, freshness: Freshness) {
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
            group.postpone(left, freshness.age_ms());
            group.mark_ready();
        }
    }

    /// Serves reads that may be served.
    fn serve(&mut self, shard: u16, group: &mut Group<D>, mut reads: Vec<Read>, freshness: Freshness) {
        let Some(replica) = group.replica() else {
            for read in reads {
                let refused = group.not_here(self.moment.now);
                self.refuse(shard, read.origin, refused);
            }
            return;
        };
        self.drop_late(&mut reads);
        self.leave_excess(group, &mut reads, freshness);
        let put_off = std::mem::take(&mut self.dispatch.put_off);
        let mut expired = Vec::new();
        let mut page_is_late = false;
        let mut undecided = Vec::new();
        let leads = replica.leads();
        // Where no leader can be asked, a read that accepts an old state goes by this node's clock.
        let is_stale = |read: &Read| matches!(read.consistency, Consistency::Stale { .. });
        let is_cut_off = matches!(freshness, Freshness::Unconfirmed(_))
            || (reads.iter().any(is_stale) && group.is_cut_off(&replica));
        let decides_alone = |read: &Read| is_cut_off && is_stale(read);
        replica.machine().with(|machine| {
            let state = machine.shard_mut();
            let (mut keys, mut readers): (Vec<&[u8]>, Vec<Reader>) = Default::default();
            for (place, read) in reads.iter().enumerate() {
                let reader = Reader {
                    origin: read.origin,
                    incoming: place as u32,
                    consistency: read.consistency.code(),
                };
                match &read.what {
                    What::Entry(key) => {
                        keys.push(key);
                        readers.push(reader);
                    }
                    What::Page {
                        values,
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
                        let decides = leads || decides_alone(read);
                        let is_late = self.read_page(state, (decides, freshness), &reader, *values, &scan);
                        page_is_late |= is_late && !decides_alone(read);
                        undecided.extend((is_late && !decides).then_some(read.origin));
                    }
                }
            }
            self.read(shard, state, (&keys, None), &readers, freshness);
            for (place, version) in self.dispatch.late.drain(..) {
                expired.push((readers[place].incoming, (state.hash(keys[place]), version)));
            }
            if !leads {
                for key in keys {
                    group.samples.note(|| state.hash(key));
                }
            }
        });
        if !leads {
            group.send_samples(self.moment.now, &replica);
        }
        let mut left = std::mem::replace(&mut self.dispatch.put_off, put_off);
        let unserved = left.drain(..).map(|place| (place, None));
        let expired = expired.into_iter().map(|(place, what)| (place, Some(what)));
        let mut taken: Vec<_> = unserved.chain(expired).collect();
        // From the last on, so that the others stay in their places.
        taken.sort_unstable_by_key(|(place, _)| std::cmp::Reverse(*place));
        let mut expired = Vec::new();
        for (place, what) in taken {
            let read = reads.swap_remove(place as usize);
            if let Some(what) = what {
                if decides_alone(&read) {
                    self.expired_here(shard, &replica, &read, freshness);
                } else {
                    expired.push((read, what));
                }
                continue;
            }
            if let (What::Page { .. }, Origin::Stream { stream, .. }) = (&read.what, read.origin)
                && let Some(stream) = self.streams.get(stream)
            {
                // It stays, and so it goes on counting.
                stream.heavy += 1;
            }
            group.postpone([read], freshness.age_ms());
        }
        if page_is_late {
            self.expire_what_is_due(group);
        }
        for origin in undecided {
            let refused = group.not_leading(self.moment.now, &replica);
            self.refuse(shard, origin, refused);
        }
        if !expired.is_empty() {
            self.expire_for(shard, group, &replica, expired);
        }
    }

    /// Answers the reads whose deadline has passed, and removes them.
    fn drop_late(&mut self, reads: &mut Vec<Read>) {
        reads.retain(|read| {
            let late = self.is_late(read.deadline);
            if late {
                self.late(read.origin);
            }
            !late
        });
    }

    /// Answers a stale read whose entry has expired by this node's clock.
    fn expired_here(&mut self, shard: u16, replica: &group::Replica<D>, read: &Read, freshness: Freshness) {
        let mut meta = self.replies.meta(Status::NotFound);
        meta.shard = shard;
        meta.index = replica.machine().shard_index();
        meta.consistency = read.consistency.code();
        let options = ReplyOptions {
            age_ms: Some(freshness.age_ms()),
            ..ReplyOptions::default()
        };
        self.replies.reply(self.streams, read.origin, &meta, &options, &[]);
    }

    /// Has the expiry of entries committed whose time has come by the clock, and the reads that met them wait for that.
    fn expire_for(
        &mut self,
        shard: u16,
        group: &mut Group<D>,
        replica: &group::Replica<D>,
        expired: Vec<(Read, (u64, Version))>,
    ) {
        if replica.leads() {
            let wake = group.wake();
            let expired = expired
                .into_iter()
                .map(|(read, what)| (Token::Expired(Box::new(read)), what));
            let (now, now_ms) = (self.moment.now, self.time.now_ms);
            group.proposer.propose_expiry(replica, now, now_ms, expired, &wake);
        } else {
            // The leader's clock decides whether it is over.
            for (read, _) in expired {
                let refused = group.not_leading(self.moment.now, replica);
                self.refuse(shard, read.origin, refused);
            }
        }
    }

    /// Looks keys up, whose hashes may be known, and answers.
    fn read(
        &mut self,
        shard: u16,
        state: &mut Shard,
        (keys, hashes): (&[&[u8]], Option<&[u64]>),
        readers: &[Reader],
        freshness: Freshness,
    ) {
        let mut meta = self.replies.meta(Status::Ok);
        meta.shard = shard;
        meta.index = state.applied_index();
        let time = self.time;
        let (replies, streams, late, put_off, reads) = (
            &mut *self.replies,
            &mut *self.streams,
            &mut self.dispatch.late,
            &mut self.dispatch.put_off,
            &mut self.dispatch.stats.reads,
        );
        let newest = matches!(freshness, Freshness::Newest);
        let mut template = ReplyTemplate::new(&meta);
        let each = |place: usize, entry: Option<EntryRef<'_>>| {
            let reader = &readers[place];
            let (status, version, expires_at_ms, value) = match entry {
                Some(entry) => (Status::Ok, entry.version, entry.expires_at_ms, entry.value),
                None => (Status::NotFound, Version::ABSENT, 0, &[][..]),
            };
            if expires_at_ms != 0 && expires_at_ms <= time.now_ms && !active(Mutant::ExpiredServed) {
                return late.push((place, version));
            }
            let done = match reader.origin {
                Origin::Stream { stream, id, opcode } if newest && reader.consistency == 0 && expires_at_ms == 0 => {
                    let what = (status, version.get());
                    replies.reply_plainly(streams, (stream, id, opcode), &mut template, what, value)
                }
                origin => {
                    let options = ReplyOptions {
                        age_ms: freshness.told(reader.consistency),
                        expires_at_ms: (expires_at_ms != 0).then(|| time.to_wall(expires_at_ms)),
                        ..ReplyOptions::default()
                    };
                    let mut meta = meta;
                    if !newest {
                        meta.consistency = reader.consistency;
                    }
                    (meta.status, meta.version) = (status.code(), version.get());
                    replies.reply_read(streams, origin, &meta, &options, value)
                }
            };
            if done {
                *reads += 1;
            } else {
                put_off.push(reader.incoming);
            }
        };
        match hashes {
            Some(hashes) => state.get_batch_hashed(keys, hashes, each),
            None => state.get_batch(keys, each),
        }
    }

    /// Entries whose time has come by the clock and not by shard time: their expiry is committed before they are called absent,
    /// so that no replica serves them afterwards.
    fn read_expired(&mut self, shard: u16, replica: &mut Replica<Origin>, batch: &Batch<'_>) {
        let mut late = std::mem::take(&mut self.dispatch.late);
        let hash = |&(place, version): &(usize, Version)| (batch.hashes[place], version);
        let expired: Vec<_> = late.iter().map(hash).collect();
        replica.propose_expiry(self.time.now_ms, &expired);
        let mut meta = self.replies.meta(Status::NotFound);
        meta.shard = shard;
        meta.index = replica.shard().applied_index();
        for (place, _) in late.drain(..) {
            self.replies.reply(
                self.streams,
                batch.readers[place].origin,
                &meta,
                &ReplyOptions::default(),
                &[],
            );
        }
        self.dispatch.late = late;
    }

    /// Says whether entries were met whose time has come by the clock and not by shard time. They are left out, which only a replica
    /// that leads may decide: another says nothing then, as the leader may have given them more time.
    fn read_page(
        &mut self,
        state: &Shard,
        (leads, freshness): (bool, Freshness),
        reader: &Reader,
        values: bool,
        scan: &Scan<'_>,
    ) -> bool {
        let limits = &self.dispatch.node_limits;
        // What a page holds beyond its budget of bytes, by its last entry, must still fit a frame.
        let most = self.dispatch.limits.max_frame_len() - FRAME_OVERHEAD / 2;
        let page = &mut self.dispatch.page;
        page.clear();
        page.resize(Page::LEN, 0);
        let time = self.time;
        let (mut count, mut late) = (0, false);
        let mut resume = None;
        let next = state.scan(
            Cursor::from(scan.cursor),
            scan.prefix,
            scan.limit as usize,
            limits.page_bytes,
            limits.page_work,
            |key, entry| {
                if entry.expires_at_ms != 0 && entry.expires_at_ms <= time.now_ms {
                    late = true;
                    return;
                }
                let value = if values { entry.value } else { &[] };
                let found = PageEntry {
                    key,
                    value,
                    version: entry.version.get(),
                    expires_at_ms: time.to_wall(entry.expires_at_ms),
                };
                // One at least: it may have been written when longer values were let in.
                let is_full = count > 0 && page.len() + PageEntry::OVERHEAD + key.len() + value.len() > most;
                if resume.is_some() || is_full {
                    resume.get_or_insert_with(|| Cursor::from(state.hash(key)));
                } else {
                    found.encode(page);
                    count += 1;
                }
            },
        );
        if late && !leads {
            return true;
        }
        let next = resume.or(next);
        let head = Page {
            next: next.map_or(0, Cursor::get),
            count,
            done: next.is_none(),
        };
        page[..Page::LEN].copy_from_slice(&head.to_bytes());
        let mut meta = self.replies.meta(Status::Ok);
        meta.shard = scan.shard;
        meta.index = state.applied_index();
        if !matches!(freshness, Freshness::Newest) {
            meta.consistency = reader.consistency;
        }
        let options = ReplyOptions {
            age_ms: freshness.told(reader.consistency),
            ..ReplyOptions::default()
        };
        self.dispatch.stats.reads += u64::from(count);
        let page = std::mem::take(&mut self.dispatch.page);
        if !self
            .replies
            .reply_read(self.streams, reader.origin, &meta, &options, &page)
        {
            // Counted as heavy again when it comes back.
            if let Origin::Stream { stream, .. } = reader.origin
                && let Some(stream) = self.streams.get(stream)
            {
                stream.heavy = stream.heavy.saturating_sub(1);
            }
            self.dispatch.put_off.push(reader.incoming);
        }
        self.dispatch.page = page;
        late
    }
}

fn write_reply(replies: &mut Replies, streams: &mut Streams, shard: u16, index: u64, origin: Origin, outcome: Outcome) {
    let mut meta = replies.meta(Status::Ok);
    meta.shard = shard;
    meta.index = index;
    let counter;
    let mut body: &[u8] = &[];
    let status = match outcome {
        Outcome::Applied { version } => {
            meta.version = version.get();
            Status::Ok
        }
        Outcome::Counter { version, value } => {
            meta.version = version.get();
            counter = value.to_le_bytes();
            body = &counter;
            Status::Ok
        }
        Outcome::NotFound => Status::NotFound,
        Outcome::ConditionFailed { current } => {
            meta.version = current.get();
            Status::ConditionFailed
        }
        Outcome::NotANumber => Status::NotANumber,
        Outcome::Overflow => Status::Overflow,
        Outcome::OutOfMemory => Status::OutOfMemory,
        // The protocol's limits are checked when a request is decoded and are not above the engine's.
        Outcome::InvalidSize => Status::ValueTooLarge,
    };
    meta.status = status.code();
    replies.reply(streams, origin, &meta, &ReplyOptions::default(), body);
}
