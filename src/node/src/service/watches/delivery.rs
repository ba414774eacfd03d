//! Encodes the notices of one shard's changes for one watcher, within the room of a reply and a budget of examined changes.

use bytes::BytesMut;
use generation_commands::notifications::ChangeNote;
use generation_engine::{ChangeKind, Prior, Text, Version};
use generation_mutants::mutants::{Mutant, active};
use generation_proto::limits::{FRAME_OVERHEAD, MIN_FRAME_LIMIT};
use generation_proto::watch::{Notice, NoticeKind};
use generation_raft::history::{History, Remembered, end_of};

use super::followers::{Follower, Progress};
use super::watcher::Watcher;
use crate::service::replies::LONG;
use crate::shard::local::Reached;

/// Bytes of notices after which a reply is sent.
pub(super) const REPLY_BYTES: usize = 64 << 10;

/// Bytes of notices after which even a transaction continues in the next reply: every client reads a frame of this length.
const TXN_REPLY_BYTES: usize = MIN_FRAME_LIMIT;

/// Delivers one shard's changes to one watcher.
pub(super) struct Delivery<'t> {
    pub(super) watcher: &'t Watcher,
    pub(super) follower: &'t mut Follower,
    pub(super) shard: u16,
    /// See [`Reached::end_slot`]. It goes into the marks that reach the applied index.
    pub(super) end_slot: u16,
    pub(super) body: &'t mut BytesMut,
    pub(super) scan_left: &'t mut usize,
    /// `None` if a long notice may be sent. Otherwise it is set when one is next.
    pub(super) is_held: Option<&'t mut bool>,
    pub(super) notices: &'t mut u64,
    pub(super) compacted: &'t mut u64,
}

const fn notice_kind(change: ChangeKind) -> NoticeKind {
    match change {
        ChangeKind::Put => NoticeKind::Put,
        // To a watcher a collection is absent.
        ChangeKind::Delete | ChangeKind::Create | ChangeKind::Edit => NoticeKind::Delete,
        ChangeKind::Evict => NoticeKind::Evict,
        ChangeKind::Expire => NoticeKind::Expire,
        ChangeKind::Flush => NoticeKind::Compacted,
    }
}

