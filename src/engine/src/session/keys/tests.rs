use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const IDLE_MS: u64 = 10_000;

const fn at(now_ms: u64) -> Retention {
    Retention {
        now_ms,
        idle_ms: IDLE_MS,
    }
}

const fn share(owner: u32) -> KeyShare {
    KeyShare {
        owner,
        limit_kib: 256,
        claimed_at_s: 0,
    }
}

/// Spread like a hash.
const fn hashed(key: u64) -> u128 {
    (key as u128).wrapping_mul(0x9e37_79b9_7f4a_7c15_d1b5_4a32_d192_ed03)
}

fn claim(table: &mut KeyTable, now_ms: u64, owner: u32, key: u64, request: u64) -> Claimed {
    let key = hashed(key);
    let share = share(owner);
    table.claim(at(now_ms), &Claim { key, request, share }, now_ms)
}

const fn write(key: u64) -> SessionWrite {
    SessionWrite {
        session: hashed(key),
        seq: 1,
        first_unacked: 1,
        share: None,
    }
}

/// Every kind of receipt, in turn.
fn receipt(number: u64) -> Receipt {
    let index = number + 1;
    let version = Version::new(number + 1, 3);
    let outcome = match number % 5 {
        0 => Outcome::Applied { version },
        1 => Outcome::Counter { version, value: -7 },
        2 => Outcome::NotFound,
        3 => Outcome::ConditionFailed { current: 5.into() },
        _ => return answer(index, number as usize % 50),
    };
    Receipt::Outcome { index, outcome }
}

fn answer(index: u64, len: usize) -> Receipt {
    Receipt::Answer {
        index,
        time_ms: 99,
        answer: Answer::of_procedure(Version::ABSENT, 1, None, Some(&vec![7; len])),
    }
}

fn image(table: &mut KeyTable) -> Vec<u8> {
    let mut image = Vec::new();
    table.image_begin();
    while table.image_slice(100, &mut image) == Progress::More {}
    image
}

#[test]
fn a_key_stands_for_one_request_until_it_has_been_idle() {
    let table = &mut KeyTable::default();
    assert_eq!(claim(table, 0, 1, 1, 100), Claimed::Granted);
    assert_eq!(claim(table, 1, 1, 1, 101), Claimed::Taken);
    assert_eq!(claim(table, IDLE_MS, 1, 1, 100), Claimed::Renewed(0));
    table.expire(at(2 * IDLE_MS));
    assert_eq!(claim(table, 2 * IDLE_MS, 1, 1, 101), Claimed::Taken);
    let later = 2 * IDLE_MS + ACTIVITY_STEP_MS;
    assert_eq!(claim(table, later, 1, 1, 101), Claimed::Granted);
    table.check();
    table.expire(at(4 * IDLE_MS));
    assert_eq!((table.len(), table.used_bytes(), table.digest()), (0, 0, 0));
}

#[test]
fn a_steady_rate_goes_on_for_ever_also_when_serial_numbers_wrap() {
    let table = &mut KeyTable::default();
    let start = 0_u32.wrapping_sub(4 * CHUNK_RECORDS as u32);
    (table.queue.front, table.queue.back) = (start, start);
    // 80 % of the room, for ten times the retention, without a sweep.
    for key in 0..33_000 {
        assert_eq!(claim(table, key * 3, 1, key, 0), Claimed::Granted, "{key}");
    }
    table.check();
    assert!(table.queue.chunks.len() <= table.len() / CHUNK_RECORDS + 2);
}

#[test]
fn an_owner_that_takes_all_it_can_leaves_room_and_then_shares_evenly() {
    let table = &mut KeyTable::default();
    let mut keys = 0..;
    let mut next = |table: &mut KeyTable, now_ms, owner| claim(table, now_ms, owner, keys.next().unwrap(), 0);
    while next(table, 0, 1) == Claimed::Granted {}
    assert_eq!(table.used_bytes(), share(1).limit_bytes() / 8 * 7);
    assert_eq!(
        claim(table, 0, 1, 0, 0),
        Claimed::Renewed(0),
        "a repetition needs no room"
    );
    assert!(table.has_room(at(0), share(1), None), "what is claimed can be executed");
    assert!((0..500).all(|_| next(table, 0, 2) == Claimed::Granted));
    for now_ms in 0..3 * IDLE_MS {
        next(table, now_ms, 1);
        next(table, now_ms, 2);
    }
    let first = table.owners[&1];
    let second = table.owners[&2];
    assert!(first.abs_diff(second) < first / 10, "{first} and {second}");
    assert_eq!(next(table, 3 * IDLE_MS, 3), Claimed::Granted);
}

