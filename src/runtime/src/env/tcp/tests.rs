//! The contract of [`Tcp`], which both backends keep.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use generation_env::tcp::{Event, MAX_RECEIVE_BYTES, Ration, SocketId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;

use super::*;

/// A listener, and what its connections have reported.
struct Server {
    sockets: Sockets,
    tcp: Rc<dyn Tcp>,
    address: SocketAddr,
    accepted: Vec<SocketId>,
    received: Vec<u8>,
    backlog: Option<bool>,
    left: Option<usize>,
    is_ended: bool,
    is_broken: bool,
}

fn on_each_backend(test: impl Fn(Server)) {
    for backend in [Backend::Epoll, Backend::IoUring] {
        if backend == Backend::IoUring && lacks_io_uring() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sockets = Sockets::new(backend).unwrap();
        test(Server {
            address: listener.local_addr().unwrap(),
            tcp: sockets.listen(vec![listener]).unwrap(),
            sockets,
            accepted: Vec::new(),
            received: Vec::new(),
            backlog: None,
            left: None,
            is_ended: false,
            is_broken: false,
        });
    }
}

/// Reports the test as skipped if so.
pub(super) fn lacks_io_uring() -> bool {
    let probed = generation_host::preflight::io_uring();
    probed.is_err_and(|error| {
        generation_testkit::skip(&error.to_string());
        true
    })
}

pub(super) fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(len.div_ceil(251));
    bytes.truncate(len);
    bytes
}

impl Server {
    fn connect(&mut self) -> (TcpStream, SocketId) {
        let client = TcpStream::connect(self.address).unwrap();
        let count = self.accepted.len();
        self.until(None, |server| server.accepted.len() > count);
        (client, self.accepted[count])
    }

    /// Whether there is work, or some arrives in time.
    fn wakes(&self, within_s: i64) -> bool {
        let mut descriptors = [PollFd::from_borrowed_fd(self.sockets.descriptor(), PollFlags::IN)];
        let timeout = Timespec {
            tv_sec: within_s,
            tv_nsec: 0,
        };
        self.sockets.has_work() || poll(&mut descriptors, Some(&timeout)) != Ok(0)
    }

    fn poll(&mut self) {
        self.tcp.poll(&mut |id, event| match event {
            Event::Accepted(..) => self.accepted.push(id),
            Event::Received(bytes) => self.received.extend_from_slice(bytes),
            Event::Backlog(has_backlog) => self.backlog = Some(has_backlog),
            Event::Sent(left) => self.left = Some(left),
            Event::Ended => self.is_ended = true,
            Event::Broken => self.is_broken = true,
            Event::Paused => {}
        });
    }

    /// Takes turns, in which the `reading` connection asks for more, until a condition holds.
    fn until(&mut self, reading: Option<SocketId>, holds: impl Fn(&Self) -> bool) {
        while !holds(self) {
            if let Some(id) = reading {
                self.tcp.receive(id);
            }
            self.tcp.flush();
            assert!(self.wakes(60), "nothing happens");
            self.poll();
        }
    }

    /// Takes turns until the core would sleep.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            self.tcp.flush();
            if !self.wakes(0) {
                return;
            }
            self.poll();
        }
        panic!("the core never sleeps");
    }
}

#[test]
fn bytes_and_an_end_that_arrive_unasked_wait_and_let_the_core_sleep() {
    for len in [5, MAX_RECEIVE_BYTES, MAX_RECEIVE_BYTES + 5] {
        on_each_backend(|mut server| {
            let (mut client, id) = server.connect();
            client.write_all(&pattern(len)).unwrap();
            drop(client);
            server.settle();
            assert!(server.received.is_empty() && !server.is_ended);
            server.until(Some(id), |server| server.is_ended);
            assert!(server.received == pattern(len));
        });
    }
}

#[test]
fn a_socket_that_is_detached_again_and_again_loses_no_byte_and_not_its_end() {
    const LEN: usize = 1 << 20;
    on_each_backend(|mut server| {
        let (mut client, mut id) = server.connect();
        let reattach = |server: &mut Server, id| loop {
            if let Some(detached) = server.tcp.detach(id) {
                return server.tcp.attach(detached).unwrap();
            }
            server.tcp.flush();
            assert!(server.wakes(60), "no event follows");
            server.poll();
        };
        server.tcp.receive(id);
        server.settle();
        id = reattach(&mut server, id);
        let writer = std::thread::spawn(move || {
            let bytes = pattern(LEN);
            let lens = [7, 300, 50_000];
            let mut rest = &bytes[..];
            for len in lens.into_iter().cycle() {
                let Some(part) = rest.split_off(..len) else { break };
                client.write_all(part).unwrap();
                std::thread::yield_now();
            }
            client.write_all(rest).unwrap();
        });
        while !server.is_ended {
            let len = server.received.len();
            server.until(Some(id), |server| server.received.len() > len || server.is_ended);
            if !server.is_ended {
                server.tcp.receive(id);
                id = reattach(&mut server, id);
            }
        }
        writer.join().unwrap();
        assert!(server.received == pattern(LEN));
    });
}

