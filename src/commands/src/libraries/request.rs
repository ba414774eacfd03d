//! The request that reads or changes the libraries. It travels as the program of a procedure on [`SLOT`](super::SLOT),
//! so it is routed, retried and numbered in a session as any other. A native client may send it too.
//!
//! # Format
//! ```text
//! program  u8 6, a string that is empty unless it is a retry, u8 verb, and by verb:
//!          0 read    nothing, or the u64 tag of the catalog that the sender has
//!          1 add     u8 policy (0 append, 1 replace, 2 keep, 3 flush), a catalog
//!          2 delete  a name
//!          3 forget  names as strings
//! result   one Redis reply of a unit: '+' if it is done or the tag is current, '-' and an error,
//!          or '=', u64 tag, the catalog
//! ```

use generation_proto::procedure::ProcedureReply;

use super::{Change, Libraries, Policy, Refusal};
use crate::procedure::program::{UnitResult, put_string, take_string};

/// The first byte of the program. No other procedure has it.
const HEAD: u8 = 6;

const READ: u8 = 0;
const ADD: u8 = 1;
const DELETE: u8 = 2;
const FORGET: u8 = 3;

/// By their codes.
const POLICIES: [Policy; 4] = [Policy::Append, Policy::Replace, Policy::Keep, Policy::Flush];

/// A read or a change of the libraries.
#[derive(Debug, Clone)]
pub enum Request {
    /// Reads the libraries, unless they have this tag.
    Read(Option<u64>),
    /// Changes them.
    Change(Change),
}

/// The answer to a [`Request`].
#[derive(Debug)]
pub enum Answer {
    /// The change is made, or the tag is current.
    Done,
    /// The change is not made.
    Refused(Refusal),
    /// The libraries with their tag.
    Current(u64, Libraries),
}

/// What a leader makes of a [`Request`].
#[derive(Debug)]
pub struct Executed {
    /// The results of its procedure.
    pub results: Vec<u8>,
    /// The new catalog, if it differs.
    pub catalog: Option<Vec<u8>>,
    /// It is a change of which an earlier attempt may still arrive.
    pub is_retry: bool,
}

/// Whether a program is a [`Request`].
#[inline]
pub fn is_request(program: &[u8]) -> bool {
    program.first() == Some(&HEAD)
}

/// Whether a program is a [`Request`] other than a read.
#[inline]
pub fn is_change(program: &[u8]) -> bool {
    is_request(program) && !matches!(parts(program), Some((_, READ, _)))
}

/// Whether it is a retry, its verb and its body.
fn parts(program: &[u8]) -> Option<(bool, u8, &[u8])> {
    let mut rest = program.get(1..)?;
    let is_retry = !take_string(&mut rest)?.is_empty();
    Some((is_retry, *rest.split_off_first()?, rest))
}

/// Executes a request's program on a catalog with this tag.
pub fn execute(program: &[u8], catalog: &[u8], tag: u64) -> Executed {
    let mut changed = None;
    let mut is_retry = false;
    let reply = match parts(program) {
        Some((_, READ, known)) if known == tag.to_le_bytes() => b"+".to_vec(),
        Some((_, READ, _)) => [b"=", &tag.to_le_bytes()[..], catalog].concat(),
        other => {
            is_retry = other.is_some_and(|(is_retry, ..)| is_retry);
            let change = other.and_then(|(_, verb, body)| decode_change(verb, body));
            let unreadable = || Refusal::from("the change of the libraries cannot be read".to_owned());
            let decoded = Libraries::decode(catalog).zip(change).ok_or_else(unreadable);
            match decoded.and_then(|(present, change)| present.changed(change)) {
                Ok(next) => {
                    changed = Some(next).filter(|next| next != catalog);
                    b"+".to_vec()
                }
                Err(refusal) => format!("-{refusal}").into_bytes(),
            }
        }
    };
    let mut results = Vec::new();
    UnitResult::Reply(&reply).encode(&mut results);
    Executed {
        results,
        catalog: changed,
        is_retry,
    }
}

fn decode_change(verb: u8, mut body: &[u8]) -> Option<Change> {
    Some(match verb {
        ADD => {
            let policy = *POLICIES.get(usize::from(*body.split_off_first()?))?;
            Change::Add(Libraries::decode(body)?, policy)
        }
        DELETE => Change::Delete(body.to_vec()),
        FORGET => {
            let names = std::iter::from_fn(|| take_string(&mut body));
            Change::Forget(names.map(|name| String::from_utf8_lossy(name).into_owned()).collect())
        }
        _ => return None,
    })
}

impl Request {
    /// The program of its procedure.
    pub fn program(&self) -> Vec<u8> {
        let mut out = vec![HEAD, 0, 0, 0, 0];
        match self {
            Self::Read(tag) => {
                out.push(READ);
                out.extend(tag.iter().flat_map(|tag| tag.to_le_bytes()));
            }
            Self::Change(Change::Add(libraries, policy)) => {
                out.extend([ADD, POLICIES.iter().take_while(|other| *other != policy).count() as u8]);
                out.extend(libraries.encode());
            }
            Self::Change(Change::Delete(name)) => {
                out.push(DELETE);
                out.extend_from_slice(name);
            }
            Self::Change(Change::Forget(names)) => {
                out.push(FORGET);
                for name in names {
                    put_string(&mut out, name.as_bytes());
                }
            }
        }
        out
    }
}

impl Answer {
    /// Reads the body of the reply to the procedure. `None`: the node had no room for it, or it cannot be read.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let UnitResult::Reply(reply) = UnitResult::take(&mut ProcedureReply::decode(body).ok()?.results?)? else {
            return None;
        };
        Some(match reply.split_first()? {
            (b'+', _) => Self::Done,
            (b'-', reason) => Self::Refused(String::from_utf8_lossy(reason).into_owned().into()),
            (_, rest) => {
                let (tag, catalog) = rest.split_first_chunk()?;
                Self::Current(u64::from_le_bytes(*tag), Libraries::decode(catalog)?)
            }
        })
    }
}