impl Delivery<'_> {
    /// Appends the pending notices. Returns `false` if it ran out of room or scan budget.
    pub(super) fn append(&mut self, history: &mut History, reached: Reached) -> bool {
        let index = history.final_in(self.watcher.database).unwrap_or(reached.index);
        let end = end_of(index);
        if std::mem::replace(&mut self.follower.epoch, reached.epoch) != reached.epoch {
            // No version of the other epoch is known here.
            self.follower.sent = self.follower.sent.map(|_| 0);
        }
        if reached.born > 0 {
            // What is older is in the parent's history.
            self.follower.sent = self.follower.sent.map(|sent| sent.max(end_of(reached.born)));
        }
        self.end_slot = reached.end_slot;
        let Some(sent) = self.follower.sent else {
            self.mark(NoticeKind::Mark, end);
            return true;
        };
        if sent > end {
            // This replica is behind the one that was watched before.
            self.follower.progress = Progress::Waiting;
            return true;
        }
        if history.after(sent).is_none() && history.ask_for(sent) {
            // The shard is ready when the backfill has ended.
            self.follower.progress = Progress::Waiting;
            return true;
        }
        let Some(mut changes) = history.between(sent, index) else {
            *self.compacted += 1;
            self.mark(NoticeKind::Compacted, end);
            return true;
        };
        let mut has_sent = false;
        let scan_cost = self.watcher.scan_cost();
        // A change of the current transaction is in this reply.
        let mut is_within = false;
        while let Some(change) = changes.next() {
            if *self.scan_left == 0 && !is_within {
                self.follower.is_due |= has_sent;
                return false;
            }
            *self.scan_left = self.scan_left.saturating_sub(scan_cost);
            if change.has_lost_value()
                && change.kind == ChangeKind::Put
                && self.watcher.values
                && self.watcher.wants(change)
            {
                // The next values are probably gone too, and one gap costs the watcher less than many.
                *self.compacted += 1;
                self.mark(NoticeKind::Compacted, end);
                return true;
            }
            let is_unreported = change.kind == ChangeKind::Flush || (change.is_long && self.watcher.values);
            if is_unreported && self.watcher.wants(change) {
                // No notice holds its keys or its value, so the watcher has to read again.
                self.mark(NoticeKind::Compacted, change.version);
                has_sent = true;
            } else if self.watcher.wants(change) {
                let mut len = self.watcher.notice_len(change);
                if change.continues && !is_within {
                    len += self.watcher.txn_len(changes.clone());
                }
                let limit = if is_within { TXN_REPLY_BYTES } else { REPLY_BYTES };
                // The largest entry fits a frame alone.
                if !self.body.is_empty() && self.body.len() + len + FRAME_OVERHEAD / 2 > limit {
                    return false;
                }
                if len >= LONG
                    && !is_within
                    && let Some(is_held) = &mut self.is_held
                {
                    **is_held = true;
                    // A watch that has just resumed would otherwise hear nothing until its turn, and give up.
                    if !has_sent && std::mem::take(&mut self.follower.is_due) {
                        self.notice(NoticeKind::Mark, sent, 0);
                    }
                    return false;
                }
                *self.notices += 1;
                let note = self.watcher.has_edits.then(|| note_of(change).to_bytes());
                let value = note
                    .as_ref()
                    .map_or_else(|| self.watcher.value(change), |note| Text::Flat(note));
                Notice {
                    kind: notice_kind(change.kind),
                    shard: self.shard,
                    epoch: reached.epoch,
                    version: change.version,
                    expires_at_ms: match change.kind {
                        ChangeKind::Put => reached.time.to_wall(change.expires_at_ms),
                        ChangeKind::Create | ChangeKind::Edit => Notice::BECAME_COLLECTION,
                        _ => 0,
                    },
                    key: change.key(),
                    value: &value.to_cow(),
                }
                .encode(self.body);
                (has_sent, is_within) = (true, true);
            }
            is_within &= change.continues;
            self.follower.sent = Some(change.version);
        }
        if has_sent || self.follower.is_due {
            self.mark(NoticeKind::Mark, end);
        }
        self.follower.sent = Some(end);
        true
    }

    /// Appends a mark of how far the changes were examined, if the watcher does not know that. It then resumes no further back.
    pub(super) fn mark_position(&mut self) {
        let Follower { sent, marked, .. } = *self.follower;
        if let Some(sent) = sent.filter(|sent| marked != 0 && marked < *sent) {
            self.notice(NoticeKind::Mark, sent, 0);
        }
    }

    /// Appends a notice that the watcher has reached `version`.
    fn mark(&mut self, kind: NoticeKind, version: u64) {
        self.notice(kind, version, self.end_slot);
        self.follower.sent = Some(version);
        self.follower.marked = version;
        self.follower.is_due = false;
    }

    pub(super) fn notice(&mut self, kind: NoticeKind, version: u64, end_slot: u16) {
        *self.notices += 1;
        Notice {
            kind,
            shard: self.shard,
            epoch: self.follower.epoch,
            version,
            expires_at_ms: end_slot.into(),
            key: &[],
            value: &[],
        }
        .encode(self.body);
    }
}

