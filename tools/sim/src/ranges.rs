//! A writer and a lister of an ordered database that evicts, beside a run's other clients. The lister runs the client library's [`Merge`].
//!
//! Every key is written once, so a key that is found after a listing, and was acknowledged before it, has existed throughout. The property
//! `ranges` is that a listing:
//! - has only keys of its range, strictly in order, with the values that were written;
//! - has no key that was known to be gone when it began;
//! - has every key that existed throughout. The lister reads each acknowledged key that is missing, to learn whether it was evicted.

mod caller;

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;
use std::time::{Duration, Instant};

use generation_client::core::merge::{Listed, Merge, PageRequest, Selection};
use generation_proto::{Operation, Status};

use self::caller::Caller;
use crate::check::Violation;
use crate::dice::Dice;
use crate::sim::Sim;
use crate::workload::Endpoint;

/// The database that a scenario has to make ordered.
pub(crate) const DATABASE: u8 = 7;

/// How long the last listing may take, after the faults have ended.
const AUDIT_TIMEOUT: Duration = Duration::from_mins(1);

/// What the keys begin with. Those of a tag are in one shard.
const PREFIXES: [&str; 4] = ["k", "k", "{a}", "{b}"];

/// What is known of a key whose write was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Known {
    /// A write or a deletion has no answer.
    Unsure,
    /// It was stored, and may have been evicted since.
    Stored,
    Gone,
}

#[derive(Debug)]
enum Write {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
}

/// A listing in progress.
#[derive(Debug)]
struct Listing {
    selection: Selection,
    merge: Merge<()>,
    requests: Vec<PageRequest>,
    /// The keys of the range when it began, except those that have been listed.
    unlisted: BTreeMap<Vec<u8>, Known>,
    is_audit: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Ranges {
    endpoint: Endpoint,
    dice: Dice,
    keys: BTreeMap<Vec<u8>, Known>,
    writer: Caller,
    write: Option<Write>,
    lister: Caller,
    listing: Option<Listing>,
    /// Stored keys that the last listing lacked.
    missing: BTreeSet<Vec<u8>>,
    audit_until: Option<Instant>,
    is_audited: bool,
    /// By what was checked: how often.
    judged: BTreeMap<&'static str, u64>,
    violation: Option<Violation>,
}

fn value_of(key: &[u8]) -> Vec<u8> {
    key.repeat(300)
}

/// Whether `key` comes after `other` in a listing. Every key follows the empty one.
fn follows(selection: &Selection, key: &[u8], other: &[u8]) -> bool {
    other.is_empty()
        || if selection.is_descending {
            key < other
        } else {
            key > other
        }
}

fn selects(selection: &Selection, key: &[u8]) -> bool {
    key.starts_with(&selection.prefix)
        && key >= &selection.start[..]
        && (selection.end.is_empty() || key < &selection.end[..])
        && follows(selection, key, &selection.after)
}

impl Ranges {
    pub(crate) fn new(sim: &mut Sim, nodes: usize, seed: u64) -> Self {
        Self {
            endpoint: Endpoint::new(sim.client(generation_quic::Limits::default()), nodes),
            dice: Dice::new(seed),
            keys: BTreeMap::new(),
            writer: Caller::new(DATABASE, sim.now()),
            write: None,
            lister: Caller::new(DATABASE, sim.now()),
            listing: None,
            missing: BTreeSet::new(),
            audit_until: None,
            is_audited: false,
            judged: BTreeMap::new(),
            violation: None,
        }
    }

    /// Ends the writes, and has all keys listed once more.
    pub(crate) fn audit(&mut self, sim: &mut Sim) {
        let until = sim.now() + AUDIT_TIMEOUT;
        sim.wake_at(*self.audit_until.insert(until));
    }

    pub(crate) fn is_done(&self) -> bool {
        self.violation.is_some() || (self.is_audited && self.missing.is_empty())
    }

