//! The commands that run on a keyspace: name, arity, flags, keys, and the function that runs each.
//!
//! A row reads `name arity Cost [FLAGS; PERMISSIONS] keys => function(extra arguments)`. The arity counts the name, and
//! a negative one is a minimum. `Cost` is a class of `cost_class.rs`, if the command is not ordinary. `PERMISSIONS` is
//! what a user needs for each key, if that differs from `R` for a read and `W` for a write. `keys.rs` defines the
//! positions of keys, and the functions are in `families/`.

use super::keys::{ALL, ALL_BUT_LAST, FIRST, FIRST_TWO, Keys, NONE, PAIRS, SECOND};
use super::{Command, Flags, Group, commands};
use crate::model::families::expiry::TimeUnit::{AtMilli, AtSecond, Millis, Seconds};
use crate::model::families::geo::Form;
use crate::model::families::sets::Operator::{Difference, Intersection, Union};
use crate::model::families::streams::{entries, groups, pending, read, removal, xinfo};
use crate::model::families::zset_ranges::By::{Lex, Rank, Score};
use crate::model::families::{
    bits, counters, dump, expiry, field_expiry, fills, geo, hashes, hyperloglog, keys, lcs, lists, object, sets, sort,
    strings, zset_algebra, zset_ranges, zsets,
};
use crate::model::value::Side::{Left, Right};

