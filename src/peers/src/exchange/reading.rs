//! Reads the lanes, and dispatches each message by its class.

use bytes::Bytes;
use generation_proto::close_code;
use generation_proto::peer::{Class, HEADER_LEN, Message, PeerHello, Refusal, control};
use generation_quic::{Driver, Read, StreamError};

use super::greeting::read_hello;
use super::{Delivery, Exchange, ReplyTo, RequestHead};
use crate::PeerError;
use crate::lane::{BULK, PROMPT};

/// The maximum size of a hello, which bounds what a lane may buffer before it has sent one.
const HELLO_BYTES: usize = HEADER_LEN + PeerHello::MAX_LEN;

const MALFORMED_DATAGRAM: &str = "a datagram must hold exactly one message, and no control message";

impl Exchange {
    /// Handles the datagrams that have arrived. Those of clients, and those that overtook the hello, are dropped.
    pub(super) fn read_datagrams(&mut self, now_ms: u64, driver: &mut Driver) {
        while let Some((key, datagram)) = driver.poll_datagram() {
            let Some(index) = self.connector.connections.index_of(key) else {
                continue;
            };
            let connection = &self.connector.connections[index];
            if !connection.lanes[PROMPT].as_ref().is_some_and(|lane| lane.greeted) {
                continue;
            }
            let stats = &mut self.connector.nodes[connection.node].stats;
            stats.received_bytes += datagram.len() as u64;
            stats.messages_received += 1;
            let handled = match Message::of_datagram(datagram).filter(|message| message.class != Class::Control) {
                Some(message) => self.message(now_ms, driver, (index, None), message),
                None => Err((close_code::PROTOCOL, MALFORMED_DATAGRAM.to_owned())),
            };
            if let Err((code, reason)) = handled {
                self.connector.violation(driver, key, code, &reason);
            }
        }
    }

    pub(super) fn read(&mut self, now_ms: u64, driver: &mut Driver, index: usize, lane: usize) {
        let limit = self.connector.config.limits.read_bytes;
        let connection = &mut self.connector.connections[index];
        let key = connection.key;
        let node = connection.node;
        let Some(read) = &mut connection.lanes[lane] else {
            return;
        };
        read.queued = false;
        let mut messages = std::mem::take(&mut self.decoded);
        let decoder = &mut read.decoder;
        let mut received = 0;
        let mut failure = None;
        let outcome = driver.read(key, read.stream, limit, |chunk| {
            if failure.is_some() {
                return;
            }
            received += chunk.len() as u64;
            decoder.feed(chunk);
            loop {
                match decoder.next_message() {
                    Ok(Some(message)) => messages.push(message),
                    Ok(None) => break,
                    Err(error) => {
                        failure = Some(error.to_string());
                        break;
                    }
                }
            }
        });
        if !read.greeted && messages.is_empty() && read.decoder.buffered_len() > HELLO_BYTES {
            failure.get_or_insert_with(|| "a lane must begin with a hello".to_owned());
        }
        match outcome {
            Ok(Read::Blocked) => {}
            Ok(Read::Limit) => self.connector.connections.mark_readable(index, lane),
            Ok(Read::Finished) | Err(StreamError::Peer(_) | StreamError::Closed) => {
                failure.get_or_insert_with(|| "a lane was closed".to_owned());
            }
            Err(StreamError::ConnectionClosed) => messages.clear(),
        }
        if lane == BULK
            && let Some(offset) = self.connector.connections[index].reassembly.count(received)
        {
            self.connector.send_receipt(index, offset);
        }
        let stats = &mut self.connector.nodes[node].stats;
        stats.received_bytes += received;
        let is_counted = |message: &&Message| {
            !matches!(
                (message.class, message.kind),
                (Class::Control, control::RECEIVED | control::FRAGMENT)
            )
        };
        stats.messages_received += messages.iter().filter(is_counted).count() as u64;
        for message in messages.drain(..) {
            // A message may have closed the connection.
            if self.connector.connections.index_of(key) != Some(index) {
                break;
            }
            if let Err((code, reason)) = self.message(now_ms, driver, (index, Some(lane)), message) {
                self.connector.violation(driver, key, code, &reason);
            }
        }
        messages.clear();
        self.decoded = messages;
        if let Some(reason) = failure {
            self.connector.violation(driver, key, close_code::PROTOCOL, &reason);
        }
    }

