//! The state of simulated TCP connections: their segments in flight, and their two ends. `tcp` moves the segments.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use generation_env::CoreId;
use generation_env::tcp::SocketId;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Segment {
    Syn,
    Data(Vec<u8>),
    Fin,
    Reset,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    ToNode,
    ToClient,
}

#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) segment: Segment,
    /// When it arrives, or is sent again if it is lost.
    pub(crate) due: Instant,
    pub(crate) is_lost: bool,
}

/// A connection, with the client's end of it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: usize,
    pub(crate) node: usize,
    pub(crate) core: CoreId,
    /// Which of the core's listeners it is made to.
    pub(crate) port: usize,
    /// By direction.
    pub(crate) in_flight: [VecDeque<Flight>; 2],
    /// The node's end while it belongs to no core, and the segments that have arrived meanwhile.
    pub(crate) detached: Option<(Socket, Vec<Segment>)>,
    /// Bytes that the client has not read.
    pub(crate) unread: Vec<u8>,
    /// The client knows that nothing more arrives.
    pub(crate) is_closed: bool,
}

/// All connections that were ever opened, by number.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub(crate) all: Vec<Connection>,
    /// When the first segment of each direction is due.
    pub(crate) due: BTreeSet<(Instant, usize, Direction)>,
}

impl Connections {
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, ..)| *at)
    }
}

/// The node's end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Socket {
    pub(crate) connection: usize,
    unread: Vec<u8>,
    has_fin: bool,
    pub(crate) is_receiving: bool,
}

#[derive(Debug)]
pub(crate) enum Completion {
    Accepted { client: usize, port: usize },
    Received(Vec<u8>),
    Sent,
    Ended,
    Broken,
}

/// The listener of one core, and its sockets.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    pub(crate) is_accepting: bool,
    pub(crate) sockets: Vec<Option<Socket>>,
    pub(crate) completions: VecDeque<(SocketId, Completion)>,
}

impl Listener {
    pub(crate) fn has_events(&self) -> bool {
        !self.completions.is_empty()
    }

    /// Takes a segment. Returns `false` if it belongs to no socket.
    pub(crate) fn take(&mut self, connection: usize, (client, port): (usize, usize), segment: Segment) -> bool {
        if segment == Segment::Syn && self.is_accepting {
            let id = self.add(Socket {
                connection,
                ..Socket::default()
            });
            self.completions.push_back((id, Completion::Accepted { client, port }));
        }
        let mut open = self.sockets.iter_mut().enumerate();
        let found = open.find_map(|(id, socket)| Some((id, socket.as_mut().filter(|s| s.connection == connection)?)));
        let Some((id, socket)) = found else { return false };
        match segment {
            Segment::Syn => {}
            Segment::Data(bytes) => socket.unread.extend(bytes),
            Segment::Fin => socket.has_fin = true,
            Segment::Reset => self.completions.push_back((id, Completion::Broken)),
        }
        self.complete_receive(id);
        true
    }

    pub(crate) fn add(&mut self, socket: Socket) -> SocketId {
        let id = self.sockets.iter().position(Option::is_none).unwrap_or_else(|| {
            self.sockets.push(None);
            self.sockets.len() - 1
        });
        self.sockets[id] = Some(socket);
        id
    }

    pub(crate) fn socket(&mut self, id: SocketId) -> &mut Socket {
        self.sockets[id].as_mut().expect("a node uses only open sockets")
    }

    pub(crate) fn complete_receive(&mut self, id: SocketId) {
        let socket = self.socket(id);
        let completion = if !socket.is_receiving {
            return;
        } else if !socket.unread.is_empty() {
            Completion::Received(std::mem::take(&mut socket.unread))
        } else if std::mem::take(&mut socket.has_fin) {
            Completion::Ended
        } else {
            return;
        };
        socket.is_receiving = false;
        self.completions.push_back((id, completion));
    }
}
