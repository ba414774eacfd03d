//! Chooses the keys with which each shard is probed while shards are split, and records the results for each shard.
//!
//! A *probe* is a write that tests whether a shard is available. A *tag* is a Redis hash tag, so all keys with that tag are in one slot.
//! Each shard has one tag in each half of its slots, and its probes alternate between them. A split gives one half to a new shard, so both
//! shards are probed from the moment of the split, before any client has learnt of it.
//!
//! # Invariants
//! - An acknowledgement counts for the shard that sent it. A failure counts for the shard that has the slot in the latest map.
//! - A new shard's first gap in service is measured from the last acknowledgement for its slots, which its parent sent.
//! - No tag is ever dropped, so every acknowledged write is read back.

use std::collections::BTreeMap;
use std::ops::Range;

use generation_cluster_load::LoadError;

use super::ledger::{Ledger, Write};
use super::{ShardProbes, Took, outages};

/// Maximum number of names that are tried to find a tag in a given range of slots.
const NAMES: u32 = 1_000_000;

/// The slots of a shard that a run may write to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ShardSlots {
    pub(super) shard: u16,
    pub(super) slots: Range<u16>,
}

/// A write that is under way.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    /// Index of its tag in `Coverage::tags`.
    pub(super) tag: usize,
    pub(super) write: Write,
    /// The shard that it was meant for.
    shard: u16,
    from_s: f64,
}

struct Tag {
    slot: u16,
    shard: u16,
    acknowledged_s: f64,
    ledger: Ledger,
}

/// One shard's probes.
struct Account {
    /// Indexes of the shard's tags, starting with the next to probe. It is empty once the shard has no slots that the run writes to.
    tags: Vec<usize>,
    is_probed: bool,
    /// The start of its probing, and the time of each acknowledgement.
    acknowledged_s: Vec<f64>,
    failures: BTreeMap<String, u64>,
    took: Vec<Took>,
}

/// The tags of a run, and the results of each shard's probes.
pub(super) struct Coverage {
    /// The start of every key.
    prefix: String,
    map: Vec<ShardSlots>,
    tags: Vec<Tag>,
    accounts: BTreeMap<u16, Account>,
}

impl Coverage {
    pub(super) const fn new(prefix: String) -> Self {
        Self {
            prefix,
            map: Vec::new(),
            tags: Vec::new(),
            accounts: BTreeMap::new(),
        }
    }

    /// Gives each shard of a map a tag in each half of its slots.
    pub(super) fn follow(
        &mut self,
        map: Vec<ShardSlots>,
        now_s: f64,
        slot_of: impl Fn(&str) -> u16,
    ) -> Result<(), LoadError> {
        if map == self.map {
            return Ok(());
        }
        for account in self.accounts.values_mut() {
            account.tags.clear();
        }
        for ShardSlots { shard, slots } in &map {
            let inherited = self.tags.iter().filter(|tag| slots.contains(&tag.slot));
            let since_s = inherited.map(|tag| tag.acknowledged_s).reduce(f64::max);
            let middle = slots.start + (slots.end - slots.start).div_ceil(2);
            for half in [middle..slots.end, slots.start..middle] {
                if !half.is_empty() {
                    let tag = self.tag_in(&half, now_s, &slot_of)?;
                    self.tags[tag].shard = *shard;
                    self.account(*shard, since_s.unwrap_or(now_s)).tags.push(tag);
                }
            }
        }
        self.map = map;
        Ok(())
    }

    /// Finds or makes a tag in some slots.
    fn tag_in(&mut self, slots: &Range<u16>, now_s: f64, slot_of: impl Fn(&str) -> u16) -> Result<usize, LoadError> {
        if let Some(tag) = self.tags.iter().position(|tag| slots.contains(&tag.slot)) {
            return Ok(tag);
        }
        let mut names = (0..NAMES).map(|number| format!("{}{{probe-{number}}}-", self.prefix));
        let name = names.find(|name| slots.contains(&slot_of(name))).ok_or_else(|| {
            LoadError::Client(format!(
                "no probe key found for the slots {slots:?} among {NAMES} candidates"
            ))
        })?;
        self.tags.push(Tag {
            slot: slot_of(&name),
            shard: 0,
            acknowledged_s: now_s,
            ledger: Ledger::new(name),
        });
        Ok(self.tags.len() - 1)
    }

    /// A shard's account, which starts at `since_s` if it is new.
    fn account(&mut self, shard: u16, since_s: f64) -> &mut Account {
        self.accounts.entry(shard).or_insert_with(|| Account {
            tags: Vec::new(),
            is_probed: false,
            acknowledged_s: vec![since_s],
            failures: BTreeMap::new(),
            took: Vec::new(),
        })
    }

    /// The next write to each shard.
    pub(super) fn next_writes(&mut self, from_s: f64) -> Vec<Sent> {
        self.writes(from_s, |_| true)
    }

    /// Returns a write for each shard that has not been probed yet.
    pub(super) fn first_writes(&mut self, from_s: f64) -> Vec<Sent> {
        self.writes(from_s, |account| !account.is_probed)
    }

    fn writes(&mut self, from_s: f64, is_due: impl Fn(&Account) -> bool) -> Vec<Sent> {
        let due = self.accounts.iter_mut().filter(|(_, account)| is_due(account));
        let next = |(shard, account): (&u16, &mut Account)| {
            let tag = *account.tags.first()?;
            account.tags.rotate_left(1);
            account.is_probed = true;
            Some(Sent {
                tag,
                write: self.tags[tag].ledger.next_write(),
                shard: *shard,
                from_s,
            })
        };
        due.filter_map(next).collect()
    }

