//! What every history must keep to, one property a file.
//!
//! A check takes a history and says what contradicts its property, naming the operations. It never complains about a history
//! that keeps to it; what each can and cannot see is said in its module.

mod atomicity;
mod bank;
mod bounded_stale;
mod cache;
mod cursors;
mod durability;
mod exactly_once;
mod expiry;
mod leaders;
pub mod linearizability;
mod liveness;
mod locks;
mod memory;
mod monotonic;
mod order;
mod owners;
mod recovery;
mod resurrection;
mod sessions;
mod spans;
mod state_hashes;
mod timeline;
mod transactions;
mod versions;
mod watches;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::History;

/// A property a history does not have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The property's name, as its file has it.
    pub property: &'static str,
    /// What contradicts it.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.what)
    }
}

/// A property: its name, and what finds contradictions.
pub struct Property {
    /// Its name.
    pub name: &'static str,
    check: fn(&History, &mut Report),
}

impl fmt::Debug for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Most contradictions of one property that are kept; the first tell the story.
const MAX_VIOLATIONS: usize = 8;

/// Takes down what a check finds.
#[derive(Debug)]
pub struct Report {
    property: &'static str,
    violations: Vec<Violation>,
    judged: u64,
}

impl Report {
    /// Counts something that would have been a contradiction if it had been otherwise. A check that judges nothing has seen nothing.
    pub fn judged(&mut self) {
        self.judged += 1;
    }

    /// Notes a contradiction.
    pub fn violation(&mut self, what: impl Into<String>) {
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations.push(Violation {
                property: self.property,
                what: what.into(),
            });
        }
    }
}

/// All properties.
pub const PROPERTIES: &[Property] = &[
    Property {
        name: "linearizability",
        check: linearizability::check,
    },
    Property {
        name: "transactions",
        check: transactions::check,
    },
    Property {
        name: "atomicity",
        check: atomicity::check,
    },
    Property {
        name: "order",
        check: order::check,
    },
    Property {
        name: "bank",
        check: bank::check,
    },
    Property {
        name: "locks",
        check: locks::check,
    },
    Property {
        name: "sessions",
        check: sessions::check,
    },
    Property {
        name: "bounded_stale",
        check: bounded_stale::check,
    },
    Property {
        name: "exactly_once",
        check: exactly_once::check,
    },
    Property {
        name: "durability",
        check: durability::check,
    },
    Property {
        name: "resurrection",
        check: resurrection::check,
    },
    Property {
        name: "cache",
        check: cache::check,
    },
    Property {
        name: "expiry",
        check: expiry::check,
    },
    Property {
        name: "state_hashes",
        check: state_hashes::check,
    },
    Property {
        name: "monotonic",
        check: monotonic::check,
    },
    Property {
        name: "leaders",
        check: leaders::check,
    },
    Property {
        name: "owners",
        check: owners::check,
    },
    Property {
        name: "cursors",
        check: cursors::check,
    },
    Property {
        name: "watches",
        check: watches::check,
    },
    Property {
        name: "memory",
        check: memory::check,
    },
    Property {
        name: "recovery",
        check: recovery::check,
    },
    Property {
        name: "liveness",
        check: liveness::check,
    },
];

/// Everything that contradicts any property.
pub fn check(history: &History) -> Vec<Violation> {
    judge(history).0
}

/// Everything that contradicts any property, and for each of them how much of the history it was held against.
pub fn judge(history: &History) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
    let history = owners::attribute(history);
    let history = &versions::complete(&history);
    let mut violations = Vec::new();
    let judged = PROPERTIES.iter().map(|property| {
        let mut report = property.report(history);
        violations.append(&mut report.violations);
        (property.name, report.judged)
    });
    let judged = judged.collect();
    (violations, judged)
}

impl Property {
    /// Everything that contradicts this property.
    pub fn violations(&self, history: &History) -> Vec<Violation> {
        self.report(&versions::complete(&owners::attribute(history))).violations
    }

    fn report(&self, history: &History) -> Report {
        let mut report = Report {
            property: self.name,
            violations: Vec::new(),
            judged: 0,
        };
        (self.check)(history, &mut report);
        report
    }
}
