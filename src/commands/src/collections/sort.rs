//! `SORT` and `SORT_RO`. The keys that the patterns of `BY` and `GET` name must be in the slot, and the caller must be allowed to read them.

use generation_proto::collection::Kind;

use super::fields::Fields;
use super::members::{member_of, ranked};
use super::pace::{BATCH_BYTES, WINDOW};
use super::pile::Pile;
use super::{Call, Held, Outcome, count, reply};
use crate::number::parse_f64;
use crate::parser::Args;
use crate::value::{Error, Value};
use crate::word::{Word, integer};

/// What reading a number or building a key counts as, in Lua instructions.
const ELEMENT_WORK: usize = 4;

/// What a pattern makes of an element.
#[derive(Debug, Clone, Copy)]
enum Pattern<'a> {
    Itself,
    Nothing,
    /// The string at the key that has the element between two parts, or a field of the hash there.
    Key([&'a [u8]; 2], Option<&'a [u8]>),
}

impl<'a> Pattern<'a> {
    fn new(text: &'a [u8]) -> Self {
        let Some(star) = text.iter().position(|byte| *byte == b'*') else {
            return if text == b"#" { Self::Itself } else { Self::Nothing };
        };
        let before = &text[..star];
        let after = &text[star + 1..];
        match after.windows(2).position(|pair| pair == b"->") {
            Some(arrow) if arrow + 2 < after.len() => Self::Key([before, &after[..arrow]], Some(&after[arrow + 2..])),
            _ => Self::Key([before, after], None),
        }
    }

    /// The key that it names, if there can be one.
    fn key(self, element: &[u8], max_len: usize) -> Option<Vec<u8>> {
        let Self::Key([before, after], _) = self else {
            return None;
        };
        (1..=max_len)
            .contains(&(before.len() + element.len() + after.len()))
            .then(|| [before, element, after].concat())
    }
}

#[derive(Debug)]
struct Options<'a> {
    /// `Nothing`: it does not sort.
    by: Pattern<'a>,
    gets: Vec<Pattern<'a>>,
    is_descending: bool,
    is_lexical: bool,
    skipped: usize,
    most: usize,
    /// The position of the key that gets the result.
    destination: Option<usize>,
}

