//! Access control on one core: the policy in force, authentication, and the review of connected clients. [`super::admission`] asks it about
//! every request.
//!
//! # Invariants
//! - A client's grants are those of the policy in force. They are replaced between turns, in the step that replaces the policy.
//! - A client whose credentials have ended has no grants from then on, and is ordered closed.
//! - Where the policy is unreadable, lost, possibly outdated or older than a peer's, only administrators are served.
//! - A token that the cluster's policy may have is refused with [`NO_POLICY_YET`] until that policy is known. Only the
//!   reason differs from that for an unknown token, so that front ends can tell the client to try again.

mod audit;
mod caller;
mod flush;
mod requests;
mod review;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_access::messages::{self, Current, Source, Versioned};
use generation_access::{BOOTSTRAP, Entitlement, Expiry, Grants, NOT_A_MEMBER, Permission, Policy, TokenHash};

use self::audit::Audit;
pub(super) use self::caller::Caller;
pub(super) use self::flush::UNKNOWN_ADDRESS;
pub(super) use self::requests::Decision;
use self::review::Reverification;
pub(super) use self::rules::{may_add_events, may_change_libraries, publishing};
use generation_env::types::access::AccessConfig;
use generation_env::types::config::{CoreConfig, Membership};
use generation_env::types::identity::{Authorize, Credentials, Role};
use generation_env::types::ids::CoreId;
use generation_env::types::stats::{self, NodeStats};
use generation_env::types::view::View;
use generation_placement::cluster::Cluster;
use generation_redis::NO_POLICY_YET;

use super::principal::{Principal, Proof};

/// Why a core does not know the controller's policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Doubt {
    /// It has replicas, but not the cluster's records.
    LostRecords,
    /// The policy's record cannot be decoded.
    Unreadable,
    /// The node may have enforced a newer policy before its restart than it could store.
    Outdated,
}

/// See the module.
pub(super) struct Access {
    node: u64,
    config: AccessConfig,
    authorize: Authorize,
    policy: Arc<Policy>,
    version: u64,
    source: Source,
    /// The version of the controller's record that was read last; 0: there is none.
    record: u64,
    doubt: Option<Doubt>,
    /// A peer has announced a newer policy.
    is_behind: bool,
    has_controller: bool,
    members: BTreeSet<u64>,
    compiled: BTreeMap<Entitlement, Rc<Grants>>,
    no_grants: Rc<Grants>,
    /// The policy or the members have changed since the clients were reviewed.
    is_review_due: bool,
    /// No client expires before this.
    next_expiry_ms: u64,
    reverification: Reverification,
    /// For how long this node has not known that the controller has no newer policy.
    controller_age: Duration,
    now: Option<Instant>,
    now_ms: u64,
    audit: Audit,
    core: CoreId,
}

impl Access {
    pub(super) fn new(config: &CoreConfig, core: CoreId, has_replicas: bool) -> Self {
        let membership = config.replication.as_ref().map(|replication| &replication.membership);
        let has_controller = matches!(membership, Some(Membership::Managed { .. }));
        let listed = config.peers.nodes.iter().map(|node| node.id).chain([config.node]);
        let mut access = Self {
            node: config.node,
            config: config.access.clone(),
            authorize: config.authorize.clone(),
            policy: Arc::default(),
            version: 0,
            source: Source::Default,
            record: 0,
            has_controller,
            is_behind: false,
            doubt: (has_controller && has_replicas).then_some(Doubt::LostRecords),
            members: listed.filter(|_| !has_controller).collect(),
            compiled: BTreeMap::new(),
            no_grants: Rc::new(Grants::new(&[])),
            is_review_due: false,
            next_expiry_ms: u64::MAX,
            reverification: Reverification::default(),
            controller_age: Duration::ZERO,
            now: None,
            now_ms: 0,
            audit: Audit::default(),
            core,
        };
        access.follow_file();
        access
    }

    /// Notes the time of this turn.
    #[inline]
    pub(super) fn set_time(&mut self, now: Instant, now_ms: u64) {
        (self.now, self.now_ms) = (Some(now), now_ms);
    }

    /// Authenticates a client. The error is the reason for refusing it.
    pub(super) fn connect(
        &mut self,
        credentials: &Credentials,
        remote: SocketAddr,
        stats: &mut NodeStats,
    ) -> Result<Principal, String> {
        let mut name = None;
        let principal = self.authenticate(credentials).and_then(|mut principal| {
            let verdict = self.renew(&mut principal);
            name = verdict.is_err().then(|| principal.name.clone());
            verdict.map(|()| principal)
        });
        if let Err(reason) = &principal {
            stats.connections_unauthorized += 1;
            let name = name.as_deref().unwrap_or("unknown");
            if reason == NO_POLICY_YET {
                self.audit.early_refusal(self.now, remote, reason, stats);
            } else {
                self.audit.refusal(self.now, (name, remote), "connect", reason, stats);
            }
        }
        principal
    }

