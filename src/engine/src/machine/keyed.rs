//! Applies the operations of requests that have an idempotency key.
//!
//! In the logs of formats up to 5, such a request opens a session whose id follows from it, and a stored state may still have that session.
//! A write has the same session and number either way, and is looked for in both tables. So it is executed once, even if its attempts were
//! logged in different formats.

use generation_mutants::mutants::{Mutant, active};
use generation_proto::Idempotency;

use super::{Machine, Reply};
use crate::Shard;
use crate::atomic::Answer;
use crate::session::keys::{Claim, Claimed, Receipt, Retention};
use crate::session::{KeyShare, SessionWrite};

/// What is to become of a write that the session table does not decide.
pub(super) enum Keyed {
    Replay(Receipt),
    Execute(KeyShare),
    Refuse(Reply),
}

impl Machine {
    pub(super) fn claim(&mut self, claim: &Claim) -> Reply {
        let retention = self.read_key_clock(claim.share.is_dated());
        match self
            .sessions
            .keys_mut()
            .claim(retention, claim, self.shard.shard_time_ms())
        {
            Claimed::Granted if claim.share.is_dated() => Reply::KeyClaimed(Idempotency::CLAIMED_NOW),
            Claimed::Granted | Claimed::Renewed(0) => Reply::KeyClaimed(0),
            Claimed::Renewed(claimed_ms) => {
                // The offsets of two shards from the wall clock differ.
                let at_s = claimed_ms.saturating_sub_signed(self.clock_offset_ms) / 1_000;
                Reply::KeyClaimed(at_s.clamp(1, u64::from(Idempotency::CLAIMED_NOW - 1)) as u32)
            }
            Claimed::Taken => Reply::KeyTaken,
            Claimed::Full => Reply::KeysFull,
        }
    }

    pub(super) fn expire_keys(&mut self) -> Reply {
        let retention = self.read_key_clock(false);
        self.sessions.keys_mut().expire(retention);
        Reply::SessionEnded
    }

    fn read_key_clock(&mut self, is_dated: bool) -> Retention {
        let now_ms = self.shard.shard_time_ms();
        let idle_ms = self.sessions.limits().idle_ms;
        self.sessions.keys_mut().read_clock(now_ms, idle_ms, is_dated);
        self.sessions.retention(now_ms)
    }

    /// Whether an earlier attempt under the claim of a share may have left a receipt that has expired.
    pub(super) fn may_have_forgotten(&self, share: KeyShare) -> bool {
        let claimed_ms = (u64::from(share.claimed_at_s) * 1_000).saturating_add_signed(self.clock_offset_ms);
        let idle_ms = self.sessions.limits().idle_ms;
        let is_repetition = share.is_dated() && share.claimed_at_s != Idempotency::CLAIMED_NOW;
        is_repetition
            && self
                .sessions
                .keys()
                .may_have_forgotten(claimed_ms, self.shard.shard_time_ms(), idle_ms)
    }

    /// `None` for a write of a session. `bare_len` is that of an atomic operation's answer.
    #[inline]
    pub(super) fn keyed(&mut self, write: &SessionWrite, bare_len: Option<usize>) -> Option<Keyed> {
        write.may_have_key().then(|| self.judge_keyed(write, bare_len))?
    }

    #[inline(never)]
    fn judge_keyed(&mut self, write: &SessionWrite, bare_len: Option<usize>) -> Option<Keyed> {
        let retention = self.read_key_clock(write.share.is_some_and(KeyShare::is_dated));
        if let Some(receipt) = self.sessions.keys_mut().replay(retention, write)
            && !active(Mutant::SessionReplayed)
        {
            return Some(Keyed::Replay(receipt));
        }
        let share = write
            .share
            .filter(|_| !self.sessions.is_open(self.shard.shard_time_ms(), write.session))?;
        if self.may_have_forgotten(share) {
            return Some(Keyed::Refuse(Reply::ReceiptLost));
        }
        let has_room = self.sessions.keys_mut().has_room(retention, share, bare_len);
        Some(if has_room {
            Keyed::Execute(share)
        } else {
            Keyed::Refuse(Reply::KeysFull)
        })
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
            Keyed::Refuse(reply) => return reply,
            Keyed::Execute(share) => share,
        };
        let index = self.shard.current_index();
        let now_ms = self.shard.shard_time_ms();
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
