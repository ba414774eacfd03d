//! What Redis clients notice of a planned move of a leader, and of the loss of a node that they do not use.

use std::time::Duration;

use generation_sim::{Host, Kill, NodeSetup, Resp, RespConnection, Sim};

use crate::common::*;
use crate::redis::{call, cluster, connect, ok, setup};

const STEP: Duration = Duration::from_millis(5);

fn leader(sim: &Sim) -> Option<usize> {
    let replicas = |node| sim.replicas(node).into_iter().flat_map(|core| core.replicas());
    (0..3).find(|node| replicas(*node).any(|(_, replica)| replica.leads()))
}

fn subscribe(sim: &mut Sim, node: usize, channel: &str) -> RespConnection {
    let subscriber = connect(sim, node);
    call(sim, subscriber, &["SUBSCRIBE", channel]);
    sim.run_for(Duration::from_millis(300));
    subscriber
}

/// A client that always has one `INCR` under way.
struct Counter {
    connection: RespConnection,
    acknowledged: i64,
    /// For how long its command has waited, and the longest that one has.
    waited: Duration,
    longest: Duration,
}

impl Counter {
    fn new(sim: &mut Sim, node: usize, key: &str) -> Self {
        let connection = connect(sim, node);
        connection.send(sim, &["INCR", key]);
        Self {
            connection,
            acknowledged: 0,
            waited: Duration::ZERO,
            longest: Duration::ZERO,
        }
    }

    fn step(&mut self, sim: &mut Sim, key: &str) {
        self.waited += STEP;
        self.longest = self.longest.max(self.waited);
        if let Some(reply) = self.connection.reply(sim) {
            (self.acknowledged, self.waited) = (self.acknowledged + 1, Duration::ZERO);
            assert_eq!(reply, Resp::Integer(self.acknowledged));
            self.connection.send(sim, &["INCR", key]);
        }
    }
}

/// Has the leader give up its shard while two of its clients count. The first leaves shortly afterwards, as on
/// `+switch-master`. Returns its writes that were executed without a reply, and the longest wait of the other.
fn move_leader(has_listener: bool) -> (i64, Duration) {
    let sim = &mut cluster(&NodeSetup {
        shards: 1,
        cores: 2,
        ..setup()
    });
    let old = leader(sim).unwrap();
    if has_listener {
        subscribe(sim, (old + 1) % 3, "+switch-master");
    }
    let [mut leaving, mut staying] = ["leaving", "staying"].map(|key| Counter::new(sim, old, key));
    sim.step_clock(old, -5_000);
    let mut steps_since_move = 0;
    for _ in 0..6_000 {
        sim.run_for(STEP);
        staying.step(sim, "staying");
        steps_since_move += usize::from(leader(sim).is_some_and(|node| node != old));
        match steps_since_move {
            ..40 => leaving.step(sim, "leaving"),
            40 => leaving.connection.close(sim, false),
            500 => break,
            _ => {}
        }
    }
    assert_eq!(steps_since_move, 500, "the leader has not moved");
    let reader = connect(sim, (old + 1) % 3);
    let Resp::Integer(executed) = call(sim, reader, &["INCRBY", "leaving", "0"]) else {
        panic!("it has no counter")
    };
    (executed - leaving.acknowledged, staying.longest)
}

#[test]
fn a_planned_move_executes_no_write_that_a_sentinel_client_repeats() {
    guards_against(Mutant::MoveUnheld, || {
        let (unanswered, longest) = move_leader(true);
        assert_eq!(unanswered, 0);
        assert!(longest < Duration::from_secs(1), "{longest:?}");
    });
}

#[test]
fn a_planned_move_holds_no_write_while_nobody_listens() {
    let (_, longest) = move_leader(false);
    assert!(longest < Duration::from_millis(200), "{longest:?}");
}

fn two_cores() -> Sim {
    cluster(&NodeSetup { cores: 2, ..setup() })
}