    pub(super) fn refused_peer(&mut self, remote: Option<SocketAddr>, reason: &str, stats: &mut NodeStats) {
        stats.connections_unauthorized += 1;
        self.audit.peer_refusal(self.now, remote, reason, stats);
    }

    /// Records that a procedure has used a key outside its caller's grants.
    pub(super) fn refused_procedure(&mut self, caller: &Caller, reason: &str, stats: &mut NodeStats) {
        self.refused_action((&caller.name, caller.remote), "Job", reason, stats);
    }

    /// Counts and audits a refusal that is not admission's.
    pub(super) fn refused_action(
        &mut self,
        who: (&str, SocketAddr),
        operation: &str,
        reason: &str,
        stats: &mut NodeStats,
    ) {
        stats.requests_rejected += 1;
        stats.requests_denied += 1;
        self.audit.refusal(self.now, who, operation, reason, stats);
    }

    /// Audits an administrative command that is no request.
    pub(super) fn audit_action(&mut self, who: (&str, SocketAddr), operation: &str, stats: &mut NodeStats) {
        self.audit.change(self.now, who, operation, "", stats);
    }

    /// Takes the members and the policy from the controller's records. The clients must be [reviewed](Self::review) next.
    pub(super) fn set_view(&mut self, view: &View) {
        let Some(cluster) = view.cluster.as_ref().filter(|cluster| cluster.config().is_some()) else {
            return;
        };
        self.is_review_due |= self.doubt.take_if(|doubt| *doubt == Doubt::LostRecords).is_some();
        if !self.members.iter().eq(view.members.keys()) {
            self.members = view.members.keys().copied().collect();
            self.is_review_due = true;
        }
        if self.doubt != Some(Doubt::Outdated) {
            self.read_record(cluster);
        }
    }

    /// Stops trusting the stored policy, until [`Access::confirm`].
    pub(super) fn doubt_stored(&mut self) {
        self.doubt = self.doubt.or(Some(Doubt::Outdated));
    }

