//! Unsharded databases, all of whose keys are in one slot.
//!
//! A request for keys of such a database says that it was routed that way, with the option [`request_tag::UNSHARDED`]. A node refuses a
//! request that was routed otherwise than its database is placed, since its session and its redirects would be of another shard.

use bytes::{BufMut as _, BytesMut};

use crate::follower_reads::FollowerReads;
use crate::frame::Frame;
use crate::keyspace::DATABASES;
use crate::limits::SLOTS;
pub use crate::options::UNSHARDED;
use crate::options::{Consistency, next, request_tag};
use crate::slot::{has_tag, slot_of};

/// The slot of a sharded database.
const NO_SLOT: u16 = u16::MAX;

/// Where the databases' keys are, and which replicas should read them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    slots: [u16; DATABASES as usize],
    /// 0 until a shard is split.
    founding: u16,
    follower_reads: FollowerReads,
}

impl Default for Placement {
    fn default() -> Self {
        Self::new([None; DATABASES as usize])
    }
}

impl Placement {
    /// The placement with this slot for each unsharded database.
    pub fn new(slots: [Option<u16>; DATABASES as usize]) -> Self {
        Self {
            slots: slots.map(|slot| slot.filter(|slot| *slot < SLOTS).unwrap_or(NO_SLOT)),
            founding: 0,
            follower_reads: FollowerReads::default(),
        }
    }

    /// The same in a cluster that was founded with so many shards, and has split some since.
    #[must_use]
    pub const fn split_from(self, founding: u16) -> Self {
        Self { founding, ..self }
    }

    /// How many shards the cluster was founded with, if it has split some. Those with higher numbers were split off.
    #[must_use]
    pub const fn founding(&self) -> Option<u16> {
        if self.founding == 0 { None } else { Some(self.founding) }
    }

    /// The same with the reads that a node advises its clients to send to the nearest replica.
    #[must_use]
    pub const fn with_follower_reads(self, follower_reads: FollowerReads) -> Self {
        Self { follower_reads, ..self }
    }

    /// The reads that a follower serves as cheaply as its leader.
    #[inline]
    pub const fn follower_reads(&self) -> FollowerReads {
        self.follower_reads
    }

    /// The slot of all keys of a database, if it is unsharded.
    #[inline]
    pub fn home(&self, database: u8) -> Option<u16> {
        let slot = self.slots.get(usize::from(database));
        slot.copied().filter(|slot| *slot != NO_SLOT)
    }

    /// The slot of a key.
    #[inline]
    pub fn slot_of(&self, database: u8, key: &[u8]) -> u16 {
        self.home(database).unwrap_or_else(|| slot_of(key))
    }

    /// The slot of all keys that begin with `prefix`, if it has a whole `{tag}`. Such keys are in one slot under either placement.
    pub fn slot_of_prefix(&self, database: u8, prefix: &[u8]) -> Option<u16> {
        has_tag(prefix).then(|| self.slot_of(database, prefix))
    }

    /// [`crate::RequestOptions::database`] for a request that is routed by this placement.
    #[inline]
    pub fn option(&self, database: u8) -> u8 {
        // A number that is too high stays so, and is refused.
        self.home(database)
            .map_or(database.min(!UNSHARDED), |_| database | UNSHARDED)
    }

    /// Appends what follows a map: a `u16` slot for each database, all ones if it is sharded; the `u16` founding count; and the two `u16`
    /// of [`FollowerReads`]. It ends after the last of these three parts that is not the default.
    pub fn encode(&self, out: &mut BytesMut) {
        if *self != Self::default() {
            for slot in self.slots {
                out.put_u16_le(slot);
            }
        }
        let has_follower_reads = self.follower_reads != FollowerReads::default();
        if self.founding != 0 || has_follower_reads {
            out.put_u16_le(self.founding);
        }
        if has_follower_reads {
            out.put_u16_le(self.follower_reads.requests);
            out.put_u16_le(self.follower_reads.commands);
        }
    }

    /// Reads what follows a map.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let (slots, _) = bytes.as_chunks();
        let field = |place: usize| slots.get(place).map(|field| u16::from_le_bytes(*field));
        let founding = field(DATABASES.into()).filter(|founding| usize::from(*founding) <= crate::limits::MAX_SHARDS);
        let follower_reads = FollowerReads {
            requests: field(usize::from(DATABASES) + 1).unwrap_or(0),
            commands: field(usize::from(DATABASES) + 2).unwrap_or(0),
        };
        Self::new(std::array::from_fn(field))
            .split_from(founding.unwrap_or(0))
            .with_follower_reads(follower_reads)
    }
}

