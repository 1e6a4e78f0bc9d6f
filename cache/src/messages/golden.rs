//! The released bytes of the messages between members. Members of different releases exchange them during an upgrade.
//!
//! Never change a line of `golden.hex`. A new kind of message, or a new field, adds a sample at the end.

use bytes::Bytes;
use prost::Message as _;
use triune_member::api::{Call, Reply as MemberReply, RequestError};
use triune_transport::GroupId;
use triune_txn::global::{Branch, Vote};

use super::*;
use crate::model::keyspace::KeyUses;
use crate::model::partition::{Layout, Step, StepResult};
use crate::store::durable::Receipt;
use crate::store::txn::Txn;
use crate::store::{CacheReply, Op};
use crate::{Batch, End, ReadyKey, Replies, Watch};

#[test]
fn messages_have_the_released_bytes() {
    let samples = [to_leader(), to_clients(), forwarded_requests(), forwarded_results(), receipts()].concat();
    let lines = String::from_iter(samples.into_iter().map(|bytes| format!("{:x}\n", Bytes::from(bytes))));
    assert!(lines == include_str!("golden.hex"), "the messages are now:\n{lines}");
}

fn to_leader() -> Vec<Vec<u8>> {
    let context = Context {
        is_cluster: true,
        has_sources: true,
        sources: vec!["return 1".into()],
        receipt_key: "receipt".into(),
        serial: 2,
        in_doubt_since_ms: Some(3),
        is_monitored: true,
        is_paused: true,
        ..Context::default()
    };
    let job = Job {
        call: 1,
        action: Action::Write.into(),
        batch: batch(),
        is_resent: true,
        context: Some(Box::new(context)),
        layout_version: 5,
    };
    let messages = [
        ToLeader::Job(job),
        ToLeader::Cancel(1),
        ToLeader::Interest(Interest { kind: Kind::Pattern.into(), name: "news.*".into(), count: 3 }),
        ToLeader::ConfigUpdate(config_update()),
        ToLeader::Successor(true),
        ToLeader::Used(KeyUses { at_ms: 1, keys: vec![2 << 32 | 3] }),
        ToLeader::Follow(true),
        ToLeader::ClientList(ClientListResponse { number: 1, lines: "id=2".into() }),
        ToLeader::AwaitKeys(true),
        ToLeader::FlushScripts(()),
    ];
    messages.map(encode_to_leader).into()
}

fn to_clients() -> Vec<Vec<u8>> {
    let tally = CallStats { name: "get".into(), code: "ERR".into(), has_run: true, calls: 2, nanos: 3, returned: 4 };
    let report = Report {
        tallies: vec![tally],
        denied: vec![Denied { reason: "key".into(), object: "secret".into() }],
        monitored: vec![5],
        run_nanos: 6,
        cross_slot_scripts: 7,
    };
    let usage = Usage { used_bytes: 1, hits: 2, misses: 3, expired: 4, evicted: 5, keys: vec![6], expires: vec![7] };
    let reply = Reply {
        call: 1,
        status: Status::TryAgain.into(),
        bytes: "+OK\r\n".into(),
        ends: vec![5],
        versions: vec![2],
        usage: Some(Box::new(usage)),
        layout_version: 3,
        report: Some(Box::new(report)),
    };
    let scripts = ScriptNotification {
        busy: Some("BUSY".into()),
        node: 2,
        call: 3,
        flushed: true,
        loaded: vec!["return 1".into()],
    };
    let messages = [
        ToClients::Reply(reply),
        ToClients::Publication(Publication::new(true, "news".into(), "text".into())),
        ToClients::Boundary(Boundary {
            kind: BoundaryKind::End.into(),
            leader_number: 1,
            change_count: 2,
            first_layout_version: 3,
        }),
        ToClients::ConfigUpdate(config_update()),
        ToClients::HandOver(()),
        ToClients::Changes(Changes { keys: vec!["key".into()], all: true, by: Some(2) }),
        ToClients::ClientList(ClientListQuery { number: 1, request: "LIST".into() }),
        ToClients::Scripts(scripts),
        ToClients::Ready(ReadyKeys::new(Some(vec![ReadyKey { db: 1, key: "key".into(), elements: 2 }]))),
        ToClients::Released(()),
        ToClients::Layout(Layout::default()),
    ];
    messages.map(encode_to_clients).into()
}

fn forwarded_requests() -> Vec<Vec<u8>> {
    let (_, prepare) = TxnCall::new(Call::write(Op::Txn(Txn::default())).in_group(GroupId(2000)));
    let requests = [
        DurableRequest::Write(batch()),
        DurableRequest::Read(Batch::default()),
        DurableRequest::TryRead(Batch::default()),
        DurableRequest::Versions(2, vec!["key".into()]),
        DurableRequest::Stats,
        DurableRequest::Step(Step::DeleteOrphans(2)),
        DurableRequest::Txn(Box::new(prepare)),
    ];
    requests.map(|request| encode_to_leader(ToLeader::Request(Request::new(1, request)))).into()
}

fn forwarded_results() -> Vec<Vec<u8>> {
    let replies =
        Replies { bytes: "+OK\r\n".into(), ends: vec![5], end: End::Blocked { timeout_ms: 2 }, ..Replies::default() };
    let too_large = RequestError::TooLarge { bytes: 5, bytes_max: 4 };
    let vote = Vote { serial: 3, compares_hold: true, vetoes: vec![(Branch::Failure, too_large)], results: None };
    let results = [
        DurableResult::Replies(replies),
        DurableResult::Versions(vec![2]),
        DurableResult::Stats(Box::default()),
        DurableResult::Step(StepResult::Done),
        DurableResult::Step(StepResult::Again),
        DurableResult::Txn(Box::new(TxnResult::from(Ok(MemberReply::of(CacheReply::Vote(vote)))))),
        DurableResult::NotRun,
        DurableResult::Rejected("OOM".into()),
    ];
    results.map(|result| encode_to_clients(ToClients::Response(Response::new(1, result)))).into()
}

fn receipts() -> Vec<Vec<u8>> {
    let receipt = Some(Box::new(Receipt { key: "key".into(), serial: 2, sent_ms: 3 }));
    let inquiry = DurableRequest::Write(Batch { receipt, ..Batch::default() });
    let unknown = DurableResult::Replies(Replies { end: End::Unknown, ..Replies::default() });
    vec![
        encode_to_leader(ToLeader::Request(Request::new(1, inquiry))),
        encode_to_clients(ToClients::Response(Response::new(1, unknown))),
    ]
}

fn batch() -> Batch {
    Batch {
        db: 1,
        resp3: true,
        commands: "*1\r\n$4\r\nPING\r\n".into(),
        multi: true,
        watches: vec![Watch { db: 2, key: "key".into(), version: 3 }],
        bytes_max: 4,
        revision: 5,
        tracker: Some(6),
        slots_digest: 7,
        ..Batch::default()
    }
}

fn config_update() -> ConfigUpdate {
    ConfigUpdate { version: 1, name: "timeout".into(), value: "2".into() }
}

fn encode_to_leader(message: ToLeader) -> Vec<u8> {
    Envelope { to_leader: Some(message), to_clients: None }.encode_to_vec()
}

fn encode_to_clients(message: ToClients) -> Vec<u8> {
    Envelope { to_leader: None, to_clients: Some(message) }.encode_to_vec()
}
