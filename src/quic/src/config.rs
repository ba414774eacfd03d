//! What a driver is told at its birth: identity, secrets, limits; and how they become quinn-proto's configuration.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use quinn_proto::congestion::CubicConfig;
use quinn_proto::{
    AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig, TimeSource, TransportConfig,
    ValidationTokenConfig, VarInt,
};
use rand::rngs::StdRng;

use crate::ack_delay::DelayingServer;
use crate::cid::CoreCids;
use crate::congestion::{FlightSignals, LimitedCubicFactory, UNACKNOWLEDGED_PACKETS};
use crate::tls::ServerCrypto;

/// Smallest UDP payload every path carries (RFC 9000, section 14).
const MIN_MTU: u16 = 1200;
/// Largest payload of one UDP datagram over IPv4, and so of one GSO batch.
pub(crate) const MAX_GSO_BATCH_BYTES: usize = 65_507;
/// Least time between two stateless resets. quinn-proto's 20 ms would have a thousand connections wait for twenty seconds after a restart;
/// none at all would let a service that answers whatever it is sent go round with this one for ever.
const RESET_INTERVAL: Duration = Duration::from_millis(1);
/// Initial congestion window in packets (RFC 9002, section 7.2).
const INITIAL_WINDOW_PACKETS: u64 = 10;

/// Received bytes not yet read on one stream of a [wide](crate::Driver::connect_wide) connection: 900 Mbit/s at a round trip of 300 ms.
pub const WIDE_STREAM_WINDOW_BYTES: u32 = 32 << 20;
/// Both windows of a [widened](crate::Driver::widen) connection. One stream cannot use them up.
pub(crate) const WIDE_WINDOW_BYTES: u32 = 2 * WIDE_STREAM_WINDOW_BYTES;

/// Unreliable datagrams that a wide connection holds in each direction. Received ones wait no longer than a turn.
const DATAGRAM_BYTES: usize = 64 << 10;

/// Which of a driver's transport configurations a connection gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Profile {
    /// The other side is on this machine.
    pub(crate) loopback: bool,
    /// See [`crate::Driver::connect_wide`].
    pub(crate) wide: bool,
}

impl Profile {
    /// One value for each profile, by [`Profile::index`].
    pub(crate) fn each<T>(mut make: impl FnMut(Self) -> T) -> [T; 4] {
        [(false, false), (true, false), (false, true), (true, true)]
            .map(|(loopback, wide)| make(Self { loopback, wide }))
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.loopback) + 2 * usize::from(self.wide)
    }
}

/// Bounds on what peers can make one core hold or do.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Connections of this core, in any state.
    pub connections: usize,
    /// Accepted connections whose handshake has not ended. From there on new ones are not answered. From half as many on, neither are
    /// those of a host that holds a sixteenth of them.
    pub handshakes: usize,
    /// Accepted connections whose handshake has not ended, from which on a client must first prove its address (Retry). At most half of
    /// `handshakes` counts.
    pub retry_above: usize,
    /// How long a handshake may take.
    pub handshake_timeout: Duration,
    /// Bidirectional streams a peer may have open on one connection.
    pub streams: u32,
    /// Received bytes not yet read on one stream.
    pub stream_receive_window_bytes: u32,
    /// Received bytes not yet read on one connection.
    pub receive_window_bytes: u32,
    /// Written bytes not yet acknowledged on one connection: what a peer that reads nothing can make this side keep.
    pub send_window_bytes: u32,
    /// Silence after which a connection is given up.
    pub idle_timeout: Duration,
    /// Silence after which a packet is sent to keep a connection alive. A server leaves that to its clients.
    pub keep_alive: Option<Duration>,
    /// Largest UDP payload accepted, and sent to an address of this machine: loopback carries far more than 1,500 bytes, and a
    /// packet costs what it costs whatever its size. A peer that accepts less is sent less.
    pub max_udp_payload: u16,
    /// Largest UDP payload that is probed for on a path to another machine, at most `max_udp_payload`. Probes are padded to
    /// their size and padding is slow to read, so this is worth raising only where the network is known to carry more.
    pub probed_udp_payload: u16,
    /// Datagrams in one GSO batch. The kernel takes at most 64.
    pub max_gso_batch: usize,
    /// Whether a peer may change its address. Connection ids name the core, so a connection survives it.
    pub migration: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 16_384,
            handshakes: 1_024,
            retry_above: 64,
            handshake_timeout: Duration::from_secs(5),
            streams: 64,
            stream_receive_window_bytes: 1 << 20,
            receive_window_bytes: 4 << 20,
            send_window_bytes: 4 << 20,
            idle_timeout: Duration::from_secs(30),
            keep_alive: None,
            max_udp_payload: 16_384,
            probed_udp_payload: 1_452,
            max_gso_batch: 64,
            migration: true,
        }
    }
}

/// Everything a [`crate::Driver`] needs to know.
#[derive(Debug, Clone)]
pub struct DriverConfig {
    /// This core, below `cores` and below 256: it is the first byte of every connection id issued.
    pub core: u16,
    /// Cores that share the port, from 1.
    pub cores: u16,
    /// Seed of this driver's random generator. Never the same twice.
    pub seed: [u8; 32],
    /// Key material of address validation tokens and stateless resets. A node that keeps it over a restart lets its peers notice
    /// the restart at once instead of after the idle timeout.
    pub secret: [u8; 32],
    /// TLS of the accepting side; `None` for a driver that only connects.
    pub server: Option<ServerCrypto>,
    /// Whether the socket promises not to fragment, so that the path's MTU can be probed.
    pub mtu_discovery: bool,
    /// Bounds.
    pub limits: Limits,
}