#[test]
fn a_subscriber_outlives_a_node_that_has_published_nothing_lately() {
    let sim = &mut two_cores();
    let subscriber = subscribe(sim, 0, "news");
    let [near, far] = [0, 2].map(|node| connect(sim, node));
    assert_eq!(call(sim, far, &["PUBLISH", "news", "early"]), Resp::Integer(1));
    sim.run_for(Duration::from_secs(4));
    assert_eq!(call(sim, far, &["SET", "plain", "write"]), ok());
    sim.kill(2, Kill::Process);
    for restarts in [true, false] {
        sim.run_for(Duration::from_secs(5));
        assert_eq!(call(sim, near, &["PUBLISH", "news", "late"]), Resp::Integer(1));
        if restarts {
            sim.start(2);
        }
    }
    sim.run_for(Duration::from_millis(100));
    assert_eq!(std::iter::from_fn(|| subscriber.reply(sim)).count(), 3);
    assert!(!subscriber.is_closed(sim));
}

#[test]
fn a_subscriber_is_closed_with_a_node_whose_script_may_have_published() {
    guards_against(Mutant::WithdrawalIgnored, || {
        let sim = &mut two_cores();
        let subscriber = subscribe(sim, 0, "news");
        let publisher = connect(sim, 2);
        call(
            sim,
            publisher,
            &["EVAL", "return redis.call('incr', KEYS[1])", "1", "key"],
        );
        sim.kill(2, Kill::Process);
        sim.run_for(Duration::from_secs(5));
        assert!(subscriber.is_closed(sim));
    });
}

#[test]
fn a_subscriber_is_closed_if_a_silent_node_publishes_out_of_its_reach_and_fails() {
    let sim = &mut two_cores();
    let subscriber = subscribe(sim, 0, "news");
    let publisher = connect(sim, 2);
    // No third node could pass the withdrawal on.
    sim.freeze(0, false);
    assert_eq!(call(sim, publisher, &["PUBLISH", "news", "missed"]), Resp::Integer(0));
    sim.partition(&[Host::Node(0)], &[Host::Node(2)]);
    sim.kill(2, Kill::Process);
    sim.thaw(0);
    sim.run_for(Duration::from_secs(5));
    assert!(subscriber.is_closed(sim));
}

#[test]
fn a_subscriber_is_closed_if_a_silent_node_restarts_out_of_its_reach_and_publishes() {
    let sim = &mut two_cores();
    let subscriber = subscribe(sim, 0, "news");
    sim.partition(&[Host::Node(0)], &[Host::Node(2)]);
    sim.kill(2, Kill::Process);
    sim.start(2);
    // The third node would relay the message otherwise.
    sim.freeze(0, false);
    sim.run_for(Duration::from_secs(3));
    let publisher = connect(sim, 2);
    assert_eq!(call(sim, publisher, &["PUBLISH", "news", "missed"]), Resp::Integer(0));
    sim.kill(2, Kill::Process);
    sim.thaw(0);
    sim.run_for(Duration::from_secs(5));
    assert!(subscriber.is_closed(sim));
}

#[test]
fn invalidations_are_redirected_to_another_node_which_drops_everything_when_that_one_fails() {
    let sim = &mut two_cores();
    let [target, reader, writer] = [0, 1, 2].map(|node| connect(sim, node));
    let Resp::Integer(id) = call(sim, target, &["CLIENT", "ID"]) else {
        panic!("it has no id")
    };
    call(sim, target, &["SUBSCRIBE", "__redis__:invalidate"]);
    assert_eq!(
        call(sim, reader, &["CLIENT", "TRACKING", "ON", "REDIRECT", &id.to_string()]),
        ok()
    );
    let next = |sim: &mut Sim| match sim.until(|sim| target.reply(sim)) {
        Resp::Array(mut message) => message.pop(),
        other => panic!("{other:?} is no message"),
    };
    call(sim, reader, &["GET", "price"]);
    call(sim, writer, &["SET", "price", "1"]);
    assert_eq!(next(sim), Some(Resp::Array(vec![Resp::BulkString(b"price".into())])));
    sim.kill(1, Kill::Process);
    assert_eq!(next(sim), Some(Resp::Null));
}
