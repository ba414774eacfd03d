//! What a group does for its watchers: it has the other replicas retain changes, fetches those that it lacks, and says whether it can know
//! of new ones.
//!
//! [`Kind::Watched`] is empty, or an offer: the little-endian u64 version after which the sender has every change.

use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use generation_raft::history::History;
use generation_raft::history::backfill::{Fetched, Gap, Page};
use generation_raft::runtime::{Runtime, current};
use generation_raft::transport::Transport;
use openraft_rt::AsyncRuntime as _;

use super::{Group, Replica};

/// How long replicas that are behind or out of reach are asked again, and how long one call may take.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before they are asked again.
const FETCH_PAUSE: Duration = Duration::from_millis(50);

impl Group {
    /// Announces to the other replicas that this one is watched.
    pub(crate) fn announce_watched(&self) {
        self.notify_replicas(Kind::Watched, &Bytes::new());
    }

    /// Announces that with an offer of the history, if the shard's replicas are changing. Returns whether it has.
    pub(crate) fn offer_history(&self) -> bool {
        let Some(replica) = self.replica() else { return false };
        let members = replica.members();
        let is_as_placed = self.context.views.with(|view| {
            let targets = view.targets(self.shard);
            members.voters.len() == members.all.len() && members.all.values().all(|place| targets.contains(&place.node))
        });
        if is_as_placed || active(Mutant::HistoryLeftBehind) {
            return false;
        }
        let since = replica
            .machine()
            .with_history(|history, _| history.as_ref().map(History::since));
        let Some(since) = since else { return false };
        self.notify_replicas(Kind::Watched, &Bytes::copy_from_slice(&since.to_le_bytes()));
        true
    }

    /// Whether the shard may change without this replica's knowledge, so that its silence would mislead a watcher.
    pub(crate) fn is_uninformed(&self, now: Instant) -> bool {
        let is_uninformed = |replica: Replica| {
            (replica.has_stalled(now) && !active(Mutant::StalledWatchKept))
                || self.is_cut_off(&replica)
                || !replica.is_sound()
                || self.is_fenced(&replica)
                || replica.ownership().following.is_some()
        };
        self.replica().is_some_and(is_uninformed) && !active(Mutant::IsolatedWatchKept)
    }

    /// Fetches a page of the changes that the history lacks from the other replicas. Returns `false` if none can be asked.
    pub(crate) fn backfill(&self, now: Instant) -> bool {
        let Some(replica) = self.replica().filter(|_| !active(Mutant::HistoryUnfetched)) else {
            return false;
        };
        let wanted = replica
            .machine()
            .with_history(|history, _| Some((history.as_ref()?.gap()?, history.as_ref()?.offered_by())));
        let Some((gap, offered_by)) = wanted else { return false };
        let members = replica.members();
        let mut nodes: Vec<u64> = members.all.values().map(|place| place.node).collect();
        nodes.extend(offered_by.filter(|node| !nodes.contains(node) && self.context.transport.is_alive(*node)));
        let others = nodes.into_iter().filter(|node| *node != self.context.node).collect();
        let transport = self.context.transport.clone();
        let shard = self.shard;
        self.context.shards.spawn(async move {
            let page = fetch(&transport, shard, &replica, others, gap, now + FETCH_TIMEOUT).await;
            replica.machine().with_history(|history, _| {
                if let Some(history) = history {
                    history.fill(gap, page);
                }
            });
        });
        true
    }
}

/// Asks `nodes` in turn, until one has the end of the gap, all have said that they lack it, or the deadline has passed.
async fn fetch(
    transport: &Transport,
    shard: u16,
    replica: &Replica,
    mut nodes: Vec<u64>,
    gap: Gap,
    deadline: Instant,
) -> Option<Page> {
    let request = gap.request(replica.config().machine.epoch);
    loop {
        for node in std::mem::take(&mut nodes) {
            if !transport.is_alive(node) {
                nodes.push(node);
                continue;
            }
            let until = current().now() + FETCH_TIMEOUT;
            let reply = transport
                .call(node, shard, Kind::Backfill.code(), request.clone(), until)
                .await;
            match reply.map(|reply| Fetched::decode(&reply, gap)) {
                Ok(Fetched::Page(page)) => return Some(page),
                Ok(Fetched::Missing) => {}
                Ok(Fetched::Behind) | Err(_) => nodes.push(node),
            }
        }
        if nodes.is_empty() || current().now() >= deadline {
            return None;
        }
        Runtime::sleep(FETCH_PAUSE).await;
    }
}
