//! The messages of a split. They go to a shard's core, under [`Kind::Split`](generation_peers::Kind::Split).
//!
//! Little-endian. *Text* is UTF-8 to the end.
//! ```text
//! request  u16 attempt, u8 kind:  4 Cancel text · 5 Status · 6 IsSettled
//!                                 8 Weigh u16 databases, u64 hash, (u16 first slot, u16 end)…
//!                                 9 Prepared u16 first slot, u16 end · 10 Seed
//!                                 11 FirstVoter u64 node · 12 Usage u16 shard, u64 bytes of each database
//! reply    u8 kind:  1 Elsewhere u64 node · 2 Open text · 5 Committed · 6 Cancelled text
//!                    7 Number u64 · 8 Weights u8 1 if there is more, u64 the hash to go on from, the weights
//!                    10 Usage u64 bytes of each database
//! ```
//! The requests 1 to 3 and 7, and the replies 3, 4 and 9, are reserved. An unknown request gets an empty reply. Release 0.8.0 sends
//! request 7 to count the clients that cannot follow a split, and takes the empty reply for none.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use generation_engine::slots::Slots;
use generation_engine::split::Attempt;
use generation_placement::cluster::growth::quota_groups::Usage;

/// The answer to [`Ask::Prepared`] of a replica that is ready for the division.
pub(crate) const PREPARED: u64 = 100;

/// The answer to [`Ask::Seed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SeedStatus {
    /// The node has no replica of the parent that could make it.
    Never,
    /// The replica has not reached the division.
    Undecided,
    /// It is being made or handed on, or the replica has yet to start.
    Coming,
    /// Like [`SeedStatus::Never`], but the replica [predates](generation_raft::replica::Replica::predates) the attempt.
    Skipped,
    /// Like [`SeedStatus::Undecided`], but the replica predates the attempt.
    Lagging,
}

impl SeedStatus {
    pub(super) fn of(code: u64) -> Option<Self> {
        let all = [Self::Never, Self::Undecided, Self::Coming, Self::Skipped, Self::Lagging];
        all.into_iter().find(|status| *status as u64 == code)
    }
}

/// A request about one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ask {
    /// How much of a child with these slots a replica has prepared, in per cent.
    Prepared(Slots),
    /// The [`SeedStatus`] at the parent's core. Only the node itself asks.
    Seed,
    /// The id of the voter that the child was born with on this node; 0: it has none there.
    FirstVoter(u64),
    /// What a shard of the same quota group holds. The reply says the same of the shard that is asked.
    Usage(u16, Usage),
    /// The parent is to give the attempt up, for this reason.
    Cancel(String),
    /// What has become of the attempt.
    Status,
    /// Whether a shard serves and is pruned: 1 or 0.
    IsSettled,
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
    Committed,
    Cancelled(String),
    Number(u64),
    /// The hash to go on from, and encoded `Weights`.
    Weights(Option<u64>, Bytes),
    Usage(Usage),
}

impl Ask {
    pub(crate) fn encode(&self, attempt: Attempt) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u16_le(attempt);
        match self {
            Self::Prepared(given) => {
                out.put_u8(9);
                out.put_u16_le(given.first);
                out.put_u16_le(given.end);
            }
            Self::Seed => out.put_u8(10),
            Self::FirstVoter(node) => {
                out.put_u8(11);
                out.put_u64_le(*node);
            }
            Self::Usage(shard, usage) => {
                out.put_u8(12);
                out.put_u16_le(*shard);
                out.put_slice(usage.map(u64::to_le_bytes).as_flattened());
            }
            Self::Cancel(reason) => {
                out.put_u8(4);
                out.put_slice(reason.as_bytes());
            }
            Self::Status => out.put_u8(5),
            Self::IsSettled => out.put_u8(6),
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
            9 => Self::Prepared(Slots {
                first: bytes.try_get_u16_le().ok()?,
                end: bytes.try_get_u16_le().ok()?,
            }),
            10 => Self::Seed,
            11 => Self::FirstVoter(bytes.try_get_u64_le().ok()?),
            12 => Self::Usage(bytes.try_get_u16_le().ok()?, usage(&mut bytes)?),
            4 => Self::Cancel(text(&bytes)),
            5 => Self::Status,
            6 => Self::IsSettled,
            8 => Self::Weigh {
                databases: bytes.try_get_u16_le().ok()?,
                from: bytes.try_get_u64_le().ok()?,
                runs: std::iter::from_fn(|| {
                    let first = bytes.try_get_u16_le().ok()?;
                    let end = bytes.try_get_u16_le().ok()?;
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
            Self::Committed => tagged(5, &[]),
            Self::Usage(usage) => tagged(10, usage.map(u64::to_le_bytes).as_flattened()),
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
            5 => Self::Committed,
            10 => Self::Usage(usage(&mut bytes)?),
            6 => Self::Cancelled(text(&bytes)),
            7 => Self::Number(bytes.try_get_u64_le().ok()?),
            8 => {
                let is_more = bytes.try_get_u8().ok()? == 1;
                let from = bytes.try_get_u64_le().ok()?;
                Self::Weights(is_more.then_some(from), bytes)
            }
            _ => return None,
        })
    }
}

fn usage(bytes: &mut Bytes) -> Option<Usage> {
    let mut usage = Usage::default();
    for held in &mut usage {
        *held = bytes.try_get_u64_le().ok()?;
    }
    Some(usage)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
