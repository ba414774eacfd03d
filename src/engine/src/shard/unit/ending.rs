//! Ends a unit, or one part of a long unit: encodes the net effect of its writes for the log, and checks that they fit
//! the limits.
//!
//! The writes are already in the store at this point, so their growth is known exactly. If they do not fit, the caller
//! discards the unit, and may run it again after making room.

use generation_mutants::mutants::{Mutant, active};
use generation_proto::txn::Outcome as StepOutcome;

use super::{Name, Source, Touched, Unit};
use crate::arena::Ref;
use crate::atomic::effects::{Effect, NewEntry, NewValue, Origin, Rework};
use crate::atomic::{EffectsWriter, Scope};
use crate::collection::pages::Text;
use crate::collection::put_whole;
use crate::config::DATABASES;
use crate::entries::{Pin, View};
use crate::shard::Shard;
use crate::shard::changes::{Notifier, Was, Written};
use crate::shard::long_units::Saved;
use crate::shard::need::Need;
use crate::shard::rules::{Delta, Shares, numbers};
use crate::version::Version;

/// If a collection's edits are longer than twice the collection plus this many bytes, the whole collection is logged
/// instead.
const LONG_EDITS: usize = 256;

/// Multiple of a database's quota that a long unit may add to it temporarily, at the expense of other databases.
const COPIED_QUOTAS: u64 = 4;

/// The limits and the rights that apply to one unit.
#[derive(Debug, Clone, Copy)]
pub struct Admission {
    /// Size in bytes above which the shard should first ask for a larger budget. A unit that grows it beyond this does
    /// not fit.
    pub borrow_above_bytes: u64,
    /// The unit's right to the reserve above a quota or a budget.
    pub claim: Claim,
    /// Maximum size of the unit's effects in the log.
    pub max_bytes: usize,
}

/// A fact about a unit, known to the caller, that entitles it to the *reserve*: room above a full quota or budget,
/// which lets a full queue be drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Claim {
    /// No such fact is known. The unit may still qualify by what it does.
    #[default]
    None,
    /// The unit stores a job's result, which may be in another database than the job.
    Result,
    /// The unit writes a key that workers use for their bookkeeping. What it removes is not a job, and earns no credit.
    Worker,
    /// The unit's commands take jobs from a queue, whether or not they found any.
    Taking,
    /// The unit belongs to the restore of a backup, which has checked that its entries fit the nodes as a whole.
    Restoring {
        /// The most by which the shard may exceed its budget, in KiB.
        excess_kib: u32,
    },
}

/// The reason why a unit's writes cannot take effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misfit {
    /// They exceed a budget or a quota, unless this room is made first.
    Room(Box<Need>),
    /// They exceed the allowance for pinned entries.
    Pins,
    /// Their effects are too long for the log.
    Length,
}

/// The net growth of a shard from a unit's writes.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The change of each database.
    deltas: [Delta; DATABASES as usize],
    /// Mask of the databases that were written.
    databases: u16,
    /// The change of the whole shard, in bytes and entries.
    pub(super) total: (i64, i64),
    /// Some written key is a pinned collection.
    has_pinned_collection: bool,
}

impl Growth {
    /// Returns each written database with its change.
    pub(super) fn each(&self) -> impl Iterator<Item = (u8, Delta)> {
        numbers(self.databases).map(|number| (number, self.deltas[usize::from(number)]))
    }

    fn clear(&mut self) {
        numbers(std::mem::take(&mut self.databases))
            .for_each(|number| self.deltas[usize::from(number)] = Delta::default());
        self.total = (0, 0);
        self.has_pinned_collection = false;
    }
}

impl Unit {
    /// Ends a unit that is not long: checks the limits, appends its effects to `out` and reports its changes. After an
    /// error `out` is unchanged, and the unit must be [discarded](Unit::discard).
    pub fn keep(
        &mut self,
        shard: &mut Shard,
        out: &mut EffectsWriter,
        admission: Admission,
        notify: Notifier<'_>,
    ) -> Result<(), Misfit> {
        self.growth.clear();
        let before = out.mark();
        self.encode(shard, out);
        let fits = if out.len_bytes() - before.len_bytes() > admission.max_bytes {
            Err(Misfit::Length)
        } else {
            self.check(shard, admission)
        };
        if fits.is_err() {
            out.return_to(before);
            return fits;
        }
        self.settle_credit(shard, admission);
        if self.has_removed {
            self.note_removals(shard);
        }
        if let Some(notify) = notify {
            let written = self.touched.iter().enumerate().map(|(place, touched)| Written {
                database: touched.name.0,
                key: &self.names[touched.name.1.clone()],
                version: self.version_of(shard, place),
                was: touched.was,
                had_expired: touched.before.is_some() && touched.was == Was::Absent,
            });
            shard.notify_unit(&written.collect::<Vec<_>>(), notify);
        }
        self.restart(shard);
        Ok(())
    }

