//! Compares writes, moves and copies of long strings with a model: at a leader, at a follower and after a snapshot.

use std::collections::BTreeMap;

use generation_proto::txn::{Action, Expiry, Step};
use proptest::prelude::*;

use crate::atomic::{Atomic, Bounds, Effects, EffectsWriter, Request, Scope, Stage, StepContext};
use crate::batch::{Batch, BatchWriter, Operation};
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::snapshot::record::{decode_entry, encode_entry};
use crate::{
    Admission, Claim, Command, Condition, LongLoader, MAX_VALUE_BYTES, Progress, Shard, ShardConfig, Unit, Version,
    digest,
};

const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];
const SCOPE: Scope = Scope { slot: 0, databases: 1 };

type Model = BTreeMap<usize, Vec<u8>>;

#[derive(Debug, Clone, Copy)]
enum Edit {
    Put(usize),
    Write(usize, usize),
    Append(usize),
    Expire,
    Delete,
    Rename(usize),
    Copy(usize, bool),
}

/// A leader, and a follower that applies its log entries.
struct Pair {
    leader: Machine,
    follower: Machine,
    unit: Unit,
    entry: BatchWriter,
    model: Model,
    /// Length of the last log entry.
    logged_bytes: usize,
}

fn config() -> ShardConfig {
    ShardConfig {
        budget_bytes: 256 << 20,
        max_value_bytes: MAX_VALUE_BYTES,
        ..ShardConfig::default()
    }
}

impl Pair {
    fn new() -> Self {
        let machine = || Machine::new(config(), SessionLimits::default(), 1);
        Self {
            leader: machine(),
            follower: machine(),
            unit: Unit::default(),
            entry: BatchWriter::new(),
            model: Model::new(),
            logged_bytes: 0,
        }
    }

    /// Opens a log entry, with page edits if `is_marked` is set. Returns the index of the previous log entry.
    fn open(&mut self, is_marked: bool) -> u64 {
        self.entry = BatchWriter::new();
        if is_marked {
            self.entry.mark_page_edits();
        }
        self.leader.shard_mut().set_page_edits(is_marked);
        self.leader.open_entry(1);
        self.leader.executed_index() - 1
    }

    fn log(&mut self, effects: Effects<'_>) {
        self.entry.push(&operation(effects)).unwrap();
    }

    fn commit(&mut self) {
        self.leader.close_entry();
        self.leader.commit_entry();
        let entry = std::mem::take(&mut self.entry).finish(1);
        self.logged_bytes = entry.len();
        let batch = Batch::parse(&entry).unwrap();
        self.follower.apply(self.leader.log_index(), &batch, |_, _| ());
        assert_eq!(self.follower.state_hash(), self.leader.state_hash());
    }

