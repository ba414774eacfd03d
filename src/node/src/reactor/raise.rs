//! Raises a data directory of a format below 11 to format 12, when this release first starts on it.
//!
//! Nothing is converted. Each log entry says by which rules it is applied, so new entries can follow any old tail, provided that no old
//! program receives them.
//!
//! 1. [`Stored::read`] finds the directory's format.
//! 2. [`Stored::negotiate`] asks the stored peers which format they use, and refuses the start if one uses an old format. It also waits
//!    out the leases that old leaders may assume.
//! 3. Each core [marks](pending_mark) its journal before it starts a replica. It greets its peers with the version of format 12.
//! 4. The controller's leader raises the format in the records before any other change.
//!
//! # Invariants
//! - Steps 1 and 2 write nothing, so the previous release still starts after a refusal.
//! - Every earlier release refuses a journal with that mark, and a peer with that greeting. To Raft, an old node that was out of reach in
//!   step 2 is partitioned. So safety does not depend on the peers' answers, and a majority of the nodes opens the data.
//! - The first mark raises the whole directory. After a crash, the next start finds it and writes the others.
//!
//! Gossip goes on between old and raised nodes, because it carries only hints.
//!
//! Not here: a node that has stored no format. It starts at format 11, and stops if it meets an old cluster (`cluster::agreement`).

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use generation_env::Env;
use generation_env::disk::Disk;
use generation_env::types::config::CoreConfig;
use generation_env::types::ids::PeerId;
use generation_env::types::peers::PeerNode;
use generation_env::types::stats::NodeStats;
use generation_env::types::view::{CONTROLLER, View};
use generation_peers::{Call, Kind, PeerError, Peers};
use generation_placement::cluster::Cluster;
use generation_proto::format::{self, OLDEST_RUNNING};
use generation_proto::peer;
use generation_raft::journal::Journal;

use super::socket::Socket;
use crate::cluster::agreement::{Formats, UPGRADE_STEPS, has_old_format};
use crate::cluster::controller::persisted;

/// The format to which an old directory is raised: the first whose greeting all earlier releases refuse.
const RAISED_FORMAT: u8 = format::SAFE_DEFAULTS;

/// How long the peers have to answer. It covers a lost handshake, and the refusal of a node whose address has changed.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time between two turns of the connections, and so the pause before a failed call is repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a node does not run on an old directory, or beside an old cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A peer uses a format below 11.
    #[error(
        "node {node} uses a format below {OLDEST_RUNNING}, so this cluster cannot be upgraded node by node. To upgrade it, {UPGRADE_STEPS}. \
         Until then, run the previous release on this node"
    )]
    OldPeer {
        /// The peer's id.
        node: u64,
    },
    /// The configuration rules out the raise.
    #[error(
        "the data directory has format {stored}, which this release must raise to {RAISED_FORMAT}, but `cluster.max_format` is {max_format}; \
         nothing was changed. Remove the setting: no earlier release opens the directory afterwards. To keep a way back, first \
         upgrade to 0.8.0 and format {OLDEST_RUNNING}"
    )]
    Capped {
        /// The directory's format.
        stored: u8,
        /// The value of `cluster.max_format`.
        max_format: u8,
    },
}

/// The format of a data directory, and the records that name its node's peers.
#[derive(Debug, Clone)]
pub struct Stored {
    format: u8,
    /// Read only if the journals' marks are old.
    records: Cluster,
}

impl Stored {
    /// Reads the directories of the `cores` and of the `controller`. `None`: they hold nothing that has a format.
    ///
    /// A file that cannot be read counts as absent. Its core reports the error when it opens the file.
    pub async fn read(cores: &[Disk], controller: Option<&Disk>) -> Option<Self> {
        let mut format = format::FIRST;
        for disk in cores.iter().chain(controller) {
            format = format.max(Journal::stored_mark(disk).await.unwrap_or(format::FIRST));
        }
        let mut records = Cluster::new();
        for disk in cores.iter().filter(|_| format < OLDEST_RUNNING) {
            let copy = persisted::load(disk).await.unwrap_or_default();
            if copy.version() > records.version() {
                records = copy;
            }
        }
        let recorded = records.config().map(|config| config.format);
        let mut has_format = format > format::FIRST || recorded.is_some();
        for disk in cores {
            // A new journal has the mark of format 1 too.
            has_format = has_format || Journal::has_stored_replicas(disk).await;
        }
        let format = format.max(recorded.unwrap_or(format::FIRST));
        has_format.then_some(Self { format, records })
    }

