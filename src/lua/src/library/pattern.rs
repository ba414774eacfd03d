//! Lua 5.1's patterns (section 5.4.1 of its manual): a backtracking matcher that charges each step and limits its depth.

use std::ops::Range;

use super::MAX_DEPTH;
use crate::meter::{BYTES_PER_STEP, PIECE_BYTES};
use crate::stack::Stack;

const MAX_CAPTURES: usize = 32;

#[derive(Clone, Copy)]
enum Group {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

pub(super) enum Capture {
    Text(Range<usize>),
    /// An offset, from 0.
    Position(usize),
}

pub(super) struct Matcher<'a> {
    stack: &'a Stack<'a>,
    subject: &'a [u8],
    pattern: &'a [u8],
    groups: Vec<Group>,
}

impl<'a> Matcher<'a> {
    /// A pattern ends at its first zero byte. The caller handles a leading `^`.
    pub(super) fn new(stack: &'a Stack<'a>, subject: &'a [u8], pattern: &'a [u8]) -> Self {
        Self {
            stack,
            subject,
            pattern: before_zero(stack, pattern),
            groups: Vec::new(),
        }
    }

    /// The end of the match that starts at an offset.
    pub(super) fn match_at(&mut self, start: usize) -> Option<usize> {
        self.groups.clear();
        self.run(start, 0, 0)
    }

    /// The number of captures of the last match.
    pub(super) fn captures(&self) -> usize {
        self.groups.len()
    }

    /// A capture of the last match. Without any, the first is the whole match.
    pub(super) fn capture(&self, number: usize, whole: Range<usize>) -> Capture {
        match self.groups.get(number) {
            None if number == 0 => Capture::Text(whole),
            None => self.stack.raise("invalid capture index"),
            Some(Group::Open(_)) => self.stack.raise("unfinished capture"),
            Some(&Group::Closed(start, end)) => Capture::Text(start..end),
            Some(&Group::Position(at)) => Capture::Position(at),
        }
    }

    /// Matches the pattern from `item` on against the subject from `at` on.
    fn run(&mut self, mut at: usize, mut item: usize, depth: usize) -> Option<usize> {
        if depth > MAX_DEPTH {
            self.stack.raise("pattern too complex");
        }
        loop {
            self.stack.charge(1);
            match self.pattern[item..] {
                [] => return Some(at),
                [b'$'] => return (at == self.subject.len()).then_some(at),
                [b'(', b')', ..] => return self.open(Group::Position(at), at, item + 2, depth),
                [b'(', ..] => return self.open(Group::Open(at), at, item + 1, depth),
                [b')', ..] => return self.close(at, item + 1, depth),
                [b'%', b'b', open, close, ..] => (at, item) = (self.balanced(at, open, close)?, item + 4),
                [b'%', b'b', ..] => self.stack.raise("unbalanced pattern"),
                [b'%', b'f', b'[', ..] => {
                    let set = item + 2..self.class_end(item + 2);
                    let before = at.checked_sub(1).map_or(0, |at| self.subject[at]);
                    let after = self.subject.get(at).copied().unwrap_or(0);
                    if self.is_in(before, set.clone()) || !self.is_in(after, set.clone()) {
                        return None;
                    }
                    item = set.end;
                }
                [b'%', b'f', ..] => self.stack.raise("missing '[' after '%f' in pattern"),
                [b'%', digit @ b'0'..=b'9', ..] => (at, item) = (self.repeated(at, digit)?, item + 2),
                _ => {
                    let end = self.class_end(item);
                    match self.pattern.get(end) {
                        Some(b'*') => return self.longest(at, 0, item..end, depth),
                        Some(b'+') => return self.longest(at, 1, item..end, depth),
                        Some(b'-') => return self.shortest(at, item..end, depth),
                        Some(b'?') => {
                            if self.accepts(at, item..end)
                                && let Some(found) = self.run(at + 1, end + 1, depth + 1)
                            {
                                return Some(found);
                            }
                            item = end + 1;
                        }
                        _ if self.accepts(at, item..end) => (at, item) = (at + 1, end),
                        _ => return None,
                    }
                }
            }
        }
    }

    fn longest(&mut self, at: usize, least: usize, class: Range<usize>, depth: usize) -> Option<usize> {
        let mut end = at;
        while self.accepts(end, class.clone()) {
            self.stack.charge(1);
            end += 1;
        }
        (at + least..=end)
            .rev()
            .find_map(|at| self.run(at, class.end + 1, depth + 1))
    }

    fn shortest(&mut self, mut at: usize, class: Range<usize>, depth: usize) -> Option<usize> {
        loop {
            let found = self.run(at, class.end + 1, depth + 1);
            if found.is_some() || !self.accepts(at, class.clone()) {
                return found;
            }
            at += 1;
        }
    }

