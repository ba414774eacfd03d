//! A proposer at a replica that is alone: batching, room, expiry, refusals.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use generation_engine::batch::{Operation, PushError};
use generation_engine::machine::Reply;
use generation_engine::session::SessionWrite;
use generation_engine::{Command, Outcome as EngineOutcome, SweepBudget, Version};
use generation_raft::journal::{Journal, JournalConfig};
use generation_raft::replica::Replica;
use generation_raft::runtime::{Ambient, Runtime, yield_now};
use generation_raft::testing::replicas::{JOURNAL, NOBODY, leads, put, replica_config, start, start_roomy, start_with};
use generation_raft::testing::{Bench, MemoryDisk};
use generation_raft::transport::Transport;
use openraft_rt::AsyncRuntime as _;

use super::{Answer, Proposer, Write};
use crate::shard::beat::Beat;

/// Proposes commands as one entry and waits for the answers, by position.
async fn propose(
    bench: &Bench,
    proposer: &mut Proposer<usize>,
    replica: &Replica,
    now_ms: u64,
    commands: &[Command<'_>],
) -> Vec<Answer> {
    let woken = Rc::new(Cell::new(false));
    let wake: Rc<dyn Fn()> = {
        let woken = Rc::clone(&woken);
        Rc::new(move || woken.set(true))
    };
    let writes = commands.iter().enumerate().map(|(token, command)| Write {
        token,
        operation: (*command).into(),
    });
    let mut writes: Vec<_> = writes.collect();
    let now = Ambient::now(bench);
    proposer.propose(replica, now, now_ms, &mut writes, &wake);
    let mut answers = BTreeMap::new();
    while answers.len() < commands.len() {
        Runtime::sleep(Duration::from_millis(1)).await;
        let now = Ambient::now(bench);
        proposer.drain(replica, now, now_ms, &wake, |token, answer| {
            assert!(answers.insert(token, answer).is_none());
        });
    }
    assert!(
        woken.get()
            || answers
                .values()
                .all(|answer| matches!(answer, Answer::InDoubt | Answer::NotProposed(_)))
    );
    answers.into_values().collect()
}

/// Proposes a write for each token, in a turn of its own, while nothing else happens.
fn propose_one_by_one(
    bench: &Bench,
    proposer: &mut Proposer<usize>,
    replica: &Replica,
    tokens: impl Iterator<Item = usize>,
    wake: &Rc<dyn Fn()>,
) {
    let now = Ambient::now(bench);
    for token in tokens {
        let operation = put(b"a", b"1", 0).into();
        proposer.propose(replica, now, 1_000, &mut vec![Write { token, operation }], wake);
    }
}

fn applied(answer: &Answer) -> (u64, Version) {
    match answer {
        Answer::Applied {
            index,
            reply: Reply::Outcome(EngineOutcome::Applied { version }),
        } => (*index, *version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_turn_is_an_entry_with_its_victims_in_front() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let commands = [put(b"a", b"1", 0), put(b"b", b"1", 0), put(b"c", b"1", 0)];
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &commands).await;
        let (index, first) = applied(&answers[0]);
        assert_eq!(first, Version::new(index, 0));
        assert_eq!(applied(&answers[2]), (index, Version::new(index, 2)));
        // Overwriting takes no room, and what is new takes the coldest's.
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &[put(b"a", b"2", 0)]).await;
        assert_eq!(applied(&answers[0]).1, Version::new(index + 1, 0));
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &[put(b"d", b"1", 0)]).await;
        assert_eq!(applied(&answers[0]).1, Version::new(index + 2, 1));
        let gone = replica.machine().with(|machine| machine.shard().peek(b"b").is_none());
        assert!(gone);
        assert_eq!(proposer.in_flight(), 0);
        journal.stop();
    });
}