    pub(crate) fn judge(self) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
        (self.violation.into_iter().collect(), self.judged)
    }

    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        if self.is_done() {
            return;
        }
        if self.audit_until.is_some_and(|until| sim.now() >= until) {
            return self.check("recovery", false, || "no ordered listing ends".to_owned());
        }
        self.endpoint.listen(sim);
        self.endpoint.tick_map(sim);
        if self.endpoint.routes.is_none() {
            return;
        }
        if self.audit_until.is_none() {
            self.advance_write(sim);
        }
        match self.missing.first().cloned() {
            Some(key) => self.read_missing(sim, key),
            None => self.advance_listing(sim),
        }
    }

    fn check(&mut self, property: &'static str, holds: bool, what: impl FnOnce() -> String) {
        *self.judged.entry(property).or_default() += 1;
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { property, what: what() });
        }
    }

    fn shard_of(&self, key: &[u8]) -> u16 {
        self.endpoint.routes.as_ref().map_or(0, |routes| routes.shard_of(key))
    }

    fn any_prefix(&mut self) -> &'static str {
        PREFIXES[self.dice.below(PREFIXES.len() as u64) as usize]
    }

    fn any_key(&mut self) -> Vec<u8> {
        format!("{}{}", self.any_prefix(), self.dice.below(1_000_000)).into_bytes()
    }

    fn next_write(&mut self) -> Write {
        let mut key = self.any_key();
        let stored = self
            .keys
            .range(key.clone()..)
            .find(|(_, known)| **known == Known::Stored);
        if let Some(key) = stored.map(|(key, _)| key.clone()).filter(|_| self.dice.chance(150)) {
            self.keys.insert(key.clone(), Known::Unsure);
            return Write::Delete(key);
        }
        while self.keys.contains_key(&key) {
            key = self.any_key();
        }
        self.keys.insert(key.clone(), Known::Unsure);
        let value = value_of(&key);
        Write::Put(key, value)
    }

    /// A write is attempted once, so that no copy of it can arrive after its answer.
    fn advance_write(&mut self, sim: &mut Sim) {
        let write = self.write.take().unwrap_or_else(|| self.next_write());
        let (key, operation, known) = match &write {
            Write::Put(key, value) => (key, Operation::Put { key, value }, Known::Stored),
            Write::Delete(key) => (key, Operation::Delete { key }, Known::Gone),
        };
        let shard = self.shard_of(key);
        match self.writer.poll(sim, &mut self.endpoint, shard, operation) {
            Poll::Pending => self.write = Some(write),
            Poll::Ready(Err(_)) => {}
            Poll::Ready(Ok(response)) => {
                if response.meta.status() == Some(Status::Ok) {
                    self.keys.insert(key.clone(), known);
                }
                self.writer.pause(sim, Duration::from_millis(1 + self.dice.below(30)));
            }
        }
    }

    fn read_missing(&mut self, sim: &mut Sim, key: Vec<u8>) {
        let shard = self.shard_of(&key);
        let get = Operation::Get { key: &key };
        if let Poll::Ready(Ok(response)) = self.lister.poll(sim, &mut self.endpoint, shard, get) {
            let what = || format!("a listing lacks {}, which existed throughout", key.escape_ascii());
            self.check("ranges", response.meta.status() == Some(Status::NotFound), what);
            self.missing.remove(&key);
            if self.keys.insert(key, Known::Gone) == Some(Known::Stored) {
                *self.judged.entry("ranges_evicted").or_default() += 1;
            }
            self.lister.pause(sim, Duration::from_millis(1));
        }
    }

    fn begin_listing(&mut self) -> Option<Listing> {
        let is_audit = self.audit_until.is_some();
        let mut selection = Selection {
            is_descending: self.dice.chance(500),
            has_values: self.dice.chance(200),
            ..Selection::default()
        };
        if !is_audit && self.dice.chance(300) {
            selection.prefix = self.any_prefix().into();
        }
        for bound in [&mut selection.start, &mut selection.end, &mut selection.after] {
            if !is_audit && self.dice.chance(150) {
                *bound = self.any_key();
            }
        }
        let inside = self.keys.iter().filter(|(key, _)| selects(&selection, key));
        Some(Listing {
            merge: Merge::new(&selection, self.endpoint.routes.as_ref()?.map(), None),
            requests: Vec::new(),
            unlisted: inside.map(|(key, known)| (key.clone(), *known)).collect(),
            selection,
            is_audit,
        })
    }

    fn advance_listing(&mut self, sim: &mut Sim) {
        let Some(mut listing) = self.listing.take().or_else(|| self.begin_listing()) else {
            return;
        };
        if listing.requests.is_empty() {
            let mut previous = listing.merge.cursor().to_vec();
            while let Some(entry) = listing.merge.pop() {
                self.check_entry(&mut listing, &entry, &previous);
                previous = entry.key.to_vec();
            }
            // Short pages make a listing outlast faults and splits.
            listing.requests = listing.merge.requests(1 + self.dice.below(16), 64 << 10);
        }
        let Some(request) = listing.requests.last() else {
            self.check("ranges", listing.merge.is_done(), || "a listing is stuck".to_owned());
            let stored = listing
                .unlisted
                .into_iter()
                .filter(|(_, known)| *known == Known::Stored);
            self.missing.extend(stored.map(|(key, _)| key));
            self.is_audited = listing.is_audit;
            return self.lister.pause(sim, Duration::from_millis(1));
        };
        match self
            .lister
            .poll(sim, &mut self.endpoint, request.shard, request.operation())
        {
            // The cluster is not bootstrapped, or the database is not ordered yet.
            Poll::Ready(Err(Some(Status::InvalidArgument))) => return,
            Poll::Pending | Poll::Ready(Err(_)) => {}
            Poll::Ready(Ok(response)) => {
                let routes = self
                    .endpoint
                    .routes
                    .as_ref()
                    .expect("invariant: an answer comes with a map");
                let accepted = listing.merge.accept(request, &response.body, &(), routes.map());
                self.check("ranges", accepted.is_ok(), || format!("{accepted:?} for {request:?}"));
                listing.requests.pop();
                self.lister.pause(sim, Duration::from_millis(1 + self.dice.below(30)));
            }
        }
        self.listing = Some(listing);
    }

    fn check_entry(&mut self, listing: &mut Listing, entry: &Listed<()>, previous: &[u8]) {
        let key = &entry.key[..];
        let selection = &listing.selection;
        let fault = if !selects(selection, key) || !follows(selection, key, previous) {
            Some("is out of order, or outside the range")
        } else if !self.keys.contains_key(key) {
            Some("was never written")
        } else if listing.unlisted.remove(key) == Some(Known::Gone) {
            Some("was gone when the listing began")
        } else if entry.value.as_deref() != selection.has_values.then(|| value_of(key)).as_deref() {
            Some("has a wrong value")
        } else {
            None
        };
        let what = || format!("the listed key {} {}", key.escape_ascii(), fault.unwrap_or_default());
        self.check("ranges", fault.is_none(), what);
    }
}
