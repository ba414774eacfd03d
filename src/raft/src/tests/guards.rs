//! The guards against openraft's defects, at a follower whose peers are scripted.

use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{VoteRequest, VoteResponse};

use super::*;

/// Replica 1, which follows replica 2 in term 1, of voters 1 to 4. Its log ends at index 0.
async fn follower(bench: &Bench) -> (Journal, Replica) {
    follower_on(bench, &MemoryDisk::on(bench)).await
}

pub(super) async fn follower_on(bench: &Bench, disk: &MemoryDisk) -> (Journal, Replica) {
    let mut config = replica_config(&[1]);
    config.beginning = Beginning::Join;
    let (journal, replica) = start_with(bench, disk, config).await;
    replica.allow_elections(false);
    let places: BTreeMap<u64, Place> = [1, 2, 3, 4].map(|node| (node, Place { node })).into();
    let membership = crate::types::Membership::new(vec![[1, 2, 3, 4].into()], places).unwrap();
    let entries = vec![entry(0, Payload::Membership(membership))];
    append(&replica, Vote::new_committed(1, 2), None, entries).await;
    (journal, replica)
}

async fn append(replica: &Replica, vote: Vote, prev_log_id: Option<LogId>, entries: Vec<Entry>) {
    let request = AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit: None,
    };
    let reply = replica.handle(Kind::Append.code(), wire::request(1, &request)).await;
    let reply: Option<AppendReply> = wire::read_reply(reply).unwrap();
    assert!(matches!(reply, Some(AppendReply::Accepted)), "{reply:?}");
}

/// The answer to replica 4 as a candidate in term 2.
pub(super) async fn ask(replica: &Replica, kind: u8, is_transfer: bool) -> VoteResponse<Types> {
    let request = Campaign {
        vote: Vote::new(2, 4),
        last_log_id: Some(entry(0, Payload::Blank).log_id),
        is_transfer,
    };
    let reply = replica.handle(kind, wire::request(1, &request)).await;
    wire::read_reply(reply).unwrap().unwrap()
}

#[test]
fn a_lease_that_was_ended_by_mistake_holds_again_once_the_leader_is_heard() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        assert!(!ask(&replica, Kind::PreVote.code(), false).await.vote_granted);
        replica.end_lease().await;
        Runtime::sleep(Duration::from_millis(1)).await;
        assert!(ask(&replica, Kind::PreVote.code(), false).await.vote_granted);

        append(&replica, Vote::new_committed(1, 2), None, Vec::new()).await;
        Runtime::sleep(Duration::from_millis(1)).await;
        for kind in [Kind::PreVote.code(), Kind::Vote.code()] {
            assert!(!ask(&replica, kind, false).await.vote_granted);
        }
        Runtime::sleep(Timing::default().election_max).await;
        assert!(ask(&replica, Kind::Vote.code(), false).await.vote_granted);
        journal.stop();
    });
}

#[test]
fn an_append_with_a_gap_is_refused_and_the_replica_goes_on() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        let vote = Vote::new_committed(1, 2);
        let prev_log_id = Some(entry(0, Payload::Blank).log_id);
        let blanks = |indexes: [u64; 2]| Vec::from(indexes.map(|index| entry(index, Payload::Blank)));
        for indexes in [[2, 3], [1, 3]] {
            let request = AppendEntriesRequest {
                vote,
                prev_log_id,
                entries: blanks(indexes),
                leader_commit: None,
            };
            let reply = replica.handle(Kind::Append.code(), wire::request(1, &request)).await;
            let reply: Option<AppendReply> = wire::read_reply(reply).unwrap();
            assert!(reply.is_none(), "{indexes:?}: {reply:?}");
        }
        append(&replica, vote, prev_log_id, blanks([1, 2])).await;
        journal.stop();
    });
}

