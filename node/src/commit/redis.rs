//! Translates the body of a `MULTI` to a [`Transaction`], and its results to RESP. A SQL source uses the same commands.
//!
//! `KV.*`, `MQ.*` and `TXN.*` are parsed here. Any other command is the cache's. A guard is a condition of the
//! transaction: `WATCH`, `KV.CHECK`, `MQ.COMMIT … IF` or `TXN.ADVANCE`. There is no failure branch: if a guard fails,
//! nothing changes.
//!
//! `Commits::run_commands` calls `translate`, commits, and then calls `Layout::replies`. A missing cursor is 0, and
//! setting it to 0 deletes it.
//!
//! Each store has a part of the transaction, which is selected by its type: `Sequence` for the key-value store,
//! `CursorTxn` for the cursors, and a `Txn` each for the cache and the queue.

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use triune_cache::internal::service::Exec;
use triune_cache::internal::{Protocol, Writer, txn as cache_txn};
use triune_kv::internal::mvcc::{
    Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, KeyValue, OpResult, PutOp, RangeOp, Request,
};
use triune_kv::internal::store::Sequence;
use triune_listener::requests::TraceContext;
use triune_mq::internal::{self as mq, Decided, GroupPartition, OffsetCompare, Publish};
use triune_txn::global::{Branch, Committed, CursorGuard, CursorStep, CursorTxn, Once, Transaction};
use triune_txn::source::{SourceError, Sources};

use super::{identity, trace};

/// How the reply to each command is made.
#[derive(Debug)]
pub(super) struct Layout {
    protocol: Protocol,
    replies: Vec<Reply>,
}

/// Where the reply to one command comes from.
#[derive(Clone, Copy, Debug)]
enum Reply {
    /// `+OK`, without a result of any store.
    Ok,
    /// The cache's next reply, as it is.
    Cache,
    /// The key-value store's next result.
    Kv { with_revision: bool },
    /// The partition and the offset of the next record.
    Record,
    /// A committed offset.
    Offset,
    /// `+OK`, for a step that has moved a cursor.
    Advanced,
    /// The value of a cursor.
    Cursor,
    /// Whether a deleted cursor had a value.
    Forgotten,
}

/// Adds the commands to `transaction`. The error is a Redis client's reply.
pub(super) fn translate(transaction: &mut Transaction, exec: &Exec) -> Result<Layout, String> {
    let Exec { principal, resp3, watches, tracker, commands, scripts, is_plain } = exec;
    let mut replies = Vec::with_capacity(commands.len());
    for (db, args) in commands {
        replies.push(add(transaction, *db, args)?);
    }
    if let Some(context) = trace_context(commands) {
        trace::propagate(transaction, context);
    }
    if transaction.get::<CursorTxn>().is_some()
        && let Some(once) = &mut transaction.part::<CursorTxn>().once
    {
        // A retry may belong to another span of the trace.
        let user = principal.as_ref().map_or(&[][..], |principal| &principal.name);
        once.fingerprint = identity::fingerprint(user, commands.iter().filter(|(_, args)| !is_trace(args)));
        once.reply_format = (*resp3).into();
    }
    if !watches.is_empty() || transaction.get::<cache_txn::Txn>().is_some() {
        let cache = transaction.part::<cache_txn::Txn>();
        cache.resp3 = *resp3;
        cache.watches.clone_from(watches);
        cache.tracker = *tracker;
        cache.is_atomic = is_plain.then_some(false);
        cache.allow_scripts(scripts.clone());
    }
    Ok(Layout { protocol: if *resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, replies })
}

/// Runs `SOURCE.WAIT name timeout-ms`, which commits nothing and is never part of a transaction.
pub(super) async fn wait(sources: &Sources, args: &[Bytes]) -> Result<Bytes, String> {
    let invalid = |reason| format!("ERR SOURCE.WAIT: {reason}");
    let mut args = Args(args);
    let name = args.text("name").map_err(invalid)?;
    let timeout_ms = args.number("timeout").map_err(invalid)?;
    // The leader keeps a wait until it times out, even if the client has disconnected.
    if !(1..=WAIT_MS_MAX).contains(&timeout_ms) {
        return Err(invalid(format!("the timeout must be from 1 to {WAIT_MS_MAX} ms")));
    }
    match sources.wait(&name, Duration::from_millis(timeout_ms)).await {
        Ok(()) => Ok(Bytes::from_static(b"+OK\r\n")),
        Err(error @ SourceError::TimedOut) => Err(format!("TIMEOUT {error}")),
        Err(error) => Err(format!("REJECTED {error}")),
    }
}

