//! The commands that change nothing, so that a lost reply leaves nothing in doubt, and a follower may serve some of them.
//!
//! The client must know them when no node answers, so it cannot ask for them. A command that is missing here counts as a write, which is
//! safe. A test in `generation-http` compares the lists with the nodes' table of commands.

use std::sync::LazyLock;

use super::words::{take_head, take_word};

/// The names of those that read keys and never wait for a write, so that any replica can serve them.
const KEY_READS: &str = "\
    get strlen getrange substr lcs mget pfcount getbit bitcount bitpos bitfield_ro \
    type ttl pttl expiretime pexpiretime exists dump sort_ro \
    hget hmget hlen hexists hstrlen hgetall hkeys hvals hrandfield hscan httl hpttl hexpiretime hpexpiretime \
    scard sismember smismember smembers srandmember sscan sunion sinter sdiff sintercard \
    llen lrange lindex lpos \
    zcard zscore zmscore zrank zrevrank zrandmember zscan zrange zrevrange zrangebyscore zrevrangebyscore zrangebylex zrevrangebylex \
    zcount zlexcount zunion zinter zdiff zintercard \
    geodist geohash geopos geosearch georadius_ro georadiusbymember_ro \
    xlen xrange xrevrange xpending";

/// The names of the others. `name|subcommand` stands for one subcommand of a command that may also write.
const OTHER_READS: &str = "\
    touch object memory scan keys randomkey dbsize wait waitaof xread xinfo \
    eval_ro evalsha_ro fcall_ro script|load script|exists function|list function|dump \
    multi exec ping echo time command config|get info slowlog latency acl lastsave \
    subscribe psubscribe ssubscribe pubsub";

/// Whether a command, a block or a pipeline in RESP is known to change nothing. It searches a list, so it is meant for failures.
pub fn only_reads(commands: &[u8]) -> bool {
    all(commands, |words| {
        let matches = |read: &str| {
            let mut pairs = read.split('|').zip(words);
            pairs.all(|(known, word)| word.eq_ignore_ascii_case(known.as_bytes()))
        };
        reads_keys(words[0]) || OTHER_READS.split(' ').any(matches)
    })
}

/// Whether a command or a pipeline in RESP only reads keys, and never waits for a write.
pub fn only_reads_keys(commands: &[u8]) -> bool {
    all(commands, |[name, _]| reads_keys(name))
}

fn reads_keys(name: &[u8]) -> bool {
    static SORTED: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let mut names: Vec<_> = KEY_READS.split(' ').collect();
        names.sort_unstable();
        names
    });
    let order = |known: &&str| known.bytes().cmp(name.iter().map(u8::to_ascii_lowercase));
    SORTED.binary_search_by(order).is_ok()
}

/// Whether all `commands` are well-formed, and `holds` for the first two words of each.
fn all(mut commands: &[u8], holds: impl Fn([&[u8]; 2]) -> bool) -> bool {
    while !commands.is_empty() {
        if !take_first_words(&mut commands).is_some_and(&holds) {
            return false;
        }
    }
    true
}

/// Takes the first command of `rest`, and returns its first two words.
fn take_first_words<'c>(rest: &mut &'c [u8]) -> Option<[&'c [u8]; 2]> {
    let count = take_head(rest, b'*')?;
    let mut first_words: [&[u8]; 2] = [&[]; 2];
    for position in 0..count {
        let word = take_word(rest)?;
        if let Some(first) = first_words.get_mut(position) {
            *first = word;
        }
    }
    Some(first_words)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::command::Command;

    #[test]
    fn commands_only_read_if_each_of_them_does() {
        for (lines, expected) in [
            ("HGET k f", true),
            ("Config Get x", true),
            ("MULTI,xlen a,ZCARD b,EXEC", true),
            ("MULTI,XLEN a,DEL b,EXEC", false),
            ("GET a,INCR a", false),
            ("CONFIG SET x y", false),
            ("CONFIG", false),
            ("config|get x", false),
            ("GETDEL k", false),
            ("NOSUCH get", false),
            ("", false),
        ] {
            let mut bytes = Vec::new();
            for line in lines.split(',') {
                Command::of_words(line.split(' ')).unwrap().encode(&mut bytes);
            }
            assert_eq!(only_reads(&bytes), expected, "{lines}");
            assert_eq!(only_reads_keys(&bytes), lines == "HGET k f", "{lines}");
            assert!(!only_reads(&bytes[..bytes.len() - 1]), "{lines}");
        }
    }
}
