//! The TCP listeners of one core, and their connections. Operations are queued, start at a flush, and are reported as events.

use std::any::Any;
use std::net::SocketAddr;

/// Identifies an open socket. It may be reused after the socket is closed.
pub type SocketId = usize;

/// The most bytes of one receive.
pub const MAX_RECEIVE_BYTES: usize = 64 << 10;

/// The memory that each socket may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ration {
    /// The most bytes that [`Tcp::receive`] reports, from 2 KiB to [`MAX_RECEIVE_BYTES`].
    pub receive_bytes: usize,
    /// The memory that is kept between two sends, in bytes.
    pub kept_bytes: usize,
}

impl Ration {
    /// The ration while memory is ample.
    pub const FULL: Self = Self {
        receive_bytes: MAX_RECEIVE_BYTES,
        kept_bytes: 32 << 10,
    };
}

/// What has happened on a socket.
#[derive(Debug)]
pub enum Event<'a> {
    /// It is new, from this address, on the listener of this index.
    Accepted(SocketAddr, usize),
    /// Bytes have arrived.
    Received(&'a [u8]),
    /// Whether more bytes are likely to wait. It follows a receive that a [`Ration`] has cut short, and each [`Tcp::receive_more`].
    Backlog(bool),
    /// Some of a send is done, and this many bytes are left.
    Sent(usize),
    /// The peer sends no more.
    Ended,
    /// It can neither receive nor send.
    Broken,
    /// The receive that kept it from being [detached](Tcp::detach) has ended without bytes. Nothing is asked for any more.
    Paused,
}

/// An open socket that belongs to no core. Dropping it closes the socket.
#[derive(Debug)]
pub struct Detached(pub Box<dyn Any + Send>);

/// See the module. An event ends [`super::Env::park`]. No method blocks.
pub trait Tcp {
    /// Reports the events so far. `handle` must not call this object.
    fn poll(&self, handle: &mut dyn FnMut(SocketId, Event<'_>));

    /// Asks for the next bytes, at most the ration, unless they are asked for already. They may come as several [`Event::Received`].
    fn receive(&self, socket: SocketId);

    /// Asks likewise for up to [`MAX_RECEIVE_BYTES`] of a [backlog](Event::Backlog). If none waits, it goes on as an ordinary receive.
    fn receive_more(&self, socket: SocketId) {
        self.receive(socket);
    }

    /// Sets the ration of all sockets, also for the receives that are asked for already. Sockets that take no memory ignore it.
    fn set_ration(&self, _ration: Ration) {}

    /// Takes `bytes` to send them, and leaves an empty buffer. The socket's previous send must be complete.
    fn send(&self, socket: SocketId, bytes: &mut Vec<u8>);

    /// Closes a socket, which gets no more events. `last` is sent first, if that is possible at once.
    fn close(&self, socket: SocketId, last: &[u8]);

    /// Gives up a socket whose last send is complete. What has not been reported stays in the socket.
    ///
    /// `None`: a receive is in the way. It is being ended, and an event follows, after which this can be called again.
    fn detach(&self, socket: SocketId) -> Option<Detached>;

    /// Takes over a socket that a core of this node has detached. `None`: that has failed, and the socket is closed.
    fn attach(&self, socket: Detached) -> Option<SocketId>;

    /// Starts the queued operations. Returns whether there are events.
    fn flush(&self) -> bool;

    /// Resumes accepting if an error, such as a lack of file descriptors, has suspended it.
    fn resume(&self);

    /// Closes the listeners.
    fn stop_accepting(&self);
}
