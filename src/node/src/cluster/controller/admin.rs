//! Administrators' requests. A node answers those about itself, and forwards the others to the controller's leader.
//!
//! # Invariants
//! - A delayed duplicate of a request does not undo a later change. A node repeats a request whose reply was lost, so each copy names the
//!   newest version of the records that the node knew, and changes no newer record. The leader then replies with its version, and the
//!   node tries again with that.
//! - A change that may have been written, wholly or in part, fails only as `InDoubt`.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use generation_engine::cluster::records::{Config, Node, REPLICATION_FACTORS, Record};
use generation_engine::cluster::{Cluster, Step, placement};
use generation_engine::mutants::{Mutant, active};
use generation_engine::settings::Settings;
use generation_proto::Status;
use generation_proto::cluster::{Founding, NodeInfo, Sizing, Survivor, Verb};
use openraft_rt::{AsyncRuntime as _, Instant as _, Mutex as _};

use super::refusal::refused;
use super::writing::WriteError;
use super::{Controller, access, addresses};
use crate::env::disk::Disk;
use crate::peers::{Kind, PeerError, PeerId};
use crate::raft::runtime::{CoreInstant, Runtime};
use crate::types::view::CONTROLLER;

/// Timeout of a request to the controller's leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Timeout for the controller's first election.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval while there is no leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Attempts at a change that conflicts with concurrent ones.
const ATTEMPTS: usize = 5;

/// Size of a forwarded request's header: the question's code as u8, and the sender's version of the records as u64. The request is refused
/// if a record that it would change is newer than that version.
const ASK_HEAD: usize = 9;

/// The reply to an administrator: a body, or a status with a message.
pub(crate) type Answer = Result<Bytes, (Status, String)>;

/// The kind of an admin request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Question {
    Cluster(Verb),
    ReadPolicy,
    WritePolicy,
    /// Stores a node's DNS name. Only nodes ask it.
    Name,
}

impl Question {
    /// Its code between nodes. The codes below 128 are the cluster's verbs.
    const fn code(self) -> u8 {
        match self {
            Self::Cluster(verb) => verb.code(),
            Self::ReadPolicy => 128,
            Self::WritePolicy => 129,
            Self::Name => 130,
        }
    }

    /// Whether the controller's leader may write records for it.
    const fn is_change(self) -> bool {
        !matches!(self, Self::Cluster(Verb::Progress) | Self::ReadPolicy)
    }

    fn from_code(code: u8) -> Option<Self> {
        let mut others = [Self::ReadPolicy, Self::WritePolicy, Self::Name].into_iter();
        others
            .find(|question| question.code() == code)
            .or(Verb::from_code(code).map(Self::Cluster))
    }
}

pub(super) fn malformed(verb: Verb) -> (Status, String) {
    (Status::Malformed, format!("malformed body in {verb:?} request"))
}

impl<D: Disk> Controller<D> {
    /// Answers an administrator.
    pub(crate) async fn ask(&self, question: Question, body: Bytes) -> Answer {
        let Question::Cluster(verb) = question else {
            return self.ask_controller(question, body).await;
        };
        match verb {
            Verb::Describe => {
                let mut out = BytesMut::new();
                self.describe().encode(&mut out);
                Ok(out.freeze())
            }
            Verb::Records => Ok(self.records.get().encode().into()),
            Verb::Found => {
                if let Some(sizing) = Sizing::decode(&body) {
                    let is_member = self.records.version() > 0 || self.views.with(|view| !view.controller.is_empty());
                    return self.resizer.resize(sizing, is_member);
                }
                self.resizer.check()?;
                match Survivor::decode(&body) {
                    Some(survivor) => self.recover(survivor).await,
                    None => self.bootstrap(&body).await,
                }
            }
            Verb::Adopt => {
                self.resizer.check()?;
                self.adopt(&body).await
            }
            _ => self.ask_controller(question, body).await,
        }
    }

    pub(super) fn describe(&self) -> NodeInfo {
        NodeInfo {
            records: self.records.version(),
            ..self.own.info.clone()
        }
    }

