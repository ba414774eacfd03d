//! Applies the effects of a procedure of format 6 ([`Stage::Checked`](crate::atomic::Stage::Checked)).
//!
//! The leader of that format does not vouch for the limits. Every replica therefore runs each unit like a transaction: on a draft, which it
//! checks before it writes. As in a transaction, an expired entry counts as absent, so a deletion leaves it in the store.

use generation_proto::txn::Outcome as StepOutcome;

use crate::atomic::effects::{Effect, NewValue, Origin, Rework, Unchanged};
use crate::atomic::{Answer, Bounds, Effects};
use crate::shard::{Change, Contents, Draft, MAX_EXPIRY_MS, Notifier, Shard, Value};
use crate::version::Version;

impl Shard {
    /// Applies the units up to the first that does not fit. Returns the answer, and whether all units were applied.
    pub(crate) fn apply_checked(&mut self, effects: &Effects<'_>, mut notify: Notifier<'_>) -> (Answer, bool) {
        let mut version = Version::ABSENT;
        let mut applied = 0;
        for mut unit in effects.units() {
            let mut draft = Draft::new(self, Bounds::NONE, self.shard_time_ms(), usize::MAX);
            let fault = unit.try_for_each(|effect| add_effect(self, &mut draft, &effect)).err();
            let Draft { rows, position, .. } = draft;
            if let Some(reason) = fault.or_else(|| self.refuses(&rows)) {
                self.count_abort(reason);
                return (
                    Answer::of_procedure(version, applied, Some(reason), effects.reply),
                    false,
                );
            }
            let notify = |change: Change<'_>| notify.iter_mut().for_each(|notify| notify(change));
            version = version.max(self.commit(rows, position, notify));
            applied += 1;
        }
        (Answer::of_procedure(version, applied, None, effects.reply), true)
    }
}

/// Sets a key's row to the state that a procedure's logged effect describes.
fn add_effect<'a>(shard: &Shard, draft: &mut Draft<'_, 'a>, effect: &Effect<'a>) -> Result<(), StepOutcome> {
    draft.database = effect.database;
    let row = draft.row(effect.key);
    let Some(new) = effect.entry else {
        draft.set(row, None);
        return Ok(());
    };
    let value = match new.value {
        NewValue::Same => draft.take_entry(row)?,
        NewValue::String(Unchanged { front: 0, back: 0 }, whole) => {
            draft.check_len(whole.len())?;
            Value::new(whole)
        }
        NewValue::String(Unchanged { front, back }, middle) => {
            draft.check_len(front + middle.len() + back)?;
            let old = draft.rows[row].value(shard).filter(|old| old.len() >= front.max(back));
            let old = old.ok_or(StepOutcome::NotFound)?;
            Value::new([&*old.slice(0..front), middle, &old.slice(old.len() - back..old.len())].concat())
        }
        NewValue::Collection(rework) => reworked(shard, draft, row, rework)?,
        NewValue::Patched(..) => unreachable!("invariant: checked effects are decoded without patches"),
    };
    draft.write(row, value, (new.expires_at_ms.min(MAX_EXPIRY_MS), new.pinned));
    Ok(())
}

/// Returns the value for an effect on a collection. Fails unless its origin is empty or a live collection of the
/// same kind.
fn reworked<'a>(
    shard: &Shard,
    draft: &mut Draft<'_, 'a>,
    row: usize,
    rework: Rework<'a>,
) -> Result<Value<'a>, StepOutcome> {
    let (origin, source) = match rework.origin {
        Origin::Empty => (Origin::Empty, None),
        Origin::Own => (Origin::Own, Some(row)),
        Origin::Other((database, key)) => {
            draft.database = database;
            let source = draft.row(key);
            (Origin::Other(source), Some(source))
        }
    };
    if source.is_some_and(|source| draft.rows[source].stored_kind(shard) != Some(rework.kind)) {
        return Err(StepOutcome::NotFound);
    }
    Ok(Value::Collection(Box::new(Contents {
        kind: rework.kind,
        origin,
        edits: rework.edits,
        size: rework.size,
    })))
}
