//! The commands that change nothing, so that a lost reply leaves nothing in doubt.
//!
//! The client must know them when no node answers, so it cannot ask for them. A command that is missing here counts as a write, which is
//! safe. A test in `generation-http` compares the list with the nodes' table of commands.

use super::words::{take_head, take_word};

/// Their names. `name|subcommand` stands for one subcommand of a command that may also write.
const READS: &str = "\
    get strlen getrange substr lcs mget pfcount getbit bitcount bitpos bitfield_ro \
    type ttl pttl expiretime pexpiretime exists touch dump sort_ro object memory scan keys randomkey dbsize wait waitaof \
    hget hmget hlen hexists hstrlen hgetall hkeys hvals hrandfield hscan httl hpttl hexpiretime hpexpiretime \
    scard sismember smismember smembers srandmember sscan sunion sinter sdiff sintercard \
    llen lrange lindex lpos \
    zcard zscore zmscore zrank zrevrank zrandmember zscan zrange zrevrange zrangebyscore zrevrangebyscore zrangebylex zrevrangebylex \
    zcount zlexcount zunion zinter zdiff zintercard \
    geodist geohash geopos geosearch georadius_ro georadiusbymember_ro \
    xlen xrange xrevrange xread xpending xinfo \
    eval_ro evalsha_ro fcall_ro script|load script|exists function|list function|dump \
    multi exec ping echo time command config|get info slowlog latency acl lastsave \
    subscribe psubscribe ssubscribe pubsub";

/// Whether a command, a block or a pipeline in RESP is known to change nothing. It searches a list, so it is meant for failures.
pub fn only_reads(mut commands: &[u8]) -> bool {
    while !commands.is_empty() {
        if take_read(&mut commands).is_none() {
            return false;
        }
    }
    true
}

/// Takes the first command of `rest`. `None`: it may write, or is malformed.
fn take_read(rest: &mut &[u8]) -> Option<()> {
    let count = take_head(rest, b'*')?;
    let mut first_words: [&[u8]; 2] = [&[]; 2];
    for position in 0..count {
        let word = take_word(rest)?;
        if let Some(first) = first_words.get_mut(position) {
            *first = word;
        }
    }
    let matches = |read: &str| {
        let mut pairs = read.split('|').zip(first_words);
        pairs.all(|(known, word)| word.eq_ignore_ascii_case(known.as_bytes()))
    };
    READS.split(' ').any(matches).then_some(())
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
            assert!(!only_reads(&bytes[..bytes.len() - 1]), "{lines}");
        }
    }
}
