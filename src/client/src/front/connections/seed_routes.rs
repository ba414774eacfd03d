//! Seeds that lead to a node at another address than the map's, as a container's published port does.
//!
//! Such an address is tried beside the node's own. The node's certificate shows whether it has led to the right one.
//! The seeds' host names are kept too, because a proxy at such an address may route tunnels by them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::pki_types::DnsName;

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
    /// The host name and the addresses of each seed that has a name.
    named: BTreeMap<String, (DnsName<'static>, Vec<SocketAddr>)>,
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

    /// Notes where `seed`, as it was configured, has been found.
    pub(crate) fn set_resolved(&self, seed: &str, addresses: &[SocketAddr]) {
        let host = seed.rsplit_once(':').map_or(seed, |(host, _)| host);
        // An IP address is no valid name.
        if let Ok(host) = DnsName::try_from(host.to_owned()) {
            self.lock().named.insert(seed.to_owned(), (host, addresses.to_vec()));
        }
    }

    /// The host names under which to open a tunnel at `addr`: those of its seeds, or else one `None`.
    pub(super) fn hosts(&self, addr: SocketAddr) -> Vec<Option<DnsName<'static>>> {
        let state = self.lock();
        let seeds = state.named.values().filter(|(_, addresses)| addresses.contains(&addr));
        let hosts: Vec<_> = seeds.map(|(host, _)| Some(host.clone())).collect();
        if hosts.is_empty() { vec![None] } else { hosts }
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
