//! The rows of all commands.
//!
//! ```text
//! /// syntax: summary                                            for COMMAND DOCS; `syntax` has the notation
//! Variant "name" arity Permission Keys Price [FLAGS] .rule(…)…;  the rules are the methods of `Spec`
//! ```
//! A data command without a function is a transaction's [steps](crate::plan). The gateway executes the other ones.

use generation_proto::collection::Kind::{List, SortedSet};

use super::events::{self, DELETED, generic, hashes, lists, sets, sorted, streams, strings};
use super::keys::{Keys, Permission};
use super::spec::{Flags, Price, Spec};
use super::tips;
use crate::collections::End::{Back, Front};
use crate::collections::Operation::{Difference, Intersection, Union};
use crate::collections::geo::search::{Form, search};
use crate::collections::hash::expiry::{self, Time};
use crate::collections::stream::{claim, delete, group, info, read};
use crate::collections::waiting::Blocking::{Move, Pop, PopMany, Streams};
use crate::collections::zset::combine::{self, Output};
use crate::collections::zset::range::{self, By};
use crate::collections::{bits, dump, geo, hash, hyperloglog, keys, list, set, sort, stream, subsequence, zset};

macro_rules! commands {
    ($($group:literal {$(
        #[doc = $manual:literal]
        $variant:ident $name:literal $arity:literal $permission:ident $keys:ident $price:ident [$($flag:ident)*]
        $(.$rule:ident($value:expr))*;
    )+})+) => {
        /// A supported command.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Command {
            $($(#[doc = concat!("`", $name, "`")] $variant,)+)+
        }

        impl Command {
            /// All commands, in the order of the table.
            pub const ALL: &[Self] = &[$($(Self::$variant,)+)+];
        }

        /// In the order of [`Command::ALL`].
        pub(super) static SPECS: [Spec; Command::ALL.len()] = [$($(
            Spec::new(($group, $manual), $name, $arity, Permission::$permission, Keys::$keys, Price::$price)
                $(.with(Flags::$flag))*
                $(.$rule($value))*,
        )+)+];
    };
}

commands! {
"string" {
    /// $key: Returns a string.
    Get "get" 2 Read First Short [];
    /// $key: Returns the length of a string.
    Strlen "strlen" 2 Read First Short [];
    /// $key #start #end: Returns a part of a string.
    GetRange "getrange" 4 Read First Short [] .runs(bits::substring);
    /// $key #start #end: Returns a part of a string.
    Substr "substr" 4 Read First Short [] .runs(bits::substring);
    /// $key1 $key2 [LEN] [IDX] [MINMATCHLEN #min-match-len] [WITHMATCHLEN]: Returns the longest common subsequence of two strings.
    Lcs "lcs" -3 Read Two Long [] .runs(subsequence::longest_common);
    /// $key...: Returns several strings.
    Mget "mget" -2 Read All Short [] .routed(tips::BY_SLOT);
    /// $key value [NX|XX|IFEQ expected] [GET] [EX #seconds|PX #milliseconds|EXAT #unix-seconds|PXAT #unix-milliseconds|KEEPTTL]: Stores a string.
    Set "set" -3 Write First Short [GROWS] .emits(&[strings("set"), generic("expire").named(events::expiry_of_set)]);
    /// $key #seconds value: Stores a string with an expiry.
    SetEx "setex" 4 Write First Short [GROWS] .emits(&[strings("set"), generic("expire")]);
    /// $key #milliseconds value: Stores a string with an expiry.
    PsetEx "psetex" 4 Write First Short [GROWS] .emits(&[strings("set"), generic("expire")]);
    /// $key value: Stores a string if its key is absent.
    SetNx "setnx" 3 Write First Short [GROWS] .emits(&[strings("set")]);
    /// $key value: Stores a string, and returns the one before.
    GetSet "getset" 3 Write First Short [GROWS] .emits(&[strings("set")]);
    /// $key [EX #seconds|PX #milliseconds|EXAT #unix-seconds|PXAT #unix-milliseconds|PERSIST]: Returns a string, and changes its expiry.
    GetEx "getex" -2 Write First Short [] .emits(&[generic("expire").named(events::expiry_of_get).if_present(), DELETED]);
    /// $key: Returns a string, and deletes it.
    GetDel "getdel" 2 Write First Short [] .emits(&[DELETED]);
    /// $key value: Deletes a string if it has this value.
    DelIfEq "delifeq" 3 Write First Short [] .emits(&[DELETED]);
    /// $key: Adds 1 to a counter.
    Incr "incr" 2 Write First Short [GROWS] .emits(&[strings("incrby")]);
    /// $key: Subtracts 1 from a counter.
    Decr "decr" 2 Write First Short [GROWS] .emits(&[strings("incrby")]);
    /// $key #increment: Adds to a counter.
    IncrBy "incrby" 3 Write First Short [GROWS] .emits(&[strings("incrby")]);
    /// $key #decrement: Subtracts from a counter.
    DecrBy "decrby" 3 Write First Short [GROWS] .emits(&[strings("incrby")]);
    /// $key %increment: Adds to a decimal number.
    IncrByFloat "incrbyfloat" 3 Write First Short [GROWS] .emits(&[strings("incrbyfloat")]);
    /// $key value: Appends to a string.
    Append "append" 3 Write First Short [GROWS] .emits(&[strings("append")]);
    /// $key #offset value: Overwrites a part of a string.
    SetRange "setrange" 4 Write First Short [GROWS] .emits(&[strings("setrange")]);
    /// <$key value>...: Stores several strings.
    Mset "mset" -3 Write Pairs Short [GROWS] .routed(tips::BY_SLOT_OK) .cuts((1, 2)) .emits(&[strings("set")]);
    /// <$key value>...: Stores several strings if all their keys are absent.
    MsetNx "msetnx" -3 Write Pairs Short [GROWS] .emits(&[strings("set")]);
    /// #numkeys <$key value>... [NX|XX] [EX #seconds|PX #milliseconds|EXAT #unix-seconds|PXAT #unix-milliseconds|KEEPTTL]: Stores several strings with an expiry.
    MsetEx "msetex" -4 Write CountedPairs Short [GROWS] .routed(tips::BY_SLOT_OK) .emits(&[strings("set"), generic("expire").named(events::expiry_of_pairs)]);
}
"hyperloglog" {
    /// $key [element]...: Adds elements to those that are counted.
    PfAdd "pfadd" -2 Update First Short [GROWS] .cuts((2, 1)) .runs(hyperloglog::add) .emits(&[strings("pfadd")]);
    /// $key...: Estimates how many distinct elements were added to any of the keys.
    PfCount "pfcount" -2 Read All Long [] .runs(hyperloglog::estimate);
    /// $destination [$key]...: Adds the elements of some keys to another.
    PfMerge "pfmerge" -2 Merge All Long [GROWS] .runs(hyperloglog::merge) .emits(&[strings("pfadd")]);
}
"bitmap" {
    /// $key #offset: Returns a bit.
    GetBit "getbit" 3 Read First Short [] .runs(bits::get);
    /// $key #offset #value: Sets or clears a bit.
    SetBit "setbit" 4 Update First Short [GROWS] .runs(bits::set) .emits(&[strings("setbit")]);
    /// $key [#start #end [BYTE|BIT]]: Counts the bits that are set.
    BitCount "bitcount" -2 Read First Long [] .runs(bits::count_ones);
    /// $key #bit [#start [#end [BYTE|BIT]]]: Finds the first bit that is set, or clear.
    BitPos "bitpos" -3 Read First Long [] .runs(bits::position);
    /// <AND|OR|XOR|NOT> $destination $key...: Combines strings bit by bit, and stores the result.
    BitOp "bitop" -4 Store FromSecond Long [GROWS] .runs(bits::combine) .emits(&[strings("set").if_present(), DELETED]);
    /// $key [GET encoding offset|SET encoding offset #value|INCRBY encoding offset #increment|OVERFLOW <WRAP|SAT|FAIL>]...: Reads and writes integers inside a string.
    BitField "bitfield" -2 Update First Short [GROWS] .runs(|call| bits::fields(call, true)) .emits(&[strings("setbit")]);
    /// $key [GET encoding offset]...: Reads integers inside a string.
    BitFieldRo "bitfield_ro" -2 Read First Short [] .runs(|call| bits::fields(call, false));
}
"generic" {
    /// $key: Returns the type of a key.
    Type "type" 2 Read First Short [];
    /// $key: Returns the seconds until a key expires.
    Ttl "ttl" 2 Read First Short [];
    /// $key: Returns the milliseconds until a key expires.
    Pttl "pttl" 2 Read First Short [];
    /// $key: Returns when a key expires, in Unix seconds.
    ExpireTime "expiretime" 2 Read First Short [];
    /// $key: Returns when a key expires, in Unix milliseconds.
    PexpireTime "pexpiretime" 2 Read First Short [];
    /// $key...: Counts the keys that are present.
    Exists "exists" -2 Read All Short [] .routed(tips::BY_SLOT_SUM);
    /// $key...: Counts the keys that are present, as a use of them.
    Touch "touch" -2 Read All Short [] .routed(tips::BY_SLOT_SUM);
    /// $key #seconds [NX|XX|GT|LT]: Lets a key expire after some seconds.
    Expire "expire" -3 Write First Short [] .emits(&[generic("expire").if_present(), DELETED]);
    /// $key #milliseconds [NX|XX|GT|LT]: Lets a key expire after some milliseconds.
    Pexpire "pexpire" -3 Write First Short [] .emits(&[generic("expire").if_present(), DELETED]);
    /// $key #unix-seconds [NX|XX|GT|LT]: Lets a key expire at a time.
    ExpireAt "expireat" -3 Write First Short [] .emits(&[generic("expire").if_present(), DELETED]);
    /// $key #unix-milliseconds [NX|XX|GT|LT]: Lets a key expire at a time.
    PexpireAt "pexpireat" -3 Write First Short [] .emits(&[generic("expire").if_present(), DELETED]);
    /// $key: Removes the expiry of a key.
    Persist "persist" 2 Write First Short [] .emits(&[generic("persist")]);
    /// $key $newkey: Renames a key.
    Rename "rename" 3 Write Two Short [] .emits(&[generic("rename_from").at(0), generic("rename_to").at(1)]);
    /// $key $newkey: Renames a key if the new one is absent.
    RenameNx "renamenx" 3 Write Two Short [] .emits(&[generic("rename_from").at(0), generic("rename_to").at(1)]);
    /// $key...: Deletes keys.
    Del "del" -2 Write All Short [] .routed(tips::BY_SLOT_SUM) .cuts((1, 1)) .emits(&[DELETED]);
    /// $key...: Deletes keys.
    Unlink "unlink" -2 Write All Short [] .routed(tips::BY_SLOT_SUM) .cuts((1, 1)) .emits(&[DELETED]);
    /// $source $destination [DB #database] [REPLACE]: Copies a key.
    Copy "copy" -3 Copy Two Short [GROWS] .runs(keys::copy) .targets(keys::database_of_copy) .emits(&[generic("copy_to").at(1)]);
    /// $key #database: Moves a key to another database.
    Move "move" 3 Move FirstTwice Short [] .runs(keys::relocate) .targets(keys::database_of_move)
        .emits(&[generic("move_from").at(0), generic("move_to").at(1)]);
    /// $key: Returns a value in Redis's dump format.
    Dump "dump" 2 Read First Long [] .runs(dump::dump);
    /// $key #ttl payload [REPLACE] [ABSTTL] [IDLETIME #seconds] [FREQ #frequency]: Stores a value that DUMP has returned.
    Restore "restore" -4 Write First Long [GROWS] .runs(dump::restore) .emits(&[generic("restore").if_present(), DELETED]);
    /// $key [BY pattern] [LIMIT #offset #count] [GET pattern]... [ASC|DESC] [ALPHA] [STORE $destination]: Sorts a list, a set or a sorted set.
    Sort "sort" -2 Copy FirstAndSorted Long [GROWS] .runs(|call| sort::sort(call, true))
        .emits(&[lists("sortstore").if_present(), DELETED]);
    /// $key [BY pattern] [LIMIT #offset #count] [GET pattern]... [ASC|DESC] [ALPHA]: Sorts a list, a set or a sorted set, and only reads.
    SortRo "sort_ro" -2 Read First Long [] .runs(|call| sort::sort(call, false));
    /// <ENCODING|REFCOUNT> $key: Describes how a value is stored.
    Object "object" -2 Read Second Short [INSPECTS] .runs(keys::object);
    /// #cursor [MATCH pattern] [COUNT #count] [TYPE type]: Returns a page of the database's keys.
    Scan "scan" -2 Server None Long [KEYSPACE] .routed(tips::CURSOR);
    /// pattern: Returns the keys that match a pattern.
    Keys "keys" 2 Server None Long [KEYSPACE] .routed(tips::MASTERS);
    /// : Returns a key at random.
    RandomKey "randomkey" 1 Server None Long [KEYSPACE] .routed(tips::MASTERS_SPECIAL);
    /// #replicas #timeout: Returns how many other replicas have the connection's writes.
    Wait "wait" 3 Server None Short [STATELESS] .routed(tips::MASTERS_LEAST);
    /// #local #replicas #timeout: Returns how many replicas have the connection's writes on disk.
    WaitAof "waitaof" 4 Server None Short [STATELESS] .routed(tips::MASTERS_LEAST);
}
"hash" {
    /// $key <field value>...: Sets fields, and counts the new ones.
    Hset "hset" -4 Write First Short [GROWS] .cuts((2, 2)) .runs(hash::set) .emits(&[hashes("hset")]);
    /// $key <field value>...: Sets fields.
    HmSet "hmset" -4 Write First Short [GROWS] .cuts((2, 2)) .runs(hash::set_many) .emits(&[hashes("hset")]);
    /// $key field value: Sets a field if it is absent.
    HsetNx "hsetnx" 4 Write First Short [GROWS] .runs(hash::set_if_absent) .emits(&[hashes("hset")]);
    /// $key field: Returns the value of a field.
    Hget "hget" 3 Read First Short [] .runs(hash::get);
    /// $key field...: Returns the values of several fields.
    HmGet "hmget" -3 Read First Short [] .runs(hash::get_many);
    /// $key field...: Deletes fields.
    Hdel "hdel" -3 Write First Short [] .cuts((2, 1)) .runs(hash::delete) .emits(&[hashes("hdel"), DELETED]);
    /// $key: Counts the fields.
    Hlen "hlen" 2 Read First Short [] .runs(hash::len);
    /// $key field: Returns whether a field is present.
    Hexists "hexists" 3 Read First Short [] .runs(hash::exists);
    /// $key field: Returns the length of a field's value.
    HstrLen "hstrlen" 3 Read First Short [] .runs(hash::value_len);
    /// $key: Returns all fields with their values.
    HgetAll "hgetall" 2 Read First Long [] .runs(hash::get_all);
    /// $key: Returns all fields.
    Hkeys "hkeys" 2 Read First Long [] .runs(hash::fields);
    /// $key: Returns all values.
    Hvals "hvals" 2 Read First Long [] .runs(hash::values);
    /// $key field #increment: Adds to the counter in a field.
    HincrBy "hincrby" 4 Update First Short [GROWS] .runs(hash::add) .emits(&[hashes("hincrby")]);
    /// $key field %increment: Adds to the decimal number in a field.
    HincrByFloat "hincrbyfloat" 4 Update First Short [GROWS] .runs(hash::add_float) .emits(&[hashes("hincrbyfloat")]);
    /// $key [#count [WITHVALUES]]: Returns fields at random.
    HrandField "hrandfield" -2 Read First Counted [] .runs(hash::draw);
    /// $key #cursor [MATCH pattern] [COUNT #count] [NOVALUES]: Returns a page of the fields.
    Hscan "hscan" -3 Read First Long [] .runs(hash::scan);
    /// $key #seconds [NX|XX|GT|LT] <FIELDS #numfields field...>: Sets when fields expire.
    Hexpire "hexpire" -6 Write First Short [GROWS] .runs(|call| expiry::expire(call, Time::Seconds))
        .emits(events::FIELDS_TIMED);
    /// $key #milliseconds [NX|XX|GT|LT] <FIELDS #numfields field...>: Sets when fields expire.
    HpExpire "hpexpire" -6 Write First Short [GROWS] .runs(|call| expiry::expire(call, Time::Milliseconds))
        .emits(events::FIELDS_TIMED);
    /// $key #unix-seconds [NX|XX|GT|LT] <FIELDS #numfields field...>: Sets when fields expire.
    HexpireAt "hexpireat" -6 Write First Short [GROWS] .runs(|call| expiry::expire(call, Time::UnixSeconds))
        .emits(events::FIELDS_TIMED);
    /// $key #unix-milliseconds [NX|XX|GT|LT] <FIELDS #numfields field...>: Sets when fields expire.
    HpExpireAt "hpexpireat" -6 Write First Short [GROWS] .runs(|call| expiry::expire(call, Time::UnixMilliseconds))
        .emits(events::FIELDS_TIMED);
    /// $key <FIELDS #numfields field...>: Returns the seconds until fields expire.
    Httl "httl" -5 Read First Short [] .runs(|call| expiry::expiries(call, Time::Seconds));
    /// $key <FIELDS #numfields field...>: Returns the milliseconds until fields expire.
    HpTtl "hpttl" -5 Read First Short [] .runs(|call| expiry::expiries(call, Time::Milliseconds));
    /// $key <FIELDS #numfields field...>: Returns when fields expire, in Unix seconds.
    HexpireTime "hexpiretime" -5 Read First Short [] .runs(|call| expiry::expiries(call, Time::UnixSeconds));
    /// $key <FIELDS #numfields field...>: Returns when fields expire, in Unix milliseconds.
    HpExpireTime "hpexpiretime" -5 Read First Short [] .runs(|call| expiry::expiries(call, Time::UnixMilliseconds));
    /// $key <FIELDS #numfields field...>: Removes the expiry of fields.
    Hpersist "hpersist" -5 Write First Short [] .runs(expiry::persist) .emits(&[hashes("hpersist")]);
    /// $key <FIELDS #numfields field...>: Returns the values of fields, and deletes them.
    HgetDel "hgetdel" -5 Update First Short [] .runs(expiry::take) .emits(&[hashes("hdel"), DELETED]);
    /// $key [EX #seconds|PX #milliseconds|EXAT #unix-seconds|PXAT #unix-milliseconds|PERSIST] <FIELDS #numfields field...>: Returns the values of fields, and sets their expiry.
    HgetEx "hgetex" -5 Update First Short [] .runs(expiry::get)
        .emits(&[hashes("hexpire").named(events::expiry_of_get_fields).unless_noted(), events::FIELDS_EXPIRED, DELETED]);
    /// $key [NX|XX] [FNX|FXX] [EX #seconds|PX #milliseconds|EXAT #unix-seconds|PXAT #unix-milliseconds|KEEPTTL] <FIELDS #numfields <field value>...>: Sets fields with their expiry.
    HsetEx "hsetex" -6 Write First Short [GROWS] .runs(expiry::set)
        .emits(&[hashes("hset").unless_noted(), hashes("hexpire").named(events::expiry_of_set_fields).unless_noted(), events::FIELDS_EXPIRED, DELETED]);
}
"set" {
    /// $key member...: Adds members.
    Sadd "sadd" -3 Write First Short [GROWS] .cuts((2, 1)) .runs(set::add) .emits(&[sets("sadd")]);
    /// $key member...: Removes members.
    Srem "srem" -3 Write First Short [] .cuts((2, 1)) .runs(set::remove) .emits(&[sets("srem"), DELETED]);
    /// $key: Counts the members.
    Scard "scard" 2 Read First Short [] .runs(set::len);
    /// $key member: Returns whether a member is present.
    SisMember "sismember" 3 Read First Short [] .runs(set::contains);
    /// $key member...: Returns whether each member is present.
    SmisMember "smismember" -3 Read First Short [] .runs(set::contains_each);
    /// $key: Returns all members.
    Smembers "smembers" 2 Read First Long [] .runs(set::all);
    /// $source $destination member: Moves a member to another set.
    Smove "smove" 4 Write Two Short [TAKES_JOBS] .runs(set::transfer) .emits(&[sets("srem").at(0), DELETED, sets("sadd").at(1)]);
    /// $key [#count]: Removes members at random, and returns them.
    Spop "spop" -2 Update First Counted [TAKES_JOBS] .runs(set::pop) .emits(&[sets("spop"), DELETED]);
    /// $key [#count]: Returns members at random.
    SrandMember "srandmember" -2 Read First Counted [] .runs(set::draw);
    /// $key #cursor [MATCH pattern] [COUNT #count]: Returns a page of the members.
    Sscan "sscan" -3 Read First Long [] .runs(set::scan);
    /// $key...: Returns the union of sets.
    Sunion "sunion" -2 Read All Long [] .runs(|call| set::combined(call, Union));
    /// $key...: Returns the intersection of sets.
    Sinter "sinter" -2 Read All Long [] .runs(|call| set::combined(call, Intersection));
    /// $key...: Returns the members of the first set that no other has.
    Sdiff "sdiff" -2 Read All Long [] .runs(|call| set::combined(call, Difference));
    /// $destination $key...: Stores the union of sets.
    SunionStore "sunionstore" -3 Store All Long [GROWS] .runs(|call| set::store(call, Union))
        .emits(&[sets("sunionstore").if_present(), DELETED]);
    /// $destination $key...: Stores the intersection of sets.
    SinterStore "sinterstore" -3 Store All Long [GROWS] .runs(|call| set::store(call, Intersection))
        .emits(&[sets("sinterstore").if_present(), DELETED]);
    /// $destination $key...: Stores the members of the first set that no other has.
    SdiffStore "sdiffstore" -3 Store All Long [GROWS] .runs(|call| set::store(call, Difference))
        .emits(&[sets("sdiffstore").if_present(), DELETED]);
    /// #numkeys $key... [LIMIT #limit]: Counts the intersection of sets.
    SinterCard "sintercard" -3 Read CountedFirst Long [] .runs(set::count_common);
}
"list" {
    /// $key element...: Prepends elements.
    Lpush "lpush" -3 Write First Short [GROWS] .cuts((2, 1)) .runs(|call| list::push(call, Front)) .emits(&[lists("lpush")]);
    /// $key element...: Appends elements.
    Rpush "rpush" -3 Write First Short [GROWS] .cuts((2, 1)) .runs(|call| list::push(call, Back)) .emits(&[lists("rpush")]);
    /// $key element...: Prepends elements to a list that is present.
    LpushX "lpushx" -3 Write First Short [GROWS] .cuts((2, 1)) .runs(|call| list::push_if_present(call, Front)) .emits(&[lists("lpush")]);
    /// $key element...: Appends elements to a list that is present.
    RpushX "rpushx" -3 Write First Short [GROWS] .cuts((2, 1)) .runs(|call| list::push_if_present(call, Back)) .emits(&[lists("rpush")]);
    /// $key [#count]: Removes the first elements, and returns them.
    Lpop "lpop" -2 Update First Counted [TAKES_JOBS] .runs(|call| list::pop(call, Front)) .emits(&[lists("lpop"), DELETED]);
    /// $key [#count]: Removes the last elements, and returns them.
    Rpop "rpop" -2 Update First Counted [TAKES_JOBS] .runs(|call| list::pop(call, Back)) .emits(&[lists("rpop"), DELETED]);
    /// #numkeys $key... <LEFT|RIGHT> [COUNT #count]: Pops from the first list that is present.
    LmPop "lmpop" -4 Update CountedFirst Long [TAKES_JOBS] .runs(|call| list::pop_many(call, false))
        .emits(&[lists("lpop").named(events::end_of_pop), DELETED]);
    /// $source $destination <LEFT|RIGHT> <LEFT|RIGHT>: Moves an element to another list.
    Lmove "lmove" 5 Move Two Short [GROWS TAKES_JOBS] .runs(|call| list::transfer(call, None, false)) .emits(events::MOVED);
    /// $source $destination: Moves the last element to the front of another list.
    RpopLpush "rpoplpush" 3 Move Two Short [GROWS TAKES_JOBS] .runs(|call| list::transfer(call, Some((Back, Front)), false))
        .emits(&[lists("lpush").at(1), lists("rpop").at(0), DELETED]);
    /// $key: Counts the elements.
    Llen "llen" 2 Read First Short [] .runs(list::len);
    /// $key #start #stop: Returns a range of elements.
    Lrange "lrange" 4 Read First Long [] .runs(list::range);
    /// $key #index: Returns an element.
    Lindex "lindex" 3 Read First Short [] .runs(list::get);
    /// $key #index element: Replaces an element.
    Lset "lset" 4 Write First Short [GROWS] .runs(list::set) .emits(&[lists("lset")]);
    /// $key #start #stop: Keeps only a range of elements.
    Ltrim "ltrim" 4 Write First Short [] .runs(list::trim) .emits(&[lists("ltrim"), DELETED]);
    /// $key <BEFORE|AFTER> pivot element: Inserts an element beside another.
    Linsert "linsert" 5 Write First Long [GROWS] .runs(list::insert) .emits(&[lists("linsert")]);
    /// $key #count element: Removes elements by their value.
    Lrem "lrem" 4 Write First Long [TAKES_JOBS] .runs(list::remove) .emits(&[lists("lrem"), DELETED]);
    /// $key element [RANK #rank] [COUNT #count] [MAXLEN #length]: Finds elements by their value.
    Lpos "lpos" -3 Read First Long [] .runs(list::position);
    /// $key... %timeout: Waits for a list, and pops its first element.
    BlPop "blpop" -3 Update AllButLast Short [TAKES_JOBS] .runs(|call| list::pop_any(call, Front)) .blocks(Pop(List))
        .emits(&[lists("lpop"), DELETED]);
    /// $key... %timeout: Waits for a list, and pops its last element.
    BrPop "brpop" -3 Update AllButLast Short [TAKES_JOBS] .runs(|call| list::pop_any(call, Back)) .blocks(Pop(List))
        .emits(&[lists("rpop"), DELETED]);
    /// %timeout #numkeys $key... <LEFT|RIGHT> [COUNT #count]: Waits for a list, and pops from it.
    BlmPop "blmpop" -5 Update Counted Long [TAKES_JOBS] .runs(|call| list::pop_many(call, true)) .blocks(PopMany(List))
        .emits(&[lists("lpop").named(events::end_of_pop), DELETED]);
    /// $source $destination <LEFT|RIGHT> <LEFT|RIGHT> %timeout: Waits for an element, and moves it to another list.
    BlMove "blmove" 6 Move Two Short [GROWS TAKES_JOBS] .runs(|call| list::transfer(call, None, true)) .blocks(Move)
        .emits(events::MOVED);
    /// $source $destination %timeout: Waits for a list, and moves its last element to the front of another.
    BrPopLpush "brpoplpush" 4 Move Two Short [GROWS TAKES_JOBS] .runs(|call| list::transfer(call, Some((Back, Front)), true))
        .blocks(Move) .emits(&[lists("lpush").at(1), lists("rpop").at(0), DELETED]);
}
"sorted-set" {
    /// $key [NX|XX] [GT|LT] [CH] [INCR] <%score member>...: Adds members, or changes their scores.
    Zadd "zadd" -4 Update First Short [GROWS] .cuts((2, 2)) .runs(|call| zset::add(call, false)) .emits(&[sorted("zadd").named(events::kind_of_add)]);
    /// $key %increment member: Adds to the score of a member.
    ZincrBy "zincrby" 4 Update First Short [GROWS] .runs(|call| zset::add(call, true)) .emits(&[sorted("zincr")]);
    /// $key member...: Removes members.
    Zrem "zrem" -3 Write First Short [TAKES_JOBS] .cuts((2, 1)) .runs(zset::remove) .emits(&[sorted("zrem"), DELETED]);
    /// $key: Counts the members.
    Zcard "zcard" 2 Read First Short [] .runs(zset::len);
    /// $key member: Returns the score of a member.
    Zscore "zscore" 3 Read First Short [] .runs(zset::get);
    /// $key member...: Returns the scores of several members.
    ZmScore "zmscore" -3 Read First Short [] .runs(zset::get_many);
    /// $key member [WITHSCORE]: Returns the rank of a member, from the lowest score.
    Zrank "zrank" -3 Read First Short [] .runs(|call| zset::rank(call, Front));
    /// $key member [WITHSCORE]: Returns the rank of a member, from the highest score.
    ZrevRank "zrevrank" -3 Read First Short [] .runs(|call| zset::rank(call, Back));
    /// $key [#count]: Removes the members with the lowest scores, and returns them.
    ZpopMin "zpopmin" -2 Update First Counted [TAKES_JOBS] .runs(|call| zset::pop(call, Front)) .emits(&[sorted("zpopmin"), DELETED]);
    /// $key [#count]: Removes the members with the highest scores, and returns them.
    ZpopMax "zpopmax" -2 Update First Counted [TAKES_JOBS] .runs(|call| zset::pop(call, Back)) .emits(&[sorted("zpopmax"), DELETED]);
    /// #numkeys $key... <MIN|MAX> [COUNT #count]: Pops from the first sorted set that is present.
    ZmPop "zmpop" -4 Update CountedFirst Long [TAKES_JOBS] .runs(|call| zset::pop_many(call, false))
        .emits(&[sorted("zpopmin").named(events::end_of_pop), DELETED]);
    /// $key [#count [WITHSCORES]]: Returns members at random.
    ZrandMember "zrandmember" -2 Read First Counted [] .runs(zset::draw);
    /// $key #cursor [MATCH pattern] [COUNT #count] [NOSCORES]: Returns a page of the members.
    Zscan "zscan" -3 Read First Long [] .runs(zset::scan);
    /// $key start stop [BYSCORE|BYLEX] [REV] [LIMIT #offset #count] [WITHSCORES]: Returns a range of members.
    Zrange "zrange" -4 Read First Long [] .runs(|call| range::read(call, None));
    /// $key #start #stop [WITHSCORES]: Returns a range of ranks, from the highest score.
    ZrevRange "zrevrange" -4 Read First Long [] .runs(|call| range::read(call, Some((By::Rank, Back))));
    /// $key min max [WITHSCORES] [LIMIT #offset #count]: Returns a range of scores.
    ZrangeByScore "zrangebyscore" -4 Read First Long [] .runs(|call| range::read(call, Some((By::Score, Front))));
    /// $key max min [WITHSCORES] [LIMIT #offset #count]: Returns a range of scores, from the highest.
    ZrevRangeByScore "zrevrangebyscore" -4 Read First Long [] .runs(|call| range::read(call, Some((By::Score, Back))));
    /// $key min max [LIMIT #offset #count]: Returns a lexical range.
    ZrangeByLex "zrangebylex" -4 Read First Long [] .runs(|call| range::read(call, Some((By::Member, Front))));
    /// $key max min [LIMIT #offset #count]: Returns a lexical range, from its end.
    ZrevRangeByLex "zrevrangebylex" -4 Read First Long [] .runs(|call| range::read(call, Some((By::Member, Back))));
    /// $destination $source min max [BYSCORE|BYLEX] [REV] [LIMIT #offset #count]: Stores a range of members.
    ZrangeStore "zrangestore" -5 Store Two Long [GROWS] .runs(range::copy) .emits(&[sorted("zrangestore").if_present(), DELETED]);
    /// $key min max: Counts a range of scores.
    Zcount "zcount" 4 Read First Short [] .runs(|call| range::len(call, By::Score));
    /// $key min max: Counts a lexical range.
    ZlexCount "zlexcount" 4 Read First Short [] .runs(|call| range::len(call, By::Member));
    /// $key #start #stop: Removes a range of ranks.
    ZremRangeByRank "zremrangebyrank" 4 Write First Long [] .runs(|call| range::remove(call, By::Rank))
        .emits(&[sorted("zremrangebyrank"), DELETED]);
    /// $key min max: Removes a range of scores.
    ZremRangeByScore "zremrangebyscore" 4 Write First Long [] .runs(|call| range::remove(call, By::Score))
        .emits(&[sorted("zremrangebyscore"), DELETED]);
    /// $key min max: Removes a lexical range.
    ZremRangeByLex "zremrangebylex" 4 Write First Long [] .runs(|call| range::remove(call, By::Member))
        .emits(&[sorted("zremrangebylex"), DELETED]);
    /// #numkeys $key... [WEIGHTS %weight...] [AGGREGATE <SUM|MIN|MAX>] [WITHSCORES]: Returns the union of sorted sets.
    Zunion "zunion" -3 Read CountedFirst Long [] .runs(|call| combine::combined(call, Union, Output::Members));
    /// #numkeys $key... [WEIGHTS %weight...] [AGGREGATE <SUM|MIN|MAX>] [WITHSCORES]: Returns the intersection of sorted sets.
    Zinter "zinter" -3 Read CountedFirst Long [] .runs(|call| combine::combined(call, Intersection, Output::Members));
    /// #numkeys $key... [WITHSCORES]: Returns the members of the first sorted set that no other has.
    Zdiff "zdiff" -3 Read CountedFirst Long [] .runs(|call| combine::combined(call, Difference, Output::Members));
    /// #numkeys $key... [LIMIT #limit]: Counts the intersection of sorted sets.
    ZinterCard "zintercard" -3 Read CountedFirst Long [] .runs(|call| combine::combined(call, Intersection, Output::Count));
    /// $destination #numkeys $key... [WEIGHTS %weight...] [AGGREGATE <SUM|MIN|MAX>]: Stores the union of sorted sets.
    ZunionStore "zunionstore" -4 Store FirstAndCounted Long [GROWS] .runs(|call| combine::combined(call, Union, Output::Stored))
        .emits(&[sorted("zunionstore").if_present(), DELETED]);
    /// $destination #numkeys $key... [WEIGHTS %weight...] [AGGREGATE <SUM|MIN|MAX>]: Stores the intersection of sorted sets.
    ZinterStore "zinterstore" -4 Store FirstAndCounted Long [GROWS] .runs(|call| combine::combined(call, Intersection, Output::Stored))
        .emits(&[sorted("zinterstore").if_present(), DELETED]);
    /// $destination #numkeys $key...: Stores the members of the first sorted set that no other has.
    ZdiffStore "zdiffstore" -4 Store FirstAndCounted Long [GROWS] .runs(|call| combine::combined(call, Difference, Output::Stored))
        .emits(&[sorted("zdiffstore").if_present(), DELETED]);
    /// $key... %timeout: Waits for a sorted set, and pops the member with the lowest score.
    BzPopMin "bzpopmin" -3 Update AllButLast Short [TAKES_JOBS] .runs(|call| zset::pop_any(call, Front)) .blocks(Pop(SortedSet))
        .emits(&[sorted("zpopmin"), DELETED]);
    /// $key... %timeout: Waits for a sorted set, and pops the member with the highest score.
    BzPopMax "bzpopmax" -3 Update AllButLast Short [TAKES_JOBS] .runs(|call| zset::pop_any(call, Back)) .blocks(Pop(SortedSet))
        .emits(&[sorted("zpopmax"), DELETED]);
    /// %timeout #numkeys $key... <MIN|MAX> [COUNT #count]: Waits for a sorted set, and pops from it.
    BzmPop "bzmpop" -5 Update Counted Long [TAKES_JOBS] .runs(|call| zset::pop_many(call, true)) .blocks(PopMany(SortedSet))
        .emits(&[sorted("zpopmin").named(events::end_of_pop), DELETED]);
}
"geo" {
    /// $key [NX|XX] [CH] <%longitude %latitude member>...: Adds places.
    GeoAdd "geoadd" -5 Update First Short [GROWS] .runs(geo::add) .emits(&[sorted("zadd")]);
    /// $key member other [M|KM|FT|MI]: Returns the distance between two places.
    GeoDist "geodist" -4 Read First Short [] .runs(geo::distance);
    /// $key [member]...: Returns the geohashes of places.
    GeoHash "geohash" -2 Read First Short [] .runs(geo::hashes);
    /// $key [member]...: Returns the longitudes and latitudes of places.
    GeoPos "geopos" -2 Read First Short [] .runs(geo::positions);
    /// $key <FROMMEMBER member|FROMLONLAT %longitude %latitude> <BYRADIUS %radius <M|KM|FT|MI>|BYBOX %width %height <M|KM|FT|MI>> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT #count [ANY]] [ASC|DESC]: Returns the places in a circle or a box.
    GeoSearch "geosearch" -7 Read First Long [] .runs(|call| search(call, Form::Search));
    /// $destination $source <FROMMEMBER member|FROMLONLAT %longitude %latitude> <BYRADIUS %radius <M|KM|FT|MI>|BYBOX %width %height <M|KM|FT|MI>> [COUNT #count [ANY]] [ASC|DESC] [STOREDIST]: Stores the places in a circle or a box.
    GeoSearchStore "geosearchstore" -8 Store Two Long [GROWS] .runs(|call| search(call, Form::Store))
        .emits(&[sorted("geosearchstore").if_present(), DELETED]);
    /// $key %longitude %latitude %radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT #count [ANY]] [ASC|DESC] [STORE $destination|STOREDIST $destination]: Returns or stores the places in a circle.
    GeoRadius "georadius" -6 Copy FirstAndNearby Long [GROWS] .runs(|call| search(call, Form::AroundPlace(true)))
        .emits(&[sorted("georadiusstore").if_present(), DELETED]);
    /// $key %longitude %latitude %radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT #count [ANY]] [ASC|DESC]: Returns the places in a circle.
    GeoRadiusRo "georadius_ro" -6 Read First Long [] .runs(|call| search(call, Form::AroundPlace(false)));
    /// $key member %radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT #count [ANY]] [ASC|DESC] [STORE $destination|STOREDIST $destination]: Returns or stores the places around another.
    GeoRadiusByMember "georadiusbymember" -5 Copy FirstAndNearby Long [GROWS] .runs(|call| search(call, Form::AroundMember(true)))
        .emits(&[sorted("georadiusstore").if_present(), DELETED]);
    /// $key member %radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT #count [ANY]] [ASC|DESC]: Returns the places around another.
    GeoRadiusByMemberRo "georadiusbymember_ro" -5 Read First Long [] .runs(|call| search(call, Form::AroundMember(false)));
}
"stream" {
    /// $key [NOMKSTREAM] [<MAXLEN|MINID> [=|~] threshold [LIMIT #count]] id <field value>...: Appends an entry.
    Xadd "xadd" -5 Write First Short [GROWS] .runs(stream::add) .emits(&[streams("xadd"), streams("xtrim").if_noted()]);
    /// $key <MAXLEN|MINID> [=|~] threshold [LIMIT #count]: Removes the oldest entries.
    Xtrim "xtrim" -4 Write First Short [] .runs(stream::trim) .emits(&[streams("xtrim")]);
    /// $key: Counts the entries.
    Xlen "xlen" 2 Read First Short [] .runs(stream::len);
    /// $key start end [COUNT #count]: Returns a range of entries.
    Xrange "xrange" -4 Read First Long [] .runs(|call| stream::range(call, Front));
    /// $key end start [COUNT #count]: Returns a range of entries, from the newest.
    XrevRange "xrevrange" -4 Read First Long [] .runs(|call| stream::range(call, Back));
    /// $key id...: Deletes entries.
    Xdel "xdel" -3 Write First Short [] .cuts((2, 1)) .runs(stream::delete) .emits(&[streams("xdel")]);
    /// $key [KEEPREF|DELREF|ACKED] <IDS #numids id...>: Deletes entries, with regard to the groups that refer to them.
    XdelEx "xdelex" -5 Write First Long [] .runs(|call| delete::delete(call, false)) .emits(&[streams("xdel").if_noted()]);
    /// $key group [KEEPREF|DELREF|ACKED] <IDS #numids id...>: Marks pending entries as done, and deletes them.
    XackDel "xackdel" -6 Write First Long [TAKES_JOBS] .runs(|call| delete::delete(call, true))
        .emits(&[streams("xdel").if_noted()]);
    /// $key last-id [ENTRIESADDED #count] [MAXDELETEDID id]: Sets the last id of a stream.
    XsetId "xsetid" -3 Write First Short [GROWS] .runs(stream::set_id) .emits(&[streams("xsetid")]);
    /// [COUNT #count] [BLOCK #milliseconds] <STREAMS $key... id...>: Returns the entries after some ids, or waits for them.
    Xread "xread" -4 Read Streams Long [] .runs(|call| read::read(call, false)) .blocks(Streams);
    /// <GROUP group consumer> [COUNT #count] [BLOCK #milliseconds] [NOACK] <STREAMS $key... id...>: Gives a consumer new entries, or its pending ones.
    XreadGroup "xreadgroup" -7 Update Streams Long [TAKES_JOBS] .runs(|call| read::read(call, true)) .blocks(Streams)
        .emits(&[events::NEW_CONSUMER]);
    /// <CREATE|SETID|DESTROY|CREATECONSUMER|DELCONSUMER> $key group [argument]...: Manages a consumer group.
    Xgroup "xgroup" -2 Write Second Long [] .runs(group::manage) .emits(&[streams("xgroup-create").named(events::verb_of_group)]);
    /// $key group id...: Marks pending entries as done.
    Xack "xack" -4 Write First Short [TAKES_JOBS] .cuts((3, 1)) .runs(group::acknowledge);
    /// $key group [[IDLE #milliseconds] start end #count [consumer]]: Describes the pending entries of a group.
    Xpending "xpending" -3 Read First Long [] .runs(claim::pending);
    /// $key group consumer #min-idle-time id... [IDLE #milliseconds] [TIME #unix-milliseconds] [RETRYCOUNT #count] [FORCE] [JUSTID] [LASTID last-id]: Gives pending entries to another consumer.
    Xclaim "xclaim" -6 Update First Long [TAKES_JOBS] .runs(claim::claim) .emits(&[events::NEW_CONSUMER]);
    /// $key group consumer #min-idle-time start [COUNT #count] [JUSTID]: Gives the idle pending entries to another consumer.
    XautoClaim "xautoclaim" -6 Update First Long [TAKES_JOBS] .runs(claim::claim_idle) .emits(&[events::NEW_CONSUMER]);
    /// <STREAM|GROUPS|CONSUMERS> $key [argument]...: Describes a stream, its groups or their consumers.
    Xinfo "xinfo" -2 Read Second Long [] .runs(info::info);
}
"scripting" {
    /// script #numkeys [$key]... [argument]...: Runs a Lua script.
    Eval "eval" -3 Script Counted Long [];
    /// script #numkeys [$key]... [argument]...: Runs a Lua script that only reads.
    EvalRo "eval_ro" -3 Script Counted Long [ONLY_READS];
    /// sha1 #numkeys [$key]... [argument]...: Runs a Lua script that has been loaded.
    EvalSha "evalsha" -3 Script Counted Long [];
    /// sha1 #numkeys [$key]... [argument]...: Runs a Lua script that has been loaded, and only reads.
    EvalShaRo "evalsha_ro" -3 Script Counted Long [ONLY_READS];
    /// <LOAD script|EXISTS sha1...|FLUSH|KILL>: Manages scripts.
    Script "script" -2 Server None Long [IN_BLOCKS] .routes(tips::SCRIPT) .changes_except(&["load", "exists"]);
    /// function #numkeys [$key]... [argument]...: Runs a function of a library.
    Fcall "fcall" -3 Script Counted Long [];
    /// function #numkeys [$key]... [argument]...: Runs a function that only reads.
    FcallRo "fcall_ro" -3 Script Counted Long [ONLY_READS];
    /// <LOAD|DELETE|FLUSH|LIST|DUMP|RESTORE|STATS|KILL> [argument]...: Manages libraries of functions.
    Function "function" -2 Server None Long [] .changes_except(&["list", "dump"]);
}
"transactions" {
    /// : Starts a block.
    Multi "multi" 1 Server None Short [STATELESS];
    /// : Executes the block.
    Exec "exec" 1 Server None Long [ENDS_BLOCK STATELESS];
    /// : Drops the block.
    Discard "discard" 1 Server None Short [ENDS_BLOCK];
    /// $key...: Lets the next block run only if these keys stay unchanged.
    Watch "watch" -2 Server All Short [];
    /// : Forgets the watched keys.
    Unwatch "unwatch" 1 Server None Short [IN_BLOCKS];
}
"connection" {
    /// [message]: Checks the connection and its node.
    Ping "ping" -1 Constant None Short [] .routed(tips::MASTERS_OK);
    /// message: Returns its argument.
    Echo "echo" 2 Constant None Short [];
    /// [#protocol [AUTH user token] [SETNAME name]]: Chooses the protocol, and describes the server.
    Hello "hello" -1 Server None Short [ANONYMOUS SECRET];
    /// [user] token: Authenticates the connection.
    Auth "auth" -2 Server None Short [ANONYMOUS SECRET];
    /// : Closes the connection.
    Quit "quit" -1 Server None Short [ANONYMOUS ENDS_BLOCK];
    /// : Returns the connection to its first state.
    Reset "reset" 1 Server None Short [ANONYMOUS ENDS_BLOCK];
    /// #database: Selects a database.
    Select "select" 2 Server None Short [IN_BLOCKS IN_SCRIPTS];
    /// subcommand [argument]...: Describes and manages connections.
    Client "client" -2 Server None Long [IN_BLOCKS] .routes(tips::CLIENT);
}
"server" {
    /// : Returns the time.
    Time "time" 1 Constant None Short [];
    /// USAGE $key [SAMPLES #count]: Returns the bytes that a key counts against its budget.
    Memory "memory" -2 Read Second Short [INSPECTS] .runs(keys::memory);
    /// [COUNT|LIST|INFO name...|DOCS name...|GETKEYS word...|GETKEYSANDFLAGS word...]: Describes commands.
    Describe "command" -1 Server None Long [IN_BLOCKS STATELESS];
    /// <GET parameter...|SET parameter value>: Reads or changes settings.
    Config "config" -2 Server None Long [SECRET] .routes(tips::CONFIG) .changes_except(&["get"]);
    /// [section]...: Returns figures of the node.
    Info "info" -1 Server None Long [IN_BLOCKS IN_SCRIPTS STATELESS] .routed(tips::MASTERS_SPECIAL);
    /// : Counts the keys of the database.
    DbSize "dbsize" 1 Server None Short [KEYSPACE] .routed(tips::MASTERS_SUM);
    /// [ASYNC|SYNC]: Deletes all keys of the database.
    FlushDb "flushdb" -1 Server None Long [KEYSPACE FLUSHES] .routed(tips::MASTERS_OK);
    /// [ASYNC|SYNC]: Deletes all keys of all databases.
    FlushAll "flushall" -1 Server None Long [FLUSHES] .routed(tips::MASTERS_OK);
    /// : Returns the role of the node.
    Role "role" 1 Server None Short [];
    /// <GET [#count]|LEN|RESET>: Returns the node's slow requests.
    Slowlog "slowlog" -2 Server None Long [STATELESS] .routes(tips::SLOWLOG);
    /// <LATEST|HISTORY event|HISTOGRAM|RESET>: Answers as a server without a latency monitor.
    Latency "latency" -2 Server None Short [STATELESS] .routes(tips::LATENCY);
    /// : Shows the commands that the cluster's Redis clients send.
    Monitor "monitor" 1 Server None Long [];
    /// WHOAMI: Returns the identity of the connection.
    Acl "acl" -2 Server None Short [IN_BLOCKS SECRET STATELESS];
    /// : Returns the time up to which all writes are on disk.
    LastSave "lastsave" 1 Server None Short [IN_BLOCKS STATELESS];
}
"pubsub" {
    /// channel...: Subscribes to channels.
    Subscribe "subscribe" -2 Server None Short [SUBSCRIBES STATELESS];
    /// pattern...: Subscribes to the channels that match some patterns.
    Psubscribe "psubscribe" -2 Server None Short [SUBSCRIBES STATELESS];
    /// [channel]...: Ends subscriptions to channels.
    Unsubscribe "unsubscribe" -1 Server None Short [SUBSCRIBES];
    /// [pattern]...: Ends subscriptions to patterns.
    Punsubscribe "punsubscribe" -1 Server None Short [SUBSCRIBES];
    /// channel...: Subscribes to shard channels.
    Ssubscribe "ssubscribe" -2 Server All Short [SUBSCRIBES STATELESS];
    /// [channel]...: Ends subscriptions to shard channels.
    Sunsubscribe "sunsubscribe" -1 Server All Short [SUBSCRIBES];
    /// channel message: Sends a message to a channel.
    Publish "publish" 3 Server None Short [PUBLISHES];
    /// channel message: Sends a message to a shard channel.
    Spublish "spublish" 3 Server First Short [PUBLISHES];
    /// subcommand [argument]...: Describes channels and their subscribers.
    Pubsub "pubsub" -2 Server None Long [STATELESS];
}
"cluster" {
    /// subcommand [argument]...: Describes the cluster to a Redis Cluster client.
    Cluster "cluster" -2 Server None Long [] .routes(tips::CLUSTER);
    /// : Does nothing, since no slot is ever on two nodes.
    Asking "asking" 1 Server None Short [];
    /// : Lets this node serve the connection's reads of any slot.
    ReadOnly "readonly" 1 Server None Short [];
    /// : Redirects the connection's reads again.
    ReadWrite "readwrite" 1 Server None Short [];
}
"sentinel" {
    /// subcommand [argument]...: Names nodes to a Sentinel client.
    Sentinel "sentinel" -2 Server None Short [SECRET];
}
}
