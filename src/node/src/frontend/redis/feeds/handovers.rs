//! Keeps the changes of a database without a gap when a shard leaves this node's replica, or is split.
//!
//! A *feed* is the changes of one database in one shard. Its [`Progress`] is valid at every replica, so it can be *handed over* between
//! this node's replica and those of others. A shard that was split off, a *child*, is followed from its first change on, once its parent
//! has delivered all changes of the child's keys.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Instant;

use generation_proto::map::SlotRange;
use generation_proto::watch::{Notice, NoticeKind, Place};
use generation_redis::{Feed, Gateway};

use super::{Key, TIMEOUT};
use crate::service::Service;

/// The position in a child that precedes its first change.
const BIRTH: u64 = 1;

/// How far a feed has come.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// The version is 0 until the first notice.
    pub(super) place: Place,
    /// The last slot that can hold keys of the database, among those that the shard had at that place.
    pub(super) last_slot: u16,
    /// The database is unsharded, so that is its only slot.
    is_unsharded: bool,
    /// Since when this node's replica has not served it, although the map shows one.
    pub(super) refused_since: Option<Instant>,
}

impl Progress {
    /// That of a feed which starts at the present. `home`: the slot of its database, if that is unsharded.
    pub(super) fn new(range: SlotRange, home: Option<u16>) -> Self {
        Self {
            place: Place {
                shard: range.shard,
                epoch: 0,
                after: 0,
            },
            last_slot: home.unwrap_or(range.last),
            is_unsharded: home.is_some(),
            refused_since: None,
        }
    }

    pub(super) const fn is_ready(&self) -> bool {
        self.place.after != 0
    }

    pub(super) const fn state(&self) -> Feed {
        if self.is_ready() { Feed::Ready } else { Feed::Starting }
    }

    /// Ends the feed, and tells the gateway if that has relied on it.
    pub(super) fn lose(&self, database: u8, gateway: &mut Gateway) {
        if self.is_ready() {
            gateway.changes_missed(database, self.place.shard);
        }
    }
}

/// A feed that waits for its next source.
#[derive(Debug, Clone, Copy)]
pub(super) struct Handover {
    pub(super) progress: Progress,
    /// This node's replica has just ended it.
    pub(super) is_refused: bool,
}

/// The slots that a feed has given to children which are not followed yet.
#[derive(Debug)]
struct Split {
    database: u8,
    /// The parent's, with its last change of those slots.
    parent: Progress,
    slots: RangeInclusive<u16>,
    /// Set by the first tick.
    deadline: Option<Instant>,
}

impl Split {
    /// The feeds of the parent's own children. Theirs follow from their marks. `None`: `ranges` are from before the split.
    fn children(&self, ranges: &[SlotRange]) -> Option<Vec<Progress>> {
        let first = ranges.iter().position(|range| range.first == *self.slots.start())?;
        let mut children: Vec<Progress> = Vec::new();
        for range in ranges[first..]
            .iter()
            .take_while(|range| self.slots.contains(&range.first))
        {
            if let Some(previous) = children.last_mut() {
                // A shard's descendants follow it, and have higher numbers.
                if range.shard > previous.place.shard {
                    continue;
                }
                previous.last_slot = range.first - 1;
            }
            children.push(Progress {
                place: Place {
                    shard: range.shard,
                    epoch: 0,
                    after: BIRTH,
                },
                last_slot: *self.slots.end(),
                is_unsharded: self.parent.is_unsharded,
                refused_since: None,
            });
        }
        children.retain(|child| !child.is_unsharded || child.last_slot == *self.slots.end());
        Some(children)
    }
}

/// The feeds that have no source until the next tick, and the splits whose children have no feeds. Each shard adds at most one of each.
#[derive(Debug, Default)]
pub(super) struct Handovers {
    feeds: BTreeMap<Key, Handover>,
    splits: Vec<Split>,
}

impl Handovers {
    pub(super) fn add(&mut self, database: u8, handover: Handover) {
        self.feeds.insert((database, handover.progress.place.shard), handover);
    }

    /// That of a feed without a source. One whose unsharded database has gone to a child counts until the child has a feed.
    pub(super) fn progress(&self, key: Key) -> Option<&Progress> {
        let is_ended = |split: &&Split| split.parent.is_unsharded && (split.database, split.parent.place.shard) == key;
        let waiting = self.feeds.get(&key).map(|handover| &handover.progress);
        waiting.or_else(|| Some(&self.splits.iter().find(is_ended)?.parent))
    }

    /// Whether a slot has gone to a child that has no feed yet.
    pub(super) fn has_split_off(&self, database: u8, slot: u16) -> bool {
        let mut splits = self.splits.iter();
        splits.any(|split| split.database == database && split.slots.contains(&slot))
    }

    /// Gives the gateway a change or a mark of a feed, and notes a split that it shows. Returns whether the feed goes on.
    pub(super) fn pass_on(
        &mut self,
        database: u8,
        progress: &mut Progress,
        notice: &Notice<'_>,
        gateway: &mut Gateway,
    ) -> bool {
        // A mark names the end of the slots of a shard that was split.
        let has_shrunk =
            !notice.kind.is_change() && (1..=u64::from(progress.last_slot)).contains(&notice.expires_at_ms);
        if has_shrunk && !progress.is_ready() {
            // It starts again when this node has learnt of the split.
            return false;
        }
        if notice.kind == NoticeKind::Compacted {
            progress.lose(database, gateway);
        }
        (progress.place.epoch, progress.place.after) = (notice.epoch, notice.version);
        gateway.notify(database, notice);
        if has_shrunk {
            let end = notice.expires_at_ms as u16;
            self.splits.push(Split {
                database,
                parent: *progress,
                slots: end..=progress.last_slot,
                deadline: None,
            });
            progress.last_slot = end - 1;
            gateway.keys_moved(database);
        }
        !(has_shrunk && progress.is_unsharded)
    }

    /// Takes the feeds of a database that need a source, with those of the children whose turn has come.
    pub(super) fn take(
        &mut self,
        database: u8,
        gateway: &mut Gateway,
        service: &Service,
        now: Instant,
    ) -> Vec<Handover> {
        let own = self.feeds.extract_if((database, 0)..=(database, u16::MAX), |_, _| true);
        let mut due: Vec<Handover> = own.map(|(_, handover)| handover).collect();
        self.splits.retain_mut(|split| {
            if split.database != database {
                return true;
            }
            let is_mapped = |child: &Progress| usize::from(child.place.shard) < service.map().shards.len();
            if let Some(children) = split.children(service.ranges())
                && children.iter().all(is_mapped)
                && gateway.has_announced(database, split.parent.place)
            {
                gateway.keys_moved(database);
                due.extend(children.into_iter().map(|progress| Handover {
                    progress,
                    is_refused: false,
                }));
                return false;
            }
            let is_late = *split.deadline.get_or_insert(now + TIMEOUT) <= now;
            if is_late {
                split.parent.lose(database, gateway);
            }
            !is_late
        });
        due
    }

    /// Ends the feeds of a database.
    pub(super) fn lose(&mut self, database: u8, gateway: &mut Gateway) {
        for (_, handover) in self.feeds.extract_if((database, 0)..=(database, u16::MAX), |_, _| true) {
            handover.progress.lose(database, gateway);
        }
        for split in self.splits.extract_if(.., |split| split.database == database) {
            split.parent.lose(database, gateway);
        }
    }
}
