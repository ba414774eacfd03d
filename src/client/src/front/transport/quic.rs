//! The client's endpoints and QUIC settings, and the meaning of a failed handshake.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::close_code;
use quinn::congestion::CubicConfig;
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, MtuDiscoveryConfig, TokioRuntime, TransportConfig, VarInt};

use super::idle::{IDLE_TIMEOUT, KEEP_ALIVE};
use super::socket::{self, MAX_UDP_PAYLOAD, SocketCounters};
use super::streams::describe;
use crate::core::error::ConnectError;

/// The name in TLS's server name indication. Nodes are known by their certificates' URI, so it carries no meaning.
pub(crate) const SERVER_NAME: &str = "generation";
/// What a node may send ahead on one stream, in bytes: the largest page or value should not need many round trips.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// What a node may send ahead on a connection, in bytes; bounds what a slow caller makes this process hold.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// What is kept for retransmission on a connection, in bytes.
const SEND_WINDOW_BYTES: u64 = 16 << 20;
/// Round-trip time assumed before one is measured: a lost first packet is sent again after three of them.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Initial congestion window in packets (RFC 9002, section 7.2).
const INITIAL_WINDOW_PACKETS: u64 = 10;

/// Opens an endpoint on a new socket, which the current runtime drives.
pub(crate) fn bind(is_ipv6: bool, counters: Arc<SocketCounters>) -> std::io::Result<Endpoint> {
    endpoint_on(socket::open(is_ipv6, counters)?)
}

pub(super) fn endpoint_on(socket: Arc<dyn AsyncUdpSocket>) -> std::io::Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config
        .max_udp_payload_size(MAX_UDP_PAYLOAD)
        .expect("invariant: QUIC allows payloads from 1,200 bytes");
    Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))
}

pub(crate) fn transport(loopback: bool) -> TransportConfig {
    let mut probing = MtuDiscoveryConfig::default();
    let mut transport = TransportConfig::default();
    let mut congestion = CubicConfig::default();
    if loopback {
        // There is no path to probe, and probes are padding, which is slow to read. Discovery stays on for its other half: an
        // address of this machine may be forwarded to one that carries less, and that shows as a black hole.
        congestion.initial_window(INITIAL_WINDOW_PACKETS * u64::from(MAX_UDP_PAYLOAD));
        transport.initial_mtu(MAX_UDP_PAYLOAD);
        probing.upper_bound(MAX_UDP_PAYLOAD);
    } else {
        probing.upper_bound(super::mtu::probed_udp_payload());
    }
    super::acknowledgements::configure(&mut transport, congestion);
    transport
        .mtu_discovery_config(Some(probing))
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(
            IDLE_TIMEOUT.try_into().expect("invariant: 10 s fit a QUIC time-out"),
        ));
    transport
}

/// The settings of a connection in a tunnel. Its datagrams have QUIC's least size, which fits the path behind any relay.
pub(crate) fn transport_in_tunnel() -> TransportConfig {
    let mut transport = transport(false);
    transport.mtu_discovery_config(None);
    transport
}

/// What went wrong while connecting, as the one who has to mend it needs to hear it. TLS alerts: RFC 8446 section 6.2, carried
/// as QUIC error 0x100 + alert (RFC 9001 section 4.8).
pub(crate) fn explain(peer: &str, error: &quinn::ConnectionError) -> ConnectError {
    use quinn::ConnectionError as E;
    let peer = peer.to_owned();
    match error {
        E::VersionMismatch => ConnectError::Version {
            peer,
            reason: "no common version of QUIC".to_owned(),
        },
        E::TimedOut => ConnectError::NoAnswer {
            peer,
            after: IDLE_TIMEOUT,
        },
        E::ApplicationClosed(close) if is_code(close, close_code::UNAUTHORIZED) => ConnectError::ClientCertificate {
            peer,
            reason: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        E::ApplicationClosed(close) if is_code(close, close_code::VERSION) => ConnectError::Version {
            peer,
            reason: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        E::ConnectionClosed(close) => {
            let code = u64::from(close.error_code);
            let Some(alert) = code.checked_sub(0x100).filter(|alert| *alert <= 0xff) else {
                return ConnectError::Handshake {
                    peer,
                    reason: describe(error),
                };
            };
            if alert == 120 {
                return ConnectError::Version {
                    peer,
                    reason: "it supports none of this client's application protocols".to_owned(),
                };
            }
            match client_certificate_alert(alert) {
                Some(reason) => ConnectError::ClientCertificate {
                    peer,
                    reason: reason.to_owned(),
                },
                None => ConnectError::Handshake {
                    peer,
                    reason: format!("TLS alert {alert}: {close}"),
                },
            }
        }
        E::TransportError(local) if u64::from(local.code) == 0x178 => ConnectError::Version {
            peer,
            reason: "no common application protocol".to_owned(),
        },
        other => ConnectError::Handshake {
            peer,
            reason: describe(other),
        },
    }
}

fn is_code(close: &quinn::ApplicationClose, code: u32) -> bool {
    close.error_code == VarInt::from_u32(code)
}

pub(super) fn client_certificate_alert(alert: u64) -> Option<&'static str> {
    Some(match alert {
        42 => "it is not acceptable: create one with `generation certs client` for this cluster",
        43 => "its type is not supported by the node: create one with `generation certs client`",
        44 => "it was revoked",
        45 => "it has expired: renew it with `generation certs client`",
        46 => "the node cannot accept it: create one with `generation certs client` for this cluster",
        // Decrypt error is what a signature by another authority of the same name comes out as; that certificate and key belong
        // together has been checked before.
        48 | 51 => {
            "it was not signed by the cluster's authority: create one with `generation certs client` and that CA"
        }
        49 => "the node denies it access: check its name and the cluster's access policy",
        116 => "none was presented: set `certificate` and `key`",
        _ => return None,
    })
}
