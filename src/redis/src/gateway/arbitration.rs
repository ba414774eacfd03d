//! Tells the core's [arbiter](generation_proto::arbiter) what the connections hold, and resumes or closes them as it decides.
//!
//! A reply that finds no room is dropped, and its read is repeated when the connection is resumed. A connection that waits for either
//! class of room is not read from.

use std::cell::RefCell;
use std::rc::Rc;

use generation_proto::arbiter::{Arbiter, Class, Holder, Usage};

use super::Gateway;
use super::connection::Connection;
use super::room::ACTIVE_BYTES;
use crate::scheduler::ConnectionId;

const fn id_of(holder: Holder) -> ConnectionId {
    holder.number as ConnectionId
}

impl Gateway {
    /// Uses the arbiter of its core, which knows it as `frontend`. Call it before the first connection.
    pub fn share_arbiter(&mut self, arbiter: Rc<RefCell<Arbiter>>, frontend: u8) {
        self.shared.pressure.arbiter = arbiter;
        self.shared.pressure.frontend = frontend;
    }

    /// Notes whether more bytes are likely to wait in a connection's socket than its [portion](Self::portion) has let through.
    pub fn note_backlog(&mut self, id: ConnectionId, has_backlog: bool) {
        self.connections[id].has_backlog = has_backlog;
        self.touch(id);
    }

    /// Closes connections if all together hold too much, and resumes the waiters whose turn has come.
    #[cold]
    pub(super) fn review_buffers(&mut self) {
        if self.buffered > self.shared.pressure.closing_bytes {
            self.bound_buffers();
        }
        self.resume_waiters();
    }

    /// Reports to the arbiter while memory is short, and closes stalled connections while others wait for an empty pool.
    pub(super) fn survey(&mut self) {
        let now = self.shared.now;
        let pressure = &self.shared.pressure;
        let mut arbiter = pressure.arbiter.borrow_mut();
        let is_needed = pressure.has_claims || pressure.is_congested || pressure.is_short();
        if !is_needed || !arbiter.is_report_due(pressure.frontend, now) {
            return;
        }
        let lapsed = arbiter.report(pressure.frontend, self.usages(|connection| connection.accounted), now);
        let is_wanted = pressure.is_short() && arbiter.is_overdue(now);
        let stalled = is_wanted.then(|| arbiter.stalled(pressure.frontend));
        drop(arbiter);
        for (holder, class) in lapsed {
            if class == Class::Input && self.connections[id_of(holder)].lose_grant() {
                self.touch(id_of(holder));
            }
        }
        for holder in stalled.into_iter().flatten() {
            self.close_for_memory(id_of(holder));
        }
    }

    /// Lets the waiters go on whose turn has come.
    pub(super) fn resume_waiters(&mut self) {
        let now = self.shared.now;
        let arbiter = Rc::clone(&self.shared.pressure.arbiter);
        let mut arbiter = arbiter.borrow_mut();
        let frontend = self.shared.pressure.frontend;
        // Connections that have changed are not counted yet.
        if self.changed.is_empty() {
            self.shared.pressure.room.held_bytes = self.buffered;
        }
        if let Some(holder) = arbiter.overdrawn().filter(|holder| holder.frontend == frontend)
            && !self.connections[id_of(holder)].holds_replies()
        {
            arbiter.release(holder, Class::Output);
        }
        while let Some((request, _)) = arbiter.poll(frontend, &mut self.shared.pressure.room, now) {
            let connection = &mut self.connections[id_of(request.holder)];
            connection.resume(request.class, now);
            // A connection with unread replies waits for its client, and could not use a grant.
            if request.class == Class::Output && connection.unsent() > self.shared.pressure.output_bytes {
                arbiter.release(request.holder, Class::Output);
            }
            self.touch(id_of(request.holder));
        }
        drop(arbiter);
        self.shared.pressure.follow_arbiter();
    }

    /// The connections to close in order to free `bytes` of what `held` counts.
    #[cold]
    pub(super) fn victims(&self, bytes: usize, held: impl Fn(&Connection) -> usize) -> Vec<ConnectionId> {
        let arbiter = self.shared.pressure.arbiter.borrow();
        let victims = arbiter.victims(self.usages(held), bytes, self.shared.now);
        victims.iter().map(|victim| id_of(victim.holder)).collect()
    }

    /// Commands that go away by themselves count against the pool alone, and the least portion of each against nothing.
    fn bound_buffers(&mut self) {
        let pressure = &mut self.shared.pressure;
        let arbiter = pressure.arbiter.borrow();
        let mut passing_bytes = 0;
        let mut portion_bytes = 0;
        for (id, connection) in &self.connections {
            if connection.accounted > 0 && !arbiter.has_stalled(pressure.holder(id)) {
                passing_bytes += connection.passing_bytes();
                portion_bytes += connection.passing_bytes().min(2 * ACTIVE_BYTES);
            }
        }
        let pool_bytes = pressure.pool_bytes.saturating_add(portion_bytes);
        pressure.closing_bytes = pool_bytes.min(pressure.tolerated_bytes + passing_bytes);
        let excess_bytes = self.buffered.saturating_sub(pressure.closing_bytes);
        drop(arbiter);
        if excess_bytes > 0 {
            for id in self.victims(excess_bytes, |connection| connection.accounted) {
                self.close_for_memory(id);
            }
        }
    }

    fn usages(&self, held: impl Fn(&Connection) -> usize) -> impl Iterator<Item = Usage> {
        let connections = self.connections.iter();
        connections
            .filter_map(move |(id, connection)| connection.usage(self.shared.pressure.holder(id), held(connection)))
    }

    pub(super) fn close_for_memory(&mut self, id: ConnectionId) {
        self.connections[id].abort();
        self.shared.counters.overloading += 1;
        self.touch(id);
    }
}
