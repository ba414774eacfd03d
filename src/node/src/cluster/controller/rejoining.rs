//! How a node of a cache that has started with an empty directory joins its cluster, without an administrator.
//!
//! ```text
//! a member dials it ─────────────────┬─▶ fetch the records ─▶ take the shard count ─▶ register with the controller ─▶ adopt the records
//! it dials members that gossip names ┘
//! ```
//!
//! # Invariants
//! - A node that the records do not list joins only a cache that is [open](admission). Its members refuse a node that was removed or
//!   whose certificate is revoked, so such a node gets no records.
//! - The node adopts only records that name its present process. They were written after its start, so it never serves under an older
//!   access policy than it has enforced before. The exception is a [member of two](super::lost_vote).

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::BytesMut;
use generation_env::types::peers::PeerNode;
use generation_env::types::view::View;
use generation_placement::cluster::{Cluster, admission};
use generation_proto::cluster::{Sizing, Verb};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::gossiping::Contact;
use super::join_warnings::JoinWarnings;
use super::lost_vote::VoteInUse;
use super::presence::State;
use super::{Controller, PEER_TIMEOUT, Question, TICK_INTERVAL};
use crate::cluster::agreement::has_old_format;

/// The most nodes that are asked for their records. Each node soon has the newest, so asking more would gain little.
const MOST_ASKED: usize = 5;

/// Why a node has not joined yet.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(transparent)]
    Predecessor(#[from] VoteInUse),
    #[error("{0}")]
    Other(String),
}

impl Controller {
    /// Runs until the node has records, from its cluster or from an administrator.
    pub(super) async fn rejoin(&self) {
        let group = &self.group;
        let mut members = Vec::<PeerNode>::new();
        let mut warnings = JoinWarnings::default();
        let mut emptiness = None;
        group.peers.note_strangers(true);
        while self.awaits_records() {
            if let Some(stranger) = group.peers.take_stranger() {
                members.retain(|peer| peer.id != stranger.id);
                members.push(stranger);
            }
            let peers = self.connect(&members);
            let outcome = match self.newest_records(&peers).await {
                _ if !self.awaits_records() => break,
                Some(records) => {
                    emptiness = None;
                    members = View::of(&records).others(group.own.info.node);
                    self.connect(&members);
                    self.register(&records).await
                }
                None => Box::pin(self.try_bootstrap(&mut emptiness))
                    .await
                    .map_err(Obstacle::Other),
            };
            let error = outcome.as_ref().err().map(Obstacle::to_string);
            let is_lasting = matches!(outcome, Err(Obstacle::Predecessor(_)));
            if let Some(error) = warnings.note(error, is_lasting, CoreInstant::now().get()) {
                tracing::warn!(error, "cannot join or start the cache yet; retrying");
            }
            if let Err(Obstacle::Predecessor(vote)) = outcome
                && self.awaits_records()
            {
                self.await_predecessor(vote).await;
            }
            Runtime::sleep(TICK_INTERVAL).await;
        }
        group.peers.note_strangers(false);
    }

    /// Makes peers of the known `members`, of a few nodes that have records according to gossip, and of the bootstrap nodes of a declared
    /// cache. Returns them all.
    fn connect(&self, members: &[PeerNode]) -> Vec<PeerNode> {
        let info = &self.group.own.info;
        let mut contacts = self.survey.gossiping.contacts();
        let files = self.admin.declaration.own().map_or_default(|(files, _)| files);
        let is_listed = |contact: &Contact| files.nodes.contains(&contact.node);
        contacts
            .retain(|contact| (contact.records > 0 || is_listed(contact)) && ![0, info.node].contains(&contact.node));
        contacts.sort_by_key(|contact| (!is_listed(contact), !contact.is_alive, Reverse(contact.records)));
        contacts.truncate(files.nodes.len() + MOST_ASKED);
        contacts.retain(|contact| members.iter().all(|member| member.id != contact.node));
        let contacts = contacts.iter().map(|contact| contact.peer(info.cluster_id));
        let peers: Vec<PeerNode> = members.iter().cloned().chain(contacts).collect();
        self.group.peers.set_nodes(&peers);
        peers
    }

