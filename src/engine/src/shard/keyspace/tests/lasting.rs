//! Pinned collections without an expiry, at a leader and at a follower that applies its effects.

use generation_proto::txn::{Action, ExpireIf, Expiry, Step};

use super::{apply, config, copy, evict_all, pin};
use crate::atomic::{Bounds, EffectsWriter, Stage, StepContext};
use crate::collection::STREAM;
use crate::databases::{Database, Retention, Rule};
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::{Admission, Claim, Command, Misfit, Outcome, Policy, Shard, Unit};

const BUDGET: u64 = 100_000;
const KEY: &[u8] = b"jobs";

struct Replicas {
    leader: Machine,
    follower: Shard,
}

impl Replicas {
    fn new(policy: Policy, retention: Retention, quota_bytes: u64) -> Self {
        let database = Database {
            retention,
            quota_bytes,
            revision: 1,
            ..Database::default()
        };
        let rule = Rule {
            database,
            shards: 1,
            is_closed: false,
        };
        let mut replicas = Self {
            leader: Machine::new(config(policy, BUDGET), SessionLimits::default(), 1),
            follower: Shard::new(config(policy, BUDGET)),
        };
        for shard in replicas.both() {
            shard.set_rule(0, rule);
        }
        replicas
    }

    fn both(&mut self) -> [&mut Shard; 2] {
        [self.leader.shard_mut(), &mut self.follower]
    }

    fn run(&mut self, claim: Claim, work: impl FnOnce(&mut Unit, &mut Shard)) -> Result<(), Misfit> {
        self.leader.open_entry(1);
        let index = self.leader.executed_index();
        let leader = self.leader.shard_mut();
        let mut unit = Unit::default();
        let mut effects = EffectsWriter::default();
        unit.begin(leader);
        work(&mut unit, leader);
        let admission = Admission {
            borrow_above_bytes: u64::MAX,
            claim,
            max_bytes: usize::MAX,
        };
        let kept = unit.keep(leader, &mut effects, admission, None);
        if kept.is_err() {
            unit.discard(leader);
        }
        self.leader.close_entry();
        self.leader.commit_entry();
        self.follower.begin(index, 1);
        self.follower
            .apply_effects(&effects.finish(Stage::Whole, index - 1, None), None);
        assert_eq!(self.leader.shard().state_hash(), self.follower.state_hash());
        for shard in self.both() {
            shard.check();
        }
        kept
    }

    /// Adds a job of this length unless that is 0, and pins the stream if `pins`.
    fn add(&mut self, claim: Claim, len: usize, pins: bool) -> Result<(), Misfit> {
        self.run(claim, |unit, shard| {
            let mut key = unit.open(shard, (0, KEY), false);
            let name = shard.current_index().to_be_bytes();
            if len > 0 {
                let end = u64::MAX..u64::MAX;
                let job = vec![7; len];
                unit.splice(shard, (&mut key, STREAM), &end, &[(&name, &job)]).unwrap();
            }
            if pins {
                unit.pin(shard, &mut key).unwrap();
            }
            unit.close(shard, &mut key);
        })
    }

    fn step(&mut self, action: Action<'_>) {
        let database = 0;
        let bounds = Bounds::NONE;
        let kept = self.run(Claim::None, |unit, shard| {
            let result = unit.step(shard, StepContext { database, bounds }, &Step::new(KEY, action), |_| ());
            result.unwrap().unwrap();
        });
        kept.unwrap();
    }

    /// Returns how many jobs of 1,000 bytes were added before one was refused.
    fn fill(&mut self, pins: bool) -> usize {
        (0..1_000)
            .take_while(|_| self.add(Claim::None, 1_000, pins).is_ok())
            .count()
    }
}

#[test]
fn a_pinned_stream_outlives_evictions_and_snapshots_and_leaves_room_for_locks() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let mut replicas = Replicas::new(policy, Retention::Default, 0);
        assert!((20..25).contains(&replicas.fill(true)));
        assert_eq!(replicas.add(Claim::None, 1_000, false), Err(Misfit::Pins));
        for shard in replicas.both() {
            let mut copied = copy(shard, |_| ());
            evict_all(&mut copied);
            copied.check();
            assert!(copied.is_pinned(KEY) && copied.fixed() == (shard.used_bytes(), 1));
            assert_ne!(pin(&mut copied, b"lock", &[0; 8_000], 9), Outcome::OutOfMemory);
        }
    }
}

#[test]
fn a_stream_above_the_share_can_be_pinned_and_drained_but_gets_no_job() {
    for quota_bytes in [0, BUDGET / 2] {
        let mut replicas = Replicas::new(Policy::Lru, Retention::Default, quota_bytes);
        assert!(replicas.fill(false) > 40);
        assert_eq!(replicas.add(Claim::None, 0, true), Ok(()));
        assert!(replicas.add(Claim::None, 10, true).is_err());
        assert_eq!(replicas.add(Claim::Taking, 1_000, false), Ok(()));
        assert!(replicas.both().iter().all(|shard| shard.is_pinned(KEY)));
    }
}

#[test]
fn no_share_limits_a_stream_that_would_not_be_evicted() {
    for (policy, retention) in [
        (Policy::NoEvict, Retention::Default),
        (Policy::Lru, Retention::Volatile),
    ] {
        let mut replicas = Replicas::new(policy, retention, 0);
        assert!(replicas.fill(true) > 80);
        assert_eq!(
            replicas.follower.all_unevictable_bytes(),
            replicas.follower.used_bytes()
        );
    }
}

#[test]
fn a_collection_keeps_its_pin_without_an_expiry_and_a_string_does_not() {
    let mut replicas = Replicas::new(Policy::Lru, Retention::Default, 0);
    replicas.add(Claim::None, 10, true).unwrap();
    for (expiry, pins) in [(Expiry::After(1_000), (1, 0)), (Expiry::Never, (0, 1))] {
        let only = ExpireIf::Always;
        replicas.step(Action::Expire { expiry, only });
        assert!(
            replicas
                .both()
                .iter()
                .all(|shard| (shard.pinned().1, shard.lasting_pins().1) == pins)
        );
    }
    let mut copied = copy(&mut replicas.follower, |_| ());
    let key = KEY;
    let expires_at_ms = 0;
    apply(&mut copied, &Command::Touch { key, expires_at_ms });
    assert!(copied.is_pinned(KEY));
    let value = &b"text"[..];
    let expiry = Expiry::Keep;
    let pin = false;
    replicas.step(Action::Put { value, expiry, pin });
    replicas.add(Claim::None, 0, true).unwrap();
    assert!(
        replicas
            .both()
            .iter()
            .all(|shard| !shard.is_pinned(KEY) && shard.lasting_pins() == (0, 0))
    );
}
