//! A shard's replicated record of the keys that `MOVE` takes between it and other shards.
//!
//! # Invariants
//! - At most one key departs from a shard at a time. It is neither read nor written meanwhile, and the shard is not
//!   sealed for a split. So a target needs to remember only the last arrival from each shard.
//! - A split copies the arrivals and the count of cancellations to both sides.
//!
//! # Format
//! Little-endian.
//! ```text
//! moves      u64 cancellations, u64 index of the last unlock, u16 count and each arrival (u16 shard, u64 id),
//!            u8 1 if a departure follows
//! departure  u64 id, u16 shard, u32 timeout, source and target (u16 slot, u8 database), u16 length and the key
//! ```
//!
//! Not here: the steps of a move (`generation_commands::procedure::moves`).

use std::collections::BTreeMap;

use crate::codec::Reader;
use crate::{DATABASES, digest};

/// A key that is locked until its move is finished or undone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Departure {
    /// The name of the move.
    pub id: u64,
    /// The shard that has locked the key.
    pub shard: u16,
    /// The time after which a leader ends the move itself.
    pub timeout_ms: u32,
    /// The key's slot.
    pub slot: u16,
    /// The key's database.
    pub database: u8,
    /// The slot that the key goes to.
    pub target_slot: u16,
    /// The database that the key goes to.
    pub target_database: u8,
    /// The key.
    pub key: Vec<u8>,
}

/// The moves from and to one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moves {
    /// The key that is on its way to another shard.
    pub departure: Option<Box<Departure>>,
    /// The log entry that has ended the last departure.
    pub unlocked_index: u64,
    /// The id of the last move that has arrived, by its source shard.
    pub arrivals: BTreeMap<u16, u64>,
    /// The number of moves to this shard that were cancelled. No move arrives that began before the last of them.
    pub cancellations: u64,
}

impl Moves {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.cancellations.to_le_bytes());
        out.extend(self.unlocked_index.to_le_bytes());
        out.extend((self.arrivals.len() as u16).to_le_bytes());
        for (shard, id) in &self.arrivals {
            out.extend(shard.to_le_bytes());
            out.extend(id.to_le_bytes());
        }
        out.push(self.departure.is_some().into());
        if let Some(departure) = &self.departure {
            out.extend(departure.id.to_le_bytes());
            out.extend(departure.shard.to_le_bytes());
            out.extend(departure.timeout_ms.to_le_bytes());
            out.extend(departure.slot.to_le_bytes());
            out.push(departure.database);
            out.extend(departure.target_slot.to_le_bytes());
            out.push(departure.target_database);
            out.extend((departure.key.len() as u16).to_le_bytes());
            out.extend_from_slice(&departure.key);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let cancellations = reader.u64()?;
        let unlocked_index = reader.u64()?;
        let arrivals = (0..reader.u16()?).map(|_| reader.u16().zip(reader.u64()));
        let arrivals = arrivals.collect::<Option<_>>()?;
        let departure = match reader.u8()? {
            0 => None,
            1 => Some(Box::new(Departure {
                id: reader.u64()?,
                shard: reader.u16()?,
                timeout_ms: reader.u32()?,
                slot: reader.u16()?,
                database: reader.u8().filter(|number| *number < DATABASES)?,
                target_slot: reader.u16()?,
                target_database: reader.u8().filter(|number| *number < DATABASES)?,
                key: reader.u16().and_then(|len| reader.take(len.into()))?.to_vec(),
            })),
            _ => return None,
        };
        Some(Self {
            departure,
            unlocked_index,
            arrivals,
            cancellations,
        })
    }

    /// The part of the state hash, which is 0 until the first move.
    pub(crate) fn digest(&self) -> u128 {
        if *self == Self::default() {
            return 0;
        }
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        digest::entry(3, &bytes, 0, 0)
    }
}
