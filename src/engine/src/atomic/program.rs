//! Reads the body of a transaction.

use std::cmp::Ordering;

use crate::codec::Reader;

/// Most comparisons and steps in one transaction.
pub const MAX_STEPS: usize = 1024;

const HEAD_LEN: usize = 8;
const CONTINUE_ON_ERROR: u8 = 1;

/// A step's flags. The second is `pin` for a put and `if_absent` for a rename.
const RETURNS_VALUE: u8 = 1;
const MODIFIER: u8 = 2;

/// A transaction's body that has been checked from end to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program<'a> {
    body: &'a [u8],
    /// Where the two lists of steps begin.
    starts: [u32; 2],
    most_steps: u16,
    most_changes: u16,
}

/// Holds if an ordering is, or is not, this one.
#[derive(Debug, Clone, Copy)]
pub struct Relation(pub Ordering, pub bool);

/// A condition on a key.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "they are the protocol's")]
pub enum Test<'a> {
    Always,
    Absent,
    Present,
    Version(Relation, u64),
    Value(Relation, &'a [u8]),
}

/// The expiry that a write gives a key, in milliseconds.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "they are the protocol's")]
pub enum Expiry {
    Never,
    Keep,
    After(u64),
    At(u64),
}

/// A condition on a key's expiry.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "they are the protocol's")]
pub enum ExpireIf {
    Always,
    Unset,
    Set,
    Later,
    Earlier,
    SetAndEarlier,
}

/// What a step does.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "they are the protocol's")]
pub enum Action<'a> {
    Get,
    Put {
        value: &'a [u8],
        expiry: Expiry,
        pin: bool,
    },
    Delete,
    Incr {
        expiry: Expiry,
        delta: i64,
        min: i64,
        max: i64,
    },
    Expire {
        expiry: Expiry,
        only: ExpireIf,
    },
    Append {
        value: &'a [u8],
    },
    SetRange {
        offset: u32,
        value: &'a [u8],
    },
    Rename {
        to: &'a [u8],
        if_absent: bool,
    },
}

/// One step of a transaction.
#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    /// Not empty.
    pub key: &'a [u8],
    /// Unless it holds, the step does nothing.
    pub condition: Test<'a>,
    /// What it does.
    pub action: Action<'a>,
    /// Its result has the key's earlier value.
    pub returns_value: bool,
}

impl Relation {
    /// `None` stands for an absent key's value, which differs from every value and has no order.
    pub(crate) fn holds(self, ordering: Option<Ordering>) -> bool {
        (ordering == Some(self.0)) == self.1
    }
}

impl<'a> Program<'a> {
    /// `None` if `body` is no transaction.
    pub fn parse(body: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(body);
        let (flags, reserved) = (reader.u8()?, reader.u8()?);
        let counts = [reader.u16()?, reader.u16()?, reader.u16()?];
        let total: usize = counts.map(usize::from).iter().sum();
        if flags & !CONTINUE_ON_ERROR != 0 || reserved != 0 || !(1..=MAX_STEPS).contains(&total) {
            return None;
        }
        for _ in 0..counts[0] {
            compare(&mut reader)?;
        }
        let (mut starts, mut most_changes) = ([0; 2], 0);
        for (start, count) in starts.iter_mut().zip(&counts[1..]) {
            *start = u32::try_from(body.len() - reader.remaining()).ok()?;
            let mut changes = 0;
            for _ in 0..*count {
                changes += match step(&mut reader)?.action {
                    Action::Get => 0,
                    Action::Rename { .. } => 2,
                    _ => 1,
                };
            }
            most_changes = changes.max(most_changes);
        }
        (reader.remaining() == 0).then_some(Self {
            body,
            starts,
            most_steps: counts[1].max(counts[2]),
            most_changes,
        })
    }

