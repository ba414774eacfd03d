//! The functions of `string` that search, and `rep`, whose C version can loop without copying anything.

use std::ops::Range;

use super::pattern::{Capture, Matcher, before_zero, find_byte, starts_with};
use crate::buffer::Buffer;
use crate::meter::PIECE_BYTES;
use crate::stack::{Index, Stack, Type};

const REPLACEMENT: Index = 3;

pub(super) fn open(stack: &Stack<'_>) {
    stack.set_functions(&[
        ("find", find),
        ("gmatch", gmatch),
        ("gsub", gsub),
        ("match", match_first),
        ("rep", rep),
    ]);
    stack.get_field(-1, "gmatch");
    stack.set_field(-2, "gfind");
}

fn rep(stack: &Stack<'_>) -> Index {
    let text = stack.check_string(1);
    let count = usize::try_from(stack.check_integer(2)).unwrap_or(0);
    let len = text.len().saturating_mul(count);
    let mut result = Buffer::new(stack);
    result.reserve(len);
    if len > 0 {
        let many = (text.len() < PIECE_BYTES).then(|| text.repeat(count.min(PIECE_BYTES / text.len())));
        let piece = many.as_deref().unwrap_or(text);
        while result.len() < len {
            result.extend(&piece[..piece.len().min(len - result.len())]);
        }
    }
    stack.push_string(&*result);
    1
}

fn find(stack: &Stack<'_>) -> Index {
    let (subject, pattern, start) = search_arguments(stack);
    let is_special = |byte: &u8| {
        stack.charge(1);
        b"^$*+?.([%-".contains(byte)
    };
    let push_range = |found: &Range<usize>| {
        stack.push_number((found.start + 1) as f64);
        stack.push_number(found.end as f64);
    };
    if stack.is_true(4) || !before_zero(stack, pattern).iter().any(is_special) {
        if let Some(at) = find_plain(stack, subject, pattern, start) {
            push_range(&(at..at + pattern.len()));
            return 2;
        }
    } else if let Some((matcher, found)) = search(stack, subject, pattern, start) {
        push_range(&found);
        return 2 + push_captures(stack, subject, &matcher, &found, 0);
    }
    stack.push_nil();
    1
}

fn match_first(stack: &Stack<'_>) -> Index {
    let (subject, pattern, start) = search_arguments(stack);
    if let Some((matcher, found)) = search(stack, subject, pattern, start) {
        return push_captures(stack, subject, &matcher, &found, 1);
    }
    stack.push_nil();
    1
}

fn gmatch(stack: &Stack<'_>) -> Index {
    stack.check_string(1);
    stack.check_string(2);
    stack.push_copy(1);
    stack.push_copy(2);
    stack.push_number(0.0);
    stack.push_closure(next_match, 3);
    1
}

/// Its upvalues are the subject, the pattern, in which `^` is a literal, and the offset.
fn next_match(stack: &Stack<'_>) -> Index {
    for upvalue in 1..=3 {
        stack.push_upvalue(upvalue);
    }
    let subject = stack.check_string(-3);
    let pattern = stack.check_string(-2);
    let start = usize::try_from(stack.check_integer(-1)).unwrap_or(0);
    let mut matcher = Matcher::new(stack, subject, pattern);
    let Some(found) = (start..=subject.len()).find_map(|at| Some(at..matcher.match_at(at)?)) else {
        return 0;
    };
    stack.push_number(found.end.max(found.start + 1) as f64);
    stack.set_upvalue(3);
    push_captures(stack, subject, &matcher, &found, 1)
}

fn gsub(stack: &Stack<'_>) -> Index {
    let subject = stack.check_string(1);
    let pattern = stack.check_string(2);
    let most = stack.optional_integer(4).unwrap_or(i64::MAX);
    let template = stack.string(REPLACEMENT);
    if template.is_none() && !matches!(stack.kind(REPLACEMENT), Type::Function | Type::Table) {
        stack.raise_argument(REPLACEMENT, "string/function/table expected");
    }
    let anchored = pattern.strip_prefix(b"^");
    let mut matcher = Matcher::new(stack, subject, anchored.unwrap_or(pattern));
    let mut result = Buffer::new(stack);
    let mut at = 0;
    let mut copied = 0;
    let mut count = 0;
    while count < most && at <= subject.len() {
        let end = matcher.match_at(at);
        if let Some(end) = end {
            result.extend(&subject[copied..at]);
            match template {
                Some(template) => expand(stack, subject, &matcher, &(at..end), template, &mut result),
                None => look_up(stack, subject, &matcher, &(at..end), &mut result),
            }
            (copied, count) = (end, count + 1);
        }
        if anchored.is_some() {
            break;
        }
        at = end.unwrap_or(0).max(at + 1);
    }
    result.extend(&subject[copied..]);
    stack.push_string(&*result);
    stack.push_number(count as f64);
    2
}