#[test]
fn the_victims_of_a_large_write_take_several_entries() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let mut config = replica_config(&[1]);
        config.machine.shard_config.max_records = None;
        config.machine.shard_config.budget_bytes = 1_000 * generation_engine::cost(2, 0);
        let (journal, replica) = start_with(&bench, &disk, config).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let keys: Vec<_> = (0..1_000).map(u16::to_be_bytes).collect();
        let commands: Vec<_> = keys.iter().map(|key| put(key, b"", 0)).collect();
        let (index, _) = applied(&propose(&bench, &mut proposer, &replica, 1_000, &commands).await[999]);
        let answers = propose(
            &bench,
            &mut proposer,
            &replica,
            1_000,
            &[put(b"large", &vec![7; 24_000], 0)],
        )
        .await;
        let evictions = replica.machine().with(|machine| machine.shard().stats().evictions);
        assert_eq!(
            (evictions, applied(&answers[0]).1),
            (591, Version::new(index + 2, 591 - 513))
        );
        journal.stop();
    });
}

#[test]
fn nothing_is_evicted_for_a_write_that_was_never_proposed() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_millis(100), Beat::default());
        let commands = [put(b"a", b"1", 0), put(b"b", b"1", 0), put(b"c", b"1", 0)];
        propose(&bench, &mut proposer, &replica, 1_000, &commands).await;
        let stats = || replica.machine().with(|machine| machine.shard().stats());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        let now = || Ambient::now(&bench);
        proposer.hold(true);
        let operation = put(b"d", b"1", 0).into();
        proposer.propose(&replica, now(), 1_000, &mut vec![Write { token: 0, operation }], &wake);
        let mut answers = Vec::new();
        while answers.is_empty() {
            Runtime::sleep(Duration::from_millis(10)).await;
            proposer.drain(&replica, now(), 1_000, &wake, |_, answer| answers.push(answer));
        }
        assert!(matches!(answers[..], [Answer::NotProposed(_)]), "{answers:?}");
        assert_eq!((stats().offered, stats().records), (0, 3));
        journal.stop();
    });
}

#[test]
fn what_comes_while_entries_are_on_their_way_gathers_in_one() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start_roomy(&bench, &disk).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        let turns = 11;
        propose_one_by_one(&bench, &mut proposer, &replica, 0..turns, &wake);
        let mut indexes = BTreeMap::new();
        while indexes.len() < turns {
            Runtime::sleep(Duration::from_millis(1)).await;
            let now = Ambient::now(&bench);
            proposer.drain(&replica, now, 1_000, &wake, |token, answer| {
                indexes.insert(token, applied(&answer).0);
            });
        }
        let first = indexes[&0];
        for (token, index) in indexes {
            assert_eq!(index, first + token.min(1) as u64);
        }
        assert_eq!(proposer.in_flight(), 0);
        journal.stop();
    });
}

#[test]
fn writes_that_span_two_entries_count_once_while_only_the_first_is_applied() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let config = JournalConfig {
            segment_bytes: 4 << 20,
            ..JOURNAL
        };
        let journal = Journal::open(bench.ambient(), disk.handle(), config).await.unwrap();
        let mut config = replica_config(&[1]);
        config.machine.shard_config.max_records = Some(4);
        let starting = Replica::start(
            bench.ambient(),
            &journal,
            disk.handle(),
            Transport::over(NOBODY),
            config,
        );
        let replica: Replica = starting.await.unwrap();
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        let now = || Ambient::now(&bench);
        let keys = [b"a", b"b", b"c"];
        let value = vec![0; 300 << 10];
        let write = |token: usize| Write {
            token,
            operation: put(keys[token], &value, 0).into(),
        };
        proposer.propose(&replica, now(), 1_000, &mut (0..3).map(write).collect(), &wake);
        let used = || replica.machine().with(|machine| machine.shard().used_bytes());
        let total = used() + proposer.pending_bytes(0);
        let mut answered = 0;
        proposer.hold(true);
        while answered == 0 {
            Runtime::sleep(Duration::from_millis(1)).await;
            proposer.drain(&replica, now(), 1_000, &wake, |_, _| answered += 1);
        }
        assert_eq!(answered, 2);
        assert_eq!(used() + proposer.pending_bytes(0), total);

        // The fourth of four entries needs no eviction.
        let token = 3;
        let operation = put(b"d", b"", 0).into();
        proposer.propose(&replica, now(), 1_000, &mut vec![Write { token, operation }], &wake);
        proposer.hold(false);
        while answered < 4 {
            Runtime::sleep(Duration::from_millis(1)).await;
            proposer.drain(&replica, now(), 1_000, &wake, |_, _| answered += 1);
        }
        let stats = replica.machine().with(|machine| machine.shard().stats());
        assert_eq!((stats.records, stats.evictions), (4, 0));
        journal.stop();
    });
}

