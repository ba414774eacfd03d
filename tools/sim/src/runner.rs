//! Runs a seed of a scenario, judges its history, and finds the part of a run that is enough to fail.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Duration;

use generation_env::types::config::Durability;
use generation_env::types::failpoints;

use crate::administrator::Administrator;
use crate::check::{Violation, judge};
use crate::convergence;
use crate::dice::Dice;
use crate::disk::DiskImage;
use crate::failpoints::{Ambush, Kill};
use crate::group::Group;
use crate::history::{Event, Header, History};
use crate::impairments::Impairments;
use crate::live::LiveCopy;
use crate::members::Members;
use crate::observer::{self, Observer};
use crate::queues::Queues;
use crate::ranges::Ranges;
use crate::remedies::Remedies;
use crate::removals;
use crate::scenario::{Incident, IncidentKind, Plan, Removals, Scenario};
use crate::shifts::Shifts;
use crate::sim::{Replicas, Sim};
use crate::tenants::Tenants;
use crate::workload::{Clients, Counts, Workload};
use crate::world::Counters;

/// How long everything may take to serve again; then clients audit.
const RECOVERY: Duration = Duration::from_secs(5);

/// How long it may take after that until everything is where the records of a cluster want it.
const SETTLING: Duration = Duration::from_mins(1);

/// How often it is looked whether a node that died in an ambush is to be started again.
const WATCH: Duration = Duration::from_millis(25);

/// How long such nodes stay down, in milliseconds, one after the other: some are back before anybody has missed them.
const ABSENCES: [u64; 4] = [25, 250, 25, 1_000];

/// How long after the last operation journals have everything that it needed.
const WRITTEN: Duration = Duration::from_secs(1);

/// What is left out of a run, to make it smaller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omission {
    /// Incidents that do not happen, by number.
    pub incidents: BTreeSet<usize>,
    /// Operations at most; 0: as many as planned.
    pub operations: u64,
}

/// A run that has ended.
#[derive(Debug)]
pub struct Run {
    /// What was planned.
    pub plan: Plan,
    /// Hash of everything that happened.
    pub trace: u64,
    /// What clients saw.
    pub history: History,
    /// What was wrong with it.
    pub violations: Vec<Violation>,
    /// For each property how much of the history it was held against.
    pub judged: BTreeMap<&'static str, u64>,
    /// What happened, counted.
    pub counters: Counters,
    /// Operations by how they ended.
    pub operations: Counts,
    /// Incidents by kind.
    pub incidents: BTreeMap<&'static str, u64>,
    /// How often each named point was passed, and how often a node was struck there.
    pub points: BTreeMap<&'static str, (u64, u64)>,
    /// Simulated time.
    pub elapsed: Duration,
    /// What the administrator has done, and what was refused.
    pub orders: Vec<String>,
    /// What journals and replicas say of themselves in the end, where something was wrong.
    pub ends: Vec<String>,
}

thread_local! {
    /// While this thread catches panics: what the last one said.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `work`, and returns the message of its panic instead of printing it. Panics of other threads are printed as usual.
fn catch_panic(work: impl FnOnce()) -> Result<(), String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|said| match said {
                Some(said) => *said = info.to_string(),
                None => previous(info),
            });
        }));
    });
    PANIC.set(Some(String::new()));
    let outcome = catch_unwind(AssertUnwindSafe(work));
    let said = PANIC.take();
    outcome.map_err(|_| said.unwrap_or_default())
}

fn header_of(scenario: &Scenario, seed: u64, plan: &Plan) -> Header {
    Header {
        pressure: plan.removals == Removals::Untold,
        unsharded: plan.workload.is_unsharded,
        cache: plan.is_cache(),
        ..Header::new(scenario.name, seed)
    }
}

