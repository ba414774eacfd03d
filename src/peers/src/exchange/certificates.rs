//! Judges whether a node's certificate is revoked, has expired, or has lost its authority.

use std::cell::Cell;
use std::sync::Arc;

use generation_access::Policy;
use generation_env::types::access::CertificateCheck;
use generation_env::types::identity::{Authorize, Role};
use generation_quic::{ConnectionKey, Driver};
use rustls::pki_types::CertificateDer;

/// What peers' certificates are judged by.
pub(super) struct Certificates {
    authorize: Authorize,
    check: Option<Arc<dyn CertificateCheck>>,
    policy: Arc<Policy>,
    /// The removals of authorities that the open connections have been checked for.
    removals: u64,
    /// No open connection's certificate expires before this.
    next_expiry_ms: Cell<u64>,
    now_ms: u64,
}

impl Certificates {
    pub(super) fn new(authorize: Authorize, check: Option<Arc<dyn CertificateCheck>>) -> Self {
        Self {
            authorize,
            check,
            policy: Arc::default(),
            removals: 0,
            next_expiry_ms: Cell::new(u64::MAX),
            now_ms: 0,
        }
    }

    /// The id of the node that a connection's certificate names. The error says why the certificate is refused.
    pub(super) fn node_id(&self, driver: &mut Driver, key: ConnectionKey) -> Result<u64, String> {
        let chain = driver.peer_certificates(key);
        let identity = (self.authorize)(&chain)?;
        match identity.role {
            Role::Node => {
                self.admit(&identity.name, &chain)?;
                identity
                    .name
                    .parse()
                    .map_err(|_| format!("`{}` is not a node id", identity.name))
            }
            Role::Client | Role::Admin => Err(format!(
                "the peer protocol is for nodes only, and {} is not a node: use {}",
                identity.name,
                String::from_utf8_lossy(generation_proto::ALPN_CLIENT)
            )),
        }
    }

    /// The number of changes of this node's certificate.
    pub(super) fn renewals(&self) -> u64 {
        self.check.as_ref().map_or(0, |check| check.renewals())
    }

    /// Judges certificates by `policy` from here on. Returns whether the open connections must be checked again.
    pub(super) fn update(&mut self, now_ms: u64, policy: &Arc<Policy>) -> bool {
        let Some(check) = &self.check else { return false };
        let removals = check.removals();
        self.now_ms = now_ms;
        let is_same = Arc::ptr_eq(&self.policy, policy) && self.removals == removals;
        if is_same && now_ms < self.next_expiry_ms.get() {
            return false;
        }
        (self.policy, self.removals) = (Arc::clone(policy), removals);
        self.next_expiry_ms.set(u64::MAX);
        true
    }

    /// Checks the chain of a node.
    fn admit(&self, node: &str, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let Some(check) = &self.check else { return Ok(()) };
        if check.removals() > 0 {
            check.verify(chain)?;
        }
        let facts = check.inspect(chain)?;
        if let Some(reason) = self.policy.revocation(&format!("node/{node}"), Some(&facts.serial)) {
            return Err(reason);
        }
        if facts.expires_ms <= self.now_ms {
            return Err(format!("the certificate of node {node} has expired"));
        }
        self.next_expiry_ms.update(|next| next.min(facts.expires_ms));
        Ok(())
    }
}