/// Returns the context of the first `TXN.TRACE`, unless it is malformed.
fn trace_context(commands: &[(u8, Vec<Bytes>)]) -> Option<TraceContext> {
    let (_, args) = commands.iter().find(|(_, args)| is_trace(args))?;
    TraceContext::parse(args.get(1)?)
}

fn is_trace(args: &[Bytes]) -> bool {
    args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"TXN.TRACE"))
}

/// Adds one command to the store that its name selects.
fn add(to: &mut Transaction, db: u8, args: &[Bytes]) -> Result<Reply, String> {
    let name = args.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    let rest = &mut Args(args.get(1..).unwrap_or_default());
    let reply = match &name[..] {
        b"KV.GET" => get(to, rest),
        b"KV.PUT" => put(to, rest),
        b"KV.DEL" => delete(to, rest),
        b"KV.CHECK" => check(to, rest),
        b"MQ.PRODUCE" => produce(to, rest),
        b"MQ.COMMIT" => commit_offset(to, rest),
        b"MQ.OFFSET" => read_offset(to, rest),
        b"TXN.ONCE" => once(to, rest),
        b"TXN.ADVANCE" => advance(to, rest),
        // Both read the cursor. `TXN.FORGET` also sets it to 0, which deletes it.
        b"TXN.CURSOR" => cursor(to, rest, None, Reply::Cursor),
        b"TXN.FORGET" => cursor(to, rest, Some(0), Reply::Forgotten),
        // It concerns the whole transaction, so `translate` reads it.
        b"TXN.TRACE" => rest.bytes("trace context").map(|_| Reply::Ok),
        _ => {
            let step = cache_txn::Step::any_command(db, args).map_err(|error| error.to_string())?;
            to.push::<cache_txn::Txn>(Branch::Success, step);
            return Ok(Reply::Cache);
        }
    };
    let finished = reply.and_then(|reply| if rest.0.is_empty() { Ok(reply) } else { Err(rest.unexpected()) });
    finished.map_err(|reason| format!("ERR {}: {reason}", name.escape_ascii()))
}

fn get(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let range = RangeOp { key: args.bytes("key")?, ..RangeOp::default() };
    to.push::<Sequence>(Branch::Success, Request::Range(range).into());
    Ok(Reply::Kv { with_revision: args.take("WITHREVISION") })
}

fn put(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let key = args.bytes("key")?;
    let value = args.bytes("value")?;
    let lease = if args.take("LEASE") { args.number("lease")? } else { 0 };
    to.push::<Sequence>(Branch::Success, Request::Put(PutOp { key, value, lease, ..PutOp::default() }).into());
    Ok(Reply::Kv { with_revision: false })
}

fn delete(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let delete = DeleteRangeOp { key: args.bytes("key")?, ..DeleteRangeOp::default() };
    to.push::<Sequence>(Branch::Success, Request::DeleteRange(delete).into());
    Ok(Reply::Kv { with_revision: false })
}

fn check(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let key = args.bytes("key")?;
    let target = args.one_of(&TARGETS).ok_or("expected MOD, CREATE, VERSION, VALUE or LEASE after the key")?;
    // The last argument is the operand, even if it looks like an operator.
    let result = if args.0.len() > 1 { args.one_of(&RESULTS) } else { Some(CompareResult::Equal) };
    let result = result.ok_or("expected =, !=, < or > before the operand")?;
    let operand = Some(match target {
        CompareTarget::Mod => CompareOperand::ModRevision(args.number("revision")?),
        CompareTarget::Create => CompareOperand::CreateRevision(args.number("revision")?),
        CompareTarget::Version => CompareOperand::Version(args.number("version")?),
        CompareTarget::Lease => CompareOperand::Lease(args.number("lease")?),
        CompareTarget::Value => CompareOperand::Value(args.bytes("value")?),
    });
    let compare = Compare { key, target: target.into(), result: result.into(), operand, range_end: Bytes::new() };
    to.part::<Sequence>().0.compares.push(compare);
    Ok(Reply::Ok)
}

