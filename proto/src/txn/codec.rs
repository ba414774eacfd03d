//! The encoding of a transaction's body. Every value has exactly one encoding.
//!
//! Logs store these bytes: see `body` before changing what the decoder accepts.

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{I64, U16, U32, U64};

use super::{Action, Compare, ExpireIf, Expiry, Program, Relation, Step, Test};
use crate::error::RequestError;
use crate::opcode::Opcode;
use crate::wire::{take, take_bytes};

pub(super) const HEAD_LEN: usize = 8;

/// The most bytes of a step beside its keys and values: action and flags, the key's length, a test, an expiry, and an increment's numbers.
pub(super) const MAX_STEP_OVERHEAD: usize = 2 + 2 + 9 + 9 + 3 * 8;

/// The transaction's flag.
pub(super) const CONTINUE_ON_ERROR: u8 = 1;

/// A step's flags. The second is `pin` for a put and `if_absent` for a rename.
const RETURNS_VALUE: u8 = 1;
const MODIFIER: u8 = 2;

pub(super) struct Head {
    pub(super) compares: usize,
    pub(super) then: usize,
    pub(super) otherwise: usize,
}

/// The offset of the first key in a body that begins with a comparison, or with a step.
pub(super) const fn first_key_at(is_compare: bool) -> usize {
    HEAD_LEN + if is_compare { 2 } else { 4 }
}

/// Appends a program whose counts and lengths have been checked.
pub(super) fn encode(program: &Program<'_>, out: &mut BytesMut) {
    out.put_u8(u8::from(program.continue_on_error) * CONTINUE_ON_ERROR);
    out.put_u8(0);
    for count in [program.compares.len(), program.then.len(), program.otherwise.len()] {
        out.put_u16_le(count as u16);
    }
    for compare in program.compares {
        put_key(compare.key, out);
        put_test(compare.test, out);
    }
    for step in program.then.iter().chain(program.otherwise) {
        put_step(step, out);
    }
}

fn put_step(step: &Step<'_>, out: &mut BytesMut) {
    let (code, modifier) = match step.action {
        Action::Get => (0, false),
        Action::Put { pin, .. } => (1, pin),
        Action::Delete => (2, false),
        Action::Incr { .. } => (3, false),
        Action::Expire { .. } => (4, false),
        Action::Append { .. } => (5, false),
        Action::SetRange { .. } => (6, false),
        Action::Rename { if_absent, .. } => (7, if_absent),
    };
    out.put_u8(code);
    out.put_u8((u8::from(step.returns_value) * RETURNS_VALUE) | (u8::from(modifier) * MODIFIER));
    put_key(step.key, out);
    put_test(step.condition, out);
    match step.action {
        Action::Get | Action::Delete => {}
        Action::Put { value, expiry, .. } => {
            put_expiry(expiry, out);
            put_value(value, out);
        }
        Action::Incr {
            delta,
            min,
            max,
            expiry,
        } => {
            put_expiry(expiry, out);
            for number in [delta, min, max] {
                out.put_i64_le(number);
            }
        }
        Action::Expire { expiry, only } => {
            put_expiry(expiry, out);
            out.put_u8(only as u8);
        }
        Action::Append { value } => put_value(value, out),
        Action::SetRange { offset, value } => {
            out.put_u32_le(offset);
            put_value(value, out);
        }
        Action::Rename { to, .. } => put_key(to, out),
    }
}

fn put_key(key: &[u8], out: &mut BytesMut) {
    out.put_u16_le(key.len() as u16);
    out.put_slice(key);
}

fn put_value(value: &[u8], out: &mut BytesMut) {
    out.put_u32_le(value.len() as u32);
    out.put_slice(value);
}

fn put_test(test: Test<'_>, out: &mut BytesMut) {
    match test {
        Test::Always => out.put_u8(0),
        Test::Absent => out.put_u8(1),
        Test::Present => out.put_u8(2),
        Test::Version(relation, version) => {
            out.put_u8(0x10 | relation as u8);
            out.put_u64_le(version);
        }
        Test::Value(relation, value) => {
            out.put_u8(0x20 | relation as u8);
            put_value(value, out);
        }
    }
}

