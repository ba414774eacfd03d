//! The fields of a stored hash, with their expiry times. [`generation_proto::collection::expiry`] draws their index.
//!
//! # Invariants
//! - A field that has expired is absent for every command, though it is stored until the log removes it.
//! - Only committed shard time hides a field. A query whose reply depends on a field that is due by its clock alone
//!   fails with [`LONG`], and runs again as a procedure, whose entry advances that time.
//! - Times are in shard time here.

use std::ops::Range;

use generation_proto::collection::Kind::Hash;
use generation_proto::collection::POSITION_LEN;
use generation_proto::collection::expiry::{
    FIRST_POSITION, Indexed, MAX_FIELD_LEN, SECOND_POSITION, after, by_field, by_time, time_in,
};

use super::Call;
use super::members::{self, Name, name_of};
use super::pace::LONG;
use crate::value::Error;

/// The expired fields that a hash may have before those who add expiries help the sweep.
const BACKLOG: u64 = 1_024;

/// What becomes of the expiry of a field that is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    Endless,
    Kept,
    Until(u64),
}

/// A key that is a hash or absent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fields {
    key: usize,
    /// Its elements when it was opened.
    stored: u64,
    is_marked: bool,
}

/// The fields of a hash as a whole.
#[derive(Debug, Clone)]
pub(super) struct Extent {
    pub(super) ranks: Range<u64>,
    /// How many of them have expired.
    pub(super) expired: u64,
}

impl Extent {
    /// The fields that have not expired.
    pub(super) const fn len(&self) -> u64 {
        self.ranks.end - self.ranks.start - self.expired
    }
}

impl Fields {
    #[inline]
    pub(super) fn of(call: &Call<'_>, key: usize) -> Result<Self, Error> {
        let (stored, is_marked) = call.hash(key).ok_or(Error::WRONG_TYPE)?;
        Ok(Self { key, stored, is_marked })
    }

    /// Whether a field may have an expiry.
    pub(super) const fn is_marked(self) -> bool {
        self.is_marked
    }

    /// Checks that a field may be given an expiry.
    pub(super) fn check_expirable(field: &[u8]) -> Result<(), Error> {
        if field.len() > MAX_FIELD_LEN {
            return Err(format!("ERR the name of a field that expires may have {MAX_FIELD_LEN} bytes").into());
        }
        Ok(())
    }

    /// The value of a field.
    #[inline]
    pub(super) fn get<'s>(self, call: &'s Call<'_>, field: &[u8]) -> Result<Option<&'s [u8]>, Error> {
        if self.is_marked {
            return Ok(self.get_expiring(call, field)?.map(|(value, _)| value));
        }
        Ok(call.search(self.key, &name_of(&[], field)).1)
    }

