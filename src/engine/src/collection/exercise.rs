//! Edits, copies and deletions of lists at a leader, through the log and through snapshots, beside a model. Some entries are taken back,
//! and some units are long. Bytes choose them, so that a property test and a fuzz target share this file.

use std::collections::BTreeMap;

use super::engine::atomic::{Atomic, Effects, EffectsWriter, Request, Scope, Stage};
use super::engine::batch::{Batch, BatchWriter, Operation};
use super::engine::collection::LIST;
use super::engine::machine::Machine;
use super::engine::session::SessionLimits;
use super::engine::{Admission, Claim, Held, LongLoader, Progress, Restore, Shard, ShardConfig, Unit};

const KEYS: u8 = 3;

const SCOPE: Scope = Scope { slot: 0, databases: 1 };

type Model = BTreeMap<u8, Vec<Vec<u8>>>;

/// A leader, and a follower that gets its entries.
struct Pair {
    leader: Machine,
    follower: Machine,
    unit: Unit,
    entry: BatchWriter,
}

/// Panics unless the replicas agree with the model, and a damaged last entry and a damaged snapshot are refused or harmless.
pub(crate) fn exercise(data: &[u8]) {
    let Some((damage, steps)) = data.split_first_chunk::<3>() else {
        return;
    };
    let machine = || Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
    let leader = machine();
    let follower = machine();
    let unit = Unit::default();
    let entry = BatchWriter::new();
    let mut pair = Pair {
        leader,
        follower,
        unit,
        entry,
    };
    let mut model = Model::new();
    let mut image: Option<(Restore, u128)> = None;
    for procedure in steps.chunks(16).take(40) {
        match procedure[procedure.len() - 1] >> 5 {
            0 => {
                let hash = pair.leader.state_hash();
                pair.short(procedure, &mut model.clone());
                pair.leader.rewind();
                assert_eq!(pair.leader.state_hash(), hash);
            }
            kind @ (1 | 2) => pair.long(procedure, &mut model, kind == 1),
            _ => {
                pair.short(procedure, &mut model);
                pair.commit();
            }
        }
        for machine in [&mut pair.leader, &mut pair.follower] {
            machine.check();
            assert_eq!(contents(machine.shard_mut()), model);
        }

        // A snapshot is always under way, and sees nothing of the entries after its beginning.
        let shard = pair.leader.shard_mut();
        let (mut restore, hash) = image.take().unwrap_or_else(|| {
            let head = shard.snapshot_begin().expect("none is under way");
            (Shard::restore(ShardConfig::default(), head), shard.state_hash())
        });
        match shard.snapshot_slice(1, |entry| restore.push(&[entry]).expect("a sound part")) {
            Progress::More => image = Some((restore, hash)),
            Progress::Done => assert_eq!(restore.finish().expect("a whole snapshot").state_hash(), hash),
        }
    }
    restore_damaged(pair.follower.shard_mut(), *damage);
    pair.short(&steps[..steps.len().min(16)], &mut model);
    if let Ok(batch) = Batch::parse(&damaged(&pair.entry.finish(1), *damage)) {
        pair.follower.apply(pair.follower.log_index() + 1, &batch, |_, _| ());
        pair.follower.check();
    }
}

impl Pair {
    fn open(&mut self) -> u64 {
        self.entry = BatchWriter::new();
        self.leader.open_entry(1);
        self.leader.executed_index() - 1
    }

    fn log(&mut self, effects: Effects<'_>) {
        self.entry.push(&operation(effects)).expect("it fits an entry");
    }

    fn commit(&mut self) {
        self.leader.close_entry();
        self.leader.commit_entry();
        let entry = std::mem::take(&mut self.entry).finish(1);
        let batch = Batch::parse(&entry).expect("what we write can be read");
        self.follower.apply(self.leader.log_index(), &batch, |_, _| ());
        assert_eq!(self.follower.state_hash(), self.leader.state_hash());
    }

