//! Pushes leader changes, and the version of each new access policy, to subscribed clients.
//!
//! Every core knows the leaders of all shards, its own at once and the others' over the mesh. So after an election a client that is connected
//! to any live node learns where to go.
//!
//! # Invariants
//! - A subscriber gets more only when its earlier output has been taken, and then every change since. One that does not read costs a flag.
//! - A change is encoded once for all subscribers. Nothing is done while neither changes.
//! - A shard's leader is replaced only by one of a later (epoch, term).

use bytes::BytesMut;
use generation_proto::map::Shard;
use generation_proto::options::Moved;
use generation_proto::{Opcode, Reply, ReplyMeta, ReplyOptions, ShardLeader};

use super::channels::Channels;

#[derive(Debug, Clone, Copy)]
struct Known {
    leader: ShardLeader,
    /// Number of the change that brought it; 0: nobody is known to lead the shard.
    since: u64,
}

#[derive(Debug)]
pub(super) struct Announcer {
    /// By shard.
    known: Vec<Known>,
    /// The version of the access policy that was noted last.
    policy_version: u64,
    /// Changes so far.
    changes: u64,
    /// Changes that every subscriber was sent, or is marked as lacking.
    announced: u64,
    /// The last body encoded, with the range of changes that it covers.
    cached: (u64, u64, BytesMut),
}

impl Announcer {
    pub(super) fn new(shards: &[Shard]) -> Self {
        let mut announcer = Self {
            known: (0..shards.len()).map(nobody).collect(),
            policy_version: 0,
            changes: 0,
            announced: 0,
            cached: (0, 0, BytesMut::new()),
        };
        for (number, shard) in shards.iter().enumerate() {
            announcer.note(number as u16, shard);
        }
        announcer
    }

    /// Records a shard as the map shows it.
    pub(super) fn note(&mut self, number: u16, shard: &Shard) {
        self.known.extend((self.known.len()..=number.into()).map(nobody));
        let known = &mut self.known[usize::from(number)];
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

    /// Records the version of the access policy. A new one counts as a change, because every reply carries it.
    pub(super) fn note_policy(&mut self, version: u64) {
        self.changes += u64::from(std::mem::replace(&mut self.policy_version, version) != version);
    }

    /// Everything that is known now, and the number of changes it includes.
    pub(super) fn all(&self) -> (BytesMut, u64) {
        let mut body = BytesMut::new();
        self.encode_since(0, &mut body);
        (body, self.changes)
    }

    fn encode_since(&self, sent: u64, body: &mut BytesMut) {
        for known in self.known.iter().filter(|known| known.since > sent) {
            known.leader.encode(body);
        }
    }

    /// Whether [`Announcer::publish`] has something to do.
    #[inline]
    pub(super) fn has_work(&self, channels: &Channels) -> bool {
        self.announced != self.changes || channels.has_caught_up()
    }

    /// Notifies the subscribers that have room. Returns the number of replies.
    pub(super) fn publish(&mut self, channels: &mut Channels, meta: &ReplyMeta) -> u64 {
        let everyone = std::mem::replace(&mut self.announced, self.changes) != self.changes;
        let mut replies = 0;
        channels.publish(self.changes, everyone, |out, id, sent| {
            if (self.cached.0, self.cached.1) != (sent, self.changes) {
                let mut body = std::mem::take(&mut self.cached.2);
                body.clear();
                self.encode_since(sent, &mut body);
                self.cached = (sent, self.changes, body);
            }
            Reply {
                id,
                opcode: Opcode::Leaders.code(),
                meta: *meta,
                options: ReplyOptions::default(),
                body: &self.cached.2,
            }
            .encode(out);
            replies += 1;
        });
        replies
    }
}

const fn nobody(shard: usize) -> Known {
    Known {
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
    }
}
