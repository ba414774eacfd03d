//! Ends a unit, or a part of a long one: checks that its writes fit, and encodes their net effect.

use super::{Name, Source, Touched, Unit};
use crate::arena::Ref;
use crate::atomic::effects::{Effect, NewEntry, NewValue, Origin, Rework};
use crate::atomic::{EffectsWriter, Scope, StepOutcome};
use crate::collection::pages::Text;
use crate::collection::put_whole;
use crate::command::Victim;
use crate::config::DATABASES;
use crate::entries::{Pin, View};
use crate::mutants::{Mutant, active};
use crate::shard::Shard;
use crate::shard::changes::{Tell, Was, Written};
use crate::shard::long_units::Saved;
use crate::shard::need::Need;
use crate::shard::rules::{Delta, Shares, numbers};
use crate::version::Version;

/// Edits that are longer than twice their collection and this many bytes are logged as that collection.
const LONG_EDITS: usize = 256;

/// So many times its quota may a long unit add to a database for a while, at the expense of other databases.
const COPIED_QUOTAS: u64 = 4;

/// What a unit may take.
#[derive(Debug, Clone, Copy)]
pub struct Admission {
    /// The bytes above which the shard should first ask for a larger budget.
    pub loan_bytes: u64,
    /// What it may have of the reserve above a limit.
    pub claim: Claim,
    /// Replicas will check its effects by the rules of [`crate::format::JOBS`], which know no reserve above a limit.
    pub is_checked: bool,
    /// The most that it may take in the log.
    pub max_bytes: usize,
}

/// What the caller knows of a unit that gives it a claim to the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Claim {
    /// Nothing.
    #[default]
    None,
    /// It stores a job's result, which may be in another database than the job.
    Result,
    /// It writes a key with which workers keep their books. What it takes is no job, and earns no credit.
    Worker,
    /// Its commands take jobs out of a queue, whether or not they have found any.
    Taking,
    /// It belongs to a restore, which has checked that its entries fit the nodes as a whole.
    Restoring {
        /// The most by which it may exceed its shard's budget.
        excess_kib: u32,
    },
}

/// Why a unit's writes cannot stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misfit {
    /// They exceed a budget or a quota, unless this much room is made first.
    Room(Box<Need>),
    /// They exceed the share of pinned entries.
    Pins,
    /// They are too long for the log.
    Length,
}

/// What writes add to a shard.
#[derive(Debug, Default)]
pub(super) struct Growth {
    deltas: [Delta; DATABASES as usize],
    /// The databases that have a delta, a bit for each.
    databases: u16,
    pub(super) total: (i64, i64),
    /// Some written key is a pinned collection.
    has_pinned_collection: bool,
}

impl Growth {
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
    /// Ends a unit that is not long, and adds its net effect to `out`. After an error it must be [discarded](Unit::discard).
    pub fn keep(
        &mut self,
        shard: &mut Shard,
        out: &mut EffectsWriter,
        admission: Admission,
        tell: Tell<'_>,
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
        if let Some(tell) = tell {
            let written = self.touched.iter().enumerate().map(|(place, touched)| Written {
                database: touched.name.0,
                key: &self.names[touched.name.1.clone()],
                version: self.version_of(shard, place),
                was: touched.was,
                had_expired: touched.before.is_some() && touched.was == Was::Absent,
            });
            shard.tell_unit(&written.collect::<Vec<_>>(), tell);
        }
        self.restart(shard);
        Ok(())
    }

    /// Notes that the unit which has just failed to stay gets an error, and does not run again.
    pub fn refuse(&self, shard: &mut Shard, admission: Admission, misfit: &Misfit) {
        if matches!(misfit, Misfit::Room(_)) {
            self.note_refusal(shard, admission);
        }
    }

    /// Encodes its unlogged writes as a part of a long unit. If that fits the log, [`Unit::keep_part`] must follow.
    pub fn encode_part(&mut self, shard: &Shard, out: &mut EffectsWriter) {
        if !self.is_long() {
            self.growth.clear();
        }
        self.encode(shard, out);
    }

