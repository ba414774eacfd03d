//! A core's copy of the [libraries](crate::libraries), from which `FCALL` takes its function.
//!
//! ```text
//! FUNCTION LOAD ─▶ the catalog's leader commits ─▶ every core that is up drops its lease ─▶ reply
//! FCALL ─▶ without a lease, or without the function: read the catalog ─▶ a procedure with the library, as for a script
//! ```
//!
//! # Invariants
//! - A lease begins when its read is sent. So a core that misses a change uses the old code for at most [`LEASE`] after
//!   it.
//! - A read that was under way when a change was announced gives no lease.
//! - The copy is that of the read which began last among those that have ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::libraries::{Answer, Libraries};
use crate::script::Script;
use crate::value::{Error, Value};

/// For how long a copy is used without asking whether it is current.
const LEASE: Duration = Duration::from_secs(1);

/// A function, as a call needs it.
#[derive(Debug)]
pub(crate) struct Callee {
    pub(crate) library: Arc<Script>,
    pub(crate) only_reads: bool,
}

/// One state of the catalog.
#[derive(Debug, Default)]
struct Known {
    /// `None` before the first read.
    tag: Option<u64>,
    libraries: Libraries,
    /// By their names in lower case.
    callees: BTreeMap<Vec<u8>, Callee>,
}

/// A read that is under way.
#[derive(Debug)]
pub(crate) struct Reading {
    number: u64,
    since: Instant,
    known: Arc<Known>,
}

impl Reading {
    pub(crate) fn tag(&self) -> Option<u64> {
        self.known.tag
    }
}

/// A request about the libraries that a connection waits for.
#[derive(Debug)]
pub(crate) enum CatalogRequest {
    /// Its command is offered again afterwards.
    Read(Reading),
    /// With the reply to its command, if the change is made.
    Change(Value<'static>),
}

/// A core's leased copy of the libraries of functions.
#[derive(Debug, Default)]
pub(crate) struct Functions {
    known: Arc<Known>,
    leased_until: Option<Instant>,
    /// The numbers of the last read that has begun, of the one that gave the copy, and of the last one before a change.
    begun: u64,
    taken: u64,
    outdated: u64,
}

impl Functions {
    pub(crate) fn libraries(&self) -> &Libraries {
        &self.known.libraries
    }

    pub(crate) fn find(&self, name: &[u8]) -> Option<&Callee> {
        let callees = &self.known.callees;
        callees
            .get(name)
            .or_else(|| callees.get(&name.get(..name.len().min(256))?.to_ascii_lowercase()))
    }

    pub(crate) fn is_leased(&self, now: Instant) -> bool {
        self.leased_until.is_some_and(|until| now < until)
    }

    /// Notes that the libraries have changed.
    pub(crate) const fn drop_lease(&mut self) {
        (self.leased_until, self.outdated) = (None, self.begun);
    }

    pub(crate) fn begin_reading(&mut self, now: Instant) -> Reading {
        self.begun += 1;
        Reading {
            number: self.begun,
            since: now,
            known: Arc::clone(&self.known),
        }
    }

    pub(crate) fn end_reading(&mut self, reading: Reading, answer: Answer) -> Result<(), Error> {
        let known = match answer {
            Answer::Refused(refusal) => return Err(refusal.0),
            _ if reading.number < self.taken => return Ok(()),
            Answer::Done => reading.known,
            Answer::Current(tag, libraries) => Arc::new(Known::new(tag, libraries)),
        };
        (self.known, self.taken) = (known, reading.number);
        self.leased_until = (reading.number > self.outdated).then(|| reading.since + LEASE);
        Ok(())
    }
}

impl Known {
    fn new(tag: u64, libraries: Libraries) -> Self {
        let callees = libraries.0.values().flat_map(|library| {
            library.functions.iter().map(|function| {
                let callee = Callee {
                    library: Arc::clone(&library.script),
                    only_reads: function.only_reads(),
                };
                (function.name.as_bytes().to_ascii_lowercase(), callee)
            })
        });
        Self {
            tag: Some(tag),
            callees: callees.collect(),
            libraries,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn only_a_read_that_began_after_the_last_change_gives_a_lease() {
        let (mut functions, now) = (Functions::default(), Instant::now());
        let current = |tag| Answer::Current(tag, Libraries::default());
        let [oldest, old] = [(); 2].map(|()| functions.begin_reading(now));
        functions.drop_lease();
        functions.end_reading(old, current(1)).unwrap();
        assert!(!functions.is_leased(now));
        let new = functions.begin_reading(now);
        functions.end_reading(new, current(2)).unwrap();
        functions.end_reading(oldest, current(1)).unwrap();
        assert_eq!(functions.known.tag, Some(2));
        assert!(functions.is_leased(now) && !functions.is_leased(now + LEASE));
    }
}
