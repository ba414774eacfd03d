//! The messages of a split. They go to a shard's core, under [`Kind::Split`](generation_peers::Kind::Split), from format 6 on.
//!
//! Little-endian. *Text* is UTF-8 to the end.
//! ```text
//! request  u16 attempt, u8 kind:  1 Copy u64 offset · 2 Follow u64 index, u8 ready, [u64 index of the seal, u128 digest] · 3 Alive
//!                                 4 Cancel text · 5 Status · 6 IsSettled · 7 OldClients
//!                                 8 Weigh u16 databases, u64 hash, (u16 first slot, u16 end)…
//! reply    u8 kind:  1 Elsewhere u64 node · 2 Open text · 3 Piece bytes · 4 Entries (u32 length, bytes)… · 5 Committed · 6 Cancelled text
//!                    7 Number u64 · 8 Weights u8 1 if there is more, u64 the hash to go on from, the weights
//!                    9 UrgentPiece bytes, from format 9 on
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use generation_engine::slots::Slots;
use generation_engine::split::{Attempt, Seal};

/// A request about one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ask {
    /// The parent's snapshot from this offset on. Offset 0 has one taken.
    Copy(u64),
    /// The parent's applied entries from an index on.
    Follow {
        from: u64,
        /// All of the child's replicas vote, so the parent may be sealed.
        is_ready: bool,
        /// The seal that the child has replayed, which the parent is to commit.
        seal: Option<Seal>,
    },
    /// The child is still being made.
    Alive,
    /// The parent is to give the attempt up, for this reason.
    Cancel(String),
    /// What has become of the attempt.
    Status,
    /// Whether a shard serves and is pruned: 1 or 0.
    IsSettled,
    /// The node's connections of clients that do not follow splits.
    OldClients,
    /// What some of a shard's entries weigh, from a hash on, by database and run of slots.
    Weigh {
        /// A bit for each.
        databases: u16,
        runs: Vec<Slots>,
        from: u64,
    },
}

/// The reply to an [`Ask`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// This node does not lead the shard. That one may; 0: none is known.
    Elsewhere(u64),
    /// The attempt is undecided, and this far. There is nothing else to say yet.
    Open(String),
    Piece(Bytes),
    /// A piece to load without pauses, because writes outrun the copy.
    UrgentPiece(Bytes),
    Entries(Vec<Bytes>),
    Committed,
    Cancelled(String),
    Number(u64),
    /// The hash to go on from, and encoded `Weights`.
    Weights(Option<u64>, Bytes),
}

impl Ask {
    pub(crate) fn encode(&self, attempt: Attempt) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u16_le(attempt);
        match self {
            Self::Copy(offset) => {
                out.put_u8(1);
                out.put_u64_le(*offset);
            }
            Self::Follow { from, is_ready, seal } => {
                out.put_u8(2);
                out.put_u64_le(*from);
                out.put_u8((*is_ready).into());
                if let Some(seal) = seal {
                    out.put_u64_le(seal.index);
                    out.put_u128_le(seal.digest);
                }
            }
            Self::Alive => out.put_u8(3),
            Self::Cancel(reason) => {
                out.put_u8(4);
                out.put_slice(reason.as_bytes());
            }
            Self::Status => out.put_u8(5),
            Self::IsSettled => out.put_u8(6),
            Self::OldClients => out.put_u8(7),
            Self::Weigh { databases, runs, from } => {
                out.put_u8(8);
                out.put_u16_le(*databases);
                out.put_u64_le(*from);
                for run in runs {
                    out.put_u16_le(run.first);
                    out.put_u16_le(run.end);
                }
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<(Attempt, Self)> {
        let attempt = bytes.try_get_u16_le().ok()?;
        let ask = match bytes.try_get_u8().ok()? {
            1 => Self::Copy(bytes.try_get_u64_le().ok()?),
            2 => Self::Follow {
                from: bytes.try_get_u64_le().ok()?,
                is_ready: bytes.try_get_u8().ok()? == 1,
                seal: (bytes.try_get_u64_le().ok())
                    .zip(bytes.try_get_u128_le().ok())
                    .map(|(index, digest)| Seal { attempt, index, digest }),
            },
            3 => Self::Alive,
            4 => Self::Cancel(text(&bytes)),
            5 => Self::Status,
            6 => Self::IsSettled,
            7 => Self::OldClients,
            8 => Self::Weigh {
                databases: bytes.try_get_u16_le().ok()?,
                from: bytes.try_get_u64_le().ok()?,
                runs: std::iter::from_fn(|| {
                    let (first, end) = (bytes.try_get_u16_le().ok()?, bytes.try_get_u16_le().ok()?);
                    Some(Slots { first, end })
                })
                .collect(),
            },
            _ => return None,
        };
        Some((attempt, ask))
    }
}

impl Reply {
    pub(crate) fn encode(&self) -> Bytes {
        let tagged = |kind: u8, body: &[u8]| [&[kind], body].concat().into();
        match self {
            Self::Elsewhere(node) => tagged(1, &node.to_le_bytes()),
            Self::Open(progress) => tagged(2, progress.as_bytes()),
            Self::Piece(bytes) => tagged(3, bytes),
            Self::UrgentPiece(bytes) => tagged(9, bytes),
            Self::Entries(entries) => {
                let mut out = BytesMut::from(&[4][..]);
                for entry in entries {
                    out.put_u32_le(entry.len() as u32);
                    out.put_slice(entry);
                }
                out.freeze()
            }
            Self::Committed => tagged(5, &[]),
            Self::Cancelled(reason) => tagged(6, reason.as_bytes()),
            Self::Number(number) => tagged(7, &number.to_le_bytes()),
            Self::Weights(next, weights) => {
                let from = next.unwrap_or(0).to_le_bytes();
                tagged(8, &[&[next.is_some().into()], &from[..], weights].concat())
            }
        }
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        Some(match bytes.try_get_u8().ok()? {
            1 => Self::Elsewhere(bytes.try_get_u64_le().ok()?),
            2 => Self::Open(text(&bytes)),
            3 => Self::Piece(bytes),
            9 => Self::UrgentPiece(bytes),
            4 => {
                let mut entries = Vec::new();
                while !bytes.is_empty() {
                    let len = bytes.try_get_u32_le().ok()? as usize;
                    entries.push((len <= bytes.len()).then(|| bytes.split_to(len))?);
                }
                Self::Entries(entries)
            }
            5 => Self::Committed,
            6 => Self::Cancelled(text(&bytes)),
            7 => Self::Number(bytes.try_get_u64_le().ok()?),
            8 => {
                let (is_more, from) = (bytes.try_get_u8().ok()? == 1, bytes.try_get_u64_le().ok()?);
                Self::Weights(is_more.then_some(from), bytes)
            }
            _ => return None,
        })
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