    /// Executes a request on the controller's leader, wherever that is.
    pub(super) async fn ask_controller(&self, question: Question, body: Bytes) -> Answer {
        if self.records.get().config().is_none() {
            return Err(refused(
                "this node is not in a cluster yet: bootstrap one with `generation cluster init`, or add the \
                 node to one with `generation cluster join`",
            ));
        }
        let mut is_in_doubt = false;
        let answer = self.ask_until_answered(question, &body, &mut is_in_doubt).await;
        answer.map_err(|failure| doubted(failure, is_in_doubt && question.is_change()))
    }

    /// Repeats a request until a leader answers it. Sets `is_in_doubt` if one may have executed it without an answer.
    async fn ask_until_answered(&self, question: Question, body: &[u8], is_in_doubt: &mut bool) -> Answer {
        let until = CoreInstant::now() + REQUEST_TIMEOUT;
        let own = self.own.info.node;
        let mut known = self.records.version();
        loop {
            if self.peers.is_expelled() {
                // On this status, every client turns to another node.
                return Err((Status::ShuttingDown, format!("node {own} was removed from the cluster")));
            }
            if self.leads() {
                match self.decide(question, body, u64::MAX).await {
                    Err((Status::Moved, _)) => {}
                    answer => return answer,
                }
            }
            let members: Vec<u64> = self.views.with(|view| view.controller.clone());
            let others = members
                .into_iter()
                .filter(|node| *node != own && self.peers.is_alive(*node));
            for node in others {
                let mut payload = BytesMut::with_capacity(ASK_HEAD + body.len());
                payload.put_u8(question.code());
                payload.put_u64_le(known);
                payload.extend_from_slice(body);
                let to = PeerId { node, core: 0 };
                let call = self
                    .peers
                    .call(to, CONTROLLER, Kind::Admin.code(), payload.freeze(), until.get());
                let reply = call.await;
                *is_in_doubt |= matches!(
                    reply,
                    Err(PeerError::Timeout { maybe_received: true } | PeerError::Lost { maybe_received: true })
                );
                if let Some(answer) = reply.ok().as_ref().and_then(read_answer) {
                    match answer {
                        Err((Status::Moved, _)) => {}
                        Err((Status::ConditionFailed, newest)) => known = newest.parse().unwrap_or(known),
                        answer => return answer,
                    }
                }
            }
            if CoreInstant::now() >= until {
                let message = "the controller has no leader: a majority of its member nodes must be up";
                return Err((Status::NoQuorum, message.to_owned()));
            }
            Runtime::sleep(POLL_INTERVAL).await;
        }
    }

    /// Answers a request that another node has forwarded.
    pub(crate) async fn answer_forwarded(&self, payload: Bytes) -> Bytes {
        let Some((head, _)) = payload.split_first_chunk::<ASK_HEAD>() else {
            return write_answer(&Err((Status::Malformed, "the request is truncated".to_owned())));
        };
        let [code, known @ ..] = *head;
        let answer = match Question::from_code(code) {
            Some(Question::Cluster(verb)) if verb.is_of_node() => Err((Status::Moved, String::new())),
            Some(question) if self.leads() => {
                let body = payload.slice(ASK_HEAD..);
                self.decide(question, &body, u64::from_le_bytes(known)).await
            }
            Some(_) => Err((Status::Moved, String::new())),
            None => Err((
                Status::UnknownOperation,
                "the controller leader runs a release that does not support this command; upgrade it".to_owned(),
            )),
        };
        write_answer(&answer)
    }

    /// Bootstraps a cluster on this node.
    async fn bootstrap(&self, body: &[u8]) -> Answer {
        let founding = Founding::decode(body).ok_or_else(|| malformed(Verb::Found))?;
        let replication_factor = founding.replication_factor;
        if !REPLICATION_FACTORS.contains(&replication_factor) {
            return Err(refused(format!(
                "invalid replication factor {replication_factor}: must be 1, 3 or 5"
            )));
        }
        if let Some(config) = self.records.get().config() {
            return Err(refused(format!(
                "this node already belongs to cluster `{}`; add other nodes with `generation cluster join`",
                config.name
            )));
        }
        // Only a node that was standalone has its directory's identity as its cluster id.
        if self.own.info.cluster_id == self.own.info.directory {
            return self.bootstrap_from_replicas(founding).await;
        }
        self.become_sole_member();
        self.shards.review();
        let until = CoreInstant::now() + BOOTSTRAP_TIMEOUT;
        while !self.leads() {
            if CoreInstant::now() >= until {
                return Err((
                    Status::Busy,
                    "the controller's Raft group is not formed yet; try again".to_owned(),
                ));
            }
            Runtime::sleep(POLL_INTERVAL).await;
        }
        // The configuration is written last, so that a bootstrap that crashed can be repeated.
        let records = self.first_records(founding, self.agreement.file())?;
        let mut changes = Vec::new();
        for record in records {
            let step = Step::new(&self.records.get(), &record, "cluster bootstrapped");
            changes.push(step.map_err(|error| refused(error.to_string()))?);
        }
        self.write_records(changes).await.map_err(write_failure)?;
        self.load_applied_records();
        self.persist_records().await;
        tracing::info!(cluster = self.own.info.cluster, "cluster bootstrapped");
        Ok(Bytes::new())
    }

