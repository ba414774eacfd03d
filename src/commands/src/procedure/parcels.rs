//! A *parcel* is a unit or a reply that is too long for one message. It waits in the leader's memory while its pieces travel.
//!
//! ```text
//! gateway   piece ─▶ piece ─▶ last piece            fetch ─▶ fetch ─▶ …
//! leader    wants    wants    runs the unit ─▶ a reference    piece    piece
//! ```
//!
//! # Invariants
//! - Parcels are not replicated. A leader that lacks earlier pieces of a unit asks for them again. A reply is lost with its leader.
//! - A unit stays until it has ended, because it may have to run again.
//! - Beside the heaviest, the parcels of a core weigh at most [`ROOM_BYTES`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::rope::{Insert, PIECE_BYTES, Rope};
use crate::rows::LEAST_ROOM_BYTES;
use crate::value::Error;

const ROOM_BYTES: usize = 256 << 20;

/// The most parcels of a core, however light.
const MAX_PARCELS: usize = 4_096;

/// The least copies of a unit's bytes that its leader holds: the parcel, and what is stored.
const UNIT_COPIES: usize = 2;

/// The share of a stored string that a reply weighs, as a divisor. Its pages take memory only if its key is written meanwhile.
const SHARED_WEIGHT: usize = 16;

/// How long a parcel is kept unused, and how long if another needs its room or the node its memory.
const KEPT: Duration = Duration::from_mins(1);
const KEPT_IN_NEED: Duration = Duration::from_secs(3);

/// The first byte of a reference, with which no reply begins.
const MARK: u8 = b'@';

/// A parcel's name and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reference {
    /// The name of the parcel.
    pub id: u64,
    /// The length of the whole parcel.
    pub len_bytes: usize,
}

impl Reference {
    pub(crate) const LEN: usize = 13;

    /// Appends the encoding.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.push(MARK);
        out.extend(self.id.to_le_bytes());
        out.extend((self.len_bytes as u32).to_le_bytes());
    }

    /// The reference that these bytes are, if they are one.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, len) = bytes.strip_prefix(&[MARK])?.split_first_chunk()?;
        Some(Self {
            id: u64::from_le_bytes(*id),
            len_bytes: u32::from_le_bytes(len.try_into().ok()?) as usize,
        })
    }
}

/// A piece of a unit, or without bytes the request for one of a reply.
#[derive(Debug, Clone, Copy)]
pub struct Piece<'a> {
    /// The parcel that it belongs to.
    pub parcel: Reference,
    /// The position of its first byte there.
    pub offset: usize,
    /// The contents.
    pub bytes: &'a [u8],
}

impl<'a> Piece<'a> {
    /// Reads the encoding.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (parcel, rest) = bytes.split_at_checked(Reference::LEN)?;
        let (offset, bytes) = rest.split_first_chunk()?;
        let parcel = Reference::decode(parcel)?;
        let offset = u32::from_le_bytes(*offset) as usize;
        (offset + bytes.len() <= parcel.len_bytes).then_some(Self { parcel, offset, bytes })
    }
}

/// What a piece of a unit has led to.
pub(super) enum Receipt {
    /// The piece at this offset is needed next.
    Wants(usize),
    Whole(Bytes),
}

enum Contents {
    Arriving(Vec<u8>),
    Unit(Bytes),
    Reply(Vec<u8>, Vec<Insert>),
}

struct Parcel {
    contents: Contents,
    weight: usize,
    used_at: Instant,
}

/// The parcels of one core, by their names.
#[derive(Default)]
pub(super) struct Parcels {
    by_id: BTreeMap<u64, Parcel>,
    /// The memory that the node has free, if that is known.
    free_bytes: Option<usize>,
    /// The length of the longest unit that has received a piece since this was last taken.
    longest_bytes: usize,
}

impl Parcels {
    /// Takes a reading of the node's free memory.
    pub(super) const fn set_free_bytes(&mut self, free_bytes: usize) {
        self.free_bytes = Some(free_bytes);
    }

    /// The node's free memory by the last reading, less what the units that are arriving will take, in bytes.
    pub(super) fn free_bytes(&self) -> usize {
        let reserved = self.by_id.values().map(|parcel| match &parcel.contents {
            Contents::Arriving(bytes) => UNIT_COPIES * parcel.weight - bytes.len(),
            Contents::Unit(_) | Contents::Reply(..) => 0,
        });
        self.free_bytes.unwrap_or(usize::MAX).saturating_sub(reserved.sum())
    }