fn produce(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let topic = args.text("topic")?;
    let key = args.bytes("key")?;
    let value = args.bytes("value")?;
    let mut record = Publish { topic, key: Some(key), value: Some(value), ..Publish::default() };
    // RESP has no null in a request, so a client sends an empty placeholder and adds NOKEY or NOVALUE. A placeholder
    // that is not empty is rejected, because its data would be dropped.
    let clear = |field: &mut Option<Bytes>| match field.take() {
        Some(bytes) if !bytes.is_empty() => Err("NOKEY needs an empty key, and NOVALUE an empty value"),
        _ => Ok(()),
    };
    let mut id = None;
    while !args.0.is_empty() {
        if args.take("PARTITION") {
            record.partition = Some(args.number("partition")?);
        } else if args.take("TIMESTAMP") {
            record.timestamp_ms = Some(args.number("timestamp")?);
        } else if args.take("HEADER") {
            record.headers.push((args.text("header name")?.into(), Some(args.bytes("header value")?)));
        } else if args.take("ID") {
            let given = id.insert(args.bytes("id")?);
            if given.is_empty() {
                return Err("the id is empty".into());
            }
        } else if args.take("NOKEY") {
            clear(&mut record.key)?;
        } else if args.take("NOVALUE") {
            clear(&mut record.value)?;
        } else {
            return Err(args.unexpected());
        }
    }
    if let Some(id) = id {
        identity::set_identity(&mut record, id);
    }
    to.push::<mq::Txn>(Branch::Success, mq::Step::Publish(record));
    Ok(Reply::Record)
}

/// `MQ.COMMIT group topic partition offset [IF expected]`: with `IF`, the transaction fails at any other offset.
fn commit_offset(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let of = args.group_partition()?;
    let offset = args.number("offset")?;
    if args.take("IF") {
        // Kafka's clients and `MQ.OFFSET` return a negative number for a missing offset.
        let expected = if args.take("NONE") { -1 } else { args.number("expected offset")? };
        let compare = OffsetCompare { of: of.clone(), expected: Some(expected).filter(|offset| *offset >= 0) };
        to.part::<mq::Txn>().compares.push(compare);
    }
    to.push::<mq::Txn>(Branch::Success, of.commit(offset).into());
    Ok(Reply::Ok)
}

fn read_offset(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    to.push::<mq::Txn>(Branch::Success, mq::Step::ReadOffset(args.group_partition()?));
    Ok(Reply::Offset)
}

/// `TXN.ONCE id seconds`: within that time, a repeat of the transaction gets the first reply and changes nothing.
fn once(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let name = args.text("id")?;
    let seconds = args.number::<u32>("number of seconds")?;
    if seconds == 0 {
        return Err("the TTL must be at least one second".into());
    }
    // The id is a cursor that is 1 until it expires.
    to.part::<CursorTxn>().once.get_or_insert_with(|| Box::new(Once::without_ids())).ids.push(name.clone());
    to.push::<CursorTxn>(Branch::Success, CursorStep::new(name, Some(1), Some(u64::from(seconds) * 1_000)));
    Ok(Reply::Advanced)
}

/// `TXN.ADVANCE name bound value`: the transaction fails if the cursor is above the bound, and otherwise sets it.
fn advance(to: &mut Transaction, args: &mut Args<'_>) -> Result<Reply, String> {
    let name = args.text("name")?;
    let at_most: u64 = args.number("bound")?;
    let next = args.number::<u64>("new value")?;
    // If a cursor could decrease, a transaction that has already committed would pass its guard again. The upper limit
    // exists because RESP's integers are signed.
    if !(at_most..=i64::MAX.cast_unsigned()).contains(&next) {
        return Err("the new value must be at least the bound, and below 2^63".into());
    }
    to.part::<CursorTxn>().guards.push(CursorGuard { name: name.clone(), at_most });
    to.push::<CursorTxn>(Branch::Success, CursorStep::new(name, Some(next), None));
    Ok(Reply::Advanced)
}

/// Adds a step that reads the named cursor, and sets it if there is a `value`.
fn cursor(to: &mut Transaction, args: &mut Args<'_>, value: Option<u64>, reply: Reply) -> Result<Reply, String> {
    let name = args.text("name")?;
    to.push::<CursorTxn>(Branch::Success, CursorStep::new(name, value, None));
    Ok(reply)
}