/// Whether a request says that it was routed by the slot of an unsharded database.
#[inline]
pub fn is_marked(frame: &Frame) -> bool {
    let mut rest = frame.payload.get(..frame.options_len.into()).unwrap_or_default();
    std::iter::from_fn(|| next(&mut rest)).any(|(tag, _)| tag == request_tag::UNSHARDED)
}

/// How the front ends of one node treat the databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Routing {
    /// Where their keys are.
    pub placement: Placement,
    /// Those whose placement is about to change, a bit for each.
    pub changing: u16,
    /// Those that are read at the node's own replica, a bit for each.
    pub session_reads: u16,
    /// The node.
    pub node: u64,
}

impl Routing {
    /// The consistency of a read that asks for none.
    #[inline]
    pub const fn consistency(&self, database: u8) -> Consistency {
        if self.session_reads >> (database % DATABASES) & 1 == 1 {
            Self::session_of(self.node)
        } else {
            Consistency::Linearizable
        }
    }

    /// The session of a whole node, which has seen all that the node has answered. Any other node reads linearizably.
    pub const fn session_of(node: u64) -> Consistency {
        Consistency::Session {
            shard: Self::NODE_SESSION,
            epoch: 0,
            index: node,
        }
    }

    /// What stands for the shard in [`Routing::session_of`].
    pub const NODE_SESSION: u16 = u16::MAX;

    /// The consistency of a read-only transaction that a leader may answer without confirming that it still leads. The version in its
    /// reply then names its term. Any other replica reads linearizably.
    pub const UNCONFIRMED: Consistency = Consistency::Session {
        shard: Self::NODE_SESSION,
        epoch: 1,
        index: 0,
    };

    /// The consistency of a read-only transaction that stands for one command. It is linearizable, and may rely on a lease as a `Get` does.
    pub const SINGLE_COMMAND: Consistency = Consistency::Session {
        shard: Self::NODE_SESSION,
        epoch: 2,
        index: 0,
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::{Program, Step};
    use crate::{Decoder, Limits, Map, Request, RequestError, RequestOptions, Side};

    fn placement() -> Placement {
        Placement::new(std::array::from_fn(|number| (number % 3 == 0).then_some(77)))
    }

    #[test]
    fn only_a_marked_transaction_may_span_slots() {
        let limits = Limits::default();
        let mut body = BytesMut::new();
        let program = Program {
            then: &[Step::put(b"a", b"1"), Step::put(b"b", b"2")],
            ..Program::default()
        };
        assert_eq!(program.build(&limits, &mut body).err(), Some(RequestError::CrossSlot));
        let operation = program.build_spanning(&limits, &mut body).unwrap().operation();
        let decoded = [0, 1, 3].map(|database| {
            let options = RequestOptions {
                database: placement().option(database),
                ..RequestOptions::default()
            };
            let mut out = BytesMut::new();
            let mut decoder = Decoder::new(Side::Server, usize::MAX);
            let id = 1;
            Request { id, options, operation }.encode(&mut out);
            decoder.feed(out.freeze());
            let frame = decoder.next_frame().unwrap().unwrap();
            Request::decode(&frame, &limits).map(|request| request.options.database)
        });
        assert_eq!(decoded, [Ok(0), Err(RequestError::CrossSlot), Ok(3)]);
    }

    #[test]
    fn it_follows_the_map_which_reads_as_without_it() {
        let map = Map {
            ranges: Map::even_ranges(1),
            shards: vec![crate::map::Shard::default()],
            ..Map::default()
        };
        let mut body = BytesMut::new();
        map.encode(&mut body);
        assert_eq!(Map::decode_placed(&body), Ok((map.clone(), Placement::default())));
        placement().encode(&mut body);
        assert_eq!(Map::decode_placed(&body), Ok((map, placement())));
    }

    #[test]
    fn follower_reads_come_after_the_fields_of_earlier_versions() {
        let reads = FollowerReads {
            requests: 0xfffd,
            commands: 0x7ffd,
        };
        for earlier in [Placement::default(), placement(), Placement::default().split_from(3)] {
            let mut body = BytesMut::new();
            earlier.with_follower_reads(reads).encode(&mut body);
            assert_eq!(body[34..], [0xfd, 0xff, 0xfd, 0x7f]);
            assert_eq!(Placement::decode(&body), earlier.with_follower_reads(reads));
            assert_eq!(Placement::decode(&body[..34]), earlier);
        }
    }
}
