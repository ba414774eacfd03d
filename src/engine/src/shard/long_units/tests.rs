//! Tests that counts and listings see the state before an open long unit.

use std::collections::BTreeMap;

use crate::atomic::{EffectsWriter, Scope, Stage};
use crate::collection::LIST;
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::snapshot_file::payload::{encode_entry, encode_state};
use crate::snapshot_file::{ChunkKind, Contents, Encoder, ReadFault, Reader, SnapshotHeader};
use crate::{Command, Condition, LongLoader, Progress, Shard, ShardConfig, Unit};

const SCOPE: Scope = Scope { slot: 0, databases: 1 };

/// Values by key. A collection is represented by its encoded elements.
type Values = BTreeMap<Vec<u8>, Vec<u8>>;

/// Creates a machine with a large list, a long string, and two short strings of which one has an expiry.
fn machine() -> Machine {
    let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 2);
    machine.open_entry(1_000);
    let mut unit = Unit::default();
    let shard = machine.shard_mut();
    for (key, len, expires_at_ms) in [("long", 3 << 20, 0), ("again", 1, 9_000), ("other", 1, 0)] {
        shard.apply(&Command::Put {
            key: key.as_bytes(),
            value: &vec![7; len],
            expires_at_ms,
            condition: Condition::None,
        });
    }
    unit.begin(shard);
    push(&mut unit, shard, "list", 3_000);
    machine.close_entry();
    machine.commit_entry();
    machine
}

fn push(unit: &mut Unit, shard: &mut Shard, key: &str, count: usize) {
    let mut key = unit.open(shard, (0, key.as_bytes()), false);
    let elements = vec![(&[][..], &[9; 100][..]); count];
    unit.splice(shard, (&mut key, LIST), &(0..0), &elements).unwrap();
    unit.close(shard, &mut key);
}

/// Leaves a unit open that has edited, removed, created and recreated keys, in a part for each.
fn open_unit(machine: &mut Machine) {
    let mut unit = Unit::default();
    let steps = [
        ("list", 5),
        ("long", 0),
        ("again", 0),
        ("new", 1),
        ("again", 2),
        ("more", 1),
    ];
    for (place, (key, count)) in steps.into_iter().enumerate() {
        machine.open_entry(1_000);
        let shard = machine.shard_mut();
        let mut effects = EffectsWriter::default();
        let stage = if place == 0 {
            unit.begin(shard);
            Stage::First(SCOPE)
        } else {
            unit.resume(shard);
            Stage::Part(SCOPE)
        };
        if count == 0 {
            let mut key = unit.open(shard, (0, key.as_bytes()), false);
            unit.remove(shard, &mut key).unwrap();
            unit.close(shard, &mut key);
        } else {
            push(&mut unit, shard, key, count);
        }
        unit.encode_part(shard, &mut effects);
        unit.keep_part(shard, SCOPE, &effects.finish(stage, shard.current_index() - 1, None));
        machine.close_entry();
        machine.commit_entry();
    }
}

/// Takes a snapshot, and returns it as short chunks.
fn chunks(machine: &mut Machine) -> Vec<Vec<u8>> {
    let header = SnapshotHeader {
        cluster: 1,
        shard: 0,
        epoch: 1,
        last_log_id: None,
        membership: Vec::new(),
    };
    let mut chunks = vec![Vec::new()];
    let mut encoder = Encoder::begin(1, &header, &mut chunks[0]).unwrap();
    let mut add = |kind, write: &mut dyn FnMut(&mut Vec<u8>) -> Progress| {
        let mut progress = Progress::More;
        while progress == Progress::More {
            let mut chunk = Vec::new();
            encoder.chunk(kind, &mut chunk, |out| progress = write(out)).unwrap();
            chunks.push(chunk);
        }
    };
    let entries = machine.shard_mut().snapshot_begin().unwrap();
    add(ChunkKind::State, &mut |out| {
        encode_state(&entries, &machine.head(), out);
        Progress::Done
    });
    if let Some(mut image) = machine.shard().long_image() {
        add(ChunkKind::Long, &mut |out| image.slice(1_000, out));
    }
    add(ChunkKind::Entries, &mut |out| {
        machine.shard_mut().snapshot_slice(1, |entry| encode_entry(&entry, out))
    });
    let mut footer = Vec::new();
    encoder.finish(0, &mut footer);
    chunks.push(footer);
    chunks
}

fn values(mut reader: Reader, chunks: &[Vec<u8>]) -> Result<Values, ReadFault> {
    let mut values = Values::new();
    for chunk in chunks {
        if let Contents::Entries(entries) = reader.chunk(chunk)? {
            for entry in entries {
                values.entry(entry.key.into()).or_default().extend(entry.value);
            }
        }
    }
    assert!(reader.decoder().summary().is_some());
    Ok(values)
}

#[test]
fn a_snapshot_within_a_unit_is_read_as_the_state_before_it() {
    let mut machine = machine();
    let before = values(Reader::settled(), &chunks(&mut machine)).unwrap();
    open_unit(&mut machine);
    let within = chunks(&mut machine);
    assert!(values(Reader::settled(), &within).unwrap() == before);
    let exact = values(Reader::exact(), &within).unwrap();
    assert!(
        exact
            .keys()
            .eq(["again", "list", "more", "new", "other"].map(str::as_bytes))
    );
}

#[test]
fn counts_leave_out_a_unit_that_is_open_loaded_or_half_aborted() {
    let mut machine = machine();
    let before = machine.shard().key_counts()[0];
    open_unit(&mut machine);
    let shard = machine.shard_mut();
    assert_ne!(shard.key_counts()[0], before);
    while shard.long_since().is_some() {
        assert_eq!(shard.settled_count(0), before);
        let mut loader = LongLoader::default();
        let mut slice = Vec::new();
        assert_eq!(shard.long_image().unwrap().slice(64 << 20, &mut slice), Progress::Done);
        loader.push(&slice).unwrap();
        shard.load_long(loader).unwrap();
        assert_eq!(shard.settled_count(0), before);
        shard.abort_part();
    }
    assert_eq!(shard.key_counts()[0], before);
}

#[test]
fn keys_are_read_as_before_a_unit_which_stays_as_it_is() {
    let mut machine = machine();
    let versions = |shard: &mut Shard| {
        ["list", "long", "again", "new", "other"].map(|key| shard.peek(key.as_bytes()).map(|entry| entry.version))
    };
    let before = versions(machine.shard_mut());
    open_unit(&mut machine);
    let hash = machine.state_hash();
    assert_eq!(machine.shard_mut().before_long(|_, _| true, versions), before);
    let count = machine.shard().settled_count(0);
    let is_new = |_, key: &[u8]| key == b"new";
    assert_eq!(
        machine.shard_mut().before_long(is_new, |shard| shard.settled_count(0)),
        count
    );
    assert_eq!(machine.state_hash(), hash);
    machine.shard().check();
}

generation_mutants::planted! {
    a_snapshot_within_a_unit_is_read_as_the_state_before_it: UnitRestored,
    counts_leave_out_a_unit_that_is_open_loaded_or_half_aborted: UnitCounted,
    keys_are_read_as_before_a_unit_which_stays_as_it_is: UnitReadInOutage,
}
