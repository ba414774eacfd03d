//! Applies the log entry that divides a shard, and keeps the child safe until it can stand alone.
//!
//! The child's replica starts from memory, so that its slots are served again at once. Until it has a snapshot, a restart can make it
//! again only by dividing the parent again. And until its group has a leader, its other voters may still need that log entry to start. So
//! the parent is *held* meanwhile: it neither takes nor installs a snapshot, and is not removed.
//!
//! ```text
//! parent   … Divide ── held ────────────────────────────────────────────────▶ takes a snapshot
//!              └─▶ seed ─▶ child starts ─▶ applies an entry ─▶ takes a snapshot ─┘
//! ```
//!
//! # Invariants
//! - A hold ends only by [`Hold::release`]. A child that merely stops leaves its parent held, because the next start needs that.
//! - A division that takes several turns serves nothing meanwhile, and is completed even if the replica is stopped.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use generation_engine::Progress;
use generation_engine::machine::{Machine, division_in};
use generation_engine::slots::Slots;
use generation_engine::split::{Attempt, Division, Voter};
use generation_env::types::failpoints;
use generation_env::types::memory::Claim;
use generation_mutants::mutants::{Mutant, active};
use openraft_rt::AsyncRuntime as _;

use super::memory::holding_of;
use super::{BUSY, Life, Shared, State, StateMachine, memory};
use crate::runtime::{Runtime, pass, spawn, yield_now};
use crate::types::{Entry, Payload, ReplicaId, Replies};

/// Keeps a parent's replica from going past its division on disk. Clones are the same, on any core.
#[derive(Debug, Clone, Default)]
pub struct Hold(Arc<HoldState>);

#[derive(Debug, Default)]
struct HoldState {
    is_released: AtomicBool,
    /// The parent's replica is about to go, so the child must not wait for a leader.
    is_awaited: AtomicBool,
}

impl Hold {
    /// Says that the child is saved, or will never run on this node.
    pub fn release(&self) {
        self.0.is_released.store(true, Ordering::SeqCst);
    }

    fn is_released(&self) -> bool {
        self.0.is_released.load(Ordering::SeqCst)
    }
}

/// The first state of a child, as one replica of its parent has made it.
#[derive(Debug)]
pub(crate) struct Offspring {
    /// The child.
    pub shard: u16,
    /// The attempt at the split.
    pub attempt: Attempt,
    /// The parent's voters.
    pub(crate) voters: Vec<Voter>,
    pub(crate) state: Box<Machine>,
    pub(crate) hold: Hold,
    pub(crate) claim: Option<Claim>,
}

/// A state machine's ties to its children and its parent.
#[derive(Debug, Default)]
pub(crate) struct Lineage {
    /// The children that nobody has taken yet.
    offspring: Vec<Offspring>,
    /// The holds of its children.
    holds: Vec<Hold>,
    /// The log index of the last division, until a snapshot covers it.
    divided_at: Option<u64>,
    /// The entry that is being applied over several turns.
    dividing: Option<Entry>,
    /// The highest index of a snapshot that was received. The next start would skip every division up to there.
    received_index: u64,
    /// The last attempt that the shard had decided when its replica was first seen to be a member.
    member_since: Option<Attempt>,
    /// Its hold on its parent, with the index of its first state.
    parent: Option<(Hold, u64)>,
    /// The claim of a state that comes from a parent or another core, until its replica has started. A cache lends memory by the sum of
    /// the claims, so a gap in them would evict.
    pub(super) claim: Option<Claim>,
}

impl Lineage {
    /// That of a child which starts at `index`.
    pub(crate) fn of_child(hold: Hold, index: u64, claim: Option<Claim>) -> Self {
        Self {
            parent: Some((hold, index)),
            claim,
            ..Self::default()
        }
    }

    pub(super) const fn holds_parent(&self) -> bool {
        self.parent.is_some()
    }

    pub(super) fn is_held(&self) -> bool {
        !self.holds.iter().all(Hold::is_released) && !active(Mutant::ParentNotHeld)
    }

