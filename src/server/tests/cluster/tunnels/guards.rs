//! For whom a node relays, where to, and within which limits. The client here sends exactly the frames that it is given.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use generation_client::{ClientConfig, ConnectError, Transport};
use generation_proto::close_code;
use generation_proto::tunnel::{ALPN, TunnelFrame};
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls::{ClientConnection, SignatureScheme, StreamOwned};

use super::{Forwarder, builder, hidden_node, http_port};
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

struct Tunnel {
    stream: StreamOwned<ClientConnection, TcpStream>,
    unread: Vec<u8>,
}

/// A frame from the relay.
#[derive(Debug, PartialEq)]
enum Heard {
    Ready(u64),
    Datagram(u64),
    Ping,
    Close(u32),
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

fn tls(config: &Path) -> rustls::ClientConfig {
    ClientConfig::load(config).unwrap().tls().unwrap().0
}

impl Tunnel {
    fn open(addr: SocketAddr, mut tls: rustls::ClientConfig) -> Self {
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let tcp = TcpStream::connect(addr).unwrap();
        tcp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let tls = ClientConnection::new(Arc::new(tls), "generation".try_into().unwrap()).unwrap();
        Self {
            stream: StreamOwned::new(tls, tcp),
            unread: Vec::new(),
        }
    }

    fn send(&mut self, frame: TunnelFrame<'_>) {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        self.stream.write_all(&bytes).unwrap();
    }

    fn next(&mut self) -> io::Result<Heard> {
        loop {
            let mut rest = &self.unread[..];
            let heard = TunnelFrame::take(&mut rest).unwrap().map(|frame| match frame {
                TunnelFrame::Ready { node } => Heard::Ready(node),
                TunnelFrame::Datagram { node, .. } => Heard::Datagram(node),
                TunnelFrame::Close { code, .. } => Heard::Close(code),
                _ => Heard::Ping,
            });
            self.unread = rest.to_vec();
            if let Some(heard) = heard {
                return Ok(heard);
            }
            let mut byte = [0];
            self.stream.read_exact(&mut byte)?;
            self.unread.extend(byte);
        }
    }
}

/// A first datagram with this connection id and an unknown version of QUIC, which a node answers with the versions that it knows.
fn first_datagram(id: &[u8]) -> Vec<u8> {
    let mut datagram = [&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, id.len() as u8], id, &[8], &[1; 8]].concat();
    datagram.resize(1_200, 0);
    datagram
}

fn run(cluster: &Cluster, line: &str) {
    let mut command = cluster.command();
    command.args(line.split(' ')).env("GENERATION_CONFIG", cluster.config());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

#[test]
fn a_node_relays_only_between_a_valid_certificate_and_the_members() {
    let cluster = Cluster::start(&["--nodes", "2", "--shards", "1", "--log", "warn,audit=info"]);
    let port = Forwarder::to(http_port(&cluster, 1));
    let api = Api::of(&cluster, 1);
    run(&cluster, "certs client web --ca data/certs --out web");
    run(&cluster, "certs ca --cluster dev --out other");
    run(&cluster, "certs client web --ca other --out other");
    let config_with = |directory: &str| {
        let path = cluster.directory().join(format!("{directory}.toml"));
        let text = format!(
            "cluster = 'dev'\nseeds = ['{}']\nca = 'data/certs/ca.pem'\n\
             certificate = '{directory}/client-web.pem'\nkey = '{directory}/client-web.key'",
            port.addr
        );
        std::fs::write(&path, text).unwrap();
        path
    };
    let web = config_with("web");
    let other = config_with("other");

    let mut anonymous = tls(&web);
    anonymous.client_auth_cert_resolver = Arc::new(NoCertificate);
    for tls in [anonymous, tls(&other)] {
        let refusal = Tunnel::open(port.addr, tls).next().unwrap_err();
        assert!(refusal.to_string().contains("alert"), "{refusal}");
    }

    let mut tunnel = Tunnel::open(port.addr, tls(&web));
    assert_eq!(tunnel.next().unwrap(), Heard::Ready(1));
    let of_client = first_datagram(&[0; 16]);
    let of_node = first_datagram(b"0123456789abcdefpeer");
    for (node, payload) in [(3, &of_client), (0, &of_client), (2, &of_node), (2, &of_client)] {
        tunnel.send(TunnelFrame::Datagram { node, payload });
    }
    assert_eq!(tunnel.next().unwrap(), Heard::Datagram(2));

    // The audit log has the port that the members see. Nobody else reaches the client there.
    wait_until("the audit event", || cluster.errors().contains("tunnel opened"));
    let log = cluster.errors();
    let event = log.lines().find(|line| line.contains("tunnel opened")).unwrap();
    assert!(event.contains("client/web"), "{event}");
    let source_port: u16 = event.rsplit_once("source_port=").unwrap().1.trim().parse().unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    stranger.send_to(&of_client, ("127.0.0.1", source_port)).unwrap();
    wait_until("four refusals", || {
        api.metric("generation_tunnel_datagrams_refused_total") > 3.5
    });
    tunnel.send(TunnelFrame::Ping);
    assert_eq!(tunnel.next().unwrap(), Heard::Ping);

    let mut malformed = Tunnel::open(port.addr, tls(&web));
    malformed.stream.write_all(&vec![0xff; 100_000]).unwrap();
    let answers = [(); 2].map(|()| malformed.next().unwrap());
    assert_eq!(answers, [Heard::Ready(1), Heard::Close(close_code::PROTOCOL)]);

    // It must not become idle meanwhile.
    tunnel.send(TunnelFrame::Ping);
    run(&cluster, "access revoke client/web");
    let answers = [(); 2].map(|()| tunnel.next().unwrap());
    assert_eq!(answers, [Heard::Ping, Heard::Close(close_code::UNAUTHORIZED)]);
    for config in [web, other] {
        let refused = block_on(builder(&config, &[port.addr]).connect()).unwrap_err();
        assert!(matches!(refused, ConnectError::ClientCertificate { .. }), "{refused}");
    }
    assert_eq!(port.resets(), 0);
}

#[test]
fn tunnels_and_unfinished_handshakes_stay_within_the_limits_of_the_listener() {
    let (site, real, _) = hidden_node("tls = false\nbuffer = \"2MiB\"\nio_timeout = \"3s\"");
    let config = site.path("ops.toml");
    let mut open = Vec::new();
    loop {
        let mut tunnel = Tunnel::open(real, tls(&config));
        match tunnel.next().unwrap() {
            Heard::Ready(_) => open.push(tunnel),
            refusal => break assert_eq!(refusal, Heard::Close(close_code::CROWDED)),
        }
        assert!(open.len() <= 3, "they take more than half of `http.buffer`");
    }
    let connect = || block_on(builder(&config, &[real]).transport(Transport::Tcp).connect());
    assert!(connect().unwrap_err().to_string().contains("`http.buffer`"));
    open.clear();
    wait_until("room for a tunnel", || connect().is_ok());

    // One sends nothing, and one the beginning of a handshake.
    let stalled = [&[][..], &[0x16, 3, 1]].map(|bytes| {
        let mut stream = TcpStream::connect(real).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    });
    for mut stream in stalled {
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    }
}