impl Layout {
    /// Encodes one reply for each command. Returns `None` if the results do not match the steps that [`translate`] made.
    pub(super) fn replies(self, mut committed: Committed) -> Option<Vec<Bytes>> {
        let mut kv = committed.take::<Sequence>().into_iter().flat_map(|result| result.responses);
        let mut cache = committed.take::<cache_txn::Txn>().into_iter().flatten();
        let mut cursors = committed.take::<CursorTxn>().into_iter().flatten();
        let Decided { records, offsets, .. } = committed.take::<mq::Txn>().unwrap_or_default();
        let mut records = records.into_iter();
        let mut offsets = offsets.into_iter();

        let mut encoded = Vec::with_capacity(self.replies.len());
        for reply in self.replies {
            let mut bytes = Vec::new();
            let out = &mut Writer::new(&mut bytes, self.protocol);
            match reply {
                Reply::Cache => {
                    encoded.push(cache.next()?.reply);
                    continue;
                }
                Reply::Ok => out.ok(),
                Reply::Kv { with_revision } => match kv.next()? {
                    OpResult::Put(put) => out.int(put.revision),
                    OpResult::DeleteRange(delete) => out.int(delete.deleted),
                    OpResult::Range(range) => write_value(out, range.kvs.first(), with_revision),
                    OpResult::Txn(_) => return None,
                },
                Reply::Record => {
                    let record = records.next()?;
                    out.array(2);
                    out.int(record.partition.into());
                    // Kafka also says −1 for an offset that it does not know.
                    out.int(record.offset.unwrap_or(-1));
                }
                Reply::Offset => out.int(offsets.next()?),
                Reply::Advanced => {
                    let _previous = cursors.next()?;
                    out.ok();
                }
                Reply::Cursor => out.int(cursors.next()?.cast_signed()),
                Reply::Forgotten => out.int((cursors.next()? > 0).into()),
            }
            encoded.push(bytes.into());
        }
        Some(encoded)
    }
}

/// Writes the reply to `KV.GET`. A missing key has the revision 0.
fn write_value(out: &mut Writer<'_>, pair: Option<&KeyValue>, with_revision: bool) {
    if with_revision {
        out.array(2);
    }
    out.optional(pair.map(|pair| &*pair.value));
    if with_revision {
        out.int(pair.map_or(0, |pair| pair.mod_revision));
    }
}

/// The arguments that are not parsed yet. `what` names one in an error.
struct Args<'a>(&'a [Bytes]);

impl Args<'_> {
    fn bytes(&mut self, what: &str) -> Result<Bytes, String> {
        self.0.split_off_first().cloned().ok_or_else(|| format!("the {what} is missing"))
    }

    fn text(&mut self, what: &str) -> Result<String, String> {
        String::from_utf8(self.bytes(what)?.into()).map_err(|_| format!("the {what} is not UTF-8"))
    }

    fn number<T: FromStr>(&mut self, what: &str) -> Result<T, String> {
        self.text(what)?.parse().map_err(|_| format!("the {what} is not an integer or out of range"))
    }

    fn group_partition(&mut self) -> Result<GroupPartition, String> {
        let consumer_group = self.text("consumer group")?;
        Ok(GroupPartition { consumer_group, topic: self.text("topic")?, partition: self.number("partition")? })
    }

    /// Skips the next argument if it is this word.
    fn take(&mut self, word: &str) -> bool {
        let is_next = self.0.first().is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        if is_next {
            self.0.split_off_first();
        }
        is_next
    }

    /// Skips the next argument if it is one of these words, and returns its meaning.
    fn one_of<T: Copy>(&mut self, words: &[(&str, T)]) -> Option<T> {
        for (word, meaning) in words {
            if self.take(word) {
                return Some(*meaning);
            }
        }
        None
    }

    fn unexpected(&self) -> String {
        let arg = self.0.first().map_or(&[][..], |arg| arg.get(..64).unwrap_or(arg));
        format!("unexpected argument '{}'", arg.escape_ascii())
    }
}

const WAIT_MS_MAX: u64 = 600_000;
const TARGETS: [(&str, CompareTarget); 5] = [
    ("MOD", CompareTarget::Mod),
    ("CREATE", CompareTarget::Create),
    ("VERSION", CompareTarget::Version),
    ("VALUE", CompareTarget::Value),
    ("LEASE", CompareTarget::Lease),
];
const RESULTS: [(&str, CompareResult); 4] = [
    ("=", CompareResult::Equal),
    ("!=", CompareResult::NotEqual),
    ("<", CompareResult::Less),
    (">", CompareResult::Greater),
];
