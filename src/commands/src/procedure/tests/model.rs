//! A draft in memory that measures what it is asked to do, by prices of its own.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use bytes::BytesMut;
use generation_proto::collection::{BY_MEMBER, BY_SCORE, Kind};
use generation_proto::txn::{Action, Outcome, Step, StepResult, Txn, TxnReply};
use siphasher::sip::SipHasher13;

use crate::procedure::moves::MoveStep;
use crate::procedure::{Access, Draft, Element, Held, Keyspace, Listing, LongString};

/// The most that one edit may add, unless it is one element or a stream's entry with its state.
const EDIT_BYTES: usize = 256 << 10;

type Pair = (Rc<[u8]>, Rc<[u8]>);

#[derive(Clone)]
enum Stored {
    String(Vec<u8>),
    Collection(Kind, VecDeque<Pair>),
}

#[derive(Clone, Default)]
pub(super) struct Model {
    entries: BTreeMap<Vec<u8>, Rc<Stored>>,
    /// The keys of the current call.
    open: Vec<Vec<u8>>,
    /// The keys as a listing found them at its first page.
    listed: Vec<Vec<u8>>,
    reply: BytesMut,
    /// In Lua instructions.
    pub(super) work: Cell<usize>,
    /// The splices so far.
    pub(super) edits: usize,
    /// Whether a turn of a function has left its first key with fewer elements than it found.
    pub(super) has_shortened: bool,
}

impl Model {
    /// The bytes of a collection's elements.
    pub(super) fn len_bytes(&self, key: &[u8]) -> usize {
        match self.entries.get(key).map(|stored| &**stored) {
            Some(Stored::Collection(_, elements)) => {
                elements.iter().map(|(name, value)| name.len() + value.len()).sum()
            }
            _ => 0,
        }
    }

