//! Extends a history into the past with the changes that another replica has retained.
//!
//! A history begins when its replica is first watched, restarts or installs a snapshot. A watcher that resumes before that point waits
//! while the missing changes are fetched, newest first, a page at a time.
//!
//! The replicas that have those changes may all leave the group. So while its members change, a watched replica makes the others an
//! [`Offer`], and they fetch what they lack before any watcher asks.
//!
//! # Peer message
//! [`Kind::Backfill`](generation_peers::Kind::Backfill). Numbers are little-endian.
//! ```text
//! request:  u32 epoch, u64 after, u64 until
//! reply:    u8 0: the changes after `after` are not retained; 1: `until` is not applied yet; 2: a page follows
//! page:     u64 since, then all changes after `since` up to `until`, newest first
//! change:   u64 version, u64 expiry, u8 kind, u8 flags (1: its transaction continues, 2: its value is not kept),
//!           u8 database, u32 key length,
//!           u32 value length, key, value
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::{ChangeKind, DATABASES, Prior, Version};

use super::{History, Remembered, Retention, end_of};

/// Bytes of a page after which no change is added.
const PAGE_BYTES: usize = 1 << 20;

const KINDS: [ChangeKind; 7] = [
    ChangeKind::Put,
    ChangeKind::Delete,
    ChangeKind::Evict,
    ChangeKind::Expire,
    ChangeKind::Create,
    ChangeKind::Edit,
    ChangeKind::Flush,
];

const MISSING: u8 = 0;
const BEHIND: u8 = 1;
const PAGE: u8 = 2;

/// The changes that a history lacks: those after one version, up to and including another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    after: u64,
    until: u64,
}

impl Gap {
    /// Encodes it as a request to a replica of `epoch`.
    pub fn request(self, epoch: u32) -> Bytes {
        [
            &epoch.to_le_bytes()[..],
            &self.after.to_le_bytes(),
            &self.until.to_le_bytes(),
        ]
        .concat()
        .into()
    }

    fn of_request(mut request: &[u8], epoch: u32) -> Option<Self> {
        request.try_get_u32_le().ok().filter(|asked| *asked == epoch)?;
        let after = request.try_get_u64_le().ok()?;
        let until = request.try_get_u64_le().ok()?;
        (after < until).then_some(Self { after, until })
    }
}

/// A replica's announcement that it has all changes after a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// Its node.
    pub node: u64,
    /// That version.
    pub since: u64,
}

/// Another replica's answer.
#[derive(Debug)]
pub enum Fetched {
    /// It does not have all of the gap.
    Missing,
    /// It has not applied the end of the gap yet.
    Behind,
    /// The end of the gap.
    Page(Page),
}

/// All changes after `since` up to the end of a gap, newest first.
#[derive(Debug)]
pub struct Page {
    since: u64,
    changes: Vec<Remembered>,
}

impl Fetched {
    /// Reads the reply to a request for `gap`. A malformed one has nothing.
    pub fn decode(reply: &[u8], gap: Gap) -> Self {
        match reply {
            [BEHIND] => Self::Behind,
            [PAGE, page @ ..] => Page::decode(page, gap).map_or(Self::Missing, Self::Page),
            _ => Self::Missing,
        }
    }
}

impl Page {
    fn decode(mut bytes: &[u8], gap: Gap) -> Option<Self> {
        let since = bytes.try_get_u64_le().ok().filter(|since| *since < gap.until)?;
        let mut changes = Vec::new();
        let mut newest = gap.until;
        while !bytes.is_empty() {
            let version = bytes.try_get_u64_le().ok();
            newest = version.filter(|version| (since + 1..=newest).contains(version))?;
            let expires_at_ms = bytes.try_get_u64_le().ok()?;
            let kind = *KINDS.get(usize::from(bytes.try_get_u8().ok()?))?;
            let flags = bytes.try_get_u8().ok()?;
            let database = bytes.try_get_u8().ok().filter(|database| *database < DATABASES)?;
            let key_len = bytes.try_get_u32_le().ok()?;
            let value_len = bytes.try_get_u32_le().ok()?;
            let (own, rest) = bytes.split_at_checked(key_len as usize + value_len as usize)?;
            bytes = rest;
            changes.push(Remembered {
                kind,
                version: newest,
                expires_at_ms,
                continues: flags & 1 != 0,
                is_long: flags & 2 != 0,
                prior: Prior::Present,
                index: Version::from(newest).index(),
                database,
                retention: Retention::Whole,
                key_len,
                bytes: own.into(),
                pages: None,
            });
        }
        Some(Self { since, changes })
    }
}