fn put_expiry(expiry: Expiry, out: &mut BytesMut) {
    let (code, ms) = match expiry {
        Expiry::Never => (0, None),
        Expiry::Keep => (1, None),
        Expiry::After(ms) => (2, Some(ms)),
        Expiry::At(ms) => (3, Some(ms)),
    };
    out.put_u8(code);
    if let Some(ms) = ms {
        out.put_u64_le(ms);
    }
}

pub(super) fn head(rest: &mut &[u8]) -> Result<Head, RequestError> {
    let cut = RequestError::BodyLength(Opcode::Txn, rest.len());
    let &[flags, reserved]: &[u8; 2] = take(rest).ok_or(cut)?;
    let counts: &[U16; 3] = take(rest).ok_or(cut)?;
    if flags & !CONTINUE_ON_ERROR != 0 || reserved != 0 {
        return Err(RequestError::ReservedField(Opcode::Txn));
    }
    let [compares, then, otherwise] = counts.map(|count| usize::from(count.get()));
    Ok(Head {
        compares,
        then,
        otherwise,
    })
}

pub(super) fn compare<'a>(rest: &mut &'a [u8]) -> Option<Compare<'a>> {
    Some(Compare {
        key: key(rest)?,
        test: test(rest)?,
    })
}

pub(super) fn step<'a>(rest: &mut &'a [u8]) -> Option<Step<'a>> {
    let &[code, flags]: &[u8; 2] = take(rest)?;
    let step_key = key(rest)?;
    let condition = test(rest)?;
    let allowed = RETURNS_VALUE | if matches!(code, 1 | 7) { MODIFIER } else { 0 };
    if flags & !allowed != 0 {
        return None;
    }
    let modifier = flags & MODIFIER != 0;
    let action = match code {
        0 => Action::Get,
        1 => Action::Put {
            expiry: expiry(rest)?,
            value: value(rest)?,
            pin: modifier,
        },
        2 => Action::Delete,
        3 => Action::Incr {
            expiry: expiry(rest)?,
            delta: take::<I64>(rest)?.get(),
            min: take::<I64>(rest)?.get(),
            max: take::<I64>(rest)?.get(),
        },
        4 => Action::Expire {
            expiry: expiry(rest)?,
            only: expire_if(*take(rest)?)?,
        },
        5 => Action::Append { value: value(rest)? },
        6 => Action::SetRange {
            offset: take::<U32>(rest)?.get(),
            value: value(rest)?,
        },
        7 => Action::Rename {
            to: key(rest)?,
            if_absent: modifier,
        },
        _ => return None,
    };
    Some(Step {
        key: step_key,
        action,
        condition,
        returns_value: flags & RETURNS_VALUE != 0,
    })
}

fn key<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take::<U16>(rest)?.get();
    take_bytes(rest, len.into())
}

fn value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take::<U32>(rest)?.get();
    take_bytes(rest, len as usize)
}

fn test<'a>(rest: &mut &'a [u8]) -> Option<Test<'a>> {
    let code: u8 = *take(rest)?;
    let relation = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater][usize::from(code & 3)];
    Some(match code {
        0 => Test::Always,
        1 => Test::Absent,
        2 => Test::Present,
        0x10..=0x13 => Test::Version(relation, take::<U64>(rest)?.get()),
        0x20..=0x23 => Test::Value(relation, value(rest)?),
        _ => return None,
    })
}

fn expiry(rest: &mut &[u8]) -> Option<Expiry> {
    Some(match *take::<u8>(rest)? {
        0 => Expiry::Never,
        1 => Expiry::Keep,
        2 => Expiry::After(take::<U64>(rest)?.get()),
        3 => Expiry::At(take::<U64>(rest)?.get()),
        _ => return None,
    })
}

const fn expire_if(code: u8) -> Option<ExpireIf> {
    Some(match code {
        0 => ExpireIf::Always,
        1 => ExpireIf::Unset,
        2 => ExpireIf::Set,
        3 => ExpireIf::Later,
        4 => ExpireIf::Earlier,
        5 => ExpireIf::SetAndEarlier,
        _ => return None,
    })
}
