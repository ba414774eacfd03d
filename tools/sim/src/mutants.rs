//! Whether the checks see what they are for: bugs are planted in the node one by one, and seeds are run until one of them fails.
//!
//! Every bug gets the same seeds, of one scenario after the other; some get scenarios made for what they break, as those in which a cluster
//! changes. What is found first says which property, in which scenario, after how many seeds; what is not found shows a workload or a check
//! that is missing.

use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, choose};

use crate::check::Violation;
use crate::runner::{Omission, run};
use crate::scenario::Scenario;

/// The scenarios that are run for most bugs, in turn: those in which something goes wrong.
pub const SCENARIOS: &[&str] = &[
    "cluster-everything",
    "cluster-leases",
    "cluster-ambushes",
    "cluster-replaced",
    "cluster-pressure",
    "cluster-bytes",
    "cluster-watched",
    "cluster-memory",
    "group-ambushes",
    "cluster-network",
    "cluster-crashes",
    "group-everything",
    "cluster-points",
    "cluster-rotten",
];

/// Those in which it matters what is said of a write that failed.
const DOUBTING: &[&str] = &["cluster-doubts"];

/// Those in which a leader sleeps while another is elected.
const SUSPENDING: &[&str] = &["cluster-suspended"];

/// Those in which somebody watches.
const WATCHING: &[&str] = &["cluster-watched"];

/// Those in which shards change cores.
const MOVING: &[&str] = &["cluster-relocated", "managed-relocated"];

/// Those in which orders are taken back while they are carried out.
const WAVERING: &[&str] = &["managed-wavering"];

/// Those in which followers are sent snapshots, and asked while they lag.
const LAGGING: &[&str] = &["group-lagging"];

fn scenarios_of(mutant: Mutant) -> &'static [&'static str] {
    match mutant {
        Mutant::RecordUncompared => WAVERING,
        Mutant::GivenReplicaKept => MOVING,
        Mutant::CacheServesUnleased
        | Mutant::SuccessorUnfenced
        | Mutant::DeleteBeforeVerdict
        | Mutant::SuspendedShardServes
        | Mutant::LostShardKept
        | Mutant::CacheVersionsRestart => &["cache-faults"],
        Mutant::StopUnevacuated => &["cache-planned"],
        Mutant::StopKeepsVote => &["cache-scaled"],
        Mutant::DoubtRefused | Mutant::LossRefused => DOUBTING,
        Mutant::GapAcknowledged | Mutant::ReadJoinsRound => &["cluster-reordered"],
        Mutant::ForwardedTwice => &["forwarded-doubts"],
        Mutant::NeverRelayed => &["links-redis", "links-forwarded"],
        Mutant::ForwardIgnored => &["links-native"],
        Mutant::PingConfirms | Mutant::ConfirmsAnybody => &["cluster-deposed"],
        Mutant::CompareIgnored | Mutant::AbortCommitted => &["bank"],
        Mutant::StepConditionIgnored | Mutant::PinIgnored => &["locks"],
        Mutant::GraceForgotten | Mutant::IdlenessIsOutage => &["members"],
        Mutant::JobSessionless | Mutant::JobReplyUnstored | Mutant::ChainRepeated => &["redis-doubts"],
        Mutant::StoppedScriptKept | Mutant::UnitsShareVersion | Mutant::UnitsUntold => &["redis-cluster"],
        Mutant::RemovalUnapplied | Mutant::WakeLost => &["redis-queues"],
        Mutant::FullDiskLeads => &["fitness-full-disk"],
        Mutant::HungDiskLeads => &["fitness-stalled-disk"],
        Mutant::UnconfirmedClockFollowed => &["fitness-wrong-clock"],
        Mutant::StuckCoreKeepsShards => &["fitness-stuck-core"],
        Mutant::HandOverUnawaited => &["fitness-stops"],
        Mutant::FlapsForgotten => &["fitness-flapping"],
        Mutant::SharedFaultCounted | Mutant::SharedFaultUnready => &["remedies-shared"],
        Mutant::EndedFaultCounted => &["remedies-passing"],
        Mutant::ProtectedEvicted | Mutant::QuotaIgnored | Mutant::AcknowledgedIgnored => &["databases-fixed"],
        Mutant::OrderMissesInserts => &["splits-ranges"],
        Mutant::OccupiedClosed => &["databases-managed"],
        Mutant::ChangeNotCounted
        | Mutant::RangeUnchecked
        | Mutant::ChildSessionsDropped
        | Mutant::ChildIndexRestarts
        | Mutant::RangeNotInSnapshot => &["splits-ambushes"],
        Mutant::WatchRepeats => WATCHING,
        Mutant::RelativeUnlisted => &["splits-live"],
        Mutant::LeaseRead | Mutant::LeaseWithoutMargin | Mutant::LeaseClockEarly => SUSPENDING,
        Mutant::SnapshotNotMonotonic | Mutant::ReceivedUnsynced => LAGGING,
        _ => SCENARIOS,
    }
}

/// How a bug was caught.
#[derive(Debug)]
pub struct Caught {
    /// After how many seeds, this one included.
    pub seeds: u64,
    /// The seed.
    pub seed: u64,
    /// Its scenario.
    pub scenario: &'static str,
    /// The first thing that was wrong.
    pub violation: Violation,
}

/// What became of a bug.
#[derive(Debug)]
pub struct Fate {
    /// The bug.
    pub mutant: Mutant,
    /// `None`: no seed failed.
    pub caught: Option<Caught>,
    /// Seeds that fail without the bug too, and say nothing about it.
    pub failing: Vec<(&'static str, u64)>,
    /// How long it took.
    pub took: Duration,
}

/// Takes the bug out again, whatever happens.
struct Planted;

impl Drop for Planted {
    fn drop(&mut self) {
        choose(None);
    }
}

/// Runs up to `seeds` seeds from `from` with a bug.
///
/// # Panics
/// If a scenario of the list has gone.
pub fn hunt(mutant: Mutant, seeds: u64, from: u64) -> Fate {
    let began = Instant::now();
    choose(Some(mutant));
    let _planted = Planted;
    let mut caught = None;
    let mut failing = Vec::new();
    let scenarios = scenarios_of(mutant);
    for number in 0..seeds {
        let name = scenarios[(number % scenarios.len() as u64) as usize];
        let scenario = Scenario::of_name(name).expect("the list names scenarios");
        let seed = from.wrapping_add(number);
        if let Some(violation) = run(scenario, seed, &Omission::default()).violations.into_iter().next() {
            choose(None);
            let sound = run(scenario, seed, &Omission::default()).violations;
            choose(Some(mutant));
            if !sound.is_empty() {
                failing.push((scenario.name, seed));
                continue;
            }
            caught = Some(Caught {
                seeds: number + 1,
                seed,
                scenario: scenario.name,
                violation,
            });
            break;
        }
    }
    Fate {
        mutant,
        caught,
        failing,
        took: began.elapsed(),
    }
}
