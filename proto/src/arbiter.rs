//! Decides which clients of a node wait for buffers, which one may overdraw, which have stalled, and which are closed.
//!
//! A front end counts its own bytes, and says through its [`Room`] whether more fit. It pauses, refuses or closes a client as the arbiter
//! decides. The arbiter knows a front end only by a number, and is not called while nobody waits and everything fits.
//!
//! ```text
//!            ┌─ fits, and its lane is empty ───────────────┐
//! request ───┤                                             ├─▶ granted ─▶ released, or lapsed for lack of progress
//!            └─ waits in its lane ─▶ fits, or overdraws ───┘
//! ```
//!
//! A *lane* holds the waiters of one identity, class and size, oldest first. So no request waits behind those of another identity, and no
//! short one behind long ones.
//!
//! # Invariants
//! - The oldest waiter of each lane proceeds even without room, because the waiters themselves may hold all of it. The lanes take turns at
//!   this *overdraft*.
//! - At most one holder has the overdraft.
//! - A holder that asks for more keeps its grant and its age, so what has begun ends before more begins.
//! - Only a holder whose client is awaited can stall, and a pause of the caller stalls nobody.

#![expect(
    clippy::disallowed_types,
    reason = "time is an argument here too, and is never encoded"
)]

mod claims;
#[cfg(test)]
mod model;
mod survey;

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::{Duration, Instant};

use self::claims::{Claims, Lane};
use self::survey::Surveys;

/// For how long one waits before stalled holders are closed.
pub const PATIENCE: Duration = Duration::from_secs(1);

/// For how long a grant lasts, and for how long its client may make no progress. Then the room goes to the next waiter.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
const SILENCE_TIMEOUT: Duration = Duration::from_millis(100);

/// One client's connection, stream or request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The front end that serves it.
    pub frontend: u8,
    /// Its number there.
    pub number: u64,
}

/// Whom a holder's bytes count for. Two that share a hash by chance share their turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity(u64);

impl Identity {
    /// The identity with a name or an address.
    pub fn of(name: &(impl Hash + ?Sized)) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// The direction of the bytes that room is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A request, which arrives over time. Its grant counts until it is released.
    Input,
    /// A reply, which takes its memory at once. Its grant counts only until its holder asks again.
    Output,
}

impl Class {
    /// The most bytes that are short.
    const fn short_bytes(self) -> usize {
        match self {
            Self::Input => 512 << 10,
            Self::Output => 64 << 10,
        }
    }

    /// For how long one holder keeps others from the overdraft. Input frees nothing until it is whole, so it has longer.
    const fn overdraft_timeout(self) -> Duration {
        match self {
            Self::Input => Duration::from_secs(10),
            Self::Output => Duration::from_secs(1),
        }
    }
}

/// A holder's request for room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// Who asks.
    pub holder: Holder,
    /// Whom it counts for.
    pub identity: Identity,
    /// What the room is for.
    pub class: Class,
    /// The bytes that it needs beside those that it was granted before.
    pub bytes: usize,
}

/// The bytes that the holders of one front end have been granted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Granted {
    /// All of them.
    pub bytes: usize,
    /// Those for short input.
    pub short_input_bytes: usize,
}

/// A request whose turn has come, with what the arbiter knows about it.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    /// The request.
    pub request: Request,
    /// It is short, together with its holder's earlier grants.
    pub is_short: bool,
    /// Another identity holds the most.
    pub is_light: bool,
    /// The grants of its front end.
    pub granted: Granted,
}

/// The memory of one front end.
pub trait Room {
    /// Sets aside room for a request, if it fits.
    fn take(&mut self, candidate: &Candidate) -> bool;

    /// Whether a request that does not fit may have the overdraft after it has `waited` so long.
    fn allows_overdraft(&self, request: &Request, waited: Duration) -> bool;
}

/// The answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// It fits.
    Grant,
    /// It goes on without room.
    Overdraft,
    /// It waits until [`Arbiter::poll`] returns it.
    Wait,
}

