//! The sessions that make a core's writes exactly-once. Its connections share them, so a connection costs the shards nothing.
//!
//! A shard keeps a reply until all earlier writes of its session have ended, and has room for few long ones. So a
//! procedure is not numbered behind writes that may wait for a long script.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use generation_proto::Session;

/// Sessions of one core in one shard. Another is opened when the windows of all are full.
const SESSIONS_PER_SHARD: usize = 64;

/// Bytes of replies that an idle session may leave with its shard.
const IDLE_KEPT_BYTES: usize = 16 << 10;

/// Sessions of one core in one shard beyond which procedures share those that are held up.
const APART_SESSIONS: usize = 16;

/// For how long the first write of a session may wait before the session counts as held up.
const HELD_UP_AFTER: Duration = Duration::from_millis(20);

/// For how long after a long reply the procedures of different slots keep to different sessions.
const APART_TIME: Duration = Duration::from_secs(10);

/// A write that is to be numbered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    pub(crate) slot: Option<u16>,
    /// Its reply may be long.
    pub(crate) is_procedure: bool,
    pub(crate) now: Instant,
}

/// A write's number in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ticket {
    serial: u64,
    seq: u64,
}

#[derive(Debug)]
struct Window {
    serial: u64,
    /// The shard is known to have the session.
    is_open: bool,
    first_unacked: u64,
    /// From `first_unacked` on: whether each write has ended.
    ended: VecDeque<bool>,
    /// Bytes of the replies to procedures since the last write was numbered, which the shard still keeps.
    kept_bytes: usize,
    /// Since when its first write has been the first.
    since: Instant,
    /// The slot of all its writes, if they have the same.
    slot: Option<u16>,
}

