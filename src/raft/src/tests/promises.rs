//! A follower keeps the promise on which its leader's lease rests, even if it takes that leader for dead.

use openraft::raft::VoteRequest;
use openraft_rt::Instant as _;

use super::guards::{ask, follower_on};
use super::*;
use crate::network::Promise;
use crate::runtime::CoreInstant;

async fn grants_vote(replica: &Replica, is_transfer: bool) {
    Runtime::sleep(Duration::from_millis(1)).await;
    replica.end_lease().await;
    Runtime::sleep(Duration::from_millis(1)).await;
    assert!(ask(replica, Kind::Vote.code(), is_transfer).await.vote_granted);
}

#[test]
fn only_the_target_of_a_transfer_gets_a_vote_during_a_promise() {
    for is_transfer in [false, true] {
        let bench = Bench::new();
        bench.run(async {
            let (journal, replica) = follower_on(&bench, &MemoryDisk::on(&bench)).await;
            let start = CoreInstant::now();
            let leader = Vote::new_committed(1, 2);
            assert!(replica.promise(leader));
            grants_vote(&replica, is_transfer).await;
            assert_eq!(start.elapsed() < Promise::DURATION, is_transfer);
            assert!(!replica.promise(leader));
            journal.stop();
        });
    }
}

#[test]
fn no_vote_is_requested_during_a_promise() {
    Bench::new().run(async {
        let sent_at = Rc::new(Cell::new(None));
        let seen = Rc::clone(&sent_at);
        let others = Others::answering(move |_, _, _| {
            seen.set(Some(CoreInstant::now()));
            None
        });
        let mut network = Network::new(Transport::over(others), 0, 1, Rc::default(), Rc::new(|| false));
        let mut target = network.new_client(2, &Place { node: 2 }).await;
        let start = CoreInstant::now();
        network.election().promise.make();
        let request = VoteRequest::new(Vote::new(2, 1), None);
        target
            .vote(request, RPCOption::new(Duration::from_secs(1)))
            .await
            .unwrap_err();
        assert!(sent_at.get() >= Some(start + Promise::DURATION));
    });
}

#[test]
fn a_promise_outlasts_a_restart() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = follower_on(&bench, &disk).await;
        let start = CoreInstant::now();
        assert!(replica.promise(Vote::new_committed(1, 2)));
        replica.stop().await;
        journal.stop();
        let config = ReplicaConfig {
            beginning: Beginning::Resume,
            ..replica_config(&[1])
        };
        let (journal, replica) = start_with(&bench, &disk, config).await;
        grants_vote(&replica, false).await;
        assert!(start.elapsed() >= Promise::DURATION);
        journal.stop();
    });
}

generation_mutants::planted! {
    only_the_target_of_a_transfer_gets_a_vote_during_a_promise: PromiseBroken,
    no_vote_is_requested_during_a_promise: PromiseBroken,
    a_promise_outlasts_a_restart: PromiseForgotten,
}
