//! The table of commands: names, arities and key positions.

use generation_proto::keyspace::DATABASES;

use crate::number::parse_i64;
use crate::parser::{Args, OwnedArgs};
use crate::value::{Error, PAGE, shown};

/// Where a command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    Script,
    /// It needs no data and no connection.
    Constant,
    /// It is about the connection, the server or a whole database, and cannot be part of a script.
    Server,
}

/// Which arguments are keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    None,
    First,
    Two,
    All,
    /// Each is followed by its value.
    Pairs,
    /// Their number comes before them.
    Counted,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of arguments with the name, or if negative the least number.
    pub(crate) arity: i8,
    pub(crate) kind: Kind,
    pub(crate) keys: Keys,
}

macro_rules! commands {
    ($($variant:ident $name:literal $arity:literal $kind:ident $keys:ident,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Command {
            $($variant,)+
        }

        impl Command {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)+];

            #[inline]
            pub(crate) fn spec(self) -> &'static Spec {
                const SPECS: &[Spec] = &[$(Spec { name: $name, arity: $arity, kind: Kind::$kind, keys: Keys::$keys },)+];
                &SPECS[self as usize]
            }

            fn from_lowercase(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}

commands! {
    Get "get" 2 Read First,
    Strlen "strlen" 2 Read First,
    GetRange "getrange" 4 Read First,
    Substr "substr" 4 Read First,
    Type "type" 2 Read First,
    Ttl "ttl" 2 Read First,
    Pttl "pttl" 2 Read First,
    ExpireTime "expiretime" 2 Read First,
    PexpireTime "pexpiretime" 2 Read First,
    Mget "mget" -2 Read All,
    Exists "exists" -2 Read All,
    Touch "touch" -2 Read All,
    Set "set" -3 Write First,
    SetEx "setex" 4 Write First,
    PsetEx "psetex" 4 Write First,
    SetNx "setnx" 3 Write First,
    GetSet "getset" 3 Write First,
    GetEx "getex" -2 Write First,
    GetDel "getdel" 2 Write First,
    DelIfEq "delifeq" 3 Write First,
    Incr "incr" 2 Write First,
    Decr "decr" 2 Write First,
    IncrBy "incrby" 3 Write First,
    DecrBy "decrby" 3 Write First,
    IncrByFloat "incrbyfloat" 3 Write First,
    Append "append" 3 Write First,
    SetRange "setrange" 4 Write First,
    Expire "expire" -3 Write First,
    Pexpire "pexpire" -3 Write First,
    ExpireAt "expireat" -3 Write First,
    PexpireAt "pexpireat" -3 Write First,
    Persist "persist" 2 Write First,
    Rename "rename" 3 Write Two,
    RenameNx "renamenx" 3 Write Two,
    Del "del" -2 Write All,
    Unlink "unlink" -2 Write All,
    Mset "mset" -3 Write Pairs,
    MsetNx "msetnx" -3 Write Pairs,
    Eval "eval" -3 Script Counted,
    EvalRo "eval_ro" -3 Script Counted,
    EvalSha "evalsha" -3 Script Counted,
    EvalShaRo "evalsha_ro" -3 Script Counted,
    Ping "ping" -1 Constant None,
    Echo "echo" 2 Constant None,
    Time "time" 1 Constant None,
    Multi "multi" 1 Server None,
    Exec "exec" 1 Server None,
    Discard "discard" 1 Server None,
    Watch "watch" -2 Server All,
    Unwatch "unwatch" 1 Server None,
    Script "script" -2 Server None,
    Hello "hello" -1 Server None,
    Auth "auth" -2 Server None,
    Quit "quit" -1 Server None,
    Reset "reset" 1 Server None,
    Select "select" 2 Server None,
    Client "client" -2 Server None,
    Describe "command" -1 Server None,
    Config "config" -2 Server None,
    Info "info" -1 Server None,
    DbSize "dbsize" 1 Server None,
    Scan "scan" -2 Server None,
    Keys "keys" 2 Server None,
    FlushDb "flushdb" -1 Server None,
    FlushAll "flushall" -1 Server None,
    Role "role" 1 Server None,
    Sentinel "sentinel" -2 Server None,
    Subscribe "subscribe" -2 Server None,
    Psubscribe "psubscribe" -2 Server None,
    Unsubscribe "unsubscribe" -1 Server None,
    Punsubscribe "punsubscribe" -1 Server None,
    Cluster "cluster" -2 Server None,
    Asking "asking" 1 Server None,
    ReadOnly "readonly" 1 Server None,
    ReadWrite "readwrite" 1 Server None,
}

/// Redis's commands that are left out, by the feature that they belong to.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "hashes",
        "hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget hmset \
         hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop \
         rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop srandmember srem \
         sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop \
         zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
         zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore \
         geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    ("bitmaps", "bitcount bitfield bitfield_ro bitop bitpos getbit setbit"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
    (
        "pub/sub commands",
        "psubscribe publish pubsub spublish ssubscribe subscribe sunsubscribe",
    ),
    ("functions", "fcall fcall_ro function"),
];

impl Command {
    /// The command of this name, in any case.
    #[inline]
    pub(crate) fn find(name: &[u8]) -> Option<Self> {
        match name {
            b"GET" | b"get" => Some(Self::Get),
            b"SET" | b"set" => Some(Self::Set),
            _ => Self::from_lowercase(Word::new(name).as_str()),
        }
    }

    /// The command that `args` name, if it exists and they are as many as it takes.
    #[inline]
    pub(crate) fn of(args: Args<'_>) -> Result<Self, Error> {
        let command = Self::find(args.at(0)).ok_or_else(|| unknown(args))?;
        if command.takes(args.len()) {
            Ok(command)
        } else {
            Err(Error::arity(command.spec().name))
        }
    }

    #[inline]
    pub(crate) fn takes(self, count: usize) -> bool {
        let arity = self.spec().arity;
        let least = usize::from(arity.unsigned_abs());
        count == least || (arity < 0 && count > least)
    }

    /// Its keys. A script with an invalid number of keys has none.
    pub(crate) fn keys(self, args: Args<'_>) -> impl Iterator<Item = &[u8]> {
        let (indexes, step) = match self.spec().keys {
            Keys::None => (0..0, 1),
            Keys::First => (1..2, 1),
            Keys::Two => (1..3, 1),
            Keys::All => (1..args.len(), 1),
            Keys::Pairs => (1..args.len(), 2),
            Keys::Counted => (3..3 + counted_keys(args).unwrap_or(0), 1),
        };
        indexes.step_by(step).map(move |index| args.at(index))
    }
}

/// The number of keys that a script declares.
pub(crate) fn counted_keys(args: Args<'_>) -> Result<usize, Error> {
    match usize::try_from(integer(args.at(2))?) {
        Ok(count) if count <= args.len() - 3 => Ok(count),
        Ok(_) => Err(Error::new("ERR Number of keys can't be greater than number of args")),
        Err(_) => Err(Error::new("ERR Number of keys can't be negative")),
    }
}

/// The database that `SELECT` names.
pub(crate) fn selected(args: Args<'_>) -> Result<u8, Error> {
    let database = u8::try_from(integer(args.at(1))?).ok();
    database
        .filter(|database| *database < DATABASES)
        .ok_or(Error::new("ERR DB index is out of range"))
}

pub(crate) fn integer(argument: &[u8]) -> Result<i64, Error> {
    parse_i64(argument).ok_or(Error::NOT_AN_INTEGER)
}

/// The error for a command that is not in the table.
#[cold]
pub(crate) fn unknown(args: Args<'_>) -> Error {
    let (word, name) = (Word::new(args.at(0)), shown(args.at(0)));
    let feature = UNSUPPORTED
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == word.as_str()));
    match feature {
        Some((feature, _)) => format!(
            "ERR unknown command '{name}': {feature} are not supported. Generation serves the string subset of Redis, see {PAGE}"
        ),
        None => format!("ERR unknown command '{name}'. Generation serves the string subset of Redis, see {PAGE}"),
    }
    .into()
}

/// A command that is kept for later.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) command: Command,
    pub(crate) args: OwnedArgs,
}

/// A name or an option in lower case. One that is longer than any known word is empty.
pub(crate) struct Word {
    bytes: [u8; 24],
    len: usize,
}

impl Word {
    pub(crate) fn new(text: &[u8]) -> Self {
        let mut bytes = [0; 24];
        let len = if text.len() <= bytes.len() { text.len() } else { 0 };
        bytes[..len].copy_from_slice(&text[..len]);
        bytes.make_ascii_lowercase();
        Self { bytes, len }
    }

    pub(crate) fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..self.len]).unwrap_or_default()
    }
}
