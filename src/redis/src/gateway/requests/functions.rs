//! Caches the [libraries](generation_commands::libraries) of Redis functions on one core, so that `FCALL` needs no extra round trip.
//!
//! The libraries are stored in the *catalog* of one shard. `FCALL` looks its function up in this core's copy, and sends the library's
//! source to the shard of its keys, as `EVAL` does with a script. The copy is trusted for the time of a *lease*. When the lease has ended,
//! or the copy lacks the function, the call first reads the catalog again.
//!
//! A change such as `FUNCTION LOAD` is committed in the catalog and then broadcast, and every core that hears of it ends its lease. Only
//! then is the client answered, so its next `FCALL` finds the new code on any node.
//!
//! # Invariants
//! - A lease counts from the time at which its read was sent. So a core that misses the broadcast runs the old code for at most [`LEASE`]
//!   after the change.
//! - A read that was in flight when a broadcast arrived gives no lease, because it may have seen the catalog before the change.
//! - Replies may arrive in any order. The reply to an earlier read never replaces that to a later one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_commands::libraries::{Answer, Libraries};

use crate::script::Script;
use crate::value::{Error, Value};

/// The time for which the copy is used without reading the catalog again.
const LEASE: Duration = Duration::from_secs(1);

/// The library and the flags of a function that `FCALL` names.
#[derive(Debug)]
pub(crate) struct Callee {
    pub(crate) library: Arc<Script>,
    /// The function has the flag `no-writes`, so `FCALL_RO` may call it.
    pub(crate) only_reads: bool,
}

/// A copy of the catalog, with an index of its functions.
#[derive(Debug, Default)]
struct Known {
    /// Identifies this state of the catalog. `None` before the first read.
    tag: Option<u64>,
    libraries: Libraries,
    /// The functions of all libraries, by their names in lower case.
    callees: BTreeMap<Vec<u8>, Callee>,
}

/// A read of the catalog that is in flight.
#[derive(Debug)]
pub(crate) struct Reading {
    /// Its position among the reads of this core, from 1 on.
    number: u64,
    /// The time at which it was sent.
    since: Instant,
    /// The copy at that time. The leader sends no libraries if this is still current.
    known: Arc<Known>,
}

impl Reading {
    /// Returns the tag that the request carries, by which the leader recognizes a current copy.
    pub(crate) fn tag(&self) -> Option<u64> {
        self.known.tag
    }
}

/// A request to the catalog, for whose reply a connection waits.
#[derive(Debug)]
pub(crate) enum CatalogRequest {
    /// Refreshes the copy. The command that needs the copy is dispatched again afterwards.
    Read(Reading),
    /// Changes the libraries. It holds the reply that the client gets if the change succeeds.
    Change(Value<'static>),
}

/// A core's leased copy of the libraries of functions.
#[derive(Debug, Default)]
pub(crate) struct Functions {
    known: Arc<Known>,
    /// The end of the lease. `None` if the copy may be outdated.
    leased_until: Option<Instant>,
    /// The number of the last read that was sent.
    begun: u64,
    /// The number of the read that returned the copy.
    taken: u64,
    /// The number of the last read that was sent before the latest change was announced.
    outdated: u64,
}

impl Functions {
    pub(crate) fn libraries(&self) -> &Libraries {
        &self.known.libraries
    }

    /// Looks up a function by its name, in any case.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&Callee> {
        let callees = &self.known.callees;
        callees
            .get(name)
            .or_else(|| callees.get(&name.get(..name.len().min(256))?.to_ascii_lowercase()))
    }

    /// Whether the copy may be used without reading the catalog.
    pub(crate) fn is_leased(&self, now: Instant) -> bool {
        self.leased_until.is_some_and(|until| now < until)
    }

    /// Ends the lease because the libraries have changed. The reads in flight will give no new one.
    pub(crate) const fn drop_lease(&mut self) {
        (self.leased_until, self.outdated) = (None, self.begun);
    }

    /// Registers a read of the catalog, which the caller sends at once.
    pub(crate) fn begin_reading(&mut self, now: Instant) -> Reading {
        self.begun += 1;
        Reading {
            number: self.begun,
            since: now,
            known: Arc::clone(&self.known),
        }
    }

    /// Updates the copy and the lease from the answer to a read. Fails with the leader's error if the read was refused.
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
        let mut functions = Functions::default();
        let now = Instant::now();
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
