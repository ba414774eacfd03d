//! Transactions and prefix deletions, encoded by the protocol and applied by the engine through log entries.

mod procedures;

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_engine::atomic::{self, Answer, Atomic, DeletePrefix, Request};
use generation_engine::batch::{Batch, BatchWriter, Operation, PushError};
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::{SessionLimits, SessionTable, SessionWrite};
use generation_engine::{ChangeKind, Command, Condition, Policy, Progress, ShardConfig};
use generation_proto::prefix::Deleted;
use generation_proto::txn::{
    Abort, Action, Compare, ExpireIf, Expiry, Outcome, Program, Relation, Step, Test, TxnReply,
};
use generation_proto::{Limits, RequestError, Status};

const A: &[u8] = b"{t}a";
const B: &[u8] = b"{t}b";
const C: &[u8] = b"{t}c";

/// Shard time is ahead of the wall clock by this much.
const LEAD_MS: u64 = 500;

struct Replica {
    machine: Machine,
    now_ms: u64,
    database: u8,
    session: Option<SessionWrite>,
    /// The changes of the last entry: kind, key, and whether the transaction continues.
    changes: Vec<(ChangeKind, Vec<u8>, bool)>,
}

impl Replica {
    fn new() -> Self {
        Self::with(ShardConfig::default())
    }

    fn with(config: ShardConfig) -> Self {
        Self {
            machine: Machine::new(config, SessionLimits::default(), 1),
            now_ms: 10_000,
            database: 0,
            session: None,
            changes: Vec::new(),
        }
    }

