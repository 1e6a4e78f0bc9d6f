//! Clients of transactions across groups, and the checker of what they saw. They run the server's own coordinator.
//!
//! Three hash tags move from group to group. Each has a counter and the token of its last writer. A write changes them
//! for all tags atomically. Other clients read some tags in a transaction, or one key with a `GET`, which may come from
//! a script. Some coordinators stop between two phases, and some clients disconnect. The checker requires:
//!
//! 1. A transaction sees the same counter and token at all tags.
//! 2. A value of the counter has one token, and a token one value. A rejected transaction has none.
//! 3. Every call sees what any call had seen before it began, at whichever tag. So no read sees half a transaction.
//! 4. A compare at one tag selects the branch at all tags.
//! 5. Each write adds one element to the lists and one to the sets of the tags. No element is lost or duplicated.
//! 6. When the faults end, a transaction commits. At the end, no hold and no decision remains.
//! 7. It sees the same token in a database that is not sharded, and in the key-value store, if it has a part there.
//! 8. No transaction has a script, so an attempt is stale only after a long wait behind another client's.
//! 9. A write with a step that fails is rejected with that step's error, and nobody sees any of it.
//! 10. A write with an id commits once, however often it is sent, and each repeat gets the first results.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use triune_cache::internal::partition::{self, SlotMap, Span};
use triune_cache::internal::store::Op;
use triune_cache::internal::txn::{Compare, Step, Test, Txn};
use triune_kv::internal::mvcc;
use triune_member::api::{Call, FIRST_GROUP, Header, Reply, RequestError, RequestId, WaitPolicy};
use triune_sim::{Counters, Rng};
use triune_storage::{OrderedStore, Table};
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{
    Branch, Committed, Coordinator, CursorStep, CursorTxn, Error, Next, Now, Once, Options, Recall, RetryReason,
    Transaction,
};

use crate::member::cache::{STALE_MS_MIN, is_stale};
use crate::member::redis::Socket;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 10] = [
    "step failed across groups",
    "repeat got the first results",
    "client hung up while keys were held",
    "commit across groups in three log rounds",
    "compare failed across groups",
    "prepare met a hold",
    "transaction met a moving slot",
    "coordinator stopped between phases",
    "commit of a stopped coordinator seen",
    "GET beside transactions across groups",
];

pub struct SpanningClients {
    pub rng: Rng,
    /// Whether the other clients follow their slots too, and leave the key-value store to these. All slots can then move.
    is_alone: bool,
    last_token: u64,
    has_goal: bool,
    /// By token.
    pub drivers: BTreeMap<u64, Driver>,
    /// Each call's token, and its place in the round.
    calls: BTreeMap<RequestId, (u64, usize)>,
    gets: BTreeMap<Socket, Get>,
    history: History,
    /// A write with an id that its client sends again.
    retry: Option<(u64, Request)>,
    /// When the last acknowledged write began.
    pub written_at: Nanos,
    pub has_read_last: bool,
    /// Whether slots keep moving, coordinators stop or are slow, and clients disconnect.
    pub has_faults: bool,
}

/// One transaction in progress.
pub struct Driver {
    pub member: usize,
    coordinator: Coordinator,
    began: Nanos,
    /// When the latest calls were made.
    round_began: Nanos,
    answers: Vec<Option<Result<(Header, Reply), RequestError>>>,
    log_rounds: u32,
    recall: Recall,
    request: Request,
}

/// What a client sends, in each of its attempts.
#[derive(Clone)]
struct Request {
    tags: Vec<&'static str>,
    writes: bool,
    /// The value that its compare expects.
    expected: Option<u64>,
    count_min: u64,
    is_last: bool,
    has_failing_step: bool,
    has_id: bool,
    is_retry: bool,
    /// The replies of an earlier attempt that has committed.
    first_replies: Option<String>,
}

struct Get {
    count_min: u64,
    received: String,
}

#[derive(Default)]
struct History {
    /// The highest counter that any call has seen.
    count: u64,
    tokens: BTreeMap<u64, u64>,
    /// `None` for a token that was rejected.
    counts: BTreeMap<u64, Option<u64>>,
    abandoned: Vec<u64>,
}

