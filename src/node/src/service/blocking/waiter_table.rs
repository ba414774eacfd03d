//! Decides, at a shard's leader, which blocked clients to wake when a key changes.
//!
//! Waking every client that waits for a key would cause many failed attempts, and would not serve them in the order in which they blocked.
//! Waiters with the same key and condition therefore share one *wait queue*, with the longest waiter first. A queue's *supply* is the
//! number of elements that its key has for them. That many waiters at the front of the queue are *entitled* to an element.
//!
//! - If at most [`IN_TURN`] waiters are entitled, they are woken one at a time, each when the previous one has left the queue or waits
//!   again. The first waiter thus gets the first element. If more are entitled, they are woken together, up to `TOGETHER` at once, so that
//!   a burst does not take a round trip for each.
//! - If the waiters take nothing from each other, as with readers of a stream outside a consumer group, all of them are woken at once.
//! - A client that waits for several keys is woken only by the first of its queues that has a supply, because that is where it will pop. It
//!   keeps its place in its other queues meanwhile.
//! - A woken waiter that neither leaves nor waits again within [`GRACE`], for example because its node has died, is skipped. Each time that
//!   happens in a row, the queue doubles the number of waiters that it wakes at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_commands::procedure::Awaited;
use generation_engine::{DATABASES, Shard};
use generation_mutants::mutants::{Mutant, active};
use generation_proto::collection::Kind;

use crate::service::lengths;
use crate::shard::local::Member;

/// For how long a woken client keeps its queue from going on.
const GRACE: Duration = Duration::from_millis(250);

/// The most entitled waiters of a queue that are woken one after the other, and the most that are woken together.
const IN_TURN: usize = 8;
const TOGETHER: usize = 4_096;

/// For how long a waiter is kept that its core does not repeat.
const LEASE: Duration = Duration::from_secs(5);

/// The memory that a waiter takes in a queue beside the queue's name.
const PLACE_BYTES: usize = 256;

/// Queues that are looked at in one turn.
const QUEUES_PER_TURN: usize = 4_096;

/// A blocked client: its node and core, and its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waiter {
    pub(super) home: (u64, u16),
    pub(super) number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Asleep,
    /// Those behind it wait for it until then.
    Woken(Instant),
    /// It was woken, and nobody waits for it.
    PassedOver,
}

struct Waiting {
    since: Instant,
    repeated_at: Instant,
    /// In the order in which it tries them.
    queues: Vec<Bytes>,
    state: State,
}

#[derive(Default)]
struct WaitQueue {
    waiters: BTreeSet<(Instant, Waiter)>,
    /// The hash of its key, once it has been looked at.
    hash: Option<u64>,
    /// How often in a row its woken waiters were passed over.
    lapses: u32,
}

/// The blocked clients of one shard, and the wait queues that they are in.
#[derive(Default)]
pub(super) struct WaiterTable {
    waiters: BTreeMap<Waiter, Waiting>,
    queues: BTreeMap<Bytes, WaitQueue>,
    by_hash: BTreeSet<(u64, Bytes)>,
    /// The waiters that are [woken](State::Woken), by the end of their grace.
    woken: BTreeSet<(Instant, Waiter)>,
    /// The queues whose supplies are to be looked at, and since when some have been left for a later turn.
    due: BTreeSet<Bytes>,
    due_since: Option<Instant>,
    /// The queues that have a supply for a waiter who prefers another queue.
    deferred: BTreeSet<Bytes>,
    bytes: usize,
}

impl WaiterTable {
    /// Notes a waiter's queues, or with none that it has left. Returns whether it fits into `room_bytes` more.
    pub(super) fn set(
        &mut self,
        waiter: Waiter,
        (mut since, now): (Instant, Instant),
        queues: &[Bytes],
        mut room_bytes: usize,
    ) -> bool {
        if let Some(known) = self.waiters.get_mut(&waiter) {
            (since, known.repeated_at) = (known.since, now);
            if known.state == State::Asleep && known.queues == queues {
                // The shard notes only edits, and a group's readers must also learn that their stream is gone.
                self.due.extend(known.queues.iter().cloned());
                return true;
            }
            room_bytes += size(&known.queues);
            self.remove(waiter);
        }
        let bytes = size(queues);
        if queues.is_empty() || bytes > room_bytes {
            return queues.is_empty();
        }
        self.bytes += bytes;
        // They must not keep their whole message alive.
        let queues: Vec<_> = queues.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        for name in &queues {
            self.queues
                .entry(name.clone())
                .or_default()
                .waiters
                .insert((since, waiter));
            self.due.insert(name.clone());
        }
        let waiting = Waiting {
            since,
            repeated_at: now,
            queues,
            state: State::Asleep,
        };
        self.waiters.insert(waiter, waiting);
        true
    }

