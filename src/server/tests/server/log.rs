//! A node whose log nobody reads.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};

use generation_testkit::ports::free_port;
use generation_testkit::site::Site;
use generation_testkit::wait_until;
use rustix::process::{Pid, Signal, kill_process};

/// The capacity of a pipe with pages of 4 KiB.
const PIPE_BYTES: usize = 64 << 10;

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_node_serves_while_its_log_is_not_read_and_writes_the_rest_before_it_exits() {
    let site = Site::new();
    let address = format!("127.0.0.1:{}", free_port());
    site.configure(1, &format!("listen = \"{address}\"\nshards = 1"));
    site.seeds(&[address]);
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(&vec![b'\n'; PIPE_BYTES]).unwrap();
    let mut serve = site.command("serve --config node-1.toml");
    let mut node = KilledOnDrop(serve.stdout(Stdio::null()).stderr(writer).spawn().unwrap());
    drop(serve);

    wait_until("a write", || site.output("kv put key value").status.success());
    // A core logs it.
    site.run("snapshot now --timeout 60s");
    assert!(site.run("stats").contains("node.log_lines_dropped 0"));

    kill_process(Pid::from_child(&node.0), Signal::TERM).unwrap();
    let mut log = String::new();
    reader.read_to_string(&mut log).unwrap();
    for part in ["serving", "administrative request", "stopping"] {
        assert!(log.contains(part), "{}", log.trim());
    }
    assert!(node.0.wait().unwrap().success());
}
