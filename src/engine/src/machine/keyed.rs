//! Applies the operations of requests that have an idempotency key.
//!
//! Before [`crate::format::JOBS`] such a request opens a session whose id follows from it, and a node that has not learnt of the new
//! format yet still does. A write has the same session and number either way, and is looked for in both tables: so it is executed once
//! in whatever order its attempts arrive.

use super::{Machine, Reply};
use crate::Shard;
use crate::atomic::Answer;
use crate::mutants::{Mutant, active};
use crate::session::keys::{Claim, Claimed, Receipt};
use crate::session::{KeyShare, SessionWrite};

/// What is to become of a write that the session table does not decide.
pub(super) enum Keyed {
    Replay(Receipt),
    Execute(KeyShare),
    Refuse,
}

impl Machine {
    pub(super) fn claim(&mut self, claim: &Claim) -> Reply {
        let retention = self.sessions.retention(self.shard.shard_time_ms());
        match self.sessions.keys_mut().claim(retention, claim) {
            Claimed::Granted => Reply::SessionOpened,
            Claimed::Taken => Reply::KeyTaken,
            Claimed::Full => Reply::KeysFull,
        }
    }

    pub(super) fn expire_keys(&mut self) -> Reply {
        let retention = self.sessions.retention(self.shard.shard_time_ms());
        self.sessions.keys_mut().expire(retention);
        Reply::SessionEnded
    }

    /// `None` for a write of a session. `bare_len` is that of an atomic operation's answer.
    #[inline]
    pub(super) fn keyed(&mut self, write: &SessionWrite, bare_len: Option<usize>) -> Option<Keyed> {
        if !write.may_have_key() {
            return None;
        }
        let retention = self.sessions.retention(self.shard.shard_time_ms());
        if let Some(receipt) = self.sessions.keys_mut().replay(retention, write)
            && !active(Mutant::SessionReplayed)
        {
            return Some(Keyed::Replay(receipt));
        }
        let share = write
            .share
            .filter(|_| !self.sessions.is_open(retention.now_ms, write.session))?;
        let has_room = self.sessions.keys_mut().has_room(retention, share, bare_len);
        Some(if has_room { Keyed::Execute(share) } else { Keyed::Refuse })
    }

    /// `run` executes the write as if it had no key. Shard time is `lead_ms` ahead of the wall clock.
    pub(super) fn apply_keyed(
        &mut self,
        (keyed, write): (Keyed, &SessionWrite),
        lead_ms: i64,
        run: impl FnOnce(&mut Self) -> Reply,
    ) -> Reply {
        let share = match keyed {
            Keyed::Replay(receipt) => return Reply::Receipt(Box::new(receipt)),
            Keyed::Refuse => return Reply::KeysFull,
            Keyed::Execute(share) => share,
        };
        let (index, now_ms) = (self.shard.current_index(), self.shard.shard_time_ms());
        let receipt = match run(self) {
            Reply::Outcome(outcome) => Receipt::Outcome { index, outcome },
            Reply::Atomic(answer) => Receipt::Answer {
                index,
                time_ms: now_ms.saturating_sub_signed(lead_ms),
                answer,
            },
            not_executed => return not_executed,
        };
        let retention = self.sessions.retention(now_ms);
        self.sessions.keys_mut().keep(retention, write, share, &receipt);
        Reply::Receipt(Box::new(receipt))
    }

    /// Calls `run` for a procedure under an idempotency key, unless that has a receipt. If it declines, the reply is `Busy`.
    #[cold]
    pub(super) fn procedure_keyed(
        &mut self,
        keyed: Keyed,
        write: &SessionWrite,
        run: impl FnOnce(&mut Shard) -> Option<Answer>,
    ) -> Reply {
        let mut executed = None;
        let reply = self.apply_keyed((keyed, write), 0, |this| {
            executed = run(&mut this.shard);
            executed.clone().map_or(Reply::Busy, Reply::Atomic)
        });
        executed.map_or(reply, Reply::Effects)
    }
}