    /// Records that the unit that just failed to fit is answered with an error, and will not run again. A refused job
    /// counts against its connection's credit.
    pub fn refuse(&self, shard: &mut Shard, admission: Admission, misfit: &Misfit) {
        if matches!(misfit, Misfit::Room(_)) {
            self.note_refusal(shard, admission);
        }
    }

    /// Encodes the unlogged writes as one part of a long unit. If the part fits the log, [`Unit::keep_part`] must
    /// follow.
    pub fn encode_part(&mut self, shard: &Shard, out: &mut EffectsWriter) {
        if !self.is_long() {
            self.growth.clear();
        }
        self.encode(shard, out);
    }

    /// Adds the part that was just encoded to the shard's long unit, with the same result as applying it. The first
    /// part opens the long unit.
    ///
    /// # Panics
    /// If the shard has another long unit.
    pub fn keep_part(&mut self, shard: &mut Shard, scope: Scope, part: &crate::atomic::Effects<'_>) {
        if let Some((saved, _)) = &mut self.saved {
            saved.staged = part.reply.unwrap_or_default().to_vec();
            shard.add_part(std::mem::take(saved), &self.counts);
        } else {
            // The unit was not long until now, so its keys' old contents were not saved. Roll back and apply the part,
            // which saves them.
            shard.return_to(self.start);
            shard.apply_effects(part, None);
            let first = shard.open_long(scope, false);
            self.saved = Some((Saved::default(), first.expect("invariant: a shard has one long unit")));
        }
        self.counts = *shard.key_counts();
        if self.has_removed {
            self.note_removals(shard);
        }
        self.restart(shard);
    }

    /// Checks the growth from all parts of a long unit against the limits.
    pub fn check_parts(&self, shard: &Shard, admission: Admission) -> Result<(), Misfit> {
        self.check(shard, admission)
    }

    /// Returns whether the unit's parts have added more than four times its quota to any database. That is more than a
    /// copy of everything that the quota and its reserve can hold.
    pub fn is_far_above_quota(&self, shard: &Shard) -> bool {
        self.growth.each().any(|(number, delta)| {
            let most = shard.quota(number).saturating_mul(COPIED_QUOTAS);
            (1..delta.bytes.max(0).cast_unsigned()).contains(&most)
        })
    }

    /// Returns the bytes by which the last encoded unit has grown the shard. It is negative if the shard shrank.
    pub const fn added_bytes(&self) -> i64 {
        self.growth.total.0
    }

    /// Returns the highest version that the open log entry has assigned since the mark `since`, or the absent version
    /// if it has assigned none.
    pub fn last_version(shard: &Shard, since: super::Mark) -> Version {
        if shard.position == since.position {
            return Version::ABSENT;
        }
        Version::new(shard.index, (shard.position - 1) as u16)
    }

    /// Records the keys that the unlogged writes have left absent, so that `WATCH` notices their removal.
    fn note_removals(&self, shard: &mut Shard) {
        for (place, touched) in self.touched.iter().enumerate() {
            let database = touched.name.0;
            let key = &self.names[touched.name.1.clone()];
            if shard.store.find_in(database, touched.hash, key).is_none() {
                let version = touched
                    .before
                    .map_or_else(|| self.version_of(shard, place), |before| before.0);
                shard.store.removals.note(touched.hash, version);
            }
        }
    }

    /// Appends the unlogged writes to `out` as the effects of one unit, and adds them to `growth`.
    fn encode(&mut self, shard: &Shard, out: &mut EffectsWriter) {
        let start = out.begin_unit();
        for touched in &mut self.touched {
            let database = touched.name.0;
            let key = &self.names[touched.name.1.clone()];
            let found = shard.store.find_in(database, touched.hash, key);
            let found = found.map(|entry| (entry, shard.store.view(entry)));
            let mut old = touched.before.map(|(_, cost, pin)| (cost, pin));
            let new = found.map(|(_, view)| (view.cost(key.len()) + shard.store.surcharge(database), view.pin()));
            if let Some((_, view)) = found.filter(|(_, view)| view.is_pinned() && view.is_collection) {
                // What a collection held before it was pinned is not refused.
                old = old.map(|(cost, pin)| (cost, if pin == Pin::None { view.pin() } else { pin }));
                self.growth.has_pinned_collection = true;
            }
            self.growth.deltas[usize::from(database)].add(old, new);
            self.growth.databases |= 1 << database;
            let added_cost = new.unwrap_or_default().0.saturating_sub(old.unwrap_or_default().0);
            let mut buffer = Vec::new();
            let entry = found.map(|found| touched.new_entry(shard, found, &self.names, added_cost, &mut buffer));
            out.push(&Effect { database, key, entry });
        }
        let added = |now: u64, before: u64| now.cast_signed() - before.cast_signed();
        let (bytes, records) = self.start.used;
        let growth = (
            added(shard.store.used_bytes(), bytes),
            added(shard.store.len(), records),
        );
        self.growth.total = (self.growth.total.0 + growth.0, self.growth.total.1 + growth.1);
        out.end_unit(start, growth);
    }