/// What a history knows about the changes before its start.
#[derive(Debug, Default)]
pub(super) struct Backfill {
    /// The newest position before the start at which a watcher waits, from when it asks until the fetch has ended.
    wanted: Option<u64>,
    /// The newest position that no replica could serve lately.
    unavailable: Option<u64>,
    /// The node that has last made an offer, which may have left the group since.
    offered_by: Option<u64>,
    /// The history has dropped changes for lack of room, so it has none for older ones.
    pub(super) is_trimmed: bool,
}

impl History {
    /// Asks for the changes after a version that is before the start. Returns `false` if they cannot be had.
    pub fn ask_for(&mut self, after: u64) -> bool {
        let backfill = &mut self.backfill;
        // Version 0 stands for a position in another epoch.
        if backfill.is_trimmed || after <= backfill.unavailable.unwrap_or(0) {
            return false;
        }
        if backfill.wanted.is_none() {
            self.histories.gaps.borrow_mut().push(self.shard);
        }
        // A position that nobody can serve must not fail a later one.
        backfill.wanted = backfill.wanted.max(Some(after));
        true
    }

    /// The version after which it has every change.
    pub const fn since(&self) -> u64 {
        self.since
    }

    /// Has the next page of an offer fetched, if the offer reaches further back than this history and no fetch is under way.
    pub fn accept(&mut self, offer: Offer) {
        if offer.since < self.since && self.backfill.wanted.is_none() && self.ask_for(offer.since) {
            self.backfill.offered_by = Some(offer.node);
            self.wake();
        }
    }

    /// The node whose offer was last accepted.
    pub const fn offered_by(&self) -> Option<u64> {
        self.backfill.offered_by
    }

    /// What is to be fetched for the watchers that wait.
    pub fn gap(&self) -> Option<Gap> {
        let after = self.backfill.wanted?;
        Some(Gap {
            after,
            until: self.since,
        })
    }

    /// Ends the fetch of a gap. The watchers are woken, and ask again for what they still lack.
    pub fn fill(&mut self, gap: Gap, page: Option<Page>) {
        self.backfill.wanted = None;
        match page {
            // A snapshot or a lack of room has moved the start meanwhile.
            _ if gap.until != self.since => {}
            Some(page) => self.prepend(page),
            None => self.backfill.unavailable = self.backfill.unavailable.max(Some(gap.after)),
        }
        self.wake();
    }

    /// Lets later watchers ask again for what could not be had: a replica that has it may have come back.
    pub const fn forget_unavailable(&mut self) {
        self.backfill.unavailable = None;
    }

    fn prepend(&mut self, page: Page) {
        let cost: usize = page.changes.iter().map(Remembered::cost).sum();
        if self.histories.used() + cost > self.histories.unreserved() {
            self.backfill.is_trimmed = true;
            return;
        }
        self.count(cost, 0);
        (self.since, self.stripped.until) = (page.since, 0);
        for change in page.changes {
            self.changes.push_front(change);
        }
    }
}

/// Answers another replica's request from the history of one that has applied the log of `epoch` up to the index `applied`.
pub fn answer(history: Option<&History>, epoch: u32, applied: u64, request: &[u8]) -> Bytes {
    let found = history.zip(Gap::of_request(request, epoch));
    let Some((history, gap)) = found.filter(|(history, gap)| history.since <= gap.after) else {
        return Bytes::from_static(&[MISSING]);
    };
    if end_of(applied) < gap.until {
        return Bytes::from_static(&[BEHIND]);
    }
    let position = |version| history.changes.partition_point(|change| change.version <= version);
    let mut out = BytesMut::new();
    let mut since = gap.after;
    let mut previous = None;
    out.put_u8(PAGE);
    out.put_u64_le(0);
    for change in history.changes.range(position(gap.after)..position(gap.until)).rev() {
        if out.len() >= PAGE_BYTES && previous != Some(change.version) {
            since = change.version;
            break;
        }
        previous = Some(change.version);
        out.put_u64_le(change.version);
        out.put_u64_le(change.expires_at_ms);
        out.extend(
            (0..)
                .zip(KINDS)
                .find_map(|(code, kind)| (kind == change.kind).then_some::<u8>(code)),
        );
        out.put_u8(u8::from(change.continues) | u8::from(change.is_long || change.has_lost_value()) << 1);
        out.put_u8(change.database);
        out.put_u32_le(change.key_len);
        out.put_u32_le(change.value().len() as u32);
        out.put_slice(change.key());
        change.value().pieces(0..usize::MAX, |piece| out.put_slice(piece));
    }
    out[1..9].copy_from_slice(&since.to_le_bytes());
    out.freeze()
}

