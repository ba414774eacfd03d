//! An S3 server, and a proxy that gives the answers of Amazon's that it cannot be made to give. Both listen on loopback.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tempfile::{TempDir, TempPath};

use crate::ports::free_ports;
use crate::server::{START_ATTEMPTS, Server};

/// The access key of a [`Weed`].
pub const KEY: &str = "tester";
/// Its secret.
pub const SECRET: &str = "hunter2";
/// Its bucket.
pub const BUCKET: &str = "backups";

/// Variables that put a closed port on loopback in place of Amazon's servers and the instance metadata service. Every test sets them first.
pub const NO_DEFAULT_ENDPOINTS: [(&str, &str); 3] = [
    ("AWS_ENDPOINT", "http://127.0.0.1:1"),
    ("AWS_ENDPOINT_URL_STS", "https://127.0.0.1:1"),
    ("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1"),
];

const IO_TIMEOUT: Duration = Duration::from_mins(1);

/// The program that the variable `WEED` names, or `weed` on the `PATH`: one process with all services, and one bucket.
#[derive(Debug)]
pub struct Weed {
    _server: Server,
    port: u16,
    endpoint: String,
    _root: TempDir,
    _sockets: Vec<TempPath>,
}

/// An HTTP server whose rule sees the head of each request, and answers it or passes it on. It runs until the process ends.
#[derive(Debug)]
pub struct Proxy {
    endpoint: String,
}

/// A status and a body.
#[derive(Debug)]
pub struct Reply(pub u16, pub String);

impl Weed {
    /// Returns once the bucket can be written to.
    pub fn start() -> Self {
        let mut log = String::new();
        for _ in 0..START_ATTEMPTS {
            match Self::try_start() {
                Ok(weed) => return weed,
                Err(failure) => log = failure,
            }
        }
        panic!("SeaweedFS did not start; `tests/run s3` installs it:\n{log}");
    }

    /// Its URL.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn try_start() -> Result<Self, String> {
        let root = tempfile::tempdir().unwrap();
        let credentials = serde_json::json!([{ "accessKey": KEY, "secretKey": SECRET }]);
        let identity = serde_json::json!({ "name": KEY, "credentials": credentials, "actions": ["Admin"] });
        let identities = serde_json::json!({ "identities": [identity] });
        fs::write(root.path().join("s3.json"), identities.to_string()).unwrap();

        let program = std::env::var_os("WEED").map_or_else(|| "weed".into(), PathBuf::from);
        let mut command = Server::command(&program, "KILL");
        command
            .current_dir(root.path())
            .env("HOME", root.path())
            .env("TMPDIR", root.path());
        command.args([
            "server",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-dir=.",
        ]);
        command.args([
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let ports = free_ports::<8>();
        let mut sockets = Vec::new();
        for (service, ports) in ["s3", "filer", "master", "volume"].iter().zip(ports.chunks(2)) {
            command.arg(format!("-{service}.port={}", ports[0]));
            command.arg(format!("-{service}.port.grpc={}", ports[1]));
            // No option moves this socket, and a server that is killed leaves it behind.
            sockets.push(TempPath::try_from_path(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", ports[1])).unwrap());
        }
        // A bucket is a directory of the filer, and a file stored in it shows that there is a volume to write to.
        let store = format!("PUT /buckets/{BUCKET}/ready HTTP/1.1\r\nhost: filer\r\ncontent-length: 5\r\n");
        let ready = |_| {
            exchange(ports[0], "GET / HTTP/1.1\r\nhost: s3\r\n", b"").is_ok()
                && exchange(ports[2], &store, b"ready").is_ok_and(|reply| reply.starts_with(b"HTTP/1.1 2"))
        };
        Ok(Self {
            _server: Server::start(&mut command, &root.path().join("log"), ready)?,
            port: ports[0],
            endpoint: format!("http://127.0.0.1:{}", ports[0]),
            _root: root,
            _sockets: sockets,
        })
    }
}

impl Proxy {
    /// One that passes on to `weed` whatever `rule` does not answer.
    pub fn to(weed: &Weed, rule: impl Fn(&str) -> Option<Reply> + Send + Sync + 'static) -> Self {
        let port = weed.port;
        Self::start(move |head, body| rule(head).map_or_else(|| exchange(port, head, body), |reply| Ok(reply.encode())))
    }

    /// One that answers everything itself.
    pub fn alone(rule: impl Fn(&str) -> Reply + Send + Sync + 'static) -> Self {
        Self::start(move |head, _| Ok(rule(head).encode()))
    }

    /// Its URL.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn start(answer: impl Fn(&str, &[u8]) -> io::Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let answer = Arc::new(answer);
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                let answer = Arc::clone(&answer);
                std::thread::spawn(move || {
                    let (head, body) = read_request(&client)?;
                    client.write_all(&answer(&head, &body)?)
                });
            }
        });
        Self { endpoint }
    }
}

impl Reply {
    /// An error as S3 words it.
    pub fn error(status: u16, code: &str) -> Self {
        Self(
            status,
            format!("<Error><Code>{code}</Code><Message>refused</Message></Error>"),
        )
    }

    fn encode(&self) -> Vec<u8> {
        let (Self(status, body), len) = (self, self.1.len());
        format!("HTTP/1.1 {status} \r\netag: \"0\"\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n{body}").into()
    }
}

/// The head, without its empty line, and the body.
fn read_request(client: &TcpStream) -> io::Result<(String, Vec<u8>)> {
    client.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    head.truncate(head.len().saturating_sub("\r\n".len()));
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; len.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok((head, body))
}

/// Sends one request to a port on loopback, and returns the whole reply.
fn exchange(port: u16, head: &str, body: &[u8]) -> io::Result<Vec<u8>> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    server.set_read_timeout(Some(IO_TIMEOUT))?;
    server.write_all(&[head.as_bytes(), b"connection: close\r\n\r\n", body].concat())?;
    // SeaweedFS often keeps the connection open after its reply.
    let mut reply = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    while !is_whole(&reply, head.starts_with("HEAD ")) {
        match server.read(&mut buffer)? {
            0 => break,
            len => reply.extend_from_slice(&buffer[..len]),
        }
    }
    Ok(reply)
}

fn is_whole(reply: &[u8], is_to_head: bool) -> bool {
    let Some(end) = reply.windows(4).position(|bytes| bytes == b"\r\n\r\n") else {
        return false;
    };
    let head = String::from_utf8_lossy(&reply[..end]).to_lowercase();
    let body = &reply[end + 4..];
    if is_to_head || head.starts_with("http/1.1 204") || head.starts_with("http/1.1 304") {
        return true;
    }
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    len.map_or_else(|| body.ends_with(b"\r\n0\r\n\r\n"), |len: usize| body.len() >= len)
}
