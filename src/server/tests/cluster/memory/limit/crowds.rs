//! Thousands of idle Redis clients of a small, full cache send at once. All are served, and the cache keeps its limit and its entries.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::bursts::fill;
use crate::memory::lending::{cache_limited_to, client};
use crate::memory::{MIB, confine, status_bytes};
use crate::processes::{Cluster, WAIT_TIMEOUT};

const LIMIT: u64 = 256 * MIB;

/// Sends each client's commands, and only then reads the replies, which must all be `OK`.
fn send_all(clients: &mut [TcpStream], commands: impl Fn(usize) -> redis::Pipeline) {
    let mut counts = Vec::new();
    for (number, stream) in clients.iter_mut().enumerate() {
        let commands = commands(number);
        stream.write_all(&commands.get_packed_pipeline()).unwrap();
        counts.push(commands.len());
    }
    for (stream, count) in clients.iter_mut().zip(counts) {
        let expected = "+OK\r\n".repeat(count);
        let mut replies = vec![0; expected.len()];
        stream.read_exact(&mut replies).unwrap();
        assert_eq!(String::from_utf8_lossy(&replies), expected);
    }
}

fn connect(cluster: &Cluster) -> TcpStream {
    let mut stream = [TcpStream::connect(cluster.redis(1)).unwrap()];
    stream[0].set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream[0].set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    send_all(&mut stream, |_| redis::pipe().cmd("AUTH").arg(cluster.token()).clone());
    let [stream] = stream;
    stream
}

/// The bytes that the entries count against the budget.
fn entry_bytes(cluster: &Cluster) -> u64 {
    let mut connection = client(cluster, 1).unwrap();
    let info: redis::InfoDict = redis::cmd("INFO").arg("memory").query(&mut connection).unwrap();
    info.get("used_memory").unwrap()
}

#[test]
#[ignore = "it needs both cores; `tests/run memory` runs it"]
fn a_crowd_of_writers_is_served_within_the_limit_and_leaves_nine_tenths_of_the_entries() {
    let files = generation_host::preflight::raise_open_files();
    // The numbers of clients, of keys, of commands for each client, and of bytes in a value.
    for (name, count, keys, commands, len) in [
        ("short pipelines", 3_000, 3_000, 100, 10),
        ("pipelines of 40 kB", 3_000, 3_000, 20, 2_000),
        ("values of 40 kB", 3_000, 3_000, 1, 40_000),
        ("values of 300 kB", 1_000, 100, 1, 300_000),
        ("overwrites of 1 MiB", 200, 24, 1, 1 << 20),
    ] {
        // Each burst meets a full cache, because nothing would write again what an earlier one has evicted.
        let mut groups = Vec::new();
        let cluster = cache_limited_to(1, LIMIT);
        groups.extend(confine(&cluster, 1, LIMIT));
        let mut clients: Vec<_> = (0..3_000.min(files / 4)).map(|_| connect(&cluster)).collect();
        fill(&cluster, LIMIT);
        let full_bytes = entry_bytes(&cluster);
        assert!(full_bytes > LIMIT / 2, "{} MiB", full_bytes / MIB);

        let value = vec![7_u8; len];
        let count = clients.len().min(count);
        send_all(&mut clients[..count], |number| {
            let mut pipeline = redis::pipe();
            for _ in 0..commands {
                pipeline.set(format!("crowd-{}", number % keys), &value);
            }
            pipeline
        });
        let kept_percent = 100 * entry_bytes(&cluster) / full_bytes;
        let peak_bytes = status_bytes(cluster.pid(1), "VmHWM:");
        eprintln!(
            "after {name}: {kept_percent} % of the entries, a peak of {} MiB",
            peak_bytes / MIB
        );
        assert!(kept_percent >= 90 && peak_bytes <= LIMIT, "{name}");
    }
}
