//! The user's own certificate for the Redis listeners. A copy stays in `ca/`, for the nodes that are added later.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_host::tls::check::validity_s;
use generation_proto::text_file::without_byte_order_marks;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::Failure;

/// The names of its files. `generation certs renew` takes only `*.pem`.
pub(super) const CHAIN_FILE: &str = "redis.crt";
pub(super) const KEY_FILE: &str = "redis.key";

/// The remaining lifetime below which a certificate gets a warning.
const SHORT_LIFETIME: Duration = Duration::from_hours(14 * 24);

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
        let read = |path| {
            let text = std::fs::read(path).map_err(|error| failed(path, &error))?;
            String::from_utf8(without_byte_order_marks(&text))
                .map_err(|_| failed(path, &"expected PEM, saved as ASCII or UTF-8"))
        };
        let chain_pem = read(chain_path)?;
        let key_pem = read(key_path)?;
        let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| failed(chain_path, &"expected certificates in PEM, the server's first"))?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes());
        let key = key.map_err(|_| failed(key_path, &"expected a private key in PEM, without a passphrase"))?;
        check_dates(&chain, chain_path)?;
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
        let leaf = ParsedCertificate::try_from(&self.leaf);
        let name = ServerName::try_from(host);
        leaf.ok()
            .zip(name.ok())
            .is_some_and(|(leaf, name)| rustls::client::verify_server_name(&leaf, &name).is_ok())
    }

    /// Its files, with their contents and modes. The chain is private too, since some tools put the key into it.
    pub(super) fn files(&self) -> [(&str, &str, u32); 2] {
        [(CHAIN_FILE, &self.chain_pem, 0o600), (KEY_FILE, &self.key_pem, 0o600)]
    }
}

/// Refuses a server's certificate that has expired. Other dates get a warning: a client may not need the rest of the chain, and the
/// cluster may start later.
fn check_dates(chain: &[CertificateDer<'_>], path: &Path) -> Result<(), Failure> {
    let now = SystemTime::now();
    let date = humantime::format_rfc3339_seconds;
    for (number, certificate) in (1..).zip(chain) {
        let Some(validity) = validity_s(certificate) else {
            continue;
        };
        let [start, end] = validity.map(|unix_s| UNIX_EPOCH + Duration::from_secs(unix_s));
        let problem = if end < now {
            format!("expired at {}; renew it, or check this machine's clock", date(end))
        } else if now < start {
            format!("is not valid before {}; clients refuse it until then", date(start))
        } else if end < now + SHORT_LIFETIME {
            format!("expires at {}; renew it before then", date(end))
        } else {
            continue;
        };
        let message = format!("{}: certificate {number} {problem}", path.display());
        if number == 1 && end < now {
            return Err(Failure::usage(message));
        }
        eprintln!("warning: {message}");
    }
    Ok(())
}
