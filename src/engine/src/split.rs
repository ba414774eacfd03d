//! A shard's part in a split, as replicated state, and the log operations that change it.
//!
//! ```text
//! parent   serves ── Divide ──▶ has the lower half ── Prune ──▶ the cluster's map shows that
//!                       └─────▶ child: has the upper half, and a log of its own
//! ```
//!
//! # Invariants
//! - The parent's log alone decides an attempt. Once it is committed or cancelled, that never changes.
//! - The child's first state is a function of the parent's at `Divide`, so the child takes over exactly what the parent gives up.
//! - A write to a slot that the shard does not have is refused before its session is looked at, so its retry is decided by the owner.
//! - Entries of other slots are invisible from the moment of the change, and their removal is no event.
//!
//! Formats 6 to 9 split a shard by copying it. Their operations and states are encoded here, and applied in `old_formats::copying_split`.
//!
//! # Encoding
//! Little-endian. *Slots* are u16 first, u16 end; both 0 for none.
//! ```text
//! operation  u8 kind, u16 attempt, then by kind:
//!   1 Seal, 2 Unseal, 3 Cancel, 6 Activate, 7 Prune    nothing
//!   4 Commit     u64 index of the seal, u128 digest, slots that stay
//!   5 Replay     u64 index in the parent's log, u32 length, the entry (empty if it has no operations)
//!   8 Divide     u16 child, slots that stay, slots that go, u8 count, and for each voter u64 replica id, u64 node
//! ownership  slots, u16 decided, u16 committed, u64 born, u8 pruning (0 done, 1 due, 2 under way, 3 unpublished), u64 cursor,
//!            u16 attempt of the seal (0: none), u64 its index, u128 its digest, u16 attempt that is followed (0: none), slots to be had
//! ```
//!
//! Not here: choosing a split (`cluster::splits`), and starting the child's group.

use crate::codec::Reader;
use crate::slots::{SLOTS, Slots};

/// The kind of [`Split::Divide`] in the encoding.
pub(crate) const DIVIDE: u8 = 8;

/// The bytes of one of a division's voters.
const VOTER_BYTES: usize = 16;

/// The number of an attempt at a split. It grows over all splits of a cluster, from 1.
pub type Attempt = u16;

/// A log operation of a split. It is alone in its entry, except that replays may follow each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Split<'a> {
    /// In a copying split: the parent stops changing.
    Seal(Attempt),
    /// In a copying split: the parent goes on, and may be sealed again.
    Unseal(Attempt),
    /// Ends the attempt, unless it was committed. A sealed parent goes on.
    Cancel(Attempt),
    /// In a copying split: the parent keeps only these slots, if it is still under this seal.
    Commit(Seal, Slots),
    /// In a copying split: the child applies an entry of the parent's log, if that is the next one.
    Replay {
        /// The entry's index.
        index: u64,
        /// Its bytes; empty if it has no operations.
        entry: &'a [u8],
    },
    /// In a copying split: the child begins to serve.
    Activate(Attempt),
    /// Removes some entries of other slots. The first one also says that the cluster's map shows the split.
    Prune,
    /// The parent gives some of its slots to a child, unless a long unit or a move is under way in it.
    Divide(Division<'a>),
}

/// How a shard is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Division<'a> {
    /// The attempt.
    pub attempt: Attempt,
    /// The new shard.
    pub child: u16,
    /// The slots that the parent keeps.
    pub kept: Slots,
    /// The slots that the child gets.
    pub given: Slots,
    /// The [encoded](Voter::encode_all) voters of the parent, each of which begins a voter of the child.
    pub voters: &'a [u8],
}

/// A voter of a shard that is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    /// Its replica id.
    pub id: u64,
    /// Its node.
    pub node: u64,
}

impl Voter {
    /// The bytes for [`Division::voters`]. There may be 255.
    pub fn encode_all(voters: impl IntoIterator<Item = Self>) -> Vec<u8> {
        let fields = voters.into_iter().flat_map(|voter| [voter.id, voter.node]);
        fields.flat_map(u64::to_le_bytes).collect()
    }
}

impl Division<'_> {
    /// The parent's voters.
    pub fn voters(&self) -> impl Iterator<Item = Voter> {
        let mut reader = Reader::new(self.voters);
        std::iter::from_fn(move || {
            let id = reader.u64()?;
            let node = reader.u64()?;
            Some(Voter { id, node })
        })
    }
}

/// The state in which the parent of a copying split was sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seal {
    /// The attempt.
    pub attempt: Attempt,
    /// The shard's index.
    pub index: u64,
    /// The digest of its entries, rules, time and sessions.
    pub digest: u128,
}

/// How far the entries of other slots are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Pruning {
    /// There are none.
    #[default]
    Done,
    /// The cluster's map may not show the split yet. A listing or a deletion by prefix would miss the other half unnoticed.
    Due,
    /// Those before this hash are gone.
    At(u64),
    /// There are none, but the cluster's map may not show the split yet.
    Unpublished,
}

/// Which slots a shard has. The default is that of a shard which never took part in a split, and trusts the routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Ownership {
    /// Its slots, since its first split.
    pub slots: Option<Slots>,
    /// The highest attempt that it has committed or cancelled.
    pub decided: Attempt,
    /// The last attempt by which it gave or got slots.
    pub committed: Attempt,
    /// The shard's index when it began to serve as a child; 0 otherwise.
    pub born: u64,
    /// What is left to remove.
    pub pruning: Pruning,
    /// Set while it is sealed.
    pub seal: Option<Seal>,
    /// In a child that does not serve yet: the attempt, and the slots that it is to have. The other fields mirror the parent's.
    pub following: Option<(Attempt, Slots)>,
}

