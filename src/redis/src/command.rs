//! The table of commands. A row gives the name, the arity, the permission, the keys and, unless a transaction's [steps](crate::plan) or the
//! gateway execute it, the function and how it blocks. `COMMAND`, routing and access control follow from it, and a test holds the manual to it.

use generation_proto::collection::Kind::{List, SortedSet};

use crate::collections::stream::read::Reading;
use crate::collections::waiting::Blocking::{self, Move, Pop, PopMany, Streams};
use crate::collections::zset::combine::combined;
use crate::collections::zset::range;
use crate::collections::{Access, Handler, bits, dump, hash, keys, list, set, stream, zset};
use crate::parser::{Args, OwnedArgs};
use crate::value::{Error, PAGE, shown};
use crate::word::database;
pub(crate) use crate::word::{Word, integer};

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

/// What a command needs of its keys, or where it runs if that says it all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    Read,
    /// Its steps may need more.
    Write,
    /// To read and write them.
    Update,
    /// To write the first, and read the others.
    Store,
    /// To read the first, and write the second.
    Copy,
    /// To read and write the first, and write the second.
    Move,
    Script,
    Constant,
    Server,
}

impl Permission {
    const fn kind(self) -> Kind {
        match self {
            Self::Read => Kind::Read,
            Self::Write | Self::Update | Self::Store | Self::Copy | Self::Move => Kind::Write,
            Self::Script => Kind::Script,
            Self::Constant => Kind::Constant,
            Self::Server => Kind::Server,
        }
    }

    const fn of_key(self, is_first: bool) -> Access {
        match (self, is_first) {
            (Self::Read, _) | (Self::Store, false) | (Self::Copy, true) => Access::Read,
            (Self::Write, _) | (Self::Store, true) | (Self::Copy | Self::Move, false) => Access::Write,
            _ => Access::Update,
        }
    }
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
    /// Their number is the second argument.
    Counted,
    /// Their number is the first argument.
    CountedFirst,
    /// The first argument, and as many more as the second says.
    FirstAndCounted,
    /// The argument after a subcommand.
    Second,
    FromSecond,
    AllButLast,
    /// Half of what follows `STREAMS`.
    Streams,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of arguments with the name, or if negative the least number.
    pub(crate) arity: i8,
    pub(crate) kind: Kind,
    pub(crate) keys: Keys,
    permission: Permission,
    pub(crate) handler: Option<Handler>,
    pub(crate) blocking: Option<Blocking>,
}

