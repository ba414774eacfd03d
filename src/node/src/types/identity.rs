//! Who a peer is.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;

/// What a peer may ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Reads and writes entries.
    Client,
    /// All a client may, and operations on the cluster.
    Admin,
    /// Another node.
    Node,
}

/// Who a peer is, by its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// What it is.
    pub role: Role,
    /// Its name, for logs and policies.
    pub name: String,
}

/// Tells from the certificates a peer presented, its own first, who it is; or, in words for the peer and the log, why it is not
/// served. TLS has verified the chain already.
pub type Authorize = Arc<dyn Fn(&[CertificateDer<'_>]) -> Result<Identity, String> + Send + Sync>;
