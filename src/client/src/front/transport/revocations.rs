//! The serial numbers that the newest known access policy revokes. The client uses no node or relay with such a certificate.
//!
//! Each connection learns its node's version of the policy, and asks for the serial numbers if that [is new](Revocations::is_new). They are
//! kept in memory only, and a newer policy replaces them, so a reinstatement takes effect too.
//!
//! | the policy comes from | its serial numbers |
//! |---|---|
//! | the controller | replace the known ones if its version is the highest so far |
//! | a file that has changed at its node | replace them, unless the controller has a policy |
//! | the file of a node that is new to the client | are added, because the versions of files have no order |

use std::collections::{BTreeMap, BTreeSet};

use generation_proto::access::{FIRST_FILE_VERSION, RevokedSerials};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use webpki::EndEntityCert;

use crate::core::error::ConnectError;

/// Why a node or a relay is not used.
pub(crate) const REVOKED: &str =
    "the node's certificate is revoked: give it a new one with `generation certs renew --new-key`";

/// A certificate's serial number, as [`RevokedSerials`] spells it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Serial(String);

impl Serial {
    /// The serial number of the first certificate of a chain that TLS has verified.
    pub(crate) fn of(chain: &[CertificateDer<'_>]) -> Self {
        let leaf = chain.first().and_then(|der| EndEntityCert::try_from(der).ok());
        leaf.map_or_default(|leaf| Self::from_bytes(leaf.serial()))
    }

    /// Spells an unsigned big-endian number in hexadecimal digits, without leading zeros.
    fn from_bytes(bytes: &[u8]) -> Self {
        let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
        let significant = nibbles.skip_while(|nibble| *nibble == 0);
        let digits: String = significant
            .filter_map(|nibble| char::from_digit(nibble.into(), 16))
            .collect();
        Self(if digits.is_empty() { "0".to_owned() } else { digits })
    }
}

#[derive(Debug, Default)]
struct State {
    serials: BTreeSet<String>,
    /// The highest version of the controller's policy so far; 0 if there was none.
    newest: u64,
    /// By node: the version of its policy file that was taken last.
    files: BTreeMap<u64, u64>,
    /// By node: the certificate that it showed last.
    certificates: BTreeMap<u64, Serial>,
}

impl State {
    fn is_new(&self, node: u64, version: u64) -> bool {
        if version < FIRST_FILE_VERSION {
            version > self.newest
        } else {
            self.newest == 0 && self.files.get(&node) != Some(&version)
        }
    }

    fn revokes(&self, serial: &Serial) -> bool {
        self.serials.contains(&serial.0)
    }
}

/// See the module. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Revocations(watch::Sender<State>);

impl Revocations {
    /// Whether a node's version of the policy may have other serial numbers than the known ones, and would count.
    pub(crate) fn is_new(&self, node: u64, version: u64) -> bool {
        self.0.borrow().is_new(node, version)
    }

    /// Takes the serial numbers from a node that has shown `certificate`. A revoked node cannot reinstate itself.
    pub(crate) fn update(&self, node: u64, certificate: &Serial, revoked: &RevokedSerials<'_>) {
        self.0.send_if_modified(|state| {
            if state.revokes(certificate) || !state.is_new(node, revoked.version) {
                return false;
            }
            if revoked.version < FIRST_FILE_VERSION {
                state.newest = revoked.version;
                state.serials.clear();
            } else if state.files.insert(node, revoked.version).is_some() {
                state.serials.clear();
            }
            state.serials.extend(revoked.serials.iter().copied().map(str::to_owned));
            true
        });
    }

    /// Lets the next policy count whatever its version, because the cluster was initialised again or recovered.
    pub(crate) fn forget_version(&self) {
        self.0.send_modify(|state| state.newest = 0);
    }

    /// Forgets the nodes that have left the cluster.
    pub(crate) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        self.0.send_if_modified(|state| {
            state.files.retain(|node, _| is_member(*node));
            state.certificates.retain(|node, _| is_member(*node));
            false
        });
    }

    /// Records the certificate that a node has shown.
    pub(crate) fn note_certificate(&self, node: u64, certificate: &Serial) {
        self.0.send_if_modified(|state| {
            state.certificates.insert(node, certificate.clone());
            false
        });
    }

    /// Fails if the certificate of `peer` is revoked. The error is transient, so requests wait for the shard's next leader.
    pub(crate) fn check(&self, peer: &str, certificate: &Serial) -> Result<(), ConnectError> {
        if self.0.borrow().revokes(certificate) {
            return Err(ConnectError::Handshake {
                peer: peer.to_owned(),
                reason: REVOKED.to_owned(),
            });
        }
        Ok(())
    }

    /// Completes when a certificate is revoked.
    pub(crate) async fn revoked(&self, certificate: &Serial) {
        // The channel stays open, because `self` is a sender.
        drop(self.0.subscribe().wait_for(|state| state.revokes(certificate)).await);
    }

    /// The nodes whose last certificate is revoked, in ascending order.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        let state = self.0.borrow();
        let revoked = state.certificates.iter().filter(|(_, serial)| state.revokes(serial));
        revoked.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    /// Offers a policy from a node whose serial number is its id, and returns the serial numbers that are revoked afterwards.
    fn offer(known: &Revocations, node: u64, version: u64, serials: &str) -> String {
        let serials = serials.split_whitespace().collect();
        known.update(node, &Serial(node.to_string()), &RevokedSerials { version, serials });
        Vec::from_iter(known.0.borrow().serials.iter().cloned()).join(" ")
    }

    #[test]
    fn the_highest_version_of_the_controller_counts_unless_a_revoked_node_offers_it() {
        let known = Revocations::default();
        assert!(!known.is_new(1, 0));
        assert_eq!(offer(&known, 1, 2, "3"), "3");
        assert_eq!(offer(&known, 2, 1, ""), "3");
        assert_eq!(offer(&known, 2, FIRST_FILE_VERSION, "1"), "3");
        assert_eq!(offer(&known, 3, 9, "1 2"), "3");
        assert_eq!(offer(&known, 2, 3, "4"), "4");
        known.forget_version();
        assert_eq!(offer(&known, 2, 1, ""), "");
    }

    #[test]
    fn a_file_reinstates_a_certificate_only_by_a_change_at_its_node() {
        let known = Revocations::default();
        let [plain, revoking] = [FIRST_FILE_VERSION + 7, FIRST_FILE_VERSION + 2];
        assert_eq!(offer(&known, 1, revoking, "3"), "3");
        assert_eq!(offer(&known, 2, plain, ""), "3");
        assert_eq!(offer(&known, 2, plain, ""), "3");
        assert_eq!(offer(&known, 1, plain, ""), "");
        assert_eq!(offer(&known, 2, revoking, "3"), "3");
        assert_eq!(offer(&known, 1, 1, "4"), "4");
    }

    #[test]
    fn a_serial_number_is_spelled_as_in_a_policy() {
        for (bytes, text) in [
            (vec![0x0a, 0x0b], "a0b"),
            (vec![0xf0, 0], "f000"),
            (vec![0], "0"),
            (vec![0x7f; 20], &"7f".repeat(20)),
        ] {
            let mut params = CertificateParams::default();
            params.serial_number = Some(bytes.into());
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(Serial::of(std::slice::from_ref(certificate.der())).0, text);
        }
    }
}
