//! The monitor on real sockets, with a time that the tests set.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};

use super::monitor::{FIRST_CAPACITY_BYTES, QUIET};
use super::*;

const KIB: u64 = 1 << 10;

fn monitor(cap_bytes: u64) -> Monitor {
    Monitor::new(Limits {
        cap_bytes,
        process_bytes: 1 << 30,
        slack_bytes: 0,
    })
}

/// The node's end of a connection, which does not block, and its client.
fn connection() -> (Metered<TcpStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let own = listener.accept().unwrap().0;
    limit_unsent(&own);
    own.set_nonblocking(true).unwrap();
    (Metered::new(own), client)
}

/// A connection that has sent all that it can to a client that does not read.
fn unread() -> (Metered<TcpStream>, TcpStream) {
    let (own, client) = connection();
    loop {
        let before = Usage::of(own.as_fd());
        while let Ok(len) = (&*own).write(&[7; 1 << 14]) {
            own.note_sent(len);
        }
        // A delayed acknowledgement may still make room.
        thread::sleep(Duration::from_millis(250));
        if before.output_bytes > 0 && before == Usage::of(own.as_fd()) {
            return (own, client);
        }
    }
}

/// One round of the thread, in a process of `resident_bytes`.
fn round<S: AsFd>(monitor: &mut Monitor, sockets: &[&Metered<S>], now: Instant, resident_bytes: u64) {
    for handle in sockets.iter().filter_map(|socket| socket.handle.get()) {
        if handle.reports.load(Ordering::Relaxed) != 0 {
            monitor.add(Arc::clone(handle));
        }
    }
    monitor.measure(now);
    monitor.enforce(now, || resident_bytes);
}

fn is_reset(socket: &Metered<TcpStream>) -> bool {
    socket.peer_addr().is_err()
}

#[test]
fn a_reader_that_stalls_holds_little_and_is_counted_until_it_reads() {
    let (own, mut client) = unread();
    let mut monitor = monitor(1 << 20);
    let mut now = Instant::now();
    round(&mut monitor, &[&own], now, 0);
    let held_bytes = monitor.held_bytes();
    assert!((16 * KIB..160 * KIB).contains(&held_bytes), "{held_bytes}");
    now += 10 * QUIET;
    round(&mut monitor, &[&own], now, 0);
    assert!(!is_reset(&own), "it is within the cap");

    client.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
    while let Some(due) = monitor.next_due() {
        let _ = client.read(&mut [0; 1 << 14]);
        round(&mut monitor, &[&own], due, 0);
    }
    assert_eq!(monitor.held_bytes(), 0);
}

#[test]
fn short_replies_are_not_reported_until_they_add_up() {
    let (own, _client) = connection();
    (0..REPORT_BYTES / 128 - 1).for_each(|_| own.note_sent(128));
    assert!(own.handle.get().is_none());
    own.note_sent(128);
    assert_eq!(own.handle().reports.load(Ordering::Relaxed), OUTPUT);
}

#[test]
fn beyond_the_cap_stalled_connections_are_reset_and_others_only_beyond_the_limit() {
    let (stalled, _first) = unread();
    let (slow, _second) = unread();
    let mut monitor = monitor(KIB);
    let now = Instant::now();
    round(&mut monitor, &[&stalled, &slow], now, 0);
    assert!(!is_reset(&stalled) && !is_reset(&slow));
    slow.report_output();
    round(&mut monitor, &[&stalled, &slow], now + QUIET, 0);
    assert!(is_reset(&stalled) && !is_reset(&slow));
    assert_eq!(Usage::of(stalled.as_fd()).held_bytes(), 0);
    round(&mut monitor, &[&stalled, &slow], now + QUIET, 1 << 30);
    assert!(is_reset(&slow));
    assert_eq!(monitor.held_bytes(), 0);
}

