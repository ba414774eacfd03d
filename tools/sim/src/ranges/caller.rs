//! Sends one request at a time to a shard, and reports its answer or its failure.

use std::task::Poll;
use std::time::{Duration, Instant};

use generation_proto::{Class, Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use crate::client::Response;
use crate::sim::Sim;
use crate::workload::{Endpoint, Way};

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failure.
const BACKOFF: Duration = Duration::from_millis(40);

#[derive(Debug)]
enum Stage {
    Idle,
    Sent {
        key: ConnectionKey,
        id: u64,
        node: usize,
        core: u16,
        until: Instant,
    },
    /// The answer waits for a map of its epoch.
    Answered(ConnectionKey, Response),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Caller {
    database: u8,
    stage: Stage,
    idle_until: Instant,
    /// The attempts that have failed since the last answer.
    failures: u32,
}

impl Caller {
    pub(super) fn new(database: u8, now: Instant) -> Self {
        Self {
            database,
            stage: Stage::Idle,
            idle_until: now,
            failures: 0,
        }
    }

    /// Delays the next request.
    pub(super) fn pause(&mut self, sim: &mut Sim, pause: Duration) {
        self.idle_until = sim.now() + pause;
        sim.wake_at(self.idle_until);
    }

    /// Advances one attempt at an operation. An answer comes only once the endpoint's map is as new as it. The error is the status of a
    /// refusal, if there was one.
    pub(super) fn poll(
        &mut self,
        sim: &mut Sim,
        endpoint: &mut Endpoint,
        shard: u16,
        operation: Operation<'_>,
    ) -> Poll<Result<Response, Option<Status>>> {
        match std::mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Idle if sim.now() < self.idle_until => {}
            Stage::Idle => self.send(sim, endpoint, shard, operation),
            Stage::Sent {
                key,
                id,
                node,
                core,
                until,
            } => match sim.clients[endpoint.client].response(key, id) {
                Some(response) if matches!(Status::class_of_code(response.meta.status), Class::Ok | Class::Answer) => {
                    self.failures = 0;
                    self.stage = Stage::Answered(key, response);
                    return self.poll(sim, endpoint, shard, operation);
                }
                Some(response) => {
                    self.fail(sim, endpoint, shard, Some(node));
                    if let (Some(routes), Some(moved)) = (&mut endpoint.routes, &response.moved) {
                        routes.learn(response.meta.shard, moved);
                    }
                    return Poll::Ready(Err(response.meta.status()));
                }
                None if sim.now() >= until || !endpoint.is_alive(sim, key) => {
                    endpoint.give_up(sim, node, core);
                    self.fail(sim, endpoint, shard, Some(node));
                    return Poll::Ready(Err(None));
                }
                None => {
                    self.stage = Stage::Sent {
                        key,
                        id,
                        node,
                        core,
                        until,
                    };
                }
            },
            Stage::Answered(key, response) => {
                let epoch = response.meta.map_epoch;
                if endpoint.routes.as_ref().is_some_and(|routes| routes.epoch() >= epoch) {
                    return Poll::Ready(Ok(response));
                }
                endpoint.note_epoch(sim, key, epoch);
                endpoint.renew_map();
                self.stage = Stage::Answered(key, response);
            }
        }
        Poll::Pending
    }

    fn send(&mut self, sim: &mut Sim, endpoint: &mut Endpoint, shard: u16, operation: Operation<'_>) {
        let Some(target) = endpoint.target(sim.now(), shard, self.failures) else {
            return self.fail(sim, endpoint, shard, None);
        };
        let node = (target.node - 1) as usize;
        let core = target.core;
        match endpoint.way(sim, node, core) {
            Way::Pending => {}
            Way::Failed => self.fail(sim, endpoint, shard, Some(node)),
            Way::Open(key, stream) => {
                let options = RequestOptions {
                    database: self.database,
                    ..RequestOptions::default()
                };
                let id = sim.clients[endpoint.client].send(key, stream, operation, options);
                let until = sim.now() + TIMEOUT;
                sim.wake_at(until);
                self.stage = Stage::Sent {
                    key,
                    id,
                    node,
                    core,
                    until,
                };
            }
        }
    }

    /// Has the next attempt go to another replica, which may be a follower.
    fn fail(&mut self, sim: &mut Sim, endpoint: &mut Endpoint, shard: u16, node: Option<usize>) {
        if let (Some(routes), Some(node)) = (&mut endpoint.routes, node) {
            routes.suspect(shard, 1 + node as u64);
        }
        endpoint.renew_map();
        self.failures += 1;
        self.pause(sim, BACKOFF);
    }
}