/// Runs a seed.
pub fn run(scenario: &Scenario, seed: u64, omission: &Omission) -> Run {
    let mut dice = Dice::new(seed);
    let mut plan = (scenario.plan)(&mut dice);
    if omission.operations > 0 {
        plan.workload.operations = plan.workload.operations.min(omission.operations);
    }
    let mut sim = Sim::new(dice.roll(), plan.weather.clone());
    if let Some(gossip) = &plan.gossip {
        sim.gossip(gossip.clone());
    }
    let header = header_of(scenario, seed, &plan);
    let workload_seed = dice.roll();
    let mut course = Course::new(&plan, omission);
    let work = plan.workload.clone();
    let mut workload: Box<dyn Clients> = match plan.group {
        Some(group) => Box::new(Group::new(&mut sim, group, work, workload_seed, header)),
        None => Box::new(Workload::new(&mut sim, work, plan.nodes, workload_seed, header)),
    };
    course.add_participants(&mut sim, !workload_seed);
    let outcome = catch_panic(|| course.drive(&mut sim, &mut *workload));
    let operations = workload.counts();
    let counters = sim.counters();
    let history = workload.take_history();
    let mut violations = Vec::new();
    let mut judged = BTreeMap::new();
    match outcome {
        Ok(()) => (violations, judged) = judge(&history),
        Err(what) => violations.push(Violation {
            property: "panic",
            what,
        }),
    }
    violations.extend(course.unconverged.take());
    if let Some(tenants) = course.tenants.take() {
        violations.extend(tenants.violations);
        judged.extend(tenants.judged);
    }
    let of_queues = course.queues.as_ref().map(Queues::judge);
    let of_remedies = course.remedies.take().map(Remedies::judge);
    let of_members = course.members.take().map(Members::judge);
    for (found, counts) in [
        of_queues,
        of_remedies,
        of_members,
        course.ranges.take().map(Ranges::judge),
        course.live.take().map(LiveCopy::judge),
    ]
    .into_iter()
    .flatten()
    {
        violations.extend(found);
        judged.extend(counts);
    }
    if let Some(shifts) = course.shifts.take() {
        violations.extend(shifts.violation);
        judged.insert("affinity", shifts.judged);
    }
    if convergence::rolls_back(&plan) {
        let applies = |property: &str| property == "panic" || convergence::DESPITE_ROLLBACK.contains(&property);
        violations.retain(|violation| applies(violation.property));
        judged.retain(|property, _| applies(property));
    }
    violations.extend(course.unsettled.take().map(|what| Violation {
        property: "settling",
        what,
    }));
    violations.extend(formed_twice(&sim, &plan));
    violations.extend(time_ahead(&sim, &plan));
    violations.extend(unanswered(&history, &plan));
    let orders = course
        .administrator
        .take()
        .map(super::administrator::Administrator::said);
    let incidents = std::mem::take(&mut course.counts);
    let ends = if violations.is_empty() {
        Vec::new()
    } else {
        observer::describe(&sim, plan.nodes)
    };
    Run {
        ends,
        trace: sim.trace(),
        elapsed: sim.elapsed(),
        plan,
        history,
        violations,
        judged,
        counters,
        operations,
        incidents,
        points: failpoint_counts(&sim),
        orders: orders.unwrap_or_default(),
    }
}

/// How often each failpoint was passed, and how often it struck.
fn failpoint_counts(sim: &Sim) -> BTreeMap<&'static str, (u64, u64)> {
    let struck = sim.points_struck();
    let counts = |(point, passed)| (point, (passed, struck.get(point).copied().unwrap_or(0)));
    sim.points_passed().into_iter().map(counts).collect()
}

/// Each shard's group is formed once, whatever happens: a second one would be an empty history beside the first.
fn formed_twice(sim: &Sim, plan: &Plan) -> Option<Violation> {
    // Replicas alone are all told to form theirs together; the controller is a group too.
    let groups = u64::from(plan.setup.shards) + u64::from(!plan.orders.is_empty());
    let formed = sim.points_passed().get(failpoints::GROUP_FORMED).copied().unwrap_or(0);
    // A node may die before what it has formed is durable, or known to anybody, and forms it again.
    let counters = sim.counters();
    let begun_in_vain = counters.kills + counters.ambushes;
    (plan.group.is_none() && formed > groups + begun_in_vain).then(|| Violation {
        property: "formation",
        what: format!("groups were formed {formed} times, and there are {groups}"),
    })
}

/// One clock that is wrong at boot advances no shard's time. That time never goes back, so the end of a run shows it.
fn time_ahead(sim: &Sim, plan: &Plan) -> Option<Violation> {
    /// The most by which clocks that count as right may differ.
    const TOLERATED_MS: u64 = 1_000;
    let is_wrong_boot = |incident: &Incident| matches!(incident.kind, IncidentKind::WrongBoot { .. });
    plan.incidents.iter().find(|incident| is_wrong_boot(incident))?;
    let mut replicas = (0..plan.nodes).flat_map(|node| sim.see(node));
    let ahead = replicas.find(|replica| replica.time_ms > sim.wall_clock(replica.node).0 + TOLERATED_MS)?;
    Some(Violation {
        property: "time",
        what: format!(
            "the time of shard {} is ahead of every clock, so entries have expired early",
            ahead.shard
        ),
    })
}

