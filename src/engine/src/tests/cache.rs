//! A shard that is used as its leader and a cache-aside application would use it.

use crate::batch::Operation;
use crate::databases::Database;
use crate::{Command, Condition, Outcome, Policy, Rule, Shard, ShardConfig};

pub(crate) const EVICTING: [Policy; 2] = [Policy::Lru, Policy::S3Fifo];

pub(crate) struct Cache {
    pub(crate) shard: Shard,
    pub(crate) now_ms: u64,
}

impl Cache {
    /// One that holds so many entries with values of 100 bytes.
    pub(crate) fn new(policy: Policy, entries: u64) -> Self {
        let shard = Shard::new(ShardConfig {
            budget_bytes: entries * crate::cost(8, 100),
            policy,
            ..ShardConfig::default()
        });
        Self { shard, now_ms: 1 << 40 }
    }

    pub(crate) fn set_quota(&mut self, number: u8, quota_bytes: u64) {
        let database = Database {
            revision: 1,
            quota_bytes,
            ..Database::default()
        };
        let rule = Rule {
            database,
            shards: 1,
            is_closed: false,
        };
        self.shard.set_rule(number, rule);
    }

    /// Applies commands in one log entry, behind the removals that they need. Returns the last outcome.
    pub(crate) fn write(&mut self, database: u8, commands: &[Command<'_>]) -> Outcome {
        let shard = &mut self.shard;
        let mut victims = Vec::new();
        shard.begin(shard.current_index() + 1, self.now_ms);
        let scoped = commands.iter().map(|command| (database, command));
        if shard.may_need_room((commands.iter().map(Command::max_cost).sum(), commands.len() as u64)) {
            let fits = shard.make_quota_room(&scoped, &mut victims);
            shard.make_room(scoped, (0, 0), &mut victims);
            if let (false, true, &[command]) = (fits, victims.is_empty(), commands) {
                let session = None;
                let mut need = shard.need_of(&Operation::Command {
                    command,
                    session,
                    database,
                });
                assert!(shard.offer_room(&mut need, &mut victims));
            }
        }
        for victim in victims {
            let removal = shard.removal_of(victim);
            assert!(matches!(shard.apply(&removal), Outcome::Applied { .. }));
        }
        shard.forget_proposals();
        let outcomes: Vec<_> = shard.in_database(database, |shard| commands.iter().map(|it| shard.apply(it)).collect());
        outcomes[commands.len() - 1]
    }

    /// Stores a value of a length, with a time to live unless that is 0.
    pub(crate) fn put(&mut self, (database, key): (u8, u64), len: usize, ttl_ms: u64) -> Outcome {
        let command = Command::Put {
            key: &key.to_le_bytes(),
            value: &vec![0; len],
            expires_at_ms: if ttl_ms == 0 { 0 } else { self.now_ms + ttl_ms },
            condition: Condition::None,
        };
        self.write(database, &[command])
    }

    pub(crate) fn fill(&mut self, database: u8, keys: std::ops::Range<u64>) {
        keys.for_each(|key| _ = self.put((database, key), 100, 0));
    }

    pub(crate) fn get(&mut self, (database, key): (u8, u64)) -> bool {
        self.shard
            .in_database(database, |shard| shard.get(&key.to_le_bytes()).is_some())
    }

    /// Reads a key, and stores it if it is missing. Returns whether it was there.
    pub(crate) fn load(&mut self, name: (u8, u64), len: usize, ttl_ms: u64) -> bool {
        let is_hit = self.get(name);
        if !is_hit {
            self.put(name, len, ttl_ms);
        }
        is_hit
    }

    /// How many of some keys are there.
    pub(crate) fn kept(&mut self, database: u8, keys: std::ops::Range<u64>) -> usize {
        let count = |shard: &mut Shard| keys.filter(|key| shard.peek(&key.to_le_bytes()).is_some()).count();
        self.shard.in_database(database, count)
    }
}

/// A key below `keys` by a Zipf distribution with an exponent of about 0.75.
pub(crate) fn skewed(random: &mut u64, keys: u64) -> u64 {
    let fraction = u128::from(generation_proto::splitmix::next(random) >> 40);
    ((fraction.pow(4) * u128::from(keys)) >> 96) as u64
}
