//! Judges, on core 0, whether this node and the nodes that it monitors are fit to lead.
//!
//! ```text
//! every core's disk ─┐                  ┌─▶ Fitness, for every core's time, leadership and readiness, and for the controller
//! the cores' ticks ──┤                  │
//! peers' clocks ─────┤                  │
//! peers' reports ────┼─▶ the assessor ──┼─▶ this node's report, to its peers
//! lost packets ──────┤                  │
//! peers' silences ───┘                  └─▶ nodes that are down, for the failure detector
//! ```
//!
//! # Invariants
//! - A healthy node sends nothing. A report is repeated while it holds, and expires when it is not, so a lost message is made good.
//! - A disk is slow only in comparison with those of most other nodes, so disks that are equally slow move no leader. The same holds
//!   for lossy links, and for a lack of CPU time.
//! - A node is declared down early only if another node finds it silent too. A broken link, or a stall of this node, is not enough.
//! - Only the comparison of clocks affects safety. The rest decides when leaderships and replicas move.
//!
//! Not here: what follows for a shard ([`super::leadership`]).

mod comparison;
pub(crate) mod cores;
pub(crate) mod disk;
mod flaps;
mod links;
mod pacing;
mod report;
mod silence;
pub(crate) mod starvation;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::config::{CoreConfig, Timing};
use generation_env::types::fitness::{CpuWait, DiskFault, DiskState, Fitness};
use generation_env::types::ids::PeerId;
use generation_env::types::time::Reading;
use generation_env::types::view::CONTROLLER;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Contact, Kind, Liveness, Peers};

use self::comparison::ClockComparison;
use self::cores::CoreWatch;
use self::disk::Slowness;
use self::flaps::Flaps;
use self::links::LinkWatch;
use self::pacing::Pacer;
use self::report::Report;
use self::silence::Silences;
use self::starvation::Starvation;

/// For how long a report counts.
const VALID: Duration = Duration::from_secs(3);

/// Whether one of this node's cores is stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stuck {
    No,
    Lately,
    Now,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Assessor {
    node: u64,
    peers: Peers,
    links: LinkWatch,
    disks: BTreeMap<CoreId, DiskState>,
    slowness: Slowness,
    stuck: Stuck,
    cpu_waits: BTreeMap<CoreId, CpuWait>,
    starvation: Starvation,
    comparison: ClockComparison,
    silences: Silences,
    flaps: Flaps,
    /// The other nodes' reports, and when each arrived.
    reports: BTreeMap<u64, (Report, Instant)>,
    pacer: Pacer,
    /// An input has changed since the last assessment.
    is_stale: bool,
}

impl Assessor {
    pub(crate) fn new(config: &CoreConfig, timing: Timing, peers: Peers, now: Instant) -> Self {
        let limits = &config.peers.limits;
        let silences = Silences::new(
            now,
            limits.ping_interval,
            timing.election_min.max(limits.suspect_after * 3 / 5),
            config.node_limits.sweep_interval,
        );
        Self {
            node: config.node,
            peers,
            links: LinkWatch::default(),
            disks: BTreeMap::new(),
            slowness: Slowness::default(),
            stuck: Stuck::No,
            cpu_waits: BTreeMap::new(),
            starvation: Starvation::default(),
            comparison: ClockComparison::default(),
            silences,
            flaps: Flaps::default(),
            reports: BTreeMap::new(),
            pacer: Pacer::new(now),
            is_stale: false,
        }
    }

    /// Sets the time until the next periodic assessment. One that comes later shows a stall of this core.
    pub(crate) const fn set_period(&mut self, period: Duration) {
        self.silences.set_period(period);
    }

    /// Records the state of a core's disk.
    pub(crate) fn set_disk(&mut self, core: CoreId, state: DiskState) {
        self.disks.insert(core, state);
        self.is_stale = true;
    }

    /// Records whether one of this node's cores is stuck.
    pub(crate) fn watch_cores(&mut self, cores: &CoreWatch, now: Instant) {
        self.stuck = if cores.is_any_stuck() {
            Stuck::Now
        } else if cores.has_fault(now) {
            Stuck::Lately
        } else {
            Stuck::No
        };
    }

    /// Records how long a core waits for a processor.
    pub(crate) fn set_cpu_wait(&mut self, core: CoreId, wait: CpuWait) {
        self.cpu_waits.insert(core, wait);
    }

    /// Compares this node's clock with those of the other `nodes`, among which it counts.
    pub(crate) fn compare_clocks(&mut self, nodes: usize, now: Instant, reading: &Reading) {
        self.is_stale |= self.comparison.update((self.node, nodes), &self.peers, now, reading);
    }

    /// Takes in another node's report. A malformed one is ignored.
    pub(crate) fn receive(&mut self, from: u64, payload: &[u8], now: Instant) {
        let Some(report) = Report::decode(payload) else { return };
        if report.is_stopping {
            self.flaps.excuse(from);
        }
        self.reports.insert(from, (report, now));
        self.is_stale = true;
    }

    /// Handles a change in a node's liveness.
    pub(crate) fn liveness(&mut self, node: u64, change: Liveness, now: Instant) {
        if change == Liveness::Restarted {
            self.flaps.failed(node, now);
        }
        if change != Liveness::Up {
            self.reports.remove(&node);
        }
        self.is_stale = true;
    }

