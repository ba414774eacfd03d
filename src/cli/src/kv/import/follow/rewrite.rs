//! Turns a write, as servers send it to their replicas, into commands of Generation with the same result.
//!
//! A server sends only the writes that had an effect. So their conditions have held, and are left out: some do not exist here, and an
//! expiry from a snapshot may differ by the delay of a request. This is the one list of what other servers send beyond the command table.

/// A command's name and arguments.
pub(super) type Words<'a> = Vec<&'a [u8]>;

/// What a write becomes.
#[derive(Debug, Default)]
pub(super) struct Rewritten<'a> {
    pub(super) commands: Vec<Words<'a>>,
    /// What it has that Generation cannot hold, and the commands lack.
    pub(super) loss: Option<&'static str>,
    /// Generation can hold its result, but has no command that gives it.
    pub(super) needs_snapshot: bool,
}

const PRODUCERS: &str = "idempotent producers of streams";

/// Whether a word is one of these, in any case.
pub(super) fn is_any(word: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| name.as_bytes().eq_ignore_ascii_case(word))
}

fn joined<'a>(head: &[&'a [u8]], rest: &[&'a [u8]]) -> Words<'a> {
    [head, rest].concat()
}

/// `name` is the first word in lower case. A write that is malformed or unknown stays as it is.
pub(super) fn rewrite<'a>(name: &[u8], words: &[&'a [u8]]) -> Rewritten<'a> {
    let lost = |loss| Rewritten {
        loss: Some(loss),
        ..Rewritten::default()
    };
    let commands = match (name, &words[1..]) {
        (b"set", [key, value, options @ ..]) => vec![joined(&[b"SET", key, value], expiry_in(options))],
        (b"msetnx", pairs) => vec![joined(&[b"MSET"], pairs)],
        (b"msetex", [count, rest @ ..]) => {
            let parts = number(count).and_then(|count: usize| rest.split_at_checked(count.checked_mul(2)?));
            parts.map_or_else(
                || vec![words.to_vec()],
                |(pairs, options)| {
                    pairs
                        .chunks(2)
                        .map(|pair| joined(&[b"SET", pair[0], pair[1]], expiry_in(options)))
                        .collect()
                },
            )
        }
        (b"expire" | b"pexpire" | b"expireat" | b"pexpireat", [_, _, ..]) => vec![words[..3].to_vec()],
        (b"delex", [key, ..]) => vec![joined(&[b"DEL", key], &[])],
        (b"renamenx", keys) => vec![joined(&[b"RENAME"], keys)],
        // `RESTORE` would drop a key whose time has passed.
        (b"restore" | b"restore-asking", [key, time, payload, options @ ..]) => {
            let is_absolute = options.iter().any(|word| is_any(word, &["absttl"]));
            let expire: &[u8] = if is_absolute { b"PEXPIREAT" } else { b"PEXPIRE" };
            let restore = joined(&[b"RESTORE", key, b"0", payload, b"REPLACE"], &[]);
            [restore]
                .into_iter()
                .chain((*time != b"0").then(|| vec![expire, key, time]))
                .collect()
        }
        (b"hsetnx", rest) => vec![joined(&[b"HSET"], rest)],
        (b"hsetex", [key, rest @ ..]) => {
            let (options, fields) = rest.split_at(rest.iter().take_while(|word| !is_any(word, &["fields"])).count());
            let count = fields.get(1).and_then(|count| number::<usize>(count)).unwrap_or(0);
            let (fields, later) = fields.split_at(count.saturating_add(1).saturating_mul(2).min(fields.len()));
            vec![[&[b"HSETEX", *key][..], expiry_in(options), expiry_in(later), fields].concat()]
        }
        (b"xadd" | b"xtrim", [_, _, ..]) => return trimming(words),
        (b"xcfgset" | b"xidmprecord", _) => return lost(PRODUCERS),
        (b"arset" | b"armset" | b"arinsert" | b"arring" | b"arseek" | b"ardel" | b"ardelrange", _) => {
            return lost("keys of the type array");
        }
        _ if name.contains(&b'.') || matches!(name, b"vadd" | b"vrem" | b"vsetattr") => {
            return lost("keys of modules' types");
        }
        // These remove what is not here, change only an encoding or a cached count, or change no key.
        (b"pfcount" | b"pfdebug" | b"publish" | b"spublish" | b"script", _) => Vec::new(),
        _ => vec![words.to_vec()],
    };
    Rewritten {
        commands,
        ..Rewritten::default()
    }
}

