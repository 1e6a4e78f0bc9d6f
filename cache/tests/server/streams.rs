//! Blocking reads of streams.

use crate::cluster::Cluster;

const SECOND_ENTRY: &str = "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 f $1 v";

#[test]
fn an_entry_reaches_every_reader_and_one_consumer_of_each_group() {
    let mut cluster = Cluster::new();
    let writer = cluster.connect(0);
    cluster.check(writer, "XADD s 1 f v;XGROUP CREATE s a $;XGROUP CREATE s b $", "$3 1-0 +OK +OK");
    let mut block = |command: &str, start: &str| {
        let conn = cluster.connect(1);
        cluster.check(conn, &format!("{command} BLOCK 50 STREAMS s {start}"), "");
        conn
    };
    let [ahead, one, two] = ["9", "$", "1"].map(|start| block("XREAD", start));
    let [first, rest @ ..] = [(); 20].map(|()| block("XREADGROUP GROUP a c", ">"));
    let [other, last] = [(); 2].map(|()| block("XREADGROUP GROUP b c", ">"));

    cluster.log.requests = 0;
    cluster.check(writer, "XADD s 2 f v", "$3 2-0");
    assert!(cluster.log.requests < 10, "every waiting consumer has used the log");
    [one, two, first, other].into_iter().for_each(|conn| cluster.expect(conn, SECOND_ENTRY));
    cluster.check(writer, "XGROUP DESTROY s a", ":1");
    assert!(rest.into_iter().all(|conn| cluster.output(conn).starts_with("-NOGROUP")));
    cluster.expect(last, "");
    cluster.check(writer, "DEL s", ":1");
    assert!(cluster.output(last).starts_with("-NOGROUP No such key 's'"));
    cluster.advance(50);
    cluster.expect(ahead, "*-1");
}

#[test]
fn a_consumer_whose_stream_goes_gets_the_error_of_a_new_request() {
    let mut cluster = Cluster::new();
    let [writer, consumer] = [0, 1].map(|member| cluster.connect(member));
    for (change, error) in [("FLUSHALL", "-NOGROUP"), ("RENAME s t", "-NOGROUP"), ("SET s 1", "-WRONGTYPE")] {
        cluster.check(writer, "XGROUP CREATE s g $ MKSTREAM", "+OK");
        cluster.check(consumer, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "");
        cluster.check(writer, change, "+OK");
        assert!(cluster.output(consumer).starts_with(error), "{change}");
    }
}

#[test]
fn a_reader_of_new_entries_misses_none_while_its_member_is_cut_off() {
    let mut cluster = Cluster::new();
    let [writer, reader] = [0, 1].map(|member| cluster.connect(member));
    cluster.check(reader, "XADD s 1 f v;XREAD BLOCK 0 STREAMS s $", "$3 1-0");
    cluster.nodes[1].isolated = true;
    cluster.check(writer, "XADD s 2 f v", "$3 2-0");
    cluster.nodes[1].isolated = false;
    cluster.expect(reader, SECOND_ENTRY);
}