    fn run(&mut self, (key, edit): (usize, Edit)) {
        let unit = &mut self.unit;
        let shard = self.leader.shard_mut();
        let model = &mut self.model;
        let seed = shard.current_index() as usize;
        let bytes = |len: usize| (0..len).map(|at| (at % 251 + seed) as u8).collect::<Vec<_>>();
        let database = 0;
        let bounds = Bounds::NONE;
        let only = generation_proto::txn::ExpireIf::Always;
        let mut step = |action: Action<'_>| {
            let step = Step::new(KEYS[key], action);
            unit.step(shard, StepContext { database, bounds }, &step, |_| ())
                .unwrap()
                .unwrap();
        };
        match edit {
            Edit::Put(len) => {
                let value = &bytes(len);
                let expiry = Expiry::Never;
                let pin = false;
                step(Action::Put { value, expiry, pin });
                model.insert(key, value.clone());
            }
            Edit::Write(offset, len) => {
                let value = &bytes(len);
                let string = model.entry(key).or_default();
                step(Action::SetRange {
                    offset: offset as u32,
                    value,
                });
                string.resize(string.len().max(offset + len), 0);
                string[offset..offset + len].copy_from_slice(value);
            }
            Edit::Append(len) => {
                step(Action::Append { value: &bytes(len) });
                model.entry(key).or_default().extend(bytes(len));
            }
            Edit::Expire => step(Action::Expire {
                expiry: Expiry::After(1 << 30),
                only,
            }),
            Edit::Delete => {
                step(Action::Delete);
                model.remove(&key);
            }
            Edit::Rename(to) => {
                step(Action::Rename {
                    to: KEYS[to],
                    if_absent: false,
                });
                let moved = model.remove(&key);
                model.extend(moved.map(|string| (to, string)));
            }
            Edit::Copy(to, _) if to == key => {}
            Edit::Copy(to, is_move) => {
                let [mut from, mut into] = [key, to].map(|key| unit.open(shard, (0, KEYS[key]), false));
                unit.copy(shard, [&mut from, &mut into], is_move).unwrap();
                let copied = if is_move {
                    model.remove(&key)
                } else {
                    model.get(&key).cloned()
                };
                model.extend(copied.map(|string| (to, string)));
            }
        }
    }

    /// Runs one unit in a new log entry, which stays open.
    fn short(&mut self, is_marked: bool, edits: &[(usize, Edit)]) {
        let index = self.open(is_marked);
        let mut effects = EffectsWriter::default();
        self.unit.begin(self.leader.shard_mut());
        for edit in edits {
            self.run(*edit);
        }
        let admission = Admission {
            borrow_above_bytes: u64::MAX,
            claim: Claim::None,
            max_bytes: usize::MAX,
        };
        self.unit
            .keep(self.leader.shard_mut(), &mut effects, admission, None)
            .unwrap();
        self.log(effects.finish(Stage::Whole, index, None));
    }

    /// Runs a unit with a part for each edit. The follower then reloads the open unit from its snapshot image, and the
    /// unit ends or is aborted.
    fn long(&mut self, is_marked: bool, edits: &[(usize, Edit)], is_aborted: bool) {
        let before = self.model.clone();
        for (place, edit) in edits.iter().enumerate() {
            let index = self.open(is_marked);
            let mut effects = EffectsWriter::default();
            let stage = if place == 0 {
                self.unit.begin(self.leader.shard_mut());
                Stage::First(SCOPE)
            } else {
                self.unit.resume(self.leader.shard());
                Stage::Part(SCOPE)
            };
            self.run(*edit);
            self.unit.encode_part(self.leader.shard(), &mut effects);
            self.unit
                .keep_part(self.leader.shard_mut(), SCOPE, &effects.finish(stage, index, None));
            self.log(effects.finish(stage, index, None));
            self.commit();
        }
        let mut loader = LongLoader::default();
        let mut image = self.follower.shard().long_image();
        while let Some(long) = &mut image {
            let mut slice = Vec::new();
            let is_done = long.slice(1_000, &mut slice) == Progress::Done;
            loader.push(&slice).unwrap();
            image.take_if(|_| is_done);
        }
        self.follower.shard_mut().load_long(loader).unwrap();
        while self.leader.shard().long_since().is_some() {
            let stage = if is_aborted { Stage::Abort } else { Stage::End };
            let effects = Effects::empty(stage, self.open(is_marked), None);
            self.leader.apply_operation(&operation(effects));
            self.log(effects);
            self.commit();
        }
        if is_aborted {
            self.model = before;
        }
    }

    /// Checks that a snapshot sees nothing of what `work` does after its beginning, and that both replicas end as the model.
    fn during_a_snapshot(&mut self, work: impl FnOnce(&mut Self)) {
        let head = self.leader.shard_mut().snapshot_begin().unwrap();
        let before = self.model.clone();
        work(self);
        for shard in [self.leader.shard_mut(), self.follower.shard_mut()] {
            while shard.repack(&mut crate::Repack::new(|_| true, 5)) == Progress::More {}
        }
        let mut restore = Shard::restore(config(), head);
        let shard = self.leader.shard_mut();
        let mut push = |entry: crate::SnapshotEntry<'_>| {
            let mut bytes = Vec::new();
            encode_entry(&entry, &mut bytes);
            restore.push(&[decode_entry(&bytes).unwrap().0]).unwrap();
        };
        while shard.snapshot_slice(1, &mut push) == Progress::More {}
        let restored = restore.finish().unwrap();
        for (shard, model) in [
            (&restored, &before),
            (self.leader.shard(), &self.model),
            (self.follower.shard(), &self.model),
        ] {
            shard.check();
            for (key, name) in KEYS.iter().enumerate() {
                let is_same = shard.peek(name).map(|entry| entry.value.to_vec()).as_ref() == model.get(&key);
                assert!(is_same, "key {key} differs from the model");
            }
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

fn edit() -> impl Strategy<Value = (usize, Edit)> {
    let len = || prop_oneof![1..40_usize, 8_185..8_200_usize, 1..30_000_usize];
    let edit = prop_oneof![
        2 => len().prop_map(Edit::Put),
        4 => (len(), len()).prop_map(|(offset, len)| Edit::Write(offset, len)),
        2 => len().prop_map(Edit::Append),
        1 => Just(Edit::Expire),
        1 => Just(Edit::Delete),
        2 => (0..KEYS.len()).prop_map(Edit::Rename),
        2 => (0..KEYS.len(), any::<bool>()).prop_map(|(to, is_move)| Edit::Copy(to, is_move)),
    ];
    (0..KEYS.len(), edit)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn replicas_and_snapshots_agree_with_a_model(
        units in prop::collection::vec((0..6, prop::bool::weighted(0.8), prop::collection::vec(edit(), 1..7)), 1..12),
    ) {
        let mut pair = Pair::new();
        for (kind, is_marked, edits) in units {
            pair.during_a_snapshot(|pair| match kind {
                0 => {
                    let hash = pair.leader.state_hash();
                    let model = pair.model.clone();
                    pair.short(is_marked, &edits);
                    pair.leader.rewind();
                    pair.model = model;
                    assert_eq!(pair.leader.state_hash(), hash);
                }
                1 | 2 => pair.long(is_marked, &edits, kind == 1),
                _ => {
                    pair.short(is_marked, &edits);
                    pair.commit();
                }
            });
        }
    }
}

#[test]
fn edits_that_are_far_apart_log_and_keep_only_what_they_change() {
    let mut pair = Pair::new();
    pair.short(true, &[(0, Edit::Write(4 << 20, 1))]);
    pair.commit();
    assert!(pair.logged_bytes < 200, "zeros are not logged");
    pair.short(true, &[(0, Edit::Write(1, 1)), (0, Edit::Write(3 << 20, 1))]);
    pair.leader.close_entry();
    assert!(pair.leader.undo_bytes() < 10 << 10, "{}", pair.leader.undo_bytes());
    pair.commit();
    assert!(pair.logged_bytes < 200, "{}", pair.logged_bytes);
    pair.short(true, &[(0, Edit::Rename(1)), (1, Edit::Copy(2, false))]);
    pair.commit();
    assert!(pair.logged_bytes < 200, "{}", pair.logged_bytes);
}

#[test]
fn a_string_that_is_longer_than_any_entry_is_shared_with_a_snapshot_and_comes_in_parts() {
    let mut pair = Pair::new();
    pair.short(true, &[(0, Edit::Write(MAX_VALUE_BYTES + 5_000, 9))]);
    pair.commit();
    pair.during_a_snapshot(|pair| {
        pair.short(true, &[(0, Edit::Write(7 << 20, 1))]);
        pair.commit();
        let held = pair.leader.shard().stats().snapshot_bytes;
        assert!((4_000..10_000).contains(&held), "{held}");
        pair.long(true, &[(0, Edit::Append(9)), (0, Edit::Delete)], true);
    });
}

/// Replicas of earlier releases hash every string in one piece.
#[test]
fn entries_without_the_mark_give_the_digests_of_earlier_releases() {
    let mut pair = Pair::new();
    for edit in [Edit::Put(20_000), Edit::Write(9, 9), Edit::Append(9_000), Edit::Expire] {
        pair.short(false, &[(0, edit)]);
        pair.commit();
        let shard = pair.follower.shard();
        let entry = shard.peek(KEYS[0]).unwrap();
        let expected = digest::entry(
            shard.hash(KEYS[0]),
            &pair.model[&0],
            entry.version.get(),
            entry.expires_at_ms,
        );
        assert_eq!(shard.digests.total(), expected, "{edit:?}");
    }
}

/// The backup tools of earlier releases depend on this to read the snapshot.
#[test]
fn a_string_that_was_written_whole_is_a_plain_entry_of_a_snapshot() {
    let mut shard = Shard::new(config());
    let value = &vec![7; 20_000];
    let mut parts = Vec::new();
    shard.set_page_edits(true);
    shard.begin(1, 1);
    let key = KEYS[0];
    let expires_at_ms = 0;
    let condition = Condition::None;
    shard.apply(&Command::Put {
        key,
        value,
        expires_at_ms,
        condition,
    });
    shard.snapshot_begin().unwrap();
    while shard.snapshot_slice(9, |entry| parts.push((entry.part, entry.value.len(), entry.version))) == Progress::More
    {
    }
    assert_eq!(parts, [(None, value.len(), Version::new(1, 0))]);
}

#[test]
fn a_long_element_is_staged_through_an_image_and_comes_in_fragments() {
    let element: Vec<u8> = (0..MAX_VALUE_BYTES + 5_000).map(|at| (at % 251) as u8).collect();
    let mut pair = Pair::new();
    let half = element.len() / 2;
    let part = |pair: &mut Pair, stage, work: &dyn Fn(&mut Unit, &mut Shard)| {
        let index = pair.open(true);
        let mut effects = EffectsWriter::default();
        pair.unit.resume(pair.leader.shard());
        work(&mut pair.unit, pair.leader.shard_mut());
        pair.unit.encode_part(pair.leader.shard(), &mut effects);
        let staged = pair.unit.staging().map(<[u8]>::to_vec);
        let part = effects.finish(stage, index, staged.as_deref());
        pair.unit.keep_part(pair.leader.shard_mut(), SCOPE, &part);
        pair.log(part);
        pair.commit();
    };
    part(&mut pair, Stage::First(SCOPE), &|unit, _| {
        assert!(unit.stage((&[], &element), half));
    });
    let mut loader = LongLoader::default();
    let mut slice = Vec::new();
    let mut image = pair.follower.shard().long_image().unwrap();
    assert_eq!(image.slice(element.len(), &mut slice), Progress::Done);
    loader.push(&slice).unwrap();
    pair.follower.shard_mut().load_long(loader).unwrap();
    part(&mut pair, Stage::Part(SCOPE), &|unit, _| {
        assert!(!unit.stage((&[], &element), half + 1));
    });
    part(&mut pair, Stage::Part(SCOPE), &|unit, shard| {
        let mut key = unit.open(shard, (0, b"list"), false);
        unit.splice(shard, (&mut key, crate::collection::LIST), &(0..0), &[(&[], &element)])
            .unwrap();
        unit.close(shard, &mut key);
    });
    assert!(pair.logged_bytes < 200, "{}", pair.logged_bytes);
    let end = Effects::empty(Stage::End, pair.open(true), None);
    pair.leader.apply_operation(&operation(end));
    pair.log(end);
    pair.commit();
    assert!(pair.follower.shard().used_bytes() > element.len() as u64);
    pair.during_a_snapshot(|_| ());
}

#[test]
fn deleted_strings_are_freed_as_fast_as_a_short_log_makes_new_ones() {
    const STEP: usize = 6 << 20;
    let mut pair = Pair::new();
    for _ in 0..6 {
        for edit in (1..=3).map(|step| Edit::Write(step * STEP, 1)).chain([Edit::Delete]) {
            pair.short(true, &[(0, edit)]);
            pair.commit();
            let shard = pair.follower.shard();
            let held_bytes = shard.used_bytes() + shard.deleted_bytes();
            assert!(held_bytes < 5 * STEP as u64, "{held_bytes}");
        }
    }
}