    /// The directory's format, unless it is too old to run with.
    pub fn current_format(&self) -> Option<u8> {
        (self.format >= OLDEST_RUNNING).then_some(self.format)
    }

    /// Refuses an old directory if `max_format`, the value of `cluster.max_format`, rules out its raise.
    pub fn check(&self, max_format: Option<u8>) -> Result<(), Refusal> {
        let stored = self.format;
        match max_format {
            Some(max_format) if stored < OLDEST_RUNNING && max_format < RAISED_FORMAT => {
                Err(Refusal::Capped { stored, max_format })
            }
            _ => Ok(()),
        }
    }

    /// Decides with which format the node starts on an old directory. `env` is core 0, on the node's own port, while no other core runs.
    pub async fn negotiate(&self, env: &Env, config: &CoreConfig) -> Result<u8, Refusal> {
        let began = env.now();
        let nodes = self.peers(config);
        let answers = ask(env, config, &nodes).await;
        let format = choose(&answers)?;
        if format == RAISED_FORMAT {
            self.check(config.node_limits.max_format)?;
            tracing::warn!(
                from = self.format,
                to = format,
                "raising the format of the data directory, which no earlier release opens afterwards"
            );
        }
        if let Some(replication) = config.replication.as_ref().filter(|_| !nodes.is_empty()) {
            // A leader of format 8 or below assumes that a follower votes for no other for this long after each append.
            env.sleep_until(began + replication.timing.election_max).await;
        }
        Ok(format)
    }

    /// The other nodes, by the records or else by the configuration. The address book is given the recorded names.
    fn peers(&self, config: &CoreConfig) -> Vec<PeerNode> {
        if self.records.config().is_none() {
            return config.peers.nodes.clone();
        }
        let nodes = View::of(&self.records.clone().into()).others(config.node);
        if let Some(book) = &config.peers.addresses {
            let name = |node: &PeerNode| Some((node.id, self.records.name_of(node.id)?.to_owned()));
            book.set_names(nodes.iter().filter_map(name).collect());
        }
        nodes
    }
}

/// The mark that a journal with an old one must get before its replicas start, if any. `records` are those of its core.
pub(super) fn pending_mark(config: &CoreConfig, records: &Cluster) -> Option<u8> {
    // A core gets raised records only after its journals are marked.
    let are_raised = records.config().is_some() && !has_old_format(records);
    Some(config.node_limits.least_format).filter(|format| *format >= OLDEST_RUNNING && !are_raised)
}

/// The format to start with, given the peers' answers.
fn choose(answers: &[(u64, Formats)]) -> Result<u8, Refusal> {
    if let Some(&(node, _)) = answers.iter().find(|(_, formats)| is_in_the_way(*formats)) {
        return Err(Refusal::OldPeer { node });
    }
    // If the cluster uses format 11, this node has only missed the switch to it. The others may still run 0.8.0.
    let newest = answers.iter().map(|(_, formats)| formats.in_use).max();
    Ok(newest
        .filter(|format| *format == OLDEST_RUNNING)
        .unwrap_or(RAISED_FORMAT))
}

/// Whether a peer runs with an old format, and would refuse a raised node. An empty node of this release announces an old format too.
const fn is_in_the_way(formats: Formats) -> bool {
    formats.in_use < OLDEST_RUNNING && formats.supported < RAISED_FORMAT
}

