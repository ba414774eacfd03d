//! TLS of a connection to a node: who the node must be.
//!
//! A node is known by the URI in its certificate, `generation://CLUSTER/node/ID`, under the cluster's authority; not by its
//! address, which changes and is shared behind a load balancer. The chain is verified as rustls does it (`WebPkiServerVerifier`
//! without the host name); the signature of the handshake as always.

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use webpki::EndEntityCert;

use super::crypto::crypto_provider;
use super::signatures::VerifiedSignatures;
use crate::core::error::ConnectError;
use crate::front::config::{CA, CERTIFICATE, ClientConfig, Credential, KEY};

/// What a client shows and whom it trusts.
pub(crate) struct Identity {
    cluster: Arc<str>,
    /// The authority, the certificate and the key.
    sources: [Credential; 3],
    current: Mutex<Arc<Loaded>>,
    provider: Arc<CryptoProvider>,
}

/// The signatures in the chains that nodes have shown to any client of this process.
static VERIFIED: VerifiedSignatures = VerifiedSignatures::new();

struct Loaded {
    roots: Arc<RootCertStore>,
    key: PrivateKeyDer<'static>,
    /// The chain with its parsed key, which all connections share.
    certified: Arc<CertifiedKey>,
}

impl Loaded {
    /// Parsing a key computes its public key, so the pair of `old` is used again if it has not changed.
    fn read(
        [ca, certificate, key]: &[Credential; 3],
        provider: &CryptoProvider,
        old: Option<&Self>,
    ) -> Result<Self, ConnectError> {
        let mut roots = RootCertStore::empty();
        for root in ca.certificates(CA)? {
            roots
                .add(root)
                .map_err(|error| ConnectError::Config(format!("{CA} is invalid: {error}")))?;
        }
        let chain = certificate.certificates(CERTIFICATE)?;
        let key = key.key(KEY)?;
        let certified = match old.filter(|old| old.certified.cert == chain && old.key == key) {
            Some(old) => Arc::clone(&old.certified),
            // This fails if one of the two files has been replaced before the other.
            None => Arc::new(
                CertifiedKey::from_der(chain, key.clone_key(), provider).map_err(|error| {
                    ConnectError::Config(format!("the client's certificate and key cannot be used: {error}"))
                })?,
            ),
        };
        Ok(Self {
            roots: Arc::new(roots),
            key,
            certified,
        })
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Reads the credentials.
    pub(crate) fn load(
        cluster: &str,
        ca: &Credential,
        certificate: Option<&Credential>,
        key: Option<&Credential>,
    ) -> Result<Self, ConnectError> {
        let (Some(certificate), Some(key)) = (certificate, key) else {
            return Err(ConnectError::Config(
                "a client needs a certificate and its key: create them with `generation certs client` and \
                 set `certificate` and `key`"
                    .to_owned(),
            ));
        };
        let sources = [ca, certificate, key].map(Credential::clone);
        let provider = Arc::new(crypto_provider());
        Ok(Self {
            cluster: cluster.into(),
            current: Mutex::new(Arc::new(Loaded::read(&sources, &provider, None)?)),
            sources,
            provider,
        })
    }

    /// Whether any credential comes from a file, and so can change.
    pub(crate) fn has_files(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, Credential::File(_)))
    }

    /// Reads the credentials again, and returns whether the certificate has changed. On an error those in use stay in use.
    pub(crate) fn reload(&self) -> Result<bool, ConnectError> {
        let old = self.current();
        let new = Loaded::read(&self.sources, &self.provider, Some(&old))?;
        let is_renewed = new.certified.cert != old.certified.cert;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        Ok(is_renewed)
    }

    fn current(&self) -> Arc<Loaded> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Fills `bytes` with random ones.
    pub(crate) fn random(&self, bytes: &mut [u8]) -> Result<(), ConnectError> {
        self.provider
            .secure_random
            .fill(bytes)
            .map_err(|_| ConnectError::Config("the system's random number generator failed".to_owned()))
    }

    /// The TLS configuration of one connection, to `node` if its id is known. Why a node was refused is left in `refused`.
    pub(crate) fn tls(&self, node: Option<u64>, refused: Refused) -> Result<rustls::ClientConfig, ConnectError> {
        let current = self.current();
        let verifier = NodeVerifier {
            cluster: self.cluster.clone(),
            node,
            roots: current.roots.clone(),
            provider: self.provider.clone(),
            refused,
        };
        let mut tls = rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| ConnectError::Config(format!("TLS 1.3 cannot be used: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&current.certified))));
        tls.alpn_protocols = vec![generation_proto::ALPN_CLIENT.to_vec()];
        // A resumed handshake shows no certificate, and the certificate is what a node is known by.
        tls.resumption = Resumption::disabled();
        Ok(tls)
    }
}

impl ClientConfig {
    /// The client's TLS configuration, for programs that run their own QUIC event loop. It accepts only nodes of the cluster. The
    /// second value receives the reason when a node's certificate is rejected.
    ///
    /// # Errors
    /// [`ConnectError::Config`] if a file that the configuration names is missing or invalid.
    pub fn tls(&self) -> Result<(rustls::ClientConfig, Refused), ConnectError> {
        let [ca, certificate, key] =
            [&self.ca, &self.certificate, &self.key].map(|path| Credential::from(path.as_path()));
        let refused = Refused::default();
        let tls = Identity::load(&self.cluster, &ca, Some(&certificate), Some(&key))?.tls(None, refused.clone())?;
        Ok((tls, refused))
    }
}

/// Holds the reason why the verifier rejected a certificate, since TLS itself reports only an alert number.
pub type Refused = Arc<Mutex<Option<String>>>;

#[derive(Debug)]
struct NodeVerifier {
    cluster: Arc<str>,
    node: Option<u64>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    refused: Refused,
}

impl NodeVerifier {
    fn refuse(&self, reason: String) {
        if let Ok(mut refused) = self.refused.lock() {
            *refused = Some(reason);
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        VERIFIED
            .verify_chain(end_entity, intermediates, &self.roots, now, algorithms)
            .inspect_err(|error| self.refuse(explain_chain(error)))?;
        check_identity(end_entity, &self.cluster, self.node).map_err(|reason| {
            self.refuse(reason);
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
        })?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Whether a certificate, already verified, is that of `node` (of any node, where it is not known) in `cluster`.
fn check_identity(der: &CertificateDer<'_>, cluster: &str, node: Option<u64>) -> Result<(), String> {
    let certificate = EndEntityCert::try_from(der).ok().filter(has_readable_names);
    let certificate = certificate.ok_or("it cannot be read as an X.509 certificate")?;
    let mut uris = certificate
        .valid_uri_names()
        .filter_map(|uri| uri.strip_prefix("generation://"));
    let (Some(identity), None) = (uris.next(), uris.next()) else {
        return Err(
            "it must name exactly one generation:// identity: create it with `generation certs node`".to_owned(),
        );
    };
    let Some((found, role)) = identity.split_once('/') else {
        return Err(format!("its identity generation://{identity} names no role"));
    };
    if found != cluster {
        return Err(format!(
            "it belongs to cluster `{found}`, not `{cluster}`: check `seeds` and `cluster`"
        ));
    }
    let id = role.strip_prefix("node/").and_then(|id| id.parse::<u64>().ok());
    match (id, node) {
        (None, _) => Err(format!("its role is `{role}`, not node")),
        (Some(found), Some(expected)) if found != expected => Err(format!(
            "it belongs to node {found}, but node {expected} was expected at this address"
        )),
        (Some(_), _) => Ok(()),
    }
}

/// Whether all subject alternative names can be parsed. webpki's list of URIs ends silently at a malformed name, which could hide a second
/// identity. Its search for an address reports that name, so this searches for one that no host has.
fn has_readable_names(certificate: &EndEntityCert<'_>) -> bool {
    let search = certificate.verify_is_valid_for_subject_name(&ServerName::from(Ipv4Addr::UNSPECIFIED));
    matches!(search, Ok(()) | Err(webpki::Error::CertNotValidForName(_)))
}

/// What a chain's refusal means to someone who has to mend it.
fn explain_chain(error: &rustls::Error) -> String {
    use CertificateError as C;
    match error {
        rustls::Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => {
            "it was not signed by the authority in `ca`: use the `ca` of this cluster".to_owned()
        }
        rustls::Error::InvalidCertificate(C::Expired | C::ExpiredContext { .. }) => {
            "it has expired: renew it with `generation certs node` (or the clock of this machine is wrong)".to_owned()
        }
        rustls::Error::InvalidCertificate(C::NotValidYet | C::NotValidYetContext { .. }) => {
            "it is not valid yet: compare the clocks of this machine and the node's".to_owned()
        }
        rustls::Error::InvalidCertificate(C::InvalidPurpose | C::InvalidPurposeContext { .. }) => {
            "it is not a server certificate: create one with `generation certs node`".to_owned()
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, KeyPair, SanType};

    use super::*;

    fn check(uris: &[&str], node: Option<u64>) -> Result<(), String> {
        let mut params = CertificateParams::default();
        params.subject_alt_names = uris.iter().map(|&uri| SanType::URI(uri.try_into().unwrap())).collect();
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        check_identity(certificate.der(), "prod", node)
    }

    #[test]
    fn a_key_is_parsed_once_and_replaced_only_together_with_its_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["client.pem", "client.key"].map(|name| directory.path().join(name));
        let [first, second] = [(); 2].map(|()| {
            let key = KeyPair::generate().unwrap();
            [
                CertificateParams::default().self_signed(&key).unwrap().pem(),
                key.serialize_pem(),
            ]
        });
        let write = |certificate: &str, key: &str| {
            std::fs::write(&files[0], certificate).unwrap();
            std::fs::write(&files[1], key).unwrap();
        };
        let [certificate, key] = files.clone().map(Credential::File);
        let load = || Identity::load("prod", &certificate, Some(&certificate), Some(&key));
        let shown = |identity: &Identity| {
            let tls = identity.tls(None, Refused::default()).unwrap();
            tls.client_auth_cert_resolver.resolve(&[], &[]).unwrap()
        };
        write(&first[0], &first[1]);
        let identity = load().unwrap();
        let parsed = shown(&identity);
        assert!(!identity.reload().unwrap());
        assert!(Arc::ptr_eq(&parsed, &shown(&identity)));

        write(&second[0], &first[1]);
        for error in [identity.reload().unwrap_err(), load().unwrap_err()] {
            assert!(
                error.to_string().contains("certificate and key cannot be used"),
                "{error}"
            );
        }
        assert!(Arc::ptr_eq(&parsed, &shown(&identity)));
        write(&second[0], &second[1]);
        assert!(identity.reload().unwrap());
        assert_ne!(parsed.cert, shown(&identity).cert);
    }

    #[test]
    fn a_node_is_known_by_its_uri() {
        assert_eq!(check(&["generation://prod/node/3"], None), Ok(()));
        assert_eq!(
            check(&["generation://prod/node/3", "https://example.org"], Some(3)),
            Ok(())
        );
        for (uris, reason) in [
            (&["generation://prod/node/4"][..], "node 4, but node 3"),
            (&["generation://test/node/3"], "cluster `test`, not `prod`"),
            (&["generation://prod/client/3"], "`, not node"),
            (&["generation://prod/admin/root"], "`, not node"),
            (&["generation://prod"], "no role"),
            (&["generation://prod/node/3", "generation://prod/node/4"], "exactly one"),
            (&["https://prod/node/3"], "exactly one"),
            (&[], "exactly one"),
        ] {
            let refused = check(uris, Some(3)).unwrap_err();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn a_malformed_name_hides_no_second_identity() {
        const SUBJECT_ALTERNATIVE_NAME: &[u64] = &[2, 5, 29, 17];
        let element = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
        let names = [
            element(0x86, b"generation://prod/node/3"),
            element(0x8f, b"no kind of name has this tag"),
            element(0x86, b"generation://prod/node/4"),
        ];
        let mut params = CertificateParams::default();
        let names = element(0x30, &names.concat());
        params.custom_extensions = vec![CustomExtension::from_oid_content(SUBJECT_ALTERNATIVE_NAME, names)];
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let refused = check_identity(certificate.der(), "prod", Some(3)).unwrap_err();
        assert!(refused.contains("cannot be read"), "{refused}");
    }
}
