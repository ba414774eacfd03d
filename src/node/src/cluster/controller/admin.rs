//! Administrators' requests. A node answers those about itself, and forwards the others to the controller's leader.
//!
//! # Invariants
//! - A delayed duplicate of a request does not undo a later change. A node repeats a request whose reply was lost, so each copy names the
//!   newest version of the records that the node knew, and changes no newer record. The leader then replies with its version, and the
//!   node tries again with that.
//! - A change that may have been written, wholly or in part, fails only as `InDoubt`.

use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Kind, PeerError};
use generation_placement::cluster::growth;
use generation_proto::Status;
use generation_proto::cluster::{Sizing, Survivor, Verb, decode_setting};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _, Mutex as _};

use super::declaration::{self, Declaration};
use super::founding::Bootstrapper;
use super::group::{RecordGroup, WriteError};
use super::planning::Planner;
use super::presence::{Presence, State};
use super::refusal::{Answer, refused, write_failure};
use super::sizing::Resizer;
use super::splits::Splitting;
use super::{POLL_INTERVAL, access, addresses};

/// Timeout of a request to the controller's leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Attempts at a change that conflicts with concurrent ones.
const ATTEMPTS: usize = 5;

/// Size of a forwarded request's header: the question's code as u8, and the sender's version of the records as u64. The request is refused
/// if a record that it would change is newer than that version.
const ASK_HEAD: usize = 9;

/// The kind of an admin request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Question {
    Cluster(Verb),
    ReadPolicy,
    WritePolicy,
    /// Stores a node's DNS name. Only nodes ask it.
    Name,
    /// Proposes a node's files in a [declared](super::declaration) cache. Only nodes ask it.
    Files,
    /// Whether the node that is asked is [empty](super::presence). Only nodes ask it.
    Presence,
}

impl Question {
    /// Its code between nodes. The codes below 128 are the cluster's verbs, and 131 asks for a [lease](super::leasing).
    const fn code(self) -> u8 {
        match self {
            Self::Cluster(verb) => verb.code(),
            Self::ReadPolicy => 128,
            Self::WritePolicy => 129,
            Self::Name => 130,
            Self::Files => 140,
            Self::Presence => 141,
        }
    }

    /// Whether the controller's leader may write records for it.
    const fn is_change(self) -> bool {
        !matches!(self, Self::Cluster(Verb::Progress) | Self::ReadPolicy | Self::Presence)
    }

    fn from_code(code: u8) -> Option<Self> {
        let mut others = [
            Self::ReadPolicy,
            Self::WritePolicy,
            Self::Name,
            Self::Files,
            Self::Presence,
        ]
        .into_iter();
        others
            .find(|question| question.code() == code)
            .or(Verb::from_code(code).map(Self::Cluster))
    }
}

/// See the module.
pub(crate) struct Admin {
    pub(super) group: Rc<RecordGroup>,
    pub(super) planner: Rc<Planner>,
    pub(super) splitting: Rc<Splitting>,
    pub(super) founder: Bootstrapper,
    pub(super) resizer: Resizer,
    pub(super) declaration: Declaration,
}

impl Admin {
    /// Answers an administrator.
    pub(crate) async fn ask(&self, question: Question, body: Bytes) -> Answer {
        let Question::Cluster(verb) = question else {
            return self.ask_controller(question, body).await;
        };
        match verb {
            Verb::Describe => {
                let mut out = BytesMut::new();
                self.group.describe().encode(&mut out);
                Ok(out.freeze())
            }
            Verb::Records => Ok(self.group.records.get().encode().into()),
            Verb::Found => {
                if let Some(sizing) = Sizing::decode(&body) {
                    let is_member =
                        self.group.records.version() > 0 || self.group.views.with(|view| !view.controller.is_empty());
                    return self.resizer.resize(sizing, is_member);
                }
                self.resizer.check()?;
                if self.declaration.is_own() || self.declaration.is_recorded() {
                    return Err(refused(declaration::BOOTSTRAP_REFUSED));
                }
                match Survivor::decode(&body) {
                    Some(survivor) => {
                        self.founder
                            .recover(survivor, Survivor::are_others_stopped(&body))
                            .await
                    }
                    None => self.founder.bootstrap(&body).await,
                }
            }
            Verb::Adopt => {
                self.resizer.check()?;
                self.founder.adopt(&body).await
            }
            _ => self.ask_controller(question, body).await,
        }
    }

    /// This node's answer to [`Question::Presence`].
    pub(super) fn presence(&self) -> Presence {
        let group = &self.group;
        let has_controller = group.replica().is_some() || group.views.with(|view| !view.controller.is_empty());
        let state = match group.records.version() {
            0 if !has_controller => State::Empty,
            _ if group.is_leased() => State::Serving,
            _ => State::Waiting,
        };
        Presence {
            state,
            process: group.own.info.directory,
            epoch: group.own.epoch,
            files: self.declaration.own().map(|(files, _)| files),
        }
    }

    /// Whether this node's files declare a cache.
    pub(crate) const fn is_declared(&self) -> bool {
        self.declaration.is_own()
    }

