//! What a core does with the changes of keys: those that its replicas report become invalidations and keyspace events, and those that its
//! own clients make are labelled with the events of their commands.

use std::time::{Duration, Instant};

use generation_proto::format::Feature;
use generation_proto::keyspace::databases_in;
use generation_proto::procedure::ProcedureReply;
use generation_proto::submission::Submission;
use generation_proto::txn::TxnReply;
use generation_proto::watch::Notice;
use generation_proto::{Opcode, Operation, Reply, Status};

use super::Gateway;
use super::coverage::Coverage;
use super::messages::tracking::{Cause, Mode, Seen};
use super::requests::calls::{Call, Owner};
use super::shared::{Feed, Host};
use crate::notifications::{ChangeNote, KeyspaceEvents, Label};
use crate::procedure::events;

/// How often a connection is told to drop everything while the changes of its prefixes are not followed.
const BLIND_INTERVAL: Duration = Duration::from_secs(1);

/// How long an invalidation by prefix waits for those of its command's other shards.
const JOIN_WAIT: Duration = Duration::from_millis(10);

/// The databases whose changes are not all followed, a bit for each.
#[derive(Debug, Default)]
pub(super) struct Blindness {
    /// For the standalone port, and for the Redis Cluster port.
    databases: [u16; 2],
    flushed_at: Option<Instant>,
}

impl Gateway {
    /// Takes a change or a mark of a database that is [followed](Host::feed).
    pub fn notify(&mut self, database: u8, notice: &Notice<'_>) {
        let shared = &mut self.shared;
        if shared.notified_databases() >> database & 1 == 1 {
            let awaits = if shared.supports(Feature::KeyspaceEvents) {
                shared.events.current.awaited()
            } else {
                KeyspaceEvents::default()
            };
            self.sequencer.add_notice(database, notice, awaits, shared.now);
        }
        if !notice.kind.is_change() {
            shared.tracking.follow((database, notice.shard), true);
        } else if !shared.tracking.is_empty() {
            let cause = Cause {
                stamp: (notice.shard, notice.version),
                visible_from: ChangeNote::of(notice).visible_from(notice.version),
            };
            let joins_until = (shared.shards_of(database).len() > 1).then(|| shared.now + JOIN_WAIT);
            shared.tracking.changed((database, notice.key), cause, joins_until);
            self.wake_trackers();
        }
    }

    /// Tells the clients that may have missed a change of a database in a shard.
    pub fn changes_missed(&mut self, database: u8, shard: u16) {
        let is_own = self.shared.announces(database, shard);
        if self.shared.events.current.is_on() {
            self.close_subscribers(|reach| {
                reach.notifications >> database & 1 == 1 && (is_own || !reach.is_per_master)
            });
        }
        self.sequencer.unfollow((database, shard));
        self.shared.tracking.follow((database, shard), false);
        self.shared.tracking.flush_where(1 << database, |_, _| true);
        self.wake_trackers();
    }

    /// Tells the clients that a node has failed. Subscribers stay if it has promised silence.
    pub fn node_lost(&mut self, node: u64) {
        if self.shared.promises.is_silent(node) {
            self.flush_remote_targets();
        } else {
            self.messages_missed();
        }
        self.shared.tracking.flush_where(u16::MAX, |_, _| true);
        self.wake_trackers();
    }

    /// Takes the cluster's flags for keyspace notifications, if it has some, and follows the changes that clients need. To be called before
    /// each [tick](Self::tick).
    pub fn follow_changes(&mut self, of_cluster: Option<KeyspaceEvents>, host: &mut dyn Host) {
        let shared = &mut self.shared;
        let (of_node, was_labelling) = (shared.config.board.keyspace_events(), shared.is_labelling());
        shared
            .events
            .set(of_cluster.or(of_node).unwrap_or(shared.config.keyspace_events));
        if was_labelling && !shared.is_labelling() {
            // Its promise no longer holds writes back, and the events may be on again before its holders notice.
            shared.gate.silence.want_to_publish(shared.now);
        }
        shared.registry.review();
        let (notified, now) = (shared.notified_databases(), shared.now);
        let (mut blind, mut is_starting) = ([0; 2], false);
        for database in databases_in(notified | shared.tracking.databases()) {
            let coverage = Coverage::of(database, &self.shared, host);
            let feeds = [false, true].map(|is_cluster| coverage.for_port(is_cluster));
            for (blind, feed) in blind.iter_mut().zip(feeds) {
                *blind |= u16::from(feed != Feed::Ready) << database;
            }
            is_starting |= feeds.contains(&Feed::Starting);
            if notified >> database & 1 == 1 && feeds.contains(&Feed::Unavailable) {
                self.close_subscribers(|reach| {
                    reach.required >> database & 1 == 1 && feeds[usize::from(reach.is_per_master)] == Feed::Unavailable
                });
            }
        }
        if !is_starting {
            self.shared.events.followed = self.shared.events.current;
        }
        self.flush_blind(blind);
        self.sequencer.tick(now);
    }

