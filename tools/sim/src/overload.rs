//! Overload as a fault: a resource of every node gets a capacity, and open-loop writers offer more than that.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use generation_proto::overload::{OVERLOADED, REQUEST_BYTES, Sample, Window, latest_start, target_of};
use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::{ConnectionKey, StreamId};

use crate::network::{Bandwidth, Bottleneck, Host};
use crate::sim::Sim;

/// What limits a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Each byte that it receives or sends takes time, so a refusal is not free.
    Cpu,
    /// Its disk's writes.
    Disk,
    /// What it sends to other nodes.
    Link,
}

impl Sim {
    /// Limits a resource of the first `nodes` nodes to so many bytes a second. 0 lifts the limit.
    pub fn set_capacity(&mut self, nodes: usize, resource: Resource, bytes_per_second: u64) {
        for node in 0..nodes {
            match resource {
                Resource::Cpu => self.world.borrow_mut().nodes[node].clock.bytes_per_second = bytes_per_second,
                Resource::Disk => self.set_disk_weather(node, |disk| disk.write_bytes_per_second = bytes_per_second),
                Resource::Link => self.set_weather(|weather| {
                    let from = vec![Host::Node(node)];
                    let to = (0..nodes).map(Host::Node).collect();
                    weather
                        .bottlenecks
                        .retain(|link| (&link.from, &link.to) != (&from, &to));
                    let bandwidth = Bandwidth {
                        bits_per_second: 8 * bytes_per_second,
                        queue_bytes: (bytes_per_second / 20).max(16 << 10),
                    };
                    weather
                        .bottlenecks
                        .extend((bytes_per_second > 0).then_some(Bottleneck { from, to, bandwidth }));
                }),
            }
        }
    }
}

/// How writes have ended.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outcomes {
    /// Acknowledged in time.
    pub succeeded: u64,
    /// Known not to be executed.
    pub refused: u64,
    /// The rest.
    pub in_doubt: u64,
    /// The time from sending to the reply, summed over those that succeeded.
    pub delay: Duration,
}

/// A connection on which writes arrive whether or not earlier ones are answered. None is retried.
#[derive(Debug)]
pub struct OpenLoopWriter {
    client: usize,
    stream: (ConnectionKey, StreamId),
    key: Vec<u8>,
    value: Vec<u8>,
    /// `None`: it sends each write at once, as a client of an earlier release does.
    window: Option<Window<Instant>>,
    waiting: VecDeque<Instant>,
    /// Each request's id, arrival, and time of sending.
    sent: Vec<(u64, Instant, Instant)>,
}

impl OpenLoopWriter {
    /// The time that each write has.
    pub const TIMEOUT: Duration = Duration::from_secs(1);

    /// One that writes `value_bytes` to `key`. If it `is_paced`, it follows the window of the Rust client.
    pub fn new(
        client: usize,
        stream: (ConnectionKey, StreamId),
        key: Vec<u8>,
        value_bytes: usize,
        is_paced: bool,
    ) -> Self {
        Self {
            client,
            stream,
            key,
            value: vec![b'v'; value_bytes],
            window: is_paced.then(Window::default),
            waiting: VecDeque::new(),
            sent: Vec::new(),
        }
    }

    /// Writes that have not ended.
    pub fn unfinished(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }

    /// Adds a write.
    pub fn offer(&mut self, now: Instant) {
        self.waiting.push_back(now);
    }

    /// Counts what has ended, and sends what may be sent.
    pub fn advance(&mut self, sim: &mut Sim, outcomes: &mut Outcomes) {
        let now = sim.now();
        let bytes = self.value.len() + REQUEST_BYTES;
        let (connection, stream) = self.stream;
        let client = &mut sim.clients[self.client];
        self.sent.retain(|&(id, arrival, sent)| {
            let response = client.response(connection, id);
            match response.as_ref().and_then(|response| response.meta.status()) {
                None if now < arrival + Self::TIMEOUT => return true,
                None | Some(Status::InDoubt) => outcomes.in_doubt += 1,
                Some(Status::Ok) => {
                    (outcomes.succeeded, outcomes.delay) = (outcomes.succeeded + 1, outcomes.delay + (now - sent));
                }
                Some(_) => outcomes.refused += 1,
            }
            if let Some(window) = &mut self.window {
                let sample = Sample {
                    bytes: if response.is_some() { bytes } else { 0 },
                    delay: now - sent,
                    target: target_of(if response.is_some() { Self::TIMEOUT } else { now - sent }),
                    is_refused: response.is_some_and(|response| response.message.as_deref() == Some(OVERLOADED)),
                };
                window.observe(now, sample);
            }
            false
        });
        while let Some(&arrival) = self.waiting.front() {
            let deadline = arrival + Self::TIMEOUT;
            if let Some(window) = &mut self.window {
                if latest_start(arrival, deadline, window.delay()) < now {
                    outcomes.refused += 1;
                    self.waiting.pop_front();
                    continue;
                }
                if !window.admits(now, self.sent.len() * bytes) {
                    break;
                }
            }
            self.waiting.pop_front();
            let options = RequestOptions {
                deadline_ms: Some((deadline - now).as_millis() as u32 * 9 / 10),
                ..RequestOptions::default()
            };
            let key = &self.key[..];
            let value = &self.value[..];
            let id = client.send_forwarded_if(true, connection, stream, Operation::Put { key, value }, options);
            self.sent.push((id, arrival, now));
        }
    }
}