/// While a Redis client's node lives, a failover is a delay.
fn unanswered(history: &History, plan: &Plan) -> Option<Violation> {
    plan.workload.redis.filter(|redis| redis.keeps_connections)?;
    let native_clients = (plan.workload.endpoints * plan.workload.agents) as u32;
    let mut operations = history.operations().into_iter();
    let lost = operations.find(|operation| operation.client >= native_clients && operation.in_doubt())?;
    Some(Violation {
        property: "availability",
        what: format!(
            "Redis client {} lost its connection during operation {}",
            lost.client, lost.id
        ),
    })
}

/// The line that runs this again.
pub fn replay_line(scenario: &Scenario, seed: u64, omission: &Omission) -> String {
    let mut line = format!("sim replay {seed} --scenario {}", scenario.name);
    if !omission.incidents.is_empty() {
        let numbers: Vec<_> = omission.incidents.iter().map(ToString::to_string).collect();
        let _ = write!(line, " --without {}", numbers.join(","));
    }
    if omission.operations > 0 {
        let _ = write!(line, " --operations {}", omission.operations);
    }
    line
}

/// Leaves out as much of a failing run as can be left out with the same property still violated: incidents one by one, and
/// operations by halves. `None` when the seed does not fail.
pub fn shrink(scenario: &Scenario, seed: u64, mut progress: impl FnMut(&Omission)) -> Option<(Omission, Run)> {
    let mut best = Omission::default();
    let mut run_of_best = run(scenario, seed, &best);
    let property = run_of_best.violations.first()?.property;
    let mut attempt = |omission: Omission, best: &mut Omission| {
        let shorter = run(scenario, seed, &omission);
        let fails = shorter
            .violations
            .iter()
            .any(|violation| violation.property == property);
        if fails {
            progress(&omission);
            *best = omission;
            run_of_best = shorter;
        }
        fails
    };
    let plan = (scenario.plan)(&mut Dice::new(seed));
    loop {
        let before = best.clone();
        for number in 0..plan.incidents.len() {
            if !best.incidents.contains(&number) {
                let mut omission = best.clone();
                omission.incidents.insert(number);
                attempt(omission, &mut best);
            }
        }
        let operations = if best.operations == 0 {
            plan.workload.operations
        } else {
            best.operations
        };
        for fewer in [operations / 2, operations * 3 / 4, operations * 9 / 10] {
            let omission = Omission {
                operations: fewer,
                ..best.clone()
            };
            if fewer > 0 && attempt(omission, &mut best) {
                break;
            }
        }
        if best == before {
            break;
        }
    }
    Some((best, run_of_best))
}

/// A run while it goes on.
struct Course<'a> {
    plan: &'a Plan,
    /// When what is done (`true`) or undone, by incident.
    agenda: Vec<(Duration, bool, usize)>,
    next: usize,
    counts: BTreeMap<&'static str, u64>,
    /// How many incidents keep each node down, or frozen.
    down: Vec<u32>,
    frozen: Vec<u32>,
    /// Since when a node that died in an ambush is missed, and for how long it will be; how many there were.
    missing: Vec<Option<(Duration, Duration)>>,
    absences: usize,
    /// Losses that the cluster could not have borne, and that do not happen.
    spared: BTreeSet<usize>,
    watched: Duration,
    observer: Observer,
    impairments: Impairments,
    calm: bool,
    audited: bool,
    administrator: Option<Administrator>,
    tenants: Option<Tenants>,
    members: Option<Members>,
    queues: Option<Queues>,
    ranges: Option<Ranges>,
    shifts: Option<Shifts>,
    remedies: Option<Remedies>,
    live: Option<LiveCopy>,
    /// Everything was looked at again once nothing moved any more, or should not have.
    audited_again: bool,
    unsettled: Option<String>,
    unconverged: Option<Violation>,
    /// Copies of disks that will be restored, by node.
    copies: BTreeMap<usize, DiskImage>,
}

