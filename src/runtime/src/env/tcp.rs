//! A core's TCP listeners and connections, on a [`ring`] or on [`epoll`], and what both do alike.

mod epoll;
mod ring;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::time::Duration;

use generation_env::tcp::Tcp;
use socket2::{Socket, TcpKeepalive};

use self::epoll::TcpEpoll;
use self::ring::TcpRing;
use crate::backend::Backend;
use crate::net::buffers;

/// The silence after which a peer is probed, so that the connections of dead hosts end.
const KEEPALIVE: Duration = Duration::from_mins(5);

/// What the core's loop needs of either implementation of [`Tcp`].
pub(super) enum Sockets {
    Ring(Rc<TcpRing>),
    Epoll(Rc<TcpEpoll>),
}

impl Sockets {
    pub(super) fn new(backend: Backend) -> io::Result<Self> {
        Ok(match backend {
            Backend::IoUring => Self::Ring(Rc::new(TcpRing::new()?)),
            Backend::Epoll => Self::Epoll(Rc::new(TcpEpoll::new()?)),
        })
    }

    /// Accepts connections from these listeners too.
    pub(super) fn listen(&self, listeners: Vec<TcpListener>) -> io::Result<Rc<dyn Tcp>> {
        match self {
            Self::Ring(ring) => {
                ring.listen(listeners);
                Ok(Rc::clone(ring) as _)
            }
            Self::Epoll(epoll) => epoll.listen(listeners).map(|()| Rc::clone(epoll) as _),
        }
    }

    /// Readable while the kernel has events.
    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        match self {
            Self::Ring(ring) => ring.descriptor(),
            Self::Epoll(epoll) => epoll.descriptor(),
        }
    }

    /// Whether there is work that can be seen without a system call.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        match self {
            Self::Ring(ring) => ring.has_work(),
            Self::Epoll(epoll) => epoll.has_work(),
        }
    }

    /// Lets [`Sockets::has_work`] see the kernel's events, for a core that spins. A ring's are in memory already.
    pub(super) fn refresh(&self) {
        if let Self::Epoll(epoll) = self {
            epoll.refresh();
        }
    }
}

/// Sets the options of a new connection, and returns its peer's address. `None`: the peer is gone already.
fn prepare(socket: &Socket) -> Option<SocketAddr> {
    socket.set_tcp_nodelay(true).ok()?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive).ok()?;
    buffers::limit_unsent(socket);
    socket.peer_addr().ok()?.as_socket()
}

/// Sends as much of `bytes` as the socket takes at once.
fn send_now(socket: &Socket, bytes: &[u8]) -> io::Result<usize> {
    socket.send_with_flags(bytes, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
}

/// Ends a connection after `last`, which is left out if it would cut into a send.
fn shut_down(socket: &Socket, last: &[u8], is_sending: bool) {
    // Errors mean that the peer is gone already.
    if !last.is_empty() && !is_sending {
        let _ = send_now(socket, last);
    }
    let _ = socket.shutdown(Shutdown::Both);
}
