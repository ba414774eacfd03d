//! The group that the TLS listeners choose for the key exchange. rustls alone would ask most clients to start again with P-384.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use generation_testkit::Process;
use generation_testkit::ports::free_ports;
use rustls::NamedGroup::{self, X25519, secp256r1, secp384r1};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::{HANG, Site};

const PING: Exchange = Exchange {
    request: "PING\r\n",
    reply: "-NOAUTH",
};
const PROBE: Exchange = Exchange {
    request: "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n",
    reply: "HTTP/1.1 200",
};

/// A request, and the start of its reply.
struct Exchange {
    request: &'static str,
    reply: &'static str,
}

struct Node {
    _process: Process,
    site: Site,
    /// The Redis listener, the API, which also accepts tunnels, and the listener for metrics.
    listeners: [(u16, Exchange); 3],
}

impl Node {
    fn start() -> Self {
        let site = Site::new(1, "");
        let [redis, api, metrics] = free_ports();
        let mut serve = site.command("serve --config prod/node-1/node.toml");
        serve
            .env("GENERATION_REDIS_LISTEN", format!("127.0.0.1:{redis}"))
            .env("GENERATION_HTTP_LISTEN", format!("127.0.0.1:{api}"))
            .env("GENERATION_HTTP_METRICS_LISTEN", format!("127.0.0.1:{metrics}"))
            .env("GENERATION_HTTP_METRICS_TLS", "true");
        let process = site.launch(&mut serve, "node.log");
        site.ok("cluster init --join-seeds --wait 1m");
        Self {
            _process: process,
            site,
            listeners: [(redis, PING), (api, PROBE), (metrics, PROBE)],
        }
    }

    fn config(&self, version: &'static SupportedProtocolVersion, groups: &[NamedGroup]) -> ClientConfig {
        let mut provider = generation_client::crypto_provider();
        provider.kx_groups.retain(|group| groups.contains(&group.name()));
        let mut roots = RootCertStore::empty();
        let authority = CertificateDer::from_pem_file(self.site.path("prod/client/ca.pem"));
        roots.add(authority.unwrap()).unwrap();
        ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth()
    }

    fn client(&self, version: &'static SupportedProtocolVersion, groups: &[NamedGroup]) -> ClientConnection {
        begin(self.config(version, groups))
    }
}

fn begin(config: ClientConfig) -> ClientConnection {
    ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap()
}

fn connect(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(HANG)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// Completes the handshake and the exchange, and returns the group.
fn converse(client: ClientConnection, socket: TcpStream, exchange: &Exchange) -> NamedGroup {
    let mut stream = StreamOwned::new(client, socket);
    stream.write_all(exchange.request.as_bytes()).unwrap();
    let mut reply = vec![0; exchange.reply.len()];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(String::from_utf8_lossy(&reply), exchange.reply);
    assert_eq!(stream.conn.handshake_kind(), Some(HandshakeKind::Full));
    stream.conn.negotiated_key_exchange_group().unwrap().name()
}

#[test]
fn only_a_client_without_another_group_gets_p384() {
    let node = Node::start();
    let groups = [X25519, secp256r1, secp384r1];
    for (port, exchange) in &node.listeners {
        for version in [&TLS13, &TLS12] {
            for first in 0..groups.len() {
                let client = node.client(version, &groups[first..]);
                let chosen = converse(client, connect(*port), exchange);
                assert_eq!(chosen, groups[first], "{version:?}, {}", exchange.request);
            }
        }
    }
}

/// A tunnel has the TLS configuration of QUIC. The client's side of the handshake ends before the node misses its certificate.
#[test]
fn a_native_client_gets_x25519() {
    let node = Node::start();
    let mut config = node.config(&TLS13, &[X25519, secp256r1, secp384r1]);
    config.alpn_protocols = vec![generation_proto::tunnel::ALPN.to_vec()];
    let mut client = begin(config);
    let mut socket = connect(node.listeners[1].0);
    client.complete_io(&mut socket).unwrap();
    assert_eq!(client.alpn_protocol(), Some(generation_proto::tunnel::ALPN));
    assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
    assert_eq!(client.negotiated_key_exchange_group().unwrap().name(), X25519);
}

#[test]
fn a_hello_may_arrive_in_pieces_and_one_with_unknown_suites_gets_an_alert() {
    const ALERT: u8 = 21;
    // After the headers, the version, the random bytes, the session's id and their own length.
    const SUITES_AT: usize = 5 + 4 + 2 + 32 + 33 + 2;
    let node = Node::start();
    for (port, exchange) in &node.listeners {
        let mut client = node.client(&TLS13, &[X25519]);
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();

        // A record holds a type, a version and a length. Each of these has seven bytes of the message.
        let mut socket = connect(*port);
        for piece in hello[5..].chunks(7) {
            socket.write_all(&hello[..3]).unwrap();
            socket.write_all(&[0, piece.len().try_into().unwrap()]).unwrap();
            socket.write_all(piece).unwrap();
        }
        assert_eq!(converse(client, socket, exchange), X25519);

        let suites_len = usize::from(hello[SUITES_AT - 1]);
        hello[SUITES_AT..][..suites_len].fill(0xfe);
        let mut socket = connect(*port);
        socket.write_all(&hello).unwrap();
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).unwrap();
        assert_eq!(answer.first(), Some(&ALERT), "{}", exchange.request);
    }
}

#[test]
fn a_damaged_record_gets_an_alert() {
    let node = Node::start();
    let (port, exchange) = &node.listeners[0];
    let mut stream = StreamOwned::new(node.client(&TLS13, &[X25519]), connect(*port));
    stream.conn.complete_io(&mut stream.sock).unwrap();
    stream.conn.writer().write_all(exchange.request.as_bytes()).unwrap();
    let mut records = Vec::new();
    while stream.conn.wants_write() {
        stream.conn.write_tls(&mut records).unwrap();
    }
    *records.last_mut().unwrap() ^= 1;
    stream.sock.write_all(&records).unwrap();
    let error = stream.read(&mut [0]).unwrap_err().to_string();
    assert!(error.contains("BadRecordMac"), "{error}");
}
