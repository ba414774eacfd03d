//! Refuses and closes the connections of nodes whose certificate is revoked, has expired, or has lost its authority.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use generation_access::Policy;
use generation_proto::close_code;
use generation_quic::{ConnectionKey, Driver};
use rustls::pki_types::CertificateDer;

use super::Exchange;
use crate::types::access::CertificateCheck;
use crate::types::identity::{Authorize, Role};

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

impl Exchange {
    /// Judges certificates by `policy` from here on.
    pub(in crate::peers) fn review(&mut self, now: Instant, now_ms: u64, driver: &mut Driver, policy: &Arc<Policy>) {
        self.review_strangers(now);
        let renewals = self.certificates.check.as_ref().map_or(0, |check| check.renewals());
        self.follow_renewals(now, driver, renewals);
        let certificates = &mut self.certificates;
        let Some(check) = &certificates.check else { return };
        let removals = check.removals();
        certificates.now_ms = now_ms;
        let is_same = Arc::ptr_eq(&certificates.policy, policy) && certificates.removals == removals;
        if is_same && now_ms < certificates.next_expiry_ms.get() {
            return;
        }
        (certificates.policy, certificates.removals) = (Arc::clone(policy), removals);
        certificates.next_expiry_ms.set(u64::MAX);
        self.now = now;
        let open = self.connections.iter().filter(|(_, connection)| connection.open);
        let keys: Vec<ConnectionKey> = open.map(|(_, connection)| connection.key).collect();
        for key in keys {
            if let Err(reason) = self.certificates.node_id(driver, key) {
                self.violation(driver, key, close_code::UNAUTHORIZED, &reason);
            }
        }
    }
}
