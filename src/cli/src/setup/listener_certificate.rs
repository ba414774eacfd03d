//! The user's own certificate for the Redis listeners. A copy stays in `ca/`, for the nodes that are added later.

use std::path::Path;

use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::Failure;

/// The names of its files. `generation certs renew` takes only `*.pem`.
pub(super) const CHAIN_FILE: &str = "redis.crt";
pub(super) const KEY_FILE: &str = "redis.key";

/// See the module.
pub(super) struct ListenerCertificate {
    chain_pem: String,
    key_pem: String,
    leaf: CertificateDer<'static>,
}

impl ListenerCertificate {
    /// Reads a chain and its key, and checks that a node can use them.
    pub(super) fn read(chain_path: &Path, key_path: &Path) -> Result<Self, Failure> {
        let failed =
            |path: &Path, problem: &dyn std::fmt::Display| Failure::usage(format!("{}: {problem}", path.display()));
        let read = |path| std::fs::read_to_string(path).map_err(|error| failed(path, &error));
        let (chain_pem, key_pem) = (read(chain_path)?, read(key_path)?);
        let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| failed(chain_path, &"expected certificates in PEM, the server's first"))?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes());
        let key = key.map_err(|_| failed(key_path, &"expected a private key in PEM, without a passphrase"))?;
        let leaf = chain[0].clone();
        CertifiedKey::from_der(chain, key, &generation_client::crypto_provider()).map_err(|error| {
            let problem = format!("it is not a usable key of {} ({error})", chain_path.display());
            failed(key_path, &problem)
        })?;
        Ok(Self {
            chain_pem,
            key_pem,
            leaf,
        })
    }

    /// Whether a client that connects to `host` accepts its names.
    pub(super) fn covers(&self, host: &str) -> bool {
        let (leaf, name) = (ParsedCertificate::try_from(&self.leaf), ServerName::try_from(host));
        leaf.ok()
            .zip(name.ok())
            .is_some_and(|(leaf, name)| rustls::client::verify_server_name(&leaf, &name).is_ok())
    }

    /// Its files, with their contents and modes. The chain is private too, since some tools put the key into it.
    pub(super) fn files(&self) -> [(&str, &str, u32); 2] {
        [(CHAIN_FILE, &self.chain_pem, 0o600), (KEY_FILE, &self.key_pem, 0o600)]
    }
}
