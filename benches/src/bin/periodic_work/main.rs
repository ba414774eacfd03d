//! CPU time of the periodic work that grows with a cluster: the controller's observation and plan, the choice of leaders, the advice and the choice of
//! splits, and the division of memory budgets. A core serves no request during a step of that work.
//!
//! `cargo run --release -p generation-benches --bin periodic_work -- [RUNS]`
//!
//! A model of 100 nodes with 16 cores each, in three uneven zones, grows to 200 nodes and 3,072 shards. Then it idles, serves an uneven
//! load, loses a node and removes another. Each step counts with its shortest time in RUNS runs, three by default. The last line is a
//! checksum of all decisions, which a change that only saves time leaves as it is.
//!
//! It is a binary and not an example, so that it builds without the other benchmarks' dependencies.

mod model;
mod timings;

use generation_placement::budget::Ledger;
use generation_placement::cluster::growth::{self, Request, Wanted, advice, quotas};
use generation_placement::cluster::planner::{Memo, Round};
use generation_placement::cluster::splits::Splits;
use generation_placement::cluster::{LeaderChoice, Observed, Step, memory};
use rapidhash::v3::rapidhash_v3;

use self::model::Model;
use self::timings::Timings;

const NODES: u16 = 200;
const SHARDS: u16 = 3_072;

/// The interval between the controller's rounds.
const ROUND_MS: u64 = 250;

/// Rounds of a phase in which no record changes.
const QUIET_ROUNDS: usize = 20;

fn main() {
    let runs = std::env::args()
        .nth(1)
        .map_or(3, |runs| runs.parse().expect("RUNS is a number"));
    let first = Run::complete();
    let others = (1..runs).map(|_| Run::complete().timings);
    others.fold(first.timings, Timings::shortest).print();
    println!("\ndecisions: {:016x}", first.checksum);
}

/// The model, with the state that a controller keeps between rounds.
struct Run {
    model: Model,
    memo: Memo,
    ledger: Ledger,
    rounds: u64,
    timings: Timings,
    checksum: u64,
}

impl Run {
    fn complete() -> Self {
        let mut run = Self {
            model: Model::new(NODES / 2, SHARDS / 2),
            memo: Memo::default(),
            ledger: Ledger::default(),
            rounds: 0,
            timings: Timings::default(),
            checksum: 0,
        };
        run.timings.begin_phase("growing");
        run.settle();
        (NODES / 2 + 1..=NODES).for_each(|id| run.model.add_node(id));
        run.split();
        run.settle();
        run.idle("idle");

        run.timings.begin_phase("uneven load");
        run.model.is_loaded = true;
        run.settle();
        run.idle("idle under load");

        run.model.dead = Some((NODES.into(), 0));
        run.idle("dead node");
        run.timings.begin_phase("replacing it");
        run.model.dead = Some((NODES.into(), u32::MAX.into()));
        run.settle();

        run.timings.begin_phase("removing a node");
        run.model.decommission(1);
        run.settle();
        run
    }

    fn note(&mut self, decision: &impl std::fmt::Debug) {
        self.checksum = rapidhash_v3(format!("{} {decision:?}", self.checksum).as_bytes());
    }

    fn apply(&mut self, step: &Step) {
        self.note(&(&step.key, &step.value));
        self.model.apply(step);
    }

    fn idle(&mut self, phase: &'static str) {
        self.timings.begin_phase(phase);
        for _ in 0..QUIET_ROUNDS {
            self.round();
        }
    }

    fn settle(&mut self) {
        while self.round() > 0 {}
    }

    /// Runs each kind of periodic work once, and returns the number of records that it has changed.
    fn round(&mut self) -> usize {
        self.rounds += 1;
        let seen = self.observe();
        let cluster = &self.model.cluster;
        let fit = seen.fit(&self.model.cluster);
        let plan = self
            .timings
            .in_steps("plan", || self.memo.begin(cluster, &seen), Round::step);
        let leaders = self
            .timings
            .in_steps("leaders", || LeaderChoice::new(cluster, &fit), LeaderChoice::step);
        let advised = self.timings.once("advice", || advice::automatic(cluster, &seen));
        // Every core gets a copy of changed records.
        self.timings.once("copy of records", || drop(cluster.clone()));
        self.note(&(leaders, advised));
        self.divide_budgets();
        for step in &plan.steps {
            self.apply(step);
        }
        plan.steps.len()
    }

    fn observe(&mut self) -> Observed {
        let reports = self.model.shard_reports(self.rounds);
        self.timings
            .once("observation", || self.model.observe(&reports, self.rounds))
    }

    fn divide_budgets(&mut self) {
        let now_ms = self.rounds * ROUND_MS;
        for report in self.model.budget_reports() {
            self.ledger.hear(report.members[0], report, now_ms);
        }
        let cluster = &self.model.cluster;
        let ledger = &mut self.ledger;
        if memory::topology(cluster).is_none() {
            return;
        }
        let mut under_way = None;
        let step = |(): &mut ()| {
            if under_way.is_none() {
                let topology = memory::topology(cluster).expect("it is complete");
                under_way = Some((ledger.begin(&topology, now_ms), topology));
                return None;
            }
            let (draft, topology) = under_way.take_if(|(draft, _)| !draft.advance())?;
            Some(ledger.finish(draft, &topology))
        };
        let round = self.timings.in_steps("budgets", || (), step);
        // The controller asks before each move. This replica is there already, so no room is made.
        let node = cluster.shard(0).expect("there is a shard").targets[0];
        let admit = || memory::topology(cluster).map(|topology| ledger.admit(&topology, 0, node, now_ms));
        self.timings.once("admission", admit);
        for (_, order) in &round.orders {
            self.model.carry_out(order);
        }
        self.note(&round);
    }

    /// Doubles the number of shards, as the controller does for a request.
    fn split(&mut self) {
        let seen = self.observe();
        let cluster = &self.model.cluster;
        let request = Request {
            wanted: Wanted::Count(SHARDS),
            is_dry_run: false,
        };
        // Only a cluster with quotas needs the divisions.
        let divisions = self
            .timings
            .once("splits", || quotas::divisions(cluster, request.wanted));
        let requested = self.timings.once("splits", || growth::request(cluster, &seen, request));
        self.note(&divisions);
        self.apply(
            &requested
                .ok()
                .and_then(|(step, _)| step)
                .expect("the request is accepted"),
        );
        while self.model.cluster.shard_count() < SHARDS {
            let seen = self.observe();
            self.split_some(&seen);
        }
    }

    fn split_some(&mut self, seen: &Observed) {
        let cluster = &self.model.cluster;
        let propose = || growth::cuts_to_prepare(cluster, seen, &Splits::of(cluster));
        let cuts = self.timings.once("splits", propose).expect("shards can be split");
        self.apply(&Splits::of(cluster).prepare(cluster, &cuts));
        for cut in cuts {
            let begun = self
                .timings
                .once("splits", || growth::begin(&self.model.cluster, seen, cut));
            self.apply(&begun.expect("the split can begin"));
            let cluster = &self.model.cluster;
            let splits = Splits::of(&self.model.cluster);
            let published = splits.pending(cluster).and_then(|pending| pending.publish(cluster));
            self.apply(&published.expect("the split is pending"));
            self.apply(&splits.end(&self.model.cluster, None).expect("the split is pending"));
        }
    }
}
