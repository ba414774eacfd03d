//! What access control needs from outside the node: a policy file, and the contents of certificates.

use std::sync::Arc;
use std::time::Duration;

use generation_access::{Policy, Serial, TokenHash};
use rustls::pki_types::CertificateDer;

/// The default has no policy file, and does not look at a certificate again after the handshake.
#[derive(Clone, Default)]
pub struct AccessConfig {
    /// The policy, unless the controller has one.
    pub file: Option<Arc<dyn PolicyFile>>,
    /// The hash of the token [`generation_access::BOOTSTRAP`].
    pub bootstrap_token: Option<TokenHash>,
    /// The controller is going to store a policy, so the default one is not the cluster's.
    pub awaits_policy: bool,
    /// Reads and verifies certificates.
    pub certificates: Option<Arc<dyn CertificateCheck>>,
}

impl std::fmt::Debug for AccessConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessConfig").finish_non_exhaustive()
    }
}

/// A policy that another thread reloads.
pub trait PolicyFile: Send + Sync {
    /// Its last good contents. It must not block.
    fn current(&self) -> LoadedPolicy;
}

/// The state of a [`PolicyFile`].
#[derive(Debug, Clone)]
pub struct LoadedPolicy {
    /// The policy.
    pub policy: Arc<Policy>,
    /// Its fingerprint.
    pub version: u64,
    /// For how long the file has been unusable, if it is.
    pub unusable_for: Option<Duration>,
}

/// Reads and verifies certificate chains, leaf first. No method may block.
pub trait CertificateCheck: Send + Sync {
    /// Reads a chain that TLS has verified at some time. The error is a reason for the peer and the log.
    fn inspect(&self, chain: &[CertificateDer<'_>]) -> Result<CertificateFacts, String>;

    /// How often an authority has been removed since the start.
    fn removals(&self) -> u64;

    /// How often the node's own certificate has changed since the start.
    fn renewals(&self) -> u64;

    /// The serial number of the node's own certificate.
    fn serial(&self) -> Option<Serial>;

    /// The kinds of certificate that the node uses, and when each expires, in seconds since the Unix epoch.
    fn expiries(&self) -> Vec<(&'static str, u64)>;

    /// Verifies a chain against the authorities that are trusted at present.
    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), String>;
}

/// What revocation and expiry go by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFacts {
    /// The leaf's serial number.
    pub serial: Serial,
    /// When the chain stops being valid, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}