    fn apply(&mut self, operations: &[Operation<'_>]) -> Vec<Reply> {
        let mut writer = BatchWriter::new();
        for operation in operations {
            writer.push(operation).unwrap();
        }
        let entry = writer.finish(self.now_ms);
        let index = self.machine.log_index() + 1;
        let mut replies = Vec::new();
        let mut last = 0;
        self.changes.clear();
        let batch = Batch::parse(&entry).unwrap();
        self.machine.apply_notifying(
            index,
            &batch,
            |_, reply| replies.push(reply),
            |change| {
                assert!(std::mem::replace(&mut last, change.version.get()) < change.version.get());
                self.changes.push((change.kind, change.key.to_vec(), change.continues));
            },
        );
        self.machine.check();
        replies
    }

    fn atomic<'a>(&self, request: Request<'a>) -> Operation<'a> {
        Operation::Atomic(Atomic {
            request,
            database: self.database,
            session: self.session,
        })
    }

    fn answer(&mut self, request: Request<'_>) -> Answer {
        match self.apply(&[self.atomic(request)]).remove(0) {
            Reply::Atomic(answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, program: &Program<'_>) -> TxnReply<'static> {
        let answer = self.answer(Request::Txn(txn(program)));
        TxnReply::decode(answer.body().to_vec().leak()).unwrap()
    }

    fn steps(&mut self, then: &[Step<'_>]) -> TxnReply<'static> {
        self.run(&Program {
            then,
            ..Program::default()
        })
    }

    fn outcomes(&mut self, then: &[Step<'_>]) -> Vec<Outcome> {
        self.steps(then).results.iter().map(|result| result.outcome).collect()
    }

    /// A string that is too short for pages.
    fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.text(key).map(|text| text.flat().unwrap())
    }

    fn text(&self, key: &[u8]) -> Option<generation_engine::Text<'_>> {
        self.machine.shard().peek(key).map(|entry| entry.value)
    }

    fn fill(&mut self, prefix: &str, count: usize) {
        let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number}")).collect();
        let puts = keys.iter().map(|key| Operation::Command {
            command: Command::Put {
                key: key.as_bytes(),
                value: b"v",
                expires_at_ms: 0,
                condition: Condition::None,
            },
            session: None,
            database: self.database,
        });
        let puts: Vec<_> = puts.collect();
        self.apply(&puts);
    }

    /// The count of each step.
    fn delete_prefix(&mut self, prefix: &[u8], dry_run: bool) -> Vec<u32> {
        let mut counts = Vec::new();
        let mut next = Some(0);
        while let Some(cursor) = next {
            let answer = self.answer(Request::DeletePrefix(DeletePrefix {
                prefix,
                cursor,
                limit: 100,
                dry_run,
                is_confined: false,
                found: None,
            }));
            let deleted = Deleted::decode(answer.body()).unwrap();
            counts.push(deleted.count);
            next = deleted.next;
        }
        counts
    }
}

fn txn(program: &Program<'_>) -> atomic::Txn<'static> {
    let limits = Limits::default();
    let body = program.build(&limits, Box::leak(Box::default())).unwrap().as_body();
    assert_eq!(generation_proto::txn::Body::parse(body.bytes()), Some(body));
    atomic::Txn {
        program: body,
        lead_ms: LEAD_MS.cast_signed(),
        max_value_len: limits.max_value_len as u32,
        max_len: limits.max_txn_len() as u32,
    }
}

fn only(then: &[Step<'_>]) -> atomic::Txn<'static> {
    txn(&Program {
        then,
        ..Program::default()
    })
}

fn put<'a>(key: &'a [u8], value: &'a [u8], expiry: Expiry, pin: bool) -> Step<'a> {
    Step::new(key, Action::Put { value, expiry, pin })
}

fn incr(key: &[u8], delta: i64, min: i64, max: i64) -> Step<'_> {
    Step::new(
        key,
        Action::Incr {
            delta,
            min,
            max,
            expiry: Expiry::After(1_000),
        },
    )
}

fn rename<'a>(key: &'a [u8], to: &'a [u8], if_absent: bool) -> Step<'a> {
    Step::new(key, Action::Rename { to, if_absent })
}

fn aborted(step: u16, reason: Outcome) -> TxnReply<'static> {
    TxnReply {
        succeeded: true,
        abort: Some(Abort { step, reason }),
        ..TxnReply::default()
    }
}

#[test]
fn a_counter_gets_its_ttl_when_it_is_created_and_stops_at_its_bound() {
    let mut replica = Replica::new();
    let hit = [incr(A, 1, 0, 2)];
    let first = replica.steps(&hit).results[0];
    assert_eq!(
        (first.number, first.previous_version, first.expires_at_ms),
        (1, 0, 11_000 - LEAD_MS)
    );
    replica.now_ms += 999;
    let second = replica.steps(&hit).results[0];
    assert_eq!(
        (second.number, second.previous_version, second.expires_at_ms),
        (2, first.version, first.expires_at_ms)
    );
    assert_eq!(replica.steps(&hit), aborted(0, Outcome::OutOfBounds));
    let lenient = Program {
        continue_on_error: true,
        then: &hit,
        ..Program::default()
    };
    let refused = replica.run(&lenient).results[0];
    assert_eq!(
        (refused.outcome, refused.number, refused.version),
        (Outcome::OutOfBounds, 2, second.version)
    );
    replica.now_ms += 1;
    assert_eq!(replica.steps(&hit).results[0].number, 1);
}

#[test]
fn comparisons_choose_the_list() {
    use Relation::{Equal, Greater, Less, NotEqual};
    let mut replica = Replica::new();
    let version = replica.steps(&[Step::put(A, b"m")]).results[0].version;
    for (key, test, holds) in [
        (A, Test::Present, true),
        (A, Test::Absent, false),
        (B, Test::Absent, true),
        (A, Test::Version(Equal, version), true),
        (A, Test::Version(NotEqual, version), false),
        (A, Test::Version(Less, version + 1), true),
        (A, Test::Version(Greater, version), false),
        (B, Test::Version(Equal, 0), true),
        (A, Test::Value(Equal, b"m"), true),
        (A, Test::Value(Less, b"n"), true),
        (A, Test::Value(Greater, b"n"), false),
        (B, Test::Value(Equal, b""), false),
        (B, Test::Value(Less, b"n"), false),
        (B, Test::Value(NotEqual, b""), true),
    ] {
        let reply = replica.run(&Program {
            compares: &[
                Compare {
                    key: A,
                    test: Test::Present,
                },
                Compare { key, test },
            ],
            then: &[Step::put(C, b"then")],
            otherwise: &[Step::get(A), Step::put(C, b"else")],
            ..Program::default()
        });
        assert_eq!(
            (reply.succeeded, reply.results.len()),
            (holds, if holds { 1 } else { 2 }),
            "{test:?}"
        );
        assert_eq!(replica.value(C).unwrap(), if holds { b"then" } else { b"else" });
    }
}

#[test]
fn steps_see_each_other_and_watchers_see_the_net_effect() {
    let mut replica = Replica::new();
    replica.steps(&[put(A, b"old", Expiry::At(20_000), true)]);
    let reply = replica.steps(&[
        put(A, b"new", Expiry::Keep, false).returning_value(),
        Step::put(A, b"skipped").when(Test::Absent).returning_value(),
        Step::new(A, Action::Append { value: b"er" }),
        Step::new(A, Action::SetRange { offset: 6, value: b"!" }),
        Step::put(C, b"transient"),
        rename(A, C, true),
        Step::new(C, Action::Delete)
            .when(Test::Value(Relation::Equal, b"transient"))
            .returning_value(),
        rename(A, B, true),
        Step::get(A),
        Step::new(B, Action::Get),
    ]);
    let seen: Vec<_> = reply
        .results
        .iter()
        .map(|result| (result.outcome, result.number, result.value))
        .collect();
    let done = (Outcome::Done, 0, None);
    assert_eq!(
        seen,
        [
            (Outcome::Done, 0, Some(&b"old"[..])),
            (Outcome::ConditionFailed, 0, Some(b"new")),
            (Outcome::Done, 5, None),
            (Outcome::Done, 7, None),
            done,
            (Outcome::ConditionFailed, 0, None),
            (Outcome::Done, 0, Some(b"transient")),
            done,
            (Outcome::NotFound, 0, None),
            (Outcome::Done, 7, None),
        ]
    );
    assert_eq!(
        (reply.results[9].expires_at_ms, reply.results[9].pinned),
        (20_000, true)
    );
    assert_eq!(replica.value(B).unwrap(), b"newer\0!");
    assert_eq!(
        replica.changes,
        [
            (ChangeKind::Delete, A.to_vec(), true),
            (ChangeKind::Put, B.to_vec(), false)
        ]
    );
}

#[test]
fn expiry_changes_follow_their_conditions() {
    use ExpireIf::{Always, Earlier, Later, Set, SetAndEarlier, Unset};
    let expire = |expiry, only| Step::new(A, Action::Expire { expiry, only });
    let mut replica = Replica::new();
    for (before, holding) in [
        (Expiry::Never, &[Always, Unset, Earlier][..]),
        (Expiry::After(100), &[Always, Set, Later]),
        (Expiry::After(200), &[Always, Set]),
        (Expiry::After(300), &[Always, Set, Earlier, SetAndEarlier]),
    ] {
        for only in [Always, Unset, Set, Later, Earlier, SetAndEarlier] {
            replica.steps(&[put(A, b"v", before, false)]);
            let outcomes = replica.outcomes(&[expire(Expiry::After(200), only)]);
            assert_eq!(
                outcomes == [Outcome::Done],
                holding.contains(&only),
                "{before:?} {only:?}"
            );
            assert_eq!(replica.value(A).unwrap(), b"v");
        }
    }
    replica.steps(&[put(A, b"v", Expiry::After(9), true)]);
    assert!(replica.steps(&[expire(Expiry::After(99), Always)]).results[0].pinned);
    assert!(replica.machine.shard().is_pinned(A));
    replica.steps(&[expire(Expiry::Never, Set)]);
    assert_eq!(replica.machine.shard().pinned(), (0, 0));
    let past = expire(Expiry::At(replica.now_ms - LEAD_MS), Always);
    assert_eq!(replica.outcomes(&[past, past]), [Outcome::Done, Outcome::NotFound]);
    assert_eq!(replica.changes, [(ChangeKind::Delete, A.to_vec(), false)]);
}

#[test]
fn a_transaction_that_fails_changes_nothing() {
    let mut replica = Replica::with(ShardConfig {
        budget_bytes: 10_000,
        policy: Policy::NoEvict,
        ..ShardConfig::default()
    });
    let large = &[7; 6_000][..];
    let max = i64::MAX.to_string();
    replica.steps(&[Step::put(A, large), Step::put(B, max.as_bytes())]);
    let before = replica.machine.state_hash();
    for (step, reason) in [
        (incr(A, 1, i64::MIN, i64::MAX), Outcome::NotANumber),
        (incr(B, 1, i64::MIN, i64::MAX), Outcome::Overflow),
        (Step::put(B, large), Outcome::OutOfMemory),
        (put(B, &large[..3_000], Expiry::After(9), true), Outcome::PinLimit),
        (
            Step::new(
                B,
                Action::SetRange {
                    offset: u32::MAX,
                    value: b"x",
                },
            ),
            Outcome::ValueTooLarge,
        ),
    ] {
        assert_eq!(
            replica.steps(&[Step::put(C, b"1"), step, Step::get(C)]),
            aborted(1, reason)
        );
        assert_eq!((replica.machine.state_hash(), replica.changes.len()), (before, 0));
    }
    // Only the net effect must fit.
    assert_eq!(
        replica.outcomes(&[Step::put(B, large), Step::new(A, Action::Delete)]),
        [Outcome::Done; 2]
    );
}

#[test]
fn short_requests_cannot_copy_long_values_without_bound() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, &vec![7; 5 << 20])]);
    assert_eq!(
        replica.steps(&[Step::get(A), Step::get(A)]),
        aborted(1, Outcome::TooLarge)
    );
    let append = replica.atomic(Request::Txn(only(&[Step::new(A, Action::Append { value: b"x" })])));
    let mut entry = vec![append; 20];
    entry.push(replica.atomic(Request::Txn(only(&[Step::put(B, b"small"), Step::get(B)]))));
    let throttled: Vec<_> = replica
        .apply(&entry)
        .iter()
        .map(|reply| *reply == Reply::Throttled)
        .collect();
    assert_eq!(throttled, [&[false; 7][..], &[true; 13], &[false]].concat());
    assert_eq!(replica.text(A).unwrap().len(), (5 << 20) + 7);
    assert_ne!(replica.apply(&[append]), [Reply::Throttled]);
}

