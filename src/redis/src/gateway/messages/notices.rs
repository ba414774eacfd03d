//! Both ends of the broadcasts that close and open the [gate](super::gate): those of planned moves, and those of
//! promises of silence.
//!
//! ```text
//! planned move  does anybody listen for a Sentinel's events? ─▶ all cores of this node hold ─▶ the shard may move
//! silence       ask ─▶ promise … withdraw ─▶ the holders that have not confirmed are named to the others ─▶ publish
//! ```

use std::time::Instant;

use bytes::{Buf as _, BufMut as _};

use super::Messages;
use super::outbox::{ASK_SILENCE, HOLD, LISTENERS, Notice, Scope, UNREACHED, WITHDRAW, Waiting};
use super::silence::Promises;
use crate::gateway::host::Host;
use crate::scheduler::ConnectionId;

/// How far a planned move of a shard is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preparation {
    /// It may move.
    Ready,
    /// Writes are still under way. [`Gateway::hold_for_move`](crate::Gateway::hold_for_move) is due again shortly.
    Draining,
}

impl Messages {
    /// Begins to prepare the move of a shard. Clients notice only that of a database's master.
    pub(crate) fn prepare_move(&mut self, shard: u16, is_master: bool) {
        if is_master && self.node.is_replicated {
            let waiting = Waiting::Notice(Notice::Listeners(shard));
            self.outbox.ask(Scope::Subscribers, vec![LISTENERS], waiting);
        } else {
            self.preparations.push((shard, Preparation::Ready));
        }
    }

    pub(crate) fn next_preparation(&mut self) -> Option<(u16, Preparation)> {
        self.preparations.pop()
    }

    /// Has all cores of this node hold their writes for the move of a shard.
    pub(crate) fn hold_for_move(&mut self, shard: u16) {
        let request = [&[HOLD][..], &shard.to_le_bytes()].concat();
        self.outbox
            .ask(Scope::Node, request, Waiting::Notice(Notice::Hold(shard)));
    }

    /// Holds this core's writes for a shard. Returns whether the shard may move.
    pub(crate) fn hold(
        &mut self,
        shard: u16,
        now: Instant,
        active: impl Iterator<Item = ConnectionId>,
        owes_write: impl Fn(ConnectionId) -> bool,
    ) -> bool {
        let may_move = self.gate.hold.ask(shard, now, active, owes_write);
        self.gate.update();
        may_move
    }

    /// Returns whether a hold has ended.
    pub(crate) fn tick_hold(&mut self, now: Instant, has_moved: impl Fn(u16) -> bool) -> bool {
        self.gate.hold.tick(now, has_moved)
    }

    /// Notes whether this core has published or run a script. `scripts` counts the scripts that it has started.
    pub(crate) fn note_activity(&mut self, scripts: u64, now: Instant) {
        self.gate.silence.note_activity(scripts + self.outbox.batches(), now);
    }

    /// Keeps the promises of this core and to it current. `scripts` counts the scripts that it has started.
    pub(crate) fn renew_promises(&mut self, scripts: u64, now: Instant, host: &mut dyn Host) {
        if !self.node.is_replicated {
            return;
        }
        self.note_activity(scripts, now);
        self.withdraw_if_due(host);
        let awaits_labels = self.is_labelling();
        self.promises.await_labels(awaits_labels);
        let mut subscribers = self.registry.subscribers().values();
        let has_subscribers = subscribers.any(|own| own.reach.databases() | own.reach.partial != 0);
        if self.promises.begin_question(has_subscribers, now) {
            let request = [
                &[ASK_SILENCE][..],
                &self.node.id.to_le_bytes(),
                &[u8::from(awaits_labels)],
            ]
            .concat();
            self.outbox
                .ask(Scope::Cluster, request, Waiting::Notice(Notice::Silence));
        }
    }

    /// Answers another node's request for a promise. `is_idle` says that no connection is writing.
    pub(crate) fn promise(
        &mut self,
        mut request: &[u8],
        now: Instant,
        is_idle: impl FnOnce() -> bool,
        answer: &mut Vec<u8>,
    ) -> Option<()> {
        let asker = request.try_get_u64_le().ok().filter(|node| *node != self.node.id)?;
        let is_idle = || self.outbox.is_delivered() && is_idle();
        let is_silent = if request.first() == Some(&1) {
            // The asker awaits labels. This core may have promised, and begun a write, before the events were on.
            self.is_labelling() && is_idle() && self.gate.silence.promise(asker, now, || true)
        } else {
            self.gate.silence.promise(asker, now, is_idle)
        };
        Promises::put_answer(answer, (self.node.id, self.node.cores), is_silent);
        self.gate.update();
        Some(())
    }

    /// Confirms that another node has withdrawn its promise.
    pub(crate) fn take_withdrawal(&mut self, node: u64, answer: &mut Vec<u8>) {
        self.promises.withdraw(node);
        answer.put_u64_le(self.node.id);
    }

    /// Withdraws this core's promise, because a command waits to publish.
    pub(crate) fn want_to_publish(&mut self, now: Instant, host: &mut dyn Host) {
        self.gate.silence.want_to_publish(now);
        self.withdraw_if_due(host);
    }

    /// Begins to withdraw this core's promise of [silence](super::silence), if something waits for that.
    fn withdraw_if_due(&mut self, host: &mut dyn Host) {
        if self.gate.silence.begin_withdrawal(|| !host.is_cut_off()) {
            let request = [&[WITHDRAW][..], &self.node.id.to_le_bytes()].concat();
            self.outbox
                .ask(Scope::Cluster, request, Waiting::Notice(Notice::Withdrawal));
        }
    }

    /// Takes the answers to one of this core's notices. Returns whether the gate has opened.
    pub(crate) fn notice_ended(&mut self, notice: Notice, answers: &[u8], host: &mut dyn Host) -> bool {
        match notice {
            Notice::Listeners(shard) | Notice::Hold(shard) if answers.is_empty() => {
                self.preparations.push((shard, Preparation::Ready));
            }
            Notice::Listeners(shard) => self.hold_for_move(shard),
            Notice::Hold(shard) => self.preparations.push((shard, Preparation::Draining)),
            Notice::Silence => self.promises.end_question(answers),
            Notice::Withdrawal => match self.gate.silence.confirm(answers, || host.other_nodes()) {
                None => return self.end_withdrawal(false),
                Some(unreached) if unreached.is_empty() => return self.end_withdrawal(true),
                Some(unreached) => {
                    let nodes = unreached.iter().flat_map(|node| node.to_le_bytes());
                    let request = std::iter::once(UNREACHED).chain(nodes).collect();
                    self.outbox
                        .ask(Scope::Cluster, request, Waiting::Notice(Notice::Unreached));
                }
            },
            Notice::Unreached => return self.end_withdrawal(!host.is_cut_off()),
        }
        false
    }

    fn end_withdrawal(&mut self, is_acknowledged: bool) -> bool {
        self.gate.silence.end_withdrawal(is_acknowledged);
        self.gate.update();
        is_acknowledged && !self.gate.hold.is_on()
    }
}