impl<'a> Course<'a> {
    fn new(plan: &'a Plan, omission: &Omission) -> Self {
        let mut agenda = Vec::new();
        for (number, incident) in plan.incidents.iter().enumerate() {
            if !omission.incidents.contains(&number) {
                agenda.push((incident.at, true, number));
                if !matches!(incident.kind, IncidentKind::Bury(..)) {
                    agenda.push(((incident.at + incident.lasts).min(plan.calm), false, number));
                }
            }
        }
        agenda.sort_unstable_by_key(|&(at, begins, number)| (at, !begins, number));
        Self {
            plan,
            agenda,
            next: 0,
            counts: BTreeMap::new(),
            down: vec![0; plan.nodes],
            frozen: vec![0; plan.nodes],
            missing: vec![None; plan.nodes],
            absences: 0,
            spared: BTreeSet::new(),
            watched: Duration::ZERO,
            observer: Observer::default(),
            impairments: Impairments::default(),
            calm: false,
            audited: false,
            administrator: None,
            tenants: None,
            members: None,
            queues: None,
            ranges: None,
            shifts: None,
            remedies: None,
            live: None,
            audited_again: false,
            unsettled: None,
            unconverged: None,
            copies: BTreeMap::new(),
        }
    }

    /// Adds the administrator, and the clients that check themselves.
    fn add_participants(&mut self, sim: &mut Sim, seed: u64) {
        let plan = self.plan;
        if !plan.orders.is_empty() {
            self.administrator = Some(Administrator::new(sim, &plan.orders, plan.nodes));
        }
        self.tenants = plan
            .workload
            .has_tenants
            .then(|| Tenants::new(sim, (plan.nodes, plan.setup.cores, plan.setup.shards), seed));
        self.queues = plan.workload.redis.filter(|_| plan.workload.has_queues).map(|redis| {
            // A blocking command waits for up to a second.
            let times = (redis.timeout + Duration::from_secs(1), plan.weather.distance);
            Queues::new(sim, (plan.nodes, plan.setup.cores), times, seed)
        });
        self.shifts = (!plan.workload.shifts.is_empty()).then(|| {
            let shape = (plan.nodes, plan.setup.cores, plan.setup.shards);
            Shifts::new(sim, &plan.workload.shifts, shape, seed)
        });
        self.ranges = plan.workload.has_ranges.then(|| Ranges::new(sim, plan.nodes, seed));
        self.remedies = plan.workload.checks_remedies.then(|| Remedies::new(sim, plan));
        let shape = (plan.nodes, plan.setup.shards);
        self.members = plan.workload.has_members.then(|| Members::new(sim, shape, seed));
        self.live = (plan.workload.has_live_copy).then(|| LiveCopy::new(sim, plan.nodes, seed));
    }

    fn drive(&mut self, sim: &mut Sim, workload: &mut dyn Clients) {
        if self.plan.shuffle {
            sim.shuffle_tasks();
        }
        for node in 0..self.plan.nodes {
            if self.plan.group.is_none() {
                let number = sim.node(&self.plan.setup);
                assert_eq!(node, number, "nodes are numbered in order");
            }
            workload.started(sim, node);
            sim.set_disk_weather(node, |weather| *weather = self.plan.disk.clone());
            self.note_start(sim, workload);
        }
        let start = sim.now();
        for &(at, ..) in &self.agenda {
            sim.wake_at(start + at);
        }
        sim.wake_at(start + self.plan.calm);
        sim.wake_at(start + self.plan.calm + RECOVERY);
        sim.until(|sim| {
            self.turn(sim, workload);
            workload.turn(sim);
            let is_done = workload.is_done()
                && self.tenants.as_ref().is_none_or(Tenants::is_done)
                && self.ranges.as_ref().is_none_or(Ranges::is_done)
                && self.queues.as_ref().is_none_or(Queues::is_done);
            (self.audited && is_done && self.has_settled(sim, workload)).then_some(())
        });
        if let Some(live) = &mut self.live {
            live.finish(sim);
        }
        if let Some(members) = &mut self.members {
            members.finish(sim);
        }
        self.unconverged = convergence::check(sim, self.plan);
        if self.plan.removals == Removals::Logged {
            // What is under way reaches the journals.
            sim.run_for(WRITTEN);
            for event in removals::events(sim) {
                workload.note(event);
            }
        }
        for node in 0..self.plan.nodes {
            for (_, replica) in sim.replicas(node).iter().flat_map(Replicas::replicas) {
                replica.machine().with(|machine| machine.check());
            }
        }
    }

