//! The simulated clients, whose defects look like those of the nodes.

use std::time::Duration;

use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::{Endpoint, Sim, Way};

use crate::common::*;
use crate::mistakes::setup;

fn connect(sim: &mut Sim, endpoint: &mut Endpoint) -> Way {
    sim.until(|sim| Some(endpoint.patient_way(sim, 0, 0)).filter(|way| *way != Way::Pending))
}

/// A read timed out on a slow network, and the client closed the connection on which a put was being answered.
#[test]
fn a_connection_that_is_given_up_still_brings_the_answers_that_it_owes() {
    guards_against(Mutant::SharedConnectionClosed, || {
        let Cluster { mut sim, .. } = Cluster::new(1, setup(1));
        let client = sim.client(generation_quic::Limits::default());
        let mut endpoint = Endpoint::new(client, 1);
        let Way::Open(key, stream) = connect(&mut sim, &mut endpoint) else {
            panic!("the node is up")
        };
        let lane = Lane { client, key, stream };
        let id = send(
            &mut sim,
            lane,
            Operation::Put { key: b"k", value: b"v" },
            RequestOptions::default(),
        );
        endpoint.give_up(&mut sim, 0, 0);
        assert!(endpoint.is_alive(&sim, key));
        assert_eq!(status(&wait(&mut sim, lane, id)), Status::Ok);
    });
}

/// The administrator passed over the only remaining node, because its connection had ended with a restart.
#[test]
fn a_node_that_was_restarted_is_dialled_again() {
    guards_against(Mutant::RestartedNodeSkipped, || {
        let mut cluster = Cluster::new(1, setup(1));
        let mut endpoint = Endpoint::new(cluster.sim.client(generation_quic::Limits::default()), 1);
        let Way::Open(old, _) = connect(&mut cluster.sim, &mut endpoint) else {
            panic!("the node is up")
        };
        cluster.cut_power(0);
        cluster.sim.start(0);
        cluster.sim.until(|sim| (!endpoint.is_alive(sim, old)).then_some(()));
        assert!(matches!(connect(&mut cluster.sim, &mut endpoint), Way::Open(new, _) if new != old));
    });
}

/// A client gave up the leader that it had just been told of, because its connection had ended with that node's stop two seconds earlier.
#[test]
fn a_connection_from_before_a_stop_is_no_failure_of_the_leader() {
    guards_against(Mutant::RestartedNodeSkipped, || {
        let mut cluster = Cluster::new(1, setup(1));
        let mut endpoint = Endpoint::new(cluster.sim.client(generation_quic::Limits::default()), 1);
        assert!(matches!(connect(&mut cluster.sim, &mut endpoint), Way::Open(..)));
        cluster.sim.stop(0);
        cluster.pass(2);
        cluster.kill(0);
        cluster.sim.start(0);
        let settled = |sim: &mut Sim| Some(endpoint.leader_way(sim, 0, 0)).filter(|way| *way != Way::Pending);
        assert!(matches!(cluster.sim.until(settled), Way::Open(..)));
    });
}

/// A watcher kept redialling a dead node, and the clients that shared its connections never learned that it was unreachable.
#[test]
fn a_client_does_not_wait_for_a_node_that_is_gone() {
    guards_against(Mutant::UnreachableAwaited, || {
        let mut cluster = Cluster::new(1, setup(1));
        let mut endpoint = Endpoint::new(cluster.sim.client(generation_quic::Limits::default()), 1);
        cluster.cut_power(0);
        let began = cluster.sim.now();
        assert_eq!(connect(&mut cluster.sim, &mut endpoint), Way::Failed);
        // It dials twice, for a second each, and does not wait for the handshake's timeout.
        assert!(cluster.sim.now() - began < Duration::from_secs(3));
    });
}
