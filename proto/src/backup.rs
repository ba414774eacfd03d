//! The requests of [`Backup`](crate::Operation::Backup) and their replies: reading a shard's image, and preparing a shard for a restore.
//!
//! Images, settings and the schedule's state travel as the nodes encode them, without a meaning here.

pub mod order;

use bytes::BytesMut;
use zerocopy::byteorder::little_endian::{I64, U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::wire::take;

/// The most bytes of an image in one reply.
pub const MAX_PIECE_LEN: u32 = 1 << 20;

/// The longest lease of [`Backup::Fill`].
pub const MAX_FILL_MS: u32 = 60_000;

/// The longest lease of [`Backup::HoldMoves`].
pub const MAX_HOLD_MS: u32 = 5_000;

const _: () = assert!(
    MAX_PIECE_LEN as usize + crate::limits::FRAME_OVERHEAD <= crate::limits::MIN_FRAME_LIMIT,
    "a piece fits every node's frames"
);

/// What is asked. Every request can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Backup {
    /// The size and settings of a shard, from its leader. The reply is a [`Description`].
    Describe {
        /// The shard.
        shard: u16,
    },
    /// Bytes of an image of the receiving node's replica. The reply is a [`Piece`]. Offset 0 under a new name starts the image.
    Read {
        /// The shard.
        shard: u16,
        /// The image's name, which the client draws at random.
        image: u64,
        /// Where the last piece ended or began.
        offset: u64,
        /// The most bytes that are wanted; more than [`MAX_PIECE_LEN`] are never sent.
        len: u32,
    },
    /// Releases an image.
    Close {
        /// The shard.
        shard: u16,
        /// The image's name.
        image: u64,
    },
    /// Makes the shard's later versions higher than any that another cluster can have issued.
    RaiseVersions {
        /// The shard.
        shard: u16,
        /// The highest index that the other cluster is known to have reached.
        known_index: u64,
    },
    /// The state of the receiving node's backup schedule. The reply is JSON, or empty if the node has no schedule.
    Schedule,
    /// Lets a shard's leader fill its nodes completely for a time: its writes wait for the last of their budget, and its loads may use
    /// the reserve. The reply is a [`Description`].
    Fill {
        /// The shard.
        shard: u16,
        /// The time from now on, of which at most [`MAX_FILL_MS`] count; 0 ends it.
        lease_ms: u32,
    },
    /// Puts a page of keys, hottest first, behind those of the earlier pages in the eviction order of the receiving node's replica. The
    /// keys [follow the request](order) in its frame. The reply is an [`order::OrderReply`].
    ImportOrder {
        /// The shard.
        shard: u16,
        /// The index that the replica must have applied.
        index: u64,
        /// Whether the page begins an order.
        is_first: bool,
        /// Whether the page ends the order.
        is_last: bool,
    },
    /// Makes every `MOVE` from a shard to another wait for a time. The shard's leader replies with [`HeldMoves`].
    HoldMoves {
        /// The shard.
        shard: u16,
        /// The hold's name, which the client draws at random.
        holder: u64,
        /// The time from now on, of which at most [`MAX_HOLD_MS`] count; 0 ends it.
        lease_ms: u32,
    },
}

/// The moves from a shard to others, as its leader sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldMoves {
    /// The log entry that has ended the last move.
    pub unlocked_index: u64,
    /// Whether a move has begun, and its end is not committed yet.
    pub is_moving: bool,
    /// Whether a move has had to wait since the hold began.
    pub has_waiting: bool,
}

/// A shard as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Description<'a> {
    /// The cluster's identity; 0 for a standalone node that stores nothing on disk.
    pub cluster_id: u128,
    /// Entries, including expired ones that have not been removed.
    pub records: u64,
    /// What they count against the budget.
    pub used_bytes: u64,
    /// By how much versions are ahead of the log index. Every restore raises it.
    pub index_offset: u64,
    /// The shard's epoch.
    pub epoch: u32,
    /// Whether the shard has ever been written to.
    pub is_written: bool,
    /// Whether every node supports [`Backup::RaiseVersions`].
    pub can_restore: bool,
    /// The settings in force.
    pub settings: &'a [u8],
}

