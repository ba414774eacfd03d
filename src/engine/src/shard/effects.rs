//! Applies a procedure's *effects*: the net changes of keys that the leader logged after running it. Other replicas
//! apply these instead of running its commands.
//!
//! The leader has already checked the limits, and an effect replaces whatever its key holds, expired or not. Effects of
//! format 6 have other rules, which are in `old_formats::checked_effects`.

use std::collections::VecDeque;

use generation_mutants::mutants::{Mutant, active};

use super::changes::{Notifier, Was, Written};
use super::long_units::Saved;
use super::undo::Stamp;
use super::{MAX_EXPIRY_MS, Shard};
use crate::arena::Ref;
use crate::atomic::effects::{Effect, NewEntry, NewValue, Origin, Stage, Unchanged};
use crate::atomic::{Answer, Effects};
use crate::collection::pages::{Pages, Text};
use crate::collection::{Collection, Scrap, ranks_of_head};
use crate::store::Lifetime;
use crate::version::Version;

/// A value that an effect takes from another key, as for `RENAME` or `COPY`.
enum Copied {
    Collection(Collection),
    String(Pages),
}

impl Shard {
    /// Applies a procedure's effects. Returns the answer and whether all units were applied, or `None` if the effects
    /// continue or end a long unit that is not running, or begin one while another is open.
    pub(crate) fn apply_effects(&mut self, effects: &Effects<'_>, mut notify: Notifier<'_>) -> Option<(Answer, bool)> {
        let mut version = Version::ABSENT;
        let mut applied = 0;
        match effects.stage {
            Stage::Checked => return Some(self.apply_checked(effects, notify)),
            Stage::Whole => {
                for unit in effects.units() {
                    let is_notified = applied == 0 || !active(Mutant::UnitsUntold);
                    let notify = notify.as_mut().filter(|_| is_notified);
                    let position = self.position;
                    version = version.max(self.apply_unit(
                        unit,
                        effects.has_copies,
                        None,
                        notify.map(|notify| &mut **notify as _),
                    ));
                    if active(Mutant::UnitsShareVersion) {
                        self.position = position;
                    }
                    applied += 1;
                }
            }
            Stage::First(scope) | Stage::Part(scope) => {
                let first = self.open_long(scope, matches!(effects.stage, Stage::First(_)))?;
                let mut saved = Saved::staging(effects.reply.unwrap_or_default());
                let counts = *self.key_counts();
                for unit in effects.units() {
                    self.apply_unit(unit, effects.has_copies, Some((&mut saved, first)), None);
                }
                self.add_part(saved, &counts);
                return Some((Answer::of_procedure(version, applied, None, None), true));
            }
            Stage::End => (version, applied) = (self.end_long(notify)?, 1),
            Stage::Abort => self.abort_part(),
            Stage::Catalog => (version, applied) = (self.replace_catalog(effects.record()), 1),
            Stage::Moves => self.replace_moves(effects.record()),
        }
        Some((Answer::of_procedure(version, applied, None, effects.reply), true))
    }

