//! Tells from a script's text that it drops the result of every `PUBLISH`, which saves running it again with the counts.

/// Whether the script names `PUBLISH` or `SPUBLISH`, each time as the first argument of a call that is a statement.
pub(super) fn ignores_counts(source: &[u8]) -> bool {
    let text = source.to_ascii_lowercase();
    let quoted = (0..text.len()).filter(|at| {
        let rest = &text[*at..];
        matches!(rest[0], b'\'' | b'"') && (rest[1..].starts_with(b"publish") || rest[1..].starts_with(b"spublish"))
    });
    quoted
        .map(|at| is_statement(&text[..at]))
        .reduce(|all, next| all && next)
        == Some(true)
}

/// Whether some code ends with the name and the bracket of a call whose result nothing takes.
fn is_statement(code: &[u8]) -> bool {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let Some(callee) = code.trim_ascii_end().strip_suffix(b"(").map(<[u8]>::trim_ascii_end) else {
        return false;
    };
    let name = callee
        .iter()
        .rev()
        .take_while(|byte| is_word(byte) || **byte == b'.')
        .count();
    let before = callee[..callee.len() - name].trim_ascii_end();
    let word = &before[before.len() - before.iter().rev().take_while(|byte| is_word(byte)).count()..];
    let line = before.iter().rev().take(256).take_while(|byte| **byte != b'\n').count();
    // A comment may hide what takes the result.
    let is_unclear = name == 0 || before[before.len() - line..].windows(2).any(|pair| pair == b"--");
    let takes: [&[u8]; 9] = [
        b"return", b"if", b"elseif", b"while", b"until", b"and", b"or", b"not", b"in",
    ];
    !is_unclear
        && !takes.contains(&word)
        && before
            .last()
            .is_none_or(|last| is_word(last) || b")]};'\"".contains(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_that_is_a_statement_drops_its_count() {
        for (source, ignores) in [
            ("redis.call('publish', 'a', 1) return 1", true),
            (
                "if x then\n  rcall( \"PUBLISH\", k, 1) end redis.pcall('spublish', k, 1)",
                true,
            ),
            ("local n = redis.call('publish', 'a', 1)", false),
            ("return redis.call('publish', 'a', 1)", false),
            (
                "redis.call('publish', 'a', 1) if redis.call('publish', 'a', 1) > 0 then end",
                false,
            ),
            ("local n = -- the count\n redis.call('publish', 'a', 1)", false),
            ("local verb = 'publish' return redis.call(verb, 'a', 1)", false),
            ("return redis.call(ARGV[1], 'a', 1)", false),
        ] {
            assert_eq!(ignores_counts(source.as_bytes()), ignores, "{source}");
        }
    }
}
