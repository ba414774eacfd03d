//! nginx in front of a cluster, with the configuration that the manual gives.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use crate::ports::free_port;
use crate::server::{START_ATTEMPTS, Server};
use crate::skip;

/// A running proxy.
#[derive(Debug)]
pub struct Nginx {
    /// Where it listens, as `HOST:PORT`.
    pub address: String,
    _server: Server,
}

impl Nginx {
    /// Starts a proxy for the HTTP listeners `nodes`, with its files in `directory`. Without nginx, the test is reported as skipped.
    pub fn start(directory: &Path, nodes: &[&str]) -> Option<Self> {
        let program = std::env::var_os("NGINX_BIN").unwrap_or_else(|| "nginx".into());
        if Command::new(&program).arg("-v").output().is_err() {
            skip("no nginx (put it on the PATH, or set NGINX_BIN)");
            return None;
        }
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lib/nginx");
        let mut log = String::new();
        for _ in 0..START_ATTEMPTS {
            let port = free_port().to_string();
            let address = format!("127.0.0.1:{port}");
            let mut command = Server::command(&script, "TERM");
            command.env("NGINX_BIN", &program).arg(directory).arg(port).args(nodes);
            match Server::start(&mut command, &directory.join("nginx.log"), |_| {
                TcpStream::connect(&address).is_ok()
            }) {
                Ok(server) => {
                    return Some(Self {
                        address,
                        _server: server,
                    });
                }
                Err(text) => log = text,
            }
        }
        panic!("nginx did not start: {log}");
    }
}
