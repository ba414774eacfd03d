//! Edits, copies and deletions of lists through the overlay, the log and snapshots, beside a model. Bytes choose them, so that a property
//! test and a fuzz target share this file.

use std::collections::BTreeMap;

use super::engine::atomic::{Atomic, EffectsWriter, Request};
use super::engine::batch::{Batch, BatchWriter, Operation};
use super::engine::collection::LIST;
use super::engine::machine::Machine;
use super::engine::session::SessionLimits;
use super::engine::{Held, Overlay, Progress, Restore, Shard, ShardConfig};

const KEYS: u8 = 3;

type Model = BTreeMap<u8, Vec<Vec<u8>>>;

/// Panics unless the replicas agree with the model, and a damaged last entry and a damaged snapshot are refused or harmless.
pub(crate) fn exercise(data: &[u8]) {
    let Some((damage, steps)) = data.split_first_chunk::<3>() else {
        return;
    };
    let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
    let mut model = Model::new();
    let mut image: Option<(Restore, u128)> = None;
    for (index, job) in (1..).zip(steps.chunks(16).take(40)) {
        let entry = run(machine.shard_mut(), job, &mut model);
        let batch = Batch::parse(&entry).expect("what we write can be read");
        machine.apply(index, &batch, |_, _| ());
        machine.check();
        assert_eq!(contents(machine.shard_mut()), model);

        // A snapshot is always under way, and sees nothing of the entries after its beginning.
        let shard = machine.shard_mut();
        let (mut restore, hash) = image.take().unwrap_or_else(|| {
            let head = shard.snapshot_begin().expect("none is under way");
            (Shard::restore(ShardConfig::default(), head), shard.state_hash())
        });
        match shard.snapshot_slice(1, |entry| restore.push(&[entry]).expect("a sound part")) {
            Progress::More => image = Some((restore, hash)),
            Progress::Done => assert_eq!(restore.finish().expect("a whole snapshot").state_hash(), hash),
        }
    }
    while machine.shard_mut().snapshot_slice(1_000, |_| ()) == Progress::More {}
    restore_damaged(machine.shard_mut(), *damage);
    let entry = damaged(
        &run(machine.shard_mut(), &steps[..steps.len().min(16)], &mut model),
        *damage,
    );
    if let Ok(batch) = Batch::parse(&entry) {
        machine.apply(machine.log_index() + 1, &batch, |_, _| ());
        machine.check();
    }
}

/// The log entry of a job of up to four steps.
fn run(shard: &mut Shard, job: &[u8], model: &mut Model) -> Vec<u8> {
    let (mut overlay, mut effects, mut draft) = (Overlay::new(shard, 1), EffectsWriter::default(), model.clone());
    for step in job.chunks_exact(4) {
        let (name, other) = (step[0] % KEYS, step[1] % KEYS);
        let key = overlay.open(shard, 0, &[name], false);
        match step[0] / KEYS % 8 {
            0 => {
                overlay.remove(shard, &key);
                draft.remove(&name);
            }
            1 | 2 if name != other && draft.contains_key(&name) => {
                let (to, is_move) = (overlay.open(shard, 0, &[other], false), step[2] & 1 == 1);
                overlay.copy(shard, &key, &to, is_move);
                draft.insert(other, draft[&name].clone());
                draft.retain(|own, _| !is_move || *own != name);
            }
            _ => {
                let list = draft.entry(name).or_default();
                let start = usize::from(step[1]) * list.len() / 255;
                let end = list.len().min(start + [0, 1, 60, 700][usize::from(step[2] & 3)]);
                let (count, len) = [(0, 0), (1, 9), (130, 3), (100, 700)][usize::from(step[2] >> 2 & 3)];
                let added: Vec<_> = (0..count).map(|number| vec![step[3] ^ number; len]).collect();
                let elements: Vec<_> = added.iter().map(|value| (&[][..], &value[..])).collect();
                let spliced = overlay.splice(shard, (&key, LIST), &(start as u64..end as u64), &elements);
                spliced.expect("within the limits");
                list.splice(start..end, added);
                draft.retain(|_, list| !list.is_empty());
            }
        }
        match step[3] % 4 {
            0 => {
                overlay.discard();
                draft = model.clone();
                if overlay.is_full(shard) {
                    break;
                }
            }
            1 => {}
            _ => {
                overlay.keep(&mut effects, 1 << 20).expect("within the limits");
                *model = draft.clone();
            }
        }
    }
    let mut writer = BatchWriter::new();
    let operation = Operation::Atomic(Atomic {
        request: Request::Effects(effects.finish(overlay.index(), None)),
        database: 0,
        session: None,
    });
    writer.push(&operation).expect("it fits an entry");
    writer.finish(1)
}

fn contents(shard: &mut Shard) -> Model {
    let (mut overlay, mut found) = (Overlay::new(shard, 1), Model::new());
    for name in 0..KEYS {
        let key = overlay.open(shard, 0, &[name], true);
        if let Held::Collection(elements) = overlay.held(shard, &key) {
            elements.visit(0..u64::MAX, false, &mut |_, value| {
                found.entry(name).or_default().push(value.to_vec());
                true
            });
        }
    }
    found
}

fn damaged(bytes: &[u8], [low, high, mask]: [u8; 3]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let place = usize::from(u16::from_le_bytes([low, high >> (mask & 7)])) % bytes.len().max(1);
    if let Some(byte) = bytes.get_mut(place) {
        *byte ^= mask;
    }
    bytes
}

fn restore_damaged(shard: &mut Shard, damage: [u8; 3]) {
    let head = shard.snapshot_begin().expect("none is under way");
    let (mut restore, mut is_accepted) = (Shard::restore(ShardConfig::default(), head), true);
    let mut push = |entry: super::engine::SnapshotEntry<'_>| {
        let value = damaged(entry.value, damage);
        let mut entry = super::engine::SnapshotEntry { value: &value, ..entry };
        if let Some(part) = &mut entry.part {
            part.is_first ^= damage[2] == 1;
            part.is_last ^= damage[2] == 2;
        }
        is_accepted = is_accepted && restore.push(&[entry]).is_ok();
    };
    while shard.snapshot_slice(100, &mut push) == Progress::More {}
    if let (true, Ok(restored)) = (is_accepted, restore.finish()) {
        restored.check();
    }
}
