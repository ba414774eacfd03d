//! The meaning that libpq gives to `sslmode`, `sslrootcert`, `sslcert` and `sslkey`, as a rustls configuration.
//!
//! The server's chain is verified whenever there are root certificates, and the `verify-` modes insist that there are. Only
//! `verify-full` checks the name. Unlike in libpq, that is the default for another host.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use generation_client::secret::shown_path;
use generation_proto::text_file::without_byte_order_marks;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

pub(super) enum Roots {
    System,
    File(PathBuf),
    /// Neither `sslmode` nor `sslrootcert` is set: libpq's usual file if it exists, or else the system's if the mode needs any.
    Usual(Option<PathBuf>),
}

/// The files need not exist.
pub(super) struct TlsSettings {
    /// `None`: it depends on the server.
    pub(super) mode: Option<SslMode>,
    pub(super) roots: Option<Roots>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
}

/// Reads the files that `mode` needs. It blocks.
pub(super) fn config(settings: &TlsSettings, mode: SslMode) -> Result<ClientConfig, Error> {
    let provider = Arc::new(generation_client::crypto_provider());
    let certificates = root_certificates(settings, mode)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().flatten().cloned());
    let verifier = Verifier {
        roots: certificates.map(|certificates| (roots, certificates)),
        check_name: mode == SslMode::VerifyFull,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("invariant: ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match &settings.certificate {
        Some(path) if mode != SslMode::Disable && path.exists() => {
            let key = settings
                .key
                .as_ref()
                .ok_or_else(|| unusable("sslcert", path, "sslkey is not set"))?;
            builder
                .with_client_auth_cert(read_certificates("sslcert", path)?, read_key(key)?)
                .map_err(|error| unusable("sslcert", path, error))
        }
        _ => Ok(builder.with_no_client_auth()),
    }
}

/// `None` if the server's chain is not to be verified.
fn root_certificates(settings: &TlsSettings, mode: SslMode) -> Result<Option<Vec<CertificateDer<'static>>>, Error> {
    let required = matches!(mode, SslMode::VerifyCa | SslMode::VerifyFull);
    match &settings.roots {
        _ if mode == SslMode::Disable => Ok(None),
        Some(Roots::File(path) | Roots::Usual(Some(path))) if path.exists() => {
            read_certificates("sslrootcert", path).map(Some)
        }
        _ if !required => Ok(None),
        Some(Roots::System | Roots::Usual(_)) => Ok(Some(rustls_native_certs::load_native_certs().certs)),
        Some(Roots::File(path)) => Err(unusable(
            "sslrootcert",
            path,
            "it does not exist; name the file of the server's certificate authority, or use sslrootcert=system",
        )),
        None => Err(Error::Usage(
            "this sslmode needs sslrootcert: the file of the server's certificate authority, or `system`".to_owned(),
        )),
    }
}

fn read_certificates(name: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = std::fs::read(path).map_err(|error| unusable(name, path, error))?;
    let certificates = CertificateDer::pem_slice_iter(&without_byte_order_marks(&pem)).collect::<Result<Vec<_>, _>>();
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err(unusable(name, path, "it holds no PEM certificate")),
        // The parser's error can quote the file, which may hold the key too.
        result => result.map_err(|_| unusable(name, path, "it is not valid PEM")),
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let metadata = path.metadata().map_err(|error| unusable("sslkey", path, error))?;
    let forbidden = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    if metadata.mode() & forbidden != 0 {
        return Err(unusable(
            "sslkey",
            path,
            "others have access to it; give it mode 0600, or 0640 if root owns it",
        ));
    }
    let pem = std::fs::read(path).map_err(|error| unusable("sslkey", path, error))?;
    // The parser's error can quote the file.
    PrivateKeyDer::from_pem_slice(&without_byte_order_marks(&pem))
        .map_err(|_| unusable("sslkey", path, "it holds no unencrypted PEM key"))
}

fn unusable(name: &str, path: &Path, problem: impl Display) -> Error {
    Error::Usage(format!(
        "cannot use {} as {name}: {problem}",
        shown_path(path).display()
    ))
}

#[derive(Debug)]
struct Verifier {
    /// The trust anchors, and the certificates that they were made from.
    roots: Option<(RootCertStore, Vec<CertificateDer<'static>>)>,
    check_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some((roots, certificates)) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(end_entity)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all) {
            // `openssl req -x509` marks a self-signed certificate as an authority, which webpki refuses for a server after it has
            // checked the dates. libpq accepts it if it is itself among the roots.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) if certificates.contains(end_entity) => {
            }
            result => result?,
        }
        if self.check_name {
            verify_server_name(&parsed, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
