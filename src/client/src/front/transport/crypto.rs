//! The one place that chooses a provider of cryptography for rustls, for the client and for the server's crates.

use rustls::NamedGroup;
use rustls::crypto::CryptoProvider;

/// The provider. `docs/design/dependencies.md` says why it is ring by default. This is internal: its type changes with rustls.
#[doc(hidden)]
#[cfg_attr(
    not(feature = "internal"),
    allow(unreachable_pub, reason = "the feature `internal` exports it")
)]
#[allow(
    deprecated,
    reason = "rustls deprecates it for its lack of post-quantum key exchange"
)]
pub fn crypto_provider() -> CryptoProvider {
    #[cfg(feature = "tokio-aws-lc-rs")]
    use rustls::crypto::aws_lc_rs::default_provider;
    #[cfg(not(feature = "tokio-aws-lc-rs"))]
    use rustls::crypto::ring::default_provider;

    let mut provider = default_provider();
    // A client sends a key share for its first group. rustls puts P-384 first, which nodes decline because it is slow.
    provider
        .kx_groups
        .sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    provider
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p384_is_the_last_choice_for_the_key_exchange() {
        let groups: Vec<_> = crypto_provider().kx_groups.iter().map(|group| group.name()).collect();
        let expected = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        assert!(groups.ends_with(&expected), "{groups:?}");
    }
}
