//! The sessions that native clients have opened through this core and not closed, so that one identity cannot fill a shard's table.
//!
//! The table is replicated state and knows no identities. An opening counts here for the table's idle timeout, which is how long an
//! abandoned session stays there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_engine::session::{REPLY_BYTES, SESSION_BYTES, SessionLimits};
use generation_env::types::memory::Room;
use generation_proto::ShardSession;
use generation_proto::shares::{Holder, Shares};

/// How often old openings are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The sessions that each shard may have however little memory is left.
const LEAST_SESSIONS: usize = 256;

/// See the module.
#[derive(Debug)]
pub(super) struct Openings {
    /// The sessions, each with a reply, that fit a table.
    limit: usize,
    /// The node has no memory left for what lasts.
    is_short: bool,
    /// The sweeps so far, and those for which an opening counts.
    sweeps: u64,
    lifetime: u64,
    next_sweep: Option<Instant>,
    shards: BTreeMap<u16, Opened>,
}

#[derive(Debug)]
struct Opened {
    shares: Shares,
    /// By id: who has opened it, and after which sweep.
    sessions: BTreeMap<u128, (Holder, u64)>,
}

impl Openings {
    pub(super) fn new(limits: &SessionLimits) -> Self {
        Self {
            limit: (limits.max_bytes / (SESSION_BYTES + REPLY_BYTES)).min(limits.max_sessions.into()) as usize,
            is_short: false,
            sweeps: 0,
            lifetime: limits.idle_ms.div_ceil(SWEEP_INTERVAL.as_millis() as u64),
            next_sweep: None,
            shards: BTreeMap::new(),
        }
    }

    pub(super) const fn follow_pool(&mut self, room: &Room) {
        self.is_short = room.lasting_bytes == 0;
    }

    /// Counts an opening, unless its holder has its share. Opening a session again is free.
    pub(super) fn open(&mut self, session: ShardSession, holder: Holder) -> bool {
        let opened = self.shards.entry(session.shard).or_insert_with(|| Opened {
            shares: Shares::new(self.limit),
            sessions: BTreeMap::new(),
        });
        if opened.sessions.contains_key(&session.id) {
            return true;
        }
        let least = self.limit.min(LEAST_SESSIONS);
        opened.shares.set_limit(if self.is_short { least } else { self.limit });
        let has_room = opened.shares.try_take(&holder, 1);
        if has_room {
            opened.sessions.insert(session.id, (holder, self.sweeps));
        }
        has_room
    }

    pub(super) fn close(&mut self, session: ShardSession) {
        if let Some(opened) = self.shards.get_mut(&session.shard)
            && let Some((holder, _)) = opened.sessions.remove(&session.id)
        {
            opened.shares.give_back(&holder, 1);
        }
    }

    pub(super) fn tick(&mut self, now: Instant) {
        if self.next_sweep.is_some_and(|next| now < next) {
            return;
        }
        (self.next_sweep, self.sweeps) = (Some(now + SWEEP_INTERVAL), self.sweeps + 1);
        self.shards.retain(|_, Opened { shares, sessions }| {
            sessions.retain(|_, (holder, sweep)| {
                let counts = self.sweeps - *sweep < self.lifetime;
                if !counts {
                    shares.give_back(holder, 1);
                }
                counts
            });
            !sessions.is_empty()
        });
    }
}