#[cfg(test)]
mod tests {
    use generation_engine::Change;

    use super::*;
    use crate::history::Histories;

    const APPLIED: u64 = 20;

    /// A history with a change of 200 KB in each of the entries 11 to 20.
    fn complete() -> History {
        let mut history = History::new(0, 10, &Histories::new(8 << 20, || ()));
        for index in 11..=APPLIED {
            history.hold(
                index,
                &Change {
                    kind: KINDS[index as usize % KINDS.len()],
                    key: b"key",
                    value: vec![index as u8; 200_000].as_slice().into(),
                    version: Version::new(index, 0),
                    expires_at_ms: index,
                    prior: Prior::Present,
                    continues: index.is_multiple_of(2),
                    database: (index % 16) as u8,
                },
            );
            history.show(index);
        }
        history
    }

    /// Fetches until a watcher at `after` can be served or is refused, and returns the number of fetches.
    fn backfill(history: &mut History, after: u64) -> usize {
        let other = complete();
        let mut fetches = 0;
        while history.after(after).is_none() && history.ask_for(after) {
            let gap = history.gap().unwrap();
            let page = match Fetched::decode(&answer(Some(&other), 1, APPLIED, &gap.request(1)), gap) {
                Fetched::Page(page) => Some(page),
                Fetched::Missing | Fetched::Behind => None,
            };
            history.fill(gap, page);
            fetches += 1;
        }
        fetches
    }

    type Listed<'a> = (ChangeKind, u64, u64, bool, u8, &'a [u8], generation_engine::Text<'a>);

    fn listed(history: &History, after: u64) -> Option<Vec<Listed<'_>>> {
        let changes = history.after(after)?;
        let changes = changes.map(|it| {
            (
                it.kind,
                it.version,
                it.expires_at_ms,
                it.continues,
                it.database,
                it.key(),
                it.value(),
            )
        });
        Some(changes.collect())
    }

    #[test]
    fn a_gap_is_filled_page_by_page_with_the_same_changes() {
        let mut history = History::new(0, APPLIED, &Histories::new(8 << 20, || ()));
        assert_eq!(backfill(&mut history, end_of(9)), 1);
        assert!(history.after(end_of(9)).is_none(), "nobody has entry 10");
        assert_eq!(backfill(&mut history, end_of(11)), 2);
        assert!(listed(&history, end_of(11)) == listed(&complete(), end_of(11)));
        assert_eq!(history.changes.len(), 9);
    }

    #[test]
    fn a_backfill_keeps_to_the_limit() {
        let histories = Histories::new(1_500_000, || ());
        let mut history = History::new(0, APPLIED, &histories);
        assert_eq!(backfill(&mut history, end_of(10)), 2);
        assert!(history.after(end_of(10)).is_none() && histories.used() <= 1_500_000);
    }

    #[test]
    fn a_replica_that_is_behind_or_of_another_epoch_gives_nothing() {
        let gap = Gap {
            after: end_of(19),
            until: end_of(APPLIED),
        };
        let reply = |epoch, applied| answer(Some(&complete()), epoch, applied, &gap.request(1));
        assert!(matches!(Fetched::decode(&reply(1, 19), gap), Fetched::Behind));
        assert!(matches!(Fetched::decode(&reply(2, APPLIED), gap), Fetched::Missing));
        let whole = reply(1, APPLIED);
        assert!(matches!(
            Fetched::decode(&whole[..whole.len() - 1], gap),
            Fetched::Missing
        ));
    }
}
