//! Puts keyspace events into the order of their shard's log.
//!
//! A replica's watch reports every change in that order, but not the command that made it. The gateway that ran the command broadcasts a
//! [`Label`] with its events. A change waits for its label, and one that gets none in time, because it came through another protocol, is
//! announced by its kind.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_proto::watch::{Notice, NoticeKind};

use crate::notifications::{Event, KeyspaceEvents, Label};

/// How long a change waits for its label, and a label for its changes.
const CHANGE_WAIT: Duration = Duration::from_millis(500);
const LABEL_WAIT: Duration = Duration::from_secs(2);

/// The memory of what waits, beyond which nothing does, and that of the events that are due, in bytes.
const MAX_WAITING_BYTES: usize = 8 << 20;
const MAX_DUE_BYTES: usize = 16 << 20;

/// The memory of a change or an event beside its key.
const ITEM_BYTES: usize = 128;

/// An event that owns its bytes.
#[derive(Debug)]
pub(super) struct Announcement {
    pub(super) database: u8,
    pub(super) shard: u16,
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

    pub(super) fn event(&self) -> Event<'_> {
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
    key: Box<[u8]>,
    /// Its event if it gets no label.
    fallback: Option<Announcement>,
    /// Until when it waits for a label. `None`: it needs none.
    deadline: Option<Instant>,
}

#[derive(Debug)]
struct Named {
    /// The lowest version that it can be about. Its highest is its key in [`Lane::labels`].
    first: u64,
    keys: BTreeSet<Rc<[u8]>>,
    /// Empty once they are due.
    events: Vec<Announcement>,
    bytes: usize,
    deadline: Instant,
}

/// One database in one shard.
#[derive(Debug, Default)]
struct Lane {
    changes: VecDeque<Change>,
    labels: BTreeMap<u64, Named>,
    /// Everything up to this version has been announced.
    position: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sequencer {
    lanes: BTreeMap<(u8, u16), Lane>,
    waiting_bytes: usize,
    due: VecDeque<Announcement>,
    due_bytes: usize,
}

impl Sequencer {
    /// Takes a change or a mark. `awaits`: the flags whose events come in labels.
    pub(super) fn add_notice(&mut self, database: u8, notice: &Notice<'_>, awaits: KeyspaceEvents, now: Instant) {
        let place = (database, notice.shard);
        let is_edit = (notice.kind, notice.expires_at_ms) == (NoticeKind::Delete, Notice::BECAME_COLLECTION);
        let fallback = Event::of_notice(database, notice).filter(|_| !is_edit);
        let waits = match notice.kind {
            _ if is_edit => awaits.has_collections(),
            NoticeKind::Put | NoticeKind::Delete => fallback.is_some_and(|event| awaits.has(event.class)),
            _ => false,
        };
        self.waiting_bytes += ITEM_BYTES + 2 * notice.key.len();
        self.lanes.entry(place).or_default().changes.push_back(Change {
            version: notice.version,
            key: notice.key.into(),
            fallback: fallback.map(|event| Announcement::new(place, event)),
            deadline: waits.then(|| now + CHANGE_WAIT),
        });
        self.advance(place, now);
    }

    /// Takes a label's events in some databases.
    pub(super) fn add_label(&mut self, label: &Label<'_>, databases: u16, now: Instant) {
        let mut by_database = BTreeMap::<u8, Vec<Announcement>>::new();
        for event in label.events().filter(|event| databases >> event.database & 1 == 1) {
            let announcement = Announcement::new((event.database, label.shard), event);
            by_database.entry(event.database).or_default().push(announcement);
        }
        for (database, events) in by_database {
            let (place, bytes) = ((database, label.shard), events.iter().map(Announcement::size).sum());
            let named = Named {
                first: label.first,
                keys: events.iter().map(|event| Rc::clone(&event.key)).collect(),
                events,
                bytes,
                deadline: now + LABEL_WAIT,
            };
            let replaced = self.lanes.entry(place).or_default().labels.insert(label.last, named);
            self.waiting_bytes = self.waiting_bytes + bytes - replaced.map_or(0, |named| named.bytes);
            self.advance(place, now);
        }
    }

    /// Ends the waits that are over.
    pub(super) fn tick(&mut self, now: Instant) {
        for place in self.lanes.keys().copied().collect::<Vec<_>>() {
            self.advance(place, now);
        }
    }

    #[inline]
    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn next_due(&mut self) -> Option<Announcement> {
        self.due.pop_front().inspect(|due| self.due_bytes -= due.size())
    }

    /// Drops the events that are due if they are too many. Returns whether it has.
    pub(super) fn shed(&mut self) -> bool {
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
            while let Some(entry) = lane.labels.first_entry()
                && (*entry.key() <= passed
                    || (lane.changes.is_empty() && is_over(entry.get().deadline, self.waiting_bytes)))
            {
                let named = entry.remove();
                self.waiting_bytes -= named.bytes;
                self.due.extend(named.events);
            }
            let Some(change) = lane.changes.front_mut() else { break };
            // The versions of one request are consecutive, so only the next label can be its own.
            let named = lane.labels.values_mut().next();
            let is_removal = change
                .fallback
                .as_ref()
                .is_some_and(|event| matches!(event.class, b'x' | b'e'));
            match named
                .filter(|named| !is_removal && named.first <= change.version && named.keys.contains(&change.key[..]))
            {
                Some(named) => self.due.extend(std::mem::take(&mut named.events)),
                None if change
                    .deadline
                    .is_some_and(|deadline| !is_over(deadline, self.waiting_bytes)) =>
                {
                    break;
                }
                None => self.due.extend(change.fallback.take()),
            }
            lane.position = change.version;
            self.waiting_bytes -= ITEM_BYTES + 2 * change.key.len();
            lane.changes.pop_front();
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
        let (mut sequencer, start) = (Sequencer::default(), Instant::now());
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