    /// Notes whether a peer has a newer policy. The clients must be [reviewed](Self::review) next.
    pub(super) fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
        self.is_review_due = true;
    }

    /// Takes the policy from records that are known to be recent. The clients must be [reviewed](Self::review) next.
    pub(super) fn confirm(&mut self, cluster: &Cluster) {
        self.is_review_due |= self.doubt.take_if(|doubt| *doubt == Doubt::Outdated).is_some();
        self.read_record(cluster);
    }

    fn read_record(&mut self, cluster: &Cluster) {
        let Some((value, record)) = cluster.access_policy().filter(|(_, record)| *record != self.record) else {
            return;
        };
        self.record = record;
        let stored = messages::decode::<Versioned>(value);
        (self.doubt, self.is_review_due) = (stored.is_err().then_some(Doubt::Unreadable), true);
        match stored {
            Ok(stored) => self.enforce(Arc::new(stored.policy), stored.version, Source::Controller),
            Err(error) => tracing::error!(%error, "cannot read the access policy; serving administrators only"),
        }
    }

    pub(super) fn set_controller_age(&mut self, age: Duration) {
        self.controller_age = age;
    }

    pub(super) fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// The version of the policy in force.
    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    /// The policy in force, as the body of a reply.
    pub(super) fn enforced(&self) -> Bytes {
        let current = Current {
            version: self.version,
            source: self.source,
            has_controller: self.has_controller,
            policy: Policy::clone(&self.policy),
        };
        messages::encode(&current).into()
    }

    /// Appends the node's gauges.
    pub(super) fn encode_stats(&self, out: &mut BytesMut) {
        let file = self.config.file.as_ref().filter(|_| self.record == 0);
        let unusable_for = file.and_then(|file| file.current().unusable_for);
        let age = unusable_for.unwrap_or_default().max(self.controller_age);
        stats::encode_of_node("access_policy_version", self.version, out);
        stats::encode_of_node("access_policy_age_ms", age.as_millis() as u64, out);
        let has_error = unusable_for.is_some() || self.is_policy_unknown();
        stats::encode_of_node("access_policy_error", has_error.into(), out);
        if let Some(serial) = self.config.certificates.as_ref().and_then(|check| check.serial()) {
            stats::encode_of_node("certificate_serial_hash", serial.fingerprint(), out);
        }
        for (kind, expires_s) in self.config.certificates.iter().flat_map(|check| check.expiries()) {
            stats::encode_of_node(&format!("{kind}_certificate_expires_s"), expires_s, out);
        }
    }

    pub(super) fn is_policy_unknown(&self) -> bool {
        let matters = |doubt| doubt != Doubt::LostRecords || self.source == Source::Default;
        self.is_behind || self.doubt.is_some_and(matters)
    }

    /// Whether a client has no grants only because the policy is unknown, so that it is to try again.
    pub(super) fn is_withheld(&self, principal: &Principal) -> bool {
        self.is_policy_unknown() && principal.ended.is_none() && !principal.grants.has(Permission::Admin)
    }

    /// Whether the cluster's first policy is still to be stored.
    pub(super) fn awaits_policy(&self) -> bool {
        self.config.awaits_policy && self.has_controller && self.source == Source::Default
    }

    /// Whether a controller may have tokens that this core does not know: the node has not joined, cannot read its
    /// records, is behind a peer, or awaits the first policy.
    fn may_lack_tokens(&self) -> bool {
        let is_outdated = self.doubt.is_some() || self.is_behind;
        self.has_controller && (self.members.is_empty() || is_outdated || self.awaits_policy())
    }

    fn follow_file(&mut self) {
        if let Some(file) = self.config.file.as_ref().filter(|_| self.record == 0)
            && let loaded = file.current()
            && loaded.version != self.version
        {
            self.enforce(loaded.policy, loaded.version, Source::File);
        }
    }

    fn enforce(&mut self, policy: Arc<Policy>, version: u64, source: Source) {
        if self.core == 0 {
            // What is loaded at the start is no change.
            let changes = self.now.map(|_| self.policy.changes(&policy));
            audit::enforcing(version, source, &changes.unwrap_or_default());
        }
        (self.policy, self.version, self.source) = (policy, version, source);
        self.compiled.clear();
        self.is_review_due = true;
    }

    /// Finds out who presents these credentials.
    fn authenticate(&self, credentials: &Credentials) -> Result<Principal, String> {
        let principal = |name, proof| Principal::new(name, proof, Rc::clone(&self.no_grants));
        match credentials {
            Credentials::Local => Ok(principal(format!("node/{}", self.node), Proof::Local)),
            // Any token may have been revoked, also an administrator's.
            Credentials::Token(_) if self.doubt == Some(Doubt::Outdated) => Err(NO_POLICY_YET.to_owned()),
            Credentials::Token(token) => {
                let hash = TokenHash::of(token);
                let name = match self.policy.token(&hash) {
                    Some((name, _)) => format!("token/{name}"),
                    None if self.config.bootstrap_token == Some(hash) => BOOTSTRAP.to_owned(),
                    None if self.may_lack_tokens() => return Err(NO_POLICY_YET.to_owned()),
                    None => return Err("the token is revoked or mistyped, or is not of this cluster".to_owned()),
                };
                Ok(principal(name, Proof::Token(hash)))
            }
            Credentials::Certificates(chain) => {
                let identity = (self.authorize)(chain)?;
                let check = self.config.certificates.as_ref();
                // A front end may keep a TLS connection from before an authority was removed.
                if let Some(check) = check.filter(|check| check.removals() > 0) {
                    check.verify(chain)?;
                }
                let facts = check.map(|check| check.inspect(chain)).transpose()?;
                let (serial, expires_ms) = facts.map(|facts| (facts.serial, facts.expires_ms)).unzip();
                let (kind, node) = match identity.role {
                    Role::Client => ("client", None),
                    Role::Admin => ("admin", None),
                    Role::Node => ("node", Some(identity.name.parse().unwrap_or(0))),
                };
                let chain = chain.clone();
                let name = format!("{kind}/{}", identity.name);
                Ok(Principal {
                    expires_ms,
                    ..principal(name, Proof::Certificate { chain, serial, node })
                })
            }
        }
    }

    /// Gives a principal the grants of the policy in force. The error says why its credentials are not valid.
    fn renew(&mut self, principal: &mut Principal) -> Result<(), String> {
        let name = principal.name.as_str();
        match &principal.proof {
            Proof::Forwarder => return Ok(()),
            Proof::Token(hash) if name != BOOTSTRAP => {
                let token = name
                    .strip_prefix("token/")
                    .and_then(|name| self.policy.tokens.get(name));
                let token = token.filter(|token| token.sha256 == *hash);
                let token = token.ok_or_else(|| format!("{name} is revoked"))?;
                principal.expires_ms = token.expires.map(Expiry::unix_ms);
            }
            Proof::Certificate { node: Some(id), .. } if !self.members.contains(id) => {
                return Err(format!("{name} {NOT_A_MEMBER}: it has not joined, or was removed"));
            }
            Proof::Token(_) | Proof::Certificate { .. } | Proof::Local => {}
        }
        if let Some(reason) = self.policy.revocation(name, principal.serial()) {
            return Err(reason);
        }
        if let Some(expires_ms) = principal.expires_ms {
            if expires_ms <= self.now_ms {
                return Err(format!(
                    "the credentials of {name} expired at {}",
                    Expiry::at_ms(expires_ms)
                ));
            }
            self.next_expiry_ms = self.next_expiry_ms.min(expires_ms);
        }
        let is_policy_unknown = self.is_policy_unknown();
        let compile = |entitlement: &Entitlement| Rc::new(Grants::new(&self.policy.grants(entitlement)));
        let entitlement = self.policy.entitlement(name);
        let grants = self.compiled.entry(entitlement).or_insert_with_key(compile);
        let is_served = !is_policy_unknown || grants.has(Permission::Admin);
        principal.grants = Rc::clone(if is_served { grants } else { &self.no_grants });
        Ok(())
    }
}
