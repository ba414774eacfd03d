//! A core's TCP listeners and connections, on an io_uring of their own. One system call starts all receives and sends of a turn.
//!
//! # Invariant
//! A socket has at most one receive and one send in flight. Its descriptor and their buffers stay in the slab, untouched, until both
//! completions are seen. If the ring is dropped before that, the buffers are leaked.

use std::cell::RefCell;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::time::Duration;

use generation_node::env::tcp::{Event, SocketId, Tcp};
use io_uring::{IoUring, opcode, squeue, types};
use slab::Slab;
use socket2::{Socket, TcpKeepalive};

/// Operations that one system call starts, and completions that the ring holds. The kernel keeps further ones aside.
const SUBMISSIONS: u32 = 256;
const COMPLETIONS: u32 = 4_096;

/// A receive buffer doubles when it is filled, and halves when it is mostly empty.
const MIN_BUFFER_BYTES: usize = 2 << 10;
const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Memory for sends that a socket keeps between them, in bytes.
const KEPT_BYTES: usize = 32 << 10;

/// The silence after which a peer is probed, so that the connections of dead hosts end.
const KEEPALIVE: Duration = Duration::from_mins(5);

/// The low bits of an operation's user data. The others are its socket, or the index of its listener.
const ACCEPT: u64 = 0;
const RECEIVE: u64 = 1;
const SEND: u64 = 2;

struct Connection {
    socket: Socket,
    input: Vec<u8>,
    output: Vec<u8>,
    sent: usize,
    is_receiving: bool,
    is_sending: bool,
    is_closed: bool,
}

struct Inner {
    ring: IoUring,
    /// Each with whether an accept is in flight. Empty once they are closed.
    listeners: Vec<(Socket, bool)>,
    connections: Slab<Connection>,
    /// Operations that the ring had no room for.
    backlog: Vec<squeue::Entry>,
    completed: Vec<(u64, i32)>,
}

/// See the module.
pub(super) struct TcpRing {
    inner: RefCell<Inner>,
    /// The ring's descriptor once more, to be polled.
    descriptor: OwnedFd,
}

impl TcpRing {
    pub(super) fn new(listeners: Vec<TcpListener>) -> io::Result<Self> {
        let ring = IoUring::builder().setup_cqsize(COMPLETIONS).build(SUBMISSIONS)?;
        // SAFETY: the ring is open, and is not moved or closed before its descriptor has been copied.
        let descriptor = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned()?;
        let mut inner = Inner {
            ring,
            listeners: listeners.into_iter().map(|socket| (socket.into(), false)).collect(),
            connections: Slab::new(),
            backlog: Vec::new(),
            completed: Vec::new(),
        };
        inner.accept();
        Ok(Self {
            inner: RefCell::new(inner),
            descriptor,
        })
    }

    /// Readable while there are events.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Whether there are events, or operations that the kernel has not taken.
    pub(super) fn has_work(&self) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        !inner.ring.completion().is_empty() || inner.is_behind()
    }
}

impl Tcp for TcpRing {
    fn poll(&self, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let inner = &mut *self.inner.borrow_mut();
        let mut completed = std::mem::take(&mut inner.completed);
        completed.extend(inner.ring.completion().map(|entry| (entry.user_data(), entry.result())));
        for (data, result) in completed.drain(..) {
            match (data & 3, (data >> 2) as usize) {
                (ACCEPT, listener) => inner.accepted(listener, result, handle),
                (kind, id) => inner.transferred(id, kind, result, handle),
            }
        }
        inner.completed = completed;
    }

    fn receive(&self, socket: SocketId) {
        self.inner.borrow_mut().receive(socket);
    }

    fn send(&self, socket: SocketId, bytes: &mut Vec<u8>) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        assert!(!connection.is_sending, "the kernel still reads the previous buffer");
        std::mem::swap(&mut connection.output, bytes);
        bytes.clear();
        connection.sent = 0;
        inner.send(socket);
    }

    fn close(&self, socket: SocketId, last: &[u8]) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        // Errors mean that the peer is gone already.
        if !last.is_empty() && !connection.is_sending {
            let _ = connection
                .socket
                .send_with_flags(last, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
        }
        // This completes the operations in flight.
        let _ = connection.socket.shutdown(Shutdown::Both);
        connection.is_closed = true;
        inner.remove_if_done(socket);
    }

    fn flush(&self) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        for entry in std::mem::take(&mut inner.backlog) {
            inner.push(entry);
        }
        if inner.is_behind() {
            inner.submit();
        }
        !inner.ring.completion().is_empty()
    }

    fn resume(&self) {
        self.inner.borrow_mut().accept();
    }

    fn stop_accepting(&self) {
        let inner = &mut *self.inner.borrow_mut();
        // A queued accept names the descriptor, which is about to be closed.
        inner.backlog.retain(|entry| entry.get_user_data() & 3 != ACCEPT);
        inner.submit();
        for (listener, _) in inner.listeners.drain(..) {
            let _ = listener.shutdown(Shutdown::Both);
        }
    }
}