/// What one holder holds.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// The holder.
    pub holder: Holder,
    /// Whom it counts for.
    pub identity: Identity,
    /// Its bytes.
    pub held_bytes: usize,
    /// While its client is awaited: a number that changes whenever that makes progress.
    pub progress: Option<u64>,
    /// It is closed after the other holders of its identity.
    pub is_spared: bool,
}

#[derive(Debug, Clone, Copy)]
struct Overdraft {
    holder: Holder,
    class: Class,
    until: Instant,
}

/// A fault that the model plants, to show that it would find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    NewcomerOvertakes,
    SecondOverdraft,
    PauseCounts,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Arbiter {
    claims: Claims,
    overdraft: Option<Overdraft>,
    /// The lane that had the overdraft last.
    last_lane: Option<Lane>,
    surveys: Surveys,
    /// Only a test sets it.
    bug: Option<Bug>,
}

impl Arbiter {
    /// Decides about a request. One that waits already goes on waiting.
    pub fn request(&mut self, request: Request, room: &mut impl Room, now: Instant) -> Decision {
        let Request { holder, class, .. } = request;
        self.expire(now);
        if self.claims.is_waiting(holder, class) {
            return Decision::Wait;
        }
        let uses_grant = class == Class::Output && self.claims.remove(holder, class) > 0;
        if self.has_overdraft(holder, class) {
            return Decision::Overdraft;
        }
        if uses_grant {
            return Decision::Grant;
        }
        let lane = self.claims.lane_of(&request);
        let is_first = self.claims.would_lead(lane, &request) || self.has_bug(Bug::NewcomerOvertakes);
        if is_first && room.take(&self.candidate(request, lane)) {
            if class == Class::Input {
                self.claims.grant(&request, now);
            }
            return Decision::Grant;
        }
        if room.allows_overdraft(&request, Duration::ZERO) && self.overdraw(holder, class, now) {
            if class == Class::Input {
                self.claims.grant(&request, now);
            }
            return Decision::Overdraft;
        }
        self.claims.enqueue(lane, &request, now);
        Decision::Wait
    }

    /// Gives the overdraft to a holder that cannot wait, unless another has it or waits for it.
    pub fn overdraw(&mut self, holder: Holder, class: Class, now: Instant) -> bool {
        let is_free = self.is_overdraft_free() && !self.has_waiters();
        if is_free {
            self.lend(holder, class, now);
        }
        is_free
    }

    /// Grants the request of the next waiter of a front end, and returns it. The decision is never to wait.
    pub fn poll(&mut self, frontend: u8, room: &mut impl Room, now: Instant) -> Option<(Request, Decision)> {
        self.expire(now);
        let mut heads: Vec<_> = self
            .claims
            .heads()
            .filter(|head| head.lane.frontend == frontend)
            .collect();
        heads.sort_unstable_by_key(|head| head.ticket);
        if let Some(head) = heads
            .iter()
            .find(|head| room.take(&self.candidate(head.request, head.lane)))
        {
            self.claims.grant(&head.request, now);
            return Some((head.request, Decision::Grant));
        }
        if !self.is_overdraft_free() {
            return None;
        }
        let head = heads
            .iter()
            .filter(|head| room.allows_overdraft(&head.request, now.saturating_duration_since(head.since)))
            .min_by_key(|head| (Some(head.lane) <= self.last_lane, head.lane))?;
        self.last_lane = Some(head.lane);
        self.lend(head.request.holder, head.request.class, now);
        self.claims.grant(&head.request, now);
        Some((head.request, Decision::Overdraft))
    }

    /// Ends a holder's wait, grant and overdraft of one class. Returns the bytes that it had been granted.
    pub fn release(&mut self, holder: Holder, class: Class) -> usize {
        if self.has_overdraft(holder, class) {
            self.overdraft = None;
        }
        self.claims.remove(holder, class)
    }