#[test]
fn a_log_entry_has_a_position_for_every_change() {
    let largest = Replica::new().atomic(Request::Txn(only(&vec![rename(A, B, false); 1024])));
    let mut writer = BatchWriter::new();
    assert_eq!((0..32).filter(|_| writer.push(&largest).is_ok()).count(), 32);
    assert_eq!(writer.push(&Operation::AllocateReplicaId), Err(PushError::Full));
    let mut entry = writer.finish(1);
    assert_eq!(entry[0], generation_proto::format::ATOMIC);
    entry[4] += 1;
    entry.extend([49, 0]);
    assert!(Batch::parse(&entry).is_err());
}

#[test]
fn a_retry_gets_the_first_answer_also_from_a_snapshot() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(B, b"short"), Step::put(C, &vec![7; 70_000])]);
    replica.apply(&[Operation::OpenSession { session: 1 }]);
    let attempt = |replica: &mut Replica, seq, key| {
        replica.session = Some(SessionWrite {
            session: 1,
            seq,
            first_unacked: 1,
            share: None,
        });
        replica.steps(&[incr(A, 1, 0, 9), Step::new(key, Action::Delete).returning_value()])
    };
    let short = attempt(&mut replica, 1, B);
    let mut long = attempt(&mut replica, 2, C);
    assert_eq!(long.results[1].value.take().unwrap().len(), 70_000);
    long.values_omitted = true;

    let sessions = replica.machine.sessions_mut();
    let mut image = Vec::new();
    sessions.image_begin();
    assert_eq!(sessions.image_slice(usize::MAX, &mut image), Progress::Done);
    let mut loaded = SessionTable::new(SessionLimits::default());
    loaded.load(&image).unwrap();
    assert_eq!(
        (loaded.digest(), loaded.used_bytes()),
        (sessions.digest(), sessions.used_bytes())
    );
    assert!(loaded.used_bytes() < 1_000);
    assert!((1..image.len()).all(|len| SessionTable::new(SessionLimits::default()).load(&image[..len]).is_err()));
    *sessions = loaded;

    assert_eq!(
        (attempt(&mut replica, 1, B), attempt(&mut replica, 2, C)),
        (short, long)
    );
    assert_eq!(replica.value(A).unwrap(), b"2");
}

