//! Keeps a backup from missing a key that `MOVE` carries between shards.
//!
//! A key is missed if it arrives after its target's image has begun, and leaves before its source's image does. So no key may leave a
//! shard between the start of the backup and that shard's image:
//!
//! ```text
//! hold all shards ─▶ wait for the moves under way ─▶ note each shard's last move ─▶ for each shard: image ─▶ check ─▶ release
//!                                                        a move waits in a shard ─▶ its image begins ahead of its turn ─▶ release
//! ```
//!
//! # Invariants
//! - Only the check is needed for safety: an image counts if its last move is the one that was noted. A hold is a lease in the memory of
//!   the shard's leader, which a failover loses.
//! - A leader of 0.8.0 has no holds, and is not checked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::{Client, Error as ClientError, Rejected};
use generation_engine::DATABASES;
use generation_engine::slots::Slots;
use generation_proto::SlotTable;
use generation_proto::backup::{Backup, HeldMoves, MAX_HOLD_MS};
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::cluster::{REQUEST_TIMEOUT, malformed, persist, slot_table};

/// The pause between two renewals of the holds. Each tells whether a move waits.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// The same for each shard of a large cluster, and the most that this comes to.
const INTERVAL_PER_SHARD: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The time for one renewal, so that a shard without a leader does not let the other leases run out.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a shard is asked again whether its move has ended.
const MOVE_POLL: Duration = Duration::from_millis(10);

/// Shards whose holds are taken at once.
const CONCURRENT_SHARDS: usize = 64;

/// A shard that is held.
#[derive(Debug, Default)]
struct Hold {
    has_waiting: bool,
    /// Whether the image that is meant to be copied has begun.
    has_begun: Arc<AtomicBool>,
    is_copied: bool,
}

/// The holds of one attempt at a backup.
#[derive(Debug)]
pub(crate) struct MoveGuard {
    client: Client,
    holder: u64,
    /// The shards at the start.
    table: SlotTable,
    /// For each of those, the log entry that had ended its last move.
    unlocked_indexes: Vec<Option<u64>>,
    holds: Mutex<BTreeMap<u16, Hold>>,
}

impl MoveGuard {
    /// Holds all shards, and waits for the moves that are under way. No image may be started before.
    pub(crate) async fn begin(client: &Client, timeout: Duration) -> Result<Self, Error> {
        let map = persist(timeout, || client.map()).await?;
        let shards = 0..map.shards.len() as u16;
        // Among sharded databases a key keeps its slot.
        let can_move = (0..DATABASES).any(|database| client.placement().home(database).is_some());
        let held = shards.clone().filter(|_| can_move);
        let mut guard = Self {
            client: client.clone(),
            holder: getrandom::u64().unwrap_or_else(|_| crate::cluster::now_ms()),
            table: slot_table(&map)?,
            unlocked_indexes: Vec::new(),
            holds: Mutex::new(held.map(|shard| (shard, Hold::default())).collect()),
        };
        let lease_ms = if can_move { MAX_HOLD_MS } else { 0 };
        let noted = stream::iter(shards).map(|shard| guard.last_move(shard, lease_ms, timeout));
        let noted = tokio::select! {
            noted = noted.buffered(CONCURRENT_SHARDS).try_collect() => noted,
            never = guard.renew() => match never {},
        };
        if noted.is_err() {
            guard.release_all().await;
        }
        guard.unlocked_indexes = noted?;
        Ok(guard)
    }

    /// Renews the holds for ever, and releases those that are no longer needed.
    pub(crate) async fn renew(&self) -> std::convert::Infallible {
        loop {
            let count = self.holds().len() as u32;
            sleep((INTERVAL_PER_SHARD * count).clamp(RENEWAL_INTERVAL, MAX_INTERVAL)).await;
            // A shard in which no move waits stays held, so that another replica can still provide its image.
            let lease_ms = |hold: &Hold| {
                let is_over = hold.is_copied || (hold.has_waiting && hold.has_begun.load(Ordering::Relaxed));
                if is_over { 0 } else { MAX_HOLD_MS }
            };
            let leases: Vec<(u16, u32)> = (self.holds().iter())
                .map(|(shard, hold)| (*shard, lease_ms(hold)))
                .collect();
            join_all(
                leases
                    .into_iter()
                    .map(|(shard, lease_ms)| self.renew_one(shard, lease_ms)),
            )
            .await;
        }
    }