    /// The records of a new cluster of this node alone, the configuration last.
    pub(super) fn first_records(
        &self,
        founding: Founding,
        settings: Settings,
    ) -> Result<Vec<Record>, (Status, String)> {
        let info = self.describe();
        let config = Config {
            replace_after_ms: founding.replace_after_ms,
            format: self.agreement.supported,
            settings,
            ..Config::new(info.cluster, info.cluster_id, info.shards, founding.replication_factor)
        };
        let node = Node::new(info.node, info.addr, info.zone, info.cores, info.directory);
        placement::found(&config, &[node], self.own.epoch).map_err(|error| refused(error.to_string()))
    }

    /// Adopts the records of the cluster that this node is joining.
    async fn adopt(&self, body: &[u8]) -> Answer {
        let info = self.describe();
        let records = Cluster::decode(body).map_err(|error| refused(error.to_string()))?;
        let Some(config) = records.config() else {
            return Err(refused("the metadata does not describe a cluster"));
        };
        if config.id != info.cluster_id || config.name != info.cluster {
            return Err(refused(format!(
                "the metadata is for cluster `{}` ({:032x}), but this node is configured for `{}` ({:032x}); \
                 correct `cluster.id`, or join the other cluster",
                config.name, config.id, info.cluster, info.cluster_id
            )));
        }
        if config.shards != info.shards {
            return Err(refused(format!(
                "the cluster has {} shards, but this node is configured for {}; set `shards = {}`",
                config.shards, info.shards, config.shards
            )));
        }
        match records.node(info.node) {
            None => return Err(refused(format!("node {} is not a member of the cluster", info.node))),
            Some(node) if node.directory != info.directory => {
                return Err(refused(format!(
                    "the cluster already has a node {} with a different data directory: two nodes have the same \
                     id, or this one has lost its disk",
                    info.node
                )));
            }
            Some(_) => {}
        }
        let of_another_history = |(key, value, version): (&[u8], &[u8], u64)| {
            let own = self.records.get();
            let mut own = own.delta(version - 1).take_while(|(.., other)| *other == version);
            own.any(|(own_key, own_value, _)| (own_key, own_value) != (key, value))
        };
        if records.delta(0).any(of_another_history) {
            return Err(refused(
                "this node belongs to a separately bootstrapped cluster with the same name and id; give it an \
                 empty data directory",
            ));
        }
        let taken = self.records.apply_delta(body);
        taken.map_err(|error| refused(error.to_string()))?;
        self.persist_records().await;
        if self.records.persisted_version() < records.version() && !active(Mutant::JoinUnpersisted) {
            // After a restart it would have forgotten the cluster, which would still count on it.
            let message = "the node cannot persist the cluster metadata; check its log, then join it again";
            return Err((Status::DiskFailed, message.to_owned()));
        }
        Ok(Bytes::new())
    }