/// Asks `nodes` for their formats, until all have answered, one is in the way, or [`TIMEOUT`] has passed.
///
/// It greets them as every release does. It announces nothing, accepts no connection and serves no request.
async fn ask(env: &Env, config: &CoreConfig, nodes: &[PeerNode]) -> Vec<(u64, Formats)> {
    let mut socket = Socket::for_dialling(env, config);
    let mut stats = NodeStats::default();
    let peers = Peers::new(env, config);
    peers.set_nodes(nodes);
    let deadline = env.now() + TIMEOUT;
    let call = |node| {
        let to = PeerId { node, core: 0 };
        peers.call(to, CONTROLLER, Kind::Agreement.code(), Bytes::new(), deadline)
    };
    let mut calls: Vec<(u64, Call)> = nodes.iter().map(|node| (node.id, call(node.id))).collect();
    let mut answers = Vec::new();
    while !calls.is_empty() && env.now() < deadline && choose(&answers).is_ok() {
        env.park(Some(env.now() + POLL_INTERVAL)).await;
        turn(env, &mut socket, &peers, &mut stats);
        calls.retain_mut(|(node, pending)| {
            let formats = match pending.now_or_never() {
                None => return true,
                Some(Ok(reply)) => Formats::of_reply(&reply),
                Some(Err(PeerError::Refused(peer::Refusal::Unanswered))) => Formats::UNANNOUNCED,
                Some(Err(_)) => {
                    *pending = call(*node);
                    return true;
                }
            };
            answers.push((*node, formats));
            false
        });
    }
    peers.shut_down(env.now(), &mut socket.driver);
    socket.transmit(env, &peers, env.now(), &mut stats);
    answers
}

/// Receives and sends the datagrams of the peers' connections.
fn turn(env: &Env, socket: &mut Socket, peers: &Peers, stats: &mut NodeStats) {
    socket.fetch(env, stats);
    let now = env.now();
    let now_ms = env.unix_ms();
    socket.driver.set_unix_ms(now_ms);
    socket.receive(env, now, stats);
    socket.driver.handle_timeout(now);
    while let Some((key, event)) = socket.driver.poll_event() {
        peers.event(now, &mut socket.driver, key, &event);
    }
    peers.receive(now, now_ms, &mut socket.driver);
    peers.flush(now, now_ms, &mut socket.driver, |_| {});
    socket.transmit(env, peers, now, stats);
}

#[cfg(test)]
mod tests {
    use generation_placement::cluster::records::{Config, RecordKey, key_of};
    use generation_raft::testing::{Bench, MemoryDisk};

    use super::*;

    /// The choice if nodes 1, 2 and so on support and use these formats.
    fn chosen(peers: &[(u8, u8)]) -> Result<u8, Refusal> {
        let formats = peers.iter().map(|&(supported, in_use)| Formats { supported, in_use });
        choose(&(1..).zip(formats).collect::<Vec<_>>())
    }

    #[test]
    fn a_node_is_raised_unless_a_peer_uses_an_old_format_or_format_11() {
        assert_eq!(chosen(&[]), Ok(12));
        assert_eq!(chosen(&[(12, 12), (12, 1)]), Ok(12));
        assert_eq!(chosen(&[(11, 11), (12, 11)]), Ok(11));
        assert_eq!(chosen(&[(12, 11), (12, 12)]), Ok(12));
        for old in [(1, 1), (10, 9), (10, 10), (11, 1), (11, 10)] {
            assert_eq!(chosen(&[(12, 12), old]), Err(Refusal::OldPeer { node: 2 }), "{old:?}");
        }
    }

    #[test]
    fn the_records_give_the_format_where_no_journal_does() {
        let bench = Bench::new();
        let cores = [MemoryDisk::default().handle(), MemoryDisk::default().handle()];
        assert!(bench.run(Stored::read(&cores, None)).is_none());
        // The second core's copy is older.
        for (format, current) in [(1, None), (10, None), (11, Some(11)), (12, Some(12))] {
            let config = Config {
                format,
                ..Config::new("test", 1, 1, 1)
            };
            let mut records = Cluster::new();
            let value = config.encode().unwrap();
            records
                .apply(&key_of(RecordKey::Config), &value, format.into())
                .unwrap();
            bench
                .run(persisted::save(&cores[usize::from(format == 1)], &records))
                .unwrap();
            let stored = bench.run(Stored::read(&cores, None)).unwrap();
            assert_eq!((stored.format, stored.current_format()), (format, current));
            assert_eq!(stored.check(Some(11)).is_ok(), current.is_some());
            assert_eq!((stored.check(Some(12)), stored.check(None)), (Ok(()), Ok(())));
        }
    }
}
