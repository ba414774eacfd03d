//! Queues messages on the lanes, and hands them to the transport.

use std::time::Instant;

use bytes::{Buf as _, Bytes};
use generation_proto::close_code;
use generation_proto::peer::{Class, HEADER_LEN, Message, Ping, control};
use generation_quic::{ConnectionKey, Driver};

use super::connector::Connector;
use crate::calls::Placed;
use crate::lane::{self, BULK, PROMPT};
use crate::link::{Pending, Service};
use crate::{Payload, PeerError, bulk};

impl Connector {
    /// The peer reports how much of the second lane it has read.
    pub(super) fn receipt(&mut self, driver: &mut Driver, index: usize, mut payload: Bytes) {
        let connection = &mut self.connections[index];
        let offset = payload.get_u64_le();
        // The first report follows the peer's hello.
        if offset == 0 {
            driver.widen(connection.key);
        }
        connection.backlog.acknowledge(offset);
        connection.path = driver.path(connection.key).unwrap_or(connection.path);
        if connection.backlog.bytes() > 0 {
            self.connections.mark_dirty(index);
        }
    }

    /// Queues a message on a connection, or on its link until a connection is open.
    pub(super) fn submit(&mut self, link_index: usize, message: Pending, now: Instant) -> Result<(), PeerError> {
        if self.stopped {
            return Err(PeerError::Stopped);
        }
        let len = message.payload.len();
        if len > self.config.limits.message_bytes {
            return Err(PeerError::TooLarge(len));
        }
        let preferred = self.preferred(link_index);
        let lane = lane::of(len);
        let waiting = match preferred.and_then(|key| self.connections.index_of(key)) {
            Some(index) => {
                if lane == BULK {
                    // A request that is repeated replaces its abandoned copy.
                    self.drop_abandoned(index);
                }
                self.connections[index].waiting(lane)
            }
            None => self.links[link_index].pending_bytes[lane],
        };
        let link = &self.links[link_index];
        if let Err(busy) = link.check_room(len, waiting, &self.config.limits) {
            self.nodes[link.node].stats.busy += 1;
            return Err(busy);
        }
        if let Some(key) = preferred {
            self.send_on(key, message);
            return Ok(());
        }
        if link.dialled.is_none() {
            if self.config.crypto.is_none() || !link.may_dial(now) {
                return Err(PeerError::Unreachable);
            }
            self.links.request_dial(link_index);
        }
        self.links[link_index].postpone(message);
        Ok(())
    }

    /// Moves a link's waiting messages to its connection.
    pub(super) fn send_pending(&mut self, link_index: usize) {
        let Some(key) = self.preferred(link_index) else { return };
        for message in self.links[link_index].take_pending() {
            if message.class != Class::Request || self.calls.is_waiting(message.id) {
                self.send_on(key, message);
            }
        }
    }

    pub(super) fn send_on(&mut self, key: ConnectionKey, message: Pending) {
        let Pending {
            class,
            kind,
            shard,
            id,
            payload,
            service,
        } = message;
        let placed = match service {
            Service::Lingering => {
                self.linger.push(key, self.now);
                self.append(key, class, kind, shard, id, payload)
            }
            Service::Datagram => self
                .queue_datagram(key, &Message::header(class, kind, shard, id, payload.len()), &payload)
                .or_else(|| self.enqueue(key, class, kind, shard, id, payload)),
            Service::Prompt => self.enqueue(key, class, kind, shard, id, payload),
        };
        if class == Class::Request
            && let Some(placed) = placed
        {
            self.calls.place(id, placed);
        }
    }

    /// The connection messages to a link go out on, if there is one: of two, the one dialled by the node with the smaller id.
    pub(super) fn preferred(&self, link_index: usize) -> Option<ConnectionKey> {
        let link = &self.links[link_index];
        let is_open = |key: &ConnectionKey| {
            self.connections
                .index_of(*key)
                .is_some_and(|index| self.connections[index].open)
        };
        let dialled = link.dialled.filter(is_open);
        let current = if self.local.id.node < link.peer.node {
            dialled.or(link.accepted)
        } else {
            link.accepted.or(dialled)
        };
        self.stand_in(link_index).or(current)
    }

    /// Appends a message to a connection's output, which is written in this turn or the next.
    pub(super) fn enqueue(
        &mut self,
        key: ConnectionKey,
        class: Class,
        kind: u8,
        shard: u16,
        id: u64,
        payload: impl Into<Payload>,
    ) -> Option<Placed> {
        let placed = self.append(key, class, kind, shard, id, payload.into())?;
        let index = self.connections.index_of(key)?;
        self.connections.mark_dirty(index);
        Some(placed)
    }