    /// Bounds how long a connection that tracks prefixes can keep a key whose change it has missed.
    fn flush_blind(&mut self, blind: [u16; 2]) {
        let (state, now) = (&mut self.blindness, self.shared.now);
        let before = std::mem::replace(&mut state.databases, blind);
        let is_due = state.flushed_at.is_none_or(|at| at + BLIND_INTERVAL <= now);
        if before == blind && (blind == [0; 2] || !is_due) {
            return;
        }
        state.flushed_at = Some(now);
        for is_cluster in [false, true] {
            let databases = before[usize::from(is_cluster)] | blind[usize::from(is_cluster)];
            let is_meant = |id, mode| mode == Mode::Broadcast && self.connections[id].client.is_cluster() == is_cluster;
            self.shared.tracking.flush_where(databases, is_meant);
        }
        self.wake_trackers();
    }

    /// Takes the labels that a core has broadcast.
    pub(super) fn take_labels(&mut self, labels: &[u8]) {
        let databases = self.shared.notified_databases();
        for label in Label::decode_all(labels).take_while(|_| databases != 0) {
            let incomplete = label.incomplete_databases();
            if incomplete != 0 {
                self.close_subscribers(|reach| reach.notifications & incomplete != 0);
            }
            self.sequencer.add_label(&label, databases, self.shared.now);
        }
    }

    /// Notes which changes the reply to a tracking connection has seen, and which keys its scripts have read.
    fn observe_reads(&mut self, call: &Call, reply: &Reply<'_>) {
        let (tracking, meta) = (&mut self.shared.tracking, &reply.meta);
        let entries = match call.owner {
            Owner::Entry(seq) | Owner::Part(seq) => seq..=seq,
            Owner::Chain(first, _) => first..=u64::MAX,
            Owner::Round(_) | Owner::Task(_) | Owner::Libraries | Owner::Nobody => return,
        };
        // The reads of a legacy round have no reply of their own, so those of other commands say nothing about them.
        let index = if self.shared.context.supports(Feature::Procedures) {
            meta.index
        } else {
            0
        };
        let seen = Seen::of(index, call.request.is_write());
        tracking.replied(call.connection, &entries, meta.shard, seen);
        if reply.opcode == Opcode::Job.code()
            && tracking.wants_reads(call.connection, *entries.start())
            && let Ok(ProcedureReply {
                results: Some(results), ..
            }) = ProcedureReply::decode(reply.body)
        {
            for (database, key) in events::reads_of(results) {
                tracking.track_reported((call.connection, &entries), (database, meta.shard), key);
            }
        }
    }

    /// Notes what an executed request has read and written.
    #[cold]
    pub(super) fn observe(&mut self, call: &Call, reply: &Reply<'_>) {
        self.observe_reads(call, reply);
        let (shared, meta) = (&mut self.shared, &reply.meta);
        if !call.request.is_write() || meta.status() != Some(Status::Ok) {
            return;
        }
        shared.tracking.written(call.connection, (meta.shard, meta.version));
        let (limits, wanted) = (shared.context.limits, shared.events.labelled);
        let request = shared.is_labelling().then(|| call.request.decode(&limits).ok());
        let Some(request) = request.flatten() else { return };
        let mut records = Vec::new();
        let mut log = events::Log::new(&mut records, wanted, shared.context.unix_ms);
        // Only the highest version of a request is known, and that all are of one log entry.
        let (database, mut first) = (request.options.database, meta.version & !u64::from(u16::MAX));
        match request.operation {
            Operation::Job(procedure) => {
                let results = ProcedureReply::decode(reply.body)
                    .ok()
                    .map(|procedure| (procedure.applied, procedure.results));
                if let Some((applied, Some(results))) = results {
                    log.add_procedure(procedure.program, results, applied.into(), &limits);
                }
            }
            Operation::Txn(txn) => {
                if let Ok(results) = TxnReply::decode(reply.body) {
                    log.add_transaction(database, txn, &results);
                }
            }
            _ => {
                first = meta.version;
                if let Submission::Plain(plain) = &call.request {
                    log.add_step(database, &plain.step());
                }
            }
        }
        if !records.is_empty() {
            // Under a promise of silence, the events were switched on while this write was under way.
            shared.gate.silence.want_to_publish(shared.now);
            shared.outbox.label(&Label {
                shard: meta.shard,
                first,
                last: meta.version,
                records: &records,
            });
        }
    }
}
