//! A core's TCP listeners and connections on epoll, with one system call for each receive and each send.
//!
//! A socket is registered once, edge-triggered, and its readiness is remembered until a call finds that it has ended. All connections
//! receive into one buffer, and only when they are asked to. So a paused connection takes no memory here.
//!
//! # Invariants
//! - A connection that can make progress is in `due` (it has an event to report or bytes to receive) or in `unsent`.
//! - Those lists and the kernel's events are hints: the connection's own state decides what is done. So an entry may outlive its
//!   connection, and meet the next one with that id.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use generation_env::tcp::{Detached, Event, MAX_RECEIVE_BYTES, Ration, SocketId, Tcp};
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use slab::Slab;
use socket2::Socket;

use super::{prepare, send_now, shut_down};
use crate::net::buffers::Metered;

/// Events that one system call takes. The kernel keeps further ones for the next.
const EVENTS: usize = 1_024;

/// Set in the data of a listener's events. The other bits are its index, or a connection's id.
const LISTENER: u64 = 1 << 63;

/// Events after which a short receive does not prove that nothing is left: an end or an error may follow the bytes, and a receive stops
/// at urgent data.
const IRREGULAR: EventFlags = EventFlags::RDHUP
    .union(EventFlags::HUP)
    .union(EventFlags::ERR)
    .union(EventFlags::PRI);

/// The events of a connection.
const INTEREST: EventFlags = IRREGULAR
    .union(EventFlags::IN)
    .union(EventFlags::OUT)
    .union(EventFlags::ET);

/// What is known of a listener's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backlog {
    Empty,
    Ready,
    /// An accept has failed. The next waits for [`Tcp::resume`].
    Suspended,
}

/// What is known of a connection's receive queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Input {
    Empty,
    /// Readable until a receive is short.
    Bytes,
    /// Readable until a receive would block; see [`IRREGULAR`].
    Irregular,
}

/// The state of a connection's send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sending {
    No,
    Queued,
    /// The socket's buffer is full.
    Blocked,
}

struct Connection {
    socket: Metered<Socket>,
    input: Input,
    /// An [`Event::Received`] is asked for.
    is_asked: bool,
    /// It is asked for more than the ration.
    wants_more: bool,
    output: Vec<u8>,
    sent: usize,
    sending: Sending,
    /// The result of its last send, until it is reported.
    unreported: Option<Event<'static>>,
}

/// Whether the next poll asks the kernel for events. Of two polls in a row at least one has new events, so nobody starves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asking {
    Must,
    /// The last poll had new events, so a flush may spare the next one the call.
    May,
    /// The poll follows a flush, for the results of its sends.
    Spared,
    /// A spin has just asked.
    Done,
}

struct Inner {
    /// Empty once they are closed.
    listeners: Vec<(Socket, Backlog)>,
    connections: Slab<Connection>,
    due: Vec<SocketId>,
    unsent: Vec<SocketId>,
    asking: Asking,
    events: Vec<epoll::Event>,
    buffer: Box<[u8]>,
    ration: Ration,
}

/// See the module.
pub(in crate::env) struct TcpEpoll {
    inner: RefCell<Inner>,
    epoll: OwnedFd,
}

impl TcpEpoll {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            inner: RefCell::new(Inner {
                listeners: Vec::new(),
                connections: Slab::new(),
                due: Vec::new(),
                unsent: Vec::new(),
                asking: Asking::Must,
                events: Vec::with_capacity(EVENTS),
                buffer: vec![0; MAX_RECEIVE_BYTES].into(),
                ration: Ration::FULL,
            }),
        })
    }

    pub(super) fn listen(&self, listeners: Vec<TcpListener>) -> io::Result<()> {
        let all = &mut self.inner.borrow_mut().listeners;
        for listener in listeners {
            listener.set_nonblocking(true)?;
            let data = EventData::new_u64(LISTENER | all.len() as u64);
            epoll::add(&self.epoll, &listener, data, EventFlags::IN | EventFlags::ET)?;
            all.push((listener.into(), Backlog::Empty));
        }
        Ok(())
    }

    /// Readable while the kernel has events.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    /// Whether there is something to report, to accept or to send.
    pub(super) fn has_work(&self) -> bool {
        let inner = self.inner.borrow();
        let mut backlogs = inner.listeners.iter().map(|(_, backlog)| *backlog);
        !inner.due.is_empty() || !inner.unsent.is_empty() || backlogs.any(|backlog| backlog == Backlog::Ready)
    }

    /// Takes in the kernel's events.
    pub(super) fn refresh(&self) {
        let inner = &mut *self.inner.borrow_mut();
        inner.take_events(&self.epoll);
        if !inner.due.is_empty() {
            inner.asking = Asking::Done;
        }
    }
}