    /// The memory of its waiters.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let lapsed = self
            .waiters
            .iter()
            .filter(|(_, waiting)| waiting.repeated_at + LEASE <= now);
        for waiter in lapsed.map(|(waiter, _)| *waiter).collect::<Vec<_>>() {
            self.remove(waiter);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due_since.or(self.woken.first().map(|(until, _)| *until))
    }

    /// Wakes the waiters whose turn it is, if this core leads the shard. Returns whether any are left.
    pub(super) fn advance(
        &mut self,
        member: &mut Member,
        now: Instant,
        is_alive: &dyn Fn(u64) -> bool,
        wake: &mut dyn FnMut(Waiter),
    ) -> bool {
        self.pass_over(now);
        let is_wanted = member.leading_term().is_some() && !self.waiters.is_empty();
        self.due_since = None;
        member.with(|shard| {
            match shard.take_changed_collections(is_wanted) {
                _ if !is_wanted => return,
                Some(_) if active(Mutant::WakeLost) => {}
                Some(hashes) => hashes.into_iter().for_each(|hash| self.changed(hash)),
                None => self.due.extend(self.queues.keys().cloned()),
            }
            let mut supplies = BTreeMap::new();
            let supply = &mut |name: &Bytes| *supplies.entry(name.clone()).or_insert_with(|| supply(name, shard));
            let due = std::iter::from_fn(|| self.due.pop_first()).take(QUEUES_PER_TURN);
            for name in due.collect::<Vec<_>>() {
                self.index(&name, shard);
                self.serve(&name, (now, supply), is_alive, wake);
            }
            self.due_since = (!self.due.is_empty()).then_some(now);
        });
        !self.waiters.is_empty()
    }

    /// Stops waiting for the woken waiters whose grace has ended.
    fn pass_over(&mut self, now: Instant) {
        let mut lapsed = BTreeSet::new();
        while self.woken.first().is_some_and(|(until, _)| *until <= now)
            && let Some((_, waiter)) = self.woken.pop_first()
            && let Some(waiting) = self.waiters.get_mut(&waiter)
        {
            waiting.state = State::PassedOver;
            lapsed.extend(waiting.queues.iter().cloned());
        }
        for name in lapsed {
            self.queues.entry(name.clone()).and_modify(|queue| queue.lapses += 1);
            self.due.insert(name);
        }
    }

    fn changed(&mut self, hash: u64) {
        let queues = self
            .by_hash
            .range((hash, Bytes::new())..)
            .take_while(|(own, _)| *own == hash);
        self.due.extend(queues.map(|(_, name)| name.clone()));
    }

    /// Makes a queue known by the hash of its key.
    fn index(&mut self, name: &Bytes, shard: &Shard) {
        if let Some((queue, (database, key, _))) = self.queues.get_mut(name).zip(parts(name))
            && queue.hash.is_none()
        {
            let hash = *queue.hash.insert(shard.hash_in(database, key));
            self.by_hash.insert((hash, name.clone()));
        }
    }

    fn serve(
        &mut self,
        name: &Bytes,
        (now, supply): (Instant, &mut dyn FnMut(&Bytes) -> u64),
        is_alive: &dyn Fn(u64) -> bool,
        wake: &mut dyn FnMut(Waiter),
    ) {
        let Some(queue) = self.queues.get(name) else { return };
        let own_supply = supply(name);
        let mut left = match queue.waiters.len().min(own_supply.try_into().unwrap_or(usize::MAX)) {
            0 => return,
            _ if own_supply == FOR_ALL => usize::MAX,
            1..=IN_TURN => 1 << queue.lapses.min(16),
            entitled => entitled.min(TOGETHER) << queue.lapses.min(16),
        };
        for &(_, waiter) in &queue.waiters {
            let Some(waiting) = self.waiters.get_mut(&waiter) else {
                continue;
            };
            if waiting.state == State::Asleep {
                let mut earlier = waiting.queues.iter().take_while(|other| *other != name);
                if own_supply != FOR_ALL && earlier.any(|other| supply(other) > 0) {
                    self.deferred.insert(name.clone());
                } else {
                    wake(waiter);
                    // One whose node seems to be down is woken too, but nobody waits for it.
                    waiting.state = State::PassedOver;
                    if own_supply != FOR_ALL && is_alive(waiter.home.0) {
                        waiting.state = State::Woken(now + GRACE);
                        self.woken.insert((now + GRACE, waiter));
                    }
                }
            }
            left -= usize::from(waiting.state != State::PassedOver);
            if left == 0 {
                break;
            }
        }
    }