    /// Checks `growth` against the limits, allowing for the reserve. An amount that does not grow never causes a
    /// refusal.
    fn check(&self, shard: &Shard, admission: Admission) -> Result<(), Misfit> {
        let growth = &self.growth;
        if !growth.each().any(|(_, delta)| delta.grows()) {
            return Ok(());
        }
        let bytes = shard.store.used_bytes();
        let records = shard.store.len();
        let most_bytes = shard.ceiling(shard.config.budget_bytes, shard.tolerated.bytes);
        let most_records = shard.ceiling(shard.config.max_records.unwrap_or(u64::MAX), shard.tolerated.records);
        let is_over = |most_bytes| growth.total.0 > 0 && bytes > most_bytes && !active(Mutant::BudgetIgnored);
        let has_rules = shard.is_governed() || shard.pinned().1 > 0 || growth.has_pinned_collection;
        let shares = || {
            if growth.has_pinned_collection && self.takes(admission) {
                Shares::Waived
            } else {
                Shares::Enforced
            }
        };
        let refusal = has_rules
            .then(|| shard.refusal(growth.each(), true, shares()))
            .flatten();
        let is_full = refusal.is_some() || is_over(most_bytes);
        match refusal {
            Some(StepOutcome::PinLimit) => Err(Misfit::Pins),
            _ if (is_full && !self.is_in_reserve(shard, admission))
                || (growth.total.1 > 0 && records > most_records)
                || is_over(admission.borrow_above_bytes) =>
            {
                Err(Misfit::Room(Box::new(self.need(shard, admission))))
            }
            _ => Ok(()),
        }
    }

    /// Describes the room that must be made before the unit runs again.
    fn need(&self, shard: &Shard, admission: Admission) -> Need {
        let positive = |amount: i64| amount.max(0).cast_unsigned();
        let mut need = Need {
            bytes: positive(self.growth.total.0),
            records: positive(self.growth.total.1),
            spared: self.used.clone(),
            ..Need::default()
        };
        for (number, delta) in self.growth.each() {
            // Growth that fits the reserve above the quota needs room only within the shard's budget.
            let [is_reserved, _] = self.fits_reserves(shard, admission, (number, delta));
            need.by_database[usize::from(number)] = if is_reserved { 0 } else { positive(delta.bytes) };
        }
        need
    }
}

impl Touched {
    /// Returns the new entry for this key's effect. `buffer` is used to join the changed bytes of a paged string.
    #[inline]
    fn new_entry<'a>(
        &'a mut self,
        shard: &Shard,
        (entry, view): (Ref, View<'a>),
        names: &'a [u8],
        added_cost: u64,
        buffer: &'a mut Vec<u8>,
    ) -> NewEntry<'a> {
        if view.is_collection
            && let Some(elements) = (self.edits.len() > LONG_EDITS)
                .then(|| shard.store.elements(entry))
                .flatten()
            && (self.edits.len() - LONG_EDITS) as u64 > 2 * elements.size().bytes
        {
            self.source = Source::Collection(Origin::Empty);
            self.edits.clear();
            put_whole(&mut self.edits, elements);
        }
        let lent = |origin: &Origin<Name>| match origin {
            Origin::Empty => Origin::Empty,
            Origin::Own => Origin::Own,
            Origin::Other((database, key)) => Origin::Other((*database, &names[key.clone()])),
        };
        let value = match &self.source {
            Source::Same => NewValue::Same,
            Source::String(kept) => {
                let changed = kept.front..view.value.len() - kept.back;
                NewValue::String(
                    *kept,
                    match view.value {
                        Text::Flat(bytes) => &bytes[changed],
                        Text::Paged(_) => {
                            view.value.read(changed, buffer);
                            buffer
                        }
                    },
                )
            }
            Source::Patched(origin) => NewValue::Patched(lent(origin), &self.edits),
            Source::Collection(origin) => NewValue::Collection(Rework {
                kind: view.stored()[0],
                origin: lent(origin),
                size: crate::collection::Size::of_stored(view.stored()),
                added_cost,
                edits: &self.edits,
                staged_bytes: self.staged_bytes as u64,
            }),
        };
        NewEntry {
            value,
            expires_at_ms: view.expires_at_ms,
            pinned: view.is_pinned(),
        }
    }
}
