//! Chooses the replicas that a backup reads, and starts images ahead of their turn: those of the next shards, and those that a
//! [`MOVE` waits for](crate::moves).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::{Client, Map};
use tokio::sync::Mutex;

use crate::download::Download;
use crate::moves::{MoveGuard, RENEWAL_INTERVAL};
use crate::survey::Survey;

/// The most images that are started on one core for moves. It is half of what a core holds, which leaves room for the one that is read.
const IMAGES_PER_CORE: usize = 16;

/// The images of one attempt at a backup.
pub(crate) struct Images<'a> {
    client: &'a Client,
    survey: &'a Survey,
    moves: &'a MoveGuard,
    timeout: Duration,
    /// It is locked during requests, because a late request for the start of an image would end the reading of it.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Images that were started ahead of their turn.
    started: BTreeMap<u16, Download>,
    /// The first shard whose turn has not come.
    next: u16,
    /// Nodes that are asked last.
    failed_nodes: BTreeSet<u64>,
}

impl<'a> Images<'a> {
    pub(crate) fn new(client: &'a Client, survey: &'a Survey, moves: &'a MoveGuard, timeout: Duration) -> Self {
        Self {
            client,
            survey,
            moves,
            timeout,
            state: Mutex::default(),
        }
    }

    /// Has nodes start on images, or keep those that they have started.
    pub(crate) async fn start(&self, shards: std::ops::Range<u16>) {
        let mut state = self.state.lock().await;
        let map = self.client.known_map();
        for shard in shards {
            self.add(&mut state, &map, shard);
        }
        self.poll(&mut state).await;
    }

    /// Starts the images that moves wait for, and keeps them open until their turn. It runs for ever.
    pub(crate) async fn serve_moves(&self) -> Infallible {
        let mut has_served = false;
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let awaited = self.moves.awaited();
            has_served |= !awaited.is_empty();
            if has_served {
                let mut state = self.state.lock().await;
                let map = self.client.known_map();
                for shard in awaited {
                    self.add(&mut state, &map, shard);
                }
                self.poll(&mut state).await;
            }
        }
    }

    /// Begins a shard's turn. Returns an image of each replica, in the order in which they are to be tried.
    pub(crate) async fn take(&self, shard: u16) -> Vec<Download> {
        let mut state = self.state.lock().await;
        state.next = shard + 1;
        let started = state.started.remove(&shard);
        let started = started.filter(|download| !state.failed_nodes.contains(&download.node));
        let first = started.as_ref().map(|download| download.node);
        let nodes = sources(&self.client.known_map(), shard, self.survey, &state.failed_nodes);
        let others = nodes.into_iter().filter(|node| Some(*node) != first);
        let fresh = others.map(|node| Download::new(self.client, node, shard));
        started.into_iter().chain(fresh).collect()
    }

    /// Has a node asked last from now on.
    pub(crate) async fn note_failure(&self, node: u64) {
        self.state.lock().await.failed_nodes.insert(node);
    }

    /// Releases the images that were not read.
    pub(crate) async fn close(self) {
        join_all(self.state.into_inner().started.into_values().map(Download::close)).await;
    }

    /// Chooses a replica for a shard that has no image yet, unless its turn has come.
    fn add(&self, state: &mut State, map: &Map, shard: u16) {
        if shard < state.next || state.started.contains_key(&shard) {
            return;
        }
        let core = |shard: u16, node: u64| {
            let mut replicas = map.shards.get(usize::from(shard))?.replicas.iter();
            replicas
                .find(|replica| replica.node == node)
                .map(|replica| replica.core)
        };
        let is_free = |node: &u64| {
            let on_node = state.started.iter().filter(|(_, download)| download.node == *node);
            let on_core = on_node.filter(|(other, _)| core(**other, *node) == core(shard, *node));
            !state.failed_nodes.contains(node) && on_core.count() < IMAGES_PER_CORE
        };
        let nodes = sources(map, shard, self.survey, &state.failed_nodes);
        if let Some(node) = nodes.into_iter().find(is_free) {
            let download = Download::new(self.client, node, shard);
            self.moves.follow(shard, download.has_begun());
            state.started.insert(shard, download);
        }
    }

    /// Asks for the start of each image. Those of a node that fails are given up.
    async fn poll(&self, state: &mut State) {
        let asked = state.started.values_mut().map(async |download| {
            let has_failed = download.start(self.timeout).await.is_err();
            has_failed.then_some(download.node)
        });
        let failed = join_all(asked).await;
        state.failed_nodes.extend(failed.into_iter().flatten());
        let is_lost = |_: &u16, download: &mut Download| state.failed_nodes.contains(&download.node);
        for (_, download) in state.started.extract_if(.., is_lost) {
            download.has_begun().store(false, Ordering::Relaxed);
        }
    }
}

/// The nodes with a replica of a shard, in the order in which they are asked: healthy followers, in turn by shard; a healthy leader;
/// unhealthy replicas; nodes that have failed.
fn sources(map: &Map, number: u16, survey: &Survey, failed: &BTreeSet<u64>) -> Vec<u64> {
    let Some(shard) = map.shards.get(usize::from(number)) else {
        return Vec::new();
    };
    let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
    let turn = usize::from(number) % nodes.len().max(1);
    nodes.rotate_left(turn);
    nodes.sort_by_key(|node| {
        (
            failed.contains(node),
            !survey.is_fit(*node, number),
            *node == shard.leader,
        )
    });
    nodes
}

#[cfg(test)]
mod tests {
    use generation_proto::map::{Replica, Shard};

    use super::*;

    #[test]
    fn followers_are_asked_in_turn_then_the_leader_then_unhealthy_nodes() {
        let shard = Shard {
            epoch: 1,
            term: 1,
            leader: 3,
            replicas: (1..=3)
                .map(|node| Replica {
                    id: node,
                    node,
                    core: 0,
                })
                .collect(),
        };
        let map = Map {
            epoch: 1,
            cluster: String::new(),
            ranges: Map::even_ranges(2),
            shards: vec![shard; 2],
            nodes: Vec::new(),
        };
        let survey = |answers: &[(u64, &str, u64)]| {
            let mut survey = Survey::default();
            for &(node, name, value) in answers {
                let counters = [("node.directory_id", node), ("shard.0.used_bytes", 500), (name, value)];
                survey.add(node, &counters.map(|(name, value)| (name.to_owned(), value)).into());
            }
            survey
        };
        let well = [(1, "", 0), (2, "", 0), (3, "", 0)];
        let none = BTreeSet::new();
        assert_eq!(sources(&map, 0, &survey(&well), &none), [1, 2, 3]);
        assert_eq!(sources(&map, 1, &survey(&well), &none), [2, 1, 3]);
        assert_eq!(sources(&map, 1, &survey(&well), &BTreeSet::from([2])), [1, 3, 2]);
        assert_eq!(sources(&map, 0, &survey(&well[1..]), &none), [2, 3, 1]);
        for symptom in [
            (1, "node.disk_available_bytes", 499),
            (1, "node.journal_failed", 1),
            (1, "shard.0.ended", 2),
            (3, "shard.0.follower.1.lag", 101),
        ] {
            let survey = survey(&[&well[..], &[symptom]].concat());
            assert_eq!(sources(&map, 0, &survey, &none), [2, 3, 1], "{symptom:?}");
        }
    }
}
