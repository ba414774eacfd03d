//! TLS for the HTTP and Redis listeners. It differs from QUIC's: a client certificate is optional, since a token will do, and the server may show a
//! certificate that browsers trust.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use generation_http::SelectTls;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::load::{Certificates, LoadError, certified_key, expiry, provider, provider_with_p384};

/// See the module.
#[derive(Debug)]
pub struct Https {
    node: Arc<Certificates>,
    /// The listener's section of the configuration.
    section: &'static str,
    /// The listener's own certificate and key files, and what they held.
    files: Option<(PathBuf, PathBuf)>,
    own: RwLock<Option<Arc<CertifiedKey>>>,
    /// The names of the trusted authorities. rustls borrows them for as long as the listener lives, so each distinct list is leaked. There
    /// is another only when an operator trusts an authority of another name.
    authorities: Mutex<&'static [DistinguishedName]>,
}

impl Https {
    /// Loads the certificate of the listener in `section` of the configuration. Without one, the listener shows the node's.
    pub fn load(
        section: &'static str,
        certificate: Option<&Path>,
        key: Option<&Path>,
        node: &Arc<Certificates>,
    ) -> Result<Arc<Self>, LoadError> {
        let https = Self {
            node: Arc::clone(node),
            section,
            files: certificate.map(Path::to_owned).zip(key.map(Path::to_owned)),
            own: RwLock::default(),
            authorities: Mutex::new(&[]),
        };
        https.reload()?;
        Ok(Arc::new(https))
    }

    /// Reads the files again. On an error the certificate in use stays in use.
    pub fn reload(&self) -> Result<(), LoadError> {
        if let Some((certificate, key)) = &self.files {
            let loaded = Arc::new(certified_key(certificate, key)?);
            self.node
                .set_listener_expiry(self.section, loaded.cert.iter().filter_map(expiry).min());
            *self.own.write().unwrap_or_else(PoisonError::into_inner) = Some(loaded);
        }
        Ok(())
    }

    /// The kinds of certificate in use, and when each expires, in seconds since the Unix epoch.
    pub fn expiries(&self) -> Vec<(&'static str, u64)> {
        self.node.all_expiries()
    }

    /// The TLS of a listener that offers the protocols `alpn`. Only a client that has no other group gets P-384 for the key exchange.
    pub fn selector(self: &Arc<Self>, alpn: &[&[u8]]) -> Result<SelectTls, rustls::Error> {
        let usual = self.server_config(provider(), alpn)?;
        let with_p384 = self.server_config(provider_with_p384().into(), alpn)?;
        Ok(Arc::new(move |hello| {
            let offered = hello.named_groups().unwrap_or_default();
            let own = &usual.crypto_provider().kx_groups;
            let is_usual = own.iter().any(|group| offered.contains(&group.name()));
            Arc::clone(if is_usual { &usual } else { &with_p384 })
        }))
    }

    /// TLS 1.2 and 1.3. Nothing is resumed, since that would skip the verification of the client's certificate.
    fn server_config(
        self: &Arc<Self>,
        provider: Arc<CryptoProvider>,
        alpn: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::clone(self) as _)
            .with_cert_resolver(Arc::clone(self) as _);
        // Most clients prefer AES-256.
        config.ignore_client_order = true;
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// TLS of the listener's tunnels. It is QUIC's: the node shows its own certificate, and the client must show one.
    pub fn tunnel_config(&self) -> Result<Arc<ServerConfig>, rustls::Error> {
        self.node.server_config(&[generation_proto::tunnel::ALPN]).map(Arc::new)
    }
}

impl ResolvesServerCert for Https {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.own.read().unwrap_or_else(PoisonError::into_inner).clone();
        own.or_else(|| self.node.resolve(hello))
    }
}

impl ClientCertVerifier for Https {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Without these, a browser or a client with a key store offers any certificate that it has, and the handshake fails.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        let names = self.node.authority_names();
        let mut known = self.authorities.lock().unwrap_or_else(PoisonError::into_inner);
        if !known
            .iter()
            .map(AsRef::<[u8]>::as_ref)
            .eq(names.iter().map(AsRef::<[u8]>::as_ref))
        {
            *known = names.leak();
        }
        *known
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.node.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.node.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.node.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.node.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::{Duration, SystemTime};

    use rustls::client::ResolvesClientCert;
    use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConnection};
    use rustls_pki_types::PrivateKeyDer;
    use rustls_pki_types::pem::PemObject as _;
    use x509_parser::parse_x509_certificate;

    use super::*;
    use crate::config::TlsFiles;
    use crate::tls::identity::Role;
    use crate::tls::issue::Authority;

    const DAY: Duration = Duration::from_hours(24);

    /// A client with one certificate, which it offers as key stores do: if the server names its issuer, or none.
    #[derive(Debug)]
    struct KeyStore(Arc<CertifiedKey>);

    impl ResolvesClientCert for KeyStore {
        fn resolve(&self, issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            let (_, own) = parse_x509_certificate(&self.0.cert[0]).unwrap();
            (issuers.is_empty() || issuers.contains(&own.issuer().as_raw())).then(|| Arc::clone(&self.0))
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    /// Completes a handshake with a client of `issuer`, and returns whether that has presented its certificate.
    fn presents(server: &Arc<ServerConfig>, trusted: &Authority, issuer: &Authority) -> bool {
        let leaf = issuer
            .issue(Role::Client("a".into()), &[], DAY, SystemTime::now())
            .unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(leaf.key_pem.as_bytes()).unwrap();
        let own = CertifiedKey::from_der(vec![der(&leaf.certificate_pem)], key, &provider()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(der(trusted.certificate_pem())).unwrap();
        // Like most clients, it prefers AES-256.
        let config = ClientConfig::builder_with_provider(generation_client::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(KeyStore(Arc::new(own))));
        let client = ClientConnection::new(Arc::new(config), "db1".try_into().unwrap()).unwrap();
        let mut ends: [Connection; 2] = [client.into(), ServerConnection::new(Arc::clone(server)).unwrap().into()];
        for _ in 0..4 {
            let mut bytes = Vec::new();
            while ends[0].wants_write() {
                ends[0].write_tls(&mut bytes).unwrap();
            }
            let mut unread = &bytes[..];
            while !unread.is_empty() {
                ends[1].read_tls(&mut unread).unwrap();
                ends[1].process_new_packets().unwrap();
            }
            ends.swap(0, 1);
        }
        assert!(!ends[1].is_handshaking());
        let suite = ends[1].negotiated_cipher_suite().unwrap().suite();
        assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        ends[1].peer_certificates().is_some()
    }

    #[test]
    fn a_client_is_asked_only_for_certificates_of_the_authorities_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            path
        };
        let [own, other] = ["prod", "employer"].map(|name| Authority::new(name, DAY, SystemTime::now()).unwrap());
        let issued = own
            .issue(Role::Node(1), &["db1".to_owned()], DAY, SystemTime::now())
            .unwrap();
        let files = TlsFiles {
            ca: write("ca.pem", own.certificate_pem()),
            certificate: write("node.pem", &issued.certificate_pem),
            key: write("node.key", &issued.key_pem),
        };
        let node = Certificates::load(files).unwrap();
        let server = Https::load("http", None, None, &node)
            .unwrap()
            .server_config(provider(), &[])
            .unwrap();
        assert!(presents(&server, &own, &own) && !presents(&server, &own, &other));

        write("ca.pem", &[own.certificate_pem(), other.certificate_pem()].concat());
        node.reload().unwrap();
        assert!(presents(&server, &own, &other));
    }
}
