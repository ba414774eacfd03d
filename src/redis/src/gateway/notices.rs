//! Both ends of the broadcasts that close and open the [gate](super::messages::gate): those of planned moves, and those of
//! promises of silence.
//!
//! ```text
//! planned move  does anybody listen for a Sentinel's events? ─▶ all cores of this node hold ─▶ the shard may move
//! silence       ask ─▶ promise … withdraw ─▶ the holders that have not confirmed are named to the others ─▶ publish
//! ```

use bytes::{Buf as _, BufMut as _};
use generation_proto::keyspace::DATABASES;

use super::Gateway;
use super::connection::Connection;
use super::messages::outbox::{ASK_SILENCE, HOLD, LISTENERS, Notice, Scope, UNREACHED, Waiting};
use super::messages::silence::Promises;
use super::shared::Host;

/// How far a planned move of a shard is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preparation {
    /// It may move.
    Ready,
    /// Writes are still under way. [`Gateway::hold_for_move`] is to be called again shortly.
    Draining,
}

impl Gateway {
    /// Says whether all nodes know these broadcasts and take redirected invalidations, as from format 8 on. To be
    /// called before each [tick](Self::tick).
    pub fn allow_notices(&mut self, has_notices: bool) {
        self.shared.has_notices = has_notices && self.shared.node.is_replicated;
        if self.shared.has_notices {
            self.shared.gate.silence.start();
            self.shared.gate.update();
        }
    }

    /// Prepares the clients for the move of a shard that this node leads. [`Gateway::next_preparation`] will have the
    /// outcome.
    pub fn prepare_move(&mut self, shard: u16) {
        let shared = &mut self.shared;
        // The master of a sharded database is the leader of shard 0.
        let is_master = (0..DATABASES).any(|database| shared.home_shard(database).unwrap_or(0) == shard);
        if is_master && shared.has_notices {
            let waiting = Waiting::Notice(Notice::Listeners(shard));
            shared.outbox.ask(Scope::Subscribers, vec![LISTENERS], waiting);
        } else {
            self.preparations.push((shard, Preparation::Ready));
        }
    }

    /// Has all cores of this node hold their writes for the move of a shard.
    pub fn hold_for_move(&mut self, shard: u16) {
        let request = [&[HOLD][..], &shard.to_le_bytes()].concat();
        self.shared
            .outbox
            .ask(Scope::Node, request, Waiting::Notice(Notice::Hold(shard)));
    }

    /// Whether writes are held for a move.
    pub const fn holds_writes(&self) -> bool {
        self.shared.gate.hold.is_on()
    }

    /// The next shard whose preparation has advanced.
    pub fn next_preparation(&mut self) -> Option<(u16, Preparation)> {
        self.preparations.pop()
    }

    /// Ends a hold that is over, and keeps the promises current. `has_moved` says whether another node is known to lead
    /// a shard. To be called before each [tick](Self::tick).
    pub fn follow_notices(&mut self, has_moved: impl Fn(u16) -> bool, host: &mut dyn Host) {
        if self.shared.gate.hold.tick(self.shared.now, has_moved) {
            self.open_gate(true);
        }
        let shared = &mut self.shared;
        if !shared.has_notices {
            return;
        }
        shared
            .gate
            .silence
            .note_activity(shared.counters.scripts + shared.outbox.batches(), shared.now);
        shared.withdraw_if_due(host);
        let awaits_labels = shared.is_labelling();
        shared.promises.await_labels(awaits_labels);
        let mut subscribers = shared.registry.subscribers().values();
        let has_subscribers = subscribers.any(|own| own.reach.databases() | own.reach.partial != 0);
        if shared.promises.begin_question(has_subscribers, shared.now) {
            let request = [
                &[ASK_SILENCE][..],
                &shared.node.id.to_le_bytes(),
                &[u8::from(awaits_labels)],
            ]
            .concat();
            shared
                .outbox
                .ask(Scope::Cluster, request, Waiting::Notice(Notice::Silence));
        }
    }