/// The wall clock as the caller last told it, for the age of address validation tokens.
#[derive(Debug, Default)]
pub(crate) struct UnixTime(AtomicU64);

impl UnixTime {
    pub(crate) fn set_ms(&self, unix_ms: u64) {
        self.0.store(unix_ms, Ordering::Relaxed);
    }
}

impl TimeSource for UnixTime {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

pub(crate) fn endpoint(config: &DriverConfig, rng: &Arc<Mutex<StdRng>>) -> Arc<EndpointConfig> {
    let core = u8::try_from(config.core).expect("a core that fits a connection id's first byte");
    let mut endpoint = EndpointConfig::new(Arc::new(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &config.secret)));
    let rng = Arc::clone(rng);
    endpoint.cid_generator(move || Box::new(CoreCids::new(core, Arc::clone(&rng))));
    endpoint.rng_seed(Some(config.seed));
    endpoint.min_reset_interval(RESET_INTERVAL);
    endpoint
        .max_udp_payload_size(config.limits.max_udp_payload.clamp(MIN_MTU, MAX_GSO_BATCH_BYTES as u16))
        .expect("invariant: clamped to what QUIC allows");
    Arc::new(endpoint)
}

/// The settings for accepted connections, by [`Profile`], as `transports` is.
pub(crate) fn servers(
    crypto: &ServerCrypto,
    config: &DriverConfig,
    transports: &[Arc<TransportConfig>; 4],
    clock: &Arc<UnixTime>,
) -> [Arc<ServerConfig>; 4] {
    Profile::each(|profile| {
        let mut tls: Arc<dyn quinn_proto::crypto::ServerConfig> = Arc::clone(&crypto.0) as _;
        if !profile.wide {
            tls = Arc::new(DelayingServer(tls));
        }
        server(tls, config, &transports[profile.index()], clock)
    })
}

fn server(
    tls: Arc<dyn quinn_proto::crypto::ServerConfig>,
    config: &DriverConfig,
    transport: &Arc<TransportConfig>,
    clock: &Arc<UnixTime>,
) -> Arc<ServerConfig> {
    let token_key =
        ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, b"generation address validation").extract(&config.secret);
    let mut server = ServerConfig::new(tls, Arc::new(token_key));
    server.transport_config(Arc::clone(transport));
    server.time_source(Arc::clone(clock) as _);
    server.migration(config.limits.migration);
    // The attempts that wait for their turn, and one that is being decided. A first flight may take several datagrams.
    server.max_incoming(config.limits.handshakes + 1);
    server.incoming_buffer_size(32 << 10);
    server.incoming_buffer_size_total(4 << 20);
    // Retry is asked for under load only; tokens for later connections would have to be remembered to be used once.
    let mut tokens = ValidationTokenConfig::default();
    tokens.sent(0);
    server.validation_token_config(tokens);
    Arc::new(server)
}

/// The transport's settings for connections of a profile.
pub(crate) fn transport(config: &DriverConfig, profile: Profile, signals: &Arc<FlightSignals>) -> Arc<TransportConfig> {
    let limits = &config.limits;
    let mut transport = TransportConfig::default();
    let idle = IdleTimeout::try_from(limits.idle_timeout).expect("an idle timeout of at most 2^62 ms");
    transport
        .max_concurrent_bidi_streams(limits.streams.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_idle_timeout(Some(idle))
        .stream_receive_window(limits.stream_receive_window_bytes.into())
        .receive_window(limits.receive_window_bytes.into())
        .send_window(limits.send_window_bytes.into())
        .keep_alive_interval(limits.keep_alive)
        .datagram_receive_buffer_size(None)
        .allow_spin(false)
        // The first flight is repeated after three of these. A data centre's round trip is far below the RFC's 333 ms.
        .initial_rtt(Duration::from_millis(50));
    let largest = limits.max_udp_payload.clamp(MIN_MTU, MAX_GSO_BATCH_BYTES as u16);
    let mut mtu = MIN_MTU;
    transport.mtu_discovery_config(None);
    if profile.loopback {
        // There is no path to probe.
        mtu = largest;
        transport.initial_mtu(mtu);
    } else if config.mtu_discovery {
        mtu = limits.probed_udp_payload.clamp(MIN_MTU, largest);
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(mtu);
        transport.mtu_discovery_config(Some(discovery));
    }
    // A window of less than two packets lets nothing out at all.
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_PACKETS * u64::from(mtu));
    transport.congestion_controller_factory(Arc::new(LimitedCubicFactory {
        cubic: Arc::new(congestion),
        signals: Arc::clone(signals),
    }));
    let mut frequency = AckFrequencyConfig::default();
    frequency.ack_eliciting_threshold(UNACKNOWLEDGED_PACKETS.into());
    if !profile.wide {
        // A client that delays its acknowledgements must report a gap at once.
        frequency.reordering_threshold(VarInt::from_u32(1));
    }
    transport.ack_frequency_config(Some(frequency));
    if profile.wide {
        transport.datagram_receive_buffer_size(Some(DATAGRAM_BYTES));
        transport.datagram_send_buffer_size(DATAGRAM_BYTES);
        transport.stream_receive_window(WIDE_STREAM_WINDOW_BYTES.into());
    }
    Arc::new(transport)
}