#[test]
fn an_entry_waits_for_those_just_answered_and_not_for_long() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start_roomy(&bench, &disk).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        let now = || Ambient::now(&bench);
        let indexes = RefCell::new(BTreeMap::new());
        let drain = |proposer: &mut Proposer<usize>| {
            proposer.drain(&replica, now(), 1_000, &wake, |token, answer| {
                indexes.borrow_mut().insert(token, applied(&answer).0);
            });
        };
        let drain_until = async |proposer: &mut Proposer<usize>, answers: usize| {
            while indexes.borrow().len() < answers {
                Runtime::sleep(Duration::from_millis(2)).await;
                drain(proposer);
            }
        };
        // One leaves at once. Three gather meanwhile, and their beat has come when it is answered.
        propose_one_by_one(&bench, &mut proposer, &replica, 0..4, &wake);
        drain_until(&mut proposer, 4).await;
        let first = indexes.borrow()[&0];
        assert!((1..4).all(|token| indexes.borrow()[&token] == first + 1));
        // Three are expected again. Two wait for the third.
        propose_one_by_one(&bench, &mut proposer, &replica, 4..6, &wake);
        assert_eq!(proposer.on_their_way(), 0);
        propose_one_by_one(&bench, &mut proposer, &replica, 6..7, &wake);
        assert_eq!(proposer.on_their_way(), 1);
        drain_until(&mut proposer, 7).await;
        assert!((4..7).all(|token| indexes.borrow()[&token] == first + 2));
        // Only one comes.
        propose_one_by_one(&bench, &mut proposer, &replica, 7..8, &wake);
        let until = proposer.next_deadline().unwrap();
        assert!(until > now() && until <= now() + Duration::from_millis(3));
        Runtime::sleep_until(until.into()).await;
        drain(&mut proposer);
        assert_eq!(proposer.on_their_way(), 1);
        drain_until(&mut proposer, 8).await;
        // Nobody else is expected now.
        let before = replica.last_index();
        propose_one_by_one(&bench, &mut proposer, &replica, 8..9, &wake);
        while replica.last_index() == before {
            yield_now().await;
        }
        journal.stop();
    });
}

#[test]
fn what_gathers_when_leadership_is_lost_was_not_proposed() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        let now = Ambient::now(&bench);
        journal.stop();
        propose_one_by_one(&bench, &mut proposer, &replica, 0..2, &wake);
        let later = now + Duration::from_secs(2);
        let mut answers = BTreeMap::new();
        proposer.drain(&replica, later, 1_000, &wake, |token, answer| {
            answers.insert(token, answer);
        });
        for (token, answer) in answers {
            let was_sent = token == 0;
            assert_eq!(answer == Answer::InDoubt, was_sent, "{token}: {answer:?}");
            assert_eq!(
                matches!(answer, Answer::NotProposed(_)),
                !was_sent,
                "{token}: {answer:?}"
            );
        }
        assert_eq!(proposer.in_flight(), 0);
    });
}