impl SpanningClients {
    pub fn new(rng: &Rng, is_alone: bool) -> Self {
        Self {
            rng: rng.fork("spanning"),
            is_alone,
            last_token: 0,
            has_goal: false,
            drivers: BTreeMap::new(),
            calls: BTreeMap::new(),
            gets: BTreeMap::new(),
            history: History::default(),
            retry: None,
            written_at: Nanos::ZERO,
            has_read_last: false,
            has_faults: true,
        }
    }

    /// Returns the highest counter that any call has seen.
    pub const fn count(&self) -> u64 {
        self.history.count
    }

    /// Continues in a cluster that is restored from a cut, before which the counter had reached `count`.
    pub fn after_restore(self, count: u64) -> Self {
        let history = History { count, ..self.history };
        let (drivers, calls, gets) = Default::default();
        Self { history, drivers, calls, gets, retry: None, has_faults: false, ..self }
    }

    /// Returns a map that has all slots, or only the tags, in the `data_groups`. If they are fewer than the tags, group 0
    /// may keep some.
    pub fn first_goal(&mut self, data_groups: &[GroupId]) -> SlotMap {
        self.has_goal = true;
        if self.is_alone && self.rng.coin() {
            return gathered().spread(data_groups);
        }
        TAGS.iter().zip(data_groups).fold(gathered(), |map, (tag, group)| map.with(span_of(tag, *group)))
    }

    /// Sets the first goal once there are `data_groups`. Later moves are rare.
    pub fn move_slots(&mut self, data_groups: &[GroupId]) -> Option<Call> {
        let any_data_group = *self.rng.pick(data_groups)?;
        let spread = |groups: &[GroupId]| partition::Step::SetGoal(gathered().spread(groups));
        let step = if !self.has_goal {
            partition::Step::SetGoal(self.first_goal(data_groups))
        } else if self.has_faults && self.rng.below(60) == 0 {
            let tag = self.rng.pick(&TAGS)?;
            match self.rng.below(if self.is_alone { 7 } else { 4 }) {
                0 => partition::Step::Assign(span_of(tag, FIRST_GROUP)),
                1..4 => partition::Step::Assign(span_of(tag, any_data_group)),
                4 => spread(data_groups),
                5 => spread(&[any_data_group]),
                _ => spread(&[FIRST_GROUP]),
            }
        } else {
            return None;
        };
        Some(Call::write(Op::Step(step)))
    }

    /// Begins a transaction, and returns its token. The last one only reads, at all tags.
    pub fn begin(&mut self, member: usize, now: Nanos, is_last: bool) -> Option<u64> {
        if self.drivers.len() >= if is_last { 1 } else { 3 } {
            return None;
        }
        let (token, request) = self.retry.take().filter(|_| !is_last).unwrap_or_else(|| self.new_request(is_last));
        let mut transaction = Transaction::default();
        *transaction.part() = cache_part(&request, token);
        if self.is_alone {
            *transaction.part() = kv_part(request.writes.then_some(token));
        }
        if request.has_id {
            let id = token.to_string();
            transaction.push::<CursorTxn>(Branch::Success, CursorStep::new(id.clone(), Some(1), Some(u64::MAX)));
            let mut once = Once::without_ids();
            once.ids.push(id);
            transaction.part::<CursorTxn>().once = Some(Box::new(once));
        }
        let recall = Recall::of(&transaction);
        let timeout = (self.rng.below(8) == 0).then(|| self.rng.span(Nanos::ZERO, Nanos::from_millis(50)));
        let options = Options { wait: WaitPolicy { timeout, ..WaitPolicy::default() }, ..Options::default() };
        let coordinator = Coordinator::new(transaction, options, self.rng.next_u64(), self.rng.below(16) > 0);
        let driver = Driver {
            member,
            coordinator,
            began: now,
            round_began: now,
            answers: Vec::new(),
            log_rounds: 0,
            recall,
            request,
        };
        self.drivers.insert(token, driver);
        Some(token)
    }

