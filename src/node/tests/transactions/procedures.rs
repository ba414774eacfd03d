//! Procedures: steps run in place at the leader, and a follower applies their effects.

use generation_engine::atomic::{EffectsWriter, Stage};
use generation_engine::collection::{LIST, ZSET};
use generation_engine::{Admission, Misfit, Obstacle, Unit, UnitLimit};
use generation_proto::collection::Kind;
use generation_proto::procedure::ProcedureReply;

use super::*;

/// A procedure that has run, with the index that it read.
struct Procedure(EffectsWriter, u64, Stage);

impl Procedure {
    fn operation(&self, seq: Option<u64>) -> Operation<'_> {
        Operation::Atomic(Atomic {
            request: Request::Effects(self.0.finish(self.2, self.1, Some(b"results"))),
            database: 0,
            session: seq.map(|seq| SessionWrite {
                session: 7,
                seq,
                first_unacked: 1,
                share: None,
            }),
        })
    }
}

fn admission() -> Admission {
    Admission {
        borrow_above_bytes: u64::MAX,
        claim: generation_engine::Claim::None,
        max_bytes: 8 << 20,
    }
}

impl Replica {
    fn open(&mut self) {
        self.changes.clear();
        self.machine.open_entry(self.now_ms);
    }

    /// Runs each list of steps as a unit of the open entry, one step at a time.
    fn try_procedure(&mut self, stage: Stage, units: &[&[Step<'_>]]) -> Result<Procedure, Misfit> {
        let mut unit = Unit::default();
        let mut effects = EffectsWriter::default();
        let shard = self.machine.shard_mut();
        for steps in units {
            unit.begin(shard);
            for step in *steps {
                unit.execute(shard, self.database, &tolerant(&[*step])).unwrap();
            }
            let mut notify = |change: generation_engine::Change<'_>| {
                self.changes.push((change.kind, change.key.to_vec(), change.continues));
            };
            let kept = unit.keep(shard, &mut effects, admission(), Some(&mut notify));
            kept.inspect_err(|_| unit.discard(shard))?;
        }
        Ok(Procedure(effects, shard.current_index() - 1, stage))
    }

    /// A procedure that has run in an entry of its own, which was taken back.
    fn procedure(&mut self, units: &[&[Step<'_>]]) -> Procedure {
        self.open();
        let procedure = self.try_procedure(Stage::Whole, units).unwrap();
        self.machine.rewind();
        procedure
    }

    /// The changes of each unit of the last entry, by key.
    fn reported(&self) -> Vec<BTreeMap<&[u8], ChangeKind>> {
        let units = self.changes.split_inclusive(|(.., continues)| !continues);
        // A unit removes an expired entry that it writes and deletes again, and a transaction leaves it to the sweep.
        let writes = units.map(|unit| unit.iter().filter(|(kind, ..)| *kind != ChangeKind::Expire));
        writes
            .map(|unit| unit.map(|(kind, key, _)| (&key[..], *kind)).collect::<BTreeMap<_, _>>())
            .filter(|unit| !unit.is_empty())
            .collect()
    }

    /// The value, the expiry and the pin of each key.
    fn entries(&self) -> [Option<(generation_engine::Text<'_>, u64, bool)>; 3] {
        let shard = self.machine.shard();
        [A, B, C].map(|key| {
            let entry = shard.peek(key)?;
            Some((entry.value, entry.expires_at_ms, shard.is_pinned(key)))
        })
    }
}

fn tolerant(then: &[Step<'_>]) -> atomic::Txn<'static> {
    txn(&Program {
        continue_on_error: true,
        then,
        ..Program::default()
    })
}

/// How many units were applied, and why the next was not.
fn applied(reply: &Reply) -> (u16, Option<Outcome>) {
    let Reply::Effects(answer) = reply else {
        panic!("{reply:?}");
    };
    let reply = ProcedureReply::decode(answer.body()).unwrap();
    (reply.applied, reply.refusal)
}

#[test]
fn effects_leave_the_entries_and_events_that_their_transactions_would() {
    let mut seed = 7_u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    let keys = [A, B, C];
    let values = [&b"1"[..], b"-7", b"text", b"", &[b'x'; 300]];
    let mut direct = Replica::new();
    let mut leader = Replica::new();
    let mut led = Replica::new();
    for round in 0..4_000 {
        direct.now_ms += below(200) as u64;
        (leader.now_ms, led.now_ms) = (direct.now_ms, direct.now_ms);
        let mut units = vec![Vec::new(); 1 + below(4)];
        for unit in &mut units {
            for _ in 0..=below(4) {
                let key = keys[below(3)];
                let to = keys[below(3)];
                let value = values[below(5)];
                let expiry = [
                    Expiry::Never,
                    Expiry::Keep,
                    Expiry::After(1 + below(900) as u64),
                    Expiry::At(1),
                ][below(4)];
                let only = ExpireIf::Always;
                let offset = below(8) as u32;
                let action = match below(8) {
                    0 => Action::Delete,
                    1 | 2 => put(key, value, expiry, matches!(expiry, Expiry::After(ms) if ms > 300)).action,
                    3 => Action::Append { value },
                    4 => Action::SetRange { offset, value },
                    5 => Action::Expire { expiry, only },
                    6 => incr(key, 1, i64::MIN, i64::MAX).action,
                    _ => rename(key, to, offset > 5).action,
                };
                unit.push(Step::new(key, action));
            }
        }
        let operations: Vec<_> = units
            .iter()
            .map(|unit| direct.atomic(Request::Txn(tolerant(unit))))
            .collect();
        direct.apply(&operations);
        let before = led.machine.shard().used_bytes();
        let hash = leader.machine.state_hash();
        // Two procedures share the entry.
        let lists: Vec<_> = units.iter().map(Vec::as_slice).collect();
        let (first, second) = lists.split_at(below(lists.len()));
        let mut run = |stage| {
            leader.machine.rewind();
            leader.open();
            let procedures = [first, second].map(|units| leader.try_procedure(stage, units).unwrap());
            // The effects of format 6 cannot remove an expired entry.
            let removes_expired = leader.changes.iter().any(|(kind, ..)| *kind == ChangeKind::Expire);
            (stage == Stage::Whole || !removes_expired).then_some(procedures)
        };
        let older = run(Stage::Checked).filter(|_| round % 2 == 0);
        let procedures = older.unwrap_or_else(|| run(Stage::Whole).unwrap());
        assert_eq!(leader.machine.state_hash(), hash, "nothing is committed");
        leader.machine.close_entry();
        leader.machine.commit_entry();
        let operations = procedures.each_ref().map(|procedure| procedure.operation(None));
        let replies = led.apply(&operations);
        assert_eq!(applied(&replies[1]), (second.len() as u16, None));
        assert_eq!(led.entries(), direct.entries(), "{units:?}");
        assert_eq!(led.reported(), direct.reported(), "{units:?}");
        assert_eq!(led.changes, leader.changes, "{units:?}");
        assert_eq!(led.machine.state_hash(), leader.machine.state_hash(), "{units:?}");
        let announced: u64 = operations.iter().map(Operation::max_cost).sum();
        assert!(led.machine.shard().used_bytes() <= before + announced, "{units:?}");
    }
}

#[test]
fn effects_hold_only_directly_after_the_entry_that_they_read() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, b"1")]);
    let procedure = replica.procedure(&[&[incr(A, 1, 0, 9)]]);
    replica.apply(&[]);
    assert_eq!(replica.apply(&[procedure.operation(None)]), [Reply::Outdated]);
    assert_eq!(replica.value(A), Some(&b"1"[..]));
}

#[test]
fn a_repeated_procedure_gets_its_first_results_and_voids_those_that_built_on_its_second_run() {
    let mut replica = Replica::new();
    replica.apply(&[Operation::OpenSession { session: 7 }]);
    let count: &[&[Step<'_>]] = &[&[incr(A, 1, 0, 9)]];
    let first = replica.procedure(count);
    let Reply::Effects(answer) = replica.apply(&[first.operation(Some(1))]).remove(0) else {
        panic!("not applied");
    };
    assert_eq!(
        ProcedureReply::decode(answer.body()).unwrap().results,
        Some(&b"results"[..])
    );
    replica.open();
    let [again, next] = [(); 2].map(|()| replica.try_procedure(Stage::Whole, count).unwrap());
    let replies = replica.apply(&[again.operation(Some(1)), next.operation(Some(2))]);
    assert_eq!(replies, [Reply::Atomic(answer), Reply::Outdated]);
    assert_eq!(replica.value(A), Some(&b"1"[..]));
}

#[test]
fn a_unit_that_does_not_fit_changes_nothing() {
    let mut replica = Replica::with(ShardConfig {
        policy: Policy::NoEvict,
        budget_bytes: 1_000,
        ..ShardConfig::default()
    });
    replica.open();
    let units: [&[Step<'_>]; 2] = [&[Step::put(A, b"1")], &[Step::put(A, b"2"), Step::put(B, &[0; 2_000])]];
    assert!(matches!(replica.try_procedure(Stage::Whole, &units), Err(Misfit::Room(need)) if need.bytes > 2_000));
    assert_eq!([A, B].map(|key| replica.value(key)), [Some(&b"1"[..]), None]);
}

#[test]
fn only_workers_may_use_the_reserve_of_a_full_shard() {
    let mut replica = Replica::with(ShardConfig {
        policy: Policy::NoEvict,
        budget_bytes: 1 << 20,
        ..ShardConfig::default()
    });
    replica.open();
    let shard = replica.machine.shard_mut();
    let mut number = 0_u32;
    // A unit that edits each key, given with its kind: it removes the first element, or adds one of so many bytes.
    let mut edit = |edits: &[(&[u8], u8, Option<usize>)]| {
        let mut unit = Unit::default();
        unit.begin(shard);
        // The worker pops and reschedules, and another identity writes everything else.
        let identity = u64::from(edits.iter().any(|&(_, kind, len)| len.is_none() || kind == ZSET));
        unit.set_claimant(generation_engine::Claimant {
            identity,
            connection: identity,
        });
        for &(name, kind, len) in edits {
            number += 1;
            let mut key = unit.open(shard, (0, name), false);
            let id = number.to_be_bytes();
            let value = vec![0; len.unwrap_or(0)];
            let element = [(if kind == LIST { &[][..] } else { &id[..] }, &value[..])];
            let (ranks, added) = if len.is_some() {
                (u64::MAX..u64::MAX, &element[..])
            } else {
                (0..1, &[][..])
            };
            unit.splice(shard, (&mut key, kind), &ranks, added).unwrap();
            unit.close(shard, &mut key);
        }
        let kept = unit.keep(shard, &mut EffectsWriter::default(), admission(), None);
        kept.inspect_err(|_| unit.discard(shard)).is_ok()
    };
    let push = (A, LIST, Some(100));
    let pop = (A, LIST, None);
    let retry = (B, ZSET, Some(500));
    while edit(&[push]) {}
    assert!(!edit(&[retry]), "nothing was taken");
    for _ in 0..10 {
        assert!(edit(&[pop, retry]) && edit(&[pop]));
        assert!(!edit(&[push]) && !edit(&[(C, Kind::Hash as u8, Some(100))]));
        assert!(edit(&[retry]));
    }
    let rescheduled = (0..1_000).take_while(|_| edit(&[retry])).count();
    assert!(
        rescheduled < 64 && edit(&[pop, retry]),
        "the reserve of 32 KiB bounds them, and its last part is left for taking"
    );
}

#[test]
fn what_is_not_committed_cannot_be_read_and_is_taken_back() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, b"1"), Step::put(B, b"2"), Step::put(C, b"3")]);
    let hash = replica.machine.state_hash();
    replica.open();
    let unit = [Step::put(A, b"4"), Step::new(B, Action::Delete)];
    replica.try_procedure(Stage::Whole, &[&unit]).unwrap();
    replica.machine.apply_operation(&Operation::OpenSession { session: 7 });
    let obstacles = |replica: &Replica| [A, B, C].map(|key| replica.machine.shard().obstacle(0, key));
    let uncommitted = Some(Obstacle::Uncommitted);
    assert_eq!(obstacles(&replica), [uncommitted, uncommitted, None]);
    replica.machine.rewind();
    replica.machine.check();
    assert_eq!((obstacles(&replica), replica.machine.state_hash()), ([None; 3], hash));
    assert_eq!([A, B].map(|key| replica.value(key)), [Some(&b"1"[..]), Some(b"2")]);
}

#[test]
fn an_append_logs_only_what_it_appends() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, &vec![b'x'; 1 << 20])]);
    let append = Step::new(A, Action::Append { value: b"y" });
    let procedure = replica.procedure(&[&[append, append]]);
    assert!(procedure.0.len_bytes() < 64);
    replica.apply(&[procedure.operation(None)]);
    assert!(replica.text(A).unwrap().to_vec().ends_with(b"xxyy"));
}

