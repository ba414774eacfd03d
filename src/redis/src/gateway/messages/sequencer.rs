//! Puts keyspace events into the order of their shard's log.
//!
//! A replica's watch reports every change in that order, but not the command that made it. The gateway that ran the command broadcasts a
//! [`Label`] with its events. A change waits for its label, and one that gets none in time, because it came through another protocol, is
//! announced by its kind.
//!
//! The watch also says what a key had before a change. From that come the events that precede a command's own:
//! `expired` for an entry that the write has met, and `new`. So a label is announced only when all its changes are
//! known.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_proto::watch::{Notice, NoticeKind};

use crate::notifications::{ChangeNote, Event, KeyspaceEvents, Label, MISSING};

/// How long a label waits for its changes.
const LABEL_WAIT: Duration = Duration::from_secs(2);

/// How long a label waits for changes that are sure to come. A long unit holds them up for as long as it runs.
const FOLLOWED_LABEL_WAIT: Duration = Duration::from_mins(2);

/// The events after which a key is absent.
const REMOVALS: [&[u8]; 3] = [b"del", b"rename_from", b"move_from"];

/// The memory of what waits, beyond which nothing does, and that of the events that are due, in bytes.
const MAX_WAITING_BYTES: usize = 8 << 20;
const MAX_DUE_BYTES: usize = 16 << 20;

/// The memory of a change or an event beside its key.
const ITEM_BYTES: usize = 128;

/// An event that owns its bytes.
#[derive(Debug)]
pub(crate) struct Announcement {
    pub(crate) database: u8,
    pub(crate) shard: u16,
    class: u8,
    name: Box<[u8]>,
    key: Rc<[u8]>,
}

impl Announcement {
    fn new((database, shard): (u8, u16), event: Event<'_>) -> Self {
        Self {
            database,
            shard,
            class: event.class,
            name: event.name.into(),
            key: event.key.into(),
        }
    }

    pub(crate) fn event(&self) -> Event<'_> {
        Event {
            database: self.database,
            class: self.class,
            name: &self.name,
            key: &self.key,
        }
    }

    fn size(&self) -> usize {
        ITEM_BYTES + self.key.len()
    }
}

#[derive(Debug)]
struct Change {
    version: u64,
    key: Rc<[u8]>,
    /// Without the flags once their events are due.
    note: ChangeNote,
    /// Its event if it gets no label.
    fallback: Option<Announcement>,
    /// Only a command can have made it, as opposed to an expiry, an eviction or a mark.
    is_write: bool,
    is_removal: bool,
    waits_for_label: bool,
    deadline: Instant,
}

impl Change {
    /// The versions among which the highest of its own label is.
    fn label_range(&self) -> RangeInclusive<u64> {
        let from = self.note.visible_from(self.version);
        from..=from | u64::from(u16::MAX)
    }

    fn belongs_to(&self, last: u64, named: &Named) -> bool {
        let range = self.label_range();
        self.is_write && range.contains(&last) && named.first <= *range.start() && named.keys.contains(&self.key)
    }

    /// Takes the flags of its note: whether its key had expired, and whether it was absent.
    fn take_prior(&mut self) -> (bool, bool) {
        (
            std::mem::take(&mut self.note.had_expired),
            std::mem::take(&mut self.note.was_absent),
        )
    }
}

#[derive(Debug)]
struct Named {
    /// The lowest version that it can be about, unless it is a long unit's. Its highest is its key in [`Lane::labels`].
    first: u64,
    keys: BTreeSet<Rc<[u8]>>,
    /// Empty once they are due.
    events: Vec<Announcement>,
    bytes: usize,
    arrived_at: Instant,
}

/// One database in one shard.
#[derive(Debug, Default)]
struct Lane {
    changes: VecDeque<Change>,
    labels: BTreeMap<u64, Named>,
    /// Everything up to this version has been announced.
    position: u64,
    /// The last write that was announced without a label, or that came before it was followed.
    unlabelled: u64,
    /// Its changes arrive.
    is_followed: bool,
    /// `new` is among the wanted events.
    has_new: bool,
}

impl Lane {
    /// The highest version of the label that the first change belongs to, if that has come.
    fn label_of_first(&self) -> Option<u64> {
        let change = self.changes.front()?;
        // The versions of one request are consecutive, so only the next label can be its own. A long unit may end
        // behind others.
        let is_long = *change.label_range().start() > change.version;
        let mut labels = self
            .labels
            .range(change.label_range())
            .take(if is_long { usize::MAX } else { 1 });
        labels
            .find(|(last, named)| change.belongs_to(**last, named))
            .map(|(last, _)| *last)
    }