impl Ownership {
    /// Whether it serves a slot.
    #[must_use]
    pub fn has(&self, slot: u16) -> bool {
        self.following.is_none() && self.slots.is_none_or(|slots| slots.contains(slot))
    }

    /// Whether it applies nothing but the operations of a split.
    #[must_use]
    pub const fn is_frozen(&self) -> bool {
        self.seal.is_some() || self.following.is_some()
    }

    /// Whether no split is under way in it.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.is_frozen() && self.pruning == Pruning::Done
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_slots(out, self.slots);
        out.extend(self.decided.to_le_bytes());
        out.extend(self.committed.to_le_bytes());
        out.extend(self.born.to_le_bytes());
        let (stage, cursor) = match self.pruning {
            Pruning::Done => (0, 0),
            Pruning::Due => (1, 0),
            Pruning::At(cursor) => (2, cursor),
            Pruning::Unpublished => (3, 0),
        };
        out.push(stage);
        out.extend(cursor.to_le_bytes());
        self.seal.unwrap_or(Seal::NONE).encode(out);
        out.extend(self.following.map_or(0, |(attempt, _)| attempt).to_le_bytes());
        put_slots(out, self.following.map(|(_, slots)| slots));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            slots: slots(reader.u16()?, reader.u16()?),
            decided: reader.u16()?,
            committed: reader.u16()?,
            born: reader.u64()?,
            pruning: match (reader.u8()?, reader.u64()?) {
                (0, 0) => Pruning::Done,
                (1, 0) => Pruning::Due,
                (2, cursor) => Pruning::At(cursor),
                (3, 0) => Pruning::Unpublished,
                _ => return None,
            },
            seal: Some(Seal::decode(reader)?).filter(|seal| seal.attempt != 0),
            following: Some(reader.u16()?).zip(slots(reader.u16()?, reader.u16()?)),
        })
    }
}

impl Seal {
    const NONE: Self = Self {
        attempt: 0,
        index: 0,
        digest: 0,
    };

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.attempt.to_le_bytes());
        out.extend(self.index.to_le_bytes());
        out.extend(self.digest.to_le_bytes());
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            attempt: reader.u16()?,
            index: reader.u64()?,
            digest: reader.u128()?,
        })
    }
}

impl<'a> Split<'a> {
    /// What it takes in a log entry beyond the fixed part of any operation.
    pub(crate) const fn payload_len(&self) -> usize {
        match self {
            Self::Replay { entry, .. } => entry.len(),
            Self::Divide(division) => division.voters.len(),
            _ => 0,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut head = |kind: u8, attempt: Attempt| {
            out.push(kind);
            out.extend(attempt.to_le_bytes());
        };
        match *self {
            Self::Seal(attempt) => head(1, attempt),
            Self::Unseal(attempt) => head(2, attempt),
            Self::Cancel(attempt) => head(3, attempt),
            Self::Commit(seal, kept) => {
                out.push(4);
                seal.encode(out);
                put_slots(out, Some(kept));
            }
            Self::Replay { index, entry } => {
                head(5, 0);
                out.extend(index.to_le_bytes());
                out.extend((entry.len() as u32).to_le_bytes());
                out.extend_from_slice(entry);
            }
            Self::Activate(attempt) => head(6, attempt),
            Self::Prune => head(7, 0),
            Self::Divide(division) => {
                head(DIVIDE, division.attempt);
                out.extend(division.child.to_le_bytes());
                put_slots(out, Some(division.kept));
                put_slots(out, Some(division.given));
                out.push((division.voters.len() / VOTER_BYTES) as u8);
                out.extend_from_slice(division.voters);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let kind = reader.u8()?;
        if kind == 4 {
            return Some(Self::Commit(
                Seal::decode(reader)?,
                slots(reader.u16()?, reader.u16()?)?,
            ));
        }
        Some(match (kind, reader.u16()?) {
            (1, attempt) => Self::Seal(attempt),
            (2, attempt) => Self::Unseal(attempt),
            (3, attempt) => Self::Cancel(attempt),
            (5, 0) => {
                let index = reader.u64()?;
                let len = reader.u32()?;
                let entry = reader.take(len as usize)?;
                Self::Replay { index, entry }
            }
            (6, attempt) => Self::Activate(attempt),
            (7, 0) => Self::Prune,
            (DIVIDE, attempt) => Self::Divide(Division {
                attempt,
                child: reader.u16()?,
                kept: slots(reader.u16()?, reader.u16()?)?,
                given: slots(reader.u16()?, reader.u16()?)?,
                voters: reader
                    .u8()
                    .and_then(|count| reader.take(usize::from(count) * VOTER_BYTES))?,
            }),
            _ => return None,
        })
    }
}

fn put_slots(out: &mut Vec<u8>, slots: Option<Slots>) {
    let (first, end) = slots.map_or((0, 0), |slots| (slots.first, slots.end));
    out.extend(first.to_le_bytes());
    out.extend(end.to_le_bytes());
}

fn slots(first: u16, end: u16) -> Option<Slots> {
    (first < end && end <= SLOTS).then_some(Slots { first, end })
}
