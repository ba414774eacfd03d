//! Defects that the simulator once found, each under the name of what must hold.
//!
//! Every test has a scripted fault or a planted bug under which it fails; `tests/run mutants` plants the bugs. A script is best, because a
//! seed takes another path after each change to the node. Scripts for clusters with a controller are in `managed/regressions.rs`.

mod checkers;
mod clients;
mod journal;
mod membership;
mod replication;
mod seeds;
mod turns;