    /// Appends a message to a connection's output.
    fn append(
        &mut self,
        key: ConnectionKey,
        class: Class,
        kind: u8,
        shard: u16,
        id: u64,
        payload: Payload,
    ) -> Option<Placed> {
        let index = self.connections.index_of(key)?;
        let unread = self.config.limits.unread_bytes;
        let len = payload.len();
        let connection = &mut self.connections[index];
        let mut lane = lane::of(len);
        // Relayed datagrams keep their order, and the other side may send a request before it opens the second lane.
        if class == Class::Control || connection.lanes[lane].is_none() {
            lane = PROMPT;
        }
        let end = if lane == BULK {
            connection.backlog.push(class, kind, shard, id, payload);
            u64::MAX
        } else {
            let output = &mut connection.lanes[lane].as_mut()?.output;
            output.push(&Message::header(class, kind, shard, id, len), payload.into_pieces())
        };
        connection.flooded |= connection.waiting(lane) > unread;
        self.count_sent(index, HEADER_LEN + len, class == Class::Control);
        Some(Placed {
            connection: key,
            lane,
            end,
        })
    }

    /// Queues a message with this header as a datagram. `None`: it must take a lane.
    fn queue_datagram(&mut self, key: ConnectionKey, header: &[u8; HEADER_LEN], payload: &Payload) -> Option<Placed> {
        let index = self.connections.index_of(key)?;
        let connection = &self.connections[index];
        if !connection.greeted || !self.datagrams.push(key, header, payload) {
            return None;
        }
        // Messages that linger leave with it.
        if connection.waiting(PROMPT) > 0 {
            self.connections.mark_dirty(index);
        }
        self.count_sent(index, HEADER_LEN + payload.len(), false);
        Some(Placed {
            connection: key,
            lane: PROMPT,
            end: 0,
        })
    }

    /// Hands the queued datagrams to the transport. Those that it does not take go to their lanes.
    pub(super) fn write_datagrams(&mut self, driver: &mut Driver) {
        for (key, message) in self.datagrams.drain() {
            if let Err(message) = driver.send_datagram(key, message)
                && let Some(index) = self.connections.index_of(key)
                && let Some(lane) = &mut self.connections[index].lanes[PROMPT]
            {
                lane.output.append(&message);
                let connection = &mut self.connections[index];
                connection.flooded |= connection.waiting(PROMPT) > self.config.limits.unread_bytes;
                self.connections.mark_dirty(index);
            }
        }
    }

    /// Counts a message of `len` bytes, header included.
    fn count_sent(&mut self, index: usize, len: usize, is_control: bool) {
        let connection = &mut self.connections[index];
        connection.last_used = self.now;
        let node = &mut self.nodes[connection.node];
        node.stats.messages_sent += 1;
        node.stats.sent_bytes += len as u64;
        node.was_sent_traffic |= !is_control;
    }

    /// Sends a ping or a pong.
    pub(super) fn send_ping(&mut self, key: ConnectionKey, kind: u8, ping: Ping) {
        let payload = Bytes::copy_from_slice(&ping.to_bytes());
        self.enqueue(key, Class::Control, kind, 0, 0, payload);
    }

    /// Tells the peer how much of the second lane has been read.
    pub(super) fn send_receipt(&mut self, index: usize, offset: u64) {
        let connection = &mut self.connections[index];
        let Some(lane) = &mut connection.lanes[PROMPT] else {
            return;
        };
        let payload = offset.to_le_bytes();
        let header = Message::header(Class::Control, control::RECEIVED, 0, 0, payload.len());
        lane.output.append(&header);
        lane.output.append(&payload);
        connection.flooded |= lane.output.waiting() > self.config.limits.unread_bytes;
        self.connections.mark_dirty(index);
    }

    /// Drops the long requests whose calls have ended or were given up.
    fn drop_abandoned(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if let Some(lane) = &mut connection.lanes[BULK] {
            let is_waiting = |call| self.calls.is_waiting(call);
            connection.backlog.drop_abandoned(&mut lane.output, is_waiting);
        }
    }

    pub(super) fn write(&mut self, driver: &mut Driver, key: ConnectionKey) {
        let Some(index) = self.connections.index_of(key) else {
            return;
        };
        self.drop_abandoned(index);
        let connection = &mut self.connections[index];
        connection.mark_clean();
        let mut failed = false;
        if let Some(lane) = &mut connection.lanes[PROMPT] {
            failed |= lane.write(driver, key).is_err();
        }
        if let Some(lane) = &mut connection.lanes[BULK] {
            let window = bulk::window(connection.path.congestion_window_bytes);
            let mut place_call = |call, end| {
                let placed = Placed {
                    connection: key,
                    lane: BULK,
                    end,
                };
                self.calls.place(call, placed);
            };
            failed |= lane.write(driver, key).is_err();
            // Long messages wait until the peer's hello is accepted.
            while !failed && connection.greeted && connection.backlog.advance(&mut lane.output, window, &mut place_call)
            {
                failed = lane.write(driver, key).is_err();
            }
        }
        if failed {
            self.violation(driver, key, close_code::PROTOCOL, "a lane was closed");
        } else if connection.flooded {
            if connection.waiting(PROMPT).max(connection.waiting(BULK)) > self.config.limits.unread_bytes {
                self.violation(driver, key, close_code::UNREAD, "too many bytes of unread replies");
            } else {
                connection.flooded = false;
            }
        }
    }
}
