//! The clients that wait for keys of one shard, at its leader.
//!
//! Those with the same key and condition stand in one *line*, the longest waiter first. While the condition holds, one of them is woken at a
//! time, and the next when that one has left or waits again. So they are served in order. If it does neither within [`GRACE`], as when
//! its node has died, twice as many are woken each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::mutants::{Mutant, active};
use generation_engine::{DATABASES, Overlay, Shard};
use generation_proto::Limits;
use generation_redis::job::{holds, is_shared};

use crate::env::disk::Disk;
use crate::service::inbox::Moment;
use crate::service::keyspace::Keys;
use crate::shard::local::Member;
use crate::types::time::ShardTime;

/// For how long a woken client keeps its line from going on.
const GRACE: Duration = Duration::from_millis(250);

/// For how long a waiter is kept that its core does not repeat.
const LEASE: Duration = Duration::from_secs(5);

/// The memory of one shard's waiters, and what each takes in a line beside the line's name.
const MAX_BYTES: usize = 64 << 20;
const PLACE_BYTES: usize = 256;

/// Lines that are looked at in one turn.
const LINES_PER_TURN: usize = 4_096;

/// A blocked client: its node and core, and its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waiter {
    pub(super) home: (u64, u16),
    pub(super) number: u64,
}

struct Waiting {
    since: Instant,
    repeated_at: Instant,
    lines: Vec<Bytes>,
    is_woken: bool,
}

#[derive(Default)]
struct Line {
    waiters: BTreeSet<(Instant, Waiter)>,
    /// The hash of its key, once it has been looked at.
    hash: Option<u64>,
    /// Who was woken last, and until when the others wait for that one.
    turn: Option<(Waiter, Instant)>,
    /// How many turns in a row have run out.
    lapses: u32,
}

/// See the module.
#[derive(Default)]
pub(super) struct Board {
    waiters: BTreeMap<Waiter, Waiting>,
    lines: BTreeMap<Bytes, Line>,
    by_hash: BTreeSet<(u64, Bytes)>,
    turns: BTreeSet<(Instant, Bytes)>,
    /// The lines whose conditions are to be evaluated, and since when some have been left for a later turn.
    due: BTreeSet<Bytes>,
    due_since: Option<Instant>,
    bytes: usize,
}

impl Board {
    /// Notes a waiter's lines, or with none that it has left. Returns whether there is room for it.
    pub(super) fn set(&mut self, waiter: Waiter, (mut since, now): (Instant, Instant), lines: &[Bytes]) -> bool {
        if let Some(known) = self.waiters.get_mut(&waiter) {
            (since, known.repeated_at) = (known.since, now);
            if !known.is_woken && known.lines == lines {
                // The shard notes only edits, and a group's readers must also learn that their stream is gone.
                self.due.extend(known.lines.iter().cloned());
                return true;
            }
            self.remove(waiter);
        }
        let bytes = size(lines);
        if lines.is_empty() || self.bytes + bytes > MAX_BYTES {
            return lines.is_empty();
        }
        self.bytes += bytes;
        // They must not keep their whole message alive.
        let lines: Vec<_> = lines.iter().map(|name| Bytes::copy_from_slice(name)).collect();
        for name in &lines {
            self.lines
                .entry(name.clone())
                .or_default()
                .waiters
                .insert((since, waiter));
            self.due.insert(name.clone());
        }
        let waiting = Waiting {
            since,
            repeated_at: now,
            lines,
            is_woken: false,
        };
        self.waiters.insert(waiter, waiting);
        true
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
        self.due_since.or(self.turns.first().map(|(until, _)| *until))
    }