    /// Where nodes come and go: whether everything was where it should be, or should have been, and was read once more since.
    fn has_settled(&mut self, sim: &Sim, workload: &mut dyn Clients) -> bool {
        let Some(administrator) = &self.administrator else {
            return true;
        };
        if self.audited_again {
            return true;
        }
        let is_late = sim.elapsed() >= self.plan.calm + RECOVERY + SETTLING;
        if !administrator.is_settled() && !is_late {
            return false;
        }
        self.unsettled = (!administrator.is_settled()).then(|| administrator.amiss());
        self.audited_again = true;
        workload.audit(self.plan.setup.shards);
        false
    }

    fn turn(&mut self, sim: &mut Sim, workload: &mut dyn Clients) {
        let elapsed = sim.elapsed();
        while let Some(&(at, begins, number)) = self.agenda.get(self.next)
            && at <= elapsed
        {
            self.next += 1;
            let incident = &self.plan.incidents[number];
            note(sim, workload, incident, begins);
            let is_deadly = matches!(
                incident.kind,
                IncidentKind::Lose(..) | IncidentKind::Rot { .. } | IncidentKind::Bury(..)
            );
            let is_alone = match incident.kind {
                // Where nothing is kept the disk stays, and says that its node has formed a group: that waits for an operator.
                IncidentKind::Lose(node, _) => !self.keeps_nothing() && observer::is_alone(sim, self.plan, node),
                _ => false,
            };
            let can_spare = || {
                if self.plan.is_cache() {
                    observer::is_controller_whole(sim, self.plan)
                } else {
                    is_alone || observer::is_whole(sim, self.plan)
                }
            };
            if begins && is_deadly && !can_spare() {
                self.spared.insert(number);
            }
            if self.spared.contains(&number) {
                continue;
            }
            self.impairments.note(number, begins);
            if begins {
                *self.counts.entry(incident.kind.name()).or_default() += 1;
                self.begin(sim, workload, &incident.kind);
            } else {
                self.end(sim, workload, &incident.kind);
            }
        }
        if elapsed >= self.watched {
            self.watched = elapsed + WATCH;
            sim.wake_at(sim.now() + WATCH);
            self.revive(sim, workload);
        }
        self.observer.turn(sim, self.plan, workload);
        if !self.calm && elapsed >= self.plan.calm {
            self.calm = true;
            sim.heal();
            if self.plan.group.is_some() {
                // Calls between machines have no transport there that would repeat what is lost.
                sim.set_weather(|weather| weather.loss_per_mille -= self.plan.weather.loss_per_mille);
            }
            if let Some((one, other)) = self.plan.severed {
                sim.partition(&[one], &[other]);
            }
            sim.clear_ambushes();
            self.revive(sim, workload);
            let at = elapsed.as_nanos() as u64;
            workload.note(Event::Calm { at });
            self.impairments.calm();
        }
        if let Some(event) = self.impairments.event(sim, self.plan) {
            workload.note(event);
        }
        if self.calm && !self.audited && elapsed >= self.plan.calm + RECOVERY {
            self.audited = true;
            self.tenants.iter_mut().for_each(Tenants::audit);
            if let Some(queues) = &mut self.queues {
                queues.audit(sim);
            }
            self.ranges.iter_mut().for_each(|ranges| ranges.audit(sim));
            workload.audit(self.plan.setup.shards);
            if let Some(administrator) = &mut self.administrator {
                administrator.survey();
                sim.wake_at(sim.now() + SETTLING);
            }
        }
        if let Some(administrator) = &mut self.administrator {
            administrator.turn(sim);
        }
        if let Some(tenants) = &mut self.tenants {
            tenants.turn(sim);
        }
        if let Some(members) = &mut self.members {
            members.turn(sim);
        }
        if let Some(queues) = &mut self.queues {
            queues.turn(sim);
        }
        if let Some(ranges) = &mut self.ranges {
            ranges.turn(sim);
        }
        if let Some(shifts) = &mut self.shifts {
            shifts.turn(sim);
        }
        if let Some(remedies) = &mut self.remedies {
            remedies.turn(sim);
        }
        if let Some(live) = &mut self.live {
            live.turn(sim);
        }
    }