    /// Runs a procedure of up to four steps in a new entry.
    fn short(&mut self, procedure: &[u8], model: &mut Model) {
        let index = self.open();
        let mut effects = EffectsWriter::default();
        let mut draft = model.clone();
        let unit = &mut self.unit;
        let shard = self.leader.shard_mut();
        let admission = Admission {
            borrow_above_bytes: u64::MAX,
            claim: Claim::None,
            max_bytes: 1 << 20,
        };
        unit.begin(shard);
        for step in procedure.as_chunks::<4>().0 {
            run(unit, shard, step, &mut draft);
            match step[3] % 4 {
                0 => {
                    unit.discard(shard);
                    draft = model.clone();
                }
                1 => {}
                _ => {
                    unit.keep(shard, &mut effects, admission, None)
                        .expect("within the limits");
                    *model = draft.clone();
                }
            }
        }
        unit.discard(shard);
        let stage = if procedure.len() % 2 == 1 {
            Stage::Checked
        } else {
            Stage::Whole
        };
        self.log(effects.finish(stage, index, None));
    }

    /// Runs a unit with a part for each step. The follower then starts again from a snapshot, and the unit ends or is aborted.
    fn long(&mut self, procedure: &[u8], model: &mut Model, is_aborted: bool) {
        let mut draft = model.clone();
        for (place, step) in procedure.as_chunks::<4>().0.iter().enumerate() {
            let index = self.open();
            let mut effects = EffectsWriter::default();
            let unit = &mut self.unit;
            let shard = self.leader.shard_mut();
            let stage = if place == 0 {
                unit.begin(shard);
                Stage::First(SCOPE)
            } else {
                unit.resume(shard);
                Stage::Part(SCOPE)
            };
            run(unit, shard, step, &mut draft);
            unit.encode_part(shard, &mut effects);
            unit.keep_part(shard, SCOPE, &effects.finish(stage, index, None));
            self.log(effects.finish(stage, index, None));
            self.commit();
        }
        let mut loader = LongLoader::default();
        let mut image = self.follower.shard().long_image();
        while let Some(long) = &mut image {
            let mut slice = Vec::new();
            let is_done = long.slice(1_000, &mut slice) == Progress::Done;
            loader.push(&slice).expect("a sound slice");
            image.take_if(|_| is_done);
        }
        self.follower.shard_mut().load_long(loader).expect("a whole image");
        while self.leader.shard().long_since().is_some() {
            let effects = Effects::empty(if is_aborted { Stage::Abort } else { Stage::End }, self.open(), None);
            self.leader.apply_operation(&operation(effects));
            self.log(effects);
            self.commit();
        }
        if !is_aborted {
            *model = draft;
        }
    }
}

fn operation(effects: Effects<'_>) -> Operation<'_> {
    Operation::Atomic(Atomic {
        request: Request::Effects(effects),
        database: 0,
        session: None,
    })
}

/// Runs one command.
fn run(unit: &mut Unit, shard: &mut Shard, step: &[u8], draft: &mut Model) {
    let [name] = &[step[0] % KEYS];
    let [other] = &[step[1] % KEYS];
    let mut key = unit.open(shard, (0, std::slice::from_ref(name)), false);
    match step[0] / KEYS % 8 {
        0 => {
            unit.remove(shard, &mut key).expect("within the limits");
            draft.remove(name);
        }
        1 | 2 if name != other && draft.contains_key(name) => {
            let mut to = unit.open(shard, (0, std::slice::from_ref(other)), false);
            let is_move = step[2] & 1 == 1;
            unit.copy(shard, [&mut key, &mut to], is_move)
                .expect("within the limits");
            draft.insert(*other, draft[name].clone());
            draft.retain(|own, _| !is_move || own != name);
        }
        _ => {
            let list = draft.entry(*name).or_default();
            let start = usize::from(step[1]) * list.len() / 255;
            let end = list.len().min(start + [0, 1, 60, 700][usize::from(step[2] & 3)]);
            let (count, len) = [(0, 0), (1, 9), (130, 3), (100, 700)][usize::from(step[2] >> 2 & 3)];
            let added: Vec<_> = (0..count).map(|number| vec![step[3] ^ number; len]).collect();
            let elements: Vec<_> = added.iter().map(|value| (&[][..], &value[..])).collect();
            let spliced = unit.splice(shard, (&mut key, LIST), &(start as u64..end as u64), &elements);
            spliced.expect("within the limits");
            list.splice(start..end, added);
            draft.retain(|_, list| !list.is_empty());
        }
    }
    unit.close(shard, &mut key);
}

fn contents(shard: &mut Shard) -> Model {
    let mut found = Model::new();
    for name in 0..KEYS {
        let key = [name];
        if let Held::Collection(elements) = shard.open((0, &key), 1, true).held(shard) {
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
    let mut restore = Shard::restore(ShardConfig::default(), head);
    let mut is_accepted = true;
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
