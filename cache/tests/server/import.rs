//! A live import into a real member, from a scripted source.
//! `tests/operations/test_redis_import.py` does the same with Redis and Valkey.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use triune_cache::config;
use triune_cache::internal::encode_request;
use triune_cache::internal::store::limits;
use triune_cache::listener::blocking::Endpoint;
use triune_cache::listener::{self, Listeners};
use triune_cache::member::host::{Host, Running, Settings};
use triune_cache::member::transport::mem::MemNetwork;
use triune_cache::migrate::{Error, Event, Existing, Import, Server, Summary};
use triune_cache::testing::Parser;

#[test]
fn a_change_of_database_costs_no_round_trip() {
    let member = Member::start("databases");
    let source = Source::followed_by(&member);
    source.write(&"SELECT 0; INCR n; MULTI; SELECT 1; INCR n; SELECT 2; INCR n; EXEC; ".repeat(500));
    assert_eq!(source.switch().0.skipped, 0);

    let selects = member.calls_of("select");
    assert!(selects < 100, "{selects} times SELECT");
    assert_eq!(member.call("GET n; SELECT 1; GET n; SELECT 2; GET n"), "$3 500 +OK $3 500 +OK $3 500");
}

#[test]
fn a_command_on_two_databases_keeps_its_place_in_both() {
    let member = Member::start("order");
    let source = Source::followed_by(&member);
    // The counter goes through three databases. Each has other work, so that an unordered command would come early.
    let visit = |db: u8| format!("SELECT {db}; {}INCR n; ", "INCR other; ".repeat(200));
    let round = format!("{}MOVE n 2; {}COPY n n DB 1; DEL n; {}MOVE n 0; ", visit(0), visit(2), visit(1));
    source.write(&round.repeat(10));
    source.write("SELECT 0; INCR n; SWAPDB 0 1; SELECT 1; INCR n");
    assert_eq!(source.switch().0.skipped, 0);
    assert_eq!(member.call("EXISTS n; SELECT 1; GET n; SELECT 2; EXISTS n"), ":0 +OK $2 32 +OK :0");
}

#[test]
fn the_lag_is_reported_and_acknowledged_while_triune_does_not_answer() {
    let member = Member::start("lag");
    let source = Source::followed_by(&member);
    // The first makes the import wait after a read from the source, and the second in the middle of one.
    for commands in ["SET k 1", "SET k 2; MOVE k 1; SELECT 1; INCR k"] {
        let before = source.state(|it| it.offset);
        assert_eq!(member.call("CLIENT PAUSE 600000 WRITE"), "+OK");
        source.write(commands);
        let after = source.state(|it| it.offset);
        source.await_state("the lag is reported", |it| it.lag_bytes == Some(after - before));
        source.state(|it| it.acknowledged = None);
        source.await_state("the import acknowledges", |it| it.acknowledged.is_some());
        assert_eq!(source.state(|it| it.acknowledged), Some(before));

        assert_eq!(member.call("CLIENT UNPAUSE"), "+OK");
        source.await_state("the import catches up", |it| it.acknowledged == Some(after) && it.lag_bytes == Some(0));
    }
    assert_eq!(source.switch().0.skipped, 0);
    assert_eq!(member.call("SELECT 1; GET k"), "+OK $1 3");
}

#[test]
fn a_command_above_the_limit_on_work_runs_in_its_place() {
    let member = Member::start("work");
    let source = Source::followed_by(&member);
    source.write(&format!("ZADD z{}; ZUNIONSTORE d 1 z; ZREM z m0; ZINCRBY d 7 m1", numbered(" # m#", 20_000)));
    assert_eq!(source.switch().0.skipped, 0);
    assert_eq!(member.call("ZCARD z; ZCARD d; ZSCORE d m1"), ":19999 :20000 $1 8");

    // The exemption ends with `OFF` and with `RESET`, and other connections do not have it.
    for before in ["PING", "CLIENT NO-WORK-LIMIT ON; CLIENT NO-WORK-LIMIT OFF", "CLIENT NO-WORK-LIMIT ON; RESET"] {
        let replies = member.call(&format!("{before}; ZUNIONSTORE d 1 z"));
        assert!(replies.ends_with("--cache-work-max"), "{replies}");
    }
}

