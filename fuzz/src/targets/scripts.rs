//! The decoders that scripts and `FUNCTION` apply to a client's bytes. The input is data and never Lua code.

use std::cell::RefCell;

use triune_cache::internal::partition::{Ownership, StepResult};
use triune_cache::internal::{Budget, encode_request};
use triune_cache::testing::Durable;
use triune_cache::testing::server::{
    Client, Clock, DurableRequest, DurableResult, Effect, Input, Lease, Reading, ScriptHost, Server, ServerCommand,
    Settings,
};
use triune_transport::{GroupId, Nanos, NodeId};

/// JSON that was decoded and can be encoded must decode again. The text for patterns is short, which bounds backtracking.
const SCRIPT: &str = "local input, decoded = ARGV[1], 0
    for decode, encode in pairs{[cjson.decode] = cjson.encode, [cmsgpack.unpack] = cmsgpack.pack} do
        local ok, value = pcall(decode, input)
        if ok then decoded, ok, value = 1, pcall(encode, value) end
        if ok and decode == cjson.decode then decode(value) end
    end
    pcall(struct.unpack, input:sub(1, 8), input)
    pcall(struct.pack, input, 1, -2, '3', 4.5)
    pcall(string.gsub, input:sub(-6), input:sub(1, 24), input:sub(-4))
    return decoded";

/// The interpreter has a memory limit of its own, so there is no cap here.
pub(super) fn decoders(input: &[u8]) -> bool {
    thread_local!(static SERVER: RefCell<Server> = RefCell::new(start()));
    // Deeper nesting needs the stack of a script's thread.
    let input = &input[..input.len().min(200)];
    let header = [b"#!lua ", input.split(|byte| *byte == b'\n').next().unwrap(), b"\n"].concat();
    SERVER.with_borrow_mut(|server| {
        call(server, &[b"EVAL", &header, b"0"]);
        call(server, &[b"FUNCTION", b"LOAD", &header]);
        let reply = call(server, &[b"EVAL", SCRIPT.as_bytes(), b"0", input]);
        assert!(reply.starts_with(b":"), "{}", reply.escape_ascii());
        reply == b":1\r\n"
    })
}

pub(super) fn decoders_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 6] = [
        br#"{"a": [1e3, -0.5, true, null], "\ud83d\ude00\n": {}}"#,
        b"\x82\xa1a\x93\xcd\x01\x00\xd0\x80\xca\x3f\xc0\x00\x00\xd9\x01b\xdc\x00\x01\xc3",
        b">!4bi3sd some data",
        b"(%a+)[^%d-]-%b()%f[x]()%1 a(b)%1",
        b"flags=no-writes,allow-oom",
        b"name=\"lib\"",
    ];
    seeds.map(<[u8]>::to_vec).into()
}

/// A member that leads forever, with an empty replica.
struct Host;

fn start() -> Server {
    let mut server = Server::new(Settings::default(), &Host);
    // This member leads group 0 in term 1, and may begin to serve.
    for input in [Input::Leader(GroupId(0), Some(NodeId::default()), 1), Input::Begin(GroupId(0), 1), Input::Wake] {
        server.step(&Host, input);
    }
    let ownership = Ownership { leader_number: 1, ..Ownership::default() };
    server.step(&Host, Input::Ownership(GroupId(0), Box::new(ownership)));
    server
}

fn call(server: &mut Server, args: &[&[u8]]) -> Vec<u8> {
    let id = server.connect(Client::default());
    let mut request = Vec::new();
    let mut reply = Vec::new();
    let mut effects = Vec::new();
    encode_request(args, &mut request);
    server.receive(&Host, id, &request);
    while server.has_effects() {
        server.take_effects(&mut effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Scripts(round) => server.step(&Host, round.run(&mut Host)),
                Effect::Durable(call, group, request) => {
                    server.step(&Host, Input::Durable(call, Host.durable(group, request)))
                }
                _ => {}
            }
        }
    }
    server.take_output(id, &mut reply);
    server.step(&Host, Input::Closed(id));
    assert!(!reply.is_empty());
    reply
}

impl Clock for Host {
    fn read(&self) -> Reading {
        let mut reading = Reading::default();
        reading.leases.set(GroupId(0), Some(Lease { epoch: 1, until: Nanos::MAX }));
        reading
    }
}

impl ScriptHost for Host {
    fn durable(&mut self, _: GroupId, request: DurableRequest) -> DurableResult {
        match request {
            // The leader's registration.
            DurableRequest::InTerm(..) => DurableResult::Step(StepResult::LeaderNumber(1)),
            DurableRequest::AcquireLoan(_) => DurableResult::Loan(Durable::default().lend(1, None)),
            DurableRequest::Catalog { .. } => DurableResult::Catalog(0, Some(Default::default())),
            DurableRequest::Read(batch) => {
                DurableResult::Replies(Durable::default().read(&batch, 0, &mut { Budget::UNLIMITED }).unwrap())
            }
            _ => DurableResult::Unknown,
        }
    }

    fn run_on_server(&mut self, _: ServerCommand) -> Vec<u8> {
        unreachable!("the script calls no command")
    }

    fn log(&mut self, _: u8, _: &str) {}
}