impl Tcp for TcpEpoll {
    fn poll(&self, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let inner = &mut *self.inner.borrow_mut();
        inner.asking = match inner.asking {
            Asking::Spared => Asking::Must,
            Asking::Done => Asking::May,
            Asking::Must | Asking::May => {
                inner.take_events(&self.epoll);
                Asking::May
            }
        };
        for id in inner.due.drain(..) {
            if let Some(connection) = inner.connections.get_mut(id) {
                if let Some(sent) = connection.unreported.take() {
                    handle(id, sent);
                }
                if connection.wants_more || inner.ration.receive_bytes < MAX_RECEIVE_BYTES {
                    connection.receive_rationed(&mut inner.buffer, inner.ration, &mut |event| handle(id, event));
                } else if let Some(received) = connection.receive(&mut inner.buffer) {
                    handle(id, received);
                }
            }
        }
        for listener in 0..inner.listeners.len() {
            inner.accept(&self.epoll, listener, handle);
        }
    }

    fn receive(&self, socket: SocketId) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        if !std::mem::replace(&mut connection.is_asked, true) && connection.input != Input::Empty {
            inner.due.push(socket);
        }
    }

    fn receive_more(&self, socket: SocketId) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        connection.is_asked = true;
        if !std::mem::replace(&mut connection.wants_more, true) {
            inner.due.push(socket);
        }
    }

    fn set_ration(&self, ration: Ration) {
        self.inner.borrow_mut().ration = ration;
    }

    fn send(&self, socket: SocketId, bytes: &mut Vec<u8>) {
        let inner = &mut *self.inner.borrow_mut();
        let connection = &mut inner.connections[socket];
        assert!(connection.sending == Sending::No, "the previous send is not complete");
        std::mem::swap(&mut connection.output, bytes);
        bytes.clear();
        (connection.sent, connection.sending) = (0, Sending::Queued);
        inner.unsent.push(socket);
    }

    fn close(&self, socket: SocketId, last: &[u8]) {
        // Closing its descriptor takes it out of the epoll set.
        let connection = self.inner.borrow_mut().connections.remove(socket);
        shut_down(&connection.socket, last, connection.sending != Sending::No);
    }

    fn detach(&self, socket: SocketId) -> Option<Detached> {
        let connection = self.inner.borrow_mut().connections.remove(socket);
        assert!(connection.sending == Sending::No, "the last send is not complete");
        // If it stayed in the set, its events would only be hints.
        let _ = epoll::delete(&self.epoll, &connection.socket);
        Some(Detached(Box::new(connection.socket)))
    }

    fn attach(&self, socket: Detached) -> Option<SocketId> {
        let socket: Metered<Socket> = *socket.0.downcast().ok()?;
        let inner = &mut *self.inner.borrow_mut();
        // The kernel reports what has arrived already as an event.
        let data = EventData::new_u64(inner.connections.vacant_key() as u64);
        epoll::add(&self.epoll, &socket, data, INTEREST).ok()?;
        Some(inner.connections.insert(Connection::new(socket)))
    }

    fn flush(&self) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        inner.unsent.retain(|&id| {
            let Some(connection) = inner.connections.get_mut(id) else {
                return false;
            };
            if let Some(event) = connection.send(inner.ration.kept_bytes) {
                connection.unreported = Some(event);
                inner.due.push(id);
            }
            connection.sending == Sending::Queued
        });
        let has_events = !inner.due.is_empty();
        if has_events && inner.asking == Asking::May {
            inner.asking = Asking::Spared;
        }
        has_events
    }

    fn resume(&self) {
        for (_, backlog) in &mut self.inner.borrow_mut().listeners {
            if *backlog == Backlog::Suspended {
                *backlog = Backlog::Ready;
            }
        }
    }

    fn stop_accepting(&self) {
        self.inner.borrow_mut().listeners.clear();
    }
}

