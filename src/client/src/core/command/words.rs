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

/// The channel of a message, if `commands` is one `PUBLISH` or `SPUBLISH` and nothing else.
pub(crate) fn channel_of(commands: &[u8]) -> Option<&[u8]> {
    const STARTS: [&[u8]; 2] = [b"*3\r\n$7\r\npublish\r\n", b"*3\r\n$8\r\nspublish\r\n"];
    let mut rest = STARTS.iter().find_map(|known| {
        let (start, rest) = commands.split_at_checked(known.len())?;
        start.eq_ignore_ascii_case(known).then_some(rest)
    })?;
    let channel = take_word(&mut rest)?;
    take_word(&mut rest)?;
    rest.is_empty().then_some(channel)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_message_by_itself_has_a_channel() {
        for (commands, expected) in [
            ("*3;$7;PUBLISH;$4;news;$1;m;", Some("news")),
            ("*3;$8;spublish;$4;news;$0;;", Some("news")),
            ("*3;$7;PUBLISH;$4;news;$1;m;*2;$3;GET;$1;k;", None),
            ("*3;$7;PUBLISH;$4;news;", None),
            ("*3;$7;HEXISTS;$4;news;$1;m;", None),
            ("", None),
        ] {
            let encoded = commands.replace(';', "\r\n");
            assert_eq!(
                channel_of(encoded.as_bytes()),
                expected.map(str::as_bytes),
                "{commands}"
            );
        }
    }
}