    /// The stored names and values of a collection.
    pub(super) fn elements(&self, key: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        match self.entries.get(key).map(|stored| &**stored) {
            Some(Stored::Collection(_, elements)) => elements
                .iter()
                .map(|(name, value)| (name.to_vec(), value.to_vec()))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Rewrites all sorted sets as format 7 stored them, with every member whole in the index.
    pub(super) fn store_members_whole(&mut self) {
        for stored in self.entries.values_mut() {
            let Stored::Collection(Kind::SortedSet, elements) = Rc::make_mut(stored) else {
                continue;
            };
            elements.retain(|(name, _)| name[0] == BY_SCORE);
            let indexed = |(name, _): &Pair| -> Pair {
                let (score, member) = name[1..].split_at(8);
                let position = (SipHasher13::new().hash(member) as u32).to_be_bytes();
                ([&[BY_MEMBER][..], &position, member].concat().into(), score.into())
            };
            let mut index: Vec<_> = elements.iter().map(indexed).collect();
            index.sort();
            elements.extend(index);
        }
    }

    fn spend(&self, work: usize, bytes: usize) {
        self.work.set(self.work.get() + work + bytes / 16);
    }

    fn stored(&self, key: usize) -> Option<&Stored> {
        self.entries.get(&self.open[key]).map(Rc::as_ref)
    }
}

impl Draft for Model {
    /// Steps other than reads, puts and deletions change nothing.
    fn execute(&mut self, _: u8, txn: Txn<'_>) -> Result<&[u8], String> {
        let step = txn.then().next().unwrap();
        let before = match step.action {
            Action::Put { value, .. } => self
                .entries
                .insert(step.key.to_vec(), Rc::new(Stored::String(value.to_vec()))),
            Action::Delete => self.entries.remove(step.key),
            _ => self.entries.get(step.key).cloned(),
        };
        let is_done = before.is_some() || matches!(step.action, Action::Put { .. });
        let result = StepResult {
            outcome: if is_done { Outcome::Done } else { Outcome::NotFound },
            version: is_done.into(),
            value: match before.as_deref() {
                Some(Stored::String(value)) if step.returns_value => Some(value),
                _ => None,
            },
            ..StepResult::default()
        };
        self.reply.clear();
        let results = vec![result];
        TxnReply {
            succeeded: true,
            results,
            ..TxnReply::default()
        }
        .encode(&mut self.reply);
        self.spend(60, txn.body().len() + self.reply.len());
        Ok(&self.reply)
    }

    fn continue_step(&mut self, _: u8, _: &Step<'_>) -> Result<StepResult<'static>, String> {
        unreachable!("no value is long")
    }

    fn share(&mut self, _: u8, _: &[u8]) -> Result<Option<Rc<dyn LongString>>, String> {
        unreachable!("no value is long")
    }

    fn with_keys(
        &mut self,
        keys: &[(u8, &[u8], Access)],
        run: &mut dyn FnMut(&mut dyn Keyspace),
    ) -> Result<(), String> {
        self.open = keys.iter().map(|(_, key, _)| key.to_vec()).collect();
        self.spend(20 * keys.len(), self.open.iter().map(Vec::len).sum());
        let len = |model: &Self| match model.held(0) {
            Held::Collection(_, len) => len,
            Held::Absent | Held::String(_) => 0,
        };
        let before = len(self);
        run(self);
        self.has_shortened |= len(self) < before;
        Ok(())
    }

    fn list(&mut self, listing: Listing<'_>, visit: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String> {
        let (cursor, len) = listing.page;
        if cursor == 0 {
            self.listed = self.entries.keys().cloned().collect();
        }
        let page = self.listed.iter().skip(cursor as usize).take(len);
        let seen = page.inspect(|key| visit(key, 0)).count();
        self.spend(10 * seen, 0);
        Ok((if seen < len { 0 } else { cursor + seen as u32 }, seen))
    }

    fn permits(&self, _: u8, _: Txn<'_>) -> bool {
        true
    }

    fn covers(&self, _: u8) -> bool {
        true
    }

    fn check_publish(&mut self, _: u8, _: &[u8]) -> Result<(), String> {
        unreachable!("no procedure publishes")
    }

    fn admit_flush(&mut self, _: u8) -> Result<(), String> {
        Ok(())
    }

    fn move_step(&mut self, _: u8, _: MoveStep<'_>) -> Result<i64, String> {
        unreachable!("no key leaves the shard")
    }

    fn keep(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn discard(&mut self) {}

    fn is_full(&self) -> bool {
        false
    }
}

impl Keyspace for Model {
    fn held(&self, key: usize) -> Held {
        match self.open.get(key).and_then(|_| self.stored(key)) {
            None => Held::Absent,
            Some(Stored::String(string)) => Held::String(string.len()),
            Some(Stored::Collection(kind, elements)) => Held::Collection(*kind, elements.len() as u64),
        }
    }

    fn read(&self, key: usize, range: Range<usize>) -> Cow<'_, [u8]> {
        match self.open.get(key).and_then(|_| self.stored(key)) {
            Some(Stored::String(string)) => string
                .get(range.start..range.end.min(string.len()))
                .unwrap_or_default()
                .into(),
            _ => Cow::default(),
        }
    }

    fn footprint(&self, _: usize) -> (u64, bool) {
        (0, false)
    }

    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>) {
        self.spend(60, name.len());
        let Some(Stored::Collection(_, elements)) = self.stored(key) else {
            return (0, None);
        };
        match elements.binary_search_by(|(own, _)| own[..].cmp(name)) {
            Ok(rank) => (rank as u64, Some(&elements[rank].1)),
            Err(rank) => (rank as u64, None),
        }
    }

    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        visit: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool,
    ) {
        self.spend(60, 0);
        if let Some(Stored::Collection(_, elements)) = self.stored(key) {
            let mut ranks = ranks.start as usize..elements.len().min(ranks.end as usize);
            while let Some(rank) = if is_backwards { ranks.next_back() } else { ranks.next() } {
                self.spend(2, 0);
                if !visit(&elements[rank].0, &elements[rank].1) {
                    break;
                }
            }
        }
    }

    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), String> {
        let bytes = added.iter().map(|(name, value)| name.len() + value.len()).sum();
        assert!(added.len() <= 2 || bytes <= EDIT_BYTES, "one edit adds {bytes} bytes");
        self.spend(100 + 10 * added.len(), bytes);
        self.edits += 1;
        let empty = || Rc::new(Stored::Collection(kind, VecDeque::new()));
        let stored = self.entries.entry(self.open[key].clone()).or_insert_with(empty);
        let Stored::Collection(own, elements) = Rc::make_mut(stored) else {
            panic!("an edit of a string");
        };
        assert_eq!(*own, kind);
        elements.drain(ranks.start as usize..ranks.end as usize);
        for (rank, (name, value)) in (ranks.start as usize..).zip(added) {
            let is_in_order =
                (rank == 0 || *elements[rank - 1].0 < **name) && elements.get(rank).is_none_or(|next| **name < *next.0);
            assert!(kind == Kind::List || is_in_order, "an edit breaks the order");
            elements.insert(rank, ((*name).into(), (*value).into()));
        }
        if elements.is_empty() { self.remove(key) } else { Ok(()) }
    }

    fn write(&mut self, key: usize, offset: Option<u32>, bytes: &[u8]) -> Result<(), String> {
        let (mut string, at) = match (self.held(key), offset) {
            (Held::String(len), Some(at)) => (self.read(key, 0..len).into_owned(), at as usize),
            (_, at) => (Vec::new(), at.unwrap_or(0) as usize),
        };
        // A page, the zeros before the bytes, and those.
        let paged = string.len().min(4 << 10) + at.saturating_sub(string.len()) + bytes.len();
        string.resize(string.len().max(at + bytes.len()), 0);
        string[at..at + bytes.len()].copy_from_slice(bytes);
        self.spend(100, paged);
        self.entries
            .insert(self.open[key].clone(), Rc::new(Stored::String(string)));
        Ok(())
    }

    fn expire(&mut self, _: usize, _: u64) -> Result<(), String> {
        Ok(())
    }

    fn remove(&mut self, key: usize) -> Result<(), String> {
        self.entries.remove(&self.open[key]);
        Ok(())
    }

    fn copy(&mut self, from: usize, to: usize, _: bool) -> Result<(), String> {
        let stored = Rc::clone(&self.entries[&self.open[from]]);
        self.entries.insert(self.open[to].clone(), stored);
        Ok(())
    }
}