    /// The length of the longest unit that has received a piece since the last call, or 0.
    pub(super) const fn take_longest_bytes(&mut self) -> usize {
        std::mem::replace(&mut self.longest_bytes, 0)
    }

    /// Takes a piece of a unit. Pieces may be repeated.
    pub(super) fn receive(&mut self, piece: Piece<'_>, now: Instant) -> Result<Receipt, Error> {
        let Reference { id, len_bytes } = piece.parcel;
        if piece.offset == 0 && !self.by_id.contains_key(&id) {
            // Its gateway may be on another node, and knows only that one's memory.
            check_memory(
                len_bytes,
                UNIT_COPIES * len_bytes,
                self.free_bytes.unwrap_or(usize::MAX),
            )?;
            if UNIT_COPIES * len_bytes > self.free_bytes() {
                self.drop_unused(KEPT_IN_NEED, now);
            }
            if UNIT_COPIES * len_bytes > self.free_bytes() {
                return Err(no_room_error(len_bytes));
            }
            self.make_room(len_bytes, len_bytes, now)?;
            self.add(id, Contents::Arriving(Vec::with_capacity(len_bytes)), len_bytes, now);
        }
        let Some(parcel) = self.by_id.get_mut(&id).filter(|parcel| parcel.weight == len_bytes) else {
            return Ok(Receipt::Wants(0));
        };
        parcel.used_at = now;
        self.longest_bytes = self.longest_bytes.max(len_bytes);
        if let Contents::Arriving(bytes) = &mut parcel.contents {
            if piece.offset == bytes.len() {
                bytes.extend_from_slice(piece.bytes);
            }
            if bytes.len() < len_bytes {
                return Ok(Receipt::Wants(bytes.len()));
            }
            parcel.contents = Contents::Unit(std::mem::take(bytes).into());
        }
        Ok(match &parcel.contents {
            // Only the last piece names the unit's databases.
            Contents::Unit(unit) if piece.offset + piece.bytes.len() == len_bytes => Receipt::Whole(unit.clone()),
            _ => Receipt::Wants(len_bytes.saturating_sub(1) / PIECE_BYTES * PIECE_BYTES),
        })
    }

    /// Keeps a reply.
    pub(super) fn post(
        &mut self,
        id: u64,
        (bytes, inserts): (Vec<u8>, Vec<Insert>),
        now: Instant,
    ) -> Result<Reference, Error> {
        let len_bytes = Rope {
            bytes: &bytes,
            inserts: &inserts,
        }
        .len_bytes();
        let weight = bytes.len() + (len_bytes - bytes.len()) / SHARED_WEIGHT;
        self.make_room(weight, len_bytes, now)?;
        self.add(id, Contents::Reply(bytes, inserts), weight, now);
        Ok(Reference { id, len_bytes })
    }

    /// A piece of a reply, unless that is gone. It is dropped with its last piece.
    pub(super) fn fetch(&mut self, piece: Piece<'_>, now: Instant) -> Option<Vec<u8>> {
        let parcel = self.by_id.get_mut(&piece.parcel.id)?;
        let Contents::Reply(bytes, inserts) = &parcel.contents else {
            return None;
        };
        let end = piece.offset + PIECE_BYTES;
        let mut out = Vec::with_capacity(PIECE_BYTES);
        Rope { bytes, inserts }.read(piece.offset..end, &mut out);
        parcel.used_at = now;
        if end >= piece.parcel.len_bytes {
            self.remove(piece.parcel.id);
        }
        Some(out)
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.by_id.remove(&id);
    }

    /// Drops the parcels that nobody has come for.
    pub(super) fn expire(&mut self, now: Instant) {
        let is_needed = self.free_bytes() < LEAST_ROOM_BYTES;
        self.drop_unused(if is_needed { KEPT_IN_NEED } else { KEPT }, now);
    }

    fn drop_unused(&mut self, timeout: Duration, now: Instant) {
        self.by_id.retain(|_, parcel| now < parcel.used_at + timeout);
    }

    fn add(&mut self, id: u64, contents: Contents, weight: usize, used_at: Instant) {
        let parcel = Parcel {
            contents,
            weight,
            used_at,
        };
        self.by_id.insert(id, parcel);
    }

