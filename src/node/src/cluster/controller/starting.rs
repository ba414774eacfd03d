//! Starts a [declared](super::declaration) cache without an administrator, at first and whenever its controller is lost.
//!
//! ```text
//! first bootstrap node:  all are empty ─▶ restart with a new epoch ─▶ the same processes stay empty for a fence ─▶ bootstrap
//! ```
//!
//! # Invariants
//! - A cache is bootstrapped only if every bootstrap node has answered twice, from the same process, that it is empty. So all were empty at
//!   once, and the earlier controller, which only they may vote in, is lost. A silent node is waited for without a limit.
//! - The two answers are a [fence] apart, so every lease of the earlier cache has ended.
//! - All of them have the same files, so no outdated policy is chosen.
//!
//! Not here: how nodes with old records [become empty](super::discarding).

use futures_util::future::join_all;
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::cache::fence;
use generation_placement::cluster::declared::Files;
use generation_proto::cluster::Sizing;
use generation_raft::runtime::CoreInstant;
use openraft_rt::Instant as _;

use super::presence::{Presence, State};
use super::{Controller, PEER_TIMEOUT, Question};

/// For how many seconds the epoch that a node has restarted with counts as new.
const EPOCH_LIFETIME_S: u32 = 60;

/// The least count of nodes that a new cache is sized for.
const EXPECTED_NODES: usize = 3;

/// The processes of the bootstrap nodes, and since when they are known to have been empty together.
pub(super) struct Emptiness {
    processes: Vec<u128>,
    since: CoreInstant,
}

impl Controller {
    /// Asks a live peer whether it is empty.
    pub(super) async fn presence_of(&self, node: u64) -> Option<Presence> {
        if node == self.group.own.info.node {
            return Some(self.admin.presence());
        }
        if !self.group.peers.is_alive(node) {
            return None;
        }
        let deadline = CoreInstant::now() + PEER_TIMEOUT;
        let asking = self.admin.ask_member(node, (Question::Presence, &[]), 0, deadline);
        Presence::decode(&asking.await.ok()??.ok()?)
    }

    /// Takes the next step towards a bootstrap, on the first bootstrap node. The error says what it waits for.
    pub(super) async fn try_bootstrap(&self, emptiness: &mut Option<Emptiness>) -> Result<(), String> {
        let earlier = emptiness.take();
        let own = &self.group.own;
        let Some((files, policy)) = self.admin.declaration.own() else {
            return Ok(());
        };
        if files.nodes.first() != Some(&own.info.node) || self.admin.resizer.check().is_err() {
            return Ok(());
        }
        let asked_at = CoreInstant::now();
        let answers = self.empty_bootstrap_nodes(&files).await?;

        // Clients tell the new cache from the old one by its higher epoch.
        let now_s = u32::try_from(self.group.views.unix_ms().unwrap_or(0) / 1000).unwrap_or(u32::MAX);
        let others = answers.iter().filter(|answer| answer.process != own.info.directory);
        let highest = others.map(|answer| answer.epoch).max().unwrap_or(0);
        if own.epoch <= highest || own.epoch.saturating_add(EPOCH_LIFETIME_S) < now_s {
            let sizing = Sizing {
                nodes: files.nodes.len().max(EXPECTED_NODES) as u16,
                shards: 0,
                epoch: now_s.max(highest.saturating_add(1)),
            };
            return self
                .admin
                .resizer
                .resize(sizing, false)
                .map(drop)
                .map_err(|(_, message)| message);
        }

        let processes: Vec<u128> = answers.iter().map(|answer| answer.process).collect();
        let earlier = earlier.filter(|earlier| earlier.processes == processes);
        let since = earlier.map_or_else(CoreInstant::now, |earlier| earlier.since);
        if asked_at < since + fence(own.cache_lease.unwrap_or_default()) {
            *emptiness = Some(Emptiness { processes, since });
            return Ok(());
        }
        let founder = &self.admin.founder;
        self.loss.is_bootstrapping.set(true);
        let bootstrapped = founder
            .bootstrap_declared(&self.admin.declaration, &files, &policy)
            .await;
        self.loss.is_bootstrapping.set(false);
        bootstrapped.map_err(|(_, message)| message)
    }

    /// The answers of all bootstrap nodes, if each is empty and has these files.
    async fn empty_bootstrap_nodes(&self, files: &Files) -> Result<Vec<Presence>, String> {
        let answers = join_all(files.nodes.iter().map(|node| self.presence_of(*node))).await;
        let mut empty = Vec::new();
        for (node, answer) in files.nodes.iter().zip(answers) {
            let problem = match answer {
                None if active(Mutant::SecondCacheBootstrapped) => continue,
                None => "does not answer",
                Some(answer) if answer.state != State::Empty => "still has the cache's records",
                Some(answer) if answer.files.as_ref() != Some(files) => {
                    "has other settings, another access policy or another bootstrap token; give all nodes the same files"
                }
                Some(answer) => {
                    empty.push(answer);
                    continue;
                }
            };
            return Err(format!("node {node} of `cluster.bootstrap_nodes` {problem}"));
        }
        Ok(empty)
    }
}
