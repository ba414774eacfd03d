//! The expiry of fields at a leader, at a follower and after a snapshot.

use generation_proto::collection::expiry::Indexed;

use crate::collection::{Collection, HASH, Scrap, element};
use crate::shard::Undo;
use crate::store::FIELDS_PER_STEP;
use crate::{ChangeKind, Command, Outcome, Part, Prior, Progress, Shard, ShardConfig, Version, Victim};

const KEY: &[u8] = b"hash";

/// A shard at time 1 with a hash whose fields have these expiries.
fn shard_with(expiries: &[Option<u64>]) -> Shard {
    let mut elements = vec![Indexed::Mark.encode()];
    for (position, expiry) in (2_u32..).zip(expiries) {
        let name = position.to_be_bytes();
        elements.push((name.to_vec(), b"value".to_vec()));
        elements.extend(expiry.map(|at_ms| Indexed::ByTime(at_ms, &name).encode()));
        elements.extend(expiry.map(|at_ms| Indexed::ByField(at_ms, &name).encode()));
    }
    elements.sort();
    let mut run = Vec::new();
    let mut shard = Shard::new(ShardConfig::default());
    for (name, value) in &elements {
        element::put(&mut run, (name, value));
    }
    shard.begin(1, 1);
    let fill = |hash: &mut Collection, scrap: &mut Scrap| hash.append(&run, scrap);
    let place = (shard.hash(KEY), KEY, None);
    let lifetime = crate::store::Lifetime::default();
    shard.store_collection(place, (Some(Collection::new(HASH)), fill), Version::new(1, 0), lifetime);
    shard
}

/// The expiries of one round of the sweep.
fn sweep(shard: &mut Shard, now_ms: u64) -> Vec<Command<'static>> {
    let mut victims = Vec::new();
    while shard.propose_expired(now_ms, 256, &mut victims) == Progress::More {}
    let expiry = |Victim { hash, version }| Command::Expire { hash, version };
    victims.into_iter().map(expiry).collect()
}

fn apply(shard: &mut Shard, now_ms: u64, command: &Command<'_>) -> Option<(ChangeKind, Prior)> {
    let mut reported = None;
    shard.begin(shard.current_index() + 1, now_ms);
    let outcome = shard.apply_notifying(command, |change| reported = Some((change.kind, change.prior)));
    assert_eq!(reported.is_some(), matches!(outcome, Outcome::Applied { .. }));
    shard.check();
    reported
}

fn fields(shard: &Shard) -> Option<(u64, bool)> {
    shard.elements_of(0, KEY).map(|hash| (hash.fields(), hash.is_marked()))
}

#[test]
fn fields_go_in_bounded_steps_whatever_the_version_and_the_mark_goes_with_the_last() {
    let mut expiries = vec![Some(5_000); FIELDS_PER_STEP as usize + 10];
    expiries.extend([Some(9_000), None]);
    let mut shard = shard_with(&expiries);
    assert_eq!(sweep(&mut shard, 4_999), []);
    let [expiry] = sweep(&mut shard, 5_000)[..] else {
        panic!("the hash is due once")
    };
    assert_eq!(apply(&mut shard, 4_999, &expiry), None, "only shard time counts");
    for (now_ms, left) in [(5_000, (12, true)), (5_000, (2, true)), (9_000, (1, false))] {
        assert_eq!(sweep(&mut shard, now_ms).len(), 1);
        let reported = apply(&mut shard, now_ms, &expiry);
        assert_eq!(
            (reported, fields(&shard)),
            (Some((ChangeKind::Edit, Prior::ExpiredFields)), Some(left))
        );
    }
    assert_eq!(shard.used_bytes(), crate::cost(KEY.len(), 2 + 2 + 4 + 5));
    (0..2).for_each(|_| assert_eq!(sweep(&mut shard, 9_000), []));
    assert!(!shard.has_expiring_fields(), "its replica may rest");
}

#[test]
fn the_key_goes_with_its_last_field_and_an_uncommitted_expiry_is_taken_back() {
    for count in [2, 500] {
        let mut shard = shard_with(&[vec![Some(5_000); count], vec![Some(9_000)]].concat());
        let before = shard.state_hash();
        for (now_ms, left) in [(5_000, Some((1, true))), (9_000, None)] {
            let expiry = sweep(&mut shard, now_ms)[0];
            let ahead = shard.begin_ahead(now_ms, Undo::default());
            shard.apply(&expiry);
            assert_eq!(fields(&shard), left);
            shard.close_ahead();
            shard.take_back(ahead);
            shard.check();
            assert_eq!(shard.state_hash(), before);
        }
        let expiry = sweep(&mut shard, 9_000)[0];
        assert_eq!(
            apply(&mut shard, 9_000, &expiry),
            Some((ChangeKind::Delete, Prior::ExpiredFields))
        );
    }
}

#[test]
fn the_sweep_finds_a_hash_after_a_snapshot_and_after_its_entry_has_moved() {
    for count in [1, 100] {
        let mut shard = shard_with(&vec![Some(5_000); count]);
        let mut restore = Shard::restore(ShardConfig::default(), shard.snapshot_begin().unwrap());
        let mut push = |entry: crate::SnapshotEntry<'_>| {
            assert!(matches!(entry.part, Some(Part { kind: HASH, .. })));
            restore.push(&[entry]).unwrap();
        };
        while shard.snapshot_slice(100, &mut push) == Progress::More {}
        let mut shard = restore.finish().unwrap();
        assert_eq!(sweep(&mut shard, 5_000).len(), 1);
        for expires_at_ms in [1 << 40, 0] {
            apply(
                &mut shard,
                2,
                &Command::Touch {
                    key: KEY,
                    expires_at_ms,
                },
            );
            assert_eq!((sweep(&mut shard, 4_000).len(), sweep(&mut shard, 5_000).len()), (0, 1));
        }
    }
}

#[test]
fn no_field_of_a_followed_database_is_removed() {
    let mut shard = shard_with(&[Some(5_000), None]);
    let expiry = sweep(&mut shard, 5_000)[0];
    shard.rules.followed = 1;
    assert_eq!(
        (sweep(&mut shard, 5_000).len(), apply(&mut shard, 5_000, &expiry)),
        (0, None)
    );
}

#[test]
fn a_large_hash_loses_fields_in_every_tick_however_long_a_round_takes() {
    let mut expiries = vec![Some(5_000); 2 * FIELDS_PER_STEP as usize + 10];
    expiries.push(None);
    let mut shard = shard_with(&expiries);
    shard.begin(2, 1);
    for key in 0..3_000_u32 {
        let key = &key.to_be_bytes();
        let condition = crate::Condition::None;
        shard.apply(&Command::Put {
            key,
            value: &[7; 50],
            expires_at_ms: 5_000,
            condition,
        });
    }
    for now_ms in [5_000, 5_100, 5_200] {
        let mut victims = Vec::new();
        assert_eq!(shard.propose_expired(now_ms, 256, &mut victims), Progress::More);
        assert!(victims.len() > 200, "keys expire meanwhile");
        shard.begin(shard.current_index() + 1, now_ms);
        for Victim { hash, version } in victims {
            shard.apply(&Command::Expire { hash, version });
        }
    }
    assert_eq!(fields(&shard), Some((1, false)));
}
