//! Patterns of keys, as Redis writes them: `*`, `?`, `[a-z]`, `[^a]` and `\x`.

/// The longest pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 1_024;

/// Why a pattern cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GlobError {
    /// It is too long.
    #[error("a pattern may have {MAX_PATTERN_BYTES} bytes")]
    TooLong,
    /// Matching has used up its budget.
    #[error("the pattern is too expensive to match against these keys")]
    TooExpensive,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Star,
    Byte(u8),
    /// One bit for each byte that matches.
    Class([u64; 4]),
}

/// A compiled pattern.
#[derive(Debug, Clone)]
pub struct Glob(Vec<Token>);

impl Glob {
    /// Compiles a pattern. Any bytes are one.
    pub fn new(mut pattern: &[u8]) -> Result<Self, GlobError> {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(GlobError::TooLong);
        }
        let mut tokens = Vec::new();
        loop {
            let (token, rest) = match pattern {
                [] => return Ok(Self(tokens)),
                [b'*', rest @ ..] => (Token::Star, rest),
                [b'?', rest @ ..] => (Token::Class([u64::MAX; 4]), rest),
                [b'[', rest @ ..] => class(rest),
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (Token::Byte(*byte), rest),
            };
            tokens.push(token);
            pattern = rest;
        }
    }

    /// What every match starts with.
    pub fn prefix(&self) -> Vec<u8> {
        self.literals().next().unwrap_or_default()
    }

    /// The runs of bytes between its wildcards and classes, which every match has in this order. There is at least one, and they may be
    /// empty. A match starts with the first and ends with the last.
    pub fn literals(&self) -> impl Iterator<Item = Vec<u8>> {
        let literal = |token: &Token| {
            if let Token::Byte(byte) = token {
                Some(*byte)
            } else {
                None
            }
        };
        let runs = self.0.split(move |token| literal(token).is_none());
        runs.map(move |run| run.iter().filter_map(literal).collect())
    }

    /// Whether `text` matches. Each step is taken from `budget`, and running out of it is an error.
    pub fn matches(&self, text: &[u8], budget: &mut usize) -> Result<bool, GlobError> {
        let mut token = 0;
        let mut at = 0;
        // Only the last star needs to be retried, so the cost is at most the product of the two lengths.
        let mut retry = None;
        while let Some(&byte) = text.get(at) {
            *budget = budget.checked_sub(1).ok_or(GlobError::TooExpensive)?;
            let is_match = match self.0.get(token) {
                Some(Token::Star) if token + 1 == self.0.len() => return Ok(true),
                Some(Token::Star) => {
                    token += 1;
                    retry = Some((token, at + 1));
                    continue;
                }
                Some(Token::Byte(expected)) => *expected == byte,
                Some(Token::Class(bits)) => (bits[usize::from(byte / 64)] >> (byte % 64)) & 1 == 1,
                None => false,
            };
            (token, at) = match &mut retry {
                _ if is_match => (token + 1, at + 1),
                Some((after_star, next)) => (*after_star, std::mem::replace(next, *next + 1)),
                None => return Ok(false),
            };
        }
        Ok(self.0[token..].iter().all(|token| *token == Token::Star))
    }
}

/// Reads what follows a `[`. As in Redis, the end of the pattern closes a class.
fn class(pattern: &[u8]) -> (Token, &[u8]) {
    let negated = pattern.strip_prefix(b"^");
    let mut rest = negated.unwrap_or(pattern);
    let mut bits = [0_u64; 4];
    let after = loop {
        let (one, other, after) = match rest {
            [] => break rest,
            [b']', after @ ..] => break after,
            [b'\\', byte, after @ ..] => (byte, byte, after),
            [one, b'-', other, after @ ..] => (one, other, after),
            [byte, after @ ..] => (byte, byte, after),
        };
        for byte in *one.min(other)..=*one.max(other) {
            bits[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        rest = after;
    };
    (
        Token::Class(if negated.is_some() {
            bits.map(|word| !word)
        } else {
            bits
        }),
        after,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("h?llo", "hello", true),
            ("h*llo", "hllo", true),
            ("h*l*o", "hellolx", false),
            ("*a*b", "xaxbab", true),
            ("h[^e]llo", "hello", false),
            ("h[c-a]llo", "hbllo", true),
            ("a\\*", "a*", true),
            ("a\\*", "ab", false),
            ("a[b", "ab", true),
            ("a**", "a", true),
            ("", "a", false),
        ] {
            let glob = Glob::new(pattern.as_bytes()).unwrap();
            assert_eq!(
                glob.matches(text.as_bytes(), &mut 100),
                Ok(expected),
                "{pattern} {text}"
            );
        }
        assert_eq!(Glob::new(b"a\\?b[c]d").unwrap().prefix(), b"a?b");
        let literals: Vec<_> = Glob::new(b"*a\\*[*]?b").unwrap().literals().collect();
        assert_eq!(literals, [&b""[..], b"a*", b"", b"b"]);
    }

    #[test]
    fn the_cost_is_bounded() {
        let nested = Glob::new(format!("{}b", "a*".repeat(100)).as_bytes()).unwrap();
        assert_eq!(nested.matches(&[b'a'; 1_000], &mut 2_000), Ok(false));
        let quadratic = Glob::new(format!("*{}b", "a".repeat(500)).as_bytes()).unwrap();
        assert!(quadratic.matches(&[b'a'; 1_000], &mut 100_000).is_err());
    }
}