    /// A key of each shard that no probe uses.
    pub(super) fn spare_keys(&self) -> Vec<(u16, String)> {
        let key = |(shard, account): (&u16, &Account)| {
            let tag = &self.tags[*account.tags.first()?];
            Some((*shard, tag.ledger.prefix().to_owned()))
        };
        self.accounts.iter().filter_map(key).collect()
    }

    pub(super) fn ledger(&mut self, tag: usize) -> &mut Ledger {
        &mut self.tags[tag].ledger
    }

    pub(super) fn ledgers(&self) -> impl Iterator<Item = &Ledger> {
        self.tags.iter().map(|tag| &tag.ledger)
    }

    pub(super) fn acknowledged(&mut self, sent: Sent, by_shard: u16, now_s: f64) {
        let tag = &mut self.tags[sent.tag];
        tag.ledger.acknowledged(sent.write);
        let before_s = std::mem::replace(&mut tag.acknowledged_s, now_s);
        self.account(by_shard, before_s).acknowledged_s.push(now_s);
        self.took(sent, (now_s - sent.from_s) * 1e3);
    }

    pub(super) fn failed(&mut self, sent: Sent, kind: &str, is_in_doubt: bool) {
        let tag = &mut self.tags[sent.tag];
        if !is_in_doubt {
            tag.ledger.not_executed(sent.write);
        }
        let shard = tag.shard;
        *self
            .account(shard, sent.from_s)
            .failures
            .entry(kind.to_owned())
            .or_default() += 1;
        self.took(sent, f64::INFINITY);
    }

    fn took(&mut self, Sent { shard, from_s, .. }: Sent, lasted_ms: f64) {
        self.account(shard, from_s).took.push(Took { from_s, lasted_ms });
    }

    /// Closes the accounts at `end_s`. Times between acknowledgements of at least `least_ms` are outages.
    pub(super) fn finish(self, end_s: f64, least_ms: f64) -> (Vec<ShardProbes>, Vec<Ledger>) {
        let close = |(shard, account): (u16, Account)| {
            let acknowledged = account.acknowledged_s.len() as u64 - 1;
            let end_s = if account.tags.is_empty() { 0.0 } else { end_s };
            ShardProbes {
                shard,
                sent: acknowledged + account.failures.values().sum::<u64>(),
                acknowledged,
                outages: outages(&account.acknowledged_s, end_s, least_ms),
                failures: account.failures,
                took: account.took,
            }
        };
        let ledgers = self.tags.into_iter().map(|tag| tag.ledger);
        (self.accounts.into_iter().map(close).collect(), ledgers.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::Outage;

    /// Sixteen slots, of which a tag has that of its number.
    fn follow(coverage: &mut Coverage, shards: &[(u16, Range<u16>)], now_s: f64) {
        let map = shards.iter().cloned().map(|(shard, slots)| ShardSlots { shard, slots });
        let slot_of = |name: &str| name.trim_matches(|c: char| !c.is_ascii_digit()).parse::<u16>().unwrap() % 16;
        coverage.follow(map.collect(), now_s, slot_of).unwrap();
    }

    #[test]
    fn both_shards_of_a_split_are_probed_before_the_map_shows_it_and_the_pause_is_the_new_shards() {
        let mut coverage = Coverage::new(String::new());
        follow(&mut coverage, &[(0, 0..16)], 0.0);
        // The upper half is split off at 10 s and answers from 20 s on. The map shows that at 30 s.
        for second in 0..40 {
            let now_s = f64::from(second);
            if second == 30 {
                follow(&mut coverage, &[(0, 0..8), (1, 8..16)], now_s);
            }
            for sent in coverage.next_writes(now_s) {
                match (second, coverage.tags[sent.tag].slot) {
                    (10..20, 8..) => coverage.failed(sent, "moved", false),
                    (20.., 8..) => coverage.acknowledged(sent, 1, now_s),
                    _ => coverage.acknowledged(sent, 0, now_s),
                }
            }
        }
        let (shards, mut ledgers) = coverage.finish(40.0, 5_000.0);
        let counts: Vec<_> = shards.iter().map(|shard| (shard.acknowledged, shard.sent)).collect();
        assert_eq!(counts, [(30, 35), (15, 15)]);
        let pause = Outage {
            from_s: 8.0,
            lasted_ms: 12_000.0,
        };
        assert_eq!(
            (&shards[0].outages[..], &shards[1].outages[..]),
            (&[][..], &[pause][..])
        );
        assert_eq!(ledgers.len(), 4);
        assert_eq!(ledgers.iter_mut().flat_map(Ledger::take_all).count(), 45);
    }

    #[test]
    fn a_database_in_one_slot_is_followed_to_its_new_shard_also_at_the_very_end() {
        let mut coverage = Coverage::new(String::new());
        follow(&mut coverage, &[(0, 9..10)], 0.0);
        let sent = coverage.next_writes(1.0)[0];
        coverage.acknowledged(sent, 0, 1.0);
        assert!(coverage.first_writes(2.0).is_empty());
        follow(&mut coverage, &[(1, 9..10)], 2.0);
        let [sent] = coverage.first_writes(2.0)[..] else {
            panic!("one shard has had no write")
        };
        coverage.acknowledged(sent, 1, 2.0);
        let (shards, ledgers) = coverage.finish(9.0, 5_000.0);
        let found: Vec<_> = shards
            .iter()
            .map(|shard| (shard.acknowledged, shard.outages.len()))
            .collect();
        assert_eq!((found, ledgers.len()), (vec![(1, 0), (1, 1)], 1));
    }
}
