//! The sequence numbers that a write in a session carries.

/// Most writes of one session that may be unacknowledged.
pub const SESSION_WINDOW: u64 = 1024;

/// The top 32 bits of the id of a session that stands for an idempotency key.
pub const KEY_SESSIONS: u32 = 0x4944_454d;

/// Whose room an idempotency key takes. The limit is that of the node that accepted the request, so every replica decides alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyShare {
    /// A hash of the identity that sent the key.
    pub owner: u32,
    /// The room of all owners in this shard, in KiB.
    pub limit_kib: u32,
    /// Of a write: when its key was claimed, in Unix seconds on the wall clock. Of a claim: not 0 if it is to be dated. Any other value
    /// than 0 needs [`generation_proto::format::Feature::DatedClaims`].
    pub claimed_at_s: u32,
}

impl KeyShare {
    pub(crate) const fn limit_bytes(self) -> u64 {
        (self.limit_kib as u64) << 10
    }

    pub(crate) const fn is_dated(self) -> bool {
        self.claimed_at_s != 0
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.owner.to_le_bytes());
        out.extend(self.limit_kib.to_le_bytes());
        if self.is_dated() {
            out.extend(self.claimed_at_s.to_le_bytes());
        }
    }
}

/// The numbering of one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionWrite {
    /// The session, drawn at random by the client.
    pub session: u128,
    /// The number of this write, from 1. Numbers are given once; they may arrive in any order and with gaps.
    pub seq: u64,
    /// The lowest number whose reply the client has not seen, from 1, at most `seq`.
    pub first_unacked: u64,
    /// Of a write under an idempotency key, which leaves a receipt and needs no open session.
    pub share: Option<KeyShare>,
}

impl SessionWrite {
    /// Whether this attempt at the write, or another, may be under an idempotency key.
    pub(crate) const fn may_have_key(&self) -> bool {
        self.share.is_some() || (self.session >> 96) as u32 == KEY_SESSIONS
    }

    /// Whether the numbers are legal and within [`SESSION_WINDOW`]. The leader answers `Busy` otherwise and proposes nothing.
    #[inline]
    pub fn in_window(&self) -> bool {
        self.first_unacked >= 1 && self.seq >= self.first_unacked && self.seq - self.first_unacked < SESSION_WINDOW
    }
}