#[test]
fn a_burst_of_input_counts_and_is_reset_only_if_the_process_has_no_slack() {
    for slack_bytes in [0, 1 << 20] {
        let (own, mut client) = connection();
        client.write_all(&[7; 10_000]).unwrap();
        own.set_nonblocking(false).unwrap();
        own.peek(&mut [0]).unwrap();
        own.report_input();
        let mut monitor = Monitor::new(Limits {
            cap_bytes: KIB,
            process_bytes: 1 << 30,
            slack_bytes,
        });
        round(&mut monitor, &[&own], Instant::now(), 0);
        assert_eq!(monitor.held_bytes() >= 10_000, slack_bytes == 0);
        round(&mut monitor, &[&own], Instant::now(), 1 << 30);
        assert_eq!(is_reset(&own), slack_bytes == 0);
    }
}

#[test]
fn a_close_discards_only_output_that_has_stalled() {
    for (waited, expected) in [(Duration::ZERO, None), (QUIET, Some(ErrorKind::ConnectionReset))] {
        let (own, mut client) = unread();
        let mut monitor = monitor(1 << 20);
        let now = Instant::now();
        round(&mut monitor, &[&own], now, 0);
        round(&mut monitor, &[&own], now + waited, 0);
        drop(own);
        let read = client.read_to_end(&mut Vec::new());
        assert_eq!(read.err().map(|error| error.kind()), expected);
        monitor.measure(now + 2 * QUIET);
        assert_eq!((monitor.held_bytes(), monitor.next_due()), (0, None));
    }
}

#[test]
fn receive_buffers_share_half_of_the_cap_and_a_lone_one_gets_it_back() {
    let mut monitor = monitor(400 * KIB);
    let now = Instant::now();
    let connections: Vec<_> = (0..4).map(|_| connection()).collect();
    let sockets: Vec<_> = connections.iter().map(|(own, _)| own).collect();
    let grown_kib = |at: usize| (Usage::of(sockets[at].as_fd()).capacity_bytes - FIRST_CAPACITY_BYTES) / KIB;
    // These sizes are within the lowest usual `net.core.rmem_max`.
    for socket in &sockets {
        kernel::set_capacity(socket.as_fd(), FIRST_CAPACITY_BYTES + 200 * KIB);
    }
    sockets[0].report_input();
    round(&mut monitor, &sockets, now, 0);
    assert_eq!(grown_kib(0), 200);

    for socket in &sockets {
        socket.report_input();
    }
    round(&mut monitor, &sockets, now, 0);
    assert!((190..=200).contains(&(0..4).map(grown_kib).sum::<u64>()));

    round(&mut monitor, &sockets, now + QUIET, 0);
    assert_eq!(monitor.next_due(), None, "idle sockets need no timer");
    kernel::set_capacity(sockets[0].as_fd(), FIRST_CAPACITY_BYTES + 200 * KIB);
    sockets[0].report_input();
    round(&mut monitor, &sockets, now + QUIET, 0);
    assert_eq!([0, 1, 2, 3].map(grown_kib), [200, 0, 0, 0]);

    round(&mut monitor, &sockets, now + 2 * QUIET, 0);
    sockets[1].report_input();
    (0..2).for_each(|_| round(&mut monitor, &sockets, now + 2 * QUIET, 0));
    assert_eq!([0, 1, 2, 3].map(grown_kib), [0, 200, 0, 0]);
}

#[test]
fn datagrams_are_counted_and_their_socket_is_left_alone() {
    let own = Metered::new(UdpSocket::bind("127.0.0.1:0").unwrap());
    own.send_to(&[7; 10_000], own.local_addr().unwrap()).unwrap();
    own.peek(&mut [0]).unwrap();
    own.report_input();
    let mut monitor = monitor(KIB);
    let before = Usage::of(own.as_fd());
    round(&mut monitor, &[&own], Instant::now(), 1 << 30);
    assert!(monitor.held_bytes() >= 10_000);
    assert_eq!(Usage::of(own.as_fd()), before);
}
