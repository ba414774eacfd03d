//! `HAProxy` in front of Redis listeners, with the configuration that the manual gives.

use std::fmt::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use crate::server::Server;
use crate::skip;

const PAGE: &str = include_str!("../../../docs/load-balancers.md");

/// A running load balancer.
#[derive(Debug)]
pub struct Haproxy {
    _server: Server,
}

impl Haproxy {
    /// Starts it on a port of loopback, for the Redis listeners at the ports `nodes`. Only the addresses and the path of `ca` differ from
    /// the manual. `token` is that of its health checks. Without the program, the test is reported as skipped.
    pub fn start(directory: &Path, (port, nodes): (u16, &[u16]), ca: &Path, token: &str) -> Option<Self> {
        let program = std::env::var_os("HAPROXY_BIN").unwrap_or_else(|| "haproxy".into());
        if !Command::new(&program)
            .arg("-v")
            .output()
            .is_ok_and(|output| output.status.success())
        {
            skip("no HAProxy (put it on the PATH, or set HAPROXY_BIN)");
            return None;
        }
        let mut config = String::new();
        let mut nodes = nodes.iter();
        let recipe = PAGE.lines().skip_while(|line| *line != "```haproxy").skip(1);
        for line in recipe.take_while(|line| *line != "```") {
            let _ = match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["bind", _] => writeln!(config, "bind 127.0.0.1:{port}"),
                ["server", name, _] => writeln!(config, "server {name} 127.0.0.1:{}", nodes.next().unwrap()),
                _ => writeln!(config, "{}", line.replace("/etc/haproxy/ca.pem", ca.to_str().unwrap())),
            };
        }
        let file = directory.join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let mut command = Server::command(Path::new(&program), "TERM");
        command
            .env("GENERATION_TOKEN", token)
            .args(["-db", "-n", "100", "-f"])
            .arg(file);
        let is_listening = |_| TcpStream::connect(("127.0.0.1", port)).is_ok();
        let server = Server::start(&mut command, &directory.join("haproxy.log"), is_listening);
        Some(Self {
            _server: server.unwrap_or_else(|log| panic!("HAProxy did not start: {log}")),
        })
    }
}
