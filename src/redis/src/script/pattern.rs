//! The cost of a Lua pattern. Lua's matcher backtracks and recurses without a bound, and no hook runs inside it, so each match is first
//! tried here, where steps and depth are counted. This follows `lstrlib.c` of Lua 5.1.

/// Recursion beyond this counts as unaffordable. Later versions of Lua have the same bound.
const MAX_DEPTH: usize = 200;

/// The budget or the depth is exceeded.
struct Spent;

struct Matcher<'a> {
    text: &'a [u8],
    left: usize,
    /// The start of each capture, and its end once it is closed.
    captures: Vec<(usize, Option<usize>)>,
}

/// The steps that it takes to find the first match from `start`, or all matches. More than `budget` if they are too many.
pub(super) fn cost(text: &[u8], pattern: &[u8], mut start: usize, is_global: bool, budget: usize) -> usize {
    // Lua reads a pattern up to its first zero byte.
    let whole = pattern.split(|&byte| byte == 0).next().unwrap_or_default();
    let unanchored = whole.strip_prefix(b"^");
    let mut matcher = Matcher {
        text,
        left: budget,
        captures: Vec::new(),
    };
    while start <= text.len() {
        match matcher.search(start, unanchored.unwrap_or(whole), 0) {
            Err(Spent) => return usize::MAX,
            Ok(Some(end)) if is_global => start = end.max(start + 1),
            Ok(Some(_)) => break,
            Ok(None) => start += 1,
        }
        if unanchored.is_some() {
            break;
        }
        matcher.captures.clear();
    }
    budget - matcher.left + whole.len()
}

impl Matcher<'_> {
    fn spend(&mut self, steps: usize) -> Result<(), Spent> {
        self.left = self.left.checked_sub(steps).ok_or(Spent)?;
        Ok(())
    }

    /// Where a match at `at` ends. A malformed pattern counts as a match, since Lua stops there with an error.
    fn search(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>, Spent> {
        if depth > MAX_DEPTH {
            return Err(Spent);
        }
        loop {
            self.spend(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(' | b')', ..] => return self.capture(at, pattern, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'f', set @ ..] => {
                    let Some((set, rest)) = split_item(set) else {
                        return Ok(Some(at));
                    };
                    self.spend(set.len())?;
                    let before = at.checked_sub(1).map_or(0, |before| self.text[before]);
                    let here = self.text.get(at).copied().unwrap_or(0);
                    ((!accepts(set, before) && accepts(set, here)).then_some(at), rest)
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                    let index = usize::from(digit.wrapping_sub(b'1'));
                    let Some(&(start, Some(end))) = self.captures.get(index) else {
                        return Ok(Some(at));
                    };
                    let captured = self.text.get(start..end);
                    self.spend(captured.map_or(0, <[u8]>::len) / 16)?;
                    let repeated = captured.filter(|captured| self.text[at..].starts_with(captured));
                    (repeated.map(|captured| at + captured.len()), rest)
                }
                _ => match split_item(pattern) {
                    None => return Ok(Some(at)),
                    Some((item, [b'?', rest @ ..])) => {
                        if self.takes(item, at)?
                            && let Some(end) = self.search(at + 1, rest, depth + 1)?
                        {
                            return Ok(Some(end));
                        }
                        (Some(at), rest)
                    }
                    Some((item, [repeat @ (b'*' | b'+' | b'-'), rest @ ..])) => {
                        return self.repeat(at, item, *repeat, rest, depth + 1);
                    }
                    Some((item, rest)) => (self.takes(item, at)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn takes(&mut self, item: &[u8], at: usize) -> Result<bool, Spent> {
        self.spend(1 + item.len() / 4)?;
        Ok(self.text.get(at).is_some_and(|&byte| accepts(item, byte)))
    }

    fn repeat(
        &mut self,
        start: usize,
        item: &[u8],
        how: u8,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, Spent> {
        let mut at = start;
        loop {
            if how == b'-'
                && let Some(end) = self.search(at, rest, depth)?
            {
                return Ok(Some(end));
            }
            if !self.takes(item, at)? {
                break;
            }
            at += 1;
        }
        if how != b'-' {
            for at in (start + usize::from(how == b'+')..=at).rev() {
                if let Some(end) = self.search(at, rest, depth)? {
                    return Ok(Some(end));
                }
            }
        }
        Ok(None)
    }

    fn capture(&mut self, at: usize, pattern: &[u8], depth: usize) -> Result<Option<usize>, Spent> {
        if pattern[0] == b')' {
            let Some(open) = self.captures.iter().rposition(|(_, end)| end.is_none()) else {
                return Ok(Some(at));
            };
            self.captures[open].1 = Some(at);
            let end = self.search(at, &pattern[1..], depth + 1)?;
            self.captures[open].1 = None;
            return Ok(end);
        }
        // A position capture holds no text, so a reference to it never matches.
        let (capture, len) = if pattern.starts_with(b"()") {
            ((1, Some(0)), 2)
        } else {
            ((at, None), 1)
        };
        self.captures.push(capture);
        let end = self.search(at, &pattern[len..], depth + 1)?;
        self.captures.pop();
        Ok(end)
    }

    fn balanced(&mut self, start: usize, open: u8, close: u8) -> Result<Option<usize>, Spent> {
        if self.text.get(start) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        for at in start + 1..self.text.len() {
            self.spend(1)?;
            if self.text[at] == close {
                depth -= 1;
            } else if self.text[at] == open {
                depth += 1;
            }
            if depth == 0 {
                return Ok(Some(at + 1));
            }
        }
        Ok(None)
    }
}

/// Splits off what matches one byte: a literal, a class or a set.
fn split_item(pattern: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = match pattern.first()? {
        b'%' => 2,
        b'[' => {
            let mut at = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
            loop {
                at += if *pattern.get(at)? == b'%' { 2 } else { 1 };
                if *pattern.get(at)? == b']' {
                    break at + 1;
                }
            }
        }
        _ => 1,
    };
    pattern.split_at_checked(len)
}

fn accepts(item: &[u8], byte: u8) -> bool {
    match item {
        [b'.'] => true,
        [b'%', class] => is_in_class(*class, byte),
        [b'[', b'^', set @ .., b']'] => !is_in_set(set, byte),
        [b'[', set @ .., b']'] => is_in_set(set, byte),
        _ => item == [byte],
    }
}

fn is_in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_in, rest) = match set {
            [] => return false,
            [b'%', class, rest @ ..] => (is_in_class(*class, byte), rest),
            // The end of a range has taken the byte before, so Lua escapes the closing bracket.
            [b'%'] => return byte == b']',
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_in {
            return true;
        }
        set = rest;
    }
}

fn is_in_class(class: u8, byte: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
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
        _ => return class == byte,
    };
    is_in == class.is_ascii_lowercase()
}
