//! Shows the keys of one command to its function (`generation_redis::job::Keyspace`), on an overlay of the engine. The caller has admitted them.

use std::ops::Range;

use bytes::BytesMut;
use generation_engine::collection::{self, Elements};
use generation_engine::{Held as Stored, Opened, Overlay, Shard};
use generation_proto::Limits;
use generation_proto::collection::Kind;
use generation_proto::txn::{Action, ExpireIf, Expiry, Program, Step, TxnReply};
use generation_redis::job::{Element, Held, Keyspace, Setting, stopped};

use super::atomic;
use crate::types::time::ShardTime;

const _: () = assert!(
    Kind::List as u8 == collection::LIST && Kind::ALL.len() == collection::LAST_KIND as usize,
    "the protocol names the engine's kinds"
);

/// See the module.
pub(super) struct Keys<'a> {
    pub(super) overlay: &'a mut Overlay,
    pub(super) shard: &'a mut Shard,
    pub(super) opened: &'a [Opened],
    pub(super) limits: Limits,
    pub(super) time: ShardTime,
}

impl Keys<'_> {
    /// What a read of them needs beside. `seed` decides its random choices.
    pub(super) fn setting(&self, seed: u64) -> Setting {
        Setting {
            database: self.opened.first().map_or(0, |key| key.name().0),
            unix_ms: self.time.to_wall(self.time.now_ms),
            limits: self.limits,
            seed,
        }
    }

    fn stored(&self, key: usize) -> Stored<'_> {
        self.opened
            .get(key)
            .map_or(Stored::Absent, |key| self.overlay.held(self.shard, key))
    }

    fn elements(&self, key: usize) -> Option<Elements<'_>> {
        match self.stored(key) {
            Stored::Collection(elements) => Some(elements),
            Stored::Absent | Stored::String(_) => None,
        }
    }

    fn check(&self) -> Result<(), String> {
        self.overlay
            .check(self.limits.max_txn_len())
            .map_err(|limit| stopped(&limit))
    }

    /// Runs one step of a transaction on a key.
    fn step(&mut self, key: usize, action: Action<'_>) -> Result<(), String> {
        let ((database, key), mut buffer) = (self.opened[key].name(), BytesMut::new());
        let program = Program {
            then: &[Step::new(key, action)],
            ..Program::default()
        };
        let txn = program
            .build(&self.limits, &mut buffer)
            .map_err(|error| stopped(&error))?;
        let answer = self
            .overlay
            .execute(self.shard, database, &atomic::txn(txn.body(), &self.limits, self.time));
        let answer = answer.map_err(|limit| stopped(&limit))?;
        let abort = TxnReply::decode(answer.body()).ok().and_then(|reply| reply.abort);
        abort.map_or(Ok(()), |abort| Err(stopped(&abort.reason.message())))
    }
}

impl Keyspace for Keys<'_> {
    fn held(&self, key: usize) -> Held<'_> {
        match self.stored(key) {
            Stored::Absent => Held::Absent,
            Stored::String(string) => Held::String(string),
            Stored::Collection(elements) => {
                let kind = Kind::from_code(elements.kind()).expect("invariant: the protocol names every kind");
                Held::Collection(kind, elements.size().count)
            }
        }
    }

    fn footprint(&self, key: usize) -> (u64, bool) {
        let key_len = self.opened.get(key).map_or(0, |key| key.name().1.len());
        match self.stored(key) {
            Stored::Absent => (0, true),
            Stored::String(string) => (generation_engine::cost(key_len, string.len()), true),
            Stored::Collection(elements) => (elements.size().cost(key_len), elements.size().is_packed()),
        }
    }

    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>) {
        self.elements(key).map_or((0, None), |elements| elements.search(name))
    }

    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        visit: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool,
    ) {
        if let Some(elements) = self.elements(key) {
            elements.visit(ranks, is_backwards, visit);
        }
    }

    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), String> {
        let spliced = self
            .overlay
            .splice(self.shard, (&self.opened[key], kind as u8), &ranks, added);
        spliced.map_err(|limit| stopped(&limit)).and_then(|()| self.check())
    }

    fn write(&mut self, key: usize, offset: Option<u32>, value: &[u8]) -> Result<(), String> {
        let (expiry, pin) = (Expiry::Never, false);
        let action = offset.map_or(Action::Put { value, expiry, pin }, |offset| Action::SetRange {
            offset,
            value,
        });
        self.step(key, action)
    }

    fn expire(&mut self, key: usize, at_ms: u64) -> Result<(), String> {
        let (expiry, only) = (Expiry::At(at_ms), ExpireIf::Always);
        self.step(key, Action::Expire { expiry, only })
    }

    fn remove(&mut self, key: usize) -> Result<(), String> {
        self.overlay.remove(self.shard, &self.opened[key]);
        self.check()
    }

    fn copy(&mut self, from: usize, to: usize, is_move: bool) -> Result<(), String> {
        self.overlay
            .copy(self.shard, &self.opened[from], &self.opened[to], is_move);
        self.check()
    }
}