    /// The bytes that it was parsed from.
    pub const fn body(&self) -> &'a [u8] {
        self.body
    }

    /// Every key that it names, in order, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let of_step = |step: Step<'a>| match step.action {
            Action::Rename { to, .. } => [Some(step.key), Some(to)],
            _ => [Some(step.key), None],
        };
        let steps = self.steps(true).chain(self.steps(false));
        self.compares()
            .map(|(key, _)| key)
            .chain(steps.flat_map(of_step).flatten())
    }

    /// The most changes that either list makes.
    pub fn most_changes(&self) -> usize {
        self.most_changes.into()
    }

    pub(crate) fn most_steps(&self) -> usize {
        self.most_steps.into()
    }

    pub(crate) const fn continues_on_error(&self) -> bool {
        self.body[0] & CONTINUE_ON_ERROR != 0
    }

    pub(crate) fn compares(&self) -> impl Iterator<Item = (&'a [u8], Test<'a>)> + use<'a> {
        let mut reader = Reader::new(&self.body[HEAD_LEN..self.starts[0] as usize]);
        std::iter::from_fn(move || compare(&mut reader))
    }

    /// The steps for when the comparisons have `succeeded`, or have not.
    pub(crate) fn steps(&self, succeeded: bool) -> impl Iterator<Item = Step<'a>> + use<'a> {
        let (then, otherwise) = self.body.split_at(self.starts[1] as usize);
        let mut reader = Reader::new(if succeeded {
            &then[self.starts[0] as usize..]
        } else {
            otherwise
        });
        std::iter::from_fn(move || step(&mut reader))
    }
}

fn compare<'a>(reader: &mut Reader<'a>) -> Option<(&'a [u8], Test<'a>)> {
    Some((key(reader)?, test(reader)?))
}

fn step<'a>(reader: &mut Reader<'a>) -> Option<Step<'a>> {
    let (code, flags) = (reader.u8()?, reader.u8()?);
    let (step_key, condition) = compare(reader)?;
    let allowed = RETURNS_VALUE | if matches!(code, 1 | 7) { MODIFIER } else { 0 };
    if flags & !allowed != 0 {
        return None;
    }
    let modifier = flags & MODIFIER != 0;
    let action = match code {
        0 => Action::Get,
        1 => Action::Put {
            expiry: expiry(reader)?,
            value: value(reader)?,
            pin: modifier,
        },
        2 => Action::Delete,
        3 => Action::Incr {
            expiry: expiry(reader)?,
            delta: reader.i64()?,
            min: reader.i64()?,
            max: reader.i64()?,
        },
        4 => Action::Expire {
            expiry: expiry(reader)?,
            only: expire_if(reader.u8()?)?,
        },
        5 => Action::Append { value: value(reader)? },
        6 => Action::SetRange {
            offset: reader.u32()?,
            value: value(reader)?,
        },
        7 => Action::Rename {
            to: key(reader)?,
            if_absent: modifier,
        },
        _ => return None,
    };
    Some(Step {
        key: step_key,
        condition,
        action,
        returns_value: flags & RETURNS_VALUE != 0,
    })
}

fn key<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let len = reader.u16().filter(|len| *len > 0)?;
    reader.take(len.into())
}

fn value<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let len = reader.u32()?;
    reader.take(len as usize)
}

fn test<'a>(reader: &mut Reader<'a>) -> Option<Test<'a>> {
    let code = reader.u8()?;
    let relation = match code & 3 {
        0 => Relation(Ordering::Equal, true),
        1 => Relation(Ordering::Equal, false),
        2 => Relation(Ordering::Less, true),
        _ => Relation(Ordering::Greater, true),
    };
    Some(match code {
        0 => Test::Always,
        1 => Test::Absent,
        2 => Test::Present,
        0x10..=0x13 => Test::Version(relation, reader.u64()?),
        0x20..=0x23 => Test::Value(relation, value(reader)?),
        _ => return None,
    })
}

fn expiry(reader: &mut Reader<'_>) -> Option<Expiry> {
    Some(match reader.u8()? {
        0 => Expiry::Never,
        1 => Expiry::Keep,
        2 => Expiry::After(reader.u64()?),
        3 => Expiry::At(reader.u64()?),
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