    /// Starts nodes that nothing keeps down, thaws those that nothing keeps frozen: ambushes leave them so.
    fn revive(&mut self, sim: &mut Sim, workload: &mut dyn Clients) {
        for node in 0..self.plan.nodes {
            if self.down[node] == 0 && !sim.is_up(node) {
                let (since, absence) = self.missing[node].unwrap_or_else(|| {
                    self.absences += 1;
                    (
                        sim.elapsed(),
                        Duration::from_millis(ABSENCES[self.absences % ABSENCES.len()]),
                    )
                });
                self.missing[node] = Some((since, absence));
                if self.calm || sim.elapsed() >= since + absence {
                    self.start(sim, workload, node);
                }
            }
            if self.frozen[node] == 0 && sim.is_frozen(node) {
                sim.thaw(node);
            }
        }
    }

    /// Whether a node that dies has lost what it held.
    fn keeps_nothing(&self) -> bool {
        let replication = self.plan.setup.replication.as_ref();
        replication.is_some_and(|replication| replication.durability == Durability::Memory)
    }

    fn start(&mut self, sim: &mut Sim, workload: &mut dyn Clients, node: usize) {
        self.missing[node] = None;
        if sim.refuses_disk(node) {
            // What an operator does about it, at its simplest. The others were whole when the disk was damaged, and none has lost anything since.
            sim.replace_disk(node, DiskImage::default());
            *self.counts.entry("refused start").or_default() += 1;
        }
        sim.start(node);
        workload.started(sim, node);
        self.note_start(sim, workload);
        if self.frozen[node] > 0 {
            sim.freeze(node, false);
        }
    }

    /// A node that forgets begins with empty shards.
    fn note_start(&self, sim: &Sim, workload: &mut dyn Clients) {
        if !self.plan.forgetful {
            return;
        }
        let at = sim.elapsed().as_nanos() as u64;
        for shard in 0..self.plan.setup.shards {
            let epoch = sim.starts(0);
            workload.note(Event::Reset { at, shard, epoch });
        }
    }

    fn begin(&mut self, sim: &mut Sim, workload: &mut dyn Clients, kind: &IncidentKind) {
        match kind {
            IncidentKind::Kill(nodes, how) => {
                for &node in nodes {
                    self.down[node] += 1;
                    sim.kill(node, *how);
                }
            }
            IncidentKind::Bury(node, how) => {
                self.down[*node] += 1;
                sim.kill(*node, *how);
            }
            IncidentKind::Lose(node, how) => {
                self.down[*node] += 1;
                sim.kill(*node, *how);
                if !self.keeps_nothing() {
                    sim.replace_disk(*node, DiskImage::default());
                }
            }
            IncidentKind::Unreliable { .. } => {}
            IncidentKind::Rollback { node } => {
                self.copies.insert(*node, sim.disk_image(*node));
            }
            IncidentKind::Rot { node, places } => {
                self.down[*node] += 1;
                sim.kill(*node, Kill::Power);
                sim.rot(*node, *places);
            }
            IncidentKind::Freeze { node, clock_stops } => {
                self.frozen[*node] += 1;
                if sim.is_up(*node) {
                    sim.freeze(*node, *clock_stops);
                }
            }
            IncidentKind::Partition(one, other) => sim.partition(one, other),
            IncidentKind::OneWay(from, to) => sim.cut(from, to),
            IncidentKind::SlowLink(from, to, extra) => sim.slow_link(from, to, *extra),
            IncidentKind::Congestion(link) => sim.set_weather(|weather| weather.bottlenecks.push(link.clone())),
            IncidentKind::Storm {
                loss_per_mille,
                duplicate_per_mille,
            } => sim.set_weather(|weather| {
                weather.loss_per_mille += loss_per_mille;
                weather.duplicate_per_mille += duplicate_per_mille;
            }),
            IncidentKind::Clock { node, by_ms } => sim.step_clock(*node, *by_ms),
            IncidentKind::WrongBoot { node, by_ms } => {
                sim.kill(*node, Kill::Power);
                sim.step_clock(*node, *by_ms);
                if self.down[*node] == 0 {
                    self.start(sim, workload, *node);
                }
            }
            IncidentKind::StuckCore { node, core } => sim.set_stuck(*node, *core, true),
            IncidentKind::Drift { node, ppm } => sim.set_drift(*node, *ppm),
            IncidentKind::Overload(resource, rate) => sim.set_capacity(self.plan.nodes, *resource, *rate),
            IncidentKind::SlowDisk { node, stall } => sim.set_disk_weather(*node, |weather| {
                weather.stall_per_mille = 300;
                weather.stall = *stall;
            }),
            IncidentKind::FullDisk { node } => sim.set_disk_weather(*node, |weather| weather.capacity_bytes = 0),
            IncidentKind::StalledDisk { node, sync } => sim.set_disk_weather(*node, |weather| match sync {
                Some(sync) => weather.sync = *sync,
                None => weather.is_hung = true,
            }),
            IncidentKind::Stop { node } => sim.stop(*node),
            IncidentKind::FailedSync { node, count } => sim.fail_syncs(*node, *count),
            IncidentKind::Ambushes { per_million } => sim.set_ambush_rate(*per_million),
            IncidentKind::Relocation { node, shard, core } => sim.relocate(*node, *shard, *core),
            IncidentKind::Ambush { point, skip, strike } => sim.ambush(Ambush {
                node: None,
                point: Some((*point).to_owned()),
                skip: *skip,
                strike: *strike,
            }),
        }
    }

