//! Reads one value, in any of its encodings, and passes its items on.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use generation_proto::collection::Kind;

use crate::error::{Error, Problem};
use crate::format::{SCORE_INFINITE, SCORE_MINUS_INFINITE, VALKEY, code};
use crate::input::Input;
use crate::packed::{Element, Elements, Packing};
use crate::stream;

/// Most modules that are counted by name. Damage could otherwise make up any number.
const MAX_LOSSES: usize = 64;

/// Takes the name and the value of each item, with the expiry of a field in Unix milliseconds. Returns whether to go
/// on.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8], Option<u64>) -> bool;

/// What a key holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// A string.
    String,
    /// A collection.
    Collection(Kind),
    /// A type that Generation lacks. It has no items, and counts as a [`Loss`].
    Foreign,
}

/// Something in a dump that Generation cannot hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// A key of the module's type of this name.
    ModuleKey(String),
    /// Data that a module keeps beside the keys, under the name of one of its types.
    ModuleData(String),
    /// A module's note on a key. The key itself is read.
    KeyMetadata,
    /// A library of functions, beyond what a reader keeps of those.
    Function,
    /// A key of Redis's type `array`.
    Array,
    /// What a stream remembers of a producer, to drop its repeated entries. The stream itself is read.
    StreamProducer,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ModuleKey(name) => write!(f, "keys of the module type {name}"),
            Self::ModuleData(name) => write!(f, "data of the module {name}"),
            Self::KeyMetadata => f.write_str("modules' metadata of keys"),
            Self::Function => f.write_str("libraries of functions"),
            Self::Array => f.write_str("keys of the type array"),
            Self::StreamProducer => f.write_str("idempotent producers of streams"),
        }
    }
}

/// How a value is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Encoding {
    String,
    /// A count, then one string for each item, or two for each field.
    Plain(Kind),
    /// The same, with a score after each member.
    Scored {
        is_binary: bool,
    },
    /// One container.
    Packed(Kind, Packing),
    /// A count of ziplists.
    Ziplists,
    /// A count of nodes, each a listpack or one long element.
    Nodes,
    /// The earliest expiry, a count, then for each field its distance from that plus one (0: none), its name and its value.
    Expiring,
    /// The earliest expiry, and a listpack of name, value and expiry (0: none).
    ExpiringListpack,
    /// A count, then for each field its name, its value and its expiry (-1: none).
    ExpiringValkey,
    /// With its revision, from 1.
    Stream(u8),
    Module,
    Array,
}

impl Encoding {
    pub(crate) const fn of(code: u8, version: u16) -> Option<Self> {
        Some(match code {
            code::STRING => Self::String,
            code::LIST => Self::Plain(Kind::List),
            code::SET => Self::Plain(Kind::Set),
            code::HASH => Self::Plain(Kind::Hash),
            code::ZSET_TEXT => Self::Scored { is_binary: false },
            code::ZSET_BINARY => Self::Scored { is_binary: true },
            code::MODULE => Self::Module,
            code::HASH_ZIPMAP => Self::Packed(Kind::Hash, Packing::Zipmap),
            code::LIST_ZIPLIST => Self::Packed(Kind::List, Packing::Ziplist),
            code::SET_INTSET => Self::Packed(Kind::Set, Packing::Intset),
            code::ZSET_ZIPLIST => Self::Packed(Kind::SortedSet, Packing::Ziplist),
            code::HASH_ZIPLIST => Self::Packed(Kind::Hash, Packing::Ziplist),
            code::HASH_LISTPACK => Self::Packed(Kind::Hash, Packing::Listpack),
            code::ZSET_LISTPACK => Self::Packed(Kind::SortedSet, Packing::Listpack),
            code::SET_LISTPACK => Self::Packed(Kind::Set, Packing::Listpack),
            code::LIST_ZIPLISTS => Self::Ziplists,
            code::LIST_NODES => Self::Nodes,
            code::STREAM_1 => Self::Stream(1),
            code::STREAM_2 => Self::Stream(2),
            code::STREAM_3 => Self::Stream(3),
            code::HASH_EXPIRING_VALKEY if version >= VALKEY => Self::ExpiringValkey,
            _ if version >= VALKEY => return None,
            code::HASH_EXPIRING => Self::Expiring,
            code::HASH_EXPIRING_LISTPACK => Self::ExpiringListpack,
            code::STREAM_4 => Self::Stream(4),
            code::STREAM_5 => Self::Stream(5),
            code::ARRAY => Self::Array,
            _ => return None,
        })
    }

