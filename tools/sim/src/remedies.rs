//! Checks that the cluster does not overreact to faults that all nodes share, or that end before `replace_after`. Its *remedies* for a
//! fault are to rebuild a node's replicas elsewhere, and to report the node as unready for clients.
//!
//! An administrator asks every node for its records and its readiness, twice a second.
//!
//! | property | violation |
//! |---|---|
//! | `rebuilds` | A record replaces a replica because its node is lost. |
//! | `readiness` | Most nodes are unready for more than `TOLERATED_ROUNDS` rounds, or any node is unready at the end of the run. |
//!
//! A node that reaches no other cannot tell whether the fault is its own, so it may be unready while that lasts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_placement::cluster::Cluster;
use generation_placement::cluster::records::Cause;
use generation_proto::cluster::Verb;
use generation_proto::diagnostics::{Reason, Report, Topic};
use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use crate::ClientIdentity;
use crate::check::Violation;
use crate::scenario::Plan;
use crate::sim::Sim;
use crate::workload::{Endpoint, Way};

/// The time between two rounds of questions. An answer that takes longer is not used.
const INTERVAL: Duration = Duration::from_millis(500);

/// In how many rounds in a row most nodes may be unready. Each may notice its own fault before it hears of the others'.
const TOLERATED_ROUNDS: u32 = 2;

/// The requests of one round to one node.
#[derive(Debug)]
struct Asked {
    node: usize,
    key: ConnectionKey,
    records: u64,
    readiness: u64,
}

/// The checker of the properties `rebuilds` and `readiness`.
#[derive(Debug)]
pub(crate) struct Remedies {
    endpoint: Endpoint,
    nodes: usize,
    /// Start of the first incident, from which readiness is checked. All nodes have joined by then.
    judged_from: Duration,
    next_round: Instant,
    asked: Vec<Asked>,
    /// Each node's last answer.
    unready: BTreeMap<usize, Vec<Reason>>,
    rounds_without_majority: u32,
    violations: BTreeMap<&'static str, String>,
    judged: BTreeMap<&'static str, u64>,
}

impl Remedies {
    pub(crate) fn new(sim: &mut Sim, plan: &Plan) -> Self {
        let limits = generation_quic::Limits::default();
        let client = sim.client_with(limits, ClientIdentity::Named("generation://sim/admin/ops"));
        let starts = plan.incidents.iter().map(|incident| incident.at);
        Self {
            endpoint: Endpoint::new(client, plan.nodes),
            nodes: plan.nodes,
            judged_from: starts.min().unwrap_or(plan.calm),
            next_round: sim.now(),
            asked: Vec::new(),
            unready: BTreeMap::new(),
            rounds_without_majority: 0,
            violations: BTreeMap::new(),
            judged: BTreeMap::new(),
        }
    }

    /// Judges the answers of the last round and begins the next, if that is due.
    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        if sim.now() < self.next_round {
            return;
        }
        self.next_round = sim.now() + INTERVAL;
        sim.wake_at(self.next_round);
        let mut shut_out = 0;
        for asked in std::mem::take(&mut self.asked) {
            shut_out += usize::from(self.read(sim, &asked));
        }
        if sim.elapsed() >= self.judged_from {
            self.judge_round(shut_out, sim.elapsed());
        }
        for node in 0..self.nodes {
            if let Way::Open(key, stream) = self.endpoint.patient_way(sim, node, 0) {
                let client = &mut sim.clients[self.endpoint.client];
                let mut ask = |operation| client.send(key, stream, operation, RequestOptions::default());
                let verb = Verb::Records;
                let body = &[][..];
                self.asked.push(Asked {
                    node,
                    key,
                    records: ask(Operation::Cluster { verb, body }),
                    readiness: ask(Operation::Diagnostics(Topic::Serving)),
                });
            }
        }
    }

    /// Takes a node's answers. Returns whether it is unready although it reaches the others.
    fn read(&mut self, sim: &mut Sim, asked: &Asked) -> bool {
        let at_ms = sim.elapsed().as_millis();
        let [records, readiness] = [asked.records, asked.readiness].map(|request| {
            let response = sim.clients[self.endpoint.client].response(asked.key, request);
            response.filter(|response| response.meta.status() == Some(Status::Ok))
        });
        if let Some(Ok(cluster)) = records.map(|response| Cluster::decode(&response.body)) {
            *self.judged.entry("rebuilds").or_default() += 1;
            let mut causes = cluster.shards().map(|shard| shard.cause);
            let of_controller = cluster.controller().map(|controller| controller.cause);
            if causes.any(|cause| cause == Cause::Dead) || of_controller == Some(Cause::Dead) {
                let what =
                    format!("at {at_ms} ms a replica is being rebuilt, although no fault of one node has lasted");
                self.violations.entry("rebuilds").or_insert(what);
            }
        }
        let Some(response) = readiness else { return false };
        let report = Report::decode(&response.body).expect("a node's report can be read");
        let reasons: Vec<Reason> = report.unready.iter().map(|unready| unready.reason).collect();
        let is_shut_out = !reasons.is_empty() && !reasons.contains(&Reason::CutOff);
        self.unready.insert(asked.node, reasons);
        is_shut_out
    }

    fn judge_round(&mut self, shut_out: usize, elapsed: Duration) {
        *self.judged.entry("readiness").or_default() += 1;
        if shut_out * 2 <= self.nodes {
            self.rounds_without_majority = 0;
            return;
        }
        self.rounds_without_majority += 1;
        if self.rounds_without_majority > TOLERATED_ROUNDS {
            let what = format!(
                "at {} ms most nodes are unready: {:?}",
                elapsed.as_millis(),
                self.unready
            );
            self.violations.entry("readiness").or_insert(what);
        }
    }

    /// The violations of a run that has ended, and the number of observations of each property.
    pub(crate) fn judge(mut self) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
        if self.unready.values().any(|reasons| !reasons.is_empty()) {
            let what = format!("nodes are unready after all faults have ended: {:?}", self.unready);
            self.violations.entry("readiness").or_insert(what);
        }
        let violations = self.violations.into_iter();
        let violations = violations.map(|(property, what)| Violation { property, what });
        (violations.collect(), self.judged)
    }
}
