//! The front end for requests from threads outside the cores, such as those of the HTTP API.
//!
//! Such a thread cannot call the request service, which belongs to one core. It sends native request frames over the
//! [bridge](generation_env::types::bridge) instead, through a *pipe*, which is a logical connection with its own credentials. This module is the core's
//! end. It registers each pipe with the service as one client with one channel, submits the pipe's requests, and sends the encoded replies
//! back.
//!
//! Both directions are bounded. A pipe with too many waiting requests is closed. Replies are held back while the thread has not reported
//! enough of the earlier ones as consumed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use generation_env::types::bridge::{Bridge, Inbound, MAX_PENDING, Outbound, WINDOW_BYTES};
use generation_env::types::ids::CoreId;
use generation_env::types::memory::{Pool, Room};
use generation_env::types::origin::ChannelRef;
use generation_proto::placement::Routing;
use generation_proto::{Frame, close_code};

use crate::service::{Channel, ClientId, Closing, Frontend, Intake, Service};

/// Messages taken from the bridge in one turn.
const MESSAGES_PER_TURN: usize = 512;

/// The most requests that one pipe submits before the next pipe is served.
const REQUESTS_PER_PIPE: usize = 16;

/// The bytes that the threads may hold however empty the pool is.
const LEAST_BUFFER_BYTES: usize = 4 << 20;

#[derive(Debug)]
struct Pipe {
    client: ClientId,
    channel: ChannelRef,
    /// Requests that are not submitted yet, with their arrival.
    pending: VecDeque<(Frame, Instant)>,
    /// Output that the thread has not consumed.
    unconsumed: usize,
    /// It is in the list of readable pipes.
    is_queued: bool,
}

/// The pipes of one core.
pub(crate) struct Pipes {
    core: CoreId,
    bridge: Arc<dyn Bridge>,
    open: BTreeMap<u64, Pipe>,
    by_client: BTreeMap<ClientId, u64>,
    readable: VecDeque<u64>,
    /// The last turn left messages in the bridge.
    has_more: bool,
    /// A request of the threads has lacked memory at the last reading of the pool.
    has_demand: bool,
    /// The routing that was last published to the threads.
    routing: Routing,
    inbound: Vec<Inbound>,
    outbound: Vec<Outbound>,
    touched: Vec<ChannelRef>,
}

impl Pipes {
    pub(crate) fn new(core: CoreId, bridge: Arc<dyn Bridge>) -> Self {
        Self {
            core,
            bridge,
            open: BTreeMap::new(),
            by_client: BTreeMap::new(),
            readable: VecDeque::new(),
            has_more: false,
            has_demand: false,
            routing: Routing::default(),
            inbound: Vec::new(),
            outbound: Vec::new(),
            touched: Vec::new(),
        }
    }

    /// Takes the thread's messages, and submits requests while the turn has room.
    pub(crate) fn read(&mut self, service: &mut Service, now: Instant, stopping: bool) {
        if self.core == 0 && self.routing != *service.routing() && service.knows_databases() {
            self.routing = *service.routing();
            self.bridge.set_routing(self.routing);
        }
        let mut inbound = std::mem::take(&mut self.inbound);
        self.bridge.receive(self.core, MESSAGES_PER_TURN, &mut inbound);
        self.has_more = inbound.len() == MESSAGES_PER_TURN;
        for message in inbound.drain(..) {
            self.receive(service, message, now, stopping);
        }
        self.inbound = inbound;
        for _ in 0..self.readable.len() {
            if !service.has_room() {
                break;
            }
            let Some(number) = self.readable.pop_front() else { break };
            let Some(pipe) = self.open.get_mut(&number) else {
                continue;
            };
            pipe.is_queued = match service.intake(pipe.channel) {
                Intake::Open(mut submitter) => {
                    for (frame, arrival) in pipe.pending.drain(..pipe.pending.len().min(REQUESTS_PER_PIPE)) {
                        submitter.submit_frame(frame, arrival);
                    }
                    !pipe.pending.is_empty()
                }
                Intake::Retrying => true,
                Intake::Paused => false,
            };
            self.readable.extend(pipe.is_queued.then_some(number));
        }
    }

    /// The bytes that the threads hold, which count in the pool of core 0.
    pub(crate) fn buffered_bytes(&self) -> usize {
        if self.core == 0 {
            self.bridge.buffered_bytes()
        } else {
            0
        }
    }

    /// Passes a reading of the pool on to the threads, and tells the pool if one of their requests lacks memory.
    pub(crate) fn follow_pool(&mut self, room: &Room, pool: &mut Pool) {
        let wanted_bytes = self.bridge.follow_pool(room.node_bytes, room.possible_bytes);
        self.has_demand = wanted_bytes > 0;
        pool.note_demand(wanted_bytes as u64);
        if self.core == 0 {
            let held_bytes = self.bridge.buffered_bytes();
            let fitting = room.admits(held_bytes, LEAST_BUFFER_BYTES, usize::MAX);
            // They serve all cores, so they get half of what the node has free.
            let of_node = (room.free_bytes > 0).then(|| held_bytes + room.node_bytes / 2);
            self.bridge.limit_buffers(fitting.max(of_node.unwrap_or(0)));
        }
    }