    /// When an assessment is due before the next periodic one.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let silence = self.silences.next_deadline();
        silence.into_iter().chain(self.pacer.next_deadline()).min()
    }

    /// Whether an assessment is due before the next periodic one.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.is_stale || self.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Assesses the nodes, and sends this one's report. Call it periodically, and when it [is due](Self::is_due), after what has arrived was
    /// read.
    pub(crate) fn assess(&mut self, now: Instant, is_stopping: bool) -> Fitness {
        self.is_stale = false;
        self.reports.retain(|_, (_, at)| now < *at + VALID);
        let contacts = self.peers.contacts();
        let nodes = || contacts.iter().map(|contact| contact.node);
        let (disk, write_ms) = self.judge_disk(now, nodes());
        let report_of = |node| self.reports.get(&node).map(|(report, _)| report);

        let cpu_wait = self.cpu_waits.values().copied().max().unwrap_or_default();
        let waits_for_cpu = |node| report_of(node).is_some_and(|report| report.waits_for_cpu);
        let is_starved = self.starvation.judge(now, cpu_wait, nodes().map(waits_for_cpu));

        let packets = contacts.iter().map(|contact| (contact.node, contact.packets));
        self.links
            .observe(now, self.node, packets, |node| Some(&report_of(node)?.links));

        let mut silent = self.silences.find(now, &contacts);
        if active(Mutant::SilenceAwaited) {
            silent.clear();
        }
        for &node in &silent {
            let is_witness = |(report, _): &(Report, Instant)| report.silent.contains(&node);
            if self.peers.is_alive(node) && self.reports.values().any(is_witness) {
                self.peers.confirm_down(node);
            }
        }

        let reporting = |holds: fn(&Report) -> bool| {
            let reports = self.reports.iter().filter(|(_, (report, _))| holds(report));
            reports.map(|(node, _)| *node).collect()
        };
        let disks = self.reports.iter();
        let mut fitness = Fitness {
            disk,
            has_stuck_core: self.stuck != Stuck::No,
            is_starved,
            clocks: self.comparison.clocks().clone(),
            disks: disks
                .filter_map(|(node, (report, _))| Some((*node, report.disk?)))
                .collect(),
            is_lossy: self.links.report().is_lossy,
            impaired: reporting(|report| report.disk.is_some() || report.is_starved || report.links.is_lossy),
            recovering: reporting(|report| report.is_recovering),
            stopping: reporting(|report| report.is_stopping),
            ..Fitness::default()
        };
        let is_blocked = self.stuck == Stuck::Now || self.disks.values().any(|disk| disk.is_blocked);
        let is_recovering = fitness.storage_fault() == Some(DiskFault::Hung) && !is_blocked;
        fitness.recovering.extend(is_recovering.then_some(self.node));
        let fit = nodes().filter(|node| fitness.is_able(*node) && fitness.clocks.may_lead(*node));
        fitness.has_fitter_peers =
            (fitness.is_impaired() || fitness.clocks.wrong.contains(&self.node)) && fit.count() * 2 > contacts.len();
        self.count_failures(now, &fitness, &contacts);
        fitness.flapping = self.flaps.flapping(now);

        let report = Report {
            disk: fitness.storage_fault(),
            is_stopping,
            is_recovering,
            waits_for_cpu: cpu_wait > CpuWait::Low,
            is_starved,
            write_ms,
            links: self.links.report().clone(),
            silent,
        };
        self.send(now, report, nodes());
        fitness
    }

    /// The fault of this node's disk, given the live `nodes`, and the write time to report to them.
    fn judge_disk(&mut self, now: Instant, nodes: impl Iterator<Item = u64>) -> (Option<DiskFault>, u32) {
        let own_ms = self.disks.values().map(|disk| disk.write_ms).max().unwrap_or(0);
        let compares = !active(Mutant::IdleDiskFast);
        let others = nodes.map(|node| self.reports.get(&node).map_or(0, |(report, _)| report.write_ms));
        let is_slow = self
            .slowness
            .judge(now, own_ms, others.filter(|write_ms| *write_ms > 0 || !compares));
        let fault = self.disks.values().filter_map(|disk| disk.fault).max();
        let write_ms = if compares {
            let others_ms = self.reports.values().map(|(report, _)| report.write_ms);
            disk::write_ms_to_report(self.disks.values(), others_ms)
        } else {
            own_ms
        };
        (fault.or(is_slow.then_some(DiskFault::Slow)), write_ms)
    }

    /// Counts the failures of other nodes, except those that this node shares.
    fn count_failures(&mut self, now: Instant, fitness: &Fitness, contacts: &[Contact]) {
        if contacts.is_empty() {
            // This node is the one that is cut off.
            self.flaps.excuse_all();
        }
        for &node in fitness.impaired.iter().filter(|_| fitness.is_impaired()) {
            self.flaps.excuse(node);
        }
        let has_failed = |node| !self.peers.is_alive(node) || fitness.impaired.contains(&node);
        let nodes = contacts.iter().map(|contact| contact.node);
        self.flaps
            .observe(now, nodes.filter(|node| fitness.is_able(*node)), has_failed);
    }

    fn send(&mut self, now: Instant, report: Report, nodes: impl ExactSizeIterator<Item = u64>) {
        let Some(message) = self.pacer.offer(now, report, nodes.len()) else {
            return;
        };
        for node in nodes {
            // If it is lost, it is repeated or the last one expires.
            let _ = self.peers.send(
                PeerId { node, core: 0 },
                CONTROLLER,
                Kind::Fitness.code(),
                message.clone(),
            );
        }
    }
}