/// A part of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    /// By how many milliseconds the image's expiry times are ahead of the wall clock.
    pub lead_ms: i64,
    /// The bytes at the offset: empty at the end, and `None` while they are being prepared.
    pub bytes: Option<&'a [u8]>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct BackupWire {
    pub(crate) verb: u8,
    reserved: u8,
    shard: U16,
    len: U32,
    image: U64,
    position: U64,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct DescriptionHead {
    cluster_id: U128,
    records: U64,
    used_bytes: U64,
    index_offset: U64,
    epoch: U32,
    is_written: u8,
    can_restore: u8,
    reserved: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct PieceHead {
    lead_ms: I64,
    is_ready: u8,
    reserved: [u8; 7],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct HeldMovesWire {
    unlocked_index: U64,
    is_moving: u8,
    has_waiting: u8,
}

impl Backup {
    /// The shard that it is about, if any.
    pub const fn shard(&self) -> Option<u16> {
        match *self {
            Self::Describe { shard }
            | Self::Read { shard, .. }
            | Self::Close { shard, .. }
            | Self::Fill { shard, .. }
            | Self::HoldMoves { shard, .. }
            | Self::ImportOrder { shard, .. }
            | Self::RaiseVersions { shard, .. } => Some(shard),
            Self::Schedule => None,
        }
    }

    /// Whether a backup needs it and it changes no data, so that a node's certificate may ask for it as well as an administrator's.
    pub const fn is_read_only(&self) -> bool {
        !matches!(
            self,
            Self::RaiseVersions { .. } | Self::Fill { .. } | Self::ImportOrder { .. }
        )
    }

    pub(crate) fn to_wire(self) -> BackupWire {
        let (verb, image, position, len) = match self {
            Self::Describe { .. } => (1, 0, 0, 0),
            Self::Read { image, offset, len, .. } => (2, image, offset, len),
            Self::Close { image, .. } => (3, image, 0, 0),
            Self::RaiseVersions { known_index, .. } => (4, 0, known_index, 0),
            Self::Schedule => (5, 0, 0, 0),
            Self::Fill { lease_ms, .. } => (6, 0, 0, lease_ms),
            Self::ImportOrder {
                index,
                is_first,
                is_last,
                ..
            } => (7, u64::from(is_first) | u64::from(is_last) << 1, index, 0),
            Self::HoldMoves { holder, lease_ms, .. } => (8, holder, 0, lease_ms),
        };
        BackupWire {
            verb,
            reserved: 0,
            shard: U16::new(self.shard().unwrap_or(0)),
            len: U32::new(len),
            image: U64::new(image),
            position: U64::new(position),
        }
    }

    /// `None` for a verb of a later minor version.
    pub(crate) fn from_wire(wire: &BackupWire) -> Option<Self> {
        let shard = wire.shard.get();
        let image = wire.image.get();
        let position = wire.position.get();
        Some(match wire.verb {
            1 => Self::Describe { shard },
            2 => Self::Read {
                shard,
                image,
                offset: position,
                len: wire.len.get(),
            },
            3 => Self::Close { shard, image },
            4 => Self::RaiseVersions {
                shard,
                known_index: position,
            },
            5 => Self::Schedule,
            6 => Self::Fill {
                shard,
                lease_ms: wire.len.get(),
            },
            7 => Self::ImportOrder {
                shard,
                index: position,
                is_first: image & 1 != 0,
                is_last: image & 2 != 0,
            },
            8 => Self::HoldMoves {
                shard,
                holder: image,
                lease_ms: wire.len.get(),
            },
            _ => return None,
        })
    }
}

impl HeldMoves {
    /// Appends it.
    pub fn encode(&self, out: &mut BytesMut) {
        let wire = HeldMovesWire {
            unlocked_index: U64::new(self.unlocked_index),
            is_moving: self.is_moving.into(),
            has_waiting: self.has_waiting.into(),
        };
        out.extend_from_slice(wire.as_bytes());
    }

    /// Reads it. `None`: the bytes end early.
    pub fn decode(mut body: &[u8]) -> Option<Self> {
        let wire: &HeldMovesWire = take(&mut body)?;
        Some(Self {
            unlocked_index: wire.unlocked_index.get(),
            is_moving: wire.is_moving != 0,
            has_waiting: wire.has_waiting != 0,
        })
    }
}

impl<'a> Description<'a> {
    /// A shard that was never written to, and has these settings.
    pub const fn new(settings: &'a [u8]) -> Self {
        Self {
            cluster_id: 0,
            records: 0,
            used_bytes: 0,
            index_offset: 0,
            epoch: 0,
            is_written: false,
            can_restore: false,
            settings,
        }
    }

    /// Appends it.
    pub fn encode(&self, out: &mut BytesMut) {
        let head = DescriptionHead {
            cluster_id: U128::new(self.cluster_id),
            records: U64::new(self.records),
            used_bytes: U64::new(self.used_bytes),
            index_offset: U64::new(self.index_offset),
            epoch: U32::new(self.epoch),
            is_written: self.is_written.into(),
            can_restore: self.can_restore.into(),
            reserved: U16::ZERO,
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(self.settings);
    }

    /// Reads it. `None`: the bytes end early.
    pub fn decode(mut body: &'a [u8]) -> Option<Self> {
        let head: &DescriptionHead = take(&mut body)?;
        Some(Self {
            cluster_id: head.cluster_id.get(),
            records: head.records.get(),
            used_bytes: head.used_bytes.get(),
            index_offset: head.index_offset.get(),
            epoch: head.epoch.get(),
            is_written: head.is_written != 0,
            can_restore: head.can_restore != 0,
            settings: body,
        })
    }
}

impl<'a> Piece<'a> {
    /// Appends it.
    pub fn encode(&self, out: &mut BytesMut) {
        let head = PieceHead {
            lead_ms: I64::new(self.lead_ms),
            is_ready: self.bytes.is_some().into(),
            reserved: [0; 7],
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(self.bytes.unwrap_or_default());
    }

    /// Reads it. `None`: the bytes end early.
    pub fn decode(mut body: &'a [u8]) -> Option<Self> {
        let head: &PieceHead = take(&mut body)?;
        Some(Self {
            lead_ms: head.lead_ms.get(),
            bytes: (head.is_ready != 0).then_some(body),
        })
    }

    /// Appends, to a piece that is not ready, how many bytes of its snapshot are written.
    pub fn encode_progress(written_bytes: u64, out: &mut BytesMut) {
        out.extend_from_slice(&written_bytes.to_le_bytes());
    }

    /// Reads that number from the whole body. `None`: the piece is ready, or the body lacks the number.
    pub fn decode_progress(mut body: &[u8]) -> Option<u64> {
        let head: &PieceHead = take(&mut body)?;
        take::<U64>(&mut body)
            .filter(|_| head.is_ready == 0)
            .map(|bytes| bytes.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_survive_encoding_and_short_ones_are_refused() {
        let description = Description {
            cluster_id: 1 << 100,
            index_offset: 9,
            can_restore: true,
            ..Description::new(b"settings")
        };
        let mut out = BytesMut::new();
        description.encode(&mut out);
        assert_eq!(Description::decode(&out), Some(description));
        assert_eq!(Description::decode(&out[..47]), None);
        let held = HeldMoves {
            unlocked_index: 1 << 40,
            is_moving: false,
            has_waiting: true,
        };
        out.clear();
        held.encode(&mut out);
        assert_eq!(HeldMoves::decode(&out), Some(held));
        assert_eq!(HeldMoves::decode(&out[..9]), None);
        for bytes in [None, Some(&b""[..]), Some(b"image")] {
            let piece = Piece { lead_ms: -3, bytes };
            out.clear();
            piece.encode(&mut out);
            assert_eq!(Piece::decode(&out), Some(piece));
            assert_eq!(Piece::decode(&out[..15]), None);
            assert_eq!(Piece::decode_progress(&out), None);
            Piece::encode_progress(9, &mut out);
            assert_eq!(Piece::decode_progress(&out), bytes.is_none().then_some(9));
        }
    }
}
