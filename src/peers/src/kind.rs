//! The kind of every message between nodes, apart from the transport's own (`generation_proto::peer::control`).
//!
//! The transport carries a kind as a number, and `reactor::peer_handler` routes by it. `proto/PROTOCOL.md` lists the kinds with the
//! modules that define their payloads. A number is never reused.

macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $name:ident = $code:literal,)+) => {
        /// The meaning of a peer message's payload.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Kind {
            $($(#[doc = $doc])+ $name = $code,)+
        }

        impl Kind {
            /// The kind with this number; `None` for one of a later release.
            #[inline]
            pub const fn from_code(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)+
                    _ => None,
                }
            }

            /// The number on the wire.
            #[inline]
            pub const fn code(self) -> u8 {
                self as u8
            }
        }
    };
}

kinds! {
    /// A candidate asks for a vote.
    Vote = 1,
    /// A candidate asks whether it would get a vote.
    PreVote = 2,
    /// Log entries, or none as a heartbeat.
    Append = 3,
    /// Chunks of a snapshot.
    Snapshot = 4,
    /// A leader transfers its leadership.
    Transfer = 5,
    /// A follower asks how far it must have applied to answer a read.
    ReadIndex = 6,
    /// A node asks for a replica, or its replica for a vote.
    Join = 7,
    /// A leader asks whether a replica still follows it.
    Confirm = 8,
    /// A leader announces its commit index.
    Commit = 9,
    /// A replica reports keys that it has served.
    AccessSamples = 10,
    /// A replica asks for another's state, to compare it with its own.
    Audit = 11,
    /// A leader notifies a follower that it has lost entries.
    RolledBack = 12,
    /// A sole voter asks for another node's standing, to detect a rollback.
    Standing = 13,
    /// A leader asks a follower to catch up without pauses.
    Hurry = 14,
    /// A step of quiescing an idle shard, or of waking it.
    Quiesce = 64,
    /// A replica announces that it has watchers.
    Watched = 65,
    /// A node announces a shard's core, as u16.
    Assignment = 66,
    /// A replica asks for retained changes that its watchers have missed.
    Backfill = 67,
    /// A node polls the changes of shards of which it has no replica.
    Changes = 68,
    /// A node asks for the controller's records above a u64 version.
    Records = 70,
    /// A node forwards an administrator's request to the controller's leader.
    Admin = 71,
    /// A node reports its state to the controller.
    Report = 72,
    /// A node announces the version of its access policy's record to one that has returned, as u64.
    PolicyNotice = 73,
    /// Two nodes exchange their formats and settings.
    Agreement = 80,
    /// A node reports faults that make it or its peers unfit to lead.
    Fitness = 81,
    /// A follower reports its share of a shard's requests to the leader.
    Affinity = 82,
    /// A node forwards requests of clients to a shard's leader.
    Forward = 90,
    /// The leaders on a core confirm the reads of many shards.
    ConfirmBatch = 91,
    /// Two nodes share their Redis scripts.
    Scripts = 92,
    /// A node asks for the addresses of another's Redis listeners.
    Endpoints = 93,
    /// Waits and wake-ups of blocked clients.
    Blocking = 94,
    /// Published messages, and Redis commands that reach all nodes.
    Broadcast = 98,
    /// Notices and reports of memory budgets, between cores 0.
    Budgets = 100,
    /// A replica asks for a page of another's eviction order.
    EvictionOrder = 105,
    /// A step of a split.
    Split = 114,
    /// The followers on a core ask for the read indexes of many shards.
    ReadIndexBatch = 122,
    /// The leaders on a core confirm the reads of many shards, and ask for the promises that make a lease.
    LeaseBatch = 123,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_protocol_lists_every_kind() {
        let (_, section) = include_str!("../../../proto/PROTOCOL.md")
            .split_once("\n### Kinds of message\n")
            .unwrap();
        let listed: Vec<(u8, String)> = section
            .lines()
            .take_while(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let mut cells = line.strip_prefix("| ")?.split(" | ");
                Some((cells.next()?.parse().ok()?, cells.next()?.trim_matches('`').to_owned()))
            })
            .collect();
        let defined: Vec<(u8, String)> = (0..=u8::MAX)
            .filter_map(Kind::from_code)
            .map(|kind| (kind.code(), format!("{kind:?}")))
            .collect();
        assert_eq!(listed, defined);
    }
}