macro_rules! commands {
    (@some) => { None };
    (@some $value:expr) => { Some($value) };
    ($($variant:ident $name:literal $arity:literal $permission:ident $keys:ident $(=> $handler:path $(| $blocking:expr)?)?,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Command {
            $($variant,)+
        }

        impl Command {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)+];

            #[inline]
            pub(crate) fn spec(self) -> &'static Spec {
                const SPECS: &[Spec] = &[$(Spec {
                    name: $name,
                    arity: $arity,
                    kind: Permission::$permission.kind(),
                    keys: Keys::$keys,
                    permission: Permission::$permission,
                    handler: commands!(@some $($handler)?),
                    blocking: commands!(@some $($($blocking)?)?),
                },)+];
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
    Hset "hset" -4 Write First => hash::set,
    HmSet "hmset" -4 Write First => hash::set_many,
    HsetNx "hsetnx" 4 Write First => hash::set_if_absent,
    Hget "hget" 3 Read First => hash::get,
    HmGet "hmget" -3 Read First => hash::get_many,
    Hdel "hdel" -3 Write First => hash::delete,
    Hlen "hlen" 2 Read First => hash::len,
    Hexists "hexists" 3 Read First => hash::exists,
    HstrLen "hstrlen" 3 Read First => hash::value_len,
    HgetAll "hgetall" 2 Read First => hash::get_all,
    Hkeys "hkeys" 2 Read First => hash::fields,
    Hvals "hvals" 2 Read First => hash::values,
    HincrBy "hincrby" 4 Update First => hash::add,
    HincrByFloat "hincrbyfloat" 4 Update First => hash::add_float,
    HrandField "hrandfield" -2 Read First => hash::draw,
    Hscan "hscan" -3 Read First => hash::scan,
    Sadd "sadd" -3 Write First => set::add,
    Srem "srem" -3 Write First => set::remove,
    Scard "scard" 2 Read First => set::len,
    SisMember "sismember" 3 Read First => set::contains,
    SmisMember "smismember" -3 Read First => set::contains_each,
    Smembers "smembers" 2 Read First => set::all,
    Smove "smove" 4 Write Two => set::transfer,
    Spop "spop" -2 Update First => set::pop,
    SrandMember "srandmember" -2 Read First => set::draw,
    Sscan "sscan" -3 Read First => set::scan,
    Sunion "sunion" -2 Read All => set::combined,
    Sinter "sinter" -2 Read All => set::combined,
    Sdiff "sdiff" -2 Read All => set::combined,
    SunionStore "sunionstore" -3 Store All => set::store,
    SinterStore "sinterstore" -3 Store All => set::store,
    SdiffStore "sdiffstore" -3 Store All => set::store,
    SinterCard "sintercard" -3 Read CountedFirst => set::count_common,
    Lpush "lpush" -3 Write First => list::push,
    Rpush "rpush" -3 Write First => list::push,
    LpushX "lpushx" -3 Write First => list::push,
    RpushX "rpushx" -3 Write First => list::push,
    Lpop "lpop" -2 Update First => list::pop,
    Rpop "rpop" -2 Update First => list::pop,
    LmPop "lmpop" -4 Update CountedFirst => list::pop_many,
    Lmove "lmove" 5 Move Two => list::transfer,
    RpopLpush "rpoplpush" 3 Move Two => list::transfer,
    Llen "llen" 2 Read First => list::len,
    Lrange "lrange" 4 Read First => list::range,
    Lindex "lindex" 3 Read First => list::get,
    Lset "lset" 4 Write First => list::set,
    Ltrim "ltrim" 4 Write First => list::trim,
    Linsert "linsert" 5 Write First => list::insert,
    Lrem "lrem" 4 Write First => list::remove,
    Lpos "lpos" -3 Read First => list::position,
    BlPop "blpop" -3 Update AllButLast => list::pop_any | Pop(List),
    BrPop "brpop" -3 Update AllButLast => list::pop_any | Pop(List),
    BlmPop "blmpop" -5 Update Counted => list::pop_many | PopMany(List),
    BlMove "blmove" 6 Move Two => list::transfer | Move,
    BrPopLpush "brpoplpush" 4 Move Two => list::transfer | Move,
    Zadd "zadd" -4 Update First => zset::add,
    ZincrBy "zincrby" 4 Update First => zset::add,
    Zrem "zrem" -3 Write First => zset::remove,
    Zcard "zcard" 2 Read First => zset::len,
    Zscore "zscore" 3 Read First => zset::get,
    ZmScore "zmscore" -3 Read First => zset::get_many,
    Zrank "zrank" -3 Read First => zset::rank,
    ZrevRank "zrevrank" -3 Read First => zset::rank,
    ZpopMin "zpopmin" -2 Update First => zset::pop,
    ZpopMax "zpopmax" -2 Update First => zset::pop,
    ZmPop "zmpop" -4 Update CountedFirst => zset::pop_many,
    ZrandMember "zrandmember" -2 Read First => zset::draw,
    Zscan "zscan" -3 Read First => zset::scan,
    Zrange "zrange" -4 Read First => range::read,
    ZrevRange "zrevrange" -4 Read First => range::read,
    ZrangeByScore "zrangebyscore" -4 Read First => range::read,
    ZrevRangeByScore "zrevrangebyscore" -4 Read First => range::read,
    ZrangeByLex "zrangebylex" -4 Read First => range::read,
    ZrevRangeByLex "zrevrangebylex" -4 Read First => range::read,
    ZrangeStore "zrangestore" -5 Store Two => range::copy,
    Zcount "zcount" 4 Read First => range::len,
    ZlexCount "zlexcount" 4 Read First => range::len,
    ZremRangeByRank "zremrangebyrank" 4 Write First => range::remove,
    ZremRangeByScore "zremrangebyscore" 4 Write First => range::remove,
    ZremRangeByLex "zremrangebylex" 4 Write First => range::remove,
    Zunion "zunion" -3 Read CountedFirst => combined,
    Zinter "zinter" -3 Read CountedFirst => combined,
    Zdiff "zdiff" -3 Read CountedFirst => combined,
    ZinterCard "zintercard" -3 Read CountedFirst => combined,
    ZunionStore "zunionstore" -4 Store FirstAndCounted => combined,
    ZinterStore "zinterstore" -4 Store FirstAndCounted => combined,
    ZdiffStore "zdiffstore" -4 Store FirstAndCounted => combined,
    BzPopMin "bzpopmin" -3 Update AllButLast => zset::pop_any | Pop(SortedSet),
    BzPopMax "bzpopmax" -3 Update AllButLast => zset::pop_any | Pop(SortedSet),
    BzmPop "bzmpop" -5 Update Counted => zset::pop_many | PopMany(SortedSet),
    Xadd "xadd" -5 Write First => stream::add,
    Xtrim "xtrim" -4 Write First => stream::trim,
    Xlen "xlen" 2 Read First => stream::len,
    Xrange "xrange" -4 Read First => stream::range,
    XrevRange "xrevrange" -4 Read First => stream::range,
    Xdel "xdel" -3 Write First => stream::delete,
    XsetId "xsetid" -3 Write First => stream::set_id,
    Xread "xread" -4 Read Streams => stream::read::read | Streams,
    XreadGroup "xreadgroup" -7 Update Streams => stream::read::read | Streams,
    Xgroup "xgroup" -2 Write Second => stream::group::manage,
    Xack "xack" -4 Write First => stream::group::acknowledge,
    Xpending "xpending" -3 Read First => stream::claim::pending,
    Xclaim "xclaim" -6 Update First => stream::claim::claim,
    XautoClaim "xautoclaim" -6 Update First => stream::claim::claim_idle,
    Xinfo "xinfo" -2 Read Second => stream::info::info,
    GetBit "getbit" 3 Read First => bits::get,
    SetBit "setbit" 4 Update First => bits::set,
    BitCount "bitcount" -2 Read First => bits::count_ones,
    BitPos "bitpos" -3 Read First => bits::position,
    BitOp "bitop" -4 Store FromSecond => bits::combine,
    BitField "bitfield" -2 Update First => bits::fields,
    BitFieldRo "bitfield_ro" -2 Read First => bits::fields,
    Copy "copy" -3 Copy Two => keys::copy,
    Move "move" 3 Move First => keys::copy,
    Dump "dump" 2 Read First => dump::dump,
    Restore "restore" -4 Write First => dump::restore,
    Object "object" -2 Read Second => keys::object,
    Memory "memory" -2 Read Second => keys::memory,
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
    RandomKey "randomkey" 1 Server None,
    FlushDb "flushdb" -1 Server None,
    FlushAll "flushall" -1 Server None,
    Role "role" 1 Server None,
    Sentinel "sentinel" -2 Server None,
    Subscribe "subscribe" -2 Server None,
    Psubscribe "psubscribe" -2 Server None,
    Unsubscribe "unsubscribe" -1 Server None,
    Punsubscribe "punsubscribe" -1 Server None,
    Ssubscribe "ssubscribe" -2 Server All,
    Sunsubscribe "sunsubscribe" -1 Server All,
    Publish "publish" 3 Server None,
    Spublish "spublish" 3 Server First,
    Pubsub "pubsub" -2 Server None,
    Wait "wait" 3 Server None,
    WaitAof "waitaof" 4 Server None,
    Slowlog "slowlog" -2 Server None,
    Latency "latency" -2 Server None,
    Cluster "cluster" -2 Server None,
    Asking "asking" 1 Server None,
    ReadOnly "readonly" 1 Server None,
    ReadWrite "readwrite" 1 Server None,
}

/// Redis's commands that are left out, by the feature that they belong to.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "expiry times of hash fields",
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl",
    ),
    ("sorted copies", "sort sort_ro"),
    (
        "geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore",
    ),
    ("modules", "module"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
    ("functions", "fcall fcall_ro function"),
];

