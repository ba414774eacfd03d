//! Client-side caching: the keys that the connections of one core may have cached, and the invalidations that they are owed.
//!
//! # Invariants
//! - A key is tracked before its read is sent, and only while its shard's changes are [followed](super::Host::feed). Otherwise it is
//!   invalidated right after its reply.
//! - An invalidation follows the replies to all commands that had started when it became due. So no reply with the old value overtakes it.
//! - Whatever is forgotten, by a limit or a gap in the changes, is invalidated as a whole.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use generation_proto::keyspace::DATABASES;

use super::calls::ConnectionId;

/// The channel on which a RESP2 connection gets the invalidations that are redirected to it.
pub(super) const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The memory of one identity's keys on a core, and of the invalidations that wait for one connection, in bytes.
const MAX_IDENTITY_BYTES: usize = 32 << 20;
const MAX_OWED_BYTES: usize = 4 << 20;

/// The memory of a tracked key or prefix, and of an invalidation, beside the key.
const KEY_BYTES: usize = 256;
const OWED_BYTES: usize = 64;

/// The writes of a connection that `NOLOOP` remembers.
const OWN_WRITES: usize = 1_024;

type Key = Rc<[u8]>;

/// A shard, and the version of one of its changes.
pub(super) type Stamp = (u16, u64);

/// Which keys a connection is told of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// Those that it reads.
    #[default]
    Reads,
    /// Those that it reads after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it reads, except after `CLIENT CACHING NO`.
    OptOut,
    /// All that have one of its prefixes.
    Broadcast,
}

/// The arguments of `CLIENT TRACKING ON`.
#[derive(Debug, Clone, Default)]
pub(super) struct Options {
    pub(super) mode: Mode,
    /// The id of the client that gets the invalidations.
    pub(super) redirect: Option<u64>,
    pub(super) skips_own_writes: bool,
    pub(super) prefixes: Vec<Key>,
    /// The databases in which the prefixes are followed, a bit for each.
    pub(super) databases: u16,
}

#[derive(Debug)]
struct Owed {
    /// With its database. `None`: everything.
    key: Option<(u8, Key)>,
    cause: Option<Stamp>,
    /// The end of the pipeline's entries that it follows, once that is known.
    after: Option<u64>,
}

/// One connection that tracks.
#[derive(Debug)]
pub(super) struct Tracker {
    identity: Rc<str>,
    options: Options,
    /// The databases that it has cached keys of, a bit for each.
    databases: u16,
    keys: BTreeSet<(u8, Key)>,
    key_bytes: usize,
    owed: VecDeque<Owed>,
    owed_bytes: usize,
    own_writes: VecDeque<Stamp>,
    /// Invalidations are on their way to the target of its redirect.
    pub(super) is_redirecting: bool,
    /// That target has gone.
    pub(super) is_broken: bool,
}

impl Tracker {
    pub(super) const fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn identity(&self) -> &str {
        &self.identity
    }

    /// Its memory, in bytes.
    pub(super) fn size(&self) -> usize {
        let prefixes = self.options.prefixes.iter().map(|prefix| KEY_BYTES + prefix.len());
        self.key_bytes + self.owed_bytes + prefixes.sum::<usize>() + self.own_writes.len() * size_of::<Stamp>()
    }