    fn open(&mut self, group: Group, at: usize, item: usize, depth: usize) -> Option<usize> {
        if self.groups.len() == MAX_CAPTURES {
            self.stack.raise("too many captures");
        }
        self.groups.push(group);
        let found = self.run(at, item, depth + 1);
        if found.is_none() {
            self.groups.pop();
        }
        found
    }

    fn close(&mut self, at: usize, item: usize, depth: usize) -> Option<usize> {
        let mut groups = self.groups.iter().copied().enumerate();
        let Some((number, Group::Open(start))) = groups.rfind(|(_, group)| matches!(group, Group::Open(_))) else {
            self.stack.raise("invalid pattern capture");
        };
        self.groups[number] = Group::Closed(start, at);
        let found = self.run(at, item, depth + 1);
        if found.is_none() {
            self.groups[number] = Group::Open(start);
        }
        found
    }

    fn balanced(&self, at: usize, open: u8, close: u8) -> Option<usize> {
        let rest = self.subject[at..].strip_prefix(&[open])?;
        let mut unclosed = 1_usize;
        let last = rest.iter().position(|&byte| {
            self.stack.charge(1);
            if byte == close {
                unclosed -= 1;
            } else if byte == open {
                unclosed += 1;
            }
            unclosed == 0
        })?;
        Some(at + last + 2)
    }

    /// Matches the text of an earlier capture.
    fn repeated(&self, at: usize, digit: u8) -> Option<usize> {
        match self.groups.get(usize::from(digit.wrapping_sub(b'1'))) {
            None | Some(Group::Open(_)) => self.stack.raise("invalid capture index"),
            Some(Group::Position(_)) => None,
            Some(&Group::Closed(start, end)) => {
                starts_with(self.stack, &self.subject[at..], &self.subject[start..end]).then_some(at + end - start)
            }
        }
    }

    /// The end of the item that matches one byte.
    fn class_end(&self, item: usize) -> usize {
        match self.pattern[item..] {
            [b'%'] => self.stack.raise("malformed pattern (ends with '%')"),
            [b'%', ..] => item + 2,
            [b'[', ..] => {
                // The first member may be a `]`.
                let mut at = item + 1 + usize::from(self.pattern.get(item + 1) == Some(&b'^'));
                loop {
                    self.stack.charge(1);
                    match self.pattern.get(at) {
                        None => self.stack.raise("malformed pattern (missing ']')"),
                        Some(b'%') => at += 2,
                        Some(_) => at += 1,
                    }
                    if self.pattern.get(at) == Some(&b']') {
                        return at + 1;
                    }
                }
            }
            _ => item + 1,
        }
    }

    fn accepts(&self, at: usize, class: Range<usize>) -> bool {
        self.subject
            .get(at)
            .is_some_and(|&byte| match self.pattern[class.start] {
                b'.' => true,
                b'%' => is_of_class(byte, self.pattern[class.start + 1]),
                b'[' => self.is_in(byte, class),
                literal => byte == literal,
            })
    }

    /// Whether a byte is in a set, which is given with its brackets.
    fn is_in(&self, byte: u8, set: Range<usize>) -> bool {
        let is_negated = self.pattern[set.start + 1] == b'^';
        let mut members = &self.pattern[set.start + 1 + usize::from(is_negated)..set.end];
        loop {
            self.stack.charge(1);
            let (is_member, len) = match *members {
                [] | [_] => return is_negated,
                [b'%', class, ..] => (is_of_class(byte, class), 2),
                [low, b'-', high, _, ..] => ((low..=high).contains(&byte), 3),
                [literal, ..] => (byte == literal, 1),
            };
            if is_member {
                return !is_negated;
            }
            members = &members[len..];
        }
    }
}

/// Whether a byte matches `%` and a letter, in the C locale.
fn is_of_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == class,
    };
    is_member == class.is_ascii_lowercase()
}

/// The offset of a byte.
pub(super) fn find_byte(stack: &Stack<'_>, text: &[u8], byte: u8) -> Option<usize> {
    text.chunks(PIECE_BYTES).enumerate().find_map(|(number, piece)| {
        let found = memchr::memchr(byte, piece);
        stack.charge(1 + found.unwrap_or(piece.len()) / BYTES_PER_STEP);
        Some(number * PIECE_BYTES + found?)
    })
}

/// A text as C sees it.
pub(super) fn before_zero<'t>(stack: &Stack<'_>, text: &'t [u8]) -> &'t [u8] {
    &text[..find_byte(stack, text, 0).unwrap_or(text.len())]
}

pub(super) fn starts_with(stack: &Stack<'_>, text: &[u8], start: &[u8]) -> bool {
    text.get(..start.len()).is_some_and(|text| {
        let mut pieces = text.chunks(BYTES_PER_STEP).zip(start.chunks(BYTES_PER_STEP));
        pieces.all(|(left, right)| {
            stack.charge(1);
            left == right
        })
    })
}