    /// Whether a request waits for the next reading of the pool, which a core that rests would take late.
    pub(crate) const fn needs_ticks(&self) -> bool {
        self.has_demand
    }

    /// Whether there is more to read at once.
    pub(crate) fn has_readable(&self) -> bool {
        self.has_more || !self.readable.is_empty()
    }

    /// Sends the output that fits the pipes' windows, and closes the pipes that the service orders closed.
    #[inline]
    pub(crate) fn write(&mut self, service: &mut Service) {
        if service.has_output(Frontend::Bridge) || !self.outbound.is_empty() {
            self.write_touched(service);
        }
    }

    fn write_touched(&mut self, service: &mut Service) {
        let mut touched = std::mem::take(&mut self.touched);
        service.channels().take_touched(Frontend::Bridge, &mut touched);
        for &channel in &touched {
            let client = service.channels().get(channel).map(Channel::client);
            if let Some(&number) = client.and_then(|client| self.by_client.get(&client)) {
                self.write_pipe(service, number);
            }
        }
        self.touched = touched;
        for closing in service.take_closing(Frontend::Bridge) {
            self.close(service, closing);
        }
        if !self.outbound.is_empty() {
            self.bridge.send(self.core, &mut self.outbound);
            self.outbound.clear();
        }
    }

    fn receive(&mut self, service: &mut Service, message: Inbound, now: Instant, stopping: bool) {
        match message {
            Inbound::Open { pipe, .. } if stopping => {
                self.refuse(pipe, close_code::SHUTTING_DOWN, "the node is stopping".to_owned());
            }
            Inbound::Open {
                pipe: number,
                credentials,
                remote,
            } => match service.connect(Frontend::Bridge, &credentials, remote) {
                Ok(client) => {
                    let pipe = Pipe {
                        client,
                        channel: service.open(client, Frontend::Bridge),
                        pending: VecDeque::new(),
                        unconsumed: 0,
                        is_queued: false,
                    };
                    self.open.insert(number, pipe);
                    self.by_client.insert(client, number);
                    let opened = |identity| Outbound::Opened { pipe: number, identity };
                    self.outbound
                        .extend(service.identity(client).map(str::to_owned).map(opened));
                }
                Err(reason) => self.refuse(number, close_code::UNAUTHORIZED, reason),
            },
            Inbound::Request { pipe: number, frame } => {
                let Some(pipe) = self.open.get_mut(&number) else {
                    return;
                };
                if pipe.pending.len() >= MAX_PENDING {
                    let closing = Closing {
                        client: pipe.client,
                        code: close_code::UNFINISHED,
                        reason: "too many requests are waiting".to_owned(),
                    };
                    return self.close(service, closing);
                }
                pipe.pending.push_back((frame, now));
                self.queue(number);
            }
            Inbound::Consumed { pipe, bytes } => {
                if let Some(pipe) = self.open.get_mut(&pipe) {
                    pipe.unconsumed = pipe.unconsumed.saturating_sub(bytes);
                    service.channels().touch(pipe.channel);
                }
            }
            Inbound::Close { pipe } => self.remove(service, pipe),
        }
    }

    fn write_pipe(&mut self, service: &mut Service, number: u64) {
        let Some(pipe) = self.open.get_mut(&number) else {
            return;
        };
        if pipe.unconsumed < WINDOW_BYTES {
            let bytes = service.channels().take_output(pipe.channel);
            pipe.unconsumed += bytes.len();
            if !bytes.is_empty() {
                self.outbound.push(Outbound::Output { pipe: number, bytes });
            }
        }
        // The thread reports late what it has consumed, so only what exceeds the window is known to be in memory.
        let in_transit = pipe.unconsumed.saturating_sub(WINDOW_BYTES);
        service.channels().set_in_transit(pipe.channel, in_transit);
        if service.channels().written(pipe.channel) {
            self.queue(number);
        }
    }

    fn close(&mut self, service: &mut Service, closing: Closing) {
        let Some(&number) = self.by_client.get(&closing.client) else {
            return;
        };
        self.write_pipe(service, number);
        let channel = service.channels().get(self.open[&number].channel);
        let Closing { code, reason, .. } = if channel.is_none_or(Channel::is_settled) {
            closing
        } else {
            closing.unfinished()
        };
        self.outbound.push(Outbound::Closed {
            pipe: number,
            code,
            reason,
            was_refused: false,
        });
        self.remove(service, number);
    }

    fn refuse(&mut self, pipe: u64, code: u32, reason: String) {
        self.outbound.push(Outbound::Closed {
            pipe,
            code,
            reason,
            was_refused: true,
        });
    }

    fn remove(&mut self, service: &mut Service, number: u64) {
        if let Some(pipe) = self.open.remove(&number) {
            self.by_client.remove(&pipe.client);
            service.close(pipe.channel);
            service.disconnect(pipe.client);
        }
    }

    fn queue(&mut self, number: u64) {
        if let Some(pipe) = self.open.get_mut(&number)
            && !std::mem::replace(&mut pipe.is_queued, true)
        {
            self.readable.push_back(number);
        }
    }
}
