//! Brings the settings and the access policy of a [declared] cache from the nodes' files into its records.
//!
//! All nodes go by the records, so a node with outdated files weakens nothing. A node whose files differ from the records proposes them to
//! the controller's leader, again and again. The leader remembers only recent proposals, so its successor needs nothing from it.
//!
//! # Invariants
//! - A revocation in any member's file takes effect at once.
//! - Anything else changes only when all live members, with all bootstrap nodes among them, propose the same files.
//! - No administrator changes what the files declare, because the next bootstrap would undo that.
//!
//! # Proposal
//! u64 node, its [`Files`], and its policy as JSON.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_access::messages::{self, Versioned};
use generation_access::{Policy, TokenHash};
use generation_engine::codec::Reader;
use generation_env::types::access::AccessConfig;
use generation_env::types::config::CoreConfig;
use generation_placement::cluster::declared::{self, Files};
use generation_placement::cluster::records::Config;
use generation_placement::cluster::{Cluster, Draft, Step};
use generation_proto::Status;
use generation_raft::runtime::CoreInstant;
use openraft_rt::Instant as _;

use super::access;
use super::group::RecordGroup;
use super::refusal::refused;
use super::retry::Retry;

/// For how long a proposal counts. Nodes repeat theirs every second.
const PROPOSAL_LIFETIME: Duration = Duration::from_secs(4);

/// Why a setting or the policy is not changed online.
pub(super) const CHANGE_REFUSED: &str = "this cache takes its settings and its access policy from the nodes' files: change \
     `cluster.settings`, the key of that name, or `access.policy_file` on every node; `generation access --file` edits that";

/// Why a node is not removed online.
pub(super) const REMOVAL_REFUSED: &str = "this cache takes its revocations from the nodes' files, and would forget a removal: stop the \
     node, and to keep it out, revoke its certificate in `access.policy_file`";

/// Why a cache is not bootstrapped or recovered by an administrator.
pub(super) const BOOTSTRAP_REFUSED: &str = "this cache bootstraps itself once every node of `cluster.bootstrap_nodes` runs and is empty; \
     the log of the first of them says what it waits for";

/// See the module.
pub(super) struct Declaration {
    group: Rc<RecordGroup>,
    /// This node's files, if they declare the cache.
    own: Option<Files>,
    access: AccessConfig,
    default_policy: Arc<Policy>,
    /// The versions of the record and of the policy file when they were last found to agree.
    agreed_versions: Cell<Option<(u64, u64)>>,
    proposing: Retry,
    last_refusal: RefCell<String>,
    /// On the leader: each node's last proposal, and when it arrived.
    proposals: RefCell<BTreeMap<u64, (Files, Instant)>>,
}

impl Declaration {
    pub(super) fn new(group: Rc<RecordGroup>, config: &CoreConfig) -> Self {
        Self {
            group,
            own: config.declared.clone(),
            access: config.access.clone(),
            default_policy: Arc::default(),
            agreed_versions: Cell::new(None),
            proposing: Retry::default(),
            last_refusal: RefCell::default(),
            proposals: RefCell::default(),
        }
    }

    /// Whether this node's files declare the cache.
    pub(super) const fn is_own(&self) -> bool {
        self.own.is_some()
    }

    /// Whether the records do.
    pub(super) fn is_recorded(&self) -> bool {
        declared::version(&self.group.records.get()) > 0
    }

    /// This node's policy, and its fingerprint. That of the default policy is 0 without a file.
    fn policy(&self) -> (Arc<Policy>, u64) {
        match self.access.file.as_ref().map(|file| file.current()) {
            Some(loaded) => (loaded.policy, loaded.version),
            None => (Arc::clone(&self.default_policy), 0),
        }
    }

    /// This node's files and policy at present, if they declare the cache.
    pub(super) fn own(&self) -> Option<(Files, Arc<Policy>)> {
        let files = self.own.clone()?;
        let (policy, fingerprint) = self.policy();
        let token = self.access.bootstrap_token.map(TokenHash::to_hex);
        let token = token.and_then(|hex| u64::from_str_radix(hex.get(..8)?, 16).ok());
        let access = token.unwrap_or(0) << 32 | fingerprint;
        Some((Files { access, ..files }, policy))
    }

    /// Whether this node's files differ from what is in force, or cannot be read. `None`: neither they nor the records declare anything.
    pub(super) fn differs(&self) -> Option<bool> {
        let cluster = self.group.records.get();
        cluster.config()?;
        let Some((files, policy)) = self.own() else {
            return self.is_recorded().then_some(true);
        };
        let is_unusable = self
            .access
            .file
            .iter()
            .any(|file| file.current().unusable_for.is_some());
        let stored = access::stored_policy(&cluster).ok().flatten();
        let has_policy = stored.is_some_and(|stored| stored.policy == *policy);
        Some(is_unusable || !has_policy || declared::files(&cluster) != Some(files))
    }

