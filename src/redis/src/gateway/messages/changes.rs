//! What a core does with the changes of keys: those that its replicas report become invalidations and keyspace events, and those that its
//! own clients make are labelled with the events of their commands.

use std::time::{Duration, Instant};

use generation_commands::procedure::events;
use generation_proto::procedure::ProcedureReply;
use generation_proto::submission::Submission;
use generation_proto::txn::TxnReply;
use generation_proto::watch::{Notice, Place};
use generation_proto::{Opcode, Operation, Reply, Status};

use super::Messages;
use super::tracking::{Cause, Mode, Seen};
use crate::notifications::{ChangeNote, KeyspaceEvents, Label};
use crate::plan::Context;
use crate::scheduler::{Call, Carrier, ConnectionId, Owner};

/// How often a connection is told to drop everything while the changes of its prefixes are not followed.
const BLIND_INTERVAL: Duration = Duration::from_secs(1);

/// How long an invalidation by prefix waits for those of its command's other shards.
const JOIN_WAIT: Duration = Duration::from_millis(10);

/// The databases whose changes are not all followed, a bit for each.
#[derive(Debug, Default)]
pub(super) struct UnfollowedDatabases {
    /// For the standalone port, and for the Redis Cluster port.
    databases: [u16; 2],
    flushed_at: Option<Instant>,
}

impl Messages {
    /// Takes a change or a mark of a database.
    pub(crate) fn notify(&mut self, database: u8, notice: &Notice<'_>, is_sharded: bool, now: Instant) {
        if self.notified_databases() >> database & 1 == 1 {
            let awaits = self.events.current.awaited();
            self.sequencer.add_notice(database, notice, awaits, now);
        }
        if !notice.kind.is_change() {
            self.tracking.follow((database, notice.shard), true);
        } else if !self.tracking.is_empty() {
            let cause = Cause {
                stamp: (notice.shard, notice.version),
                visible_from: ChangeNote::of(notice).visible_from(notice.version),
            };
            let joins_until = is_sharded.then(|| now + JOIN_WAIT);
            self.tracking.changed((database, notice.key), cause, joins_until);
        }
    }

    /// Notes that changes of a database in a shard may have been missed.
    pub(crate) fn unfollow(&mut self, database: u8, shard: u16) {
        self.sequencer.unfollow((database, shard));
        self.tracking.follow((database, shard), false);
        self.tracking.flush_where(1 << database, |_, _| true);
    }

    /// Whether the events of a database's changes up to this place are due or delivered.
    pub(crate) fn has_announced(&self, database: u8, place: Place) -> bool {
        let first = self.sequencer.first_waiting((database, place.shard));
        first.is_none_or(|version| version > place.after)
    }

    /// Takes the flags of keyspace events.
    pub(crate) fn set_events(&mut self, flags: KeyspaceEvents, now: Instant) {
        let was_labelling = self.is_labelling();
        self.events.set(flags);
        if was_labelling && !self.is_labelling() {
            // Its promise no longer holds writes back, and the events may be on again before its holders notice.
            self.gate.silence.want_to_publish(now);
        }
        self.registry.review();
    }

    /// Releases the events that have waited for too long. `is_starting`: some changes are not followed yet.
    pub(crate) fn tick_events(&mut self, is_starting: bool, now: Instant) {
        if !is_starting {
            self.events.followed = self.events.current;
        }
        self.sequencer.tick(now);
    }

    /// Bounds how long a connection that tracks prefixes can keep a key whose change it has missed.
    pub(crate) fn flush_blind(
        &mut self,
        blind: [u16; 2],
        now: Instant,
        uses_cluster_port: impl Fn(ConnectionId) -> bool,
    ) {
        let state = &mut self.unfollowed;
        let before = std::mem::replace(&mut state.databases, blind);
        let is_due = state.flushed_at.is_none_or(|at| at + BLIND_INTERVAL <= now);
        if before == blind && (blind == [0; 2] || !is_due) {
            return;
        }
        state.flushed_at = Some(now);
        for is_cluster in [false, true] {
            let databases = before[usize::from(is_cluster)] | blind[usize::from(is_cluster)];
            let is_meant = |id, mode| mode == Mode::Broadcast && uses_cluster_port(id) == is_cluster;
            self.tracking.flush_where(databases, is_meant);
        }
    }

    /// Takes the labels that a core has broadcast. Returns the databases for which they are incomplete, a bit for each.
    pub(crate) fn take_labels(&mut self, labels: &[u8], now: Instant) -> u16 {
        let databases = self.notified_databases();
        let mut incomplete = 0;
        for label in Label::decode_all(labels).take_while(|_| databases != 0) {
            incomplete |= label.incomplete_databases();
            self.sequencer.add_label(&label, databases, now);
        }
        incomplete
    }

    /// Notes which changes the reply to a tracking connection has seen, and which keys its scripts have read.
    fn observe_reads(&mut self, id: ConnectionId, call: &Call, reply: &Reply<'_>) {
        let meta = &reply.meta;
        let entries = match call.owner {
            Owner::Entry(seq) | Owner::Part(seq) => seq..=seq,
            Owner::Units(first, _) => first..=u64::MAX,
            Owner::Request(_) | Owner::Task(_) | Owner::Libraries | Owner::Nobody => return,
        };
        let tracking = &mut self.tracking;
        let seen = Seen::of(meta.index, call.request.is_write());
        tracking.replied(id, &entries, meta.shard, seen);
        if reply.opcode == Opcode::Job.code()
            && tracking.wants_reads(id, *entries.start())
            && let Ok(ProcedureReply {
                results: Some(results), ..
            }) = ProcedureReply::decode(reply.body)
        {
            for (database, key) in events::reads_of(results) {
                tracking.track_reported((id, &entries), (database, meta.shard), key);
            }
        }
    }

    /// Notes what an executed request has read and written.
    #[cold]
    pub(crate) fn observe(&mut self, call: &Call, reply: &Reply<'_>, cx: &Context, now: Instant) {
        // A connection that tracks keys has no part in a batch.
        let connection = match call.carrier {
            Carrier::Redis(id) if !call.is_batch => Some(id),
            _ => None,
        };
        if let Some(id) = connection {
            self.observe_reads(id, call, reply);
        }
        let meta = &reply.meta;
        if !call.request.is_write() || meta.status() != Some(Status::Ok) {
            return;
        }
        if let Some(id) = connection {
            self.tracking.written(id, (meta.shard, meta.version));
        }
        let limits = cx.limits;
        let wanted = self.events.labelled;
        let request = self.is_labelling().then(|| call.request.decode(&limits).ok());
        let Some(request) = request.flatten() else { return };
        let mut records = Vec::new();
        let mut log = events::Log::new(&mut records, wanted, cx.unix_ms);
        // Only the highest version of a request is known, and that all are of one log entry.
        let database = request.options.database;
        let mut first = meta.version & !u64::from(u16::MAX);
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
            self.gate.silence.want_to_publish(now);
            self.outbox.label(&Label {
                shard: meta.shard,
                first,
                last: meta.version,
                records: &records,
            });
        }
    }
}