pub(super) static COMMANDS: &[&[Command]] = &[
    commands! { String:
        "get" 2 [READONLY FAST] FIRST => strings::get();
        "set" -3 SetString [WRITE DENYOOM] FIRST => strings::set();
        "setnx" 3 Constant [WRITE DENYOOM FAST] FIRST => strings::msetnx();
        "setex" 4 Constant [WRITE DENYOOM] FIRST => strings::setex(Seconds);
        "psetex" 4 Constant [WRITE DENYOOM] FIRST => strings::setex(Millis);
        "getset" 3 [WRITE DENYOOM FAST; RW] FIRST => strings::getset();
        "getdel" 2 Delete [WRITE FAST; RW] FIRST => strings::getdel();
        "getex" -2 GetWithDeadline [WRITE FAST; RW] FIRST => strings::getex();
        "mget" -2 [READONLY FAST] ALL => strings::mget();
        "mset" -3 Constant [WRITE DENYOOM] PAIRS => strings::mset();
        "msetnx" -3 Constant [WRITE DENYOOM] PAIRS => strings::msetnx();
        "msetex" -4 Constant [WRITE DENYOOM] Keys::CountedPairs => strings::msetex();
        "delex" -2 Delete [WRITE FAST] FIRST => strings::delex();
        "delifeq" 3 Delete [WRITE FAST; RW] FIRST => strings::delifeq();
        "digest" 2 [READONLY FAST] FIRST => strings::digest();
        "append" 3 Append [WRITE DENYOOM FAST] FIRST => strings::append();
        "strlen" 2 Constant [READONLY FAST; ANY] FIRST => strings::strlen();
        "getrange" 4 GetRange [READONLY] FIRST => strings::getrange();
        "substr" 4 GetRange [READONLY] FIRST => strings::getrange();
        "setrange" 4 SetRange [WRITE DENYOOM] FIRST => strings::setrange();
        "lcs" -3 CommonSubsequence [READONLY] FIRST_TWO => lcs::lcs();
        "incr" 2 [WRITE DENYOOM FAST; RW] FIRST => counters::step(1);
        "decr" 2 [WRITE DENYOOM FAST; RW] FIRST => counters::step(-1);
        "incrby" 3 [WRITE DENYOOM FAST; RW] FIRST => counters::incrby();
        "decrby" 3 [WRITE DENYOOM FAST; RW] FIRST => counters::decrby();
        "incrbyfloat" 3 [WRITE DENYOOM FAST; RW] FIRST => counters::incrbyfloat();
        "fill.get" 4 [READONLY FAST BLOCKING; RW] FIRST => fills::get();
        "fill.set" -4 [WRITE DENYOOM] FIRST => fills::set();
        "fill.cancel" 3 [WRITE FAST] FIRST => fills::cancel();
    },
    commands! { Generic:
        "del" -2 Delete [WRITE] ALL => keys::del();
        "unlink" -2 Delete [WRITE FAST] ALL => keys::del();
        "invalidate" -2 Delete [WRITE] ALL => keys::invalidate();
        "exists" -2 Constant [READONLY FAST; ANY] ALL => keys::exists();
        "touch" -2 Constant [READONLY FAST; ANY] ALL => keys::exists();
        "type" 2 Constant [READONLY FAST; ANY] FIRST => keys::type_name();
        "rename" 3 Rename [WRITE; RW W] FIRST_TWO => keys::rename();
        "renamenx" 3 Rename [WRITE FAST; RW W] FIRST_TWO => keys::renamenx();
        "move" 3 Rename [WRITE FAST; RW] FIRST => keys::move_key();
        "copy" -3 Copy [WRITE DENYOOM; R W] FIRST_TWO => keys::copy();
        "keys" 2 MatchKeys [READONLY DANGEROUS] NONE => keys::keys();
        "randomkey" 1 RandomKey [READONLY] NONE => keys::randomkey();
        "scan" -2 ScanKeys [READONLY] NONE => keys::scan();
        "expire" -3 Deadline [WRITE FAST] FIRST => expiry::expire(Seconds);
        "pexpire" -3 Deadline [WRITE FAST] FIRST => expiry::expire(Millis);
        "expireat" -3 Deadline [WRITE FAST] FIRST => expiry::expire(AtSecond);
        "pexpireat" -3 Deadline [WRITE FAST] FIRST => expiry::expire(AtMilli);
        "ttl" 2 Constant [READONLY FAST] FIRST => expiry::ttl(Seconds);
        "pttl" 2 Constant [READONLY FAST] FIRST => expiry::ttl(Millis);
        "expiretime" 2 [READONLY FAST] FIRST => expiry::ttl(AtSecond);
        "pexpiretime" 2 [READONLY FAST] FIRST => expiry::ttl(AtMilli);
        "persist" 2 Deadline [WRITE FAST] FIRST => expiry::persist();
        "sort" -2 Sort [WRITE DENYOOM DANGEROUS; R W] Keys::Sort => sort::sort();
        "sort_ro" -2 Sort [READONLY DANGEROUS] Keys::Sort => sort::sort();
        "dump" 2 Dump [READONLY] FIRST => dump::dump();
        "restore" -4 Restore [WRITE DENYOOM DANGEROUS] FIRST => dump::restore();
        "object" -2 [] NONE, OBJECT;
    },
    commands! { Server:
        "dbsize" 1 CountKeys [READONLY FAST KEYSPACE] NONE => keys::dbsize();
        "flushdb" -1 FlushDatabase [WRITE KEYSPACE DANGEROUS] NONE => keys::flushdb();
        "flushall" -1 FlushAll [WRITE KEYSPACE DANGEROUS] NONE => keys::flushall();
        "swapdb" 3 SwapDatabases [WRITE FAST KEYSPACE DANGEROUS] NONE => keys::swapdb();
        "memory" -2 [] NONE, MEMORY;
    },
    commands! { Hash:
        "hset" -4 [WRITE DENYOOM FAST] FIRST => hashes::hset();
        "hmset" -4 [WRITE DENYOOM FAST] FIRST => hashes::hmset();
        "hsetnx" 4 [WRITE DENYOOM FAST] FIRST => hashes::hsetnx();
        "hget" 3 [READONLY FAST] FIRST => hashes::hget();
        "hmget" -3 [READONLY FAST] FIRST => hashes::hmget();
        "hdel" -3 Remove [WRITE FAST] FIRST => hashes::hdel();
        "hexists" 3 [READONLY FAST; ANY] FIRST => hashes::hexists();
        "hstrlen" 3 [READONLY FAST; ANY] FIRST => hashes::hstrlen();
        "hgetall" 2 [READONLY] FIRST => hashes::hgetall();
        "hkeys" 2 [READONLY] FIRST => hashes::hkeys();
        "hvals" 2 [READONLY] FIRST => hashes::hvals();
        "hincrby" 4 [WRITE DENYOOM FAST; RW] FIRST => hashes::hincrby();
        "hincrbyfloat" 4 [WRITE DENYOOM FAST; RW] FIRST => hashes::hincrbyfloat();
        "hrandfield" -2 Sample [READONLY] FIRST => hashes::hrandfield();
        "hscan" -3 ScanElements [READONLY] FIRST => hashes::hscan();
        "hlen" 2 [READONLY FAST; ANY] FIRST => hashes::hlen();
        "hexpire" -6 [WRITE FAST] FIRST => field_expiry::hexpire(Seconds);
        "hpexpire" -6 [WRITE FAST] FIRST => field_expiry::hexpire(Millis);
        "hexpireat" -6 [WRITE FAST] FIRST => field_expiry::hexpire(AtSecond);
        "hpexpireat" -6 [WRITE FAST] FIRST => field_expiry::hexpire(AtMilli);
        "httl" -5 [READONLY FAST] FIRST => field_expiry::httl(Seconds);
        "hpttl" -5 [READONLY FAST] FIRST => field_expiry::httl(Millis);
        "hexpiretime" -5 [READONLY FAST] FIRST => field_expiry::httl(AtSecond);
        "hpexpiretime" -5 [READONLY FAST] FIRST => field_expiry::httl(AtMilli);
        "hpersist" -5 [WRITE FAST] FIRST => field_expiry::hpersist();
        "hgetdel" -5 Remove [WRITE FAST; RW] FIRST => field_expiry::hgetdel();
        "hgetex" -5 [WRITE FAST; RW] FIRST => field_expiry::hgetex();
        "hsetex" -6 [WRITE DENYOOM FAST] FIRST => field_expiry::hsetex();
    },
    commands! { List:
        "lpush" -3 [WRITE DENYOOM FAST] FIRST => lists::push(Left);
        "rpush" -3 [WRITE DENYOOM FAST] FIRST => lists::push(Right);
        "lpushx" -3 [WRITE DENYOOM FAST] FIRST => lists::pushx(Left);
        "rpushx" -3 [WRITE DENYOOM FAST] FIRST => lists::pushx(Right);
        "lpop" -2 PopCount [WRITE FAST; RW] FIRST => lists::pop(Left);
        "rpop" -2 PopCount [WRITE FAST; RW] FIRST => lists::pop(Right);
        "blpop" -3 PopOne [WRITE BLOCKING; RW] ALL_BUT_LAST => lists::bpop(Left);
        "brpop" -3 PopOne [WRITE BLOCKING; RW] ALL_BUT_LAST => lists::bpop(Right);
        "lmpop" -4 PopMany [WRITE; RW] Keys::Counted(1) => lists::lmpop();
        "blmpop" -5 PopMany [WRITE BLOCKING; RW] Keys::Counted(2) => lists::lmpop();
        "lmove" 5 ListMove [WRITE DENYOOM; RW W] FIRST_TWO => lists::lmove();
        "blmove" 6 ListMove [WRITE DENYOOM BLOCKING; RW W] FIRST_TWO => lists::lmove();
        "rpoplpush" 3 ListMove [WRITE DENYOOM; RW W] FIRST_TWO => lists::rpoplpush();
        "brpoplpush" 4 ListMove [WRITE DENYOOM BLOCKING; RW W] FIRST_TWO => lists::rpoplpush();
        "lindex" 3 OneElement [READONLY] FIRST => lists::lindex();
        "lset" 4 OneElement [WRITE DENYOOM] FIRST => lists::lset();
        "linsert" 5 ListSearch [WRITE DENYOOM] FIRST => lists::linsert();
        "lrange" 4 ListRange [READONLY] FIRST => lists::lrange();
        "ltrim" 4 ListTrim [WRITE] FIRST => lists::ltrim();
        "lrem" 4 ListRemove [WRITE] FIRST => lists::lrem();
        "lpos" -3 ListSearch [READONLY] FIRST => lists::lpos();
        "llen" 2 [READONLY FAST; ANY] FIRST => lists::llen();
    },
    commands! { Set:
        "sadd" -3 [WRITE DENYOOM FAST] FIRST => sets::sadd();
        "srem" -3 Remove [WRITE FAST] FIRST => sets::srem();
        "smove" 4 [WRITE FAST; RW W] FIRST_TWO => sets::smove();
        "sismember" 3 [READONLY FAST; ANY] FIRST => sets::sismember();
        "smismember" -3 [READONLY FAST] FIRST => sets::smismember();
        "smembers" 2 [READONLY] FIRST => sets::combine(Union);
        "spop" -2 PopCount [WRITE FAST; RW] FIRST => sets::spop();
        "srandmember" -2 Sample [READONLY] FIRST => sets::srandmember();
        "sscan" -3 ScanElements [READONLY] FIRST => sets::sscan();
        "sunion" -2 SetUnion [READONLY] ALL => sets::combine(Union);
        "sinter" -2 SetIntersection [READONLY] ALL => sets::combine(Intersection);
        "sdiff" -2 SetDifference [READONLY] ALL => sets::combine(Difference);
        "sunionstore" -3 SetUnion [WRITE DENYOOM; W R] ALL => sets::store(Union);
        "sinterstore" -3 SetIntersection [WRITE DENYOOM; W R] ALL => sets::store(Intersection);
        "sdiffstore" -3 SetDifference [WRITE DENYOOM; W R] ALL => sets::store(Difference);
        "sintercard" -3 IntersectionSize [READONLY] Keys::Counted(1) => sets::sintercard();
        "scard" 2 [READONLY FAST; ANY] FIRST => sets::scard();
    },
    commands! { SortedSet:
        "zadd" -4 [WRITE DENYOOM FAST] FIRST => zsets::zadd();
        "zincrby" 4 [WRITE DENYOOM FAST; RW] FIRST => zsets::zincrby();
        "zrem" -3 Remove [WRITE FAST] FIRST => zsets::zrem();
        "zscore" 3 [READONLY FAST] FIRST => zsets::zscore();
        "zmscore" -3 [READONLY FAST] FIRST => zsets::zmscore();
        "zrank" -3 [READONLY FAST] FIRST => zsets::rank(Left);
        "zrevrank" -3 [READONLY FAST] FIRST => zsets::rank(Right);
        "zpopmin" -2 PopCount [WRITE FAST; RW] FIRST => zsets::pop(Left);
        "zpopmax" -2 PopCount [WRITE FAST; RW] FIRST => zsets::pop(Right);
        "bzpopmin" -3 PopOne [WRITE BLOCKING FAST; RW] ALL_BUT_LAST => zsets::bpop(Left);
        "bzpopmax" -3 PopOne [WRITE BLOCKING FAST; RW] ALL_BUT_LAST => zsets::bpop(Right);
        "zmpop" -4 PopMany [WRITE; RW] Keys::Counted(1) => zsets::zmpop();
        "bzmpop" -5 PopMany [WRITE BLOCKING; RW] Keys::Counted(2) => zsets::zmpop();
        "zrandmember" -2 Sample [READONLY] FIRST => zsets::zrandmember();
        "zscan" -3 ScanElements [READONLY] FIRST => zsets::zscan();
        "zrange" -4 [READONLY] FIRST => zset_ranges::zrange();
        "zrangestore" -5 StoreRange [WRITE DENYOOM; W R] FIRST_TWO => zset_ranges::zrangestore();
        "zrevrange" -4 [READONLY] FIRST => zset_ranges::range(Rank, Right);
        "zrangebyscore" -4 [READONLY] FIRST => zset_ranges::range(Score, Left);
        "zrevrangebyscore" -4 [READONLY] FIRST => zset_ranges::range(Score, Right);
        "zrangebylex" -4 [READONLY] FIRST => zset_ranges::range(Lex, Left);
        "zrevrangebylex" -4 [READONLY] FIRST => zset_ranges::range(Lex, Right);
        "zcount" 4 [READONLY FAST] FIRST => zset_ranges::count(Score);
        "zlexcount" 4 [READONLY FAST] FIRST => zset_ranges::count(Lex);
        "zremrangebyrank" 4 RemoveRange [WRITE] FIRST => zset_ranges::remove(Rank);
        "zremrangebyscore" 4 RemoveRange [WRITE] FIRST => zset_ranges::remove(Score);
        "zremrangebylex" 4 RemoveRange [WRITE] FIRST => zset_ranges::remove(Lex);
        "zunion" -3 SortedUnion [READONLY] Keys::Counted(1) => zset_algebra::combine(Union);
        "zinter" -3 SortedIntersection [READONLY] Keys::Counted(1) => zset_algebra::combine(Intersection);
        "zdiff" -3 SortedDifference [READONLY] Keys::Counted(1) => zset_algebra::combine(Difference);
        "zunionstore" -4 SortedUnion [WRITE DENYOOM; W R] Keys::StoreCounted => zset_algebra::store(Union);
        "zinterstore" -4 SortedIntersection [WRITE DENYOOM; W R] Keys::StoreCounted => zset_algebra::store(Intersection);
        "zdiffstore" -4 SortedDifference [WRITE DENYOOM; W R] Keys::StoreCounted => zset_algebra::store(Difference);
        "zintercard" -3 IntersectionSize [READONLY] Keys::Counted(1) => zset_algebra::zintercard();
        "zcard" 2 [READONLY FAST; ANY] FIRST => zsets::zcard();
    },
    commands! { Bitmap:
        "getbit" 3 Constant [READONLY FAST] FIRST => bits::getbit();
        "setbit" 4 SetBit [WRITE DENYOOM; RW] FIRST => bits::setbit();
        "bitcount" -2 BitCount [READONLY] FIRST => bits::bitcount();
        "bitpos" -3 BitPosition [READONLY] FIRST => bits::bitpos();
        "bitop" -4 BitOperation [WRITE DENYOOM; W R] Keys::Range(2, -1, 1) => bits::bitop();
        "bitfield" -2 BitField [WRITE DENYOOM; RW] FIRST => bits::bitfield();
        "bitfield_ro" -2 Constant [READONLY FAST] FIRST => bits::bitfield();
    },
    commands! { HyperLogLog:
        "pfadd" -2 HyperLogLogAdd [WRITE DENYOOM FAST] FIRST => hyperloglog::pfadd();
        "pfcount" -2 HyperLogLogCount [READONLY] ALL => hyperloglog::pfcount();
        "pfmerge" -2 HyperLogLogMerge [WRITE DENYOOM; RW R] ALL => hyperloglog::pfmerge();
    },
    commands! { Geo:
        "geoadd" -5 NamedElements [WRITE DENYOOM] FIRST => geo::geoadd();
        "geopos" -2 NamedElements [READONLY] FIRST => geo::geopos();
        "geohash" -2 NamedElements [READONLY] FIRST => geo::geohash();
        "geodist" -4 NamedElements [READONLY] FIRST => geo::geodist();
        "geosearch" -7 GeoSearch [READONLY] FIRST => geo::search(Form::Options);
        "geosearchstore" -8 GeoSearch [WRITE DENYOOM; W R] FIRST_TWO => geo::search(Form::Options);
        "georadius" -6 GeoRadius [WRITE DENYOOM; R W] Keys::Radius(6) => geo::search(Form::AroundPoint);
        "georadius_ro" -6 GeoSearch [READONLY] FIRST => geo::search(Form::AroundPoint);
        "georadiusbymember" -5 GeoRadius [WRITE DENYOOM; R W] Keys::Radius(5) => geo::search(Form::AroundMember);
        "georadiusbymember_ro" -5 GeoSearch [READONLY] FIRST => geo::search(Form::AroundMember);
    },
    commands! { Stream:
        "xadd" -5 StreamAdd [WRITE DENYOOM FAST] FIRST => entries::xadd();
        "xtrim" -4 Remove [WRITE] FIRST => entries::xtrim();
        "xdel" -3 Remove [WRITE FAST] FIRST => removal::xdel();
        "xdelex" -5 Remove [WRITE FAST] FIRST => removal::xdelex();
        "xackdel" -6 Remove [WRITE FAST] FIRST => removal::xackdel();
        "xlen" 2 [READONLY FAST; ANY] FIRST => entries::xlen();
        "xrange" -4 [READONLY] FIRST => entries::xrange();
        "xrevrange" -4 [READONLY] FIRST => entries::xrange();
        "xsetid" -3 [WRITE DENYOOM FAST] FIRST => entries::xsetid();
        "xread" -4 StreamRead [READONLY BLOCKING] Keys::Streams { for_group: false } => read::xread();
        "xreadgroup" -7 GroupRead [WRITE BLOCKING; R] Keys::Streams { for_group: true } => read::xread();
        "xack" -4 Remove [WRITE FAST] FIRST => pending::xack();
        "xpending" -3 Pending [READONLY] FIRST => pending::xpending();
        "xclaim" -6 Claim [WRITE FAST] FIRST => pending::xclaim();
        "xautoclaim" -6 AutoClaim [WRITE FAST] FIRST => pending::xautoclaim();
        "xgroup" -2 [] NONE, XGROUP;
        "xinfo" -2 [] NONE, XINFO;
    },
];