#[test]
fn a_ration_cuts_a_receive_that_is_asked_for_already_and_the_rest_comes_on_request() {
    const RATION_BYTES: usize = 2 << 10;
    for (earlier_len, len) in [(0, 40_000), (1 << 20, 40_000), (0, RATION_BYTES)] {
        on_each_backend(|mut server| {
            let (mut client, id) = server.connect();
            // Long input lets the connection's own buffer grow.
            for _ in 0..earlier_len / 32_000 {
                client.write_all(&pattern(32_000)).unwrap();
                server.until(Some(id), |server| server.received.len() == 32_000);
                server.received.clear();
            }
            server.tcp.receive(id);
            server.settle();
            server.tcp.set_ration(Ration {
                receive_bytes: RATION_BYTES,
                kept_bytes: 0,
            });
            client.write_all(&pattern(len)).unwrap();
            server.until(None, |server| server.backlog.is_some());
            server.settle();
            assert_eq!((server.received.len(), server.backlog), (RATION_BYTES, Some(true)));
            while server.backlog.take() == Some(true) {
                server.tcp.receive_more(id);
                server.until(None, |server| server.backlog.is_some());
            }
            drop(client);
            server.until(Some(id), |server| server.is_ended);
            assert!(server.received == pattern(len));
        });
    }
}

#[test]
fn bytes_behind_urgent_data_arrive() {
    on_each_backend(|mut server| {
        let (mut client, id) = server.connect();
        client.set_nodelay(true).unwrap();
        client.write_all(b"one").unwrap();
        SockRef::from(&client).send_out_of_band(b"!").unwrap();
        client.write_all(b"two").unwrap();
        server.settle();
        server.until(Some(id), |server| server.received == b"onetwo");
    });
}

#[test]
fn a_long_send_waits_for_its_reader_and_breaks_without_one() {
    const LEN: usize = 16 << 20;
    on_each_backend(|mut server| {
        let (mut client, id) = server.connect();
        server.tcp.send(id, &mut pattern(LEN));
        server.settle();
        assert_ne!(server.left, Some(0));
        let reader = std::thread::spawn(move || {
            let mut bytes = vec![0; LEN];
            client.read_exact(&mut bytes).unwrap();
            (client, bytes)
        });
        server.until(None, |server| server.left == Some(0));
        let (client, bytes) = reader.join().unwrap();
        assert!(bytes == pattern(LEN));
        server.tcp.send(id, &mut vec![0; 4 * LEN]);
        server.settle();
        drop(client);
        server.until(None, |server| server.is_broken);
    });
}

#[test]
fn a_closed_connection_gets_its_last_bytes_and_leaves_no_event_to_the_next() {
    on_each_backend(|mut server| {
        let (mut client, id) = server.connect();
        server.tcp.send(id, &mut b"reply, ".to_vec());
        server.until(None, |server| server.left == Some(0));
        server.tcp.receive(id);
        server.tcp.close(id, b"last");
        let mut text = String::new();
        client.read_to_string(&mut text).unwrap();
        assert_eq!(text, "reply, last");

        let (_client, id) = server.connect();
        server.left = None;
        server.tcp.send(id, &mut b"unreported".to_vec());
        server.tcp.flush();
        server.tcp.close(id, &[]);
        let (_client, id) = server.connect();
        server.tcp.receive(id);
        server.settle();
        assert!(server.left.is_none() && !server.is_ended && !server.is_broken);
    });
}

#[test]
fn a_burst_of_connections_is_accepted_until_the_listener_stops() {
    on_each_backend(|mut server| {
        let clients: Vec<_> = (0..50).map(|_| TcpStream::connect(server.address).unwrap()).collect();
        server.until(None, |server| server.accepted.len() == clients.len());
        server.tcp.stop_accepting();
        server.settle();
        assert!(TcpStream::connect(server.address).is_err());
    });
}