    /// The body of a proposal, if one is due. The caller reports its outcome to [`Declaration::end_proposal`].
    pub(super) fn begin_proposal(&self, now: Instant) -> Option<Bytes> {
        self.own.as_ref()?;
        let cluster = self.group.records.get();
        let versions = Some((declared::version(&cluster), self.policy().1));
        if versions == self.agreed_versions.get() || cluster.config().is_none() {
            return None;
        }
        let (files, policy) = self.own()?;
        if declared::files(&cluster).as_ref() == Some(&files) {
            self.agreed_versions.set(versions);
            self.last_refusal.take();
            return None;
        }
        self.proposing.begin(now).then(|| {
            let mut body = self.group.own.info.node.to_le_bytes().to_vec();
            files.encode(&mut body);
            body.extend(messages::encode(&*policy));
            body.into()
        })
    }

    pub(super) fn end_proposal(&self, refusal: Option<String>) {
        self.proposing.end();
        if let Some(reason) = refusal.filter(|reason| *reason != *self.last_refusal.borrow()) {
            tracing::warn!(
                reason,
                "this node's files differ from the cache's, and are not in force"
            );
            self.last_refusal.replace(reason);
        }
    }

    /// The changes that a proposal leads to, on the leader.
    pub(super) fn decide(&self, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
        let (node, files, policy) = decode_proposal(body).ok_or_else(|| refused("the proposal is malformed"))?;
        let cluster = self.group.records.get();
        let is_member = self.group.views.with(|view| view.members.contains_key(&node));
        if !is_member || !cluster.config().is_some_and(Config::is_cache) {
            return Err(refused("only members of a cache declare its settings"));
        }
        let recorded = declared::files(&cluster);
        let stored = access::stored_policy(&cluster)?;
        if recorded.as_ref() == Some(&files) {
            return Ok(Default::default());
        }
        let mut draft = Draft::new(&cluster);
        let awaited = self.awaited(node, &files);
        match stored.map(|stored| stored.policy) {
            Some(stored) if recorded.is_none() && stored != policy => {
                return Err(refused(
                    "the policy file differs from the policy that was set online: write it with `generation access export`",
                ));
            }
            Some(stored) if let Some(stricter) = with_revocations(&stored, &policy) => {
                store_policy(&mut draft, stricter)?;
            }
            _ if !awaited.is_empty() => {
                return Err(refused(format!("nodes {awaited:?} must run with the same files first")));
            }
            _ => self.apply(&mut draft, &files, policy)?,
        }
        let steps = draft.finish();
        for step in &steps {
            tracing::info!(step = step.text, "controller is updating a record");
        }
        Ok((steps, Bytes::new()))
    }

    /// Notes a proposal, and returns the nodes that have yet to make the same one.
    fn awaited(&self, node: u64, files: &Files) -> Vec<u64> {
        let now = CoreInstant::now().get();
        let mut proposals = self.proposals.borrow_mut();
        proposals.retain(|_, (_, at)| now < *at + PROPOSAL_LIFETIME);
        proposals.insert(node, (files.clone(), now));
        let mut needed = files.nodes.clone();
        let others = self.group.roster.others().into_iter();
        needed.extend(others.filter(|node| self.group.peers.is_alive(*node)));
        needed.insert(self.group.own.info.node);
        let lacks = |node: &u64| proposals.get(node).is_none_or(|(theirs, _)| theirs != files);
        needed.into_iter().filter(lacks).collect()
    }

    /// Adds the steps that put these files in force. The one that records them is the last, so that an interrupted change is repeated.
    pub(super) fn apply(&self, draft: &mut Draft, files: &Files, policy: Policy) -> Result<(), (Status, String)> {
        store_policy(draft, policy)?;
        let opening = RecordGroup::open_admission(draft.cluster());
        draft.extend(opening).map_err(refused)?;
        declared::apply(draft, files, self.group.views.unix_ms().unwrap_or(0)).map_err(refused)
    }
}

fn decode_proposal(body: &[u8]) -> Option<(u64, Files, Policy)> {
    let mut reader = Reader::new(body);
    let node = reader.u64()?;
    let files = Files::decode(&mut reader)?;
    let policy = messages::decode(reader.take(reader.remaining())?).ok()?;
    (!files.nodes.is_empty()).then_some((node, files, policy))
}

/// `stored` with the revocations of `proposed`, if that adds any and leaves a valid policy.
fn with_revocations(stored: &Policy, proposed: &Policy) -> Option<Policy> {
    let mut stricter = stored.clone();
    stricter.revoked.names.extend(proposed.revoked.names.iter().cloned());
    stricter
        .revoked
        .serials
        .extend(proposed.revoked.serials.iter().cloned());
    (stricter != *stored && stricter.validate().is_ok()).then_some(stricter)
}

fn store_policy(draft: &mut Draft, policy: Policy) -> Result<(), (Status, String)> {
    policy.validate().map_err(|error| refused(error.0))?;
    let cluster: &Cluster = draft.cluster();
    let version = access::stored_policy(cluster)?.map_or(0, |stored| stored.version);
    let (steps, _) = access::write_policy(cluster, &messages::encode(&Versioned { version, policy }))?;
    draft.extend(steps).map_err(refused)
}