#[test]
fn the_parts_of_a_command_keep_its_options_and_its_order() {
    let member = Member::start("parts");
    let source = Source::followed_by(&member);
    source.write(&format!("ZADD z 9999 m4999; ZADD z GT CH{}", numbered(" # m#", 5_000)));
    source.write(&format!("LPUSH l{}", numbered(" e#", 5_000)));
    source.write(&format!("HSETEX h FIELDS 3000{} PXAT 9000000000000", numbered(" f# #", 3_000)));
    source.write(&format!("MSETNX{}", numbered(" k# #", 3_000)));
    assert_eq!(source.switch().0.skipped, 0);

    assert_eq!(["zadd", "lpush", "hsetex", "mset"].map(|name| member.calls_of(name)), [4, 2, 2, 2]);
    assert_eq!(member.call("ZCARD z; ZSCORE z m4999"), ":5000 $4 9999");
    assert_eq!(member.call("LLEN l; LINDEX l 0; LINDEX l -1"), ":5000 $5 e4999 $2 e0");
    assert_eq!(member.call("HLEN h; HPEXPIRETIME h FIELDS 2 f0 f2999"), ":3000 *2 :9000000000000 :9000000000000");
    assert_eq!(member.call("DBSIZE; GET k2999"), ":3003 $4 2999");
}

#[test]
fn the_options_of_an_increment_are_not_taken_for_an_element() {
    let member = Member::start("increment");
    let source = Source::followed_by(&member);
    let name = "m".repeat(200 << 10);
    source.write(&format!("ZADD z 1 {name}; ZADD z INCR XX 2 {name}"));
    assert_eq!(source.switch().0.skipped, 0);
    assert_eq!(member.call(&format!("ZSCORE z {name}")), "$1 3");
}

#[test]
fn a_key_with_an_element_that_is_too_large_is_left_out_with_all_that_is_made_from_it() {
    let member = Member::start("element");
    let source = Source::followed_by(&member);
    let large = vec![b'x'; 3 << 20];
    source.write_command(&[b"RPUSH", b"list", b"first", &large, b"last"]);
    source.write_command(&[b"MSET", b"before", b"1", b"string", &large, b"after", b"2"]);
    source.write("RPUSH list later; COPY list copy DB 1; SELECT 1; RENAME copy renamed; SET list other; SWAPDB 1 2");
    let (summary, skipped) = source.switch();

    assert_eq!(skipped, ["0 list", "0 string", "1 copy", "1 renamed"]);
    assert_eq!(summary.skipped, 4);
    assert_eq!(member.call("DBSIZE; MGET before after; SELECT 2; KEYS *"), ":2 *2 $1 1 $1 2 +OK *1 $4 list");
}

/// A cluster of one member, with a Redis port.
struct Member {
    runtime: Runtime,
    running: Option<Running>,
    dir: PathBuf,
    addr: SocketAddr,
}

/// A source with an empty snapshot, and the import that follows it.
struct Source {
    state: Arc<Mutex<State>>,
    switch: Arc<AtomicBool>,
    import: JoinHandle<Result<Summary, Error>>,
}

#[derive(Default)]
struct State {
    link: Option<TcpStream>,
    /// The length of the replication stream.
    offset: u64,
    acknowledged: Option<u64>,
    /// The lag that the import has reported last.
    lag_bytes: Option<u64>,
    skipped: Vec<String>,
}

impl Member {
    fn start(name: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let dir = std::env::temp_dir().join(format!("triune-import-{name}-{}", std::process::id()));
        let mut settings = Settings::new("a", &dir, &[("a", "a")]);
        settings.limits.set(limits::WORK, WORK_MAX);
        // Outgoing connections use 127.0.0.1, so none of them takes this port before the member does.
        // macOS has no second loopback address.
        let ip = if cfg!(target_os = "linux") { "127.0.0.2" } else { "127.0.0.1" };
        let addr = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap();
        let running = runtime.block_on(async {
            let mut host = Host::open(settings).await.unwrap();
            let listeners = Listeners::new(&mut host, listener::Settings::default());
            let cache = config::Settings { request_bytes_max: 2 << 20, ..config::Settings::default() };
            let client = triune_cache::add(&mut host, &listeners, &cache).unwrap();
            triune_cache::listen(&mut host, &listeners, &client, addr).await.unwrap();
            host.start(MemNetwork::default()).ready().await.unwrap()
        });
        let member = Self { runtime, running: Some(running), dir, addr };
        await_condition("the cache serves", || member.call("DBSIZE") == ":0");
        member
    }