    /// Whether a snapshot at `applied` would end a hold on the parent, or spare the next start a division.
    pub(super) fn wants_snapshot(&self, applied: u64) -> bool {
        (self.may_release_parent(applied) || self.divided_at.is_some()) && !self.is_held()
    }

    fn may_release_parent(&self, saved: u64) -> bool {
        let parent = self.parent.as_ref();
        parent.is_some_and(|(hold, first)| saved > *first || hold.0.is_awaited.load(Ordering::SeqCst))
    }

    /// Notes a durable snapshot.
    pub(super) fn note_saved(&mut self, index: u64) {
        self.divided_at.take_if(|divided_at| *divided_at <= index);
        self.holds.retain(|hold| !hold.is_released());
        if self.may_release_parent(index) {
            self.release_parent();
            pass(failpoints::SPLIT_SAVED);
        }
    }

    fn release_parent(&mut self) {
        self.parent.take().inspect(|(hold, _)| hold.release());
    }
}

/// The division that an entry consists of, if it does.
#[inline]
pub(super) fn division_of(entry: &Entry) -> Option<Division<'_>> {
    match &entry.payload {
        Payload::Normal(commands) => division_in(&commands.0),
        Payload::Blank | Payload::Membership(_) => None,
    }
}

impl StateMachine {
    /// Takes a step in preparing a child: see [`generation_engine::Shard::prepare_child`]. `None`: not at present.
    pub fn prepare_child(&self, given: Slots) -> Option<Progress> {
        let state = &mut *self.0.state.borrow_mut();
        let is_busy = state.is_emptied || state.lineage.is_held() || state.lineage.holds_parent();
        let shard = state.machine.shard_mut();
        let applies = state.life == Life::Applies;
        let has_slots = shard.ownership().is_settled() && shard.ownership().has(given.first);
        (applies && has_slots && !is_busy).then(|| shard.prepare_child(given))
    }

    /// Takes a step in undoing the preparation of a child, unless the shard is being divided.
    pub fn abandon_child(&self) -> Progress {
        if self.is_dividing() {
            return Progress::Done;
        }
        self.with(|machine| machine.shard_mut().abandon_child())
    }

    /// Remembers how far splits had come, if the applied state has the replica `id` as a member. Call it before a snapshot replaces that.
    pub(crate) fn note_member(&self, id: ReplicaId) {
        let state = &mut *self.0.state.borrow_mut();
        if state.membership.get_node(&id).is_some() {
            let decided = state.machine.shard().ownership().decided;
            state.lineage.member_since.get_or_insert(decided);
        }
    }

    /// Whether the replica `id` is known to have been a member before an attempt was decided.
    pub(crate) fn predates(&self, id: ReplicaId, attempt: Attempt) -> bool {
        self.note_member(id);
        let member_since = self.0.state.borrow().lineage.member_since;
        member_since.is_some_and(|decided| decided < attempt)
    }

    /// Whether a division is being applied.
    pub fn is_dividing(&self) -> bool {
        self.0.state.borrow().lineage.dividing.is_some()
    }

    /// Whether it has made a child that nobody has taken yet.
    pub fn has_offspring(&self) -> bool {
        !self.0.state.borrow().lineage.offspring.is_empty()
    }

    pub(crate) fn take_offspring(&self) -> Vec<Offspring> {
        std::mem::take(&mut self.0.state.borrow_mut().lineage.offspring)
    }

    /// Whether a child depends on it, or it on its parent.
    pub fn is_tied(&self) -> bool {
        let lineage = &self.0.state.borrow().lineage;
        lineage.is_held() || lineage.holds_parent()
    }

    /// Has its children saved at once, and waits for that. Call it before the replica is removed or replaced.
    pub(crate) async fn wait_for_children(&self) {
        while self.0.state.borrow().lineage.is_held() && !self.0.has_ended() {
            for hold in &self.0.state.borrow().lineage.holds {
                hold.0.is_awaited.store(true, Ordering::SeqCst);
            }
            Runtime::sleep(BUSY).await;
        }
    }

