//! Makes room for transactions without evicting their keys.
//!
//! What a transaction adds depends on writes that are not applied yet, so it is estimated from above: every step of the larger list
//! counts as executed.

use crate::atomic::effects::{Effect, NewValue};
use crate::atomic::program::{Action, Step};
use crate::atomic::{Atomic, Request, Txn};
use crate::command::Victim;
use crate::config::MAX_COUNTER_LEN;
use crate::shard::{ByDatabase, Shard};

/// Bytes by [`Shard::cost`], and entries.
type Growth = (u64, u64);

const fn sum(a: Growth, b: Growth) -> Growth {
    (a.0 + b.0, a.1 + b.1)
}

impl Shard {
    /// Offers what has to go for `atomics` and for other writes, and returns the growth of all. No key of `atomics` is offered.
    ///
    /// `make_room` is [`Shard::make_room`] for the other writes, given what is under way. It may be called several times.
    ///
    /// # Panics
    /// If `make_room` appends a victim that the shard does not hold.
    pub fn make_room_sparing<'a, 'c: 'a>(
        &mut self,
        atomics: impl Iterator<Item = &'a Atomic<'c>> + Clone,
        under_way: Growth,
        victims: &mut Vec<Victim>,
        mut make_room: impl FnMut(&mut Self, Growth, &mut Vec<Victim>) -> Growth,
    ) -> Growth {
        let mut own = atomics
            .clone()
            .map(|atomic| self.atomic_growth(atomic))
            .fold((0, 0), sum);
        let all = sum(under_way, own);
        if self.over_budget(all.0, all.1) {
            own = atomics
                .clone()
                .map(|atomic| self.atomic_needs(atomic))
                .fold((0, 0), sum);
        }
        let mut checked = victims.len();
        let mut others = make_room(self, sum(under_way, own), victims);
        if victims.len() == checked {
            return sum(own, others);
        }
        let mut used = Vec::new();
        for atomic in atomics {
            match &atomic.request {
                Request::Txn(txn) => used.extend(txn.program.keys().map(|key| self.hash_in(atomic.database, key))),
                Request::Effects(effects) => {
                    let names = effects.all().flat_map(|effect| effect.names());
                    used.extend(names.map(|(database, key)| self.hash_in(database, key)));
                }
                Request::DeletePrefix(_) => {}
            }
        }
        used.sort_unstable();
        // A spared entry stays offered until the end, so that it is not chosen again. Meanwhile it counts as incoming.
        let (mut spared, mut held) = (Vec::new(), (0, 0));
        loop {
            let before = spared.len();
            for victim in victims.extract_if(checked.., |victim| used.binary_search(&victim.hash).is_ok()) {
                let entry = self.store.find_version(victim.hash, victim.version);
                let entry = entry.expect("invariant: it was offered just now");
                held = sum(held, (self.store.cost(entry), 1));
                spared.push(entry);
            }
            if spared.len() == before {
                break;
            }
            checked = victims.len();
            others = make_room(self, sum(sum(under_way, own), held), victims);
        }
        for entry in spared {
            self.store.keep(entry);
        }
        sum(own, others)
    }

    /// The bytes and the number of the entries that have been offered for removal and are still there.
    pub fn offered(&self) -> Growth {
        self.store.offered()
    }

    /// As [`Shard::growth`].
    pub fn atomic_growth(&self, atomic: &Atomic<'_>) -> Growth {
        self.estimate(atomic, |_| None)
    }

    /// As [`Shard::needs`].
    pub fn atomic_needs(&mut self, atomic: &Atomic<'_>) -> Growth {
        self.in_database(atomic.database, |shard| {
            shard.estimate(atomic, |key| shard.kept_cost(key))
        })
    }

    /// The bytes that it adds to the selected database. Appends the hashes of the keys that it names there.
    pub(in crate::shard) fn atomic_needs_here(&self, atomic: &Atomic<'_>, named: &mut Vec<u64>) -> u64 {
        match &atomic.request {
            Request::Txn(txn) if atomic.database == self.store.database => {
                named.extend(txn.program.keys().map(|key| self.hash(key)));
                self.estimate(atomic, |key| self.kept_cost(key)).0
            }
            Request::Effects(effects) => {
                let own = || effects.all().filter(|effect| effect.database == self.store.database);
                let keys = effects.all().flat_map(|effect| effect.names());
                named.extend(
                    keys.filter(|name| name.0 == self.store.database)
                        .map(|name| self.hash(name.1)),
                );
                let needs = |effect: Effect<'_>| match effect.rework() {
                    Some(rework) => rework.added_cost,
                    None => added_cost(&effect).saturating_sub(self.kept_cost(effect.key).unwrap_or(0)),
                };
                own().map(needs).sum()
            }
            Request::Txn(_) | Request::DeletePrefix(_) => 0,
        }
    }

    /// The cost of a key's entry, unless that is absent or offered for removal.
    fn kept_cost(&self, key: &[u8]) -> Option<u64> {
        let entry = self.store.find(self.hash(key), key);
        let kept = entry.filter(|&entry| !self.store.is_offered(entry));
        kept.map(|entry| self.store.cost(entry))
    }

    /// `cost_of` gives the cost of a key's entry, if it can be counted on.
    fn estimate(&self, atomic: &Atomic<'_>, cost_of: impl Fn(&[u8]) -> Option<u64>) -> Growth {
        let most_bytes = self.ceiling(self.config.budget_bytes, self.tolerated.bytes);
        let most_records = self.ceiling(self.config.max_records.unwrap_or(u64::MAX), self.tolerated.records);
        // Everything would be evicted in vain for what the shard or the quota cannot hold.
        let is_in_one_database = || match &atomic.request {
            Request::Effects(effects) => effects.all().all(|effect| effect.database == self.store.database),
            _ => true,
        };
        let if_possible = |(bytes, records): Growth| {
            if bytes > most_bytes || records > most_records || (self.never_fits_quota(bytes) && is_in_one_database()) {
                (0, 0)
            } else {
                (bytes, records)
            }
        };
        let txn = match &atomic.request {
            Request::Txn(txn) => txn,
            Request::Effects(effects) => return if_possible((effects.growth.0.into(), effects.growth.1.into())),
            Request::DeletePrefix(_) => return (0, 0),
        };
        let [then, otherwise] = [true, false].map(|succeeded| {
            let steps = txn.program.steps(succeeded);
            if_possible(steps.map(|step| step_growth(txn, &step, &cost_of)).fold((0, 0), sum))
        });
        (then.0.max(otherwise.0), then.1.max(otherwise.1))
    }
}