    /// The value and the expiry of a field.
    #[expect(clippy::type_complexity, reason = "a pair that may be absent")]
    pub(super) fn get_expiring<'s>(
        self,
        call: &'s Call<'_>,
        field: &[u8],
    ) -> Result<Option<(&'s [u8], Option<u64>)>, Error> {
        let name = self.name(field);
        let Some(value) = call.search(self.key, &name).1 else {
            return Ok(None);
        };
        let expiry = self.expiry(call, &name);
        Ok((!has_passed(call, expiry)?).then_some((value, expiry)))
    }

    /// The expiry of the field with a stored name, whether or not that has passed.
    pub(super) fn expiry(self, call: &Call<'_>, name: &[u8]) -> Option<u64> {
        let may_have_one = self.is_marked && name.len() <= POSITION_LEN + MAX_FIELD_LEN;
        time_in(may_have_one.then(|| call.search(self.key, &by_field(name)).1)??)
    }

    /// Whether the field with a stored name has not expired.
    pub(super) fn is_live(self, call: &Call<'_>, name: &[u8]) -> Result<bool, Error> {
        has_passed(call, self.expiry(call, name)).map(|has_passed| !has_passed)
    }

    /// The ranks of its fields before any edit, with those that have expired.
    #[inline]
    pub(super) fn ranks(self, call: &Call<'_>) -> Range<u64> {
        let first = self.is_marked.then(|| call.search(self.key, &FIRST_POSITION).0);
        first.unwrap_or(0)..self.stored
    }

    /// Its fields before any edit.
    #[inline]
    pub(super) fn extent(self, call: &Call<'_>) -> Result<Extent, Error> {
        let expired = if self.is_marked { self.count_expired(call)? } else { 0 };
        let ranks = self.ranks(call);
        Ok(Extent { ranks, expired })
    }

    /// Gives the rank of each field that has not expired, by its place among those.
    pub(super) fn live_ranks(self, call: &mut Call<'_>, extent: &Extent) -> Result<impl Fn(u64) -> u64 + use<>, Error> {
        call.check_room(extent.expired as usize * size_of::<u64>())?;
        let first = extent.ranks.start;
        let mut gaps = Vec::new();
        call.walk(self.key, 1..1 + extent.expired, false, |call, (name, value)| {
            if let Some(Indexed::ByTime(_, field)) = Indexed::decode(name, value) {
                gaps.push(call.search(self.key, field).0);
            }
            Ok(true)
        })?;
        gaps.sort_unstable();
        // Each becomes the number of live fields before it.
        (first..).zip(&mut gaps).for_each(|(earlier, gap)| *gap -= earlier);
        Ok(move |place| first + place + gaps.partition_point(|gap| *gap <= place) as u64)
    }

    /// Sets a field whose length has been checked. Returns whether it is new.
    #[inline]
    pub(super) fn put(
        &mut self,
        call: &mut Call<'_>,
        (field, value): (&[u8], &[u8]),
        lifetime: Lifetime,
    ) -> Result<bool, Error> {
        if self.is_plain(lifetime) {
            return call.put(self.key, Hash, (&name_of(&[], field), value));
        }
        self.put_expiring(call, (field, value), lifetime)
    }

    /// Deletes a field. Returns whether there was one.
    #[inline]
    pub(super) fn delete(&mut self, call: &mut Call<'_>, field: &[u8]) -> Result<bool, Error> {
        if !self.is_marked {
            return call.delete(self.key, Hash, &name_of(&[], field));
        }
        let name = self.name(field);
        Ok(self.is_live(call, &name)? && self.remove(call, &name)?)
    }

    /// Sets or removes the expiry of a field that is stored.
    pub(super) fn set_expiry(&mut self, call: &mut Call<'_>, field: &[u8], expiry: Option<u64>) -> Result<(), Error> {
        if expiry.is_some() && !self.is_marked {
            self.mark(call)?;
        }
        let name = self.name(field);
        let Some(at_ms) = expiry else {
            return self.unindex(call, &name);
        };
        if let Some(old_ms) = self.expiry(call, &name) {
            call.delete(self.key, Hash, &by_time(old_ms, &name))?;
        }
        for indexed in [Indexed::ByTime(at_ms, &name), Indexed::ByField(at_ms, &name)] {
            let (name, value) = indexed.encode();
            call.put(self.key, Hash, (&name, &value))?;
        }
        Ok(())
    }

    /// Removes two expired fields if there are many, so that clients cannot add them faster than they go.
    pub(super) fn help_sweep(&mut self, call: &mut Call<'_>) -> Result<(), Error> {
        for _ in 0..2 {
            let indexed = |rank| match call.element(self.key, rank) {
                (name, value) if self.is_marked => Indexed::decode(name, value),
                _ => None,
            };
            if !matches!(indexed(1 + BACKLOG), Some(Indexed::ByTime(at_ms, _)) if at_ms <= call.clock().passed_ms) {
                break;
            }
            if let Some(Indexed::ByTime(_, name)) = indexed(1) {
                let name = name.to_vec();
                self.remove(call, &name)?;
            }
        }
        Ok(())
    }

    /// Whether the write of a field concerns no other element.
    const fn is_plain(self, lifetime: Lifetime) -> bool {
        !self.is_marked && !matches!(lifetime, Lifetime::Until(_))
    }

    fn name(self, field: &[u8]) -> Name {
        let mut name = name_of(&[], field);
        if self.is_marked && name[..POSITION_LEN] < FIRST_POSITION[..] {
            name[..POSITION_LEN].copy_from_slice(&FIRST_POSITION);
        }
        name
    }

    fn count_expired(self, call: &Call<'_>) -> Result<u64, Error> {
        let clock = call.clock();
        let up_to = |at_ms| call.search(self.key, &after(at_ms)).0 - 1;
        let expired = up_to(clock.passed_ms);
        (up_to(clock.due_ms) == expired).then_some(expired).ok_or(LONG)
    }

    fn put_expiring(
        &mut self,
        call: &mut Call<'_>,
        (field, value): (&[u8], &[u8]),
        lifetime: Lifetime,
    ) -> Result<bool, Error> {
        let name = self.name(field);
        let had_expired = !self.is_live(call, &name)?;
        let is_new = call.put(self.key, Hash, (&name, value))?;
        match lifetime {
            Lifetime::Kept if !had_expired => {}
            Lifetime::Kept | Lifetime::Endless => self.unindex(call, &name)?,
            Lifetime::Until(at_ms) => self.set_expiry(call, field, Some(at_ms))?,
        }
        Ok(is_new || had_expired)
    }

    fn remove(&mut self, call: &mut Call<'_>, name: &[u8]) -> Result<bool, Error> {
        let was_stored = call.delete(self.key, Hash, name)?;
        self.unindex(call, name).map(|()| was_stored)
    }

    /// Removes the expiry of a stored name, and the mark once nothing needs it.
    fn unindex(&mut self, call: &mut Call<'_>, name: &[u8]) -> Result<(), Error> {
        if let Some(at_ms) = self.expiry(call, name) {
            call.delete(self.key, Hash, &by_time(at_ms, name))?;
            call.delete(self.key, Hash, &by_field(name))?;
        }
        if self.is_marked && call.search(self.key, &SECOND_POSITION).0 == 1 {
            self.is_marked = false;
            call.splice(self.key, Hash, 0..1, &[])?;
        }
        Ok(())
    }

    /// Makes room for the index, and adds the mark.
    fn mark(&mut self, call: &mut Call<'_>) -> Result<(), Error> {
        while call.search(self.key, &FIRST_POSITION).0 > 0 {
            call.pace()?;
            let (name, value) = call.element(self.key, 0);
            let name = [&FIRST_POSITION, &name[POSITION_LEN..]].concat();
            let value = value.to_vec();
            call.put(self.key, Hash, (&name, &value))?;
            call.splice(self.key, Hash, 0..1, &[])?;
        }
        self.is_marked = true;
        call.splice(self.key, Hash, 0..0, &[(&[], &[])])
    }
}

