//! The one place that chooses a provider of cryptography for rustls, for the client and for the server's crates.

use rustls::crypto::CryptoProvider;

/// The provider. `docs/design/dependencies.md` says why it is ring by default. This is internal: its type changes with rustls.
#[doc(hidden)]
#[allow(
    deprecated,
    reason = "rustls deprecates it for its lack of post-quantum key exchange"
)]
pub fn crypto_provider() -> CryptoProvider {
    #[cfg(feature = "tokio-aws-lc-rs")]
    use rustls::crypto::aws_lc_rs::default_provider;
    #[cfg(not(feature = "tokio-aws-lc-rs"))]
    use rustls::crypto::ring::default_provider;

    default_provider()
}
