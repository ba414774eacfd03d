//! The record of splits: which shards were split, which split is under way, and which are wanted.
//!
//! A split gives the upper part of the parent's slots to a child with the next free number. So the founding count and the list of [`Cut`]s
//! say which slots every shard has. The replicas of several parents may prepare their children at once, which takes most of the time. Only
//! one split at a time is then *pending*, because its child needs the next number.
//!
//! # Invariants
//! - A split is *published* by the one write that creates the child's shard record, and only after the parent has committed it.
//! - An attempt is dropped only after the parent has cancelled it, or when the parent was recreated, which voids it.
//! - The attempt is the child's count of recoveries, so the replicas of a dropped attempt are discarded like those of a lost group.
//!
//! # Encoding
//! Little-endian; *text* is u16 length, UTF-8.
//! ```text
//! u8 version, u16 attempts, u16 goal, u16 shard to split next (all ones: the widest), u8 failures, u64 auto_after_ms (all ones: off),
//! text last failure, u16 count, and for each cut u16 parent or, from format 7, u16 0x8000 + parent and u16 the child's first slot,
//! from format 10, if 0x8000 was added to that count: u16 count, and the cuts that are being prepared,
//! if one is pending: u32 the parent's epoch, u8 1 if it is to be cancelled, u64 founder, u128 its directory (both 0 from format 10),
//!                    u8 count, u64 target each
//! ```
//!
//! Not here: what the two shards do (`generation_engine::split`).

use std::collections::BTreeMap;

use generation_engine::codec::Reader;
use generation_engine::slots::Slots;
use generation_engine::split::Attempt;

use super::records::{Cause, RECORD_VERSION, Record, Recovery, Shard};
use super::step::Step;
use super::view::Cluster;

/// The key of the record.
pub const KEY: &[u8] = b"splits";

/// Most shards that splits lead to: as many as a client's map holds.
pub const MAX_SHARDS: u16 = 4_096;

/// Attempts in a row after which the wanted splits are given up.
pub const MAX_FAILURES: u8 = 5;

/// Longest text of a failure that is kept.
const MAX_FAILURE_CHARS: usize = 300;

/// Marks a parent in the encoding that is followed by a slot.
const HAS_SLOT: u16 = 0x8000;

/// Marks the count of cuts in the encoding if those that are being prepared follow.
const HAS_PREPARING: u16 = 0x8000;

/// Where a shard is split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    /// The shard.
    pub parent: u16,
    /// The child's first slot, unless that is the [middle](Slots::middle).
    pub slot: Option<u16>,
}

impl Cut {
    /// The cut of a `parent` with these `slots` before `slot`.
    #[must_use]
    pub fn new(parent: u16, slots: Slots, slot: u16) -> Self {
        let slot = (slot != slots.middle()).then_some(slot);
        Self { parent, slot }
    }

    /// The slots that the parent keeps, and those that it gives, if the shards have these `ranges`.
    #[must_use]
    pub fn parts(self, ranges: &[Slots]) -> Option<(Slots, Slots)> {
        let slots = ranges.get(usize::from(self.parent))?;
        slots.cut_at(self.slot.unwrap_or(slots.middle()))
    }

    /// Narrows the parent's range and appends the child's. `None`, and nothing has changed, if the parent cannot be cut there.
    pub(super) fn apply(self, ranges: &mut Vec<Slots>) -> Option<(Slots, Slots)> {
        let (kept, given) = self.parts(ranges)?;
        ranges[usize::from(self.parent)] = kept;
        ranges.push(given);
        Some((kept, given))
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend((self.parent | self.slot.map_or(0, |_| HAS_SLOT)).to_le_bytes());
        out.extend(self.slot.into_iter().flat_map(u16::to_le_bytes));
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let head = reader.u16()?;
        let slot = if head & HAS_SLOT == 0 {
            None
        } else {
            Some(reader.u16()?)
        };
        let parent = head & !HAS_SLOT;
        Some(Self { parent, slot })
    }
}