    /// The shards in which a move waits for an image to begin.
    pub(crate) fn awaited(&self) -> Vec<u16> {
        let holds = self.holds();
        let awaited = holds.iter().filter(|(_, hold)| hold.has_waiting && !hold.is_copied);
        awaited.map(|(shard, _)| *shard).collect()
    }

    /// Names the image of a shard that is meant to be copied, by its [flag](crate::download::Download::has_begun).
    pub(crate) fn follow(&self, shard: u16, has_begun: Arc<AtomicBool>) {
        if let Some(hold) = self.holds().get_mut(&shard) {
            hold.has_begun = has_begun;
        }
    }

    /// Ends the hold of a shard that has been copied. Returns whether no key had left it when its image began.
    pub(crate) fn finish(&self, shard: u16, slots: Option<Slots>, unlocked_index: u64) -> bool {
        if let Some(hold) = self.holds().get_mut(&shard) {
            hold.is_copied = true;
        }
        // A shard that was split off since the start began with its parent's record of moves.
        let origin = slots.map_or(shard, |slots| self.table.shard_of_slot(slots.first));
        let noted = self.unlocked_indexes.get(usize::from(origin)).copied().flatten();
        noted.is_none_or(|noted| noted == unlocked_index)
    }

    /// Ends all holds. One that cannot be ended runs out.
    pub(crate) async fn release_all(&self) {
        let shards: Vec<u16> = self.holds().keys().copied().collect();
        join_all(shards.into_iter().map(|shard| self.renew_one(shard, 0))).await;
    }

    async fn renew_one(&self, shard: u16, lease_ms: u32) {
        // The copy reports a shard that stays unavailable.
        let Ok(held) = self.ask(shard, lease_ms, RENEWAL_TIMEOUT).await else {
            return;
        };
        let mut holds = self.holds();
        match held.as_deref().and_then(HeldMoves::decode) {
            _ if lease_ms == 0 => _ = holds.remove(&shard),
            Some(held) if held.has_waiting => _ = holds.entry(shard).and_modify(|hold| hold.has_waiting = true),
            _ => {}
        }
    }

    /// The log entry that has ended the last move from a shard, once none is under way.
    async fn last_move(&self, shard: u16, lease_ms: u32, timeout: Duration) -> Result<Option<u64>, Error> {
        let start = Instant::now();
        loop {
            let ask = || self.ask(shard, lease_ms, REQUEST_TIMEOUT.min(timeout));
            let Some(body) = persist(timeout, ask).await? else {
                return Ok(None);
            };
            let held = HeldMoves::decode(&body).ok_or_else(malformed)?;
            if !held.is_moving {
                return Ok(Some(held.unlocked_index));
            }
            if start.elapsed() >= timeout {
                return Err(Error::Unavailable(format!(
                    "a MOVE out of shard {shard} does not end, because its target is unavailable; see `generation status`"
                )));
            }
            sleep(MOVE_POLL).await;
        }
    }

    /// Sets a shard's lease, and returns the body of the reply. `None`: the leader runs 0.8.0.
    async fn ask(&self, shard: u16, lease_ms: u32, timeout: Duration) -> Result<Option<bytes::Bytes>, ClientError> {
        let hold = Backup::HoldMoves {
            shard,
            holder: self.holder,
            lease_ms,
        };
        match self.client.ask_backup(None, hold, timeout).await {
            Err(ClientError::Rejected(Rejected::Other { status, .. })) if status == "UnknownOperation" => Ok(None),
            answer => answer.map(|(_, body)| Some(body)),
        }
    }

    fn holds(&self) -> MutexGuard<'_, BTreeMap<u16, Hold>> {
        self.holds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
