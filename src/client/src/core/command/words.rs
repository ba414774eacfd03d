//! The words of a command that is already encoded.

use super::value::parse;

/// Takes the words of the first command in `input`, unless that is no array of bulk strings.
pub(crate) fn take_words<'c>(input: &mut &'c [u8]) -> Option<Vec<&'c [u8]>> {
    let mut rest = *input;
    let count = take_head(&mut rest, b'*')?;
    let words = (0..count).map(|_| take_word(&mut rest)).collect::<Option<_>>()?;
    *input = rest;
    Some(words)
}

/// The first word of the first command, or nothing.
pub(crate) fn name_of(mut commands: &[u8]) -> &[u8] {
    let name = take_head(&mut commands, b'*').and_then(|_| take_word(&mut commands));
    name.unwrap_or_default()
}

/// Takes a line such as `*3`, and returns its number.
pub(crate) fn take_head(rest: &mut &[u8], kind: u8) -> Option<usize> {
    let end = rest.iter().position(|byte| *byte == b'\n')?;
    parse(rest.split_off(..=end)?.strip_prefix(&[kind])?.strip_suffix(b"\r\n")?)
}

/// Takes one bulk string.
pub(super) fn take_word<'c>(rest: &mut &'c [u8]) -> Option<&'c [u8]> {
    let len = take_head(rest, b'$')?;
    rest.split_off(..len.checked_add(2)?)?.strip_suffix(b"\r\n")
}