    fn end(&mut self, sim: &mut Sim, workload: &mut dyn Clients, kind: &IncidentKind) {
        match kind {
            IncidentKind::Kill(nodes, _) => {
                for &node in nodes {
                    self.down[node] -= 1;
                    if self.down[node] == 0 && !sim.is_up(node) {
                        self.start(sim, workload, node);
                    }
                }
            }
            IncidentKind::Lose(node, _) | IncidentKind::Rot { node, .. } => {
                self.down[*node] -= 1;
                if self.down[*node] == 0 && !sim.is_up(*node) {
                    self.start(sim, workload, *node);
                }
            }
            IncidentKind::Rollback { node } => {
                sim.kill(*node, Kill::Process);
                sim.replace_disk(*node, self.copies.remove(node).unwrap_or_default());
                if self.down[*node] == 0 {
                    self.start(sim, workload, *node);
                }
            }
            IncidentKind::Freeze { node, .. } => {
                self.frozen[*node] -= 1;
                if self.frozen[*node] == 0 {
                    sim.thaw(*node);
                }
            }
            IncidentKind::Partition(one, other) => {
                sim.mend(one, other);
                sim.mend(other, one);
            }
            IncidentKind::OneWay(from, to) | IncidentKind::SlowLink(from, to, _) => sim.mend(from, to),
            IncidentKind::Congestion(link) => {
                sim.set_weather(|weather| weather.bottlenecks.retain(|other| other != link));
            }
            IncidentKind::Storm {
                loss_per_mille,
                duplicate_per_mille,
            } => sim.set_weather(|weather| {
                weather.loss_per_mille -= loss_per_mille;
                weather.duplicate_per_mille -= duplicate_per_mille;
            }),
            IncidentKind::Clock { node, by_ms } | IncidentKind::WrongBoot { node, by_ms } => {
                sim.step_clock(*node, -by_ms);
            }
            IncidentKind::StuckCore { node, core } => sim.set_stuck(*node, *core, false),
            IncidentKind::Drift { node, .. } => sim.set_drift(*node, 0),
            IncidentKind::Overload(resource, _) => sim.set_capacity(self.plan.nodes, *resource, 0),
            IncidentKind::SlowDisk { node, .. }
            | IncidentKind::StalledDisk { node, .. }
            | IncidentKind::FullDisk { node } => {
                sim.set_disk_weather(*node, |weather| *weather = self.plan.disk.clone());
            }
            IncidentKind::FailedSync { node, .. } | IncidentKind::Stop { node } => {
                sim.fail_syncs(*node, 0);
                // A disk that failed is believed again only after a restart, and a node that was stopped needs one too.
                sim.kill(*node, Kill::Process);
                if self.down[*node] == 0 {
                    self.start(sim, workload, *node);
                }
            }
            IncidentKind::Ambushes { .. } => sim.set_ambush_rate(0),
            IncidentKind::Ambush { point, .. } => sim.lift_ambush(point),
            IncidentKind::Relocation { .. } | IncidentKind::Bury(..) | IncidentKind::Unreliable { .. } => {}
        }
    }
}

/// Puts an incident into the history.
fn note(sim: &Sim, workload: &mut dyn Clients, incident: &Incident, begins: bool) {
    let what = format!("{} {:?}", if begins { "begin" } else { "end" }, incident.kind);
    let at = sim.elapsed().as_nanos() as u64;
    workload.note(Event::Fault { at, what });
}