#[test]
fn one_unit_spans_databases_and_watchers_see_all_of_it() {
    let mut replica = Replica::new();
    replica.open();
    let mut unit = Unit::default();
    let mut effects = EffectsWriter::default();
    let shard = replica.machine.shard_mut();
    unit.begin(shard);
    for (database, key) in [(0, A), (3, A), (0, B), (3, C)] {
        unit.execute(shard, database, &only(&[Step::put(key, &[database])]))
            .unwrap();
    }
    unit.keep(shard, &mut effects, admission(), None).unwrap();
    replica.apply(&[Procedure(effects, 0, Stage::Whole).operation(None)]);
    let puts = [(A, true), (A, true), (B, true), (C, false)]
        .map(|(key, continues)| (ChangeKind::Put, key.to_vec(), continues));
    assert_eq!(replica.changes, puts);
    let in_three = |shard: &mut generation_engine::Shard| {
        [A, B, C].map(|key| shard.peek(key).map(|entry| entry.value.slice(0..1)[0]))
    };
    assert_eq!(
        replica.machine.shard_mut().in_database(3, in_three),
        [Some(3), None, Some(3)]
    );
}

#[test]
fn a_unit_may_write_only_so_many_keys_between_two_parts() {
    let mut replica = Replica::new();
    let mut unit = Unit::default();
    replica.open();
    let shard = replica.machine.shard_mut();
    unit.begin(shard);
    let write = |number: usize| {
        let key = number.to_string();
        let result = unit.execute(shard, 0, &only(&[Step::put(key.as_bytes(), b"")]));
        result.err().map(|limit| (number, limit))
    };
    assert_eq!((0..50_000).find_map(write), Some((48_000, UnitLimit::Keys)));
}
