//! The sockets of a core whose gateway serves only native clients.

use generation_env::tcp::{Detached, Event, SocketId, Tcp};

/// Accepts no connection, and so is never given a socket.
pub(crate) struct Unbound;

impl Tcp for Unbound {
    fn poll(&self, _: &mut dyn FnMut(SocketId, Event<'_>)) {}

    fn receive(&self, _: SocketId) {}

    fn send(&self, _: SocketId, _: &mut Vec<u8>) {}

    fn close(&self, _: SocketId, _: &[u8]) {}

    fn detach(&self, _: SocketId) -> Option<Detached> {
        None
    }

    fn attach(&self, _: Detached) -> Option<SocketId> {
        None
    }

    fn flush(&self) -> bool {
        false
    }

    fn resume(&self) {}

    fn stop_accepting(&self) {}
}
