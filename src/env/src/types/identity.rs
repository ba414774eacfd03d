//! Who a client or peer is, and how it proves that.

use std::fmt;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;

/// The kind of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Reads and writes entries.
    Client,
    /// A client that may also administer the cluster.
    Admin,
    /// Another node.
    Node,
}

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Its kind.
    pub role: Role,
    /// Its name, for logs and policies.
    pub name: String,
}

/// Maps a certificate chain, leaf first, to an identity. The error is a reason for the peer and the log. TLS has verified the chain.
pub type Authorize = Arc<dyn Fn(&[CertificateDer<'_>]) -> Result<Identity, String> + Send + Sync>;

/// What a client presents when it connects.
#[derive(Clone)]
pub enum Credentials {
    /// A chain that TLS has verified, leaf first.
    Certificates(Vec<CertificateDer<'static>>),
    /// A bearer token.
    Token(String),
    /// The node's own process, for metrics and health checks. Never for a request that a client supplied.
    Local,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificates(_) => "Certificates",
            Self::Token(_) => "Token",
            Self::Local => "Local",
        })
    }
}
