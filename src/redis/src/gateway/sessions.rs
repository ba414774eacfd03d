//! The sessions that make a core's writes exactly-once. Its connections share them, so a connection costs the shards nothing.

use std::collections::VecDeque;

use generation_proto::Session;

/// Sessions of one core in one shard. Another is opened when the windows of all are full.
const SESSIONS_PER_SHARD: usize = 64;

/// Bytes of replies that an idle session may leave with its shard.
const IDLE_KEPT_BYTES: usize = 16 << 10;

/// A write's number in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ticket {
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
}

impl Window {
    fn acquire(&mut self) -> Ticket {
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
pub(super) struct Sessions {
    /// By shard.
    windows: Vec<Vec<Window>>,
    seed: u128,
    serial: u64,
    pub(super) window_len: usize,
}

impl Sessions {
    pub(super) fn new(shards: u16, seed: u128) -> Self {
        Self {
            windows: (0..shards).map(|_| Vec::new()).collect(),
            // The top bit keeps ids apart from 0 and from those of low priority.
            seed: seed | (1 << 127),
            serial: 0,
            window_len: 1,
        }
    }

    /// Makes room for at least so many shards.
    pub(super) fn grow(&mut self, shards: usize) {
        self.windows.resize_with(shards.max(self.windows.len()), Vec::new);
    }

    /// Numbers a write, unless all windows are full.
    pub(super) fn acquire(&mut self, shard: u16) -> Option<Ticket> {
        let windows = &mut self.windows[usize::from(shard)];
        let place = windows.iter().position(|window| window.ended.len() < self.window_len);
        if place.is_none() && windows.len() < SESSIONS_PER_SHARD {
            self.serial += 1;
            windows.push(Window {
                serial: self.serial,
                is_open: false,
                first_unacked: 1,
                ended: VecDeque::new(),
                kept_bytes: 0,
            });
        } else if place.is_none() {
            return None;
        }
        let place = place.unwrap_or(windows.len() - 1);
        Some(windows[place].acquire())
    }

    /// Notes the length of a reply that the shard keeps.
    pub(super) fn note_kept(&mut self, shard: u16, ticket: Ticket, len: usize) {
        if let Some(window) = self.window(shard, ticket) {
            window.kept_bytes += len;
        }
    }

    /// Numbers a write in the session of `ticket`, if that is idle and its shard keeps much for it.
    pub(super) fn acquire_if_burdened(&mut self, shard: u16, ticket: Ticket) -> Option<Ticket> {
        let window = self.window(shard, ticket)?;
        (window.ended.is_empty() && window.kept_bytes > IDLE_KEPT_BYTES).then(|| window.acquire())
    }

    /// A write's session option, and whether the session is open. `None` if it has expired.
    pub(super) fn option(&mut self, shard: u16, ticket: Ticket) -> Option<(Session, bool)> {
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

    pub(super) fn opened(&mut self, shard: u16, ticket: Ticket) {
        if let Some(window) = self.window(shard, ticket) {
            window.is_open = true;
        }
    }

    /// Forgets a session that its shard does not know. Its id is never opened again.
    pub(super) fn expired(&mut self, shard: u16, ticket: Ticket) {
        self.windows[usize::from(shard)].retain(|window| window.serial != ticket.serial);
    }

    /// Notes that a write will not be sent again.
    pub(super) fn release(&mut self, shard: u16, ticket: Ticket) {
        let Some(window) = self.window(shard, ticket) else {
            return;
        };
        window.ended[(ticket.seq - window.first_unacked) as usize] = true;
        while window.ended.front() == Some(&true) {
            window.ended.pop_front();
            window.first_unacked += 1;
        }
    }

    fn window(&mut self, shard: u16, ticket: Ticket) -> Option<&mut Window> {
        self.windows[usize::from(shard)]
            .iter_mut()
            .find(|window| window.serial == ticket.serial)
    }
}
