//! Keeps connections that change cores apart from the requests that must find each connection once, such as `CLIENT KILL`.
//!
//! # Invariant
//! No connection leaves a core while such a *visit* is under way, and a core answers a visit only when no connection is on its way to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use super::lock;

/// See the module.
#[derive(Debug, Default)]
pub struct Traffic(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    visits: usize,
    /// By core: the connections that are on their way to it.
    incoming: BTreeMap<u16, usize>,
    /// The cores that have time and memory for more connections.
    open: BTreeSet<u16>,
}

impl Traffic {
    /// Says whether a core takes connections of others.
    pub fn set_open(&self, core: u16, is_open: bool) {
        let open = &mut lock(&self.0).open;
        if is_open {
            open.insert(core);
        } else {
            open.remove(&core);
        }
    }

    /// Calls `detach` if a connection may move to a core now. If that returns something, the connection has to [arrive](Self::arrive).
    pub fn depart<T>(&self, to: u16, detach: impl FnOnce() -> Option<T>) -> Departure<T> {
        let mut state = lock(&self.0);
        if state.visits > 0 || !state.open.contains(&to) {
            return Departure::Refused;
        }
        let Some(detached) = detach() else {
            return Departure::Delayed;
        };
        *state.incoming.entry(to).or_default() += 1;
        Departure::Done(detached)
    }

    /// Notes that a core has adopted or closed a connection that was on its way to it.
    pub fn arrive(&self, core: u16) {
        lock(&self.0).incoming.entry(core).and_modify(|count| *count -= 1);
    }

    /// Whether a connection is on its way to a core.
    pub fn is_expecting(&self, core: u16) -> bool {
        lock(&self.0).incoming.get(&core).is_some_and(|count| *count > 0)
    }

    /// Keeps all connections on their cores until [`Traffic::end_visit`].
    pub fn begin_visit(&self) {
        lock(&self.0).visits += 1;
    }

    /// Notes that all cores have answered a visit.
    pub fn end_visit(&self) {
        lock(&self.0).visits -= 1;
    }
}

/// What has become of an attempt to leave a core.
#[derive(Debug)]
pub enum Departure<T> {
    /// The connection is on its way.
    Done(T),
    /// Its socket could not be detached yet.
    Delayed,
    /// The other core takes no connections, or a visit is under way.
    Refused,
}