#[test]
fn unacknowledged_values_leave_room_in_the_session_table() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, &vec![7; 60_000])]);
    replica.apply(&[Operation::OpenSession { session: 1 }]);
    for seq in 1..=300 {
        replica.session = Some(SessionWrite {
            session: 1,
            seq,
            first_unacked: 1,
            share: None,
        });
        assert!(replica.steps(&[Step::get(A)]).results[0].value.is_some());
    }
    let sessions = replica.machine.sessions();
    assert!(sessions.used_bytes() < sessions.limits().max_bytes / 2);
}

#[test]
fn making_room_spares_the_keys_of_the_transaction() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let mut replica = Replica::with(ShardConfig {
            max_records: Some(10),
            policy,
            ..ShardConfig::default()
        });
        // The oldest entries are only compared and read.
        replica.steps(&[Step::put(A, b"1"), Step::put(B, b"1")]);
        replica.fill("other", 8);
        let operation = replica.atomic(Request::Txn(txn(&Program {
            compares: &[Compare {
                key: A,
                test: Test::Present,
            }],
            then: &[Step::get(B), Step::put(C, b"1"), Step::put(b"{t}d", b"1")],
            ..Program::default()
        })));
        let shard = replica.machine.shard_mut();
        let mut victims = Vec::new();
        let mut need = shard.need_of(&operation);
        assert!(shard.offer_room(&mut need, &mut victims));
        assert_eq!((need.records, victims.len(), shard.stats().offered), (2, 2, 2));
        let evictions = victims.iter().map(|victim| {
            Command::Evict {
                hash: victim.hash,
                version: victim.version,
            }
            .into()
        });
        replica.apply(&evictions.chain([operation]).collect::<Vec<_>>());
        assert!([A, B, C].iter().all(|key| replica.text(key).is_some()), "{policy:?}");
    }
}