    /// Makes the events of a label due, unless they are, behind those that follow from what their keys had.
    fn announce_label(&mut self, last: u64, due: &mut VecDeque<Announcement>) {
        let Some(named) = self.labels.get_mut(&last).filter(|named| !named.events.is_empty()) else {
            return;
        };
        let mut priors = BTreeMap::new();
        let changes = self.changes.iter_mut().take_while(|change| change.version <= last);
        for change in changes.filter(|change| change.belongs_to(last, named)) {
            let prior = change.take_prior();
            priors.entry(Rc::clone(&change.key)).or_insert(prior);
        }
        // A key without a change was made and removed again, unless its change was announced before the label came.
        let is_timely = self.is_followed && self.unlabelled < named.first.max(1);
        for event in std::mem::take(&mut named.events) {
            let is_removal = REMOVALS.contains(&&event.name[..]);
            let prior = priors.insert(Rc::clone(&event.key), (false, is_removal));
            let (had_expired, was_absent) = prior.unwrap_or((false, is_timely));
            let is_new = was_absent && self.has_new && !is_removal && event.class != MISSING;
            due.extend(preludes((event.database, event.shard), &event.key, had_expired, is_new));
            due.push_back(event);
        }
    }
}

/// The events of a key that precede those of a write.
fn preludes(place: (u8, u16), key: &[u8], had_expired: bool, is_new: bool) -> impl Iterator<Item = Announcement> {
    let events = [(had_expired, b'x', "expired"), (is_new, b'n', "new")];
    events
        .into_iter()
        .filter(|(is_due, ..)| *is_due)
        .map(move |(_, class, name)| {
            let event = Event {
                database: place.0,
                class,
                name: name.as_bytes(),
                key,
            };
            Announcement::new(place, event)
        })
}

/// The keyspace events that wait for their labels or for delivery.
#[derive(Debug, Default)]
pub(crate) struct Sequencer {
    /// How long a change waits for its label.
    change_wait: Duration,
    lanes: BTreeMap<(u8, u16), Lane>,
    waiting_bytes: usize,
    due: VecDeque<Announcement>,
    due_bytes: usize,
}

impl Sequencer {
    pub(crate) fn new(change_wait: Duration) -> Self {
        Self {
            change_wait,
            ..Self::default()
        }
    }

    /// Takes a change or a mark. `awaits`: the flags whose events come in labels.
    pub(crate) fn add_notice(&mut self, database: u8, notice: &Notice<'_>, awaits: KeyspaceEvents, now: Instant) {
        let place = (database, notice.shard);
        let is_edit = (notice.kind, notice.expires_at_ms) == (NoticeKind::Delete, Notice::BECAME_COLLECTION);
        let fallback = Event::of_notice(database, notice).filter(|_| !is_edit);
        let is_write = matches!(notice.kind, NoticeKind::Put | NoticeKind::Delete);
        let note = if is_write {
            ChangeNote::of(notice)
        } else {
            ChangeNote::default()
        };
        let is_write = is_write && !note.has_lost_fields;
        let waits = match notice.kind {
            _ if note.has_lost_fields => false,
            _ if is_edit => awaits.has_collections(),
            NoticeKind::Put | NoticeKind::Delete => fallback.is_some_and(|event| awaits.has(event.class)),
            _ => false,
        };
        self.waiting_bytes += ITEM_BYTES + 2 * notice.key.len();
        let lane = self.lanes.entry(place).or_default();
        if !lane.is_followed {
            lane.unlabelled = notice.version.saturating_sub(is_write.into());
        }
        (lane.is_followed, lane.has_new) = (true, awaits.has(b'n'));
        lane.changes.push_back(Change {
            version: notice.version,
            key: notice.key.into(),
            note,
            fallback: fallback.map(|event| Announcement::new(place, event)),
            is_write,
            is_removal: notice.kind == NoticeKind::Delete && !is_edit,
            waits_for_label: waits,
            deadline: now + self.change_wait,
        });
        self.advance(place, now);
    }

    /// Takes a label's events in some databases.
    pub(crate) fn add_label(&mut self, label: &Label<'_>, databases: u16, now: Instant) {
        let mut by_database = BTreeMap::<u8, Vec<Announcement>>::new();
        for event in label.events().filter(|event| databases >> event.database & 1 == 1) {
            let announcement = Announcement::new((event.database, label.shard), event);
            by_database.entry(event.database).or_default().push(announcement);
        }
        for (database, events) in by_database {
            let place = (database, label.shard);
            let bytes = events.iter().map(Announcement::size).sum();
            let named = Named {
                first: label.first,
                keys: events.iter().map(|event| Rc::clone(&event.key)).collect(),
                events,
                bytes,
                arrived_at: now,
            };
            let replaced = self.lanes.entry(place).or_default().labels.insert(label.last, named);
            self.waiting_bytes = self.waiting_bytes + bytes - replaced.map_or(0, |named| named.bytes);
            self.advance(place, now);
        }
    }

    /// Notes that changes of a database in a shard may not come.
    pub(crate) fn unfollow(&mut self, place: (u8, u16)) {
        if let Some(lane) = self.lanes.get_mut(&place) {
            lane.is_followed = false;
        }
    }

    /// The version of the first change of a database in a shard that waits.
    pub(crate) fn first_waiting(&self, place: (u8, u16)) -> Option<u64> {
        Some(self.lanes.get(&place)?.changes.front()?.version)
    }

