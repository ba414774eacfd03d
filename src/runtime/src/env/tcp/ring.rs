//! A core's TCP listeners and connections, on an io_uring of their own. One system call starts all sends of a turn.
//!
//! A connection with short requests has a *multishot* receive, which stays armed and fills the core's [`provided`] buffers. One that
//! fills such a buffer, or finds none free, receives into a buffer of its own, one operation at a time, until its requests are short
//! again. So do all before Linux 6.0. That buffer grows only up to the [`Ration`]. A backlog beyond the ration is received by a system
//! call into one buffer of the core, so a connection that turns out to have none takes no memory for it.
//!
//! # Invariants
//! - A socket has at most one receive and one send in flight. Its descriptor and their buffers stay in the slab, untouched, until both
//!   completions are seen. If the ring is dropped before that, the buffers are leaked.
//! - What arrives before it is asked for is held in provided buffers, in order, and from [`MAX_HELD`] of them on the receive is
//!   cancelled. So a paused connection takes no memory beyond those.
//! - A connection's own buffer is neither replaced nor received into while it holds bytes that are not reported.

mod provided;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::ops::Range;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

use generation_env::tcp::{Detached, Event, MAX_RECEIVE_BYTES, Ration, SocketId, Tcp};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use slab::Slab;
use socket2::Socket;

use self::provided::{Filled, ProvidedBuffers};
use super::{prepare, shut_down};
use crate::net::buffers::Metered;

/// Operations that one system call starts, and completions that the ring holds. The kernel keeps further ones aside.
const SUBMISSIONS: u32 = 256;
const COMPLETIONS: u32 = 4_096;

/// A connection's own buffer doubles when it is filled, and halves when it is mostly empty.
const MIN_BUFFER_BYTES: usize = provided::BUFFER_BYTES;

/// Arrivals that a connection may hold before its receive is cancelled.
const MAX_HELD: usize = 2;

/// The flags of a multishot receive (Linux, `uapi/linux/io_uring.h`). It waits for bytes before it looks for a buffer, so an idle
/// connection does not get one of its own while the provided ones are taken.
const RECVSEND_POLL_FIRST: u16 = 1 << 0;
const RECV_MULTISHOT: u16 = 1 << 1;

/// The low bits of an operation's user data. The others are its socket, or the index of its listener.
const ACCEPT: u64 = 0;
const RECEIVE: u64 = 1;
const SEND: u64 = 2;
const CANCEL: u64 = 3;

/// A connection's receive operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Receiving {
    No,
    /// Into its own buffer.
    Once,
    Multishot,
    /// A multishot receive, until its last completion.
    Cancelled,
}

/// What a receive has brought.
enum Arrival {
    Bytes(Filled),
    /// A part of the connection's own buffer, which was allocated under a larger ration.
    Own(Range<usize>),
    Ended,
    Broken,
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Connection {
    socket: Metered<Socket>,
    /// Empty while it receives into provided buffers.
    input: Vec<u8>,
    output: Vec<u8>,
    sent: usize,
    receiving: Receiving,
    /// An [`Event::Received`] is asked for.
    is_asked: bool,
    /// It is asked for more than the ration.
    wants_more: bool,
    /// Its receive is being ended so that it can be detached, and is not to be started again.
    is_pausing: bool,
    held: VecDeque<Arrival>,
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
    completed: Vec<cqueue::Entry>,
    /// `None`: the kernel has no multishot receives.
    provided: Option<ProvidedBuffers>,
    /// Connections that have asked for what they hold, or for their backlog.
    due: Vec<SocketId>,
    ration: Ration,
    /// Receives backlogs. It is empty until the first.
    buffer: Vec<u8>,
}

/// See the module.
pub(in crate::env) struct TcpRing {
    inner: RefCell<Inner>,
    /// The ring's descriptor once more, to be polled.
    descriptor: OwnedFd,
}

impl TcpRing {
    pub(super) fn new() -> io::Result<Self> {
        // From Linux 5.19 on, an arrival need not interrupt a core that is awake: its next system call completes the receive.
        let mut builder = IoUring::builder();
        builder.setup_cqsize(COMPLETIONS);
        let ring = builder.clone().setup_coop_taskrun().build(SUBMISSIONS);
        let ring = ring.or_else(|_| builder.build(SUBMISSIONS))?;
        // SAFETY: the ring is open, and is not moved or closed before its descriptor has been copied.
        let descriptor = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned()?;
        let inner = Inner {
            provided: has_multishot(&ring)
                .then(|| ProvidedBuffers::register(&ring).ok())
                .flatten(),
            due: Vec::new(),
            ration: Ration::FULL,
            buffer: Vec::new(),
            ring,
            listeners: Vec::new(),
            connections: Slab::new(),
            backlog: Vec::new(),
            completed: Vec::new(),
        };
        Ok(Self {
            inner: RefCell::new(inner),
            descriptor,
        })
    }