#[test]
fn a_read_reports_what_has_expired_by_the_clock_alone() {
    let mut replica = Replica::new();
    replica.steps(&[put(A, b"v", Expiry::After(100), false)]);
    for (now_ms, outcome) in [(10_099, Outcome::Done), (10_100, Outcome::NotFound)] {
        let (answer, due) = replica.machine.shard_mut().read_txn(&only(&[Step::get(A)]), now_ms);
        assert_eq!(TxnReply::decode(answer.body()).unwrap().results[0].outcome, outcome);
        assert_eq!(due.is_some(), outcome == Outcome::NotFound);
    }
}

#[test]
fn a_prefix_is_deleted_in_the_same_steps_whatever_the_layout_of_the_index() {
    let counts = [0, 20_000].map(|churn| {
        let mut replica = Replica::new();
        replica.fill("churn", churn);
        let everything = DeletePrefix {
            prefix: b"",
            cursor: 0,
            limit: 4096,
            dry_run: false,
            is_confined: false,
            found: None,
        };
        replica.apply(&[replica.atomic(Request::DeletePrefix(everything)); 5]);
        replica.fill("page:", 1_000);
        replica.fill("user:", 10);
        replica.database = 3;
        replica.fill("page:", 50);
        replica.database = 0;
        let counted = replica.delete_prefix(b"page:", true);
        assert_eq!(replica.machine.shard().stats().records, 1_060);
        assert_eq!(replica.delete_prefix(b"page:", false), counted);
        assert_eq!((counted.iter().sum::<u32>(), counted.len()), (1_000, 11));
        replica.database = 3;
        assert_eq!(replica.delete_prefix(b"", false).iter().sum::<u32>(), 50);
        assert_eq!(
            (replica.machine.shard().stats().records, replica.changes.len()),
            (10, 50)
        );
        counted
    });
    assert_eq!(counts[0], counts[1]);
}

