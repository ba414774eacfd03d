//! A client's connection to a Redis listener, in RESP2.

use std::io::Write as _;

use generation_env::CoreId;
use redis_protocol::resp2::decode::decode;
pub use redis_protocol::resp2::types::OwnedFrame as Resp;

use crate::ports::Port;
use crate::sim::{Sim, TOKEN};
use crate::sockets::{Direction, Segment};

/// One connection. No method blocks.
#[derive(Debug, Clone, Copy)]
pub struct RespConnection {
    pub(crate) number: usize,
}

impl RespConnection {
    /// Connects from a client's host to a core, and sends `AUTH`, whose reply is the first.
    pub fn open(sim: &mut Sim, client: usize, node: usize, core: CoreId) -> Self {
        Self::open_at(sim, client, (node, core), Port::Standalone)
    }

    pub(crate) fn open_at(sim: &mut Sim, client: usize, core: (usize, CoreId), port: Port) -> Self {
        let number = sim.world.borrow_mut().connect(client, core, port as usize);
        let connection = Self { number };
        connection.send(sim, &["AUTH", TOKEN]);
        connection
    }

    /// Sends a command.
    pub fn send(self, sim: &mut Sim, words: &[&str]) {
        self.write(sim, encode(words));
    }

    /// Sends commands in one segment.
    pub fn send_all(self, sim: &mut Sim, commands: &[Vec<&str>]) {
        self.write(sim, commands.iter().flat_map(|words| encode(words)).collect());
    }

    /// The next reply, if it has arrived.
    ///
    /// # Panics
    /// If the node has sent something else than RESP2.
    pub fn reply(self, sim: &mut Sim) -> Option<Resp> {
        let unread = &mut sim.world.borrow_mut().tcp.all[self.number].unread;
        if unread.is_empty() {
            return None;
        }
        let (reply, len) = decode(unread).expect("a node's replies are RESP2")?;
        unread.drain(..len);
        Some(reply)
    }

    /// Whether the node has closed or reset it. Replies may still be unread.
    pub fn is_closed(self, sim: &Sim) -> bool {
        sim.world.borrow().tcp.all[self.number].is_closed
    }

    /// The core that has its socket, unless that is on its way to another one.
    pub fn core(self, sim: &Sim) -> Option<CoreId> {
        let connection = &sim.world.borrow().tcp.all[self.number];
        connection.detached.is_none().then_some(connection.core)
    }

    pub(crate) fn write(self, sim: &mut Sim, bytes: Vec<u8>) {
        self.transmit(sim, Segment::Data(bytes));
    }

    /// Closes it, in order or by a reset.
    pub fn close(self, sim: &mut Sim, resets: bool) {
        self.transmit(sim, if resets { Segment::Reset } else { Segment::Fin });
    }

    fn transmit(self, sim: &mut Sim, segment: Segment) {
        let mut world = sim.world.borrow_mut();
        world.send_segment(self.number, Direction::ToNode, segment);
    }
}

/// A command on the wire.
pub(crate) fn encode(words: &[impl AsRef<str>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        let _ = write!(bytes, "${}\r\n{word}\r\n", word.len());
    }
    bytes
}