/// Appends a replacement string, in which `%1` stands for a capture.
fn expand(
    stack: &Stack<'_>,
    subject: &[u8],
    matcher: &Matcher<'_>,
    found: &Range<usize>,
    mut template: &[u8],
    out: &mut Buffer<'_>,
) {
    while let Some(at) = find_byte(stack, template, b'%') {
        out.extend(&template[..at]);
        // At the end, C reads the terminating zero.
        match template.get(at + 1).copied().unwrap_or(0) {
            b'0' => out.extend(&subject[found.clone()]),
            digit @ b'1'..=b'9' => match matcher.capture(usize::from(digit - b'1'), found.clone()) {
                Capture::Text(range) => out.extend(&subject[range]),
                Capture::Position(at) => out.extend((at + 1).to_string().as_bytes()),
            },
            literal => out.push(literal),
        }
        template = template.get(at + 2..).unwrap_or_default();
    }
    out.extend(template);
}

/// Appends what a replacement function or table gives for a match.
fn look_up(stack: &Stack<'_>, subject: &[u8], matcher: &Matcher<'_>, found: &Range<usize>, out: &mut Buffer<'_>) {
    if stack.kind(REPLACEMENT) == Type::Function {
        stack.push_copy(REPLACEMENT);
        stack.call(push_captures(stack, subject, matcher, found, 1), 1);
    } else {
        push_capture(stack, subject, matcher.capture(0, found.clone()));
        stack.get(REPLACEMENT);
    }
    if !stack.is_true(-1) {
        out.extend(&subject[found.clone()]);
    } else if stack.with_string(-1, |text| out.extend(text)).is_none() {
        stack.raise(format!("invalid replacement value (a {})", stack.kind(-1).name()));
    }
    stack.pop(1);
}

/// The subject, the pattern and the offset to start at.
fn search_arguments<'a>(stack: &'a Stack<'_>) -> (&'a [u8], &'a [u8], usize) {
    let subject = stack.check_string(1);
    let pattern = stack.check_string(2);
    let position = stack.optional_integer(3).unwrap_or(1);
    let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
    let start = if position < 0 {
        subject.len().saturating_sub(distance)
    } else {
        distance.saturating_sub(1)
    };
    (subject, pattern, start.min(subject.len()))
}

fn search<'a>(
    stack: &'a Stack<'_>,
    subject: &'a [u8],
    pattern: &'a [u8],
    start: usize,
) -> Option<(Matcher<'a>, Range<usize>)> {
    let anchored = pattern.strip_prefix(b"^");
    let mut matcher = Matcher::new(stack, subject, anchored.unwrap_or(pattern));
    let last = if anchored.is_some() { start } else { subject.len() };
    let found = (start..=last).find_map(|at| Some(at..matcher.match_at(at)?))?;
    Some((matcher, found))
}

fn find_plain(stack: &Stack<'_>, subject: &[u8], text: &[u8], mut at: usize) -> Option<usize> {
    let Some(&first) = text.first() else { return Some(at) };
    loop {
        at += find_byte(stack, &subject[at..], first)?;
        if starts_with(stack, &subject[at..], text) {
            return Some(at);
        }
        at += 1;
    }
}

/// Pushes the captures, at least `least` of them, and returns their number.
fn push_captures(
    stack: &Stack<'_>,
    subject: &[u8],
    matcher: &Matcher<'_>,
    found: &Range<usize>,
    least: usize,
) -> Index {
    let top = stack.top();
    for number in 0..matcher.captures().max(least) {
        push_capture(stack, subject, matcher.capture(number, found.clone()));
    }
    stack.top() - top
}

fn push_capture(stack: &Stack<'_>, subject: &[u8], capture: Capture) {
    match capture {
        Capture::Text(range) => stack.push_string(&subject[range]),
        Capture::Position(at) => stack.push_number((at + 1) as f64),
    }
}