/// Writes fields of the first key: together while none has an expiry, and otherwise one by one, each with its elements of the index.
/// Its owner ends with [`Writer::finish`].
#[derive(Debug)]
pub(super) struct Writer {
    fields: Fields,
    plain: members::Writer,
    /// The fields that it has added or deleted one by one.
    counted: usize,
}

impl Writer {
    /// A writer of at most `count` fields.
    #[inline]
    pub(super) fn new(call: &Call<'_>, count: usize) -> Result<Self, Error> {
        Ok(Self {
            fields: Fields::of(call, 0)?,
            plain: members::Writer::new(Hash, count),
            counted: 0,
        })
    }

    /// Sets a field whose length has been checked.
    #[inline]
    pub(super) fn put(
        &mut self,
        call: &mut Call<'_>,
        (field, value): (&[u8], &[u8]),
        lifetime: Lifetime,
    ) -> Result<(), Error> {
        if self.fields.is_plain(lifetime) {
            return self.plain.write(call, field, Some(value));
        }
        self.plain.apply(call)?;
        self.counted += usize::from(self.fields.put_expiring(call, (field, value), lifetime)?);
        Ok(())
    }

    #[inline]
    pub(super) fn delete(&mut self, call: &mut Call<'_>, field: &[u8]) -> Result<(), Error> {
        if !self.fields.is_marked {
            return self.plain.write(call, field, None);
        }
        self.counted += usize::from(self.fields.delete(call, field)?);
        Ok(())
    }

    /// Returns how many fields it has added or deleted.
    #[inline]
    pub(super) fn finish(mut self, call: &mut Call<'_>) -> Result<usize, Error> {
        Ok(self.plain.apply(call)? + self.counted)
    }
}

/// Whether an expiry has passed.
pub(super) fn has_passed(call: &Call<'_>, expiry: Option<u64>) -> Result<bool, Error> {
    let Some(at_ms) = expiry else { return Ok(false) };
    match call.clock() {
        clock if at_ms <= clock.passed_ms => Ok(true),
        clock if at_ms <= clock.due_ms => Err(LONG),
        _ => Ok(false),
    }
}