    /// Executes one of these requests on this core.
    pub(super) fn answer_notice(&mut self, verb: u8, mut request: &[u8], answer: &mut Vec<u8>) -> Option<()> {
        let (shared, connections) = (&mut self.shared, &self.connections);
        // The others are at rest.
        let mut active = self.ticked.iter().chain(&self.changed).copied();
        match verb {
            LISTENERS => {
                let mut subscribers = shared.registry.subscribers().keys();
                let is_heard = subscribers.any(|id| connections[*id].client.subscriptions.follows_masters());
                answer.extend(is_heard.then_some(1));
            }
            HOLD => {
                let owes_write = |id| connections.get(id).is_some_and(Connection::owes_write);
                let may_move = shared
                    .gate
                    .hold
                    .ask(request.try_get_u16_le().ok()?, shared.now, active, owes_write);
                answer.extend((!may_move).then_some(1));
            }
            ASK_SILENCE => {
                let asker = request.try_get_u64_le().ok().filter(|node| *node != shared.node.id)?;
                let (awaits_labels, is_labelling) = (request.first() == Some(&1), shared.is_labelling());
                // A pop that is woken has its keyspace event.
                let may_pop = is_labelling && shared.counters.blocked > 0;
                let mut is_idle = || {
                    shared.outbox.is_delivered()
                        && !may_pop
                        && !active.any(|id| connections.get(id).is_some_and(Connection::is_writing))
                };
                let is_silent = if awaits_labels {
                    // It may have promised, and begun a write, before the events were on.
                    is_labelling && is_idle() && shared.gate.silence.promise(asker, shared.now, || true)
                } else {
                    shared.gate.silence.promise(asker, shared.now, is_idle)
                };
                Promises::put_answer(answer, (shared.node.id, shared.node.cores), is_silent);
            }
            _ => {
                shared.promises.withdraw(request.try_get_u64_le().ok()?);
                answer.put_u64_le(shared.node.id);
            }
        }
        shared.gate.update();
        Some(())
    }

    /// Takes the answers to one of this core's requests.
    pub(super) fn notice_ended(&mut self, notice: Notice, answers: &[u8], host: &mut dyn Host) {
        match notice {
            Notice::Listeners(shard) | Notice::Hold(shard) if answers.is_empty() => {
                self.preparations.push((shard, Preparation::Ready));
            }
            Notice::Listeners(shard) => self.hold_for_move(shard),
            Notice::Hold(shard) => self.preparations.push((shard, Preparation::Draining)),
            Notice::Silence => self.shared.promises.end_question(answers),
            Notice::Withdrawal => {
                let Some(unreached) = self.shared.gate.silence.confirm(answers, || host.other_nodes()) else {
                    return self.end_withdrawal(false);
                };
                if unreached.is_empty() {
                    return self.end_withdrawal(true);
                }
                let nodes = unreached.iter().flat_map(|node| node.to_le_bytes());
                let request = std::iter::once(UNREACHED).chain(nodes).collect();
                self.shared
                    .outbox
                    .ask(Scope::Cluster, request, Waiting::Notice(Notice::Unreached));
            }
            Notice::Unreached => self.end_withdrawal(!host.is_cut_off()),
        }
    }

    fn end_withdrawal(&mut self, is_heard: bool) {
        self.shared.gate.silence.end_withdrawal(is_heard);
        if is_heard && !self.shared.gate.hold.is_on() {
            self.open_gate(false);
        }
        self.shared.gate.update();
    }

    /// Offers the commands that wait at the gate again.
    fn open_gate(&mut self, ends_hold: bool) {
        self.shared.gate.update();
        for id in self.shared.gate.take_waiters() {
            if let Some(connection) = self.connections.get_mut(id) {
                connection.pass_gate(ends_hold);
                self.touch(id);
            }
        }
    }
}