    pub(super) fn listen(&self, listeners: Vec<TcpListener>) {
        let inner = &mut *self.inner.borrow_mut();
        let listeners = listeners.into_iter().map(|socket| (socket.into(), false));
        inner.listeners.extend(listeners);
        inner.accept();
    }

    /// Readable while there are events.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Whether there are events, or operations that the kernel has not taken.
    pub(super) fn has_work(&self) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        inner.has_events() || inner.is_behind()
    }
}

/// Whether the kernel has multishot receives. They cannot be probed for, but came in Linux 6.0 with an operation that can.
fn has_multishot(ring: &IoUring) -> bool {
    let mut probe = io_uring::Probe::new();
    ring.submitter().register_probe(&mut probe).is_ok() && probe.is_supported(opcode::SendZc::CODE)
}

impl Tcp for TcpRing {
    fn poll(&self, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let inner = &mut *self.inner.borrow_mut();
        if !inner.has_events() {
            return;
        }
        while let Some(id) = inner.due.pop() {
            if inner.connections[id].held.is_empty() {
                inner.receive_backlog(id, handle);
            } else {
                inner.report_held(id, handle);
            }
        }
        let mut completed = std::mem::take(&mut inner.completed);
        completed.extend(inner.ring.completion());
        for completion in &completed {
            let data = completion.user_data();
            let result = completion.result();
            match (data & 3, (data >> 2) as usize) {
                (ACCEPT, listener) => inner.accepted(listener, result, handle),
                (SEND, id) => inner.sent(id, result, handle),
                (RECEIVE, id) if inner.connections[id].receiving == Receiving::Once => {
                    inner.received_once(id, result, handle);
                }
                (RECEIVE, id) => inner.received(id, completion, handle),
                // The receive that was cancelled reports its end itself.
                _ => {}
            }
        }
        completed.clear();
        inner.completed = completed;
    }