    /// Runs commands on a new connection, and returns the replies with spaces for line breaks.
    fn call(&self, commands: &str) -> String {
        let mut stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&encode(&format!("{commands}; QUIT"))).unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).unwrap();
        replies.strip_suffix("\r\n+OK\r\n").unwrap().replace("\r\n", " ")
    }

    fn calls_of(&self, command: &str) -> u64 {
        let statistics = self.call("INFO commandstats");
        let (_, rest) = statistics.split_once(&format!("cmdstat_{command}:calls=")).unwrap();
        rest.split_once(',').unwrap().0.parse().unwrap()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.runtime.block_on(self.running.take().unwrap().stop());
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Source {
    /// Returns when the import has loaded the snapshot.
    fn followed_by(member: &Member) -> Self {
        let server =
            |addr: SocketAddr| Server { endpoint: Endpoint { addr: addr.to_string(), tls: None }, login: None };
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let source = server(port.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in port.incoming() {
                let state = Arc::clone(&shared);
                thread::spawn(move || serve(stream.unwrap(), &state));
            }
        });

        let import = Import { triune: server(member.addr), databases: BTreeMap::new(), existing: Existing::Reject };
        let switch = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&state);
        let is_switched = Arc::clone(&switch);
        let import = thread::spawn(move || {
            import.follow(&source, &is_switched, &mut |event| shared.lock().unwrap().note(&event))
        });
        let source = Self { state, switch, import };
        source.await_state("the import follows", |it| it.lag_bytes.is_some());
        source
    }

    /// Adds commands to the replication stream.
    fn write(&self, commands: &str) {
        self.append(&encode(commands));
    }

    fn write_command(&self, args: &[&[u8]]) {
        let mut bytes = Vec::new();
        encode_request(args, &mut bytes);
        self.append(&bytes);
    }

    /// Ends the import, and returns its summary and the keys that it has skipped.
    fn switch(self) -> (Summary, Vec<String>) {
        self.switch.store(true, Ordering::Relaxed);
        let summary = self.import.join().unwrap().unwrap();
        (summary, self.state.lock().unwrap().skipped.clone())
    }

    fn state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.state.lock().unwrap())
    }

    fn await_state(&self, what: &str, condition: impl Fn(&State) -> bool) {
        await_condition(what, || self.state(|it| condition(it)));
    }

    fn append(&self, bytes: &[u8]) {
        self.state(|it| it.offset += bytes.len() as u64);
        // The write can block until the import reads, and the import needs the lock for its reports.
        let mut link = self.state(|it| it.link.as_ref().unwrap().try_clone().unwrap());
        link.write_all(bytes).unwrap();
    }
}

impl State {
    fn note(&mut self, event: &Event<'_>) {
        match *event {
            Event::Following { lag_bytes } => self.lag_bytes = Some(lag_bytes),
            Event::Skipped { database, key, .. } => self.skipped.push(format!("{database} {}", key.escape_ascii())),
            _ => {}
        }
    }

    /// The source's reply to a command of the import.
    fn answer(&mut self, args: &[&[u8]], stream: &TcpStream) -> Vec<u8> {
        match args {
            [b"REPLCONF", b"ACK", offset] => {
                self.acknowledged = Some(str::from_utf8(offset).unwrap().parse().unwrap());
                Vec::new()
            }
            [b"INFO", _] => {
                let text = format!("master_repl_offset:{}", self.offset);
                format!("${}\r\n{text}\r\n", text.len()).into_bytes()
            }
            [b"PSYNC", ..] => {
                self.link = Some(stream.try_clone().unwrap());
                b"+FULLRESYNC id 0\r\n$18\r\nREDIS0010\xff\0\0\0\0\0\0\0\0".to_vec()
            }
            _ => b"+OK\r\n".to_vec(),
        }
    }
}

/// Serves one connection of the import to the source.
fn serve(mut stream: TcpStream, state: &Mutex<State>) {
    let mut parser = Parser::default();
    let mut input = Vec::new();
    let mut buffer = [0; 1024];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        input.extend(&buffer[..length]);
        while let Some(request) = parser.parse(&input).unwrap() {
            let reply = state.lock().unwrap().answer(&request, &stream);
            let consumed = request.consumed;
            input.drain(..consumed);
            stream.write_all(&reply).unwrap();
        }
    }
}

/// Encodes commands that are separated by semicolons.
fn encode(commands: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for command in commands.split_terminator("; ") {
        encode_request(&Vec::from_iter(command.split(' ').map(str::as_bytes)), &mut bytes);
    }
    bytes
}

/// Repeats `part`, in which `#` represents a number.
fn numbered(part: &str, count: usize) -> String {
    (0..count).map(|n| part.replace('#', &n.to_string())).collect()
}

fn await_condition(what: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// A fiftieth of the default.
const WORK_MAX: u64 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(50);
