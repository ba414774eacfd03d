//! `cjson.decode`. A zero byte ends the text.

use super::{Setting, Settings, plain_len};
use crate::buffer::Buffer;
use crate::stack::{Index, Stack};

pub(super) fn decode(stack: &Stack<'_>, settings: Settings) -> Index {
    let text = stack.check_string(1);
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        stack.raise("JSON parser does not support UTF-16 or UTF-32");
    }
    let mut decoder = Decoder {
        stack,
        settings,
        text,
        at: 0,
        token_at: 0,
    };
    let first = decoder.token();
    decoder.value(first, 0);
    match decoder.token() {
        Token::End => 1,
        other => decoder.expected("the end", other),
    }
}

/// The values of scalars are pushed when they are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Mark(u8),
    String,
    /// With its name in messages.
    Scalar(&'static str),
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    stack: &'a Stack<'a>,
    settings: Settings,
    text: &'a [u8],
    at: usize,
    /// Where the last token starts, or is invalid.
    token_at: usize,
}

impl Decoder<'_> {
    /// Leaves the value that starts with a token on the stack.
    fn value(&mut self, first: Token, depth: usize) {
        match first {
            Token::String | Token::Scalar(_) => {}
            Token::Mark(b'[' | b'{') if depth >= self.settings.depth(Setting::DecodeDepth) => {
                let depth = depth + 1;
                let at = self.at;
                self.stack.raise(format!(
                    "Found too many nested data structures ({depth}) at character {at}"
                ));
            }
            Token::Mark(b'[') => self.array(depth + 1),
            Token::Mark(b'{') => self.object(depth + 1),
            other => self.expected("value", other),
        }
    }

    fn array(&mut self, depth: usize) {
        self.stack.push_table(0);
        for position in 1.. {
            match self.token() {
                Token::Mark(b']') if position == 1 => return,
                first => self.value(first, depth),
            }
            self.stack.set_item(-2, position);
            match self.token() {
                Token::Mark(b',') => {}
                Token::Mark(b']') => return,
                other => self.expected("comma or array end", other),
            }
        }
    }

    fn object(&mut self, depth: usize) {
        self.stack.push_table(0);
        for members in 0_usize.. {
            match self.token() {
                Token::Mark(b'}') if members == 0 => return,
                Token::String => {}
                other => self.expected("object key string", other),
            }
            match self.token() {
                Token::Mark(b':') => {}
                other => self.expected("colon", other),
            }
            let first = self.token();
            self.value(first, depth);
            self.stack.set(-3);
            match self.token() {
                Token::Mark(b',') => {}
                Token::Mark(b'}') => return,
                other => self.expected("comma or object end", other),
            }
        }
    }

    fn token(&mut self) -> Token {
        let stack = self.stack;
        while let [b' ' | b'\t' | b'\n' | b'\r', ..] = self.text[self.at..] {
            stack.charge(1);
            self.at += 1;
        }
        stack.charge(2);
        self.token_at = self.at;
        let rest = &self.text[self.at..];
        let (token, len) = match *rest {
            [] | [0, ..] => (Token::End, 0),
            [mark @ (b'[' | b']' | b'{' | b'}' | b',' | b':'), ..] => (Token::Mark(mark), 1),
            [b'"', ..] => {
                return self.string().map_or_else(
                    |problem| {
                        self.token_at = self.at;
                        Token::Invalid(problem)
                    },
                    |()| Token::String,
                );
            }
            [b't', b'r', b'u', b'e', ..] | [b'f', b'a', b'l', b's', b'e', ..] => {
                stack.push_boolean(rest[0] == b't');
                (Token::Scalar("T_BOOLEAN"), if rest[0] == b't' { 4 } else { 5 })
            }
            [b'n', b'u', b'l', b'l', ..] => {
                stack.push_null();
                (Token::Scalar("T_NULL"), 4)
            }
            _ => self.number(rest),
        };
        self.at += len;
        token
    }

    fn number(&self, text: &[u8]) -> (Token, usize) {
        // What C reads as a number, and JSON does not.
        let is_extension = text[0] == b'+'
            || match text.strip_prefix(b"-").unwrap_or(text) {
                [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
                [a, b, c, ..] => matches!(&[a, b, c].map(u8::to_ascii_lowercase), b"inf" | b"nan"),
                _ => false,
            };
        let is_allowed = !is_extension || self.settings.get(Setting::DecodeInvalid) == 1;
        if !(matches!(text[0], b'-' | b'0'..=b'9') || is_extension && is_allowed) {
            return (Token::Invalid("invalid token"), 0);
        }
        match self.stack.parse_number(text) {
            Some((number, len)) if is_allowed => {
                self.stack.push_number(number);
                (Token::Scalar("T_NUMBER"), len)
            }
            _ => (Token::Invalid("invalid number"), 0),
        }
    }

    fn string(&mut self) -> Result<(), &'static str> {
        let mut unescaped = Buffer::new(self.stack);
        self.at += 1;
        let mut copied = self.at;
        loop {
            self.at += plain_len(self.stack, &self.text[self.at..], |byte| {
                matches!(byte, b'"' | b'\\' | 0)
            });
            let plain = &self.text[copied..self.at];
            match self.text.get(self.at) {
                None | Some(0) => return Err("unexpected end of string"),
                Some(b'"') => {
                    if unescaped.is_empty() {
                        self.stack.push_string(plain);
                    } else {
                        unescaped.extend(plain);
                        self.stack.push_string(&*unescaped);
                    }
                    self.at += 1;
                    return Ok(());
                }
                Some(b'\\') => {
                    let (character, len) = escape(&self.text[self.at..])?;
                    unescaped.extend(plain);
                    unescaped.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += len;
                    copied = self.at;
                }
                Some(_) => {}
            }
        }
    }

    fn expected(&self, what: &str, found: Token) -> ! {
        let found = match found {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::End => "T_END",
            Token::Scalar(name) | Token::Invalid(name) => name,
        };
        let at = self.token_at + 1;
        self.stack
            .raise(format!("Expected {what} but found {found} at character {at}"))
    }
}

/// The character that an escape sequence stands for, and the sequence's length.
fn escape(text: &[u8]) -> Result<(char, usize), &'static str> {
    let character = match text.get(1) {
        Some(&literal @ (b'"' | b'\\' | b'/')) => literal.into(),
        Some(b'b') => '\x08',
        Some(b't') => '\t',
        Some(b'n') => '\n',
        Some(b'f') => '\x0c',
        Some(b'r') => '\r',
        Some(b'u') => {
            let units = text.as_chunks::<6>().0.iter().take(2).map_while(|sequence| {
                let mut digits = sequence.strip_prefix(b"\\u")?.iter();
                digits.try_fold(0, |unit, &digit| {
                    Some(unit << 4 | char::from(digit).to_digit(16)? as u16)
                })
            });
            let character = char::decode_utf16(units).next().and_then(Result::ok);
            let character = character.ok_or("invalid unicode escape code")?;
            return Ok((character, 6 * character.len_utf16()));
        }
        _ => return Err("invalid escape code"),
    };
    Ok((character, 2))
}