impl<'a> Options<'a> {
    fn new(args: Args<'a>, may_store: bool) -> Result<Self, Error> {
        let mut at = 2;
        let mut options = Self {
            by: Pattern::Itself,
            gets: Vec::new(),
            is_descending: false,
            is_lexical: false,
            skipped: 0,
            most: usize::MAX,
            destination: None,
        };
        while at < args.len() {
            let word = Word::new(args.at(at));
            at += 1;
            match (word.as_str(), args.len() - at) {
                (word @ ("asc" | "desc"), _) => options.is_descending = word == "desc",
                ("alpha", _) => options.is_lexical = true,
                ("limit", 2..) => {
                    options.skipped = integer(args.at(at))?.try_into().unwrap_or(0);
                    (options.most, at) = (integer(args.at(at + 1))?.try_into().unwrap_or(usize::MAX), at + 2);
                }
                ("store", 1..) if may_store => (options.destination, at) = (Some(at), at + 1),
                ("by", 1..) => {
                    options.by = match (options.by, Pattern::new(args.at(at))) {
                        (Pattern::Nothing, _) | (_, Pattern::Itself) => Pattern::Nothing,
                        (_, by) => by,
                    };
                    at += 1;
                }
                ("get", 1..) => {
                    options.gets.push(Pattern::new(args.at(at)));
                    at += 1;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        if options.gets.is_empty() {
            options.gets.push(Pattern::Itself);
        }
        Ok(options)
    }
}

/// The position of the key that `SORT` stores in.
pub(crate) fn destination(args: Args<'_>) -> Option<usize> {
    Options::new(args, true).ok()?.destination
}

/// Gives `take` each element with what its pattern makes of it.
fn look_up<'e>(
    call: &mut Call<'_>,
    mut wanted: impl Iterator<Item = (Pattern<'e>, &'e [u8])>,
    mut take: impl FnMut(&Call<'_>, &[u8], Option<&[u8]>) -> Result<(), Error>,
) -> Result<(), Error> {
    let max_len = call.setting.limits.max_key_len;
    let mut has_opened = false;
    loop {
        let mut batch = Vec::new();
        let mut keys = Vec::new();
        let mut bytes = 0;
        for (pattern, element) in wanted.by_ref().take(WINDOW) {
            let key = pattern.key(element, max_len);
            batch.push((pattern, element, key.is_some().then_some(1 + keys.len())));
            bytes += key.as_ref().map_or(0, Vec::len);
            keys.extend(key);
            if bytes > BATCH_BYTES {
                break;
            }
        }
        if batch.is_empty() {
            return if has_opened { call.open_own() } else { Ok(()) };
        }
        if !keys.is_empty() {
            has_opened = true;
            call.open_others(keys)?;
        }
        for (pattern, element, key) in batch {
            call.pace()?;
            call.spend(ELEMENT_WORK);
            let value = match (pattern, key.map(|key| (key, call.held(key)))) {
                (Pattern::Itself, _) => Some(element.into()),
                (Pattern::Key(_, None), Some((key, Held::String(len)))) => {
                    call.check_copy(len)?;
                    Some(call.read(key, 0..len))
                }
                (Pattern::Key(_, Some(field)), Some((key, Held::Collection(Kind::Hash, _)))) => {
                    Fields::of(call, key)?.get(call, field)?.map(Into::into)
                }
                _ => None,
            };
            take(call, element, value.as_deref())?;
        }
    }
}

/// What an element is sorted by: a number, and then the text that follows the element's `len` bytes, if it has one.
#[derive(Debug, Clone, Copy)]
struct Weight {
    number: f64,
    len: u32,
}

/// The first key's elements in the order of their weights.
fn sorted(call: &mut Call<'_>, elements: &Pile<Weight>, options: &Options<'_>) -> Result<Pile<Weight>, Error> {
    let mut weighed = Pile::new();
    look_up(
        call,
        elements.iter().map(|(element, _)| (options.by, element)),
        |call, element, value| {
            call.spend_bytes(value.map_or(0, <[u8]>::len));
            let (number, text): (_, &[u8]) = match value {
                None if options.is_lexical => (Some(-1.0), &[]),
                Some(text) if options.is_lexical && matches!(options.by, Pattern::Key(..)) => (Some(0.0), text),
                Some(text @ [_, ..]) if !options.is_lexical => (parse_f64(text.trim_ascii_start()), &[]),
                _ => (Some(0.0), &[]),
            };
            let number = number.ok_or(Error::new("ERR One or more scores can't be converted into double"))? + 0.0;
            weighed.push(
                call,
                &[element, text],
                Weight {
                    number,
                    len: element.len() as u32,
                },
            )
        },
    )?;
    weighed.sort(call, |(left, left_weight), (right, right_weight)| {
        let left = left.split_at(left_weight.len as usize);
        let right = right.split_at(right_weight.len as usize);
        let order = left_weight
            .number
            .total_cmp(&right_weight.number)
            .then_with(|| (left.1, left.0).cmp(&(right.1, right.0)));
        if options.is_descending { order.reverse() } else { order }
    })?;
    Ok(weighed)
}

pub(crate) fn sort(call: &mut Call<'_>, may_store: bool) -> Outcome {
    let mut options = Options::new(call.args, may_store)?;
    let (kind, len) = match call.held(0) {
        Held::Absent => (Kind::List, 0),
        Held::Collection(kind @ (Kind::List | Kind::Set), len) => (kind, len),
        Held::Collection(Kind::SortedSet, stored) => (Kind::SortedSet, stored / 2),
        Held::Collection(..) | Held::String(_) => return Err(Error::WRONG_TYPE),
    };
    // A set has no order to keep, so Redis stores its members in lexical order.
    if kind == Kind::Set && matches!(options.by, Pattern::Nothing) {
        (options.by, options.is_lexical) = (Pattern::Itself, true);
    }
    let mut ranks = 0..len;
    let is_sorted = !matches!(options.by, Pattern::Nothing);
    if !is_sorted {
        let start = len.min(std::mem::take(&mut options.skipped) as u64);
        let end = len.min(start.saturating_add(options.most as u64));
        ranks = if options.is_descending {
            len - end..len - start
        } else {
            start..end
        };
    }
    let mut elements = Pile::new();
    call.walk(0, ranks, options.is_descending, |call, (name, value)| {
        let element = match kind {
            Kind::List => value,
            Kind::Set => member_of(name),
            _ => ranked(name).0,
        };
        elements
            .push(
                call,
                &[element],
                Weight {
                    number: 0.0,
                    len: element.len() as u32,
                },
            )
            .map(|()| true)
    })?;
    if is_sorted {
        elements = sorted(call, &elements, &options)?;
    }
    let chosen = elements.iter().skip(options.skipped).take(options.most);
    let wanted = chosen.flat_map(|(bytes, weight)| {
        options
            .gets
            .iter()
            .map(|pattern| (*pattern, &bytes[..weight.len as usize]))
    });
    if options.destination.is_none() {
        let mut rows = call.rows();
        look_up(call, wanted, |call, _, value| {
            call.show(&mut rows, &value.map_or(Value::Nil, |value| Value::Bulk(value.into())))
        })?;
        return reply(rows.array());
    }
    let mut values = Pile::new();
    look_up(call, wanted, |call, _, value| {
        values.push(call, &[value.unwrap_or_default()], ())
    })?;
    call.remove(1)?;
    call.insert((1, Kind::List), 0, values.iter().map(|(value, ())| (&[][..], value)))?;
    count(values.len())
}