    pub(crate) const fn shape(self) -> Shape {
        Shape::Collection(match self {
            Self::String => return Shape::String,
            Self::Module | Self::Array => return Shape::Foreign,
            Self::Plain(kind) | Self::Packed(kind, _) => kind,
            Self::Scored { .. } => Kind::SortedSet,
            Self::Ziplists | Self::Nodes => Kind::List,
            Self::Expiring | Self::ExpiringListpack | Self::ExpiringValkey => Kind::Hash,
            Self::Stream(_) => Kind::Stream,
        })
    }
}

/// See the module.
pub(crate) struct Decoder<R> {
    pub(crate) input: Input<R>,
    pub(crate) losses: BTreeMap<Loss, u64>,
    /// Fields that expire at this time or before are left out.
    now_ms: u64,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl<R: Read> Decoder<R> {
    pub(crate) const fn new(input: Input<R>, now_ms: u64) -> Self {
        Self {
            input,
            losses: BTreeMap::new(),
            now_ms,
            name: Vec::new(),
            value: Vec::new(),
        }
    }

    pub(crate) fn lose(&mut self, loss: Loss, count: u64) -> Result<(), Error> {
        if count > 0 {
            let total = self.losses.entry(loss).or_default();
            *total = total.saturating_add(count);
        }
        if self.losses.len() > MAX_LOSSES {
            return Err(self.input.damaged("it names more than 64 modules"));
        }
        Ok(())
    }

    /// Reads a value. Where [`Input::too_long`] is set afterwards, its items are incomplete.
    pub(crate) fn value(&mut self, encoding: Encoding, visit: Visit<'_>) -> Result<(), Error> {
        match encoding {
            Encoding::String => self.item(Kind::List, visit),
            Encoding::Plain(kind) => (0..self.input.length()?).try_for_each(|_| self.item(kind, visit)),
            Encoding::Scored { is_binary } => (0..self.input.length()?).try_for_each(|_| {
                self.input.string(&mut self.name)?;
                let score = self.score(is_binary)?;
                self.emit(visit(&self.name, &score, None))
            }),
            Encoding::Packed(kind, packing) => self.packed(kind, packing, visit),
            Encoding::Ziplists => {
                (0..self.input.length()?).try_for_each(|_| self.packed(Kind::List, Packing::Ziplist, visit))
            }
            Encoding::Nodes => (0..self.input.length()?).try_for_each(|_| match self.input.length()? {
                1 => self.item(Kind::List, visit),
                2 => self.packed(Kind::List, Packing::Listpack, visit),
                _ => Err(self.input.damaged("a list has a node of an unknown kind")),
            }),
            Encoding::Expiring => {
                let earliest_ms = self.input.time()?.unwrap_or(0);
                (0..self.input.length()?).try_for_each(|_| {
                    let after_ms = self.input.length()?.checked_sub(1);
                    self.field()?;
                    self.expiring(after_ms.map(|after_ms| earliest_ms.saturating_add(after_ms)), visit)
                })
            }
            Encoding::ExpiringValkey => (0..self.input.length()?).try_for_each(|_| {
                self.field()?;
                let at_ms = self.input.time()?;
                self.expiring(at_ms, visit)
            }),
            Encoding::ExpiringListpack => self.expiring_listpack(visit),
            Encoding::Stream(revision) => {
                let producers = stream::read(&mut self.input, revision, &mut |name, value| visit(name, value, None))?;
                self.lose(Loss::StreamProducer, producers)
            }
            Encoding::Module => {
                let name = self.module_name()?;
                self.skip_module_value()?;
                self.lose(Loss::ModuleKey(name), 1)
            }
            Encoding::Array => self.skip_array(),
        }
    }

    fn emit(&self, goes_on: bool) -> Result<(), Error> {
        goes_on.then_some(()).ok_or_else(|| self.input.error(Problem::Stopped))
    }

    fn field(&mut self) -> Result<(), Error> {
        self.input.string(&mut self.name)?;
        self.input.string(&mut self.value).map(drop)
    }

    fn item(&mut self, kind: Kind, visit: Visit<'_>) -> Result<(), Error> {
        self.name.clear();
        self.value.clear();
        match kind {
            Kind::List => _ = self.input.string(&mut self.value)?,
            Kind::Set => _ = self.input.string(&mut self.name)?,
            _ => self.field()?,
        }
        self.emit(visit(&self.name, &self.value, None))
    }

    fn score(&mut self, is_binary: bool) -> Result<[u8; 8], Error> {
        let score = if is_binary {
            checked(f64::from_le_bytes(self.input.array()?))
        } else {
            match self.input.byte()? {
                SCORE_INFINITE => checked(f64::INFINITY),
                SCORE_MINUS_INFINITE => checked(f64::NEG_INFINITY),
                len => {
                    self.value.resize(len.into(), 0);
                    self.input.fill(&mut self.value)?;
                    score_of(Element::Text(&self.value))
                }
            }
        };
        score.ok_or_else(|| self.input.damaged("a score is not a number"))
    }

    fn packed(&mut self, kind: Kind, packing: Packing, visit: Visit<'_>) -> Result<(), Error> {
        if !self.input.string(&mut self.value)? {
            return Ok(());
        }
        let damaged = || self.input.damaged("a packed collection is malformed");
        let mut elements = Elements::new(packing, &self.value).ok_or_else(damaged)?;
        while let Some(first) = elements.next() {
            self.emit(match kind {
                Kind::List => visit(&[], &first.text(), None),
                Kind::Set => visit(&first.text(), &[], None),
                Kind::Hash => visit(&first.text(), &elements.next().ok_or_else(damaged)?.text(), None),
                _ => visit(
                    &first.text(),
                    &elements.next().and_then(score_of).ok_or_else(damaged)?,
                    None,
                ),
            })?;
        }
        Ok(())
    }

    /// Passes on the field that has been read, unless it has expired.
    fn expiring(&self, at_ms: Option<u64>, visit: Visit<'_>) -> Result<(), Error> {
        if at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
            return Ok(());
        }
        self.emit(visit(&self.name, &self.value, at_ms))
    }

