//! Ends the [moves of keys](generation_commands::procedure::moves) whose gateways have not done so in time.
//!
//! The leader of the source cancels the move at the target, learns whether it had arrived, and unlocks the key
//! accordingly. Both steps may be repeated, and may race with the gateway or with another leader. So the timeout decides
//! only when this happens, and nothing here has to survive a restart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_commands::procedure::moves::{Action, MoveStep};
use generation_engine::Departure;
use generation_env::types::origin::ChannelRef;
use generation_proto::procedure::{Procedure, ProcedureReply};
use generation_proto::submission::Chunks;
use generation_proto::{Frame, Operation, Reply, Request, RequestOptions, Status};

use crate::service::{ClientId, Frontend, Intake, Service};

/// The time between two looks at the shards while none has a departure.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which a step is sent again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A move that this core has seen under way.
struct Watched {
    /// The time of the next step.
    due_at: Instant,
    /// The target's answer.
    has_arrived: Option<bool>,
    /// The sender of the step that is under way.
    sender: Option<(ClientId, ChannelRef)>,
}

/// The departures of the shards that one core leads.
#[derive(Default)]
pub(crate) struct MoveRecovery {
    /// The moves by their ids.
    watched: BTreeMap<u64, Watched>,
    next_scan: Option<Instant>,
}

impl MoveRecovery {
    /// Takes the replies that have come, and sends the steps that are due.
    pub(crate) fn tick(&mut self, service: &mut Service, now: Instant, is_stopping: bool) {
        if self.watched.is_empty() && self.next_scan.is_some_and(|at| now < at) {
            return;
        }
        self.next_scan = Some(now + SCAN_INTERVAL);
        service.channels().take_touched(Frontend::Recovery, &mut Vec::new());
        let goes_on = service.take_closing(Frontend::Recovery).is_empty() && !is_stopping;
        let mut earlier = std::mem::take(&mut self.watched);
        for departure in service.departures().into_iter().filter(|_| goes_on) {
            // The child of a split has a copy of its parent's departure.
            let watched = self.watched.entry(departure.id).or_insert_with(|| {
                earlier.remove(&departure.id).unwrap_or(Watched {
                    due_at: now + Duration::from_millis(departure.timeout_ms.into()),
                    has_arrived: None,
                    sender: None,
                })
            });
            watched.advance(&departure, service, now);
        }
        for mut ended in earlier.into_values() {
            ended.disconnect(service);
        }
    }
}

impl Watched {
    fn advance(&mut self, departure: &Departure, service: &mut Service, now: Instant) {
        if let Some((_, channel)) = self.sender
            && let Ok(reply) = Reply::decode_first(&mut &service.channels().take_output(channel)[..])
        {
            self.due_at = now;
            if self.has_arrived.is_none()
                && let Some(result) = result_of(&reply)
            {
                let shard = departure.shard;
                let has_arrived = result == 1;
                tracing::info!(shard, has_arrived, "ending an interrupted MOVE");
                self.has_arrived = Some(has_arrived);
            }
        }
        if now < self.due_at {
            return;
        }
        self.disconnect(service);
        let client = service.connect_recovery();
        let channel = service.open(client, Frontend::Recovery);
        self.sender = Some((client, channel));
        if let Intake::Open(mut submitter) = service.intake(channel) {
            submitter.submit(self.request(departure), now);
            self.due_at = now + STEP_TIMEOUT;
        }
    }

    fn request(&self, departure: &Departure) -> Frame {
        let id = departure.id;
        let key = &departure.key[..];
        let source_shard = departure.shard;
        // In the target's slot and database, a cancellation waits for an arrival that spans log entries.
        let (action, slot, database) = match self.has_arrived {
            None => (
                Action::Cancel { source_shard },
                departure.target_slot,
                departure.target_database,
            ),
            Some(has_arrived) => (Action::Unlock { has_arrived }, departure.slot, departure.database),
        };
        let program = &MoveStep { id, key, action }.program(database);
        let request = Request {
            id: 0,
            options: RequestOptions::default(),
            operation: Operation::Job(Procedure {
                slot: Some(slot),
                databases: 1 << database,
                program,
                caller: &[],
            }),
        };
        Chunks::default().frame(&request, program.len())
    }

    fn disconnect(&mut self, service: &mut Service) {
        if let Some((client, channel)) = self.sender.take() {
            service.close(channel);
            service.disconnect(client);
        }
    }
}

/// The reply of a step that was executed.
fn result_of(reply: &Reply<'_>) -> Option<i64> {
    let procedure = ProcedureReply::decode(reply.body).ok()?;
    let is_executed = reply.meta.status() == Some(Status::Ok) && procedure.applied == 1;
    MoveStep::result(procedure.results.filter(|_| is_executed)?)
}