#[test]
fn an_answer_is_kept_whole_while_it_leaves_half_of_the_free_room() {
    let table = &mut KeyTable::default();
    let long = answer(1, 100 << 10);
    for (key, is_whole) in [(1, true), (2, false)] {
        table.keep(at(0), &write(key), share(1), &long);
        assert_eq!(table.replay(at(0), &write(key)).unwrap() == long, is_whole);
    }
}

#[test]
fn a_damaged_image_is_refused() {
    let table = &mut KeyTable::default();
    table.keep(at(0), &write(1), share(1), &answer(1, 9));
    let mut bytes = image(table);
    assert!((1..bytes.len()).all(|len| KeyTable::default().load(&bytes[..len]).is_err()));
    let offset = bytes.len();
    assert_eq!(
        KeyTable::default().load(&bytes.repeat(2)),
        Err(KeyImageError { offset })
    );
    bytes[16] = CLOCK + 1;
    assert!(KeyTable::default().load(&bytes).is_err());
}

/// Snapshots outlive releases.
#[test]
fn the_image_is_frozen() {
    let table = &mut KeyTable::default();
    let key = 0x0c0b_0a09_0807_0605_0403_0201;
    let share = share(13);
    table.claim(
        at(2048),
        &Claim {
            key,
            request: 14,
            share,
        },
        2048,
    );
    let fields: [&[u8]; 3] = [
        &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 0, 0, 0],
        &[9, 2, 0, 0, 0, 0, 0, 0, 14],
        &[0; 15],
    ];
    assert_eq!(image(table), fields.concat());
}

#[test]
fn the_clock_is_part_of_images_and_copies_and_is_taken_back() {
    let table = &mut KeyTable::default();
    table.read_clock(7, IDLE_MS, false);
    assert_eq!((table.digest(), image(table)), (0, Vec::new()));
    table.read_clock(1_000, IDLE_MS, true);
    table.read_clock(9_000, IDLE_MS, false);
    let bytes = image(table);
    assert_eq!(
        bytes,
        [9_000_u64, 6_750, 10, 2_250, 9_000].map(u64::to_le_bytes).concat()
    );
    let mut loaded = KeyTable::default();
    loaded.load(&bytes).unwrap();
    assert!(loaded.load(&bytes).is_err());
    assert_eq!([loaded.digest(), table.duplicate().digest()], [table.digest(); 2]);

    table.record();
    table.read_clock(9_001, IDLE_MS, false);
    assert_ne!(table.digest(), loaded.digest());
    let mut undo = table.take_undo();
    table.take_back(&mut undo);
    assert_eq!(table.digest(), loaded.digest());
}

/// Repeats a write, or executes it.
fn attempt(table: &mut KeyTable, now_ms: u64, key: u64, fresh: &Receipt) -> Receipt {
    table.replay(at(now_ms), &write(key)).unwrap_or_else(|| {
        assert!(table.has_room(at(now_ms), share(key as u32 % 3), None));
        table.keep(at(now_ms), &write(key), share(key as u32 % 3), fresh);
        fresh.clone()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The table agrees with a map, and a replica loaded from an image that was written meanwhile follows it exactly.
    #[test]
    fn receipts_last_exactly_their_retention_on_every_replica(
        steps in vec((0..400_u64, 0..60_u64, any::<bool>()), 1..1500),
        image_at in any::<proptest::sample::Index>(),
    ) {
        let mut table = KeyTable::default();
        let mut model = BTreeMap::new();
        let mut now_ms = 0;
        let image_at = image_at.index(steps.len());
        let mut slices = Vec::new();
        let mut log = Vec::new();
        for (number, (key, pause_ms, sweeps)) in steps.into_iter().enumerate() {
            if number == image_at {
                table.image_begin();
                log.clear();
            }
            now_ms += pause_ms;
            let fresh = receipt(number as u64);
            let known = model.remove(&key).filter(|(used_ms, _)| (used_ms | 1023) + IDLE_MS > now_ms);
            let expected = known.map_or(fresh.clone(), |(_, receipt)| receipt);
            prop_assert_eq!(&attempt(&mut table, now_ms, key, &fresh), &expected);
            model.insert(key, (now_ms, expected));
            if sweeps {
                table.expire(at(now_ms));
                let _: Progress = table.image_slice(1, &mut slices);
            }
            log.push((now_ms, key, fresh, sweeps));
        }
        table.check();
        let _: Progress = table.image_slice(usize::MAX, &mut slices);
        let mut replica = KeyTable::default();
        replica.load(&slices).unwrap();
        for (now_ms, key, fresh, sweeps) in log {
            attempt(&mut replica, now_ms, key, &fresh);
            if sweeps {
                replica.expire(at(now_ms));
            }
        }
        prop_assert_eq!(replica.digest(), table.digest());
        prop_assert_eq!(image(&mut replica), image(&mut table));
    }
}
