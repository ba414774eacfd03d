//! The receiver of a pre-copy ends with exactly the sender's state at the cut, whatever happens meanwhile.

use proptest::prelude::*;

use crate::atomic::{Atomic, DeletePrefix, Effects, EffectsWriter, Request, Scope, Stage};
use crate::batch::Operation;
use crate::collection::LIST;
use crate::databases::{Database, Rule};
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::slots::Slots;
use crate::snapshot_file::payload::{decode_entry, encode_entry};
use crate::split::{Division, Split};
use crate::{
    Command, Condition, LongLoader, Policy, Progress, Repack, Restore, Shard, ShardConfig, SweepBudget, Unit, Victim,
};

/// The slot of the keys of lists, all of which have the hash tag `{06S}`.
const SCOPE: Scope = Scope { slot: 0, databases: 1 };

/// A split that gives the lists away.
const DIVISION: Division<'static> = Division {
    attempt: 1,
    child: 1,
    kept: Slots {
        first: 8_000,
        end: 16_384,
    },
    given: Slots { first: 0, end: 8_000 },
    voters: &[],
};

/// A sender and its receiver.
struct Transfer {
    sender: Machine,
    receiver: Restore,
}

impl Transfer {
    fn begin(mut sender: Machine) -> Self {
        let outline = sender.shard_mut().precopy_begin().unwrap();
        Self {
            receiver: Shard::restore_precopy(*sender.shard().config(), outline),
            sender,
        }
    }

    fn deliver(&mut self, mut bytes: &[u8]) {
        while let Some((entry, rest)) = decode_entry(bytes) {
            self.receiver.push(&[entry]).unwrap();
            bytes = rest;
        }
    }

    fn send(&mut self, records: usize) -> Progress {
        let shard = self.sender.shard_mut();
        let mut bytes = Vec::new();
        let progress = shard.precopy_slice(records, |entry| encode_entry(&entry, &mut bytes));
        self.deliver(&bytes);
        progress
    }

    fn unsent_bytes(&self) -> u64 {
        self.sender.shard().precopy_status().unwrap().unsent_bytes
    }

    fn send_all(&mut self) {
        while self.send(256) == Progress::More || self.unsent_bytes() > 0 {}
    }

    /// Cuts as soon as that is possible, calls `meanwhile` between the slices of the rest, and verifies the receiver.
    fn finish(mut self, mut meanwhile: impl FnMut(&mut Machine)) -> (Machine, Shard) {
        while !self.sender.shard().precopy_status().unwrap().may_cut {
            self.send(256);
        }
        self.sender.rewind();
        let shard = self.sender.shard_mut();
        let head = shard.precopy_cut().unwrap();
        let mut long = LongLoader::default();
        let expected = (shard.state_hash(), shard.long_digest(), *shard.config());
        self.receiver.cut(*shard.config(), head);
        if let Some(mut image) = shard.long_image() {
            let mut bytes = Vec::new();
            while image.slice(1 << 20, &mut bytes) == Progress::More {}
            long.push(&bytes).unwrap();
        }
        let mut progress = Progress::More;
        while progress == Progress::More {
            meanwhile(&mut self.sender);
            let shard = self.sender.shard_mut();
            let mut bytes = Vec::new();
            progress = shard.snapshot_slice(1_000, |entry| encode_entry(&entry, &mut bytes));
            self.deliver(&bytes);
        }
        let mut shard = self.receiver.finish().unwrap();
        shard.load_long(long).unwrap();
        assert_eq!((shard.state_hash(), shard.long_digest(), *shard.config()), expected);
        shard.check();
        self.sender.check();
        (self.sender, shard)
    }
}

fn machine(policy: Policy) -> Machine {
    let config = ShardConfig {
        policy,
        ..ShardConfig::default()
    };
    Machine::new(config, SessionLimits::default(), 1)
}

