//! The work and the memory that a split takes, whatever the shard holds.

use super::*;
use crate::Unit;
use crate::collection::LIST;

/// The most that a step may move.
const STEP_BYTES: u64 = 3 << 20;

/// Each side may have a chunk that is partly used, and free blocks for another.
const SPARE_BYTES: u64 = 6 << 20;

fn key(number: u32) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

fn write(machine: &mut Machine, database: u8, numbers: std::ops::Range<u32>, len: usize) {
    let value = vec![7; len];
    let keys = Vec::from_iter(numbers.map(key));
    for keys in keys.chunks(((1 << 20) / len).min(1_000)) {
        let operations = keys.iter().map(|key| Operation::Command {
            command: Command::Put {
                key,
                value: &value,
                expires_at_ms: 0,
                condition: Condition::None,
            },
            session: None,
            database,
        });
        apply(machine, &Vec::from_iter(operations));
    }
}

/// Adds lists, of which some are packed and the others are trees.
fn add_lists(machine: &mut Machine, count: u32) {
    for number in 0..count {
        machine.open_entry(1);
        let shard = machine.shard_mut();
        let name = format!("list-{number}");
        let elements = vec![(&[][..], &[9; 100][..]); 1 + number as usize % 2 * 300];
        let mut unit = Unit::default();
        unit.begin(shard);
        let mut key = unit.open(shard, (0, name.as_bytes()), false);
        unit.splice(shard, (&mut key, LIST), &(0..0), &elements).unwrap();
        unit.close(shard, &mut key);
        machine.close_entry();
        machine.commit_entry();
    }
}

/// A shard with `count` short strings, and with long strings, collections and an ordered database beside them.
fn mixed(policy: Policy, count: u32, len: usize) -> Machine {
    let config = ShardConfig {
        policy,
        budget_bytes: 1 << 30,
        ..ShardConfig::default()
    };
    let mut machine = Machine::new(config, SessionLimits::default(), 1);
    apply(&mut machine, &[Operation::SetDatabase(1, rule(1, 1))]);
    write(&mut machine, 0, 0..count, len);
    write(&mut machine, 1, 0..count / 10, len);
    write(&mut machine, 2, 0..40, 50_000);
    write(&mut machine, 3, 0..400, 7_000);
    add_lists(&mut machine, 40);
    machine
}

/// Takes steps until they are done, and reads and writes between them. Requires each to move little, and the memory to stay the same.
fn step_while_serving(machine: &mut Machine, len: usize, step: impl Fn(&mut Shard) -> Progress) {
    let resident_bytes = machine.shard().stats().resident_bytes;
    for number in 0.. {
        write(machine, 0, number..number + 1, len);
        let shard = machine.shard_mut();
        assert!(shard.get(&key(number * 7 % 1_000)).is_some());
        let before = shard.prepared_bytes().unwrap_or(0);
        let progress = step(shard);
        let moved_bytes = shard.prepared_bytes().unwrap_or(0).abs_diff(before);
        assert!(moved_bytes < STEP_BYTES, "a step has moved {moved_bytes} bytes");
        let grown_bytes = shard.stats().resident_bytes.saturating_sub(resident_bytes);
        assert!(
            grown_bytes < SPARE_BYTES,
            "{grown_bytes} bytes more than {resident_bytes}"
        );
        if progress == Progress::Done {
            return;
        }
    }
}

#[test]
fn a_child_is_prepared_in_short_steps_and_in_place_and_its_division_is_short() {
    for (policy, len) in [(Policy::S3Fifo, 300), (Policy::NoEvict, 10)] {
        let mut machine = mixed(policy, 150_000, len);
        let before = machine.shard().stats();
        step_while_serving(&mut machine, len, |shard| shard.prepare_child(UPPER));
        let prepared_bytes = machine.shard().prepared_bytes().unwrap();
        let index_bytes = machine.shard().stats().index_bytes;
        assert!(index_bytes < before.index_bytes * 5 / 4, "{index_bytes} of {before:?}");

        let division = division(1, LOWER, UPPER);
        let steps = (1..=4).find(|_| machine.advance_division(&division) == Progress::Done);
        assert!(steps.is_some(), "the division takes more than four steps");
        apply(&mut machine, &[Operation::Split(Split::Divide(division))]);
        let child = machine.take_child().unwrap();
        let [kept, given] = [&machine, &*child].map(|machine| machine.shard().stats());
        assert!(given.used_bytes < prepared_bytes * 21 / 20);
        assert_eq!(kept.records + given.records, before.records);
        assert_eq!(kept.used_bytes + given.used_bytes, before.used_bytes);
        assert!(kept.resident_bytes + given.resident_bytes < before.resident_bytes + SPARE_BYTES);
        machine.check();
        child.check();
    }
}

#[test]
fn a_child_is_abandoned_in_short_steps_and_in_place() {
    let mut machine = mixed(Policy::Lru, 100_000, 300);
    let before = machine.shard().stats();
    prepare(&mut machine);
    step_while_serving(&mut machine, 300, Shard::abandon_child);
    assert_eq!(machine.shard().prepared_bytes(), None);
    assert_eq!(machine.shard().stats().records, before.records);
    machine.check();
}

#[test]
fn the_steps_outpace_reads_that_reorder_more_entries_than_an_idle_step_visits() {
    let mut machine = mixed(Policy::Lru, 50_000, 10);
    let shard = machine.shard_mut();
    let mut numbers = (0..50_000).cycle();
    let steps = (0..200).find(|_| {
        for number in numbers.by_ref().take(5_000) {
            shard.get(&key(number));
        }
        shard.prepare_child(UPPER) == Progress::Done
    });
    assert!(steps.is_some());
}

#[test]
fn the_steps_wait_for_a_snapshot_that_has_to_copy_what_they_move() {
    let mut machine = mixed(Policy::Lru, 50_000, 300);
    let head = begin_snapshot(&mut machine);
    for _ in 0..200 {
        assert_eq!(machine.shard_mut().prepare_child(UPPER), Progress::More);
    }
    assert!(machine.shard().stats().snapshot_bytes < STEP_BYTES);
    let shard = machine.shard_mut();
    let mut saved = 0;
    while shard.snapshot_slice(500, |entry| saved += u64::from(entry.database == 1)) == Progress::More {}
    assert_eq!((saved, head.records), (5_000, shard.stats().records));
    prepare(&mut machine);
}