impl Inner {
    fn accept(&mut self) {
        for index in 0..self.listeners.len() {
            let (listener, is_accepting) = &mut self.listeners[index];
            if std::mem::replace(is_accepting, true) {
                continue;
            }
            let accept = opcode::Accept::new(
                types::Fd(listener.as_raw_fd()),
                std::ptr::null_mut(),
                std::ptr::null_mut(),
            );
            let data = ((index as u64) << 2) | ACCEPT;
            self.push(accept.flags(libc::SOCK_CLOEXEC).build().user_data(data));
        }
    }

    fn accepted(&mut self, listener: usize, result: i32, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        if let Some((_, is_accepting)) = self.listeners.get_mut(listener) {
            *is_accepting = false;
        }
        if result < 0 {
            tracing::debug!(error = %io::Error::from_raw_os_error(-result), "cannot accept a TCP connection");
            return;
        }
        self.accept();
        // SAFETY: the kernel has just opened it for this operation, and nobody else knows its number.
        let socket = unsafe { Socket::from_raw_fd(result) };
        let prepared = socket
            .set_tcp_nodelay(true)
            .and_then(|()| socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE)));
        let Ok(Some(remote)) = prepared
            .and_then(|()| socket.peer_addr())
            .map(|address| address.as_socket())
        else {
            return;
        };
        let id = self.connections.insert(Connection {
            socket,
            input: vec![0; MIN_BUFFER_BYTES],
            output: Vec::new(),
            sent: 0,
            is_receiving: false,
            is_sending: false,
            is_closed: false,
        });
        handle(id, Event::Accepted(remote, listener));
    }

    fn receive(&mut self, id: SocketId) {
        let connection = &mut self.connections[id];
        if !std::mem::replace(&mut connection.is_receiving, true) {
            let (socket, input) = (types::Fd(connection.socket.as_raw_fd()), &mut connection.input);
            let receive = opcode::Recv::new(socket, input.as_mut_ptr(), input.len() as u32);
            self.push(receive.build().user_data(((id as u64) << 2) | RECEIVE));
        }
    }

    fn send(&mut self, id: SocketId) {
        let connection = &mut self.connections[id];
        connection.is_sending = true;
        let (socket, rest) = (
            types::Fd(connection.socket.as_raw_fd()),
            &connection.output[connection.sent..],
        );
        let send = opcode::Send::new(socket, rest.as_ptr(), rest.len().min(1 << 30) as u32).flags(libc::MSG_NOSIGNAL);
        self.push(send.build().user_data(((id as u64) << 2) | SEND));
    }

    fn transferred(&mut self, id: SocketId, kind: u64, result: i32, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        *(if kind == SEND {
            &mut connection.is_sending
        } else {
            &mut connection.is_receiving
        }) = false;
        let is_transient = matches!(-result, libc::EINTR | libc::EAGAIN);
        match (kind, usize::try_from(result)) {
            _ if connection.is_closed => self.remove_if_done(id),
            (SEND, _) if is_transient => self.send(id),
            _ if is_transient => self.receive(id),
            (_, Err(_)) | (SEND, Ok(0)) => handle(id, Event::Broken),
            (SEND, Ok(len)) => {
                connection.sent += len;
                let left = connection.output.len() - connection.sent;
                handle(id, Event::Sent(left));
                if left > 0 {
                    self.send(id);
                } else if connection.output.capacity() > KEPT_BYTES {
                    connection.output = Vec::new();
                }
            }
            (_, Ok(0)) => handle(id, Event::Ended),
            (_, Ok(len)) => {
                handle(id, Event::Received(&connection.input[..len]));
                let size = connection.input.len();
                if len == size && size < MAX_BUFFER_BYTES {
                    connection.input = vec![0; size * 2];
                } else if len < size / 8 && size > MIN_BUFFER_BYTES {
                    connection.input = vec![0; size / 2];
                }
            }
        }
    }

    fn remove_if_done(&mut self, id: SocketId) {
        if !self.connections[id].is_receiving && !self.connections[id].is_sending {
            self.connections.remove(id);
        }
    }

    fn push(&mut self, entry: squeue::Entry) {
        if self.ring.submission().is_full() {
            self.submit();
        }
        // SAFETY: the entry points only to the heap buffers of a connection, which the module's invariant keeps valid.
        if unsafe { self.ring.submission().push(&entry) }.is_err() {
            self.backlog.push(entry);
        }
    }

    fn is_behind(&mut self) -> bool {
        let queue = self.ring.submission();
        !queue.is_empty() || queue.cq_overflow() || !self.backlog.is_empty()
    }

    fn submit(&mut self) {
        // What the kernel does not take stays queued for the next turn.
        if let Err(error) = self.ring.submit() {
            tracing::debug!(%error, "the kernel took no TCP operations");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The ring holds on to its sockets for a while after it is closed.
        let open = self.connections.iter().map(|(_, connection)| &connection.socket);
        for socket in open.chain(self.listeners.iter().map(|(socket, _)| socket)) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        for connection in self
            .connections
            .drain()
            .filter(|connection| connection.is_receiving || connection.is_sending)
        {
            std::mem::forget((connection.input, connection.output));
        }
    }
}