    fn owe(&mut self, key: Option<(u8, Key)>, cause: Option<Stamp>) {
        let key = key.filter(|_| self.owed_bytes <= MAX_OWED_BYTES);
        if key.is_none() {
            (self.owed, self.owed_bytes) = Default::default();
        }
        self.owed_bytes += key.as_ref().map_or(0, |(_, key)| OWED_BYTES + key.len());
        self.owed.push_back(Owed {
            cause: key.as_ref().and(cause),
            key,
            after: None,
        });
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Tracking {
    trackers: BTreeMap<ConnectionId, Tracker>,
    /// By database.
    readers: [BTreeMap<Key, BTreeSet<ConnectionId>>; DATABASES as usize],
    /// By the length of a prefix.
    prefixes: BTreeMap<usize, BTreeMap<Key, BTreeSet<ConnectionId>>>,
    /// By identity: the memory of its keys.
    bytes: BTreeMap<Rc<str>, usize>,
    /// The connections that are owed more than when they were last settled.
    woken: BTreeSet<ConnectionId>,
}

impl Tracking {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.trackers.is_empty()
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Tracker> {
        self.trackers.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Tracker> {
        self.trackers.get_mut(&id)
    }

    /// Starts tracking, or changes its options. The prefixes include all earlier ones.
    pub(super) fn start(&mut self, id: ConnectionId, identity: Rc<str>, options: Options) {
        for prefix in &options.prefixes {
            let of_length = self.prefixes.entry(prefix.len()).or_default();
            of_length.entry(Rc::clone(prefix)).or_default().insert(id);
        }
        let tracker = self.trackers.entry(id).or_insert_with(|| Tracker {
            identity,
            options: Options::default(),
            databases: 0,
            keys: BTreeSet::new(),
            key_bytes: 0,
            owed: VecDeque::new(),
            owed_bytes: 0,
            own_writes: VecDeque::new(),
            is_redirecting: false,
            is_broken: false,
        });
        tracker.databases |= options.databases;
        (tracker.options, tracker.is_broken) = (options, false);
    }

    pub(super) fn stop(&mut self, id: ConnectionId) {
        self.forget_all(id);
        self.woken.remove(&id);
        let Some(tracker) = self.trackers.remove(&id) else {
            return;
        };
        for prefix in tracker.options.prefixes {
            if let Some(of_length) = self.prefixes.get_mut(&prefix.len()) {
                leave(of_length, &prefix, id);
                if of_length.is_empty() {
                    self.prefixes.remove(&prefix.len());
                }
            }
        }
    }

    /// Tracks a key that a connection is about to read. Beyond its identity's limit, the connection with the most keys loses them.
    pub(super) fn track(&mut self, id: ConnectionId, database: u8, key: &[u8]) {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return;
        };
        let key = Key::from(key);
        tracker.databases |= 1 << database;
        if !tracker.keys.insert((database, Rc::clone(&key))) {
            return;
        }
        let identity = Rc::clone(&tracker.identity);
        let total = self.bytes.entry(Rc::clone(&identity)).or_default();
        tracker.key_bytes += cost(&key);
        *total += cost(&key);
        self.readers[usize::from(database)].entry(key).or_default().insert(id);
        if *total > MAX_IDENTITY_BYTES {
            let own = self.trackers.iter().filter(|(_, tracker)| tracker.identity == identity);
            let heaviest = own.max_by_key(|(_, tracker)| tracker.key_bytes);
            self.flush(heaviest.map_or(id, |(id, _)| *id));
        }
    }

    /// Invalidates a key that a connection is about to read, because its changes would not be seen.
    pub(super) fn refuse(&mut self, id: ConnectionId, database: u8, key: &[u8]) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.owe(Some((database, key.into())), None);
        }
    }

    /// Invalidates a key that a connection is about to write, so that it reads its own write before the change arrives here.
    pub(super) fn overwrite(&mut self, id: ConnectionId, database: u8, key: &[u8]) {
        let is_told = self.get(id).is_some_and(|tracker| !tracker.options.skips_own_writes);
        if is_told && self.forget(id, database, &key.into()) {
            self.refuse(id, database, key);
        }
    }

    /// Notes the last change of a connection's write.
    pub(super) fn written(&mut self, id: ConnectionId, stamp: Stamp) {
        if let Some(tracker) = self.get_mut(id).filter(|tracker| tracker.options.skips_own_writes) {
            if tracker.own_writes.len() == OWN_WRITES {
                tracker.own_writes.pop_front();
            }
            tracker.own_writes.push_back(stamp);
        }
    }

    /// Invalidates a key that has changed.
    pub(super) fn changed(&mut self, database: u8, key: &[u8], stamp: Stamp) {
        let lengths = self.prefixes.range(..=key.len());
        let by_prefix = lengths.filter_map(|(len, prefixes)| prefixes.get(&key[..*len]));
        let readers = self.readers[usize::from(database)].get(key);
        let ids: Vec<_> = by_prefix.chain(readers).flatten().copied().collect();
        if ids.is_empty() {
            return;
        }
        let key = Key::from(key);
        for id in ids {
            let Some(tracker) = self
                .get_mut(id)
                .filter(|tracker| tracker.databases >> database & 1 == 1)
            else {
                continue;
            };
            tracker.owe(Some((database, Rc::clone(&key))), Some(stamp));
            // It keeps the key if the change turns out to be its own.
            if !tracker.options.skips_own_writes {
                self.forget(id, database, &key);
            }
            self.woken.insert(id);
        }
    }