pub(super) fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// The words about the expiry among the options of `SET` and its like.
fn expiry_in<'w, 'a>(mut options: &'w [&'a [u8]]) -> &'w [&'a [u8]] {
    loop {
        options = match options {
            [] => return options,
            [word, ..] if is_any(word, &["keepttl"]) => return &options[..1],
            [word, _, ..] if is_any(word, &["ex", "px", "exat", "pxat"]) => return &options[..2],
            [word, _, rest @ ..] if is_any(word, &["ifeq", "ifne", "ifdeq", "ifdne"]) => rest,
            [_, rest @ ..] => rest,
        };
    }
}

/// `XADD` or `XTRIM`. The server has made a rough threshold exact, so its `LIMIT` no longer matters.
fn trimming<'a>(words: &[&'a [u8]]) -> Rewritten<'a> {
    let mut kept = words[..2].to_vec();
    let mut rest = &words[2..];
    let mut loss = None;
    let mut heeds_groups = false;
    let mut trims = false;
    while let [word, others @ ..] = rest {
        let (len, is_kept) = match &word.to_ascii_lowercase()[..] {
            b"maxlen" | b"minid" => {
                trims = true;
                (
                    2 + usize::from(others.first().is_some_and(|mark| is_any(mark, &["=", "~"]))),
                    true,
                )
            }
            b"nomkstream" => (1, true),
            b"limit" => (2, false),
            b"keepref" => (1, false),
            b"delref" | b"acked" => {
                heeds_groups = true;
                (1, false)
            }
            name @ (b"idmp" | b"idmpauto") => {
                loss = Some(PRODUCERS);
                (if name == b"idmp" { 3 } else { 2 }, false)
            }
            _ => break,
        };
        let (option, after) = rest.split_at(len.min(rest.len()));
        kept.extend(option.iter().filter(|_| is_kept));
        rest = after;
    }
    kept.extend(rest);
    Rewritten {
        commands: vec![kept],
        loss,
        needs_snapshot: trims && heeds_groups,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_and_limits_are_left_out_and_losses_are_named() {
        for (sent, expected, is_loss) in [
            ("set k ex ifne px get pxat 5", "SET k ex pxat 5", false),
            ("msetex 2 a 1 b 2 xx keepttl", "SET a 1 keepttl;SET b 2 keepttl", false),
            ("delex k", "DEL k", false),
            ("pexpireat k 5 gt", "pexpireat k 5", false),
            ("restore k 5 p absttl", "RESTORE k 0 p REPLACE;PEXPIREAT k 5", false),
            (
                "hsetex h keepttl fields 1 px 1.25",
                "HSETEX h keepttl fields 1 px 1.25",
                false,
            ),
            (
                "hsetex h fxx fields 1 f v pxat 5",
                "HSETEX h pxat 5 fields 1 f v",
                false,
            ),
            ("xadd s acked idmp p 1 7-0 limit 1", "xadd s 7-0 limit 1", true),
            (
                "xadd s maxlen = 6 limit 2 7-0 limit 1",
                "xadd s maxlen = 6 7-0 limit 1",
                false,
            ),
            ("hsetnx h f v", "HSET h f v", false),
            ("json.set k $ 1", "", true),
            ("msetex 9 a", "msetex 9 a", false),
        ] {
            let words: Words<'_> = sent.split(' ').map(str::as_bytes).collect();
            let Rewritten { commands, loss, .. } = rewrite(words[0], &words);
            let commands: Vec<_> = commands.iter().map(|words| words.join(&b' ')).collect();
            assert_eq!(
                (&commands.join(&b';')[..], loss.is_some()),
                (expected.as_bytes(), is_loss),
                "{sent}"
            );
        }
    }
}
