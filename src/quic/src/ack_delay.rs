//! Lets a client hold its acknowledgement of a reply until its next request.
//!
//! A packet with nothing but an acknowledgement costs the client a send and the node a wake-up. QUIC's default delay of 25 ms is shorter
//! than the pauses of a lightly used connection, so the node asks for [`CLIENT_ACK_DELAY`] in an `ACK_FREQUENCY` frame.
//!
//! quinn-proto asks for no more than 25 ms, unless the other side's transport parameter `min_ack_delay` is longer. So this module wraps
//! the TLS session, and raises that parameter and `max_ack_delay` as quinn-proto reads them. The extension lets a sender ask for any
//! delay from the receiver's minimum up, so clients need no change.
//!
//! # Invariants
//! - The parameters that the node sends are unchanged, so it still acknowledges a client's packets within 25 ms, and the client's timeouts
//!   are unaffected.
//! - The parameters of a client that does not know the extension are unchanged.
//!
//! QUIC's probe timeout includes the peer's delay, so the node would retransmit a lost packet later. [`crate::ack_requests`] prevents that.
//! [`crate::min_rtt`] keeps the delay out of the estimate of the round trip.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use quinn_proto::coding::Codec as _;
use quinn_proto::crypto::{
    ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig, Session, UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectionId, Side, TransportError, VarInt};

/// The longest time for which a client holds an acknowledgement.
const CLIENT_ACK_DELAY: Duration = Duration::from_millis(400);

/// Id of the transport parameter `max_ack_delay`, whose value is in milliseconds.
const MAX_ACK_DELAY: VarInt = VarInt::from_u32(0x0b);
/// Id of the transport parameter `min_ack_delay`, whose value is in microseconds.
const MIN_ACK_DELAY: VarInt = VarInt::from_u32(0xff04_de1b);

/// The TLS configuration of a server whose clients delay their acknowledgements.
pub(crate) struct DelayingServer(pub(crate) Arc<dyn ServerConfig>);

impl ServerConfig for DelayingServer {
    fn initial_keys(&self, version: u32, dst_cid: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.0.initial_keys(version, dst_cid)
    }

    fn retry_tag(&self, version: u32, orig_dst_cid: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, orig_dst_cid, packet)
    }

    fn start_session(self: Arc<Self>, version: u32, params: &TransportParameters) -> Box<dyn Session> {
        Box::new(DelayingSession(Arc::clone(&self.0).start_session(version, params)))
    }
}

/// A client's parameters with both delays raised. `None` if it does not know the extension.
fn with_raised_delays(params: &TransportParameters) -> Option<TransportParameters> {
    let mut original = Vec::new();
    params.write(&mut original);
    let mut raised = Vec::new();
    let mut has_extension = false;
    let mut rest = &original[..];
    while !rest.is_empty() {
        let start = rest;
        let id = VarInt::decode(&mut rest).ok()?;
        let len = VarInt::decode(&mut rest).ok()?.into_inner();
        rest = rest.get(usize::try_from(len).ok()?..)?;
        has_extension |= id == MIN_ACK_DELAY;
        if id != MAX_ACK_DELAY && id != MIN_ACK_DELAY {
            raised.extend_from_slice(&start[..start.len() - rest.len()]);
        }
    }
    write_parameter(MAX_ACK_DELAY, CLIENT_ACK_DELAY.as_millis() as u32, &mut raised);
    write_parameter(MIN_ACK_DELAY, CLIENT_ACK_DELAY.as_micros() as u32, &mut raised);
    let raised = TransportParameters::read(Side::Server, &mut &raised[..]);
    raised.ok().filter(|_| has_extension)
}

fn write_parameter(id: VarInt, value: u32, out: &mut Vec<u8>) {
    let mut encoded = Vec::new();
    VarInt::from_u32(value).encode(&mut encoded);
    id.encode(out);
    VarInt::from_u32(encoded.len() as u32).encode(out);
    out.append(&mut encoded);
}

/// A TLS session that differs from the one inside only in the client's transport parameters.
struct DelayingSession(Box<dyn Session>);

impl Session for DelayingSession {
    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        let params = self.0.transport_parameters()?;
        Ok(params.map(|params| with_raised_delays(&params).unwrap_or(params)))
    }

    fn initial_keys(&self, dst_cid: &ConnectionId, side: Side) -> Keys {
        self.0.initial_keys(dst_cid, side)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.0.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.0.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.0.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.0.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    fn read_handshake(&mut self, buf: &[u8]) -> Result<bool, TransportError> {
        self.0.read_handshake(buf)
    }

    fn write_handshake(&mut self, buf: &mut Vec<u8>) -> Option<Keys> {
        self.0.write_handshake(buf)
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.0.next_1rtt_keys()
    }

    fn is_valid_retry(&self, orig_dst_cid: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.0.is_valid_retry(orig_dst_cid, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.0.export_keying_material(output, label, context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INITIAL_MAX_DATA: VarInt = VarInt::from_u32(0x04);

    fn parameters(values: &[(VarInt, u32)]) -> TransportParameters {
        let mut bytes = Vec::new();
        for &(id, value) in values {
            write_parameter(id, value, &mut bytes);
        }
        TransportParameters::read(Side::Server, &mut &bytes[..]).unwrap()
    }

    #[test]
    fn only_the_delays_change_and_only_for_a_client_with_the_extension() {
        let other = (INITIAL_MAX_DATA, 70_000);
        assert_eq!(
            with_raised_delays(&parameters(&[(MAX_ACK_DELAY, 10), other, (MIN_ACK_DELAY, 1_000)])),
            Some(parameters(&[other, (MAX_ACK_DELAY, 400), (MIN_ACK_DELAY, 400_000)]))
        );
        assert_eq!(with_raised_delays(&parameters(&[(MAX_ACK_DELAY, 10), other])), None);
    }
}