    fn new_request(&mut self, is_last: bool) -> (u64, Request) {
        self.last_token += 1;
        let count_min = self.history.count;
        let writes = !is_last && self.rng.below(4) > 0;
        let mut tags = TAGS.to_vec();
        self.rng.shuffle(&mut tags);
        tags.truncate(if writes || is_last { 3 } else { self.rng.range(1, 3) as usize });
        let request = Request {
            tags,
            writes,
            expected: (writes && count_min > 0 && self.rng.coin()).then_some(count_min),
            count_min,
            is_last,
            has_failing_step: writes && self.rng.below(8) == 0,
            has_id: writes && self.rng.below(3) == 0,
            is_retry: false,
            first_replies: None,
        };
        (self.last_token, request)
    }

    /// Takes the coordinator's next step. Returns `None` if it has ended, or has just died.
    pub fn step(
        &mut self,
        token: u64,
        now: Nanos,
        log_ms: u64,
        counters: &mut Counters,
    ) -> Result<Option<Next>, String> {
        let Some(mut driver) = self.drivers.remove(&token) else { return Ok(None) };
        let may_fail = self.has_faults && driver.log_rounds > 0;
        if may_fail && self.rng.below(40) == 0 {
            counters.hit("coordinator stopped between phases");
            self.history.abandoned.push(token);
            return Ok(None);
        }
        if may_fail && self.rng.below(40) == 0 {
            if !driver.coordinator.abandon() {
                return Ok(None);
            }
            counters.hit("client hung up while keys were held");
        }
        let answers = Vec::from_iter(driver.answers.drain(..).flatten());
        if answers.iter().any(|answer| answer.as_ref().is_err_and(is_stale))
            && now.since(driver.round_began) < Nanos::from_millis(STALE_MS_MIN)
        {
            return Err(format!("across groups: transaction {token} is stale without a long wait"));
        }
        match driver.coordinator.step(Now { elapsed: now.since(driver.began), log_ms }, answers) {
            Next::Done(result) => {
                let checked = self.check(token, &driver, result, counters);
                checked.map(|()| None).map_err(|what| format!("across groups: transaction {token}: {what}"))
            }
            next => {
                if let Next::Calls { calls, .. } = &next {
                    driver.round_began = now;
                    driver.answers = vec![None; calls.len()];
                    driver.log_rounds += u32::from(matches!(calls[0], Call::Write { .. }));
                }
                self.drivers.insert(token, driver);
                Ok(Some(next))
            }
        }
    }

    /// Occasionally drops a coordinator in the middle of a round. Returns its member, and its calls without a response.
    pub fn drop_coordinator(&mut self) -> Option<(usize, Vec<RequestId>)> {
        if !self.has_faults || self.rng.below(200) > 0 {
            return None;
        }
        let (token, driver) = self.drivers.pop_first()?;
        let calls = self.calls.iter().filter(|(_, (owner, _))| *owner == token);
        Some((driver.member, calls.map(|(id, _)| *id).collect()))
    }

    pub fn called(&mut self, id: RequestId, token: u64, place: usize) {
        self.calls.insert(id, (token, place));
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.calls.contains_key(&id)
    }

    /// Returns the token if its round is complete.
    pub fn answered(
        &mut self,
        id: RequestId,
        answer: Result<(Header, Reply), RequestError>,
        counters: &mut Counters,
    ) -> Option<u64> {
        match answer.as_ref().err().and_then(RequestError::as_own) {
            Some(RetryReason::Locked) => counters.hit("prepare met a hold"),
            Some(RetryReason::Moved) => counters.hit("transaction met a moving slot"),
            _ => {}
        }
        let (token, place) = self.calls.remove(&id)?;
        let answers = &mut self.drivers.get_mut(&token)?.answers;
        answers[place] = Some(answer);
        answers.iter().all(Option::is_some).then_some(token)
    }

    pub fn may_get(&self) -> bool {
        self.gets.len() < 3
    }