impl Command {
    /// Whether a consumer of a queue runs it, alone or in a script, to take or to finish a job.
    pub(crate) const fn takes_jobs(self) -> bool {
        matches!(
            self,
            Self::Lpop
                | Self::Rpop
                | Self::Lrem
                | Self::Lmove
                | Self::BlMove
                | Self::RpopLpush
                | Self::BrPopLpush
                | Self::Smove
                | Self::ZpopMin
                | Self::ZpopMax
                | Self::Zrem
                | Self::XreadGroup
                | Self::Xclaim
                | Self::XautoClaim
                | Self::Xack
        )
    }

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

    /// Its keys. A command with an invalid number of keys has none.
    pub(crate) fn keys(self, args: Args<'_>) -> impl Iterator<Item = &[u8]> {
        let counted = |at: usize| {
            let count = integer(args.at(at)).ok().and_then(|count| usize::try_from(count).ok());
            at + 1..at + 1 + count.filter(|count| *count < args.len() - at).unwrap_or(0)
        };
        let (indexes, step) = match self.spec().keys {
            Keys::None => (0..0, 1),
            Keys::First => (1..2, 1),
            Keys::Two => (1..3, 1),
            Keys::All => (1..args.len(), 1),
            Keys::Pairs => (1..args.len(), 2),
            Keys::Counted | Keys::FirstAndCounted => (counted(2), 1),
            Keys::CountedFirst => (counted(1), 1),
            Keys::Second => (2..args.len().min(3), 1),
            Keys::FromSecond => (2..args.len(), 1),
            Keys::AllButLast => (1..args.len() - 1, 1),
            Keys::Streams => (Reading::new(args).map_or(0..0, |reading| reading.keys), 1),
        };
        let first = (self.spec().keys == Keys::FirstAndCounted && !indexes.is_empty()).then_some(1);
        first
            .into_iter()
            .chain(indexes.step_by(step))
            .map(move |index| args.at(index))
    }