    /// Handles a message of the connection at `index`. One without a lane came as a datagram.
    pub(super) fn message(
        &mut self,
        now_ms: u64,
        driver: &mut Driver,
        (index, lane): (usize, Option<usize>),
        message: Message,
    ) -> Result<(), (u32, String)> {
        let is_datagram = lane.is_none();
        let lane = lane.unwrap_or(PROMPT);
        let limits = &self.connector.config.limits;
        let connection = &mut self.connector.connections[index];
        let key = connection.key;
        let node = connection.node;
        let is_relayed = connection.is_relayed;
        let is_hello = message.class == Class::Control && message.kind == control::HELLO;
        let greeted = connection.lanes[lane].as_ref().is_some_and(|lane| lane.greeted);
        if is_hello == greeted {
            let reason = "a lane must have exactly one hello, at its start";
            return Err((close_code::PROTOCOL, reason.to_owned()));
        }
        if is_hello {
            if let Some(link) = read_hello(&mut self.connector, driver, index, lane, &message.payload)? {
                self.greeted(driver, index, link);
                self.monitor.ask_time(&mut self.connector, now_ms, key, link);
            }
            self.monitor
                .note_message(&mut self.connector, driver, (node, is_relayed), false);
            return Ok(());
        }
        connection.last_used = self.connector.now;
        let link = connection.link.expect("invariant: a greeted connection has its link");
        let from = self.connector.links[link].peer;
        let is_control = message.class == Class::Control;
        match message.class {
            Class::Request => {
                let len = message.payload.len();
                self.connector.nodes[node].stats.requests += 1;
                if connection.incoming >= limits.incoming
                    || (connection.incoming > 0 && connection.incoming_bytes + len > limits.incoming_bytes)
                {
                    self.connector.nodes[node].stats.requests_refused += 1;
                    let refusal = Bytes::copy_from_slice(&[Refusal::Busy.code()]);
                    self.connector
                        .enqueue(key, Class::Refusal, message.kind, message.shard, message.id, refusal);
                } else {
                    connection.incoming += 1;
                    connection.incoming_bytes += len;
                    let reply_to = ReplyTo {
                        key,
                        shard: message.shard,
                        kind: message.kind,
                        id: message.id,
                        bytes: len,
                        is_datagram,
                    };
                    self.connector
                        .deliveries
                        .push(Delivery::Request(RequestHead { from, reply_to }, message.payload));
                }
            }
            Class::Reply => {
                if self.connector.calls.complete(message.id, link, Ok(message.payload)) {
                    self.connector.links[link].calls -= 1;
                }
            }
            Class::Refusal => {
                let refusal = Refusal::from_code(message.payload[0]);
                if self
                    .connector
                    .calls
                    .complete(message.id, link, Err(PeerError::Refused(refusal)))
                {
                    self.connector.links[link].calls -= 1;
                    self.connector.nodes[node].stats.calls_refused += 1;
                }
            }
            Class::OneWay => {
                self.connector
                    .deliveries
                    .push(Delivery::Message(from, message.shard, message.kind, message.payload));
            }
            Class::Control if message.kind == control::FRAGMENT => {
                let whole = connection
                    .reassembly
                    .add(message.shard, message.payload, limits.message_bytes);
                if let Some(whole) = whole.map_err(|reason| (close_code::PROTOCOL, reason))? {
                    self.connector.nodes[node].stats.messages_received += 1;
                    return self.message(now_ms, driver, (index, Some(lane)), whole);
                }
            }
            Class::Control if message.kind == control::RECEIVED => {
                self.connector.receipt(driver, index, message.payload);
            }
            Class::Control if message.kind == control::RELAY => {
                self.relays
                    .receive_relayed(&mut self.connector, driver, link, &message.payload);
            }
            Class::Control => {
                self.monitor
                    .control(&mut self.connector, now_ms, key, node, message.kind, &message.payload);
            }
        }
        self.monitor
            .note_message(&mut self.connector, driver, (node, is_relayed), !is_control);
        Ok(())
    }
}