    /// Returns the bytes to send. A `DBSIZE` needs a moment without holds in every group.
    pub fn get(&mut self, socket: Socket) -> String {
        let tag = self.rng.pick(&TAGS).unwrap();
        self.gets.insert(socket, Get { count_min: self.history.count, received: String::new() });
        let size = if self.rng.below(30) == 0 { "DBSIZE\r\n" } else { "" };
        let get = match self.rng.below(8) {
            0 => format!("EVAL \"return redis.call('GET', KEYS[1])\" 1 {{{tag}}}count"),
            // Only the script knows the key that it reads.
            1 => format!("EVAL \"return redis.call('GET', KEYS[1] .. 'count')\" 1 {{{tag}}}"),
            _ => format!("GET {{{tag}}}count"),
        };
        format!("SELECT {SHARDED_DB}\r\n{size}{get}\r\nPING\r\n")
    }

    /// Returns whether the connection has had its response.
    pub fn receive(&mut self, socket: Socket, bytes: &[u8], counters: &mut Counters) -> Result<bool, String> {
        let Some(get) = self.gets.get_mut(&socket) else { return Ok(false) };
        get.received += str::from_utf8(bytes).unwrap();
        if !get.received.ends_with("+PONG\r\n") {
            return Ok(false);
        }
        let Get { count_min, received } = self.gets.remove(&socket).unwrap();
        // Without its `SELECT`, the `GET` read another database.
        let (true, Some(value)) = (received.starts_with("+OK"), received.lines().nth_back(1).and_then(number)) else {
            return Ok(true);
        };
        counters.hit("GET beside transactions across groups");
        let checked = self.history.saw(value, count_min);
        checked.map(|()| true).map_err(|what| {
            let reply = if value == 0 { "nil".to_owned() } else { value.to_string() };
            format!("across groups: {what}: GET returned {reply} after {count_min} was written")
        })
    }

    pub fn closed(&mut self, socket: Socket) {
        self.gets.remove(&socket);
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.drivers.retain(|_, driver| driver.member != member);
        self.gets.retain(|(at, _), _| *at != member);
    }

    fn check(
        &mut self,
        token: u64,
        driver: &Driver,
        result: Result<Committed, Error>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let request = &driver.request;
        let repeated = result.as_ref().err().and_then(|error| driver.recall.outcome(&error.clone().into()));
        let result = repeated.map_or(result, Ok);
        let mut committed = match result {
            Ok(committed) => committed,
            Err(Error::Unknown(_)) => {
                self.plan_retry(token, request, request.first_replies.clone());
                return Ok(());
            }
            Err(Error::Rejected(RequestError::Invalid(text)))
                if request.has_failing_step && text.contains("WRONGTYPE") =>
            {
                counters.hit("step failed across groups");
                return Ok(self.history.place(token, None)?);
            }
            // That says nothing about the earlier attempt.
            Err(Error::Rejected(error)) if request.is_retry && (is_stale(&error) || !is_final(&error)) => return Ok(()),
            Err(Error::Rejected(error)) if is_stale(&error) => {
                counters.hit("transaction rejected after its wait behind a script");
                return Ok(self.history.place(token, None)?);
            }
            Err(Error::Rejected(error)) if is_final(&error) => return Err(format!("unexpected {error:?}")),
            Err(Error::Rejected(_)) => return Ok(self.history.place(token, None)?),
        };
        let results = committed.take::<Txn>().ok_or("no results")?;
        let unsharded_writer = results.iter().find_map(|result| number(str::from_utf8(result.value.as_ref()?).ok()?));
        let replies = results.into_iter().map(|result| result.reply);
        let text = String::from_utf8(replies.flatten().collect()).unwrap();
        let has_written = driver.request.writes && committed.branch == Branch::Success;
        if has_written && request.has_failing_step {
            return Err(format!("it has committed although a step has failed: {text:?}"));
        }
        if request.first_replies.as_ref().is_some_and(|first| !committed.is_repeat || *first != text) {
            return Err(format!("its repeat has not got the first results: {text:?}"));
        }
        counters.add("repeat got the first results", committed.is_repeat.into());
        if has_written && !request.is_retry {
            self.plan_retry(token, request, Some(text.clone()));
        }
        let seen = Vec::from_iter(text.lines().filter_map(number));
        self.check_replies(token, driver, committed.branch, &seen).map_err(|what| format!("{what}: {text:?}"))?;
        if unsharded_writer.unwrap_or(0) != seen[driver.request.tags.len()] {
            return Err(format!("the database that is not sharded has the writer {unsharded_writer:?}: {text:?}"));
        }
        if let Some(result) = committed.take::<mvcc::TxnOp>() {
            let mvcc::OpResult::Range(range) = &result.responses[0] else { panic!("unexpected {result:?}") };
            let writer = range.kvs.first().map_or(0, |kv| str::from_utf8(&kv.value).unwrap().parse().unwrap());
            if writer != seen[driver.request.tags.len()] {
                return Err(format!("the key-value store has the writer {writer}: {text:?}"));
            }
            counters.add("commit across groups and stores", has_written.into());
        }
        self.has_read_last |= driver.request.is_last;
        if has_written && !committed.is_repeat {
            self.written_at = self.written_at.max(driver.began);
            counters.add("commit across groups in three log rounds", (driver.log_rounds == 3).into());
        }
        counters.add("compare failed across groups", (committed.branch == Branch::Failure).into());
        let History { abandoned, counts, .. } = &mut self.history;
        let finished = abandoned.extract_if(.., |token| counts.contains_key(token)).count();
        counters.add("commit of a stopped coordinator seen", finished as u64);
        Ok(())
    }

