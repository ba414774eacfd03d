//! The table of peer connections, and the queues of those with input to read or output to write.
//!
//! A connection is in the write queue, and a lane in the read queue, at most once. The queues hold keys, which are never reused, so an
//! entry of a connection that has closed is skipped.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::time::Instant;

use generation_quic::{ConnectionKey, Path, StreamId};
use slab::Slab;

use crate::bulk::{Backlog, Reassembly};
use crate::calls::Placed;
use crate::lane::{BULK, LANES, Lane};

/// A connection with a core of another node.
#[allow(clippy::struct_excessive_bools, reason = "independent facts about one connection")]
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) key: ConnectionKey,
    /// The index of the node that was dialled, or that the certificate names.
    pub(super) node: usize,
    /// The index of its link. An accepted connection learns it from the hello.
    pub(super) link: Option<usize>,
    /// Whether this side dialled.
    pub(super) dialled: bool,
    /// Its datagrams travel through a third node.
    pub(super) is_relayed: bool,
    /// The handshake is complete and the peer authenticated. A dialled connection can be written to from then on.
    pub(super) open: bool,
    /// The peer's hello has arrived on every lane.
    pub(super) greeted: bool,
    pub(super) incarnation: u64,
    pub(super) began: Instant,
    /// The last measurement of the path.
    pub(super) path: Path,
    /// The measurement up to which lost packets were counted, and frames of stream data as signs of life.
    pub(super) counted: Path,
    /// When more frames were last counted, and when it was pinged since, if the failure detector does not cover it.
    pub(super) last_received_at: Instant,
    pub(super) pinged_at: Option<Instant>,
    pub(super) lanes: [Option<Lane>; LANES],
    pub(super) backlog: Backlog,
    pub(super) reassembly: Reassembly,
    /// It is in the write queue.
    dirty: bool,
    /// The output that the peer has not read has exceeded its limit.
    pub(super) flooded: bool,
    /// The peer's unanswered requests, and their total size.
    pub(super) incoming: usize,
    pub(super) incoming_bytes: usize,
    pub(super) last_used: Instant,
}

impl Connection {
    /// Bytes queued for a lane that the transport has not taken.
    pub(super) fn waiting(&self, lane: usize) -> usize {
        let output = self.lanes[lane].as_ref().map_or(0, |lane| lane.output.waiting());
        output + if lane == BULK { self.backlog.bytes() } else { 0 }
    }

    /// Whether the transport has taken all of a message. If not, the peer cannot have received it.
    pub(super) fn has_sent(&self, placed: &Placed) -> bool {
        let lane = self.lanes[placed.lane].as_ref();
        lane.is_some_and(|lane| lane.output.taken() >= placed.end)
    }

    pub(super) fn lane_of(&self, stream: StreamId) -> Option<usize> {
        self.lanes
            .iter()
            .position(|lane| lane.as_ref().is_some_and(|lane| lane.stream == stream))
    }

    /// Call it when the connection from the write queue is written.
    pub(super) const fn mark_clean(&mut self) {
        self.dirty = false;
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ConnectionTable {
    connections: Slab<Connection>,
    /// Indexes by those of the driver's keys; `u32::MAX` for none.
    by_key_index: Vec<u32>,
    readable: VecDeque<(ConnectionKey, usize)>,
    dirty: Vec<ConnectionKey>,
}

impl ConnectionTable {
    /// Adds a connection with `node`. `link` is given if this side dialled.
    pub(super) fn insert(
        &mut self,
        key: ConnectionKey,
        node: usize,
        link: Option<usize>,
        is_relayed: bool,
        now: Instant,
    ) {
        let index = self.connections.insert(Connection {
            key,
            node,
            link,
            dialled: link.is_some(),
            is_relayed,
            open: link.is_none(),
            greeted: false,
            incarnation: 0,
            began: now,
            path: Path::default(),
            counted: Path::default(),
            last_received_at: now,
            pinged_at: None,
            lanes: [None, None],
            backlog: Backlog::default(),
            reassembly: Reassembly::default(),
            dirty: false,
            flooded: false,
            incoming: 0,
            incoming_bytes: 0,
            last_used: now,
        });
        if self.by_key_index.len() <= key.index() {
            self.by_key_index.resize(key.index() + 1, u32::MAX);
        }
        self.by_key_index[key.index()] = index as u32;
    }

    pub(super) fn remove(&mut self, key: ConnectionKey) -> Option<Connection> {
        let index = self.index_of(key)?;
        self.by_key_index[key.index()] = u32::MAX;
        Some(self.connections.remove(index))
    }

    pub(super) fn index_of(&self, key: ConnectionKey) -> Option<usize> {
        let index = *self.by_key_index.get(key.index())? as usize;
        (self.connections.get(index)?.key == key).then_some(index)
    }

    pub(super) fn get_mut(&mut self, key: ConnectionKey) -> Option<&mut Connection> {
        let index = self.index_of(key)?;
        self.connections.get_mut(index)
    }

    /// The connection that has the driver's index of `key`.
    pub(super) fn at_index_of(&self, key: ConnectionKey) -> Option<&Connection> {
        self.connections.get(*self.by_key_index.get(key.index())? as usize)
    }

    /// The connections with their indexes.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &Connection)> {
        self.connections.iter()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Connection> {
        self.connections.iter_mut().map(|(_, connection)| connection)
    }

    /// Queues a lane for reading.
    pub(super) fn mark_readable(&mut self, index: usize, lane: usize) {
        let connection = &mut self.connections[index];
        if let Some(read) = &mut connection.lanes[lane]
            && !std::mem::replace(&mut read.queued, true)
        {
            self.readable.push_back((connection.key, lane));
        }
    }

    pub(super) fn readable_lanes(&self) -> usize {
        self.readable.len()
    }

    /// Takes the first entry of the read queue: the connection's index and the lane, unless the connection has closed.
    pub(super) fn next_readable(&mut self) -> Option<(usize, usize)> {
        let (key, lane) = self.readable.pop_front()?;
        Some((self.index_of(key)?, lane))
    }

    /// Queues a connection for writing.
    pub(super) fn mark_dirty(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if !std::mem::replace(&mut connection.dirty, true) {
            self.dirty.push(connection.key);
        }
    }

    pub(super) const fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Takes the write queue.
    pub(super) fn take_dirty(&mut self) -> Vec<ConnectionKey> {
        std::mem::take(&mut self.dirty)
    }

    /// Takes back the emptied write queue, to reuse its memory.
    pub(super) fn recycle_dirty(&mut self, emptied: Vec<ConnectionKey>) {
        if self.dirty.is_empty() {
            self.dirty = emptied;
        }
    }
}

impl Index<usize> for ConnectionTable {
    type Output = Connection;

    fn index(&self, index: usize) -> &Connection {
        &self.connections[index]
    }
}

impl IndexMut<usize> for ConnectionTable {
    fn index_mut(&mut self, index: usize) -> &mut Connection {
        &mut self.connections[index]
    }
}