    /// Applies the effects of one unit, and returns the highest version that it assigned.
    ///
    /// Values that come from other keys are read before any key changes. For a part of a long unit, `saved` receives
    /// the keys' old contents, and comes with the unit's first version.
    fn apply_unit<'a>(
        &mut self,
        unit: impl Iterator<Item = Effect<'a>> + Clone,
        has_copies: bool,
        mut saved: Option<(&mut Saved, Version)>,
        notify: Notifier<'_>,
    ) -> Version {
        let mut copies = VecDeque::new();
        if has_copies {
            copies.extend(
                unit.clone()
                    .filter_map(|effect| effect.source())
                    .map(|(database, key)| {
                        let entry = self.store.find_in(database, self.hash_in(database, key), key)?;
                        Some(match self.store.elements(entry) {
                            Some(elements) => Copied::Collection(elements.to_owned()),
                            None => Copied::String(self.store.view(entry).value.to_pages()),
                        })
                    }),
            );
        }
        let outer = self.store.database;
        let mut version = Version::ABSENT;
        let mut written = Vec::new();
        for effect in unit {
            let Effect { database, key, .. } = effect;
            version = Version::new(self.index, self.position as u16);
            self.position += 1;
            self.store.database = database;
            self.store.maintain();
            let hash = self.hash(key);
            let found = self.store.find(hash, key);
            if let Some((saved, first)) = &mut saved {
                saved.add(self, (database, key), found, [*first, version]);
            }
            if notify.is_some() {
                let was = Was::of(self, found);
                written.push(Written {
                    database,
                    key,
                    version,
                    was,
                    had_expired: found.is_some() && was == Was::Absent,
                });
            }
            match (effect.entry, found) {
                (Some(entry), _) => {
                    let copy = effect.source().and_then(|_| copies.pop_front()?);
                    self.apply_effect((hash, key, found), entry, copy, version);
                }
                (None, Some(entry)) => self.remove_entry(hash, entry),
                (None, None) => {}
            }
        }
        self.store.database = outer;
        if let Some(notify) = notify {
            self.notify_unit(&written, notify);
        }
        version
    }

    /// Writes one key. Returns `None`, and changes nothing, if the effect does not match what the key holds, which only
    /// a damaged log entry can cause.
    #[inline]
    fn apply_effect(
        &mut self,
        (hash, key, found): (u64, &[u8], Option<Ref>),
        new: NewEntry<'_>,
        copy: Option<Copied>,
        version: Version,
    ) -> Option<()> {
        let is_collection = || match new.value {
            NewValue::Same => found.is_some_and(|entry| self.store.is_collection(entry)),
            value => matches!(value, NewValue::Collection(_)),
        };
        let lifetime = Lifetime {
            expires_at_ms: new.expires_at_ms.min(MAX_EXPIRY_MS),
            is_pinned: new.pinned && (new.expires_at_ms != 0 || is_collection()),
        };
        match new.value {
            NewValue::Same => self.retime(hash, found?, Stamp { version, lifetime }),
            NewValue::String(Unchanged { front, back }, middle) => {
                let mut joined = Vec::new();
                let value = if (front, back) == (0, 0) {
                    middle
                } else {
                    let old = self.store.view(found?);
                    let old = (!old.is_collection && old.value.len() >= front.max(back)).then_some(old.value)?;
                    joined.reserve_exact(front + middle.len() + back);
                    old.read(0..front, &mut joined);
                    joined.extend_from_slice(middle);
                    old.read(old.len() - back..old.len(), &mut joined);
                    &joined
                };
                self.store_string((hash, key, found), Text::Flat(value), Stamp { version, lifetime });
            }
            NewValue::Patched(origin, patches) => {
                let mut pages = match (origin, copy) {
                    (Origin::Empty, _) => Pages::new(&[]),
                    (Origin::Own, _) => self
                        .store
                        .view(found.filter(|&old| !self.store.is_collection(old))?)
                        .value
                        .to_pages(),
                    (Origin::Other(_), Some(Copied::String(pages))) => pages,
                    (Origin::Other(_), _) => return None,
                };
                pages.patch(patches);
                self.store_string((hash, key, found), pages.text(), Stamp { version, lifetime });
            }
            NewValue::Collection(rework) => {
                let base = match (rework.origin, copy) {
                    (Origin::Empty, _) => Some(self.store.new_collection(rework.kind)),
                    (Origin::Own, _) => self.store.view(found?).is_collection.then_some(None)?,
                    (Origin::Other(_), Some(Copied::Collection(collection))) => Some(collection),
                    (Origin::Other(_), _) => return None,
                };
                if rework.staged_bytes == 0 {
                    let edit = |collection: &mut Collection, scrap: &mut Scrap| collection.edit(rework.edits, scrap);
                    self.store_collection((hash, key, found), (base, edit), version, lifetime);
                } else {
                    let ranks = ranks_of_head(rework.edits, rework.staged_bytes)?;
                    let element = self.take_staged(rework.staged_bytes as usize)?;
                    let edit =
                        |collection: &mut Collection, scrap: &mut Scrap| collection.splice_long(ranks, element, scrap);
                    self.store_collection((hash, key, found), (base, edit), version, lifetime);
                }
            }
        }
        Some(())
    }
}