/// Executes an entry, and leaves it uncommitted.
fn execute(machine: &mut Machine, operations: &[Operation<'_>]) {
    machine.open_entry(1_000);
    machine.apply_operations(operations, |_, _| (), None);
    machine.close_entry();
}

fn commit(machine: &mut Machine) {
    while machine.is_ahead() {
        machine.commit_entry();
    }
}

/// Applies an operation that cannot be taken back.
fn control(machine: &mut Machine, operation: &Operation<'_>) {
    commit(machine);
    machine.skip(machine.log_index() + 1);
    machine.apply_operation(operation);
}

fn each_key(
    machine: &mut Machine,
    (database, keys): (u8, std::ops::Range<u32>),
    command: impl for<'k> Fn(&'k [u8], &'k [u8]) -> Command<'k>,
    len: usize,
) {
    let keys: Vec<_> = keys.map(u32::to_be_bytes).collect();
    let value = vec![len as u8; len];
    let operations = keys.iter().map(|key| Operation::Command {
        command: command(key, &value),
        session: None,
        database,
    });
    execute(machine, &operations.collect::<Vec<_>>());
}

fn put<'k>(key: &'k [u8], value: &'k [u8]) -> Command<'k> {
    Command::Put {
        key,
        value,
        expires_at_ms: 0,
        condition: Condition::None,
    }
}

fn delete<'k>(key: &'k [u8], _: &'k [u8]) -> Command<'k> {
    let condition = Condition::None;
    Command::Delete { key, condition }
}

fn touch<'k>(key: &'k [u8], value: &'k [u8]) -> Command<'k> {
    let expires_at_ms = 900 + value.len() as u64;
    Command::Touch { key, expires_at_ms }
}

fn atomic(request: Request<'_>, database: u8) -> Operation<'_> {
    Operation::Atomic(Atomic {
        request,
        database,
        session: None,
    })
}

fn flush(database: u8) -> Operation<'static> {
    let flush = DeletePrefix {
        prefix: b"",
        cursor: 0,
        limit: 256,
        dry_run: false,
        is_confined: true,
        found: None,
    };
    atomic(Request::DeletePrefix(flush), database)
}

/// Pushes elements to a list, as a part of a long unit if `is_long`. It calls `paused` while the list is being edited.
fn push(transfer: &mut Transfer, (list, count): (usize, usize), is_long: bool, paused: impl FnOnce(&mut Transfer)) {
    transfer.sender.open_entry(1_000);
    let shard = transfer.sender.shard_mut();
    let mut unit = Unit::default();
    let stage = if shard.long_since().is_some() {
        unit.resume(shard);
        Some(Stage::Part(SCOPE))
    } else {
        unit.begin(shard);
        is_long.then_some(Stage::First(SCOPE))
    };
    let name = format!("{{06S}}{list}");
    let mut key = unit.open(shard, (0, name.as_bytes()), false);
    let elements = vec![(&[][..], &[9; 1_000][..]); count];
    unit.splice(shard, (&mut key, LIST), &(0..0), &elements).unwrap();
    paused(transfer);
    let shard = transfer.sender.shard_mut();
    unit.close(shard, &mut key);
    if let Some(stage) = stage {
        let mut effects = EffectsWriter::default();
        unit.encode_part(shard, &mut effects);
        unit.keep_part(shard, SCOPE, &effects.finish(stage, shard.current_index() - 1, None));
    }
    transfer.sender.close_entry();
}

fn evict(machine: &mut Machine, victims: Vec<Victim>) {
    let eviction = |Victim { hash, version }| Command::Evict { hash, version }.into();
    execute(machine, &victims.into_iter().map(eviction).collect::<Vec<_>>());
}

fn filled(policy: Policy) -> Machine {
    let mut machine = machine(policy);
    each_key(&mut machine, (0, 0..2_000), put, 100);
    each_key(&mut machine, (1, 0..500), put, 20);
    commit(&mut machine);
    machine
}

/// One of the things that happen to a shard while it is sent.
fn disturb(transfer: &mut Transfer, (kind, database, size): (u8, u8, usize)) {
    let sender = &mut transfer.sender;
    let keys = (database, size as u32..2 * size as u32);
    let is_locked = sender.shard().has_lock();
    let revision = sender.shard().current_index();
    match kind {
        0..=2 => each_key(sender, keys, put, size % 300),
        3 => each_key(sender, keys, delete, 0),
        4 => each_key(sender, keys, touch, size % 200),
        5 => each_key(sender, (database, 0..size as u32 % 3), put, 1_500 * size),
        6 if !is_locked => {
            let mut victims = Vec::new();
            sender.shard_mut().propose_victims(1 << 40, 0, &mut victims);
            sender.shard_mut().forget_proposals();
            victims.truncate(size / 4);
            evict(sender, victims);
        }
        7 => execute(sender, &[flush(database)]),
        8 | 9 => push(transfer, (size % 3, 1 + size % 400), size % 7 == 0, |transfer| {
            transfer.send(size);
        }),
        10 => sender.rewind(),
        11 | 12 => commit(sender),
        13 => {
            let mut step = Repack::new(|_| true, size);
            sender.shard_mut().repack(&mut step);
        }
        14 if !is_locked => {
            let catalog = size.to_le_bytes();
            let index = sender.shard().current_index();
            let replacement = Request::Effects(Effects::of_catalog(&catalog, index, None));
            execute(sender, &[atomic(replacement, 0)]);
        }
        15 => {
            let mut rule = Rule {
                database: Database::default(),
                shards: 1,
                is_closed: false,
            };
            (rule.database.revision, rule.database.quota_bytes) = (revision as _, (size as u64 % 2) << 30);
            rule.database.is_ordered = size % 3 > 0;
            control(sender, &Operation::SetDatabase(database, rule));
        }
        16 => {
            commit(sender);
            let policy = [Policy::Lru, Policy::S3Fifo][size % 2];
            sender.shard_mut().change_policy(policy);
        }
        17 | 18 => (0..size % 8).for_each(|_| _ = sender.shard_mut().prepare_child(DIVISION.given)),
        19 => _ = sender.shard_mut().abandon_child(),
        _ => drop(transfer.send(size)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 64, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn the_receiver_ends_with_the_state_at_the_cut(
        is_lru: bool,
        steps in prop::collection::vec((0..28_u8, 0..3_u8, 0..1_000_usize), 10..80),
    ) {
        let mut transfer = Transfer::begin(filled(if is_lru { Policy::Lru } else { Policy::S3Fifo }));
        for step in steps {
            disturb(&mut transfer, step);
            transfer.sender.shard().store.check_precopy();
        }
        let mut round = 0;
        let (mut sender, _) = transfer.finish(|sender| {
            round += 1;
            each_key(sender, (0, 100 * round..100 * round + 50), if round % 2 == 0 { put } else { delete }, 7);
            commit(sender);
        });
        if !sender.shard().has_lock() {
            control(&mut sender, &Operation::Split(Split::Divide(DIVISION)));
            sender.take_child().unwrap().check();
            sender.check();
        }
    }
}

#[test]
fn keys_that_change_after_they_were_sent_are_sent_again_or_removed() {
    let mut transfer = Transfer::begin(filled(Policy::Lru));
    transfer.send_all();
    each_key(&mut transfer.sender, (0, 0..1), put, 3);
    each_key(&mut transfer.sender, (0, 1..2), delete, 0);
    commit(&mut transfer.sender);
    assert_eq!(transfer.unsent_bytes(), transfer.sender.shard().cost(4, 3));
    let (_, received) = transfer.finish(|_| ());
    let len_of = |key: u32| received.peek(&key.to_be_bytes()).map(|entry| entry.len_bytes());
    assert_eq!([0, 1, 2].map(len_of), [Some(3), None, Some(100)]);
}

#[test]
fn the_receivers_index_has_a_key_that_was_flushed_and_written_again_once() {
    for is_undone in [false, true] {
        let mut sender = filled(Policy::Lru);
        let mut rule = Rule::default();
        (rule.database.revision, rule.database.is_ordered) = (1, true);
        control(&mut sender, &Operation::SetDatabase(1, rule));
        let mut transfer = Transfer::begin(sender);
        transfer.send_all();
        execute(&mut transfer.sender, &[flush(1)]);
        each_key(&mut transfer.sender, (1, 0..100), put, 3);
        transfer.send_all();
        if is_undone {
            transfer.sender.rewind();
        }
        commit(&mut transfer.sender);
        let (_, received) = transfer.finish(|_| ());
        assert!(received.is_ordered(1) && !received.has_index_work());
        assert_eq!(received.key_counts()[1].keys, if is_undone { 500 } else { 100 });
    }
}

#[test]
fn rewrites_take_no_more_memory_than_one_name_for_each_key() {
    let mut transfer = Transfer::begin(filled(Policy::S3Fifo));
    transfer.send_all();
    let before = transfer.sender.shard().stats().snapshot_bytes;
    for _ in 0..20 {
        each_key(&mut transfer.sender, (0, 0..1_000), put, 100);
        commit(&mut transfer.sender);
    }
    assert_eq!(transfer.sender.shard().stats().snapshot_bytes - before, 16_000);
    transfer.finish(|_| ());
}

#[test]
fn a_large_collection_that_changes_all_the_time_lets_the_other_entries_pass() {
    let mut transfer = Transfer::begin(machine(Policy::Lru));
    push(&mut transfer, (0, 1_500), false, |_| ());
    each_key(&mut transfer.sender, (0, 0..2_000), put, 100);
    let list_bytes = transfer.unsent_bytes() - 2_000 * transfer.sender.shard().cost(4, 100);
    for _ in 0..100 {
        transfer.send(256);
        push(&mut transfer, (0, 1), false, |_| ());
        commit(&mut transfer.sender);
    }
    assert!(transfer.unsent_bytes() < list_bytes + 120_000);
    transfer.finish(|_| ());
}

#[test]
fn the_receiver_evicts_the_entries_that_were_read_last() {
    let mut sender = filled(Policy::Lru);
    for key in 0..1_000_u32 {
        sender.shard_mut().get(&key.to_be_bytes());
    }
    let mut transfer = Transfer::begin(sender);
    transfer.send_all();
    each_key(&mut transfer.sender, (1, 0..500), delete, 0);
    commit(&mut transfer.sender);
    let (_, mut received) = transfer.finish(|_| ());
    let mut victims = Vec::new();
    received.propose_victims(1 << 40, 0, &mut victims);
    let read: Vec<u64> = (500..1_000_u32).map(|key| received.hash(&key.to_be_bytes())).collect();
    assert!(victims[..1_000].iter().all(|victim| !read.contains(&victim.hash)));
}

#[test]
fn shedding_evicts_exactly_the_unsent_entries() {
    let mut transfer = Transfer::begin(filled(Policy::S3Fifo));
    transfer.send_all();
    each_key(&mut transfer.sender, (0, 1_900..2_100), put, 50);
    transfer.sender.shard_mut().shed_unsent();
    let mut victims = Vec::new();
    let mut budget = SweepBudget::of_entries(usize::MAX);
    transfer.sender.shard_mut().propose_unsent(&mut budget, &mut victims);
    evict(&mut transfer.sender, victims);
    commit(&mut transfer.sender);
    assert_eq!(transfer.unsent_bytes(), 0);
    assert_eq!(transfer.finish(|_| ()).1.stats().records, 2_400);
}

#[test]
fn a_pre_copy_whose_removals_are_not_taken_is_abandoned_and_another_can_follow() {
    let mut sender = machine(Policy::S3Fifo);
    let parts = || (0..9).map(|part| (0, part * 30_000..(part + 1) * 30_000));
    for keys in parts() {
        each_key(&mut sender, keys, put, 1);
        commit(&mut sender);
    }
    sender.shard_mut().precopy_begin().unwrap();
    while sender.shard_mut().precopy_slice(4_096, |_| ()) == Progress::More {}
    for keys in parts() {
        assert!(sender.shard().precopy_status().is_some());
        each_key(&mut sender, keys, delete, 0);
        commit(&mut sender);
    }
    assert!(sender.shard().precopy_status().is_none() && sender.shard().stats().snapshot_bytes == 0);
    each_key(&mut sender, (0, 0..10), put, 1);
    commit(&mut sender);
    while sender.shard_mut().snapshot_slice(4_096, |_| ()) == Progress::More {}
    assert_eq!(Transfer::begin(sender).finish(|_| ()).1.stats().records, 10);
}

generation_mutants::planted! {
    keys_that_change_after_they_were_sent_are_sent_again_or_removed: ChangeNotResent | RemovalNotSent,
}
