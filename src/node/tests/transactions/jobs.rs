//! Jobs: steps run on the leader's overlay, and their effects are applied through log entries.

use generation_engine::atomic::{EffectsWriter, MAX_EFFECTS};
use generation_engine::{Overlay, OverlayLimit};
use generation_proto::job::JobReply;

use super::*;

const MAX_BYTES: usize = 8 << 20;

/// A job that has run, with the index that it read.
struct Job(EffectsWriter, u64);

impl Job {
    fn operation(&self, seq: Option<u64>) -> Operation<'_> {
        Operation::Atomic(Atomic {
            request: Request::Effects(self.0.finish(self.1, Some(b"results"))),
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

impl Replica {
    fn overlay(&self) -> Overlay {
        Overlay::new(self.machine.shard(), self.now_ms)
    }

    /// Runs each list of steps as a unit, one step at a time.
    fn job(&mut self, overlay: &mut Overlay, units: &[&[Step<'_>]]) -> Job {
        let mut effects = EffectsWriter::default();
        for unit in units {
            for step in *unit {
                let txn = tolerant(&[*step]);
                overlay.execute(self.machine.shard_mut(), self.database, &txn).unwrap();
            }
            overlay.keep(&mut effects, MAX_BYTES).unwrap();
        }
        Job(effects, overlay.index())
    }

    /// The value, the expiry and the pin of each key.
    fn entries(&self) -> [Option<(&[u8], u64, bool)>; 3] {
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
    let reply = JobReply::decode(answer.body()).unwrap();
    (reply.applied, reply.refusal)
}

#[test]
fn effects_leave_the_entries_and_events_that_their_transactions_would() {
    let mut seed = 7_u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    let (keys, values) = ([A, B, C], [&b"1"[..], b"-7", b"text", b"", &[b'x'; 300]]);
    let (mut direct, mut led) = (Replica::new(), Replica::new());
    for _ in 0..4_000 {
        direct.now_ms += below(200) as u64;
        led.now_ms = direct.now_ms;
        let mut units = vec![Vec::new(); 1 + below(4)];
        for unit in &mut units {
            for _ in 0..=below(4) {
                let (key, to, value) = (keys[below(3)], keys[below(3)], values[below(5)]);
                let expiry = [
                    Expiry::Never,
                    Expiry::Keep,
                    Expiry::After(1 + below(900) as u64),
                    Expiry::At(1),
                ][below(4)];
                let (only, offset) = (ExpireIf::Always, below(8) as u32);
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
        let (mut overlay, before) = (led.overlay(), led.machine.shard().used_bytes());
        // Two jobs share the round.
        let lists: Vec<_> = units.iter().map(Vec::as_slice).collect();
        let (first, second) = lists.split_at(below(lists.len()));
        let jobs = [led.job(&mut overlay, first), led.job(&mut overlay, second)];
        let operations = jobs.each_ref().map(|job| job.operation(None));
        let replies = led.apply(&operations);
        assert_eq!(applied(&replies[1]), (second.len() as u16, None));
        assert_eq!(led.entries(), direct.entries(), "{units:?}");
        assert_eq!(led.changes, direct.changes, "{units:?}");
        let announced: u64 = operations.iter().map(Operation::max_cost).sum();
        assert!(led.machine.shard().used_bytes() <= before + announced, "{units:?}");
    }
}

#[test]
fn effects_hold_only_directly_after_the_entry_that_they_read() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, b"1")]);
    let job = replica.job(&mut replica.overlay(), &[&[incr(A, 1, 0, 9)]]);
    replica.apply(&[]);
    assert_eq!(replica.apply(&[job.operation(None)]), [Reply::Outdated]);
    assert_eq!(replica.value(A), Some(&b"1"[..]));
}

#[test]
fn a_repeated_job_gets_its_first_results_and_voids_those_that_built_on_its_second_run() {
    let mut replica = Replica::new();
    replica.apply(&[Operation::OpenSession { session: 7 }]);
    let count: &[&[Step<'_>]] = &[&[incr(A, 1, 0, 9)]];
    let first = replica.job(&mut replica.overlay(), count);
    let Reply::Effects(answer) = replica.apply(&[first.operation(Some(1))]).remove(0) else {
        panic!("not applied");
    };
    assert_eq!(JobReply::decode(answer.body()).unwrap().results, Some(&b"results"[..]));
    let mut overlay = replica.overlay();
    let [again, next] = [(); 2].map(|()| replica.job(&mut overlay, count));
    let replies = replica.apply(&[again.operation(Some(1)), next.operation(Some(2))]);
    assert_eq!(replies, [Reply::Atomic(answer), Reply::Outdated]);
    assert_eq!(replica.value(A), Some(&b"1"[..]));
}

#[test]
fn a_unit_that_does_not_fit_changes_nothing_and_voids_what_follows() {
    let mut replica = Replica::with(ShardConfig {
        policy: Policy::NoEvict,
        budget_bytes: 1_000,
        ..ShardConfig::default()
    });
    let (mut overlay, long) = (replica.overlay(), [0; 2_000]);
    let units: [&[Step<'_>]; 3] = [
        &[Step::put(A, b"1")],
        &[Step::put(A, b"2"), Step::put(B, &long)],
        &[Step::put(C, b"3")],
    ];
    let first = replica.job(&mut overlay, &units);
    assert!(overlay.is_full(replica.machine.shard()));
    let second = replica.job(&mut overlay, &[&[Step::put(C, b"4")]]);
    let replies = replica.apply(&[first.operation(None), second.operation(None)]);
    assert_eq!(
        (applied(&replies[0]), &replies[1]),
        ((1, Some(Outcome::OutOfMemory)), &Reply::Outdated)
    );
    assert_eq!([A, B, C].map(|key| replica.value(key)), [Some(&b"1"[..]), None, None]);
}

#[test]
fn an_append_logs_only_what_it_appends() {
    let mut replica = Replica::new();
    replica.steps(&[Step::put(A, &vec![b'x'; 1 << 20])]);
    let append = Step::new(A, Action::Append { value: b"y" });
    let job = replica.job(&mut replica.overlay(), &[&[append, append]]);
    assert!(job.0.len_bytes() < 64);
    replica.apply(&[job.operation(None)]);
    assert!(replica.value(A).unwrap().ends_with(b"xxyy"));
}

#[test]
fn one_unit_spans_databases_and_watchers_see_all_of_it() {
    let mut replica = Replica::new();
    let (mut overlay, mut effects) = (replica.overlay(), EffectsWriter::default());
    for (database, key) in [(0, A), (3, A), (0, B), (3, C)] {
        let txn = only(&[Step::put(key, &[database])]);
        overlay.execute(replica.machine.shard_mut(), database, &txn).unwrap();
    }
    overlay.keep(&mut effects, MAX_BYTES).unwrap();
    replica.apply(&[Job(effects, 0).operation(None)]);
    let puts = [(A, true), (A, true), (B, true), (C, false)]
        .map(|(key, continues)| (ChangeKind::Put, key.to_vec(), continues));
    assert_eq!(replica.changes, puts);
    let in_three =
        |shard: &mut generation_engine::Shard| [A, B, C].map(|key| shard.peek(key).map(|entry| entry.value[0]));
    assert_eq!(
        replica.machine.shard_mut().in_database(3, in_three),
        [Some(3), None, Some(3)]
    );
}

#[test]
fn a_unit_may_write_only_so_many_keys() {
    let mut replica = Replica::new();
    let mut overlay = replica.overlay();
    let mut write = |number: usize| {
        let key = number.to_string();
        let result = overlay.execute(replica.machine.shard_mut(), 0, &only(&[Step::put(key.as_bytes(), b"")]));
        result.err()
    };
    assert_eq!((0..MAX_EFFECTS).find_map(&mut write), None);
    assert_eq!(write(MAX_EFFECTS), Some(OverlayLimit::Keys));
}
