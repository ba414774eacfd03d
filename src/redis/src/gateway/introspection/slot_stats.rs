//! `CLUSTER SLOT-STATS`. Its only figure is the number of keys, as on a Valkey with its default settings.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use generation_proto::limits::SLOTS;

use crate::command::{Word, integer};
use crate::parser::Args;
use crate::value::{Error, Value};

/// The slots that one command reports, with their keys so far.
#[derive(Debug)]
pub(crate) struct SlotStats {
    /// By slot; `None` for one that is not reported.
    counts: Vec<Option<u64>>,
    /// With `ORDERBY`: how many slots are reported, and whether those with the fewest keys come first.
    order: Option<(usize, bool)>,
}

impl SlotStats {
    /// `owned` has the inclusive ranges of this node's slots.
    pub(crate) fn new(args: Args<'_>, owned: &[[u16; 2]]) -> Result<Self, Error> {
        let (asked, order) = match (Word::new(args.at(2)).as_str(), args.len()) {
            ("slotsrange", 5) => (range(args)?, None),
            ("orderby", _) => (0..=SLOTS - 1, Some(order(args)?)),
            _ => return Err(Error::SYNTAX),
        };
        let mut counts = vec![None; SLOTS.into()];
        for slot in owned.iter().flat_map(|[first, last]| *first..=*last) {
            counts[usize::from(slot)] = asked.contains(&slot).then_some(0);
        }
        Ok(Self { counts, order })
    }

    /// Its memory, in bytes.
    pub(crate) const fn size(&self) -> usize {
        self.counts.len() * size_of::<Option<u64>>()
    }

    pub(crate) fn add_key(&mut self, slot: u16) {
        if let Some(count) = &mut self.counts[usize::from(slot)] {
            *count += 1;
        }
    }

    /// Forgets the keys that were added.
    pub(crate) fn restart(&mut self) {
        self.counts.iter_mut().flatten().for_each(|count| *count = 0);
    }

    pub(crate) fn reply(&self) -> Value<'static> {
        let slots = self.counts.iter().enumerate();
        let mut slots: Vec<_> = slots.filter_map(|(slot, count)| Some((slot, (*count)?))).collect();
        if let Some((limit, is_ascending)) = self.order {
            if is_ascending {
                slots.sort_by_key(|(_, count)| *count);
            } else {
                slots.sort_by_key(|(_, count)| Reverse(*count));
            }
            slots.truncate(limit);
        }
        let describe = |(slot, count): (usize, u64)| {
            let figures = Value::Map(vec![Value::bulk("key-count"), Value::count(count)]);
            Value::Array(vec![Value::count(slot), figures])
        };
        Value::Array(slots.into_iter().map(describe).collect())
    }
}

fn range(args: Args<'_>) -> Result<RangeInclusive<u16>, Error> {
    let slot = |place| {
        let slot = u16::try_from(integer(args.at(place))?)
            .ok()
            .filter(|slot| *slot < SLOTS);
        slot.ok_or(Error::new("ERR Invalid or out of range slot"))
    };
    let first = slot(3)?;
    let last = slot(4)?;
    if first > last {
        return Err(format!("ERR Start slot number {first} is greater than end slot number {last}").into());
    }
    Ok(first..=last)
}

fn order(args: Args<'_>) -> Result<(usize, bool), Error> {
    if Word::new(args.at(3)).as_str() != "key-count" {
        return Err(Error::new("ERR Unrecognized sort metric for ORDERBY."));
    }
    let mut limit = 16;
    let mut is_ascending = false;
    let mut options = args.from(4);
    while let Some(option) = options.next() {
        match Word::new(option).as_str() {
            "limit" => limit = integer(options.next().ok_or(Error::SYNTAX)?)?,
            direction @ ("asc" | "desc") => is_ascending = direction == "asc",
            _ => return Err(Error::SYNTAX),
        }
    }
    if !(1..=SLOTS.into()).contains(&limit) {
        return Err(Error::new(
            "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).",
        ));
    }
    Ok((limit.cast_unsigned() as usize, is_ascending))
}
