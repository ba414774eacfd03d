//! Who leads which shard, for clients that want to be told of it: what has changed since they were told last.
//!
//! Every core knows the leaders of all shards, of its own at once and of the others' by the mesh, and tells the clients connected to it
//! without being asked. So after an election whoever is connected to any node that lives knows where to go.
//!
//! # What holds
//! - A stream is told again only when the transport has taken what it was told before, and then of everything since. One that is not
//!   read costs a mark.
//! - What all streams are told of a change is encoded once. Nothing is done while no leader changes.
//! - A shard's leader is replaced by one of a later (epoch, term) alone.

use bytes::BytesMut;
use generation_proto::map::Shard;
use generation_proto::options::Moved;
use generation_proto::{Opcode, Reply, ReplyMeta, ReplyOptions, ShardLeader};

use crate::service::channels::Streams;

#[derive(Debug, Clone, Copy)]
struct Known {
    leader: ShardLeader,
    /// Number of the change that brought it; 0: nobody is known to lead the shard.
    since: u64,
}

#[derive(Debug)]
pub(crate) struct Announcer {
    /// By shard.
    known: Vec<Known>,
    /// Changes so far.
    changes: u64,
    /// Changes that every stream was told of, or is marked as behind.
    announced: u64,
    /// What was said last: to whom had been told of so many changes, and to how many it went.
    said: (u64, u64, BytesMut),
}

impl Announcer {
    pub(crate) fn new(shards: &[Shard]) -> Self {
        let nobody = |shard| Known {
            leader: ShardLeader {
                shard: shard as u16,
                leader: Moved {
                    epoch: 0,
                    term: 0,
                    leader: 0,
                    core: 0,
                },
            },
            since: 0,
        };
        let mut announcer = Self {
            known: (0..shards.len()).map(nobody).collect(),
            changes: 0,
            announced: 0,
            said: (0, 0, BytesMut::new()),
        };
        for (number, shard) in shards.iter().enumerate() {
            announcer.note(number as u16, shard);
        }
        announcer
    }

    /// Takes in a shard as the map shows it.
    pub(crate) fn note(&mut self, number: u16, shard: &Shard) {
        let Some(known) = self.known.get_mut(usize::from(number)) else {
            return;
        };
        let replica = shard.replicas.iter().find(|replica| replica.node == shard.leader);
        let leader = Moved {
            epoch: shard.epoch,
            term: shard.term,
            leader: shard.leader,
            core: replica.map_or(0, |replica| replica.core),
        };
        let before = known.leader.leader;
        if shard.leader == 0 || leader == before || (leader.epoch, leader.term) < (before.epoch, before.term) {
            return;
        }
        self.changes += 1;
        known.leader.leader = leader;
        known.since = self.changes;
    }

    /// Everything that is known now, and the number of changes it includes.
    pub(crate) fn all(&self) -> (BytesMut, u64) {
        let mut body = BytesMut::new();
        self.encode_since(0, &mut body);
        (body, self.changes)
    }

    fn encode_since(&self, told: u64, body: &mut BytesMut) {
        for known in self.known.iter().filter(|known| known.since > told) {
            known.leader.encode(body);
        }
    }

    /// Tells the streams that want to know and can be told. How many replies that made.
    pub(crate) fn tell(&mut self, streams: &mut Streams, meta: &ReplyMeta) -> u64 {
        let everyone = std::mem::replace(&mut self.announced, self.changes) != self.changes;
        let mut replies = 0;
        streams.tell(self.changes, everyone, |out, id, told| {
            if (self.said.0, self.said.1) != (told, self.changes) {
                let mut body = std::mem::take(&mut self.said.2);
                body.clear();
                self.encode_since(told, &mut body);
                self.said = (told, self.changes, body);
            }
            Reply {
                id,
                opcode: Opcode::Leaders.code(),
                meta: *meta,
                options: ReplyOptions::default(),
                body: &self.said.2,
            }
            .encode(out);
            replies += 1;
        });
        replies
    }
}
