//! A request under an idempotency key, whose claim and receipt are in two shards that fail at different times.

use generation_proto::Idempotency;

use super::*;
use crate::session::keys::Claim;
use crate::session::{KEY_SESSIONS, KeyShare};

const MINUTE_S: u64 = 60;

/// The places of the shards.
const CLAIMS: usize = 0;
const RECEIPTS: usize = 1;

const SHARE: KeyShare = KeyShare {
    owner: 1,
    limit_kib: 64,
    claimed_at_s: Idempotency::CLAIMED_NOW,
};

struct Shards {
    machines: [Machine; 2],
    wall_ms: u64,
}

impl Shards {
    /// Each has its own offset from the wall clock.
    fn new() -> Self {
        Self {
            machines: [3_600_000, -3_600_000].map(|offset_ms| machine().with_clock_offset(offset_ms)),
            wall_ms: 1_800_000_000_000,
        }
    }

    fn now_ms(&self, shard: usize) -> u64 {
        self.wall_ms.saturating_add_signed(self.machines[shard].clock_offset_ms)
    }

    fn apply(&mut self, shard: usize, operation: Operation<'_>) -> Reply {
        let now_ms = self.now_ms(shard);
        let machine = &mut self.machines[shard];
        apply(machine, machine.log_index() + 1, now_ms, &[operation]).remove(0)
    }

    /// Lets time pass in which only some shards have a leader. Returns the number of entries that those have logged.
    fn pass(&mut self, seconds: u64, led: &[usize]) -> usize {
        let mut entries = 0;
        for _ in 0..seconds {
            self.wall_ms += 1_000;
            for &shard in led {
                if self.machines[shard].sessions().are_keys_due(self.now_ms(shard)) {
                    self.apply(shard, Operation::ExpireKeys);
                    entries += 1;
                }
            }
        }
        entries
    }

    fn claim(&mut self) -> u32 {
        let claim = Claim {
            key: 7,
            request: 1,
            share: SHARE,
        };
        match self.apply(CLAIMS, Operation::ClaimKey(claim)) {
            Reply::KeyClaimed(at_s) => at_s,
            other => panic!("{other:?}"),
        }
    }

    /// Claims the key and increments a counter. Returns the value in the reply, unless the outcome is unknown.
    fn attempt(&mut self, key: u128) -> Option<i64> {
        let claimed_at_s = self.claim();
        let write = SessionWrite {
            session: u128::from(KEY_SESSIONS) << 96 | key,
            seq: 1,
            first_unacked: 1,
            share: Some(KeyShare { claimed_at_s, ..SHARE }),
        };
        let increment = Operation::Command {
            command: Command::Incr { key: b"n", delta: 1 },
            database: 0,
            session: Some(write),
        };
        match self.apply(RECEIPTS, increment) {
            Reply::Receipt(receipt) => match *receipt {
                Receipt::Outcome {
                    outcome: Outcome::Counter { value, .. },
                    ..
                } => Some(value),
                other => panic!("{other:?}"),
            },
            Reply::ReceiptLost => {
                assert_eq!(self.machines[RECEIPTS].standing(&write), Standing::Decided);
                None
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_write_never_runs_twice_after_an_outage_of_any_length() {
    for seconds in (590..610).chain([11 * MINUTE_S, 24 * 60 * MINUTE_S]) {
        for led in [&[][..], &[CLAIMS], &[RECEIPTS]] {
            let mut shards = Shards::new();
            assert_eq!(shards.attempt(1), Some(1));
            shards.pass(seconds, led);
            let repeated = shards.attempt(1);
            let is_receipt_kept = shards.machines[RECEIPTS].sessions().keys().len() == 1;
            let is_expected = match repeated {
                Some(value) => value == 1 && is_receipt_kept,
                None => led == [RECEIPTS] && seconds >= 10 * MINUTE_S,
            };
            assert!(is_expected, "{repeated:?} after {seconds} s with {led:?}");
        }
    }
}

#[test]
fn a_write_that_an_outage_of_its_shard_has_held_up_runs_after_it() {
    for has_had_keys in [false, true] {
        let mut shards = Shards::new();
        if has_had_keys {
            shards.attempt(2);
        }
        for _ in 0..60 {
            shards.claim();
            shards.pass(MINUTE_S, &[CLAIMS]);
        }
        let expected = Some(1 + i64::from(has_had_keys));
        assert_eq!([shards.attempt(1), shards.attempt(1)], [expected; 2]);
    }
}

#[test]
fn without_an_outage_a_key_lasts_its_retention_and_then_costs_no_entry() {
    let mut shards = Shards::new();
    shards.attempt(1);
    shards.pass(10 * MINUTE_S - 1, &[CLAIMS, RECEIPTS]);
    assert_eq!(shards.attempt(1), Some(1));
    assert!(shards.pass(10 * MINUTE_S + 2, &[CLAIMS, RECEIPTS]) <= 2 * 17);
    assert_eq!(shards.pass(60 * MINUTE_S, &[CLAIMS, RECEIPTS]), 0);
    assert_eq!(shards.attempt(1), Some(2));
}
