//! A node in this process, and a minimal client for each of its front ends.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use generation_client::ClientConfig;
use generation_env::types::bridge::{Bridge, Inbound, Outbound};
use generation_env::types::identity::Credentials;
use generation_env::types::progress::StartProgress;
use generation_host::config::Config;
use generation_host::tls::identity::Role;
use generation_host::tls::issue::Authority;
use generation_proto::{
    Decoder, Frame, Hello, Limits, MAJOR, MINOR, Operation, Reply, Request, RequestOptions, Side, Status,
};
use generation_runtime::node::Node;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use tempfile::TempDir;

use crate::processes::WAIT_TIMEOUT;

const LIFETIME: Duration = Duration::from_hours(1);

pub(super) const HELLO: Operation<'_> = Operation::Hello(Hello {
    major: MAJOR,
    minor: MINOR,
    name: "matrix",
});

/// A standalone node with two cores and a policy file.
pub(super) struct Site {
    directory: TempDir,
    authority: Authority,
    node: Option<Node>,
}

impl Site {
    /// The node serves `bridge`, or else HTTPS.
    pub(super) fn start(policy: &str, bridge: Option<Arc<Queue>>) -> Self {
        Self::start_with(policy, bridge, "")
    }

    /// `more` is further keys of `[memory]`, and further sections.
    pub(super) fn start_with(policy: &str, bridge: Option<Arc<Queue>>, more: &str) -> Self {
        let mut site = Self {
            directory: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            authority: Authority::new("matrix", LIFETIME, SystemTime::now()).unwrap(),
            node: None,
        };
        let at = |name: &str| site.directory.path().join(name);
        fs::write(at("ca.pem"), site.authority.certificate_pem()).unwrap();
        fs::write(at("policy.toml"), policy).unwrap();
        let ClientConfig { certificate, key, .. } = site.issue(Role::Node(1));
        let http = if bridge.is_some() {
            ""
        } else {
            "[http]\nlisten = '127.0.0.1:0'"
        };
        let text = format!(
            "listen = '127.0.0.1:0'\ncores = 2\npin = false\nshards = 2\ndurability = 'memory'\n[memory]\nbudget = '16MiB'\n{more}\n\
             [tls]\nca = 'ca.pem'\ncertificate = '{}'\nkey = '{}'\n[access]\npolicy_file = 'policy.toml'\n{http}\n",
            certificate.display(),
            key.display()
        );
        fs::write(at("node.toml"), text).unwrap();
        let config = Config::load(&at("node.toml")).unwrap();
        let bridge = bridge.map(|bridge| -> Arc<dyn Bridge> { bridge });
        site.node = Some(Node::start_with_bridge(&config, None, bridge, StartProgress::default(), |_| ()).unwrap());
        site
    }

    pub(super) fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Issues a certificate, and returns the configuration of a client that presents it.
    pub(super) fn issue(&self, role: Role) -> ClientConfig {
        let issued = self.authority.issue(role, &[], LIFETIME, SystemTime::now()).unwrap();
        let directory = tempfile::tempdir_in(self.path()).unwrap().keep();
        let certificate = directory.join("pem");
        let key = directory.join("key");
        fs::write(&certificate, issued.certificate_pem).unwrap();
        fs::write(&key, issued.key_pem).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        ClientConfig {
            cluster: "matrix".to_owned(),
            seeds: Vec::new(),
            ca: self.path().join("ca.pem"),
            certificate,
            key,
            zone: None,
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if let Some(node) = self.node.take() {
            node.shared().stop();
            let _ = node.join();
        }
    }
}

fn encode(operation: Operation<'_>, options: RequestOptions) -> Bytes {
    let mut out = BytesMut::new();
    Request {
        id: 1,
        options,
        operation,
    }
    .encode(&mut out);
    out.freeze()
}

fn decoder(side: Side) -> Decoder {
    Decoder::new(side, Limits::default().max_frame_len())
}

fn status_of(frame: &Frame) -> Status {
    Reply::decode(frame).unwrap().meta.status().unwrap()
}

/// A QUIC connection that has sent `Hello`.
pub(super) struct Quic(quinn::Connection);

impl Quic {
    pub(super) async fn connect(site: &Site, config: &ClientConfig) -> Self {
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(config.tls().unwrap().0).unwrap();
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        let connecting = endpoint.connect_with(
            quinn::ClientConfig::new(Arc::new(tls)),
            site.node().address,
            "generation",
        );
        let quic = Self(connecting.unwrap().await.unwrap());
        assert_eq!(quic.call(HELLO).await, Status::Ok);
        quic
    }

    pub(super) async fn call(&self, operation: Operation<'_>) -> Status {
        status_of(&self.reply(operation, RequestOptions::default()).await)
    }