    /// Ends the waits that are over.
    pub(crate) fn tick(&mut self, now: Instant) {
        for place in self.lanes.keys().copied().collect::<Vec<_>>() {
            self.advance(place, now);
        }
    }

    #[inline]
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(crate) fn next_due(&mut self) -> Option<Announcement> {
        self.due.pop_front().inspect(|due| self.due_bytes -= due.size())
    }

    /// Drops the events that are due if they are too many. Returns whether it has.
    pub(crate) fn shed(&mut self) -> bool {
        let is_overfull = self.due_bytes > MAX_DUE_BYTES;
        if is_overfull {
            (self.due, self.due_bytes) = Default::default();
        }
        is_overfull
    }

    fn advance(&mut self, place: (u8, u16), now: Instant) {
        let Some(lane) = self.lanes.get_mut(&place) else { return };
        let start = self.due.len();
        loop {
            let is_over = |deadline: Instant, bytes: usize| deadline <= now || bytes > MAX_WAITING_BYTES;
            let passed = lane
                .changes
                .front()
                .map_or(lane.position, |next| next.version.saturating_sub(1));
            let label_wait = if lane.is_followed {
                FOLLOWED_LABEL_WAIT
            } else {
                LABEL_WAIT
            };
            while let Some((&last, named)) = lane.labels.first_key_value()
                && (last <= passed
                    || (lane.changes.is_empty() && is_over(named.arrived_at + label_wait, self.waiting_bytes)))
            {
                self.waiting_bytes -= named.bytes;
                lane.announce_label(last, &mut self.due);
                lane.labels.remove(&last);
            }
            let Some(first) = lane.changes.front() else { break };
            let label = lane.label_of_first();
            let may_wait = !is_over(first.deadline, self.waiting_bytes);
            let is_whole = |last| lane.changes.back().is_some_and(|newest| newest.version >= last);
            if may_wait && label.map_or(first.waits_for_label, |last| !is_whole(last)) {
                break;
            }
            if let Some(last) = label {
                lane.announce_label(last, &mut self.due);
            }
            let Some(mut change) = lane.changes.pop_front() else {
                break;
            };
            if change.note.has_lost_fields {
                let event = Event {
                    database: place.0,
                    class: b'h',
                    name: b"hexpired",
                    key: &change.key,
                };
                self.due.push_back(Announcement::new(place, event));
            }
            if label.is_none() {
                let (had_expired, was_absent) = change.take_prior();
                self.due.extend(preludes(
                    place,
                    &change.key,
                    had_expired,
                    was_absent && lane.has_new && !change.is_removal,
                ));
                self.due
                    .extend(change.fallback.take().filter(|_| !(change.is_removal && had_expired)));
                lane.unlabelled = if change.is_write {
                    change.version
                } else {
                    lane.unlabelled
                };
            }
            lane.position = change.version;
            self.waiting_bytes -= ITEM_BYTES + 2 * change.key.len();
        }
        self.due_bytes += self.due.range(start..).map(Announcement::size).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs some instant to start from")]
    fn events_follow_the_log_whichever_arrives_first() {
        const CHANGE_WAIT: Duration = Duration::from_millis(500);
        let mut sequencer = Sequencer::new(CHANGE_WAIT);
        let start = Instant::now();
        let change = |sequencer: &mut Sequencer, kind, version| {
            let notice = Notice {
                kind,
                shard: 0,
                epoch: 1,
                version,
                expires_at_ms: 0,
                key: b"key",
                value: b"",
            };
            sequencer.add_notice(0, &notice, "KA".parse().unwrap(), start);
        };
        let label = |sequencer: &mut Sequencer, name: &str, version| {
            let mut records = Vec::new();
            Event {
                database: 0,
                class: b'$',
                name: name.as_bytes(),
                key: b"key",
            }
            .encode(&mut records);
            let label = Label {
                shard: 0,
                first: version,
                last: version,
                records: &records,
            };
            sequencer.add_label(&label, 1, start);
        };
        let due = |sequencer: &mut Sequencer| -> Vec<String> {
            std::iter::from_fn(|| sequencer.next_due())
                .map(|due| String::from_utf8_lossy(&due.name).into())
                .collect()
        };
        label(&mut sequencer, "append", 11);
        for (kind, version) in [
            (NoticeKind::Put, 10),
            (NoticeKind::Put, 11),
            (NoticeKind::Delete, 12),
            (NoticeKind::Expire, 13),
        ] {
            change(&mut sequencer, kind, version);
        }
        assert!(!sequencer.has_due());
        label(&mut sequencer, "incrby", 10);
        assert_eq!(due(&mut sequencer), ["incrby", "append"]);
        sequencer.tick(start + CHANGE_WAIT);
        assert_eq!(due(&mut sequencer), ["del", "expired"]);
        label(&mut sequencer, "late", 12);
        assert_eq!(due(&mut sequencer), ["late"]);
        assert_eq!((sequencer.waiting_bytes, sequencer.due_bytes), (0, 0));
    }
}
