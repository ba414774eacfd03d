//! `generation setup` and what follows it: forming the cluster, renewing certificates, and the checks of a start.

mod applications;
mod checks;
mod files;
mod key_exchange;
mod rotation;
mod starting;

use std::ops::Deref;
use std::process::Output;

use generation_testkit::ports::free_port;
use generation_testkit::{WAIT_TIMEOUT as HANG, site, wait_until};

const BINARY: &str = env!("CARGO_BIN_EXE_generation");

/// The exit code, and standard output followed by standard error.
fn outcome(output: &Output) -> (i32, String) {
    let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    (output.status.code().unwrap_or(-1), text.concat())
}

/// A directory in which `generation setup` has written the cluster `prod`.
struct Site {
    files: site::Site,
    ports: Vec<u16>,
}

impl Site {
    fn new(nodes: usize, options: &str) -> Self {
        let site = Self {
            // The path of a Unix socket in it must be short.
            files: site::Site::in_directory(tempfile::tempdir().unwrap(), "prod/admin/client.toml"),
            ports: (0..nodes).map(|_| free_port()).collect(),
        };
        let hosts: Vec<String> = site.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        site.ok(&format!(
            "setup --cluster prod --no-redis --memory 16MiB --set data_dir=data --set cores=1 --set pin=false --set shards=2 \
             --set network.socket_buffer=64KiB {options} {}",
            hosts.join(" ")
        ));
        site
    }

    fn run(&self, words: &str) -> (i32, String) {
        outcome(&self.output(words))
    }

    fn ok(&self, words: &str) -> String {
        let (code, text) = self.run(words);
        assert_eq!(code, 0, "{words}: {text}");
        text
    }

    fn fails(&self, words: &str, code: i32, wanted: &str) {
        let (found, text) = self.run(words);
        assert!(
            found == code && text.contains(wanted),
            "{words}: exit code {found}: {text}"
        );
    }
}

impl Deref for Site {
    type Target = site::Site;

    fn deref(&self) -> &site::Site {
        &self.files
    }
}
