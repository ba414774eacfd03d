//! Whether the checks see what they are for: bugs are planted in the node one by one, and seeds are run until one of them fails.
//!
//! Every bug gets the same seeds, of one scenario after the other; some get scenarios made for what they break, as those in which a cluster
//! changes. What is found first says which property, in which scenario, after how many seeds; what is not found shows a workload or a check
//! that is missing.

use std::time::{Duration, Instant};

use generation_engine::mutants::choose;

pub use generation_engine::mutants::Mutant;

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

/// Those in which nodes come and go.
const CHANGING: &[&str] = &[
    "managed-crashes",
    "managed-ambushes",
    "managed-everything",
    "managed-relocated",
    "managed-network",
    "managed-gossiping",
];

/// Those in which it matters what is said of a write that failed.
const DOUBTING: &[&str] = &["cluster-doubts"];

/// Those in which several want to lead at once.
const CONTESTING: &[&str] = &["cluster-contested"];

/// Those in which disks rot.
const ROTTING: &[&str] = &["cluster-rotten"];

/// Those in which a leader sleeps while another is elected.
const SUSPENDING: &[&str] = &["cluster-suspended"];

/// Those in which somebody watches.
const WATCHING: &[&str] = &["cluster-watched"];

/// Those in which clocks are wrong.
const CLOCKS: &[&str] = &["cluster-network", "cluster-pressure"];

/// Those in which shards change cores.
const MOVING: &[&str] = &["cluster-relocated", "managed-relocated"];

/// Those in which orders are taken back while they are carried out.
const WAVERING: &[&str] = &["managed-wavering"];

/// Those in which nodes fail while groups are formed.
const FOUNDING: &[&str] = &["cluster-founded"];

/// Those in which followers are sent snapshots, and asked while they lag.
const LAGGING: &[&str] = &["group-lagging"];

/// The bugs that the regression tests of `tests/suite` plant. Most are too rare for a search by seeds, which leaves them out.
pub const OF_REGRESSIONS: &[Mutant] = &[
    Mutant::ShortSegmentKept,
    Mutant::ReserveAlwaysKept,
    Mutant::FounderUndeferred,
    Mutant::NeededVoterDiscarded,
    Mutant::RemovalUnnoticed,
    Mutant::SkewedNeverCampaigns,
    Mutant::InheritedUncounted,
    Mutant::EarlyReply,
    Mutant::DirtyMiss,
    Mutant::UndoSkipped,
    Mutant::ProposalAcrossTerms,
    Mutant::RetryUnlogged,
    Mutant::UnitNotInSnapshot,
    Mutant::AbortForgotten,
    Mutant::TransferNotRepeated,
    Mutant::LeavingNeverLeads,
    Mutant::OwnFileImposed,
    Mutant::AnyCoreForwards,
    Mutant::BackoffKept,
    Mutant::PairIsMajority,
    Mutant::ShutdownUnheeded,
    Mutant::SilenceAwaited,
    Mutant::MemberNeverPulls,
    Mutant::JoinUnpersisted,
    Mutant::LateOrderObeyed,
    Mutant::HistoryUnfetched,
    Mutant::IsolatedWatchKept,
    Mutant::UnreachableAwaited,
    Mutant::OldSealCommitted,
    Mutant::ParentTokenAccepted,
    Mutant::ListedOnOldMap,
    Mutant::ChildUnreserved,
    Mutant::CloneReused,
    Mutant::AcknowledgedAtSeal,
    Mutant::ShardSkipped,
];

fn scenarios_of(mutant: Mutant) -> &'static [&'static str] {
    match mutant {
        Mutant::StaleMapAccepted | Mutant::JointLeft => CHANGING,
        Mutant::RecordUncompared => WAVERING,
        Mutant::GivenReplicaKept => MOVING,
        Mutant::DoubtRefused | Mutant::LossRefused => DOUBTING,
        Mutant::ForwardedTwice => &["forwarded-doubts"],
        Mutant::NeverRelayed => &["links-redis", "links-forwarded"],
        Mutant::ForwardIgnored => &["links-native"],
        Mutant::PingConfirms | Mutant::ConfirmsAnybody => &["cluster-deposed"],
        Mutant::CompareIgnored | Mutant::AbortCommitted => &["bank"],
        Mutant::StepConditionIgnored | Mutant::PinIgnored => &["locks"],
        Mutant::JobSessionless | Mutant::JobReplyUnstored => &["redis-doubts"],
        Mutant::JobUnguarded | Mutant::StoppedScriptKept | Mutant::UnitsShareVersion | Mutant::UnitsUntold => {
            &["redis-cluster"]
        }
        Mutant::RemovalUnapplied | Mutant::WakeLost => &["redis-queues"],
        Mutant::FullDiskLeads => &["fitness-full-disk"],
        Mutant::HungDiskLeads => &["fitness-stalled-disk"],
        Mutant::HandOverUnawaited => &["fitness-stops"],
        Mutant::FlapsForgotten => &["fitness-flapping"],
        Mutant::ProtectedEvicted | Mutant::QuotaIgnored | Mutant::AcknowledgedIgnored => &["databases-fixed"],
        Mutant::ClosingIgnored | Mutant::OccupiedClosed => &["databases-managed"],
        Mutant::ChildServesEarly
        | Mutant::RangeUnchecked
        | Mutant::SealIgnored
        | Mutant::ChildSessionsDropped
        | Mutant::ChildIndexRestarts
        | Mutant::RefusalStored
        | Mutant::RangeNotInSnapshot
        | Mutant::PruningTold
        | Mutant::LeftoversKept => &["splits-ambushes"],
        Mutant::VotesTwice => CONTESTING,
        Mutant::ChecksumIgnored => ROTTING,
        Mutant::WatchRepeats => WATCHING,
        Mutant::TimeBackwards => CLOCKS,
        Mutant::LeaseRead | Mutant::LeaseWithoutMargin => SUSPENDING,
        Mutant::FewVoters => FOUNDING,
        Mutant::ReadSharesLate | Mutant::SnapshotNotMonotonic | Mutant::ReceivedUnsynced => LAGGING,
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