#[test]
fn invalid_transactions_are_refused_with_a_reason() {
    let refusal = |then: &[Step<'_>]| {
        let program = Program {
            then,
            ..Program::default()
        };
        program.build(&Limits::default(), &mut BytesMut::new()).unwrap_err()
    };
    assert_eq!(refusal(&[Step::get(b"a"), Step::get(b"b")]), RequestError::CrossSlot);
    assert_eq!(refusal(&[rename(b"a", b"b", false)]), RequestError::CrossSlot);
    assert!(RequestError::CrossSlot.to_string().contains("{user:1}:name"));
    let large = vec![0; 5 << 20];
    let many = vec![Step::get(A); 1025];
    for then in [
        &[][..],
        &many,
        &[Step::get(b"")],
        &[put(A, b"", Expiry::Never, true)],
        &[incr(A, 1, 1, 0)],
        &[Step::put(A, &large), Step::put(B, &large)],
    ] {
        assert_eq!(refusal(then).status(), Status::InvalidArgument);
    }
}

/// Random transactions on few keys, against a map that executes them one step at a time and is restored when one aborts.
#[test]
fn random_transactions_match_a_model() {
    let mut seed = 1_u64;
    let mut below = |bound: usize| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % bound
    };
    let keys = [A, B, C];
    let values = [&b"1"[..], b"-7", b"text", b"", &[b'x'; 300]];
    let mut replica = Replica::new();
    let mut model = BTreeMap::<&[u8], (Vec<u8>, u64)>::new();
    for _ in 0..5_000 {
        replica.now_ms += below(300) as u64;
        let now_ms = replica.now_ms;
        model.retain(|_, (_, until_ms)| *until_ms > now_ms);
        let mut next = model.clone();
        let mut steps = Vec::new();
        let mut expected = Vec::new();
        let mut abort = None;
        for number in 0..=below(5) {
            let key = keys[below(3)];
            let to = keys[below(3)];
            let value = values[below(5)];
            let ttl_ms = below(900) as u64;
            let old = next.get(key).cloned();
            let (held, until_ms) = old.clone().unwrap_or((Vec::new(), u64::MAX));
            let (action, new) = match below(7) {
                0 => (Action::Get, old.clone()),
                1 => (Action::Delete, None),
                2 => (
                    put(key, value, Expiry::After(ttl_ms), ttl_ms > 500).action,
                    Some((value.to_vec(), now_ms + ttl_ms)),
                ),
                3 => (Action::Append { value }, Some(([&held, value].concat(), until_ms))),
                4 => {
                    let expiry = Expiry::After(ttl_ms);
                    let only = ExpireIf::Always;
                    (
                        Action::Expire { expiry, only },
                        old.as_ref().map(|_| (held, now_ms + ttl_ms)),
                    )
                }
                5 => {
                    let (text, until_ms) = old.clone().unwrap_or((b"0".to_vec(), now_ms + 1_000));
                    let sum = String::from_utf8(text)
                        .unwrap()
                        .parse::<i64>()
                        .map(|counter| counter + 1);
                    abort = abort.or(sum.is_err().then_some(number as u16));
                    (
                        incr(key, 1, i64::MIN, i64::MAX).action,
                        Some((sum.unwrap_or(0).to_string().into(), until_ms)),
                    )
                }
                _ => (Action::Rename { to, if_absent: false }, old.clone()),
            };
            next.remove(key);
            let target = if matches!(action, Action::Rename { .. }) {
                to
            } else {
                key
            };
            next.extend(new.filter(|(_, until_ms)| *until_ms > now_ms).map(|new| (target, new)));
            steps.push(Step::new(key, action).returning_value());
            expected.push(old.map(|(value, _)| value));
        }
        let reply = replica.steps(&steps);
        assert_eq!(reply.abort.map(|abort| abort.step), abort, "{steps:?}");
        if abort.is_none() {
            assert!(
                reply
                    .results
                    .iter()
                    .map(|result| result.value)
                    .eq(expected.iter().map(Option::as_deref))
            );
            model = next;
        }
        for key in keys {
            assert_eq!(
                replica.value(key),
                model.get(key).map(|(value, _)| &value[..]),
                "{steps:?}"
            );
        }
    }
}