    /// Tells the connections that may have cached keys of these databases to drop everything, if `is_meant` says so of them.
    pub(super) fn flush_where(&mut self, databases: u16, is_meant: impl Fn(ConnectionId, Mode) -> bool) {
        let all = self.trackers.iter();
        let meant =
            all.filter(|(id, tracker)| tracker.databases & databases != 0 && is_meant(**id, tracker.options.mode));
        for id in meant.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.flush(id);
        }
    }

    /// The databases whose changes are needed, a bit for each.
    pub(super) fn databases(&self) -> u16 {
        self.trackers.values().fold(0, |all, tracker| all | tracker.databases)
    }

    pub(super) fn next_woken(&mut self) -> Option<ConnectionId> {
        self.woken.pop_first()
    }

    /// Takes the invalidations that follow no unanswered entry of a connection's pipeline. `None` stands for everything.
    pub(super) fn take_due(&mut self, id: ConnectionId, unanswered: Range<u64>) -> Vec<Option<Key>> {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return Vec::new();
        };
        for owed in tracker.owed.iter_mut().rev().take_while(|owed| owed.after.is_none()) {
            owed.after = Some(unanswered.end);
        }
        let (mut due, mut dropped) = (Vec::new(), Vec::new());
        while tracker
            .owed
            .front()
            .is_some_and(|owed| owed.after <= Some(unanswered.start))
            && let Some(owed) = tracker.owed.pop_front()
        {
            tracker.owed_bytes -= owed.key.as_ref().map_or(0, |(_, key)| OWED_BYTES + key.len());
            if owed.cause.is_some_and(|cause| tracker.own_writes.contains(&cause)) {
                continue;
            }
            due.push(owed.key.as_ref().map(|(_, key)| Rc::clone(key)));
            // A read that is under way needs the key to stay.
            dropped.extend(
                owed.key
                    .filter(|_| tracker.options.skips_own_writes && unanswered.is_empty()),
            );
        }
        for (database, key) in dropped {
            self.forget(id, database, &key);
        }
        due
    }

    fn flush(&mut self, id: ConnectionId) {
        self.forget_all(id);
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.databases = tracker.options.databases;
            tracker.owe(None, None);
            self.woken.insert(id);
        }
    }

    fn forget_all(&mut self, id: ConnectionId) {
        while let Some((database, key)) = self.get(id).and_then(|tracker| tracker.keys.first().cloned()) {
            self.forget(id, database, &key);
        }
    }

    /// Returns whether the key was tracked.
    fn forget(&mut self, id: ConnectionId, database: u8, key: &Key) -> bool {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return false;
        };
        if !tracker.keys.remove(&(database, Rc::clone(key))) {
            return false;
        }
        tracker.key_bytes -= cost(key);
        if let Some(total) = self.bytes.get_mut(&tracker.identity) {
            *total -= cost(key);
            if *total == 0 {
                self.bytes.remove(&tracker.identity);
            }
        }
        leave(&mut self.readers[usize::from(database)], key, id);
        true
    }
}

const fn cost(key: &[u8]) -> usize {
    KEY_BYTES + key.len()
}

fn leave(table: &mut BTreeMap<Key, BTreeSet<ConnectionId>>, key: &[u8], id: ConnectionId) {
    if let Some(ids) = table.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            table.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracking(identities: &[&str]) -> Tracking {
        let mut tracking = Tracking::default();
        for (id, identity) in identities.iter().enumerate() {
            tracking.start(id, (*identity).into(), Options::default());
        }
        tracking
    }

    #[test]
    fn an_invalidation_waits_for_the_reads_that_were_under_way() {
        let mut tracking = tracking(&["app"]);
        tracking.track(0, 3, b"key");
        tracking.changed(4, b"key", (0, 1));
        assert_eq!(tracking.next_woken(), None, "another database");
        tracking.changed(3, b"key", (0, 2));
        tracking.changed(3, b"key", (0, 3));
        assert_eq!(tracking.take_due(0, 5..7), []);
        assert_eq!(tracking.take_due(0, 6..9), []);
        assert_eq!(tracking.take_due(0, 7..9), [Some(Key::from(&b"key"[..]))]);
    }

    #[test]
    fn an_identity_beyond_its_limit_loses_the_keys_of_its_heaviest_connection_alone() {
        let mut tracking = tracking(&["app", "app", "other"]);
        let mut fill = |id: ConnectionId, bytes: usize| {
            for number in 0..bytes / 32_768 {
                tracking.track(id, 0, format!("{number:032512}").as_bytes());
            }
        };
        fill(2, MAX_IDENTITY_BYTES);
        fill(0, MAX_IDENTITY_BYTES / 4 * 3);
        fill(1, MAX_IDENTITY_BYTES / 2);
        assert_eq!(
            [0, 1, 2].map(|id| tracking.take_due(id, 1..1)),
            [vec![None], vec![], vec![]]
        );
        (0..3).for_each(|id| tracking.stop(id));
        assert!(tracking.bytes.is_empty() && tracking.readers[0].is_empty());
    }
}