fn note_of(change: &Remembered) -> ChangeNote {
    let index = if active(Mutant::UnitEndUnnamed) {
        Version::from(change.version).index()
    } else {
        change.index
    };
    ChangeNote {
        index: index + u64::from(active(Mutant::ChangePostdated)),
        was_absent: matches!(change.prior, Prior::Absent | Prior::Expired),
        had_expired: change.prior == Prior::Expired,
        has_lost_fields: change.prior == Prior::ExpiredFields,
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use bytes::Bytes;
    use generation_engine::Change;
    use generation_env::types::memory::Charge;
    use generation_env::types::time::ShardTime;
    use generation_raft::history::Histories;

    use super::super::watcher::{Sink, Wanted};
    use super::*;

    #[test]
    fn a_resumed_watch_examines_history_in_bounded_steps() {
        let histories = Histories::new(1 << 20, || ());
        let mut history = History::new(0, 0, &histories);
        for index in 1..=1_000 {
            history.hold(
                index,
                &Change {
                    kind: ChangeKind::Put,
                    database: 0,
                    key: if index == 150 { b"wanted" } else { b"other" },
                    value: Text::EMPTY,
                    version: Version::new(index, 0),
                    expires_at_ms: 0,
                    continues: false,
                    prior: Prior::Present,
                },
            );
            history.show(index);
        }
        let watcher = Watcher {
            sink: Sink::Core { core: 1, number: 1 },
            credit_bytes: None,
            database: 0,
            wanted: Wanted::Prefix(Bytes::from_static(b"want")),
            is_routed: false,
            values: false,
            has_edits: false,
            account: Rc::default(),
            cost: Charge::default(),
            in_transit: None,
            shards: [0].into(),
            behind: vec![0],
            is_ready: false,
            is_waiting: false,
            relayed: Vec::new(),
            helpers: Vec::new(),
        };
        let mut follower = Follower {
            sent: Some(end_of(0)),
            epoch: 1,
            marked: 0,
            progress: Progress::Behind,
            start: Bytes::new(),
            has_paced_marks: false,
            is_due: false,
        };
        let mut body = BytesMut::new();
        for step in 1..=10 {
            let mut delivery = Delivery {
                watcher: &watcher,
                follower: &mut follower,
                shard: 0,
                end_slot: 0,
                body: &mut body,
                scan_left: &mut 100,
                is_held: None,
                notices: &mut 0,
                compacted: &mut 0,
            };
            let is_done = delivery.append(
                &mut history,
                Reached {
                    epoch: 1,
                    index: 1_000,
                    time: ShardTime::default(),
                    born: 0,
                    end_slot: 0,
                },
            );
            assert_eq!((is_done, follower.sent.unwrap() >> 16), (step == 10, step * 100));
        }
        let sent = Notice::decode_all(&body).map(|notice| notice.map(|notice| (notice.kind, notice.version >> 16)));
        let sent: Vec<_> = sent.map(Result::unwrap).collect();
        assert_eq!(sent, [(NoticeKind::Put, 150), (NoticeKind::Mark, 1_000)]);
    }

    #[test]
    fn a_reply_ends_between_transactions() {
        let histories = Histories::new(8 << 20, || ());
        let mut history = History::new(0, 0, &histories);
        // Transactions of three changes, some longer than a reply usually is.
        for (index, len) in (1..).zip([10, 10, 30_000, 9_000, 9_000, 9_000, 30_000]) {
            for position in 0..3 {
                history.hold(
                    index,
                    &Change {
                        kind: ChangeKind::Put,
                        database: 0,
                        key: b"k",
                        value: vec![0; len].as_slice().into(),
                        version: Version::new(index, position),
                        expires_at_ms: 0,
                        continues: position < 2,
                        prior: Prior::Present,
                    },
                );
            }
            history.show(index);
        }
        let watcher = Watcher {
            sink: Sink::Core { core: 1, number: 1 },
            credit_bytes: None,
            database: 0,
            wanted: Wanted::Prefix(Bytes::new()),
            is_routed: false,
            values: true,
            has_edits: false,
            account: Rc::default(),
            cost: Charge::default(),
            in_transit: None,
            shards: [0].into(),
            behind: vec![0],
            is_ready: false,
            is_waiting: false,
            relayed: Vec::new(),
            helpers: Vec::new(),
        };
        for scan in [1, 4, 1_000] {
            let mut follower = Follower {
                sent: Some(end_of(0)),
                epoch: 1,
                marked: 0,
                progress: Progress::Behind,
                start: Bytes::new(),
                has_paced_marks: false,
                is_due: false,
            };
            let mut is_done = false;
            let mut total = 0;
            while !is_done {
                let mut body = BytesMut::new();
                let mut scan_left = scan;
                let mut delivery = Delivery {
                    watcher: &watcher,
                    follower: &mut follower,
                    shard: 0,
                    end_slot: 0,
                    body: &mut body,
                    scan_left: &mut scan_left,
                    is_held: None,
                    notices: &mut 0,
                    compacted: &mut 0,
                };
                is_done = delivery.append(
                    &mut history,
                    Reached {
                        epoch: 1,
                        index: 7,
                        time: ShardTime::default(),
                        born: 0,
                        end_slot: 0,
                    },
                );
                let puts = Notice::decode_all(&body)
                    .filter(|notice| notice.unwrap().kind == NoticeKind::Put)
                    .count();
                assert_eq!(puts % 3, 0, "half a transaction with a scan budget of {scan}");
                total += puts;
            }
            assert_eq!(total, 21);
        }
    }
}