    /// Sends a request on a stream of its own.
    pub(super) async fn reply(&self, operation: Operation<'_>, options: RequestOptions) -> Frame {
        let (mut send, mut receive) = self.0.open_bi().await.unwrap();
        send.write_all(&encode(operation, options)).await.unwrap();
        let mut decoder = decoder(Side::Client);
        loop {
            decoder.feed(receive.read_chunk(usize::MAX, true).await.unwrap().unwrap().bytes);
            if let Some(frame) = decoder.next_frame().unwrap() {
                return frame;
            }
        }
    }
}

/// A bridge to core 0.
pub(super) struct Queue {
    inbound: Mutex<Vec<Inbound>>,
    outbound: mpsc::Sender<Outbound>,
}

impl Bridge for Queue {
    fn receive(&self, core: u16, _: usize, messages: &mut Vec<Inbound>) {
        if core == 0 {
            messages.append(&mut self.inbound.lock().unwrap());
        }
    }

    fn send(&self, _: u16, messages: &mut Vec<Outbound>) {
        for message in messages.drain(..) {
            // The test may have ended.
            let _ = self.outbound.send(message);
        }
    }
}

/// The test's end of a [`Queue`].
pub(super) struct Pipes {
    pub(super) queue: Arc<Queue>,
    outbound: mpsc::Receiver<Outbound>,
    last: u64,
}

impl Pipes {
    pub(super) fn new() -> Self {
        let (sender, outbound) = mpsc::channel();
        let queue = Arc::new(Queue {
            inbound: Mutex::default(),
            outbound: sender,
        });
        Self {
            queue,
            outbound,
            last: 0,
        }
    }

    /// Sends a request on a pipe of its own. The error is the close code.
    pub(super) fn call(
        &mut self,
        site: &Site,
        credentials: &Credentials,
        operation: Operation<'_>,
    ) -> Result<Status, u32> {
        let mut request = decoder(Side::Server);
        request.feed(encode(operation, RequestOptions::default()));
        let frame = request.next_frame().unwrap().unwrap();
        let credentials = credentials.clone();
        let previous = self.last;
        let pipe = self.last + 1;
        let remote = SocketAddr::from(([127, 0, 0, 1], 1));
        self.last = pipe;
        self.queue.inbound.lock().unwrap().extend([
            Inbound::Close { pipe: previous },
            Inbound::Open {
                pipe,
                credentials,
                remote,
            },
            Inbound::Request { pipe, frame },
        ]);
        site.node().shared().notify(0);
        loop {
            match self.outbound.recv_timeout(WAIT_TIMEOUT).unwrap() {
                Outbound::Closed { pipe: of, code, .. } if of == pipe => return Err(code),
                Outbound::Output { pipe: of, bytes } if of == pipe => {
                    let mut reply = decoder(Side::Client);
                    reply.feed(bytes);
                    return Ok(status_of(&reply.next_frame().unwrap().unwrap()));
                }
                _ => {}
            }
        }
    }
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

/// An HTTPS client that makes a connection for each request.
pub(super) struct Https {
    address: String,
    tls: Arc<rustls::ClientConfig>,
    token: Option<String>,
}

impl Https {
    /// It presents `token`, or else the certificate of `config`.
    pub(super) fn new(site: &Site, config: &ClientConfig, token: Option<String>) -> Self {
        let mut tls = config.tls().unwrap().0;
        tls.alpn_protocols.clear();
        if token.is_some() {
            tls.client_auth_cert_resolver = Arc::new(NoCertificate);
        }
        let address = site.node().http_url().unwrap().replace("https://", "");
        Self {
            address,
            tls: Arc::new(tls),
            token,
        }
    }

    /// Sends `METHOD TARGET [BODY]`. Returns the status, and the rest of the response to be read.
    pub(super) fn open(&self, line: &str) -> (u16, impl std::io::BufRead + use<>) {
        let mut words = line.splitn(3, ' ');
        let [method, target, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let mut request = format!(
            "{method} {target} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n",
            self.address
        );
        if let Some(token) = &self.token {
            write!(request, "Authorization: Bearer {token}\r\n").unwrap();
        }
        write!(
            request,
            "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let socket = TcpStream::connect(&self.address).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        let tls = rustls::ClientConnection::new(Arc::clone(&self.tls), "generation".try_into().unwrap());
        let mut stream = rustls::StreamOwned::new(tls.unwrap(), socket);
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = BufReader::new(stream);
        let mut first = String::new();
        response.read_line(&mut first).unwrap();
        (first.split(' ').nth(1).unwrap().parse().unwrap(), response)
    }

    /// The status and the rest of the response; none of a watch, which has no end.
    pub(super) fn call(&self, line: &str) -> (u16, String) {
        let (status, mut response) = self.open(line);
        let mut rest = String::new();
        if !line.contains("/v1/watch") {
            // The server may close without a TLS alert.
            let _ = response.read_to_string(&mut rest);
        }
        (status, rest)
    }
}