    /// Lets the next transaction repeat this one, if that has an id.
    fn plan_retry(&mut self, token: u64, request: &Request, first_replies: Option<String>) {
        if request.has_id {
            self.retry = Some((token, Request { is_retry: true, first_replies, ..request.clone() }));
        }
    }

    fn check_replies(&mut self, token: u64, driver: &Driver, branch: Branch, seen: &[u64]) -> Result<(), &'static str> {
        let mut replies = seen.chunks(driver.request.tags.len());
        let (Some(counts), Some(writers)) = (replies.next(), replies.next()) else { return Err("too few replies") };
        let (count, writer) = (counts[0], writers[0]);
        require(counts.iter().all(|it| *it == count) && writers.iter().all(|it| *it == writer), "it is torn")?;
        for _lists_then_sets in 0..2 {
            let elements: u64 = replies.next().ok_or("too few replies")?.iter().sum();
            require(
                elements == count || driver.request.tags.len() < 3 && elements < count,
                "an element is lost or doubled",
            )?;
        }
        require(
            branch == Branch::of(driver.request.expected.is_none_or(|it| it == count)),
            "it took the wrong branch",
        )?;
        self.history.saw(count, driver.request.count_min)?;
        self.history.place(writer, Some(count))?;
        if !driver.request.writes || branch == Branch::Failure {
            return self.history.place(token, None);
        }
        require(replies.next() == Some(&[count + 1; 3]), "its writes did not follow its reads")?;
        self.history.saw(count + 1, 0).and(self.history.place(token, Some(count + 1)))
    }
}

impl History {
    fn saw(&mut self, count: u64, count_min: u64) -> Result<(), &'static str> {
        self.count = self.count.max(count);
        require(count >= count_min, "a stale read")
    }

    fn place(&mut self, token: u64, count: Option<u64>) -> Result<(), &'static str> {
        require(*self.counts.entry(token).or_insert(count) == count, "it ran twice, or after a rejection")?;
        require(count.is_none_or(|at| *self.tokens.entry(at).or_insert(token) == token), "a count has two writers")
    }
}

/// Whether no fault explains the rejection.
const fn is_final(error: &RequestError) -> bool {
    matches!(error, RequestError::Invalid(_) | RequestError::Exhausted(_) | RequestError::Own(_))
}

fn gathered() -> SlotMap {
    SlotMap::default().with_database(SHARDED_DB)
}

fn span_of(tag: &str, group: GroupId) -> Span {
    let slot = triune_cache::slot(tag.as_bytes());
    Span::new(slot..=slot, group)
}