    /// Checks a joining node's description of itself. A node that has lost its disk may return under its id with another directory, while
    /// its former process is down.
    pub(super) fn may_join(&self, info: &NodeInfo) -> Result<(), (Status, String)> {
        if !info.is_managed {
            return Err(refused(format!(
                "node {} is not configured for dynamic membership: set `cluster.id` in its configuration, and \
                 remove `cluster.nodes`",
                info.node
            )));
        }
        if info.addr.ip().is_unspecified() || info.addr.port() == 0 {
            return Err(refused(format!(
                "{} is not a reachable address; set `advertise` in the configuration of node {}",
                info.addr, info.node
            )));
        }
        if info.records > 0 && self.records.get().node(info.node).is_none() {
            return Err(refused(format!(
                "node {} belongs to a separately bootstrapped cluster with the same name and id; give it an \
                 empty data directory",
                info.node
            )));
        }
        if info.shards != self.own.info.shards {
            return Err(refused(format!(
                "the cluster has {} shards, but node {} is configured for {}; set `shards = {}` there",
                self.own.info.shards, info.node, info.shards, self.own.info.shards
            )));
        }
        Ok(())
    }

    /// Executes a request as the leader. `Moved`: this node no longer leads. `ConditionFailed`: a record that it would change is newer
    /// than `known`, and the message is the newest version.
    async fn decide(&self, question: Question, body: &[u8], known: u64) -> Answer {
        if matches!(question, Question::Cluster(Verb::Configure)) {
            self.check_split_request(body).await?;
        }
        let mut is_partial = false;
        let answer = self.decide_until_written(question, body, known, &mut is_partial).await;
        answer.map_err(|failure| doubted(failure, is_partial))
    }

    /// Sets `is_partial` if an attempt has written only some of its records.
    async fn decide_until_written(&self, question: Question, body: &[u8], known: u64, is_partial: &mut bool) -> Answer {
        for _ in 0..ATTEMPTS {
            // Whether a node may leave depends on other nodes' records, which compare-and-swap does not cover. Joins run concurrently.
            let guard = match question {
                Question::Cluster(Verb::Join | Verb::Progress) | Question::ReadPolicy => None,
                _ => Some(self.deciding.lock().await),
            };
            let Some(replica) = self.replica() else { break };
            if replica.linearize().await.is_err() {
                break;
            }
            self.load_applied_records();
            let (changes, answer) = match question {
                Question::Cluster(verb) => self.changes(verb, body)?,
                Question::ReadPolicy => (Vec::new(), access::read_policy(&self.records.get())?),
                Question::WritePolicy => access::write_policy(&self.records.get(), body)?,
                Question::Name => addresses::write_name(&self.records.get(), body)?,
            };
            if changes.iter().any(|change| change.expected_version > known) && !active(Mutant::LateOrderObeyed) {
                return Err((Status::ConditionFailed, self.records.version().to_string()));
            }
            let wanted = changes.len();
            let outcome = self.write_records(changes).await;
            drop(guard);
            match outcome {
                Ok(done) if done == wanted => {
                    self.persist_records().await;
                    return Ok(answer);
                }
                // A record was changed concurrently: decide again.
                Ok(done) => *is_partial |= done > 0,
                Err(WriteError::NotLeader) => break,
                Err(error) => return Err(write_failure(error)),
            }
        }
        Err((Status::Moved, String::new()))
    }
}

/// A failure, as `InDoubt` if an earlier attempt may have changed records.
fn doubted((status, message): (Status, String), is_in_doubt: bool) -> (Status, String) {
    match status {
        _ if !is_in_doubt => (status, message),
        Status::Moved | Status::ConditionFailed => (Status::InDoubt, "the change was interrupted".to_owned()),
        _ => (Status::InDoubt, message),
    }
}

fn write_failure(error: WriteError) -> (Status, String) {
    let status = match error {
        WriteError::NotLeader => Status::NoQuorum,
        WriteError::InDoubt => Status::InDoubt,
        WriteError::TooLong => Status::InvalidArgument,
    };
    (status, error.to_string())
}

/// u8 status, then the body or a message.
fn write_answer(answer: &Answer) -> Bytes {
    let mut out = BytesMut::new();
    match answer {
        Ok(body) => {
            out.put_u8(Status::Ok.code());
            out.extend_from_slice(body);
        }
        Err((status, message)) => {
            out.put_u8(status.code());
            out.extend_from_slice(message.as_bytes());
        }
    }
    out.freeze()
}

fn read_answer(bytes: &Bytes) -> Option<Answer> {
    let status = Status::from_code(*bytes.first()?)?;
    let rest = bytes.slice(1..);
    Some(if status == Status::Ok {
        Ok(rest)
    } else {
        Err((status, String::from_utf8_lossy(&rest).into_owned()))
    })
}
