//! The limit covers the kernel's socket buffers, and HTTP bodies that grow when they are parsed.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use redis::Commands as _;

use super::super::lending::{LIMIT, client, limited_cache, stat};
use super::super::{MIB, confine, status_bytes};
use super::careless;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

const USED: &str = "node.memory.sockets.used_bytes";

/// Waits for the key's shard, which a restart has recreated.
fn store(cluster: &Cluster, key: &str, value: &[u8]) {
    let set = || client(cluster, 1)?.set::<_, _, ()>(key, value);
    wait_until("a write", || set().is_ok());
}

fn http_address(cluster: &Cluster) -> &str {
    cluster.http(1).trim_start_matches("http://")
}

/// Sends as much of a request as the node takes, and reads nothing.
fn http(cluster: &Cluster, route: &str, len: usize, body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(http_address(cluster)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let headers = format!("host: localhost\r\nauthorization: Bearer {}", cluster.token());
    write!(stream, "{route} HTTP/1.1\r\n{headers}\r\ncontent-length: {len}\r\n\r\n").unwrap();
    let _ = stream.write_all(body);
    stream
}

fn status(stream: TcpStream) -> u16 {
    let line = BufReader::new(stream).lines().next().unwrap().unwrap();
    line.split(' ').nth(1).unwrap().parse().unwrap()
}

/// The bytes in the queues of the node's TCP connections by the kernel's own table, which also has those that the node has closed.
fn queued_bytes(cluster: &Cluster) -> u64 {
    let port = |address: &str| address.rsplit(':').next().unwrap().parse::<u64>().unwrap();
    let ports = [port(cluster.redis(1)), port(http_address(cluster))];
    let numbers = |pair: &str| -> Vec<u64> {
        pair.split(':')
            .map(|hex| u64::from_str_radix(hex, 16).unwrap())
            .collect()
    };
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| ports.contains(&numbers(row[1])[1]))
        .flat_map(|row| numbers(row[4]))
        .sum()
}

#[test]
fn unread_replies_take_little_of_the_kernel_and_are_counted_on_each_listener() {
    let cluster = limited_cache(1);
    store(&cluster, "long", &vec![7; 1 << 20]);
    let get = redis::cmd("GET").arg("long").get_packed_command();
    let readers: [&dyn Fn() -> TcpStream; 2] = [&|| careless(&cluster, &get), &|| {
        http(&cluster, "GET /v1/kv/long", 0, b"")
    }];
    for reader in readers {
        let readers: Vec<_> = (0..16).map(|_| reader()).collect();
        wait_until("the replies to be counted", || {
            stat(&cluster, 1, USED) >= 16 * (16 << 10)
        });
        for reader in &readers {
            reader.peek(&mut [0]).unwrap();
        }
        let queued = queued_bytes(&cluster);
        assert!(queued < 16 * (256 << 10), "{queued}");
        drop(readers);
        wait_until("the sockets to be empty", || stat(&cluster, 1, USED) == 0);
    }
}

#[test]
fn a_command_of_many_words_is_refused_before_they_take_memory() {
    let cluster = limited_cache(1);
    let post = |words: usize| {
        let body = format!("[\"EXISTS\"{}]", ",0".repeat(words));
        status(http(&cluster, "POST /v1/command", body.len(), body.as_bytes()))
    };
    wait_until("a shorter command to run", || post(1_000) == 200);
    let before = status_bytes(cluster.pid(1), "VmHWM:");
    assert_eq!(post(8_000_000), 413);
    let grown = status_bytes(cluster.pid(1), "VmHWM:") - before;
    assert!(grown < 64 * MIB, "{} MiB", grown / MIB);
}

#[test]
#[ignore = "it needs both cores; `tests/run memory` runs it"]
fn a_full_cache_and_its_sockets_stay_within_the_limit_when_clients_stall() {
    let files = generation_host::preflight::raise_open_files();
    let mut groups = Vec::new();
    let cluster = limited_cache(1);
    groups.extend(confine(&cluster, 1, LIMIT));
    let mut connection = client(&cluster, 1).unwrap();
    let value = vec![7_u8; 100_000];
    for number in 0..LIMIT as usize / value.len() {
        wait_until("a write", || connection.set::<_, _, ()>(number, &value).is_ok());
    }
    let mut peak = 0;
    let long = vec![7_u8; 4 << 20];
    let mut measure = || peak = peak.max(status_bytes(cluster.pid(1), "VmRSS:") + queued_bytes(&cluster));

    // A whole upload makes the kernel enlarge the receive buffer, which the next one fills while the node does not read it.
    let upload = redis::cmd("SET").arg(("long", &long)).get_packed_command();
    let uploader = |_| {
        let mut stream = careless(&cluster, b"");
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(&upload).unwrap();
        stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
        stream
    };
    let mut uploaders: Vec<_> = (0..64).map(uploader).collect();
    for stream in &mut uploaders {
        let _ = stream.write_all(&upload[..3 << 20]);
        measure();
    }
    drop(uploaders);

    store(&cluster, "hot", &value);
    let reads = redis::cmd("GET").arg("hot").get_packed_command().repeat(100);
    let mut readers = Vec::new();
    for _ in 0..100.min(files / 40) {
        readers.extend((0..10).map(|_| careless(&cluster, &reads)));
        measure();
    }
    let cap = stat(&cluster, 1, "node.memory.sockets.limit_bytes");
    wait_until("the sockets to be within their cap", || {
        measure();
        queued_bytes(&cluster) <= cap
    });
    eprintln!("a peak of {} MiB with the sockets", peak / MIB);
    assert!(peak <= LIMIT, "{} MiB", peak / MIB);
}
