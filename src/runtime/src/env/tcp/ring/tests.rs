use std::io::Write as _;
use std::net::TcpStream;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;
use crate::env::tcp::tests::{lacks_io_uring, pattern};

/// A listener, and what its connections have reported.
struct Server {
    ring: TcpRing,
    address: std::net::SocketAddr,
    accepted: Vec<SocketId>,
    received: Vec<Vec<u8>>,
    ended: Vec<SocketId>,
}

impl Server {
    fn new(has_provided: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let ring = TcpRing::new().unwrap();
        ring.listen(vec![listener]);
        if !has_provided {
            std::mem::forget(ring.inner.borrow_mut().provided.take());
        }
        Self {
            ring,
            address,
            accepted: Vec::new(),
            received: Vec::new(),
            ended: Vec::new(),
        }
    }

    fn connect(&mut self) -> (TcpStream, SocketId) {
        let client = TcpStream::connect(self.address).unwrap();
        let count = self.accepted.len();
        client.set_nodelay(true).unwrap();
        self.until(&[], |server| server.accepted.len() > count);
        let id = self.accepted[count];
        self.received.resize(self.received.len().max(id + 1), Vec::new());
        (client, id)
    }

    /// Takes turns, in which the `reading` connections ask for more, until a condition holds.
    fn until(&mut self, reading: &[SocketId], holds: impl Fn(&Self) -> bool) {
        while !holds(self) {
            for id in reading {
                self.ring.receive(*id);
            }
            self.ring.flush();
            while !self.ring.has_work() {
                let mut descriptors = [PollFd::from_borrowed_fd(self.ring.descriptor(), PollFlags::IN)];
                let never = Timespec { tv_sec: 60, tv_nsec: 0 };
                assert_ne!(poll(&mut descriptors, Some(&never)), Ok(0), "nothing happens");
            }
            self.ring.poll(&mut |id, event| match event {
                Event::Accepted(..) => self.accepted.push(id),
                Event::Received(bytes) => self.received[id].extend_from_slice(bytes),
                Event::Ended | Event::Broken => self.ended.push(id),
                Event::Sent(_) | Event::Backlog(_) | Event::Paused => {}
            });
        }
    }

    fn receiving(&self, id: SocketId) -> Receiving {
        self.ring.inner.borrow().connections[id].receiving
    }

    fn has_provided(&self) -> bool {
        self.ring.inner.borrow().provided.is_some()
    }
}

#[test]
fn short_and_long_requests_arrive_whole_and_in_order() {
    if lacks_io_uring() {
        return;
    }
    for has_provided in [true, false] {
        let mut server = Server::new(has_provided);
        let (mut client, id) = server.connect();
        let mut sent = Vec::new();
        let lens = [10, provided::BUFFER_BYTES, 20, 50_000, 3_000]
            .into_iter()
            .chain([30; 12]);
        for bytes in lens.map(pattern) {
            client.write_all(&bytes).unwrap();
            sent.extend(bytes);
            server.until(&[id], |server| server.received[id].len() >= sent.len());
        }
        assert_eq!(server.received[id], sent);
        assert_eq!(server.receiving(id) == Receiving::Multishot, server.has_provided());
        drop(client);
        server.until(&[id], |server| server.ended == [id]);
    }
}

#[test]
fn a_connection_that_does_not_ask_is_paused_and_loses_nothing() {
    if lacks_io_uring() {
        return;
    }
    let mut server = Server::new(true);
    let (mut client, id) = server.connect();
    client.write_all(b"first").unwrap();
    server.until(&[id], |server| !server.received[id].is_empty());
    let rest = pattern(40_000);
    client.write_all(&rest).unwrap();
    drop(client);
    server.until(&[], |server| server.receiving(id) == Receiving::No);
    assert_eq!((&server.received[id][..], server.ended.len()), (&b"first"[..], 0));
    server.until(&[id], |server| server.ended == [id]);
    assert_eq!(server.received[id][5..], rest);
}

#[test]
fn paused_connections_that_hold_all_provided_buffers_stop_nobody_and_give_them_back() {
    if lacks_io_uring() {
        return;
    }
    let mut server = Server::new(true);
    if !server.has_provided() {
        return;
    }
    let held = |server: &Server| {
        let inner = server.ring.inner.borrow();
        inner.connections.iter().map(|(_, it)| it.held.len()).sum::<usize>()
    };
    let mut paused = Vec::new();
    while held(&server) < 1_024 {
        let (mut client, id) = server.connect();
        client.write_all(b"x").unwrap();
        server.until(&[id], |server| !server.received[id].is_empty());
        client.write_all(&pattern(32_000)).unwrap();
        server.until(&[], |server| server.receiving(id) == Receiving::No);
        paused.push((client, id));
    }
    let (mut client, id) = server.connect();
    let mut exchange = |server: &mut Server| {
        let len = server.received[id].len();
        client.write_all(b"ping").unwrap();
        server.until(&[id], |server| server.received[id].len() == len + 4);
        server.receiving(id)
    };
    assert_eq!(exchange(&mut server), Receiving::No);
    for (_, id) in &paused {
        server.ring.close(*id, &[]);
    }
    assert_eq!(exchange(&mut server), Receiving::Multishot);
}
