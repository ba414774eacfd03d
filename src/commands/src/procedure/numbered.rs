//! Procedures that run under the number of a native client. A first source of 40 plus signs, without a script, marks one.
//!
//! Its retry may come through another gateway, which must not publish its messages again. So a leader logs one that has published even
//! if it has written nothing, and refuses one whose number is used up instead of answering it from the log.

use super::program::{Program, UnitResult, with_source};
use crate::message::Message;

const MARK: &[u8; 44] = b"++++++++++++++++++++++++++++++++++++++++\0\0\0\0";

/// The message of that refusal. Gateways compare it, so it is protocol between releases.
pub const NUMBER_USED: &str = "the number is used up";

/// A program with the mark.
pub fn as_numbered(program: &[u8]) -> Option<Vec<u8>> {
    with_source(program, MARK)
}

/// Whether a program has the mark.
#[inline]
pub fn is_numbered(program: &[u8]) -> bool {
    program.get(5) == Some(&b'+') && Program::parse(program).is_some_and(|program| program.sources.starts_with(MARK))
}

/// Whether a program has the mark, and its one unit has published.
#[inline]
pub fn has_published(program: &[u8], mut results: &[u8]) -> bool {
    is_numbered(program)
        && matches!(UnitResult::take(&mut results), Some(UnitResult::Published { messages, .. }) if Message::decode_all(messages).next().is_some())
}