impl Inner {
    /// Notes which sockets have become ready, without waiting.
    fn take_events(&mut self, epoll: &OwnedFd) {
        // After an error (a signal came) the events stay with the kernel.
        let _ = epoll::wait(epoll, spare_capacity(&mut self.events), Some(&Timespec::default()));
        for epoll::Event { flags, data, .. } in self.events.drain(..) {
            let index = (data.u64() & !LISTENER) as usize;
            if data.u64() & LISTENER != 0 {
                if let Some((_, backlog @ Backlog::Empty)) = self.listeners.get_mut(index) {
                    *backlog = Backlog::Ready;
                }
            } else if let Some(connection) = self.connections.get_mut(index) {
                if flags.intersects(IRREGULAR) {
                    connection.input = Input::Irregular;
                } else if flags.contains(EventFlags::IN) && connection.input == Input::Empty {
                    connection.input = Input::Bytes;
                }
                if connection.input != Input::Empty {
                    if connection.is_asked {
                        self.due.push(index);
                    } else {
                        connection.socket.report_input();
                    }
                }
                let may_send = flags.intersects(EventFlags::OUT | EventFlags::HUP | EventFlags::ERR);
                if may_send && connection.sending == Sending::Blocked {
                    connection.sending = Sending::Queued;
                    self.unsent.push(index);
                }
            }
        }
    }

    /// Accepts one connection. The caller may have to refuse it, and more at once could use up the open files that the journal needs.
    fn accept(&mut self, epoll: &OwnedFd, listener: usize, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let (socket, backlog @ Backlog::Ready) = &mut self.listeners[listener] else {
            return;
        };
        let entry = self.connections.vacant_entry();
        let accepted = socket.accept().and_then(|(socket, _)| {
            epoll::add(epoll, &socket, EventData::new_u64(entry.key() as u64), INTEREST)?;
            Ok(socket)
        });
        match accepted {
            Err(error) if error.kind() == ErrorKind::WouldBlock => *backlog = Backlog::Empty,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a TCP connection");
                *backlog = Backlog::Suspended;
            }
            Ok(socket) => {
                let Some(remote) = prepare(&socket) else { return };
                handle(entry.key(), Event::Accepted(remote, listener));
                entry.insert(Connection::new(Metered::new(socket)));
            }
        }
    }
}

impl Connection {
    const fn new(socket: Metered<Socket>) -> Self {
        Self {
            socket,
            input: Input::Empty,
            is_asked: false,
            wants_more: false,
            output: Vec::new(),
            sent: 0,
            sending: Sending::No,
            unreported: None,
        }
    }

    /// Receives likewise within the ration, or beyond it if that is asked for, and reports the backlog.
    fn receive_rationed(&mut self, buffer: &mut [u8], ration: Ration, handle: &mut dyn FnMut(Event<'_>)) {
        let wants_more = std::mem::take(&mut self.wants_more);
        let most_bytes = if wants_more { buffer.len() } else { ration.receive_bytes };
        let received = self.receive(&mut buffer[..most_bytes]);
        let is_full = matches!(received, Some(Event::Received(bytes)) if bytes.len() == most_bytes);
        if let Some(received) = received {
            handle(received);
        }
        if is_full || wants_more {
            handle(Event::Backlog(is_full));
        }
    }

    /// Receives once, if that is asked for and something may have arrived.
    fn receive<'a>(&mut self, buffer: &'a mut [u8]) -> Option<Event<'a>> {
        if !self.is_asked || self.input == Input::Empty {
            return None;
        }
        let event = match rustix::io::retry_on_intr(|| recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT)) {
            Err(Errno::AGAIN) => {
                self.input = Input::Empty;
                return None;
            }
            Err(_) => Event::Broken,
            Ok((0, _)) => Event::Ended,
            Ok((len, _)) => {
                if len == buffer.len() {
                    self.socket.report_input();
                } else if self.input == Input::Bytes {
                    self.input = Input::Empty;
                }
                Event::Received(&buffer[..len])
            }
        };
        self.is_asked = false;
        Some(event)
    }

    /// Sends once, if a send is queued. It stays queued if some of it is left.
    fn send(&mut self, kept_bytes: usize) -> Option<Event<'static>> {
        if self.sending != Sending::Queued {
            return None;
        }
        match send_now(&self.socket, &self.output[self.sent..]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => None,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.sending = Sending::Blocked;
                None
            }
            Err(_) | Ok(0) => {
                self.sending = Sending::No;
                Some(Event::Broken)
            }
            Ok(len) => {
                self.sent += len;
                self.socket.note_sent(len);
                let left = self.output.len() - self.sent;
                if left == 0 {
                    self.sending = Sending::No;
                    if self.output.capacity() > kept_bytes {
                        self.output = Vec::new();
                    }
                }
                Some(Event::Sent(left))
            }
        }
    }
}