    pub(super) fn awaits_records(&self) -> bool {
        self.group.records.version() == 0 && !self.group.shards.journal().is_stopped()
    }

    /// The newest records of a few live peers, if they are of this node's cache.
    async fn newest_records(&self, peers: &[PeerNode]) -> Option<Arc<Cluster>> {
        let info = &self.group.own.info;
        let is_own = |records: &Cluster| {
            let config = records.config();
            config.is_some_and(|config| config.is_cache() && config.id == info.cluster_id)
                && (records.node(info.node).is_some() || admission::is_open(records))
        };
        let mut newest = None::<Cluster>;
        let mut asked = 0;
        for peer in peers.iter().filter(|peer| self.group.peers.is_alive(peer.id)) {
            // The records of a node without a lease may be those of a cache that is lost.
            if self.admin.declaration.is_own() {
                let presence = self.presence_of(peer.id).await;
                if presence.is_none_or(|presence| presence.state != State::Serving) {
                    continue;
                }
            }
            if let Some(records) = self.puller.fetch_records(peer.id).await.filter(is_own) {
                asked += 1;
                if has_old_format(&records) {
                    // The peer's announcement shows whether it is old too, or whether its controller has yet to raise them.
                    self.group
                        .agreement
                        .ask(peer.id, &self.group.peers, CoreInstant::now().get(), false);
                } else {
                    newest = newest.into_iter().chain([records]).max_by_key(Cluster::version);
                }
            }
            if asked == MOST_ASKED {
                break;
            }
        }
        newest.map(Arc::new)
    }

    /// Takes the next step towards membership that `records` call for.
    async fn register(&self, records: &Cluster) -> Result<(), Obstacle> {
        let info = self.group.describe();
        let message = |(_, message)| Obstacle::Other(message);
        self.admin.resizer.check().map_err(message)?;
        let in_use = records.config().map_or(0, |config| config.format);
        let newest = self.group.agreement.announced_format();
        if newest < in_use && records.node(info.node).is_none() {
            return Err(Obstacle::Other(format!(
                "the cache uses format {in_use}, and this node at most {newest}: upgrade it, or raise `cluster.max_format`"
            )));
        }
        if let Some((config, first)) = records.config().zip(records.shard(0)) {
            let sizing = Sizing {
                nodes: 0,
                shards: config.shards,
                epoch: first
                    .epoch
                    .saturating_sub(first.recovery.map_or(0, |recovery| recovery.times.into())),
            };
            self.admin.resizer.resize(sizing, false).map_err(message)?;
        }
        if self.admin.resizer.check().is_err() {
            // It begins again after its restart.
            return Ok(());
        }
        if records
            .node(info.node)
            .is_some_and(|node| node.directory == info.directory)
        {
            self.admin.founder.adopt(&records.encode()).await.map_err(message)?;
            tracing::info!(cluster = info.cluster, "joined the cache with an empty directory");
            return Ok(());
        }
        let mut body = BytesMut::new();
        info.encode(&mut body);
        let members = records
            .controller()
            .into_iter()
            .flat_map(|controller| &controller.targets);
        for &node in members.filter(|node| **node != info.node && self.group.peers.is_alive(**node)) {
            let join = Question::Cluster(Verb::Join);
            let deadline = CoreInstant::now() + PEER_TIMEOUT;
            match self
                .admin
                .ask_member(node, (join, &body), records.version(), deadline)
                .await
            {
                Ok(Some(Ok(_))) => return Ok(()),
                Ok(Some(Err((generation_proto::Status::InvalidArgument, message)))) => {
                    return Err(Obstacle::Other(message));
                }
                _ => {}
            }
        }
        self.reclaim_vote(records).await?;
        if !self.awaits_records() {
            return Ok(());
        }
        let message = "the controller has no leader: a majority of its members must be up, with their data directories";
        Err(Obstacle::Other(message.to_owned()))
    }
}