    fn remove(&mut self, waiter: Waiter) {
        let Some(waiting) = self.waiters.remove(&waiter) else {
            return;
        };
        self.bytes -= size(&waiting.queues);
        if let State::Woken(until) = waiting.state {
            self.woken.remove(&(until, waiter));
        }
        self.due.extend(std::mem::take(&mut self.deferred));
        for name in waiting.queues {
            let Some(queue) = self.queues.get_mut(&name) else {
                continue;
            };
            queue.waiters.remove(&(waiting.since, waiter));
            if waiting.state != State::Asleep {
                queue.lapses = 0;
                self.due.insert(name.clone());
            }
            if queue.waiters.is_empty() {
                self.by_hash.remove(&(queue.hash.unwrap_or(0), name.clone()));
                self.due.remove(&name);
                self.queues.remove(&name);
            }
        }
    }
}

/// The supply of a queue whose waiters all get an answer without taking anything from each other.
const FOR_ALL: u64 = u64::MAX;

/// How many waiters of a queue its key can serve.
fn supply(name: &[u8], shard: &Shard) -> u64 {
    let Some((database, key, condition)) = parts(name) else {
        return 0;
    };
    let of_kind = |kind| {
        shard
            .elements_of(database, key)
            .filter(|found| lengths::kind(*found) == kind)
    };
    match Awaited::decode(condition) {
        Some(Awaited::Element(kind)) => of_kind(kind).map_or(0, lengths::length),
        // Without the group, each reader gets an error.
        Some(Awaited::Delivery(group)) => of_kind(Kind::Stream)
            .and_then(|stream| lengths::lag(stream, group))
            .unwrap_or(FOR_ALL),
        Some(Awaited::EntryAfter(id))
            if of_kind(Kind::Stream).is_none_or(|stream| lengths::entries_after(stream, id) == 0) =>
        {
            0
        }
        Some(Awaited::EntryAfter(_)) | None => FOR_ALL,
    }
}

fn size(queues: &[Bytes]) -> usize {
    queues.iter().map(|name| PLACE_BYTES + name.len()).sum()
}

/// The database, the key and the condition in a queue's name.
pub(super) fn parts(name: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[database, low, high], rest) = name.split_first_chunk()?;
    let (key, condition) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
    (database < DATABASES).then_some((database, key, condition))
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    fn waiter(number: u64) -> Waiter {
        Waiter { home: (1, 0), number }
    }

    /// Waiters that have come one after the other, each on the queues that its letters name.
    fn table(waiters: impl IntoIterator<Item = &'static str>) -> WaiterTable {
        let mut table = WaiterTable::default();
        for (number, letters) in (0..).zip(waiters) {
            let queues: Vec<Bytes> = letters.bytes().map(|letter| vec![letter].into()).collect();
            let since = test_origin() + Duration::from_micros(number);
            assert!(table.set(waiter(number), (since, since), &queues, usize::MAX / 2));
        }
        table
    }

    /// Lets some waiters leave, and returns who is woken with these supplies of the queues `u` and `n`.
    fn step(table: &mut WaiterTable, left: &[u64], [urgent, normal]: [u64; 2], now: Instant) -> Vec<u64> {
        for number in left {
            table.remove(waiter(*number));
        }
        table.pass_over(now);
        let mut woken = Vec::new();
        let supply = &mut |name: &Bytes| {
            if name == "u" { urgent } else { normal }
        };
        while let Some(name) = table.due.pop_first() {
            table.serve(&name, (now, supply), &|_| true, &mut |waiter| woken.push(waiter.number));
        }
        woken
    }

    #[test]
    fn a_burst_wakes_as_many_as_it_serves_and_a_few_elements_go_in_turn() {
        let mut table = table(["n"; 100]);
        let now = test_origin();
        let first = step(&mut table, &[], [0, 90], now);
        assert_eq!(first, (0..90).collect::<Vec<_>>());
        assert_eq!(step(&mut table, &first[..50], [0, 40], now), [0; 0]);
        assert_eq!(step(&mut table, &first[50..], [0, 3], now), [90]);
        assert_eq!(step(&mut table, &[90], [0, 2], now), [91]);
        assert_eq!(step(&mut table, &[], [0, 2], now + GRACE), [92, 93]);
    }

    #[test]
    fn a_waiter_is_not_woken_to_take_an_urgent_element_from_a_longer_one() {
        let mut table = table(["u", "un", "n"]);
        let now = test_origin();
        assert_eq!(step(&mut table, &[], [1, 1], now), [0]);
        assert_eq!(step(&mut table, &[0], [0, 1], now), [1]);
        assert_eq!(step(&mut table, &[1], [0, 0], now), [0; 0]);
    }
}
