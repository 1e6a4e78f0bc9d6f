//! A short request must not multiply the work or the memory that one value takes.

use triune_cache::internal::{Batch, Budget};
use triune_cache::testing::{BatchExecution, ReplyPolicy};

use super::Client;
use crate::durable::{Replica, STAMP, batch};

#[test]
fn many_repeated_keys_and_long_sort_patterns_are_rejected() {
    let mut client = Client::new(1);
    let keys = ["k"; 18].join(" ");
    for command in [format!("SINTER {keys}"), format!("ZUNION 18 {keys}"), format!("SORT k BY {}", "p".repeat(5_000))] {
        assert!(client.run(&command).starts_with("-LIMIT"), "{command}");
    }
}

#[test]
fn overwritten_collections_add_no_rows_to_a_full_journal_and_are_ready_once() {
    let leftovers = |copies| {
        let mut replica = Replica::default();
        replica.fill_journal();
        replica.run(&format!("RPUSH a x{}", ";COPY a b REPLACE".repeat(copies)));
        (replica.flush(), replica.state.take_ready())
    };
    assert_eq!(leftovers(2), leftovers(20));
}

#[test]
fn a_budget_stops_the_commands_that_touch_much_and_no_others() {
    let mut replica = Replica::default();
    (0..2_000).for_each(|n| {
        drop(
            replica.run(&format!(
                "RPUSH l {n}; SADD s {n}; ZADD z {n} {n}; APPEND a x; XADD x * f v; GEOADD g 1.{n} 1 {n}; MSET k{n} v m{n} v"
            )),
        )
    });
    let mut fits = |commands: &str| {
        replica
            .state
            .resume(&mut BatchExecution::new(batch(commands), STAMP, ReplyPolicy::Collect), &mut Budget(100_000))
    };
    let long = "KEYS *;SCAN 0 COUNT 9999;COPY l m;SORT l;LRANGE l 0 -1;\
                LTRIM l 0 0;SPOP s 1999;SRANDMEMBER s -9999;SUNION s;ZREMRANGEBYSCORE z 5 inf;LCS a a;SETRANGE b 999999 x;\
                XRANGE x - +;XREAD STREAMS x 0;XADD x MAXLEN 1 * f v;GEORADIUS g 1 1 500 km";
    long.split(';').for_each(|command| assert!(!fits(command), "{command}"));
    let short = "SCAN 0;SSCAN s 0;LRANGE l -9 -1;LTRIM l 1 -1;BLPOP l 0;SPOP s;ZRANGE z 0 9;ZREMRANGEBYSCORE z 0 5;\
                 ZREVRANGEBYSCORE z inf 0 LIMIT 0 9;ZADD z 1 a;EXPIRE z 1;XREAD STREAMS x $;XRANGE x - + COUNT 9;\
                 XADD x MAXLEN 1999 * f v;GEORADIUS g 1.5 1 100 m;UNLINK l;SET s 1;RENAME a z";
    short.split(';').for_each(|command| assert!(fits(command), "{command}"));
    assert!(!fits(&["INCR n"; 500].join(";")));
}

#[test]
fn a_pipeline_with_large_replies_ends_at_the_same_command_on_every_replica() {
    for reply_policy in [ReplyPolicy::Collect, ReplyPolicy::Discard] {
        let mut replica = Replica::default();
        replica.run("SETRANGE a 600000 x; COPY a b; COPY a c");
        let read = replica.state.read(&batch("GET a;GET b;GET c"), 0, &mut Budget(700_000));
        assert_eq!(read.unwrap().ends.len(), 1);
        let replies = replica.state.apply(&batch("GET a;GETDEL a;GETDEL b;GETDEL c"), STAMP, reply_policy);
        assert_eq!((replies.ends.len(), replica.run("KEYS *").as_str()), (3, "*1 $1 c"));
    }
}

#[test]
fn replies_end_at_512_mib() {
    let mut replica = Replica::default();
    let value = "x".repeat(1 << 20);
    for fill in [&["SET", "k", &value][..], &["HSET", "h", "k", &value]] {
        replica.state.apply(&Batch { commands: crate::request(fill).into(), ..batch("") }, STAMP, ReplyPolicy::Discard);
    }
    for command in ["MGET", "HMGET h"] {
        assert!(
            replica.run(&format!("{command}{}", " k".repeat(514))) == "-LIMIT the reply exceeds 512 MiB",
            "{command}"
        );
    }
    let transaction = Batch { multi: true, ..batch(&format!("{}INCR n", "GET k;".repeat(513))) };
    let tail = b"x\r\n-LIMIT the replies exceed 512 MiB\r\n-LIMIT the command ran, but the replies exceed 512 MiB\r\n";
    assert!(replica.state.apply(&transaction, STAMP, ReplyPolicy::Collect).bytes.ends_with(tail));
    assert_eq!(replica.run("GET n"), "$1 1");
}