    /// The keys that its function uses, in order, each with its database and what the caller must be allowed.
    pub(crate) fn uses(self, args: Args<'_>, database: u8) -> impl Iterator<Item = (u8, &[u8], Access)> {
        let target = keys::target_database(args).unwrap_or(database);
        let all = self.keys(args).chain((self == Self::Move).then(|| args.at(1)));
        all.enumerate().map(move |(place, key)| {
            let access = self.spec().permission.of_key(place == 0);
            (if place == 0 { database } else { target }, key, access)
        })
    }
}

/// The keys of a write that a script can make, or `None` if `args` are not one. For a tool that repeats another server's writes.
pub fn written_keys(args: Args<'_>) -> Option<impl Iterator<Item = &[u8]>> {
    let command = Command::find(args.get(0)?).filter(|command| command.takes(args.len()))?;
    let stays_in_database = keys::target_database(args).is_none() && command != Command::Move;
    (command.spec().kind == Kind::Write && stays_in_database).then(|| command.keys(args))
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
    database(args.at(1))
}

/// The error for a command that is not in the table.
#[cold]
pub(crate) fn unknown(args: Args<'_>) -> Error {
    let (word, name) = (Word::new(args.at(0)), shown(args.at(0)));
    let feature = UNSUPPORTED
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == word.as_str()));
    match feature {
        Some((feature, _)) => format!("ERR unknown command '{name}': {feature} are not supported, see {PAGE}"),
        None => format!("ERR unknown command '{name}'. Generation supports those in {PAGE}"),
    }
    .into()
}

/// A command that is kept for later.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) command: Command,
    pub(crate) args: OwnedArgs,
}