    /// Ends the hold on its parent, because the replica has been removed or replaced.
    pub(crate) fn release_parent(&self) {
        self.0.state.borrow_mut().lineage.release_parent();
    }

    /// Waits until it is not held, and then runs `complete`, which makes a received snapshot durable and returns it with its index.
    pub(crate) async fn receive<T>(&self, complete: impl Future<Output = io::Result<(T, u64)>>) -> io::Result<T> {
        self.0.wait_while_held().await?;
        let before = std::mem::replace(&mut self.0.state.borrow_mut().lineage.received_index, u64::MAX);
        let completed = complete.await;
        let index = completed.as_ref().map_or(0, |(_, index)| *index);
        self.0.state.borrow_mut().lineage.received_index = before.max(index);
        completed.map(|(file, _)| file)
    }

    /// Applies an entry that is a division. What was not prepared is done in steps, with a turn for other tasks after each.
    pub(super) async fn apply_division(&self, entry: &Entry, wants_replies: bool) -> io::Result<Replies> {
        while self.advance_division(entry) == Progress::More {
            self.0.note_progress();
            yield_now().await;
            if !self.is_dividing() {
                return Err(io::Error::other("the replica was stopped while it divided its shard"));
            }
        }
        self.finish_division(entry, wants_replies)
    }

    /// Completes the division under way at once, if there is one.
    pub(super) fn complete_division(&self) {
        let dividing = self.0.state.borrow_mut().lineage.dividing.take();
        if let Some(entry) = dividing {
            self.0.state.borrow_mut().is_emptied = false;
            // It has been parsed, and the state is still here.
            let _ = self.finish_division(&entry, false);
        }
    }

    fn advance_division(&self, entry: &Entry) -> Progress {
        let state = &mut *self.0.state.borrow_mut();
        state.rewind();
        let Some(division) = division_of(entry).filter(|division| state.machine.accepts(division)) else {
            return Progress::Done;
        };
        state.abandon_image();
        if state.life != Life::Applies {
            return Progress::Done;
        }
        let progress = state.machine.advance_division(&division);
        if progress == Progress::More && state.lineage.dividing.is_none() {
            state.lineage.dividing = Some(entry.clone());
            state.is_emptied = true;
        }
        progress
    }

    fn finish_division(&self, entry: &Entry, wants_replies: bool) -> io::Result<Replies> {
        {
            let state = &mut *self.0.state.borrow_mut();
            if state.lineage.dividing.take().is_some() {
                state.is_emptied = false;
            }
        }
        let replies = self.apply_one(entry, wants_replies)?;
        let state = &mut *self.0.state.borrow_mut();
        if let Some((division, mut child)) = division_of(entry).zip(state.machine.take_child()) {
            let kept = holding_of(&state.machine);
            let given = holding_of(&child);
            let claim = self.0.reservation.get().map(|parent| parent.divide(kept, given));
            let index = entry.log_id.index;
            let lineage = &mut state.lineage;
            lineage.divided_at = Some(index);
            if lineage.received_index >= index {
                spawn(&self.0.ambient, memory::free(child.shard_mut().drop_entries(), || ()));
            } else {
                let hold = Hold::default();
                lineage.holds.push(hold.clone());
                lineage.offspring.push(Offspring {
                    shard: division.child,
                    attempt: division.attempt,
                    voters: division.voters().collect(),
                    state: child,
                    hold,
                    claim,
                });
            }
            pass(failpoints::SPLIT_COMMITTED);
        }
        Ok(replies)
    }
}

impl State {
    /// Gives up the snapshot under way, which would lose the child's entries.
    fn abandon_image(&mut self) {
        self.machine.shard_mut().snapshot_abandon();
        self.machine.sessions_mut().image_abandon();
        self.generation += 1;
    }
}

impl Shared {
    /// Fails if the replica is stopped meanwhile.
    pub(super) async fn wait_while_held(&self) -> io::Result<()> {
        while self.state.borrow().lineage.is_held() {
            if self.has_ended() {
                return Err(io::Error::other("the replica was stopped before its child was saved"));
            }
            Runtime::sleep(BUSY).await;
        }
        Ok(())
    }
}