#[test]
fn a_delayed_transfer_does_not_depose_a_newer_leader() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        assert!(ask(&replica, Kind::Vote.code(), true).await.vote_granted, "in time");
        journal.stop();

        let (journal, replica) = follower(&bench).await;
        let newer = Vote::new_committed(2, 3);
        append(&replica, newer, None, Vec::new()).await;
        assert_eq!(ask(&replica, Kind::Vote.code(), true).await.vote, newer);
        journal.stop();
    });
}

/// Replica 2 refuses, and still follows the leader whose election the candidate took part in. Replica 3 grants a little later.
#[test]
fn one_refusal_does_not_cancel_a_pre_vote() {
    let bench = Bench::new();
    bench.run(async {
        let disk = MemoryDisk::on(&bench);
        let has_campaigned = Rc::new(Cell::new(false));
        let noted = Rc::clone(&has_campaigned);
        let peers = Others::answering(move |node, kind, _| {
            if kind == Kind::Vote.code() {
                noted.set(true);
                return None;
            }
            let response = VoteResponse::<Types>::new(Vote::new_committed(2, 2), None, node == 3);
            Some((Duration::from_millis(node), wire::reply(Some(&response))))
        });
        let journal = Journal::open(bench.ambient(), disk.handle(), JOURNAL).await.unwrap();
        let starting = Replica::start(
            bench.ambient(),
            &journal,
            disk.handle(),
            Transport::over(peers),
            replica_config(&[1, 2, 3]),
        );
        let replica = starting.await.unwrap();
        replica.allow_elections(false);
        let request = VoteRequest::new(Vote::new(2, 2), Some(entry(9, Payload::Blank).log_id));
        assert!(replica.raft().vote(request).await.unwrap().vote_granted);
        Runtime::sleep(Duration::from_millis(10)).await;
        has_campaigned.set(false);
        replica.raft().trigger().elect(true).await.unwrap();
        Runtime::sleep(Duration::from_millis(100)).await;
        assert!(has_campaigned.get(), "no election followed");
        journal.stop();
    });
}

#[test]
fn a_snapshot_that_the_log_already_covers_is_not_installed() {
    let bench = Bench::new();
    bench.run(async {
        let disk = MemoryDisk::on(&bench);
        let (leaders_journal, leader) = start(&bench, &disk, &[1]).await;
        leads(&leader).await;
        let index = leader.take_snapshot().await.unwrap();
        let file = leader.raft().get_snapshot().await.unwrap().unwrap().snapshot;
        let vote = Vote::new_committed(1, 1);
        let last = file.meta.last_log_id.unwrap();

        for is_covered in [true, false] {
            let mut config = replica_config(&[1]);
            (config.id, config.beginning) = (2, Beginning::Join);
            let (journal, replica) = start_with(&bench, &MemoryDisk::on(&bench), config).await;
            let entries = (0..index + u64::from(is_covered)).map(|index| Entry {
                log_id: LogId::new(last.leader_id, index),
                payload: Payload::Blank,
            });
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: entries.collect(),
                leader_commit: None,
            };
            replica.raft().append_entries(request).await.unwrap().unwrap();
            let chunks = Chunks {
                vote,
                snapshot: file.id,
                offset: 0,
                bytes: disk.file(&file.path).borrow().clone().into(),
            };
            replica.handle(Kind::Snapshot.code(), wire::request(2, &chunks)).await;
            Runtime::sleep(Duration::from_secs(1)).await;
            assert_eq!(replica.machine().applied(), Some(last));
            assert_eq!(replica.machine().snapshot_index(), (!is_covered).then_some(index));
            journal.stop();
        }
        leaders_journal.stop();
    });
}

/// Votes are ordered by term and candidate, so openraft grants the greater of two in one term as well.
#[test]
fn only_the_first_candidate_of_a_term_gets_the_vote() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        Runtime::sleep(Timing::default().election_max * 2).await;
        let request = Campaign::from(VoteRequest::new(Vote::new(2, 3), Some(entry(0, Payload::Blank).log_id)));
        let reply = replica.handle(Kind::Vote.code(), wire::request(1, &request)).await;
        let first: VoteResponse<Types> = wire::read_reply(reply).unwrap().unwrap();
        assert!(first.vote_granted);
        assert!(!ask(&replica, Kind::Vote.code(), false).await.vote_granted);
        journal.stop();
    });
}