    fn expiring_listpack(&mut self, visit: Visit<'_>) -> Result<(), Error> {
        const MALFORMED: &str = "a packed hash is malformed";
        self.input.time()?;
        let mut container = Vec::new();
        if !self.input.string(&mut container)? {
            return Ok(());
        }
        let mut elements = Elements::new(Packing::Listpack, &container).ok_or_else(|| self.input.damaged(MALFORMED))?;
        while let Some(name) = elements.next() {
            let rest = elements.next().zip(elements.number());
            let (value, at_ms) = rest.ok_or_else(|| self.input.damaged(MALFORMED))?;
            (self.name, self.value) = (name.text().into(), value.text().into());
            self.expiring(at_ms.try_into().ok().filter(|at_ms| *at_ms != 0), visit)?;
        }
        Ok(())
    }

    /// Reads the id of a module's type: nine characters of 6 bits, and 10 bits of its version.
    pub(crate) fn module_name(&mut self) -> Result<String, Error> {
        const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let id = self.input.length()?;
        let character = |place: u32| char::from(ALPHABET[(id >> (58 - 6 * place)) as usize & 0x3f]);
        Ok((0..9).map(character).collect())
    }

    /// Passes over what a module has saved: tagged numbers and strings, and the tag 0.
    pub(crate) fn skip_module_value(&mut self) -> Result<(), Error> {
        loop {
            match self.input.length()? {
                0 => return Ok(()),
                1 | 2 => _ = self.input.length()?,
                3 => _ = self.input.array::<4>()?,
                4 => _ = self.input.array::<8>()?,
                5 => self.input.skip_string()?,
                _ => return Err(self.input.damaged("a module's value has an unknown tag")),
            }
        }
    }

    /// Passes over a count, an optional cursor, and for each element its index, a tag, and a string or a number.
    fn skip_array(&mut self) -> Result<(), Error> {
        let count = self.input.length()?;
        let has_cursor = self.input.length()? != 0;
        self.input.skip_lengths(has_cursor.into())?;
        for _ in 0..count {
            self.input.length()?;
            match self.input.length()? {
                0 | 3 => self.input.skip_string()?,
                1 | 2 => _ = self.input.array::<8>()?,
                _ => return Err(self.input.damaged("an array's element has an unknown tag")),
            }
        }
        self.lose(Loss::Array, 1)
    }
}

/// The value of a sorted set's item.
fn checked(score: f64) -> Option<[u8; 8]> {
    (!score.is_nan()).then(|| score.to_le_bytes())
}

fn score_of(element: Element<'_>) -> Option<[u8; 8]> {
    checked(match element {
        Element::Number(number) => number as f64,
        Element::Text(text) => str::from_utf8(text).ok()?.parse().ok()?,
    })
}
