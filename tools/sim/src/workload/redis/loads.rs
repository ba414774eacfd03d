//! The scripts that clients have loaded, and when `NOSCRIPT` is a right answer for one.
//!
//! `SCRIPT LOAD` does not wait for a node that cannot be reached, and scripts are kept in memory. So a script is certain to be found only
//! while the process runs that it was loaded through.

use crate::history::Outcome;
use crate::sim::Sim;

/// One run of a node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    node: usize,
    start: u32,
}

impl Process {
    /// The present or last process of a node.
    pub(super) fn of(sim: &Sim, node: usize) -> Self {
        let start = sim.starts(node);
        Self { node, start }
    }

    fn has_ended(self, sim: &Sim) -> bool {
        !sim.is_up(self.node) || sim.starts(self.node) != self.start
    }
}

/// The hash of each loaded script, with the process that it was loaded through, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Loads(Vec<(String, Process)>);

impl Loads {
    pub(super) fn add(&mut self, hash: &[u8], process: Process) {
        self.0.push((String::from_utf8_lossy(hash).into_owned(), process));
    }

    /// The hash of the script that was loaded last, through any node.
    pub(super) fn last(&self) -> Option<&str> {
        self.0.last().map(|(hash, _)| hash.as_str())
    }

    /// Records `NOSCRIPT` as `script_lost` if the script that a command names may have ended with its process.
    pub(super) fn excuse(&self, sim: &Sim, words: &[String], outcomes: &mut [Outcome]) {
        let is_lost = |(hash, process): &(String, Process)| words.get(1) == Some(hash) && process.has_ended(sim);
        for outcome in outcomes {
            if let Outcome::Refused { code } = outcome
                && code == "NOSCRIPT"
                && self.0.iter().any(is_lost)
            {
                "script_lost".clone_into(code);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kill, NodeSetup, Weather};

    #[test]
    fn noscript_is_excused_only_after_the_end_of_the_loading_process() {
        let mut sim = Sim::new(1, Weather::default());
        let node = sim.node(&NodeSetup::default());
        let mut loads = Loads::default();
        loads.add(b"old", Process::of(&sim, node));
        sim.kill(node, Kill::Process);
        sim.start(node);
        loads.add(b"new", Process::of(&sim, node));
        for (hash, refusal, recorded) in [
            ("old", "NOSCRIPT", "script_lost"),
            ("old", "TRYAGAIN", "TRYAGAIN"),
            ("new", "NOSCRIPT", "NOSCRIPT"),
        ] {
            let mut outcomes = [Outcome::Refused { code: refusal.into() }];
            loads.excuse(&sim, &["EVALSHA".into(), hash.into()], &mut outcomes);
            assert!(
                matches!(&outcomes, [Outcome::Refused { code }] if code == recorded),
                "{hash}"
            );
        }
    }
}