    fn receive(&self, socket: SocketId) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        connection.is_pausing = false;
        if std::mem::replace(&mut connection.is_asked, true) {
            return;
        }
        if connection.held.is_empty() {
            inner.receive(socket);
        } else {
            inner.due.push(socket);
        }
    }

    fn receive_more(&self, socket: SocketId) {
        self.inner.borrow_mut().connections[socket].wants_more = true;
        self.receive(socket);
    }

    fn set_ration(&self, ration: Ration) {
        self.inner.borrow_mut().ration = ration;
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
        // This completes the operations in flight.
        shut_down(&connection.socket, last, connection.is_sending);
        connection.is_closed = true;
        for arrival in std::mem::take(&mut connection.held) {
            inner.report(socket, arrival, &mut |_, _| ());
        }
        inner.due.retain(|due| *due != socket);
        inner.remove_if_done(socket);
    }

    fn detach(&self, socket: SocketId) -> Option<Detached> {
        if !self.inner.borrow().connections[socket].held.is_empty() {
            self.receive(socket);
            return None;
        }
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        assert!(!connection.is_sending, "the kernel still reads the last send's buffer");
        if connection.receiving == Receiving::No {
            inner.due.retain(|due| *due != socket);
            return Some(Detached(Box::new(inner.connections.remove(socket).socket)));
        }
        (connection.is_asked, connection.is_pausing) = (true, true);
        if connection.receiving == Receiving::Multishot {
            connection.receiving = Receiving::Cancelled;
        }
        let cancel = opcode::AsyncCancel::new(((socket as u64) << 2) | RECEIVE);
        inner.push(cancel.build().user_data(CANCEL));
        None
    }

    fn attach(&self, socket: Detached) -> Option<SocketId> {
        let connection = Connection::new(*socket.0.downcast().ok()?);
        Some(self.inner.borrow_mut().connections.insert(connection))
    }

    fn flush(&self) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        if inner.is_behind() {
            for entry in std::mem::take(&mut inner.backlog) {
                inner.push(entry);
            }
            inner.submit();
        }
        inner.has_events()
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
        let Some(remote) = prepare(&socket) else { return };
        let id = self.connections.insert(Connection::new(Metered::new(socket)));
        handle(id, Event::Accepted(remote, listener));
    }

    /// Starts a receive, if one is asked for and none is in flight.
    #[inline]
    fn receive(&mut self, id: SocketId) {
        let connection = &mut self.connections[id];
        if connection.receiving != Receiving::No || !connection.is_asked {
            return;
        }
        if connection.wants_more {
            return self.due.push(id);
        }
        let socket = types::Fd(connection.socket.as_raw_fd());
        let input = &mut connection.input;
        let receive = if input.is_empty() && self.provided.is_some() {
            connection.receiving = Receiving::Multishot;
            let receive = opcode::Recv::new(socket, std::ptr::null_mut(), 0).buf_group(provided::GROUP);
            let receive = receive.ioprio(RECV_MULTISHOT | RECVSEND_POLL_FIRST).build();
            receive.flags(squeue::Flags::BUFFER_SELECT)
        } else {
            connection.receiving = Receiving::Once;
            if input.is_empty() {
                *input = vec![0; MIN_BUFFER_BYTES.min(self.ration.receive_bytes)];
            }
            opcode::Recv::new(socket, input.as_mut_ptr(), input.len() as u32).build()
        };
        self.push(receive.user_data(((id as u64) << 2) | RECEIVE));
    }

    /// Goes on after a receive has ended without an event.
    fn receive_again(&mut self, id: SocketId, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        if connection.is_pausing && connection.receiving == Receiving::No && connection.held.is_empty() {
            (connection.is_asked, connection.is_pausing) = (false, false);
            return handle(id, Event::Paused);
        }
        self.receive(id);
    }

    fn send(&mut self, id: SocketId) {
        let connection = &mut self.connections[id];
        connection.is_sending = true;
        let socket = types::Fd(connection.socket.as_raw_fd());
        let rest = &connection.output[connection.sent..];
        let send = opcode::Send::new(socket, rest.as_ptr(), rest.len().min(1 << 30) as u32).flags(libc::MSG_NOSIGNAL);
        self.push(send.build().user_data(((id as u64) << 2) | SEND));
    }

    fn sent(&mut self, id: SocketId, result: i32, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        connection.is_sending = false;
        match usize::try_from(result) {
            _ if connection.is_closed => self.remove_if_done(id),
            Err(_) if is_transient(result) => self.send(id),
            Err(_) | Ok(0) => handle(id, Event::Broken),
            Ok(len) => {
                connection.sent += len;
                connection.socket.note_sent(len);
                let left = connection.output.len() - connection.sent;
                handle(id, Event::Sent(left));
                if left > 0 {
                    self.send(id);
                } else if connection.output.capacity() > self.ration.kept_bytes {
                    connection.output = Vec::new();
                }
            }
        }
    }

    /// Handles the completion of a receive into the connection's own buffer.
    fn received_once(&mut self, id: SocketId, result: i32, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        connection.receiving = Receiving::No;
        if connection.is_closed {
            return self.remove_if_done(id);
        }
        if is_transient(result) {
            return self.receive_again(id, handle);
        }
        connection.is_asked = false;
        match usize::try_from(result) {
            Err(_) => handle(id, Event::Broken),
            Ok(0) => handle(id, Event::Ended),
            Ok(len) => {
                let size = connection.input.len();
                if len == size {
                    connection.socket.report_input();
                }
                let most_bytes = self.ration.receive_bytes;
                if connection.wants_more || (most_bytes < MAX_RECEIVE_BYTES && size >= most_bytes && len >= most_bytes)
                {
                    connection.held.push_back(Arrival::Own(0..len));
                    return self.report_held(id, handle);
                }
                handle(id, Event::Received(&connection.input[..len]));
                if len == size && size < most_bytes {
                    connection.input = vec![0; (size * 2).min(most_bytes)];
                } else if size > most_bytes || (len < size && size <= MIN_BUFFER_BYTES && self.provided.is_some()) {
                    connection.input = Vec::new();
                } else if len < size / 8 && size > MIN_BUFFER_BYTES {
                    connection.input = vec![0; (size / 2).max(MIN_BUFFER_BYTES)];
                }
            }
        }
    }

    /// Receives what waits in the kernel for a connection that wants more than the ration.
    fn receive_backlog(&mut self, id: SocketId, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        connection.wants_more = false;
        connection.input = Vec::new();
        self.buffer.resize(MAX_RECEIVE_BYTES, 0);
        let buffer = &mut self.buffer[..];
        let received = rustix::io::retry_on_intr(|| recv(&*connection.socket, &mut *buffer, RecvFlags::DONTWAIT));
        let is_full = matches!(received, Ok((MAX_RECEIVE_BYTES, _)));
        if is_full {
            connection.socket.report_input();
        }
        connection.is_asked = matches!(received, Err(Errno::AGAIN));
        match received {
            Err(Errno::AGAIN) => self.receive_again(id, handle),
            Err(_) => handle(id, Event::Broken),
            Ok((0, _)) => handle(id, Event::Ended),
            Ok((len, _)) => handle(id, Event::Received(&self.buffer[..len])),
        }
        handle(id, Event::Backlog(is_full));
    }

    /// Handles a completion of a multishot receive.
    fn received(&mut self, id: SocketId, completion: &cqueue::Entry, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        let result = completion.result();
        if !cqueue::more(completion.flags()) {
            connection.receiving = Receiving::No;
        }
        let filled = Filled::of(completion);
        let is_long = filled
            .as_ref()
            .is_some_and(|filled| filled.len() == provided::BUFFER_BYTES);
        // With so small a ration it will be paused, and a buffer of its own would take no more than a provided one.
        let is_cut = is_long && self.ration.receive_bytes <= provided::BUFFER_BYTES;
        if (is_long && !is_cut) || result == -libc::ENOBUFS {
            let size = (MIN_BUFFER_BYTES << usize::from(is_long)).min(self.ration.receive_bytes);
            connection.input.resize(size.max(connection.input.len()), 0);
        }
        let arrival = match filled {
            Some(filled) if result > 0 => Some(Arrival::Bytes(filled)),
            unused => {
                if let Some((provided, unused)) = self.provided.as_mut().zip(unused) {
                    provided.give_back(unused);
                }
                let is_broken = result < 0 && result != -libc::ENOBUFS && !is_transient(result);
                (result == 0)
                    .then_some(Arrival::Ended)
                    .or(is_broken.then_some(Arrival::Broken))
            }
        };
        if connection.is_closed {
            if let Some(arrival) = arrival {
                self.report(id, arrival, &mut |_, _| ());
            }
            return self.remove_if_done(id);
        }
        match arrival {
            None => return self.receive_again(id, handle),
            // Nothing is held then, because the connections that were due have come first.
            Some(arrival) if connection.is_asked && !is_cut && !connection.wants_more => {
                connection.is_asked = false;
                self.report(id, arrival, handle);
            }
            Some(arrival) => {
                connection.held.push_back(arrival);
                if connection.is_asked {
                    self.report_held(id, handle);
                }
            }
        }
        let connection = &mut self.connections[id];
        if connection.receiving == Receiving::Multishot && (is_long || connection.held.len() >= MAX_HELD) {
            connection.receiving = Receiving::Cancelled;
            connection.socket.report_input();
            let cancel = opcode::AsyncCancel::new(completion.user_data());
            self.push(cancel.build().user_data(CANCEL));
        }
    }

    /// Reports as much of what a connection holds as one receive may take, and then its backlog.
    fn report_held(&mut self, id: SocketId, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let connection = &mut self.connections[id];
        connection.is_asked = false;
        let wants_more = std::mem::take(&mut connection.wants_more);
        let most_bytes = if wants_more {
            MAX_RECEIVE_BYTES
        } else {
            self.ration.receive_bytes
        };
        let mut reported_bytes = 0;
        let mut was_filled = false;
        while reported_bytes < most_bytes {
            let connection = &mut self.connections[id];
            // An end is reported by itself, after the bytes before it were processed.
            let is_next =
                |arrival: &mut Arrival| reported_bytes == 0 || matches!(arrival, Arrival::Bytes(_) | Arrival::Own(_));
            let Some(mut arrival) = connection.held.pop_front_if(is_next) else {
                break;
            };
            let mut frees_input = false;
            match &mut arrival {
                Arrival::Bytes(filled) => {
                    reported_bytes += filled.len();
                    was_filled = filled.len() == provided::BUFFER_BYTES;
                }
                Arrival::Own(range) => {
                    let rest = range.end.min(range.start + most_bytes)..range.end;
                    range.end = rest.start;
                    reported_bytes += range.len();
                    was_filled = rest.end == connection.input.len();
                    frees_input = rest.is_empty();
                    if !frees_input {
                        connection.held.push_front(Arrival::Own(rest));
                    }
                }
                Arrival::Ended | Arrival::Broken => return self.report(id, arrival, handle),
            }
            self.report(id, arrival, handle);
            if frees_input {
                self.connections[id].input = Vec::new();
            }
        }
        let has_backlog = was_filled || !self.connections[id].held.is_empty();
        if wants_more || (has_backlog && reported_bytes >= most_bytes && most_bytes < MAX_RECEIVE_BYTES) {
            handle(id, Event::Backlog(has_backlog));
        }
    }

    #[inline]
    fn report(&mut self, id: SocketId, arrival: Arrival, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        match arrival {
            Arrival::Bytes(filled) => {
                let provided = self.provided.as_mut().expect("invariant: the buffer is a provided one");
                handle(id, Event::Received(provided.bytes(&filled)));
                provided.give_back(filled);
            }
            Arrival::Own(range) => handle(id, Event::Received(&self.connections[id].input[range])),
            Arrival::Ended => handle(id, Event::Ended),
            Arrival::Broken => handle(id, Event::Broken),
        }
    }

    fn has_events(&mut self) -> bool {
        !self.due.is_empty() || !self.ring.completion().is_empty()
    }

    fn remove_if_done(&mut self, id: SocketId) {
        if !self.connections[id].is_in_flight() {
            self.connections.remove(id);
        }
    }

    fn push(&mut self, entry: squeue::Entry) {
        if self.ring.submission().is_full() {
            self.submit();
        }
        // SAFETY: the entry points only to the heap buffers of a connection or the provided ones, which the module's invariant keeps valid.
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

impl Connection {
    const fn new(socket: Metered<Socket>) -> Self {
        Self {
            socket,
            input: Vec::new(),
            output: Vec::new(),
            sent: 0,
            receiving: Receiving::No,
            is_asked: false,
            wants_more: false,
            is_pausing: false,
            held: VecDeque::new(),
            is_sending: false,
            is_closed: false,
        }
    }

    fn is_in_flight(&self) -> bool {
        self.receiving != Receiving::No || self.is_sending
    }
}

/// Whether an operation with this result should be repeated. A cancellation may hit the receive after the one that it was for.
const fn is_transient(result: i32) -> bool {
    matches!(-result, libc::EINTR | libc::EAGAIN | libc::ECANCELED)
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The ring holds on to its sockets for a while after it is closed.
        let open = self.connections.iter().map(|(_, connection)| &*connection.socket);
        for socket in open.chain(self.listeners.iter().map(|(socket, _)| socket)) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        for connection in self.connections.drain().filter(Connection::is_in_flight) {
            std::mem::forget((connection.input, connection.output, self.provided.take()));
        }
    }
}