#[test]
fn entries_and_sessions_whose_time_has_come_are_swept() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let mut proposer: Proposer<usize> = Proposer::new(Duration::from_secs(1), Beat::default());
        let wake: Rc<dyn Fn()> = Rc::new(|| ());
        propose(&bench, &mut proposer, &replica, 1_000, &[put(b"k", b"v", 5_000)]).await;
        for (now_ms, left) in [(4_999, 1), (5_000, 0)] {
            let now = Ambient::now(&bench);
            proposer.sweep(&replica, now, now_ms, &mut SweepBudget::of_entries(1000), &wake);
            Runtime::sleep(Duration::from_millis(10)).await;
            proposer.drain(&replica, now, now_ms, &wake, |_, _| ());
            let records = replica.machine().with(|machine| machine.shard().stats().records);
            assert_eq!(records, left);
        }
        let session = SessionWrite {
            session: 9,
            seq: 1,
            first_unacked: 1,
            share: None,
        };
        let mut writes = vec![Write {
            token: 0,
            operation: Operation::Command {
                command: put(b"k", b"v", 0),
                session: Some(session),
                database: 0,
            },
        }];
        let now = Ambient::now(&bench);
        proposer.propose(&replica, now, 5_000, &mut writes, &wake);
        Runtime::sleep(Duration::from_millis(10)).await;
        let mut answer = None;
        proposer.drain(&replica, now, 5_000, &wake, |_, given| answer = Some(given));
        // A session nobody has opened executes nothing.
        assert!(
            matches!(
                answer,
                Some(Answer::Applied {
                    reply: Reply::SessionExpired,
                    ..
                })
            ),
            "{answer:?}"
        );
        journal.stop();
    });
}

#[test]
fn what_no_quorum_takes_is_in_doubt_and_never_hangs() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1, 2, 3]).await;
        Runtime::sleep(Duration::from_secs(2)).await;
        assert!(replica.alone().is_none() && !replica.leads());
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &[put(b"a", b"1", 0)]).await;
        // Nobody leads, so nothing was appended.
        assert_eq!(answers, [Answer::NotProposed(None)]);
        assert!(replica.linearize().await.is_err());
        journal.stop();
    });
}

/// For openraft, an entry that cannot be written is the end of the replica.
#[test]
fn what_the_journal_would_not_take_is_refused_and_the_rest_is_written() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start_roomy(&bench, &disk).await;
        leads(&replica).await;
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let most = vec![7; replica.entry_bytes() - 1_000];
        let too_much = vec![7; replica.entry_bytes()];
        // Each of the largest takes an entry of its own.
        let commands = [
            put(b"a", &most, 0),
            put(b"b", &too_much, 0),
            put(b"c", &most, 0),
            put(b"d", b"1", 0),
        ];
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &commands).await;
        let refused = Answer::Refused(PushError::EntryLength {
            len: too_much.len() + 1 + 80,
            limit: replica.entry_bytes(),
        });
        assert_eq!(answers[1], refused);
        let first = applied(&answers[0]).0;
        let second = applied(&answers[2]).0;
        assert_eq!((second, applied(&answers[3]).0), (first + 1, first + 1));
        assert!(replica.leads() && !replica.has_ended());
        journal.stop();
    });
}

#[test]
fn nothing_reaches_a_replica_whose_storage_has_failed() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = start(&bench, &MemoryDisk::on(&bench), &[1]).await;
        leads(&replica).await;
        // Past the proposer, which would refuse it.
        replica.propose(vec![0; JOURNAL.segment_bytes as usize].into(), drop);
        while !replica.has_ended() {
            Runtime::sleep(Duration::from_millis(1)).await;
        }
        let mut proposer = Proposer::new(Duration::from_secs(1), Beat::default());
        let answers = propose(&bench, &mut proposer, &replica, 1_000, &[put(b"a", b"1", 0)]).await;
        assert_eq!(answers, [Answer::NotProposed(None)]);
        journal.stop();
    });
}