/// The record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Splits {
    /// The number of the last attempt.
    pub attempts: Attempt,
    /// The count of shards that is wanted.
    pub goal: u16,
    /// The shard to split next, if an operator has named one.
    pub named: Option<u16>,
    /// Attempts that have failed since the last request or success.
    pub failures: u8,
    /// For how long a reason to split must last before the cluster splits by itself; `None`: it does not.
    pub auto_after_ms: Option<u64>,
    /// Why the last attempt failed; empty if it did not.
    pub last_failure: String,
    /// The splits whose children are being prepared, the oldest first. No shard has logged anything of them.
    pub preparing: Vec<Cut>,
    /// The origin of each shard beyond the founding count, the one under way included.
    pub(super) cuts: Vec<Cut>,
    pub(super) pending: Option<Pending>,
}

/// The split whose child has a number, from its recording until both shards have only their own entries and know that it is published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// The attempt.
    pub attempt: Attempt,
    /// The shard that is split.
    pub parent: u16,
    /// The new shard.
    pub child: u16,
    /// The slots that the parent keeps.
    pub kept: Slots,
    /// The slots that the child gets.
    pub given: Slots,
    /// The nodes of the child, ascending.
    pub targets: Vec<u64>,
    /// In a copying split of formats 6 to 9: the one of them that copies the parent, and its data directory.
    pub founder: Option<(u64, u128)>,
    /// An operator has asked for it to be cancelled.
    pub is_abandoned: bool,
    pub(super) parent_epoch: u32,
}

/// The slots of each shard, after these cuts were made in turn. `None` if one could not have been.
#[must_use]
pub fn ranges(founding: u16, cuts: &[Cut]) -> Option<Vec<Slots>> {
    let mut ranges = Slots::at_bootstrap(founding);
    for cut in cuts {
        cut.apply(&mut ranges)?;
    }
    Some(ranges)
}