/// Both branches read first.
fn cache_part(request: &Request, token: u64) -> Txn {
    let Request { tags, expected, .. } = request;
    let token = request.writes.then_some(token);
    let step = |text: String| {
        Step::command(SHARDED_DB, &text.split_whitespace().map(|it| Bytes::from(it.to_owned())).collect::<Vec<_>>())
            .unwrap()
    };
    let all = |operands: &str| tags.iter().map(|tag| format!(" {{{tag}}}{operands}")).collect::<String>();
    let mut reads = ["count", "writer"].map(|name| step(format!("MGET{}", all(name)))).to_vec();
    reads.extend(tags.iter().map(|tag| step(format!("LLEN {{{tag}}}list"))));
    reads.extend(tags.iter().map(|tag| step(format!("SCARD {{{tag}}}set"))));
    let mut success = reads.clone();
    if let Some(token) = token {
        success.extend(tags.iter().map(|tag| step(format!("INCR {{{tag}}}count"))));
        success.push(step(format!("MSET{}", all(&format!("writer {token}")))));
        success.push(step(format!("RPUSH {{{}}}list {token}", tags[0])));
        success.push(step(format!("SADD {{{}}}set {token}", tags[1])));
    }
    // The key may have become a string only through the steps before.
    success.extend(request.has_failing_step.then(|| step(format!("LPUSH {{{}}}writer x", tags[tags.len() - 1]))));
    // The same name as a key of the sharded database shows if the two are confused.
    let writer = || Bytes::from("{a}writer");
    success.push(Step::get(UNSHARDED_DB, writer()));
    reads.push(Step::get(UNSHARDED_DB, writer()));
    success.extend(token.map(|token| Step::set(UNSHARDED_DB, writer(), token.to_string().into(), None)));
    let key = format!("{{{}}}count", tags[0]);
    let compare = expected.map(|count| Compare::new(SHARDED_DB, key.into(), Test::Equal, count.to_string().into()));
    Txn::new(Vec::from_iter(compare), success, reads)
}

/// Reads the last writer's token from the key-value store, and replaces it in the success branch.
fn kv_part(token: Option<u64>) -> mvcc::TxnOp {
    let key = Bytes::from("writer");
    let failure = vec![mvcc::Request::Range(mvcc::RangeOp { key: key.clone(), ..Default::default() }).into()];
    let put = token.map(|token| mvcc::PutOp { key, value: token.to_string().into(), ..Default::default() });
    let success = failure.iter().cloned().chain(put.map(|put| mvcc::Request::Put(put).into())).collect();
    mvcc::TxnOp { compares: Vec::new(), success, failure }
}

/// Whether one member's groups have neither a hold nor a decision. The row with the empty key stays.
pub fn nothing_remains(groups: &[Arc<dyn OrderedStore>]) -> bool {
    let mut remains = false;
    for (rows, table) in groups.iter().flat_map(|rows| [(rows, Table(9)), (rows, Table(41))]) {
        let mut visit = |_: &[u8], _: &[u8]| !std::mem::replace(&mut remains, true);
        rows.view().unwrap().scan(table, (Excluded(&[]), Unbounded), &mut visit).unwrap();
    }
    !remains
}

/// Reads an integer or a numeric string from a line of RESP. A missing key counts as 0.
fn number(line: &str) -> Option<u64> {
    if line == "$-1" { Some(0) } else { line.trim_start_matches(':').parse().ok() }
}

fn require(condition: bool, otherwise: &'static str) -> Result<(), &'static str> {
    condition.then_some(()).ok_or(otherwise)
}

/// The hash tags whose slots move.
pub const TAGS: [&str; 3] = ["a", "b", "c"];
/// The clients that call the member directly expect their keys in group 0, and use other databases.
pub const SHARDED_DB: u8 = 10;
/// The Redis clients use the same tags in this database, where they must stay in group 0.
pub const UNSHARDED_DB: u8 = 9;

/// Returns the database for a numbered key or call. Every fourth is not sharded.
pub const fn database_of(number: u64) -> u8 {
    if number.is_multiple_of(4) { UNSHARDED_DB } else { SHARDED_DB }
}