impl Window {
    fn acquire(&mut self, slot: Option<u16>, now: Instant) -> Ticket {
        if self.ended.is_empty() {
            (self.since, self.slot) = (now, slot);
        } else if self.slot != slot {
            self.slot = None;
        }
        let seq = self.first_unacked + self.ended.len() as u64;
        self.ended.push_back(false);
        self.kept_bytes = 0;
        Ticket {
            serial: self.serial,
            seq,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Sessions {
    /// By shard.
    windows: Vec<Vec<Window>>,
    seed: u128,
    serial: u64,
    pub(crate) window_len: usize,
    /// Until when replies count as likely to be long.
    apart_until: Option<Instant>,
}

impl Sessions {
    pub(crate) fn new(shards: u16, seed: u128) -> Self {
        Self {
            windows: (0..shards).map(|_| Vec::new()).collect(),
            // The top bit keeps ids apart from 0 and from those of low priority.
            seed: seed | (1 << 127),
            serial: 0,
            window_len: 1,
            apart_until: None,
        }
    }

    /// Makes room for at least so many shards.
    pub(crate) fn grow(&mut self, shards: usize) {
        self.windows.resize_with(shards.max(self.windows.len()), Vec::new);
    }

    /// Numbers a write, unless all windows are full.
    pub(crate) fn acquire(&mut self, shard: u16, write: Write) -> Option<Ticket> {
        let Write { slot, now, .. } = write;
        let windows = &mut self.windows[usize::from(shard)];
        let len = self.window_len;
        let has_room = |window: &Window| window.ended.len() < len;
        let is_clear = |window: &Window| {
            window.ended.is_empty()
                || (window.slot == slot && slot.is_some())
                || (self.apart_until.is_none_or(|until| until <= now) && now < window.since + HELD_UP_AFTER)
        };
        let mut place = windows
            .iter()
            .position(|window| has_room(window) && (!write.is_procedure || is_clear(window)));
        if place.is_none() && windows.len() >= APART_SESSIONS {
            let open = (0..windows.len()).filter(|place| has_room(&windows[*place]));
            place = open.max_by_key(|place| windows[*place].since);
        }
        if place.is_none() && windows.len() < SESSIONS_PER_SHARD {
            self.serial += 1;
            place = Some(windows.len());
            windows.push(Window {
                serial: self.serial,
                is_open: false,
                first_unacked: 1,
                ended: VecDeque::new(),
                kept_bytes: 0,
                since: now,
                slot,
            });
        }
        Some(windows[place?].acquire(slot, now))
    }

    /// Notes the length of a reply that the shard keeps.
    pub(crate) fn note_kept(&mut self, shard: u16, ticket: Ticket, len: usize, now: Instant) {
        if len > IDLE_KEPT_BYTES {
            self.apart_until = Some(now + APART_TIME);
        }
        if let Some(window) = self.window(shard, ticket) {
            window.kept_bytes += len;
        }
    }

    /// Numbers a write in the session of `ticket`, if that is idle and its shard keeps much for it.
    pub(crate) fn acquire_if_burdened(&mut self, shard: u16, ticket: Ticket, now: Instant) -> Option<Ticket> {
        let window = self.window(shard, ticket)?;
        (window.ended.is_empty() && window.kept_bytes > IDLE_KEPT_BYTES).then(|| window.acquire(None, now))
    }

    /// A write's session option, and whether the session is open. `None` if it has expired.
    pub(crate) fn option(&mut self, shard: u16, ticket: Ticket) -> Option<(Session, bool)> {
        let id = self.seed ^ u128::from(ticket.serial);
        let window = self.window(shard, ticket)?;
        Some((
            Session {
                id,
                seq: ticket.seq,
                first_unacked: window.first_unacked,
            },
            window.is_open,
        ))
    }

    pub(crate) fn opened(&mut self, shard: u16, ticket: Ticket) {
        if let Some(window) = self.window(shard, ticket) {
            window.is_open = true;
        }
    }

    /// Forgets a session that its shard does not know. Its id is never opened again.
    pub(crate) fn expired(&mut self, shard: u16, ticket: Ticket) {
        self.windows[usize::from(shard)].retain(|window| window.serial != ticket.serial);
    }

    /// Notes that a write will not be sent again.
    pub(crate) fn release(&mut self, shard: u16, ticket: Ticket, now: Instant) {
        let Some(window) = self.window(shard, ticket) else {
            return;
        };
        window.ended[(ticket.seq - window.first_unacked) as usize] = true;
        while window.ended.front() == Some(&true) {
            window.ended.pop_front();
            (window.first_unacked, window.since) = (window.first_unacked + 1, now);
        }
    }

    fn window(&mut self, shard: u16, ticket: Ticket) -> Option<&mut Window> {
        self.windows[usize::from(shard)]
            .iter_mut()
            .find(|window| window.serial == ticket.serial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "any instant serves as the origin")]
    fn a_procedure_is_not_numbered_behind_another_slots_write_that_may_wait() {
        let mut sessions = Sessions::new(1, 0);
        let start = Instant::now();
        sessions.window_len = 1_024;
        let mut acquire = |slot, is_procedure, after_ms, reply_len| {
            let slot = Some(slot);
            let now = start + Duration::from_millis(after_ms);
            let ticket = sessions
                .acquire(
                    0,
                    Write {
                        slot,
                        is_procedure,
                        now,
                    },
                )
                .unwrap();
            sessions.note_kept(0, ticket, reply_len, now);
            ticket.serial
        };
        // Short replies share a session until that is held up.
        assert_eq!([acquire(1, true, 0, 0), acquire(2, true, 1, 0)], [1, 1]);
        assert_eq!([acquire(2, true, 50, 0), acquire(3, false, 50, 0)], [2, 1]);
        // After a long one, each slot has its own, as far as there are any.
        assert_eq!([acquire(2, true, 51, 1 << 20), acquire(3, true, 51, 0)], [2, 3]);
        let serials = (4..100).map(|slot| acquire(slot, true, 52, 0));
        assert!(
            serials
                .into_iter()
                .all(|serial| (4..=APART_SESSIONS as u64).contains(&serial))
        );
    }
}