impl Splits {
    /// The cluster's record.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let value = cluster.raw_record(KEY).map(|(value, _)| value);
        let decoded = value.and_then(|value| Self::decode(value, founding(cluster)));
        decoded.unwrap_or_default()
    }

    /// The cuts of the published splits, in order.
    #[must_use]
    pub fn published(&self, cluster: &Cluster) -> &[Cut] {
        let count = usize::from(cluster.shard_count() - founding(cluster));
        &self.cuts[..count.min(self.cuts.len())]
    }

    /// The slots of each published shard.
    #[must_use]
    pub fn ranges(&self, cluster: &Cluster) -> Vec<Slots> {
        ranges(founding(cluster), self.published(cluster)).unwrap_or_default()
    }

    /// The split that is under way.
    #[must_use]
    pub fn pending(&self, cluster: &Cluster) -> Option<&Pending> {
        self.pending.as_ref().filter(|pending| {
            let parent = cluster.shard(pending.parent);
            cluster.shard(pending.child).is_some() || parent.is_some_and(|parent| parent.epoch == pending.parent_epoch)
        })
    }

    /// The same, unless it is published.
    #[must_use]
    pub fn unpublished(&self, cluster: &Cluster) -> Option<&Pending> {
        self.pending(cluster)
            .filter(|pending| cluster.shard(pending.child).is_none())
    }

    /// By parent: the slots of the child that its replicas are to prepare.
    #[must_use]
    pub fn given(&self, cluster: &Cluster) -> BTreeMap<u16, Slots> {
        let pending = self.unpublished(cluster).filter(|pending| pending.founder.is_none());
        let mut given = BTreeMap::from_iter(pending.map(|pending| (pending.parent, pending.given)));
        if !self.preparing.is_empty() {
            let ranges = self.ranges(cluster);
            given.extend(
                self.preparing
                    .iter()
                    .filter_map(|cut| Some((cut.parent, cut.parts(&ranges)?.1))),
            );
        }
        given
    }

    /// Whether a split is wanted or pending.
    #[must_use]
    pub fn are_under_way(&self, cluster: &Cluster) -> bool {
        self.goal > cluster.shard_count() || self.pending(cluster).is_some()
    }

    /// The shards that are being split, or are halves of the pending split.
    pub fn busy_shards(&self, cluster: &Cluster) -> impl Iterator<Item = u16> {
        let pending = self
            .pending(cluster)
            .into_iter()
            .flat_map(|pending| [pending.parent, pending.child]);
        self.preparing.iter().map(|cut| cut.parent).chain(pending)
    }

    /// The count of shards once the splits that have begun are published.
    #[must_use]
    pub fn begun_count(&self, cluster: &Cluster) -> u16 {
        cluster.shard_count() + self.preparing.len() as u16 + u16::from(self.unpublished(cluster).is_some())
    }

    /// The step that has the replicas of further shards prepare their children.
    #[must_use]
    pub fn prepare(mut self, cluster: &Cluster, cuts: &[Cut]) -> Step {
        self.preparing.extend(cuts);
        let parents: Vec<u16> = cuts.iter().map(|cut| cut.parent).collect();
        self.step(cluster, format!("preparing to split shards {parents:?}"))
    }

    /// The step that gives up a split which is being prepared.
    #[must_use]
    pub fn withdraw(mut self, cluster: &Cluster, parent: u16, failure: &str) -> Step {
        self.preparing.retain(|cut| cut.parent != parent);
        self.note_failure(failure, true);
        self.step(
            cluster,
            format!("the split of shard {parent} was rolled back: {failure}"),
        )
    }

    /// Wants no further split.
    pub(super) fn stop(&mut self) {
        (self.goal, self.named) = (0, None);
        self.preparing.clear();
    }

    fn note_failure(&mut self, reason: &str, is_counted: bool) {
        self.failures = self.failures.saturating_add(is_counted.into());
        if self.failures >= MAX_FAILURES {
            self.stop();
        }
        self.last_failure = reason.chars().take(MAX_FAILURE_CHARS).collect();
    }

    /// The step that ends the split under way: it is complete, or its parent has cancelled it for this reason.
    #[must_use]
    pub fn end(mut self, cluster: &Cluster, failure: Option<&str>) -> Option<Step> {
        let Pending {
            parent,
            child,
            is_abandoned,
            ..
        } = self.pending.take()?;
        self.cuts = self.published(cluster).to_vec();
        let text = if let Some(failure) = failure {
            self.note_failure(failure, !is_abandoned);
            format!("the split of shard {parent} was rolled back: {failure}")
        } else {
            (self.failures, self.last_failure) = (0, String::new());
            self.named.take_if(|_| self.goal <= child + 1);
            format!("the split of shard {parent} into {parent} and {child} is complete")
        };
        Some(self.step(cluster, text))
    }

    /// The step that gives up the wanted splits, because the next one cannot be planned.
    #[must_use]
    pub fn give_up(mut self, cluster: &Cluster, reason: &str) -> Step {
        self.stop();
        self.note_failure(reason, false);
        self.step(cluster, format!("no more shards are split: {reason}"))
    }

    /// The step that writes this record.
    #[must_use]
    pub fn step(&self, cluster: &Cluster, text: String) -> Step {
        Step {
            key: KEY.to_vec(),
            expected_version: cluster.raw_record(KEY).map_or(0, |(_, version)| version),
            value: self.encode(),
            text,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![RECORD_VERSION];
        for field in [self.attempts, self.goal, self.named.unwrap_or(u16::MAX)] {
            out.extend(field.to_le_bytes());
        }
        out.push(self.failures);
        out.extend(self.auto_after_ms.unwrap_or(u64::MAX).to_le_bytes());
        out.extend((self.last_failure.len() as u16).to_le_bytes());
        out.extend(self.last_failure.as_bytes());
        let mark = if self.preparing.is_empty() { 0 } else { HAS_PREPARING };
        out.extend((self.cuts.len() as u16 | mark).to_le_bytes());
        self.cuts.iter().for_each(|cut| cut.encode(&mut out));
        if mark != 0 {
            out.extend((self.preparing.len() as u16).to_le_bytes());
            self.preparing.iter().for_each(|cut| cut.encode(&mut out));
        }
        if let Some(pending) = &self.pending {
            out.extend(pending.parent_epoch.to_le_bytes());
            out.push(pending.is_abandoned.into());
            let (founder, directory) = pending.founder.unwrap_or_default();
            out.extend(founder.to_le_bytes());
            out.extend(directory.to_le_bytes());
            out.push(pending.targets.len() as u8);
            out.extend(pending.targets.iter().flat_map(|target| target.to_le_bytes()));
        }
        out
    }

    fn decode(value: &[u8], founding: u16) -> Option<Self> {
        let mut reader = Reader::new(value.strip_prefix(&[RECORD_VERSION])?);
        let mut splits = Self {
            attempts: reader.u16()?,
            goal: reader.u16()?,
            named: Some(reader.u16()?).filter(|shard| *shard != u16::MAX),
            failures: reader.u8()?,
            auto_after_ms: Some(reader.u64()?).filter(|ms| *ms != u64::MAX),
            last_failure: {
                let len = reader.u16()?;
                String::from_utf8_lossy(reader.take(len.into())?).into_owned()
            },
            ..Self::default()
        };
        let count = reader.u16()?;
        let cuts = |reader: &mut Reader<'_>, count| (0..count).map(|_| Cut::decode(reader)).collect::<Option<_>>();
        splits.cuts = cuts(&mut reader, count & !HAS_PREPARING)?;
        if count & HAS_PREPARING != 0 {
            splits.preparing = reader.u16().and_then(|count| cuts(&mut reader, count))?;
        }
        let ranges = ranges(founding, &splits.cuts)?;
        if reader.remaining() > 0 {
            let parent = splits.cuts.last()?.parent;
            splits.pending = Some(Pending {
                attempt: splits.attempts,
                parent,
                child: ranges.len() as u16 - 1,
                kept: ranges[usize::from(parent)],
                given: *ranges.last()?,
                parent_epoch: reader.u32()?,
                is_abandoned: reader.u8()? == 1,
                founder: Some((reader.u64()?, reader.u128()?)).filter(|(node, _)| *node != 0),
                targets: (0..reader.u8()?).map(|_| reader.u64()).collect::<Option<_>>()?,
            });
        }
        Some(splits)
    }
}

impl Pending {
    /// Where it splits the parent.
    #[must_use]
    pub fn cut(&self) -> Cut {
        let first = self.kept.first;
        let end = self.given.end;
        Cut::new(self.parent, Slots { first, end }, self.given.first)
    }

    /// The step that publishes it.
    #[must_use]
    pub fn publish(&self, cluster: &Cluster) -> Option<Step> {
        let recoveries = cluster
            .shard(self.parent)?
            .recovery
            .map_or(0, |recovery| recovery.times);
        let epoch = self
            .parent_epoch
            .saturating_sub(recoveries.into())
            .saturating_add(self.attempt.into());
        let record = Record::Shard(Shard {
            recovery: Some(Recovery {
                times: self.attempt,
                founder: 0,
            }),
            cause: Cause::Split,
            ..Shard::new(self.child, epoch, self.targets.iter().copied())
        });
        let text = format!(
            "shard {} has taken slots {} from shard {}",
            self.child, self.given, self.parent
        );
        let step = Step::new(cluster, &record, text).ok();
        step.filter(|step| step.expected_version == 0)
    }
}

pub(super) fn founding(cluster: &Cluster) -> u16 {
    cluster.config().map_or(0, |config| config.shards)
}
