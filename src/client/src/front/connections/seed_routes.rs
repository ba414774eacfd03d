//! Seeds that lead to a node at another address than the map's, as a container's published port does.
//!
//! Such an address is tried beside the node's own. The node's certificate shows whether it has led to the right one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Delay between attempts at successive addresses: a healthy first one is preferred, and a silent one causes little delay.
pub(crate) const STAGGER: Duration = Duration::from_millis(150);

/// Most seeds that are tried for a node that has no route yet.
const MAX_GUESSES: usize = 8;

/// The seed addresses by which nodes are reached.
#[derive(Debug, Default)]
pub(crate) struct SeedRoutes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    by_node: BTreeMap<u64, SocketAddr>,
    /// The addresses of the seeds that the map does not have.
    unlisted: Vec<SocketAddr>,
}

impl SeedRoutes {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn of(&self, node: u64) -> Option<SocketAddr> {
        self.lock().by_node.get(&node).copied()
    }

    pub(crate) fn insert(&self, node: u64, addr: SocketAddr) {
        self.lock().by_node.insert(node, addr);
    }

    pub(crate) fn remove(&self, node: u64) {
        self.lock().by_node.remove(&node);
    }

    pub(crate) fn set_unlisted(&self, addresses: Vec<SocketAddr>) {
        self.lock().unlisted = addresses;
    }

    /// The addresses of the seeds that the map does not have.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let state = self.lock();
        state.by_node.values().chain(&state.unlisted).copied().collect()
    }

    /// The addresses at which to try a node whose own is `own`, each with the delay of its attempt.
    pub(super) fn candidates(&self, node: Option<u64>, own: SocketAddr) -> Vec<(SocketAddr, Duration)> {
        let state = self.lock();
        let mut candidates = vec![(own, Duration::ZERO)];
        match node.map(|node| state.by_node.get(&node)) {
            Some(Some(&seed)) if seed != own => candidates.push((seed, Duration::ZERO)),
            Some(None) => {
                let is_free = |seed: &&SocketAddr| **seed != own && !state.by_node.values().any(|used| used == *seed);
                candidates.extend(
                    state
                        .unlisted
                        .iter()
                        .filter(is_free)
                        .take(MAX_GUESSES)
                        .map(|seed| (*seed, STAGGER)),
                );
            }
            _ => {}
        }
        candidates
    }
}
