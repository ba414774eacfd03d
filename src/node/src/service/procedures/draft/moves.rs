//! Executes the [steps of a move](generation_commands::procedure::moves) at a shard's leader.
//!
//! A step's change of the shard's [`Moves`](generation_engine::Moves) is logged directly behind its unit, in the same
//! entry. A procedure that meets a locked key ends before that unit, and its gateway sends the rest again.

use generation_commands::procedure::moves::{Action, CANCELLED, MoveStep, REFUSED};
use generation_commands::procedure::{Access, Draft as _, Held, stopped};
use generation_engine::atomic::Effects;
use generation_engine::{Departure, Shard};

use super::{ProcedureDraft, disk_full};
use crate::shard::entry::{Entry, of_procedure};

/// The bytes of a value for which its move gets another millisecond.
const BYTES_PER_MS: u64 = 5_000;

/// Upper bound on the encoded moves of a shard together with the reply to a step, in bytes. Each may hold a key.
const CHANGE_BYTES: usize = 192 << 10;

#[derive(Debug)]
enum Change {
    Lock(Box<Departure>),
    Unlock,
    Arrive { source_shard: u16, id: u64 },
    Cancel,
}

/// The part that one procedure has in moves.
#[derive(Debug, Default)]
pub(in crate::service::procedures) struct Moving {
    /// The change that is logged if the current unit is kept.
    change: Option<Change>,
    /// The procedure belongs to the move that has locked a key, and may use that.
    holds_lock: bool,
    /// The current unit has met the lock of another move.
    is_blocked: bool,
}

impl Moving {
    pub(crate) const fn has_change(&self) -> bool {
        self.change.is_some()
    }

    pub(crate) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// The room that the current unit has to leave in its log entry, in bytes.
    pub(crate) const fn reserved_bytes(&self) -> usize {
        if self.has_change() { CHANGE_BYTES } else { 0 }
    }

    /// Forgets the change of a unit that is taken back.
    pub(crate) fn discard(&mut self) {
        self.change = None;
    }

    /// Ends the current unit if it may not use a key at present.
    #[inline]
    pub(super) fn check(&mut self, shard: &Shard, database: u8, key: &[u8]) -> Result<(), String> {
        if shard.is_departing(database, key) && !self.holds_lock {
            return Err(self.block());
        }
        Ok(())
    }

    /// Returns the error that ends the unit. No client gets it.
    const fn block(&mut self) -> String {
        self.is_blocked = true;
        String::new()
    }

    /// Logs the change of the unit that has just been logged.
    #[cold]
    pub(crate) fn log(&mut self, entry: &mut Entry<'_>) {
        let Some(change) = self.change.take() else { return };
        let mut moves = entry.shard().moves().clone();
        let index = entry.shard().current_index();
        match change {
            Change::Lock(departure) => moves.departure = Some(departure),
            Change::Unlock => (moves.departure, moves.unlocked_index) = (None, index),
            Change::Arrive { source_shard, id } => _ = moves.arrivals.insert(source_shard, id),
            Change::Cancel => moves.cancellations += 1,
        }
        let mut bytes = Vec::new();
        moves.encode(&mut bytes);
        let appended = entry.append(&of_procedure(Effects::of_moves(&bytes, index - 1), None));
        appended.expect("invariant: units leave positions and bytes of their entry free");
    }
}

impl ProcedureDraft<'_, '_> {
    #[cold]
    pub(super) fn execute_move_step(&mut self, database: u8, step: MoveStep<'_>) -> Result<i64, String> {
        let MoveStep { id, key, action } = step;
        let (_, shard) = self.admit((database, None), |_| Ok(()))?;
        let moves = shard.moves().clone();
        let index = shard.current_index();
        let is_pinned = shard.in_database(database, |shard| shard.is_pinned(key));
        let holds_lock = moves.departure.as_ref().is_some_and(|departure| departure.id == id);
        self.work.moving.holds_lock = holds_lock;
        let (change, reply) = match action {
            Action::Check if self.footprint(database, key, Access::Write)?.is_some() => return Ok(REFUSED),
            Action::Check => return Ok(moves.cancellations.cast_signed()),
            Action::Lock { .. } if holds_lock => return Ok(self.terms.shard.into()),
            Action::Lock { target, timeout_ms } => {
                let Some(bytes) = self.footprint(database, key, Access::Update)? else {
                    return Ok(REFUSED);
                };
                // The writes that wait for a lock go on only in an entry that ends without one.
                if moves.departure.is_some() || moves.unlocked_index == index || self.terms.holds_moves {
                    return Err(self.work.moving.block());
                }
                let departure = Departure {
                    id,
                    shard: self.terms.shard,
                    timeout_ms: timeout_ms.saturating_add(u32::try_from(bytes / BYTES_PER_MS).unwrap_or(u32::MAX)),
                    slot: self.procedure.scope().slot,
                    database,
                    target_slot: target.slot,
                    target_database: target.database,
                    key: key.to_vec(),
                };
                (Change::Lock(Box::new(departure)), self.terms.shard.into())
            }
            Action::Open if holds_lock => return Ok(is_pinned.into()),
            Action::Arrive {
                source_shard,
                cancellations,
                is_pinned,
            } if cancellations == moves.cancellations => {
                if is_pinned {
                    let (unit, shard) = self.admit((database, Some(key)), |_| Ok(()))?;
                    let mut opened = unit.open(shard, (database, key), false);
                    unit.pin(shard, &mut opened).map_err(|limit| stopped(&limit))?;
                }
                (Change::Arrive { source_shard, id }, 1)
            }
            Action::Open | Action::Arrive { .. } => return Err(CANCELLED.to_owned()),
            Action::Cancel { source_shard } if moves.arrivals.get(&source_shard) == Some(&id) => return Ok(1),
            Action::Cancel { .. } => (Change::Cancel, 0),
            // The caller's rights were checked with the lock, and the move has to end whatever has become of them.
            Action::Unlock { has_arrived } if holds_lock => {
                if has_arrived {
                    let (unit, shard) = self.admit((database, None), |_| Ok(()))?;
                    let mut opened = unit.open(shard, (database, key), false);
                    unit.remove(shard, &mut opened).map_err(|limit| stopped(&limit))?;
                }
                (Change::Unlock, 1)
            }
            Action::Unlock { .. } | Action::Copied => return Ok(0),
        };
        if self.work.is_read_only {
            return Err(disk_full());
        }
        self.work.moving.change = Some(change);
        Ok(reply)
    }

    /// The bytes that a key counts against its shard's budget, if it is present.
    fn footprint(&mut self, database: u8, key: &[u8], access: Access) -> Result<Option<u64>, String> {
        let mut bytes = None;
        self.with_keys(&[(database, key, access)], &mut |keys| {
            bytes = (!matches!(keys.held(0), Held::Absent)).then(|| keys.footprint(0).0);
        })?;
        Ok(bytes)
    }
}
