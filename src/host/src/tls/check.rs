//! What the node asks about a certificate after the handshake: its serial number, its end, and whether it is still trusted.

use generation_access::Serial;
use generation_env::types::access::{CertificateCheck, CertificateFacts};
use rustls::server::danger::ClientCertVerifier as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::load::Certificates;

/// The serial number and the end of one certificate.
pub fn facts(der: &[u8]) -> Option<CertificateFacts> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    // It is valid throughout its last second.
    let end_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0) + 1;
    Some(CertificateFacts {
        serial: Serial::of(certificate.raw_serial()),
        expires_ms: end_s.saturating_mul(1000),
    })
}

/// The first and the last second in which a certificate is valid, in Unix time.
pub fn validity_s(der: &[u8]) -> Option<[u64; 2]> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let validity = certificate.validity();
    Some([validity.not_before, validity.not_after].map(|time| u64::try_from(time.timestamp()).unwrap_or(0)))
}

impl CertificateCheck for Certificates {
    fn inspect(&self, chain: &[CertificateDer<'_>]) -> Result<CertificateFacts, String> {
        let mut leaf = chain
            .first()
            .and_then(|leaf| facts(leaf))
            .ok_or("unusable certificate")?;
        let now_ms = UnixTime::now().as_secs() * 1000;
        let mut has_expired = false;
        for other in chain[1..].iter().filter_map(|other| facts(other)) {
            if other.expires_ms > now_ms {
                leaf.expires_ms = leaf.expires_ms.min(other.expires_ms);
            } else {
                has_expired = true;
            }
        }
        // An expired intermediate matters only if the path needs it.
        if has_expired {
            self.verify(chain)?;
        }
        Ok(leaf)
    }

    fn removals(&self) -> u64 {
        self.removed_authorities()
    }

    fn renewals(&self) -> u64 {
        self.renewed()
    }

    fn serial(&self) -> Option<Serial> {
        Some(facts(&self.leaf()?)?.serial)
    }

    fn expiries(&self) -> Vec<(&'static str, u64)> {
        self.all_expiries()
    }

    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let (leaf, intermediates) = chain.split_first().ok_or("no certificate was presented")?;
        let verified = self.verify_client_cert(leaf, intermediates, UnixTime::now());
        verified
            .map(drop)
            .map_err(|error| format!("the certificate is no longer trusted: {error}"))
    }
}