impl Atomic<'_> {
    /// Adds to `growth` the most that it adds to each database.
    pub(in crate::shard) fn add_max_cost(&self, growth: &mut ByDatabase) {
        if let Request::Effects(effects) = &self.request {
            let all = effects.all();
            all.for_each(|effect| growth[usize::from(effect.database)] += added_cost(&effect));
        } else {
            growth[usize::from(self.database)] += self.max_cost();
        }
    }

    /// What it adds to a shard at most, by [`crate::cost`].
    pub fn max_cost(&self) -> u64 {
        let txn = match &self.request {
            Request::Txn(txn) => txn,
            Request::Effects(effects) => return effects.growth.0.into(),
            Request::DeletePrefix(_) => return 0,
        };
        let of_list = |succeeded| {
            txn.program
                .steps(succeeded)
                .map(|step| step_growth(txn, &step, |_| None).0)
                .sum::<u64>()
        };
        of_list(true).max(of_list(false))
    }

    /// How many entries it adds to a shard at most.
    pub fn max_records(&self) -> u64 {
        let txn = match &self.request {
            Request::Txn(txn) => txn,
            Request::Effects(effects) => return effects.growth.1.into(),
            Request::DeletePrefix(_) => return 0,
        };
        let of_list = |succeeded| {
            let steps = txn.program.steps(succeeded);
            steps.map(|step| step_growth(txn, &step, |_| None).1).sum::<u64>()
        };
        of_list(true).max(of_list(false))
    }
}

/// The most that an effect adds: a string's cost, or what a collection's has grown by.
fn added_cost(effect: &Effect<'_>) -> u64 {
    match effect.entry.map(|entry| entry.value) {
        None | Some(NewValue::Same) => 0,
        Some(NewValue::String(unchanged, middle)) => {
            crate::cost(effect.key.len(), unchanged.front + middle.len() + unchanged.back)
        }
        Some(NewValue::Collection(rework)) => rework.added_cost,
    }
}

fn step_growth(txn: &Txn<'_>, step: &Step<'_>, cost_of: impl Fn(&[u8]) -> Option<u64>) -> Growth {
    // What so many more bytes add to an entry's cost, whichever way that is rounded.
    let extension = |len| crate::cost(0, len) - crate::cost(0, 0) + 1;
    let len = match step.action {
        Action::Get | Action::Delete | Action::Expire { .. } => return (0, 0),
        Action::Rename { to, .. } => return (extension(to.len().saturating_sub(step.key.len())), 0),
        Action::Append { value } => {
            return match cost_of(step.key) {
                Some(_) => (extension(value.len()), 0),
                None => (crate::cost(step.key.len(), value.len()), 1),
            };
        }
        Action::Put { value, .. } => value.len(),
        Action::Incr { .. } => MAX_COUNTER_LEN,
        Action::SetRange { offset, value } => match offset as usize + value.len() {
            end if value.is_empty() || end > txn.max_value_len as usize => return (0, 0),
            end => end,
        },
    };
    let cost = crate::cost(step.key.len(), len);
    cost_of(step.key).map_or((cost, 1), |old| (cost.saturating_sub(old), 0))
}