#[test]
fn a_snapshot_does_not_replace_a_newer_state() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = start(&bench, &MemoryDisk::on(&bench), &[1]).await;
        leads(&replica).await;
        replica.take_snapshot().await.unwrap();
        let old = replica.raft().get_snapshot().await.unwrap().unwrap();
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        let mut machine = replica.machine().clone();
        Box::pin(machine.install_snapshot(&old.meta, old.snapshot))
            .await
            .unwrap();
        assert!(machine.with(|machine| machine.shard().peek(b"a").is_some()));
        journal.stop();
    });
}

/// A replica that moves to another core takes its state along, and that core's disk must have the snapshot which the state came from.
#[test]
fn a_replica_that_stops_while_it_loads_a_snapshot_keeps_its_state() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, leader) = start(&bench, &MemoryDisk::on(&bench), &[1]).await;
        leads(&leader).await;
        leader.take_snapshot().await.unwrap();
        let sent = leader.raft().get_snapshot().await.unwrap().unwrap();
        let opening = StateMachine::open(
            bench.ambient(),
            MemoryDisk::on(&bench).handle(),
            leader.config().machine.clone(),
        );
        let machine = opening.await.unwrap();
        let mut installing = machine.clone();
        let stop = async {
            Runtime::sleep(Duration::from_micros(10)).await;
            machine.end();
        };
        let (installed, ()) =
            futures_util::future::join(Box::pin(installing.install_snapshot(&sent.meta, sent.snapshot)), stop).await;
        assert!(installed.is_err() && machine.applied().is_none());
        journal.stop();
    });
}

#[test]
fn appends_wake_nobody_who_waits_for_a_change_of_leader() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        Runtime::sleep(Duration::from_millis(10)).await;
        let mut changes = replica.changes();
        drop(changes.borrow_and_update());
        for (vote, is_change) in [(Vote::new_committed(1, 2), false), (Vote::new_committed(2, 3), true)] {
            append(&replica, vote, None, Vec::new()).await;
            Runtime::sleep(Duration::from_millis(10)).await;
            assert_eq!(changes.changed().now_or_never().is_some(), is_change);
        }
        journal.stop();
    });
}

/// The state machine is held up, as by appends that take longer to apply than to receive.
#[test]
fn long_appends_wait_for_a_state_machine_that_is_behind() {
    let bench = Bench::new();
    bench.run(async {
        let (journal, replica) = follower(&bench).await;
        let hold_up = Duration::from_secs(2);
        let raft = replica.raft();
        let holding =
            raft.external_state_machine_request(move |_: &mut StateMachine| Box::pin(Runtime::sleep(hold_up)));
        holding.await.unwrap();
        for index in 1..=4 {
            let before = Some(entry(index - 1, Payload::Blank).log_id);
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(1, 2),
                prev_log_id: before,
                entries: vec![entry(index, long_commands(index))],
                leader_commit: before,
            };
            let reply = replica.handle(Kind::Append.code(), wire::request(1, &request)).await;
            assert_eq!(wire::read_reply(reply), Ok(Some(AppendReply::Accepted)));
            let applied = replica.machine().applied().map_or(0, |applied| applied.index);
            assert!(index <= applied + 2, "entry {index} was taken with {applied} applied");
        }
        journal.stop();
    });
}

generation_mutants::planted! {
    long_appends_wait_for_a_state_machine_that_is_behind: BacklogUnbounded,
    only_the_first_candidate_of_a_term_gets_the_vote: VotesTwice,
    a_snapshot_does_not_replace_a_newer_state: SnapshotInstalledLate,
    a_replica_that_stops_while_it_loads_a_snapshot_keeps_its_state: StoppedInstalls,
}
