//! Three real nodes through kills and restarts, by each protocol: no acknowledged write is lost.
//!
//! `tests/run` runs this on the demo's build, so it stays cheap to compile and needs no other program. Other faults are in `cluster`.

mod protocols;

use std::thread;

use generation_testkit::processes::Cluster;
use generation_testkit::wait_until;

use crate::protocols::{Connect, Connection, Outcome};

/// Writes through one node between two faults. They are few, because on a busy machine each request can take a second.
const WRITES: usize = 8;

#[test]
fn native_writes_survive_kills_and_restarts() {
    writes_survive(protocols::native, None);
}

#[test]
fn redis_writes_survive_kills_and_restarts() {
    writes_survive(protocols::redis, None);
}

#[test]
fn http_writes_survive_kills_and_restarts() {
    writes_survive(protocols::http, None);
}

/// Redis clients use both things that differ between the backends: files and TCP.
#[test]
fn redis_writes_survive_kills_and_restarts_on_epoll() {
    writes_survive(protocols::redis, Some("epoll"));
}

fn writes_survive(connect: Connect, io_backend: Option<&'static str>) {
    let mut cluster = Cluster::start_on(io_backend, &["--nodes", "3", "--shards", "4"]);
    let mut workload = Workload { connect, written: 0 };
    cluster.wait_until_alike(3);
    if let Some(name) = io_backend {
        wait_until(name, || cluster.status()["nodes"][0]["io_backend"] == name);
    }
    for node in 1..=3 {
        workload.write(&cluster, node);
    }

    // The leader dies while writes are in flight.
    let leader = cluster.leader(0);
    let [first, second] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut session = Session::new(connect, &cluster, first);
    workload.write_next(&mut session);
    thread::scope(|scope| {
        let killer = scope.spawn(|| cluster.kill(&[leader]));
        while !killer.is_finished() {
            workload.write_next(&mut session);
        }
    });
    drop(session);
    workload.verify(&cluster, second);
    for node in [first, second] {
        workload.write(&cluster, node);
    }

    // It restarts and catches up. Without another node, every majority then needs it.
    cluster.restart_well(leader);
    cluster.wait_until_alike(3);
    cluster.kill(&[first]);
    workload.verify(&cluster, leader);
    workload.write(&cluster, leader);
    cluster.restart_well(first);
    workload.write(&cluster, first);

    // After this kill, the writes are only in the nodes' files.
    cluster.kill(&[1, 2, 3]);
    cluster.wait_for_end();
    cluster.start_again();
    for node in 1..=3 {
        workload.write(&cluster, node);
        workload.verify(&cluster, node);
    }
    cluster.wait_until_alike(3);
    cluster.stop();
}

/// Numbered keys with one value each, so that a write with an unknown outcome can be sent again.
struct Workload {
    connect: Connect,
    /// The writes of all lower numbers are acknowledged.
    written: usize,
}

impl Workload {
    fn entry(number: usize) -> (String, String) {
        (format!("key-{number}"), format!("value-{number}"))
    }

    fn write_next(&mut self, session: &mut Session) {
        let (key, value) = Self::entry(self.written);
        session.retry(|connection| connection.put(&key, &value));
        self.written += 1;
    }

    fn write(&mut self, cluster: &Cluster, node: usize) {
        let mut session = Session::new(self.connect, cluster, node);
        for _ in 0..WRITES {
            self.write_next(&mut session);
        }
    }

    /// Reads every acknowledged key through a node, and one that nobody has written. A wrong answer is not retried.
    fn verify(&self, cluster: &Cluster, node: usize) {
        let mut session = Session::new(self.connect, cluster, node);
        for number in 0..=self.written {
            let (key, value) = Self::entry(number);
            let expected = (number < self.written).then_some(value);
            let found = session.retry(|connection| connection.get(&key));
            assert_eq!(found, expected, "{key} through node {node}");
        }
    }
}

/// A client of one node, which connects again after an error.
struct Session<'a> {
    connect: Connect,
    cluster: &'a Cluster,
    node: usize,
    connection: Option<Box<dyn Connection>>,
}

impl<'a> Session<'a> {
    fn new(connect: Connect, cluster: &'a Cluster, node: usize) -> Self {
        Self {
            connect,
            cluster,
            node,
            connection: None,
        }
    }

    /// Repeats a request until it is answered. On a busy machine an election can outlast a request's timeout.
    fn retry<T>(&mut self, request: impl Fn(&mut dyn Connection) -> Outcome<T>) -> T {
        let mut answer = None;
        wait_until(&format!("an answer through node {}", self.node), || {
            answer = self.attempt(&request).inspect_err(|error| eprintln!("{error}")).ok();
            answer.is_some()
        });
        answer.unwrap()
    }

    fn attempt<T>(&mut self, request: impl Fn(&mut dyn Connection) -> Outcome<T>) -> Outcome<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => (self.connect)(self.cluster, self.node)?,
        };
        let answer = request(connection.as_mut())?;
        self.connection = Some(connection);
        Ok(answer)
    }
}