    /// Makes the part that was encoded one of the shard's long unit, as applying it would.
    ///
    /// # Panics
    /// If the shard has another long unit.
    pub fn keep_part(&mut self, shard: &mut Shard, scope: Scope, part: &crate::atomic::Effects<'_>) {
        if let Some((saved, _)) = &mut self.saved {
            saved.staged = part.reply.unwrap_or_default().to_vec();
            shard.add_part(std::mem::take(saved), &self.counts);
        } else {
            // Until now nothing was saved of the keys that it has written.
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

    /// Checks what a long unit has added since it began.
    pub fn check_parts(&self, shard: &Shard, admission: Admission) -> Result<(), Misfit> {
        self.check(shard, admission)
    }

    /// Whether its parts have added more to a database than a copy of all that this may hold, with the reserve above
    /// its quota.
    pub fn is_far_above_quota(&self, shard: &Shard) -> bool {
        self.growth.each().any(|(number, delta)| {
            let most = shard.quota(number).saturating_mul(COPIED_QUOTAS);
            (1..delta.bytes.max(0).cast_unsigned()).contains(&most)
        })
    }

    /// By how many bytes the last unit that was encoded has grown the shard, or shrunk it.
    pub const fn added_bytes(&self) -> i64 {
        self.growth.total.0
    }

    /// The highest version that the units of the open entry have assigned since a point.
    pub fn last_version(shard: &Shard, since: super::Mark) -> Version {
        if shard.position == since.position {
            return Version::ABSENT;
        }
        Version::new(shard.index, (shard.position - 1) as u16)
    }

    /// Has the shard remember the keys that its unlogged writes have left absent.
    fn note_removals(&self, shard: &mut Shard) {
        for (place, touched) in self.touched.iter().enumerate() {
            let (database, key) = (touched.name.0, &self.names[touched.name.1.clone()]);
            if shard.store.find_in(database, touched.hash, key).is_none() {
                let version = touched
                    .before
                    .map_or_else(|| self.version_of(shard, place), |before| before.0);
                shard.store.removals.note(touched.hash, version);
            }
        }
    }

    /// Adds its unlogged writes to `out` as one unit, and to its growth.
    fn encode(&mut self, shard: &Shard, out: &mut EffectsWriter) {
        let start = out.begin_unit();
        for touched in &mut self.touched {
            let (database, key) = (touched.name.0, &self.names[touched.name.1.clone()]);
            let found = shard.store.find_in(database, touched.hash, key);
            let found = found.map(|entry| (entry, shard.store.view(entry)));
            let mut old = touched.before.map(|(_, cost, pin)| (cost, pin));
            let new = found.map(|(_, view)| (view.cost(key.len()), view.pin()));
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

    /// What does not grow is never refused.
    fn check(&self, shard: &Shard, admission: Admission) -> Result<(), Misfit> {
        let growth = &self.growth;
        let expired = if admission.is_checked {
            self.dropped_expired(shard)
        } else {
            Vec::new()
        };
        if expired.is_empty() && !growth.each().any(|(_, delta)| delta.grows()) {
            return Ok(());
        }
        let (bytes, records) = (shard.store.used_bytes(), shard.store.len());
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
                || is_over(admission.loan_bytes)
                || !expired.is_empty() =>
            {
                Err(Misfit::Room(Box::new(self.need(shard, admission, expired))))
            }
            _ => Ok(()),
        }
    }

    /// The entries that had expired, and whose keys it has written and deleted. A checked deletion would leave them.
    fn dropped_expired(&self, shard: &Shard) -> Vec<Victim> {
        let dropped = self.touched.iter().filter_map(|touched| {
            let (version, ..) = touched.before.filter(|_| touched.was == Was::Absent)?;
            let (hash, key) = (touched.hash, &self.names[touched.name.1.clone()]);
            let found = shard.store.find_in(touched.name.0, hash, key);
            found.is_none().then_some(Victim { hash, version })
        });
        dropped.collect()
    }

    fn need(&self, shard: &Shard, admission: Admission, expired: Vec<Victim>) -> Need {
        let positive = |amount: i64| amount.max(0).cast_unsigned();
        let mut need = Need {
            bytes: positive(self.growth.total.0),
            records: positive(self.growth.total.1),
            spared: self.used.clone(),
            expired,
            ..Need::default()
        };
        for (number, delta) in self.growth.each() {
            // What the reserve above its quota takes needs room only in the shard.
            let [is_reserved, _] = self.fits_reserves(shard, admission, (number, delta));
            need.by_database[usize::from(number)] = if is_reserved { 0 } else { positive(delta.bytes) };
        }
        need
    }
}

impl Touched {
    /// The effect that gives its key this entry. The bytes of a long string are put together in `buffer`.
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