    /// Whether this node's files differ from what is in force, if they or the records declare the cache.
    pub(crate) fn files_differ(&self) -> Option<bool> {
        self.declaration.differs()
    }

    /// Executes a request on the controller's leader, wherever that is.
    pub(super) async fn ask_controller(&self, question: Question, body: Bytes) -> Answer {
        if self.group.records.get().config().is_none() {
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
        let own = self.group.own.info.node;
        let mut known = self.group.records.version();
        loop {
            if self.group.peers.is_expelled() {
                // On this status, every client turns to another node.
                return Err((Status::ShuttingDown, format!("node {own} was removed from the cluster")));
            }
            if self.group.leads() {
                match self.decide(question, body, u64::MAX).await {
                    Err((Status::Moved, _)) => {}
                    answer => return answer,
                }
            }
            let members: Vec<u64> = self.group.views.with(|view| view.controller.clone());
            let others = members
                .into_iter()
                .filter(|node| *node != own && self.group.peers.is_alive(*node));
            for node in others {
                let reply = self.ask_member(node, (question, body), known, until).await;
                *is_in_doubt |= matches!(
                    reply,
                    Err(PeerError::Timeout { maybe_received: true } | PeerError::Lost { maybe_received: true })
                );
                if let Some(answer) = reply.ok().flatten() {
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

    /// Sends a request to one member of the controller. `known` is the version of the records that it is based on. The answer is `None`
    /// if it is malformed.
    pub(super) async fn ask_member(
        &self,
        node: u64,
        (question, body): (Question, &[u8]),
        known: u64,
        until: CoreInstant,
    ) -> Result<Option<Answer>, PeerError> {
        let mut payload = BytesMut::with_capacity(ASK_HEAD + body.len());
        payload.put_u8(question.code());
        payload.put_u64_le(known);
        payload.extend_from_slice(body);
        let peers = &self.group.peers;
        let to = PeerId { node, core: 0 };
        let call = peers.call(to, CONTROLLER, Kind::Admin.code(), payload.freeze(), until.get());
        call.await.map(|reply| read_answer(&reply))
    }

    /// Answers a request that another node has forwarded.
    pub(crate) async fn answer_forwarded(&self, payload: Bytes) -> Bytes {
        let Some((head, _)) = payload.split_first_chunk::<ASK_HEAD>() else {
            return write_answer(&Err((Status::Malformed, "the request is truncated".to_owned())));
        };
        let [code, known @ ..] = *head;
        let answer = match Question::from_code(code) {
            Some(Question::Cluster(verb)) if verb.is_of_node() => Err((Status::Moved, String::new())),
            Some(Question::Presence) => Ok(self.presence().encode()),
            Some(question) if self.group.leads() => {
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

    /// Executes a request as the leader. `Moved`: this node no longer leads. `ConditionFailed`: a record that it would change is newer
    /// than `known`, and the message is the newest version.
    async fn decide(&self, question: Question, body: &[u8], known: u64) -> Answer {
        if matches!(question, Question::Cluster(Verb::Configure)) {
            self.splitting.check_request(body).await?;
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
                _ => Some(self.group.deciding.lock().await),
            };
            let Some(replica) = self.group.replica() else { break };
            if replica.linearize().await.is_err() {
                break;
            }
            self.group.load_applied_records();
            let (changes, answer) = match question {
                Question::Cluster(Verb::Progress) => (Vec::new(), self.planner.progress().await),
                Question::Cluster(verb) => self.planner.changes(verb, body)?,
                Question::ReadPolicy => (Vec::new(), access::read_policy(&self.group.records.get())?),
                Question::WritePolicy => access::write_policy(&self.group.records.get(), body)?,
                Question::Name => addresses::write_name(&self.group.records.get(), body)?,
                Question::Files => self.declaration.decide(body)?,
                Question::Presence => (Vec::new(), self.presence().encode()),
            };
            if !changes.is_empty() && self.declaration.is_recorded() {
                check_declared(question, body)?;
            }
            if changes.iter().any(|change| change.expected_version > known) && !active(Mutant::LateOrderObeyed) {
                return Err((Status::ConditionFailed, self.group.records.version().to_string()));
            }
            let wanted = changes.len();
            let outcome = self.group.write_records(changes).await;
            drop(guard);
            match outcome {
                Ok(done) if done == wanted => {
                    self.group.persist_records().await;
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

/// Refuses a change that the next bootstrap of a declared cache would undo.
fn check_declared(question: Question, body: &[u8]) -> Result<(), (Status, String)> {
    let is_split = || decode_setting(body).is_some_and(|(name, _)| name == growth::REQUEST_SETTING);
    match question {
        Question::Cluster(Verb::Configure) if is_split() => Ok(()),
        Question::Cluster(Verb::Configure) | Question::WritePolicy => Err(refused(declaration::CHANGE_REFUSED)),
        Question::Cluster(Verb::Decommission | Verb::Replace) => Err(refused(declaration::REMOVAL_REFUSED)),
        _ => Ok(()),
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
