//! Reads that are confirmed but must wait, because they would see an uncommitted change or the slot of a long unit.
//!
//! Most reads of strings do not wait for a commit, because the engine has their [committed value](Shard::lookup_obstacle).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use generation_engine::{DATABASES, Obstacle, Shard};
use generation_proto::collection::Query;
use generation_proto::txn::Body as Program;
use generation_proto::{Consistency, Limits};

use super::read_queue::{PageKind, Read, What};
use crate::shard::writer::LOCK_TIMEOUT;

/// The most reads of a shard that wait for each kind of obstacle. More are answered `Busy`.
const MAX_READS: usize = 16_384;

/// How long a read waits for a commit. Then the state is rewound for it, because its leader may be cut off.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(300);

/// What keeps a read from being served, if anything does.
pub(crate) fn obstacle(state: &Shard, read: &Read) -> Option<Obstacle> {
    let of_key = |key| state.obstacle(read.database, key);
    let of_string = |key| state.lookup_obstacle(read.database, key);
    match &read.what {
        What::Entry(key) => of_string(key),
        What::Txn(body) => Program::parse(body)?.keys().filter_map(of_string).max(),
        // `WATCH` waits, because a version that is about to be replaced would only abort its block.
        What::UnconfirmedTxn(body, _) => Program::parse(body)?.keys().filter_map(of_key).max(),
        What::Query(body) => Query::decode(body, &Limits::default())
            .ok()?
            .keys()
            .filter_map(of_key)
            .max(),
        What::Page {
            kind: PageKind::Count(_),
            ..
        } => state.listing_obstacle(0),
        What::Page { .. } => state.listing_obstacle(1 << read.database),
        What::Executed(procedure) => (procedure.index > state.applied_index()).then_some(Obstacle::Uncommitted),
    }
}

/// The keys of reads that get the state before the open long unit, because no leader is there to end it.
#[derive(Debug, Default)]
pub(crate) struct Bypass {
    keys: [BTreeSet<Vec<u8>>; DATABASES as usize],
    /// The databases that are listed, a bit for each.
    listed: u16,
}

impl Bypass {
    /// Whether a read that has met a lock may be served so.
    pub(crate) fn takes(state: &Shard, read: &Read) -> bool {
        read.consistency != Consistency::Linearizable
            && obstacle(state, read) == Some(Obstacle::Locked)
            && (!matches!(read.what, What::Page { .. }) || state.may_list_before_long())
    }

    /// That for those of some reads which it [takes](Self::takes), if there are any.
    pub(crate) fn of(state: &Shard, reads: &[Read]) -> Option<Box<Self>> {
        let mut bypass = None::<Box<Self>>;
        for read in reads.iter().filter(|read| Self::takes(state, read)) {
            let Self { keys, listed } = &mut **bypass.get_or_insert_default();
            let keys = &mut keys[usize::from(read.database)];
            match &read.what {
                What::Entry(key) => _ = keys.insert(key.to_vec()),
                What::Txn(body) | What::UnconfirmedTxn(body, _) => keys.extend(
                    Program::parse(body)
                        .into_iter()
                        .flat_map(|txn| txn.keys())
                        .map(Vec::from),
                ),
                What::Query(body) => {
                    if let Ok(query) = Query::decode(body, &Limits::default()) {
                        keys.extend(query.keys().map(Vec::from));
                    }
                }
                What::Page { .. } => *listed |= 1 << read.database,
                What::Executed(_) => {}
            }
        }
        bypass
    }

    /// Calls `read` with the state in which those keys are as before the unit.
    pub(crate) fn read<T>(&self, state: &mut Shard, read: impl FnOnce(&mut Shard) -> T) -> T {
        let is_wanted = |database: u8, key: &[u8]| {
            self.listed >> database & 1 == 1 || self.keys[usize::from(database)].contains(key)
        };
        state.before_long(is_wanted, read)
    }
}

/// See the module. Each read stands with the end of its wait.
#[derive(Debug, Default)]
pub(crate) struct Withheld {
    uncommitted: Vec<(Instant, Read)>,
    locked: Vec<(Instant, Read)>,
    /// The shard's committed index when they were last looked at, and the start of its long unit.
    seen: (u64, Option<u64>),
    /// The maximum age of the state when they arrived.
    age_ms: u32,
}

impl Withheld {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.uncommitted.is_empty() && self.locked.is_empty()
    }

    /// Whether any wait for a commit that further entries could make useless. A procedure that has run waits for a fixed index.
    pub(crate) fn awaits_commit(&self) -> bool {
        let mut reads = self.uncommitted.iter();
        reads.any(|(_, read)| !matches!(read.what, What::Executed(_)))
    }

    /// Whether one has waited too long for a commit.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.uncommitted.first().is_some_and(|(until, _)| *until <= now)
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let firsts = [self.uncommitted.first(), self.locked.first()];
        firsts.into_iter().flatten().map(|(until, _)| *until).min()
    }

    /// Adds a read that arrived when the state was at most `age_ms` old. It comes back if too many wait.
    pub(crate) fn push(&mut self, now: Instant, (read, obstacle): (Read, Obstacle), age_ms: u32) -> Option<Read> {
        let waiting = match obstacle {
            Obstacle::Uncommitted => self.uncommitted.len(),
            Obstacle::Locked => self.locked.len(),
        };
        if waiting >= MAX_READS {
            return Some(read);
        }
        self.age_ms = if self.is_empty() {
            age_ms
        } else {
            self.age_ms.max(age_ms)
        };
        match obstacle {
            Obstacle::Uncommitted => self.uncommitted.push((now + COMMIT_TIMEOUT, read)),
            Obstacle::Locked => self.locked.push((now + LOCK_TIMEOUT, read)),
        }
        None
    }

    /// Takes the reads whose obstacle has gone or changed, with a bound on the state's age, and then those that have timed out.
    pub(crate) fn take(&mut self, state: &Shard, now: Instant) -> ((Vec<Read>, u32), Vec<Read>) {
        let (index, long) = std::mem::replace(&mut self.seen, (state.applied_index(), state.long_since()));
        let mut free = Vec::new();
        let mut late = Vec::new();
        let lists = [
            (&mut self.uncommitted, Obstacle::Uncommitted, index != self.seen.0),
            (
                &mut self.locked,
                Obstacle::Locked,
                long != self.seen.1 || long.is_none() || state.moves().unlocked_index > index,
            ),
        ];
        for (reads, kind, has_changed) in lists {
            if has_changed || state.is_settled() || reads.first().is_some_and(|(until, _)| *until <= now) {
                let is_free = |(_, read): &mut (Instant, Read)| obstacle(state, read) != Some(kind);
                free.extend(reads.extract_if(.., is_free).map(|(_, read)| read));
                let overdue = reads.partition_point(|(until, _)| *until <= now);
                late.extend(reads.drain(..overdue).map(|(_, read)| read));
            }
        }
        ((free, self.age_ms), late)
    }

    /// Takes all.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Read> {
        self.uncommitted
            .drain(..)
            .chain(self.locked.drain(..))
            .map(|(_, read)| read)
    }
}