const XGROUP: &[Command] = commands! { Stream:
    "xgroup|create" -5 GroupPosition [WRITE DENYOOM] SECOND => groups::create();
    "xgroup|createconsumer" 5 [WRITE DENYOOM] SECOND => groups::createconsumer();
    "xgroup|delconsumer" 5 Remove [WRITE] SECOND => groups::delconsumer();
    "xgroup|destroy" 4 Remove [WRITE] SECOND => groups::destroy();
    "xgroup|help" 2 [LOADING STALE] NONE => groups::help();
    "xgroup|setid" -5 GroupPosition [WRITE] SECOND => groups::setid();
};

const XINFO: &[Command] = commands! { Stream:
    "xinfo|consumers" 4 [READONLY] SECOND => xinfo::consumers();
    "xinfo|groups" 3 [READONLY] SECOND => xinfo::groups();
    "xinfo|help" 2 [LOADING STALE] NONE => xinfo::help();
    "xinfo|stream" -3 [READONLY] SECOND => xinfo::stream();
};

const OBJECT: &[Command] = commands! { Generic:
    "object|encoding" 3 OneElement [READONLY; ANY] SECOND => object::encoding();
    "object|freq" 3 OneElement [READONLY; ANY] SECOND => object::freq();
    "object|help" 2 [LOADING STALE] NONE => object::help();
    "object|idletime" 3 OneElement [READONLY; ANY] SECOND => object::idletime();
    "object|refcount" 3 OneElement [READONLY; ANY] SECOND => object::refcount();
};

const MEMORY: &[Command] = commands! { Server:
    "memory|doctor" 2 [] NONE;
    "memory|help" 2 [LOADING STALE] NONE => object::memory_help();
    "memory|malloc-stats" 2 [] NONE;
    "memory|purge" 2 [] NONE;
    "memory|stats" 2 [] NONE;
    "memory|usage" -3 OneElement [READONLY; ANY] SECOND => object::memory_usage();
};