    /// Wakes the waiters whose turn it is, if this core leads the shard. Returns whether any are left.
    pub(super) fn advance<D: Disk>(
        &mut self,
        member: &mut Member<D>,
        (moment, limits): (&Moment, Limits),
        is_alive: &dyn Fn(u64) -> bool,
        wake: &mut dyn FnMut(Waiter),
    ) -> bool {
        while self.turns.first().is_some_and(|(until, _)| *until <= moment.now)
            && let Some((_, name)) = self.turns.pop_first()
            && let Some(line) = self.lines.get_mut(&name)
        {
            (line.turn, line.lapses) = (None, line.lapses + 1);
            self.due.insert(name);
        }
        let is_wanted = member.leading_term().is_some() && !self.waiters.is_empty();
        let time = member.time(&moment.clock);
        self.due_since = None;
        member.with(|shard| {
            match shard.take_changed_collections(is_wanted) {
                _ if !is_wanted => return,
                Some(_) if active(Mutant::WakeLost) => {}
                Some(hashes) => hashes.into_iter().for_each(|hash| self.changed(hash)),
                None => self.due.extend(self.lines.keys().cloned()),
            }
            for name in std::iter::from_fn(|| self.due.pop_first())
                .take(LINES_PER_TURN)
                .collect::<Vec<_>>()
            {
                if self.is_ready(&name, shard, (time, limits)) {
                    self.serve(&name, moment.now, is_alive, wake);
                }
            }
            self.due_since = (!self.due.is_empty()).then_some(moment.now);
        });
        !self.waiters.is_empty()
    }

    fn changed(&mut self, hash: u64) {
        let lines = self
            .by_hash
            .range((hash, Bytes::new())..)
            .take_while(|(own, _)| *own == hash);
        self.due.extend(lines.map(|(_, name)| name.clone()));
    }

    /// Whether a line may go on, and its condition holds.
    fn is_ready(&mut self, name: &Bytes, shard: &mut Shard, (time, limits): (ShardTime, Limits)) -> bool {
        let Some((line, (database, key, condition))) = self.lines.get_mut(name).zip(parts(name)) else {
            return false;
        };
        if line.hash.is_none() {
            self.by_hash
                .insert((*line.hash.insert(shard.hash_in(database, key)), name.clone()));
        }
        if line.turn.is_some() {
            return false;
        }
        let mut overlay = Overlay::new(shard, time.now_ms);
        let opened = [overlay.open(shard, database, key, false)];
        let mut keys = Keys {
            overlay: &mut overlay,
            shard,
            opened: &opened,
            limits,
            time,
        };
        let setting = keys.setting(0);
        holds(condition, &mut keys, setting)
    }

    fn serve(&mut self, name: &Bytes, now: Instant, is_alive: &dyn Fn(u64) -> bool, wake: &mut dyn FnMut(Waiter)) {
        let Some(line) = self.lines.get_mut(name) else { return };
        let is_shared = parts(name).is_some_and(|(_, _, condition)| is_shared(condition));
        let (mut left, mut last) = (
            if is_shared {
                usize::MAX
            } else {
                1 << line.lapses.min(16)
            },
            None,
        );
        for &(_, waiter) in &line.waiters {
            let Some(waiting) = self.waiters.get_mut(&waiter).filter(|waiting| !waiting.is_woken) else {
                continue;
            };
            waiting.is_woken = true;
            wake(waiter);
            // One whose node seems to be down is woken too, but nobody waits for it.
            if is_alive(waiter.home.0) {
                (left, last) = (left - 1, Some(waiter));
            }
            if left == 0 {
                break;
            }
        }
        line.turn = last.filter(|_| !is_shared).map(|waiter| (waiter, now + GRACE));
        self.turns.extend(line.turn.map(|(_, until)| (until, name.clone())));
    }

    fn remove(&mut self, waiter: Waiter) {
        let Some(waiting) = self.waiters.remove(&waiter) else {
            return;
        };
        self.bytes -= size(&waiting.lines);
        for name in waiting.lines {
            let Some(line) = self.lines.get_mut(&name) else {
                continue;
            };
            line.waiters.remove(&(waiting.since, waiter));
            if let Some((_, until)) = line.turn.take_if(|(woken, _)| *woken == waiter) {
                self.turns.remove(&(until, name.clone()));
                self.due.insert(name.clone());
                line.lapses = 0;
            }
            if line.waiters.is_empty() {
                self.by_hash.remove(&(line.hash.unwrap_or(0), name.clone()));
                self.due.remove(&name);
                self.lines.remove(&name);
            }
        }
    }
}

fn size(lines: &[Bytes]) -> usize {
    lines.iter().map(|name| PLACE_BYTES + name.len()).sum()
}

/// The database, the key and the condition in a line's name.
fn parts(name: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[database, low, high], rest) = name.split_first_chunk()?;
    let (key, condition) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
    (database < DATABASES).then_some((database, key, condition))
}
