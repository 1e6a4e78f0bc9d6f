//! Blocking reads of streams, at the owner and through the log.

use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};

use crate::cluster::{Cluster, Conn, FIRST_GROUP, id};

#[derive(Default)]
struct Log {
    state: Durable,
    requests: usize,
}

impl Log {
    /// Sends the commands, and serves the durable class until nothing is left to do.
    fn call(&mut self, cluster: &mut Cluster, conn: Conn, commands: &str) -> String {
        cluster.send(conn, commands);
        while let Some((member, Effect::Durable(call, _, request))) = cluster.effects.pop() {
            let (DurableRequest::Read(batch) | DurableRequest::Write(batch)) = request else { panic!("{request:?}") };
            self.requests += 1;
            let replies = self.state.apply(&batch, Stamp { now_ms: 1, seed: 1 }, ReplyPolicy::Collect);
            let ready = self.state.take_ready();
            (0..3).for_each(|member| cluster.step(member, Input::DurableReady(FIRST_GROUP, ready.clone())));
            cluster.step(member, Input::Durable(call, DurableResult::Replies(replies)));
        }
        cluster.deliver();
        cluster.output(conn)
    }
}

const SECOND_ENTRY: &str = "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 f $1 v";

#[test]
fn an_entry_reaches_every_reader_and_one_consumer_of_each_group() {
    for db in [0, 8] {
        let mut cluster = Cluster::new();
        let mut log = Log::default();
        let writer = cluster.connect(0);
        log.call(&mut cluster, writer, &format!("SELECT {db};XADD s 1 f v;XGROUP CREATE s a $;XGROUP CREATE s b $"));
        let mut block = |command: &str, start: &str| {
            let conn = cluster.connect(1);
            assert_eq!(
                log.call(&mut cluster, conn, &format!("SELECT {db};{command} BLOCK 50 STREAMS s {start}")),
                "+OK"
            );
            conn
        };
        let [ahead, one, two] = ["9", "$", "1"].map(|start| block("XREAD", start));
        let [first, rest @ ..] = [(); 20].map(|()| block("XREADGROUP GROUP a c", ">"));
        let [other, last] = [(); 2].map(|()| block("XREADGROUP GROUP b c", ">"));

        log.requests = 0;
        log.call(&mut cluster, writer, "XADD s 2 f v");
        assert!(log.requests < 10, "every waiting consumer has used the log");
        [one, two, first, other].into_iter().for_each(|conn| cluster.expect(conn, SECOND_ENTRY));
        log.call(&mut cluster, writer, "XGROUP DESTROY s a");
        assert!(rest.into_iter().all(|conn| cluster.output(conn).starts_with("-NOGROUP")));
        cluster.expect(last, "");
        log.call(&mut cluster, writer, "DEL s");
        assert!(cluster.output(last).starts_with("-UNBLOCKED"));
        cluster.advance(50);
        cluster.expect(ahead, "*-1");
    }
}

#[test]
fn a_reader_of_new_entries_misses_none_while_its_member_is_cut_off() {
    let mut cluster = Cluster::new();
    let [writer, reader] = [0, 1].map(|member| cluster.connect(member));
    cluster.check(reader, "XADD s 1 f v;XREAD BLOCK 0 STREAMS s $", "$3 1-0");
    cluster.step(0, Input::PeerDown(id(1)));
    cluster.send(writer, "XADD s 2 f v");
    cluster.expect(reader, SECOND_ENTRY);
}