    /// Ends an overdraft that has lasted too long.
    pub fn expire(&mut self, now: Instant) {
        self.overdraft.take_if(|overdraft| overdraft.until <= now);
    }

    /// The holder that has taken a reply on the overdraft. It is to be released when that is sent.
    pub fn overdrawn(&self) -> Option<Holder> {
        let Overdraft { holder, class, .. } = self.overdraft?;
        (class == Class::Output && !self.claims.contains(holder, class)).then_some(holder)
    }

    /// Whether anybody waits.
    pub fn has_waiters(&self) -> bool {
        self.claims.has_waiters()
    }

    /// Whether somebody has waited for [`PATIENCE`].
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.claims.heads().any(|head| head.since + PATIENCE <= now)
    }

    /// Whether a holder of a front end waits, or has a grant or the overdraft.
    pub fn has_claims(&self, frontend: u8) -> bool {
        let overdraws = |overdraft: Overdraft| overdraft.holder.frontend == frontend;
        self.overdraft.is_some_and(overdraws) || self.claims.has_any(frontend)
    }

    /// Whether a front end that is short of memory should [report](Self::report).
    pub fn is_report_due(&self, frontend: u8, now: Instant) -> bool {
        self.surveys.is_due(frontend, now)
    }

    /// Takes what all holders of a front end hold. Returns the grants that have lapsed, whose holders have to ask again.
    pub fn report(&mut self, frontend: u8, usages: impl Iterator<Item = Usage>, now: Instant) -> Vec<(Holder, Class)> {
        self.expire(now);
        let longest_step = if self.has_bug(Bug::PauseCounts) {
            Duration::MAX
        } else {
            survey::LONGEST_STEP
        };
        self.surveys.replace(frontend, usages, longest_step, now);
        let has_lapsed = |&(holder, class, since): &(Holder, Class, Instant)| {
            if self.has_overdraft(holder, class) {
                return self.surveys.has_stalled(holder);
            }
            since + GRANT_TIMEOUT <= now || self.surveys.idle_time(holder) >= SILENCE_TIMEOUT
        };
        let lapsed = self.claims.grants(frontend).filter(has_lapsed);
        let lapsed: Vec<_> = lapsed.map(|(holder, class, _)| (holder, class)).collect();
        for &(holder, class) in &lapsed {
            self.release(holder, class);
        }
        lapsed
    }

    /// Whether a holder had stalled at the last report.
    pub fn has_stalled(&self, holder: Holder) -> bool {
        self.surveys.has_stalled(holder)
    }

    /// The holders to close because others need their memory: the largest that have stalled, up to a quarter of all reported bytes.
    pub fn stalled(&self, frontend: u8) -> Vec<Holder> {
        self.surveys.stalled(frontend)
    }

    /// The holders to close in order to free `bytes`, each of the identity that then holds the most. Stalled ones go first, and then the
    /// largest. `usages` are those of one front end, and have only the bytes that are to be freed.
    pub fn victims(&self, usages: impl Iterator<Item = Usage>, bytes: usize, now: Instant) -> Vec<Usage> {
        self.surveys.victims(usages, bytes, now)
    }

    fn candidate(&self, request: Request, lane: Lane) -> Candidate {
        Candidate {
            request,
            is_short: lane.is_short,
            is_light: self.surveys.is_light(request.identity),
            granted: self.claims.granted(lane.frontend),
        }
    }

    fn has_overdraft(&self, holder: Holder, class: Class) -> bool {
        self.overdraft
            .is_some_and(|overdraft| overdraft.holder == holder && overdraft.class == class)
    }

    fn is_overdraft_free(&self) -> bool {
        self.overdraft.is_none() || self.has_bug(Bug::SecondOverdraft)
    }

    fn lend(&mut self, holder: Holder, class: Class, now: Instant) {
        let until = now + class.overdraft_timeout();
        self.overdraft = Some(Overdraft { holder, class, until });
    }

    fn has_bug(&self, bug: Bug) -> bool {
        cfg!(test) && self.bug == Some(bug)
    }
}
