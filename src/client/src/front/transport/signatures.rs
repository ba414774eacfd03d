//! Remembers the signatures of certificates that this process has verified.
//!
//! A client opens a connection to each core of a node, and is shown the same chain on each. Whether a signature is valid depends only on
//! the algorithm, the public key, the signed bytes and the signature, so that result is all that is kept. Everything else is checked for
//! each connection: the trusted authorities, the dates, the usages, the identity and the signature of the handshake.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::server::ParsedCertificate;

/// The most bytes that are kept, which is enough for the certificates of 1,000 nodes. All are forgotten when one more does not fit.
const CAPACITY_BYTES: usize = 1 << 20;

/// The algorithm of the public key, that of the signature, the public key, the signed bytes and the signature.
type Signed = [Vec<u8>; 5];

/// See the module.
#[derive(Debug)]
pub(super) struct VerifiedSignatures(Mutex<State>);

#[derive(Debug)]
struct State {
    valid: BTreeSet<Signed>,
    len_bytes: usize,
}

impl VerifiedSignatures {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(State {
            valid: BTreeSet::new(),
            len_bytes: 0,
        }))
    }

    /// Verifies a server's chain as rustls does, but computes no signature again that is known to be valid.
    pub(super) fn verify_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        roots: &RootCertStore,
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), rustls::Error> {
        let cached = Vec::from_iter(algorithms.iter().map(|&algorithm| Cached { algorithm, known: self }));
        let algorithms = Vec::from_iter(
            cached
                .iter()
                .map(|cached| cached as &dyn SignatureVerificationAlgorithm),
        );
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, &algorithms)
    }

    fn insert(&self, signed: Signed) {
        let len_bytes: usize = signed.iter().map(Vec::len).sum();
        let mut state = self.lock();
        if state.len_bytes + len_bytes > CAPACITY_BYTES {
            state.valid.clear();
            state.len_bytes = 0;
        }
        if state.valid.insert(signed) {
            state.len_bytes += len_bytes;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An algorithm that looks a signature up before it computes it.
#[derive(Debug)]
struct Cached<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    known: &'a VerifiedSignatures,
}

impl SignatureVerificationAlgorithm for Cached<'_> {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let key_id = self.public_key_alg_id();
        let signature_id = self.signature_alg_id();
        let signed = [key_id.as_ref(), signature_id.as_ref(), public_key, message, signature].map(<[u8]>::to_vec);
        let is_known = self.known.lock().valid.contains(&signed);
        if !is_known {
            self.algorithm.verify_signature(public_key, message, signature)?;
            self.known.insert(signed);
        }
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, date_time_ymd};
    use rustls::pki_types::alg_id::{ECDSA_P256, ECDSA_SHA256};

    use super::*;
    use crate::front::transport::crypto::crypto_provider;

    /// ECDSA with P-256, which counts its calls.
    #[derive(Debug, Default)]
    struct Counted(AtomicUsize);

    impl SignatureVerificationAlgorithm for Counted {
        fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
            self.0.fetch_add(1, Ordering::Relaxed);
            let mut all = crypto_provider().signature_verification_algorithms.all.iter();
            let real =
                all.find(|real| real.public_key_alg_id() == ECDSA_P256 && real.signature_alg_id() == ECDSA_SHA256);
            real.unwrap().verify_signature(key, message, signature)
        }

        fn public_key_alg_id(&self) -> AlgorithmIdentifier {
            ECDSA_P256
        }

        fn signature_alg_id(&self) -> AlgorithmIdentifier {
            ECDSA_SHA256
        }
    }

    /// A new authority, which always has the same name, and a certificate of it that expires in 2000.
    fn issue() -> (RootCertStore, CertificateDer<'static>) {
        let new_key = || KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let key = new_key();
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut roots = RootCertStore::empty();
        roots.add(authority.self_signed(&key).unwrap().into()).unwrap();
        let mut leaf = CertificateParams::default();
        leaf.not_after = date_time_ymd(2000, 1, 1);
        let leaf = leaf.signed_by(&new_key(), &Issuer::new(authority, key)).unwrap();
        (roots, leaf.into())
    }

    #[test]
    fn a_signature_is_computed_once_and_all_else_is_checked_each_time() {
        let known = VerifiedSignatures::new();
        let counted = Counted::default();
        let verify = |leaf: &CertificateDer<'_>, roots: &RootCertStore, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
            format!("{:?}", known.verify_chain(leaf, &[], roots, now, &[&counted]))
        };
        let (roots, leaf) = issue();
        for _ in 0..3 {
            assert_eq!(verify(&leaf, &roots, 1990), "Ok(())");
        }
        assert_eq!(counted.0.load(Ordering::Relaxed), 1);

        let (other_roots, other_leaf) = issue();
        let mut forged = leaf.to_vec();
        *forged.last_mut().unwrap() ^= 1;
        for _ in 0..2 {
            for (result, reason) in [
                (verify(&leaf, &roots, 2010), "Expired"),
                (verify(&leaf, &RootCertStore::empty(), 1990), "UnknownIssuer"),
                (verify(&leaf, &other_roots, 1990), "BadSignature"),
                (verify(&other_leaf, &roots, 1990), "BadSignature"),
                (verify(&forged.as_slice().into(), &roots, 1990), "BadSignature"),
            ] {
                assert!(result.contains(reason), "{result}");
            }
        }
    }

    #[test]
    fn no_more_than_the_capacity_is_kept() {
        let known = VerifiedSignatures::new();
        for byte in 0..=u8::MAX {
            let signed: Signed = std::array::from_fn(|_| vec![byte; 2_000]);
            known.insert(signed.clone());
            let state = known.lock();
            assert!(state.valid.contains(&signed));
            assert!(state.valid.iter().flatten().map(Vec::len).sum::<usize>() <= CAPACITY_BYTES);
        }
    }
}