    /// Makes room for a parcel of a weight and a length. The heaviest of all does not count.
    fn make_room(&mut self, weight: usize, len_bytes: usize, now: Instant) -> Result<(), Error> {
        let fits = |parcels: &Self| {
            let weights = || parcels.by_id.values().map(|parcel| parcel.weight).chain([weight]);
            parcels.by_id.len() < MAX_PARCELS && weights().sum::<usize>() - weights().max().unwrap_or(0) <= ROOM_BYTES
        };
        if !fits(self) {
            self.drop_unused(KEPT_IN_NEED, now);
        }
        fits(self).then_some(()).ok_or_else(|| no_room_error(len_bytes))
    }
}

/// Refuses a command of `len_bytes` that needs more memory than the node has free.
pub fn check_memory(len_bytes: usize, needed_bytes: usize, free_bytes: usize) -> Result<(), Error> {
    if needed_bytes <= free_bytes {
        return Ok(());
    }
    let reason = format!(
        "a command of {len_bytes} bytes needs {needed_bytes} bytes of memory, and the node has {free_bytes} free: raise `memory.limit`"
    );
    Err(Error::lacks_memory(&reason))
}

/// The error for a long command or reply that finds no room because of others.
pub fn no_room_error(len_bytes: usize) -> Error {
    format!("TRYAGAIN The command was not executed: other long values leave no room for its {len_bytes} bytes").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn start() -> Instant {
        Instant::now()
    }

    fn piece(id: u64, len_bytes: usize, offset: usize, bytes: &[u8]) -> Piece<'_> {
        let parcel = Reference { id, len_bytes };
        Piece { parcel, offset, bytes }
    }

    #[test]
    fn pieces_may_be_repeated_and_missing_ones_are_asked_for() {
        let mut parcels = Parcels::default();
        let now = start();
        let mut send = |offset, bytes| match parcels.receive(piece(1, 6, offset, bytes), now).unwrap() {
            Receipt::Wants(offset) => Err(offset),
            Receipt::Whole(unit) => Ok(unit),
        };
        assert_eq!(send(2, b"cd"), Err(0));
        assert_eq!(
            [send(0, b"ab"), send(0, b"ab"), send(4, b"ef")],
            [Err(2), Err(2), Err(2)]
        );
        assert_eq!(send(2, b"cd"), Err(4));
        for _ in 0..2 {
            assert_eq!(send(4, b"ef"), Ok("abcdef".into()));
        }
    }

    #[test]
    fn a_unit_is_refused_if_its_leader_has_no_memory_for_it() {
        let mut parcels = Parcels::default();
        let now = start();
        parcels.set_free_bytes(1_000);
        assert!(parcels.receive(piece(1, 500, 0, b"a"), now).is_ok());
        let refusal = parcels.receive(piece(2, 501, 0, b"a"), now).err().unwrap().0;
        assert!(
            refusal.starts_with("OOM ") && refusal.contains("501 bytes"),
            "{refusal}"
        );
    }

    #[test]
    fn units_that_arrive_together_do_not_count_on_the_same_memory() {
        let mut parcels = Parcels::default();
        let now = start();
        parcels.set_free_bytes(1_000);
        let mut begin = |id, now| parcels.receive(piece(id, 400, 0, b"a"), now).is_ok();
        assert_eq!(
            [begin(1, now), begin(2, now), begin(2, now + KEPT_IN_NEED)],
            [true, false, true]
        );
    }

    #[test]
    fn the_reply_of_a_client_that_has_gone_is_dropped_once_the_node_needs_its_memory() {
        let mut parcels = Parcels::default();
        let now = start();
        parcels.post(1, (vec![0; 100], Vec::new()), now).unwrap();
        for (free_bytes, kept) in [(LEAST_ROOM_BYTES, 1), (0, 0)] {
            parcels.set_free_bytes(free_bytes);
            parcels.expire(now + KEPT_IN_NEED);
            assert_eq!(parcels.by_id.len(), kept);
        }
    }

    #[test]
    fn light_parcels_are_limited_in_number() {
        let mut parcels = Parcels::default();
        let now = start();
        let begun = (0..).take_while(|id| parcels.receive(piece(*id, 2, 0, b"a"), now).is_ok());
        assert_eq!(begun.take(2 * MAX_PARCELS).count(), MAX_PARCELS);
    }

    #[test]
    fn an_abandoned_parcel_gives_way() {
        let mut parcels = Parcels::default();
        let now = start();
        let mut begin = |id, now| parcels.receive(piece(id, ROOM_BYTES + 1, 0, b"a"), now).is_ok();
        assert_eq!(
            [begin(1, now), begin(2, now), begin(2, now + KEPT_IN_NEED)],
            [true, false, true]
        );
    }
}
