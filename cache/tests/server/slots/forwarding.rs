//! The keys of a data group, at the members that do not lead it. Member 2 leads the group of the key `a`.

use triune_cache::Mode;
use triune_cache::testing::server::{Input, Settings};
use triune_transport::{GroupId, Nanos};

use super::simulation::Simulation;
use crate::cluster::Conn;

const GROUP: usize = 2;

fn start(seed: u64) -> Simulation {
    Simulation::new(
        seed,
        Settings { cluster_database: 8, keyspace_events: "K$".parse().unwrap(), ..Settings::default() },
    )
}

fn connect(sim: &mut Simulation, member: usize) -> Conn {
    let conn = sim.connect(member, Mode::Standalone);
    assert_eq!(sim.call(conn, "SELECT 8"), "+OK");
    conn
}

#[test]
fn planned_changes_of_term_lose_no_write_no_connection_and_no_notification() {
    for seed in 0..8 {
        let sim = &mut start(seed);
        let subscriber = connect(sim, 0);
        sim.call(subscriber, "SUBSCRIBE __keyspace@8__:a");
        let writers = [0, 1, 2].map(|member| connect(sim, member));
        let first_epoch = sim.groups[GROUP].epoch;
        let mut counts = Vec::new();
        while sim.groups[GROUP].epoch < first_epoch + 8 {
            writers.iter().for_each(|conn| sim.send(*conn, "INCR a"));
            match sim.rng.below(8) {
                0 => sim.hand_over(GROUP),
                1 => sim.renew_term(GROUP),
                _ => {}
            }
            counts.extend(writers.map(|conn| sim.reply(conn)));
        }
        counts.sort_by_key(|count| (count.len(), count.clone()));
        assert_eq!(counts, Vec::from_iter((1..=counts.len()).map(|count| format!(":{count}"))), "seed {seed}");
        let mut messages = String::new();
        sim.until(|sim| {
            messages += &sim.output(subscriber);
            assert!(!messages.contains("CLOSED"), "seed {seed}");
            messages.matches("incrby").count() == counts.len()
        });
    }
}

/// Sends the commands at once. Returns when the leader has logged them, and none of its messages has reached member 0.
fn commit_without_response(sim: &mut Simulation, conn: Conn, commands: &str) {
    let before = sim.write_count();
    sim.broken_link = Some((2, 0));
    sim.send(conn, &commands.replace(';', "\r\n"));
    sim.until(|sim| sim.write_count() > before);
}

fn crash_leader(sim: &mut Simulation) {
    sim.restart(2);
    sim.broken_link = None;
}

/// Returns the replies to all that the connection has sent.
fn replies(sim: &mut Simulation, conn: Conn) -> String {
    sim.send(conn, "PING");
    let mut replies = Vec::new();
    while !replies.last().is_some_and(|last: &String| last.ends_with("+PONG") || last == "CLOSED") {
        replies.push(sim.reply(conn));
    }
    replies.join(" ").trim_end_matches(" +PONG").into()
}

/// The seeds elect each of the members, including the client's and the one that has crashed.
#[test]
fn a_write_that_its_leader_has_committed_before_a_crash_runs_once_and_has_its_reply() {
    let cases = [
        ("RPOP a", "$1 x"),
        ("BRPOP a 0", "*2 $1 a $1 x"),
        ("LLEN a;RPOP a;LLEN a", ":2 $1 x :1"),
        ("MULTI;LINDEX a -1;LTRIM a 0 -2;EXEC", "+OK +QUEUED +QUEUED *2 $1 x +OK"),
        ("MULTI;RPOP a;EXEC;MULTI;LLEN a;EXEC", "+OK +QUEUED *1 $1 x +OK +QUEUED *1 :1"),
        #[cfg(feature = "lua")]
        ("EVAL \"return redis.call('RPOP', KEYS[1])\" 1 a", "$1 x"),
    ];
    for (seed, (commands, expected)) in (0..).zip(cases.repeat(3)) {
        let sim = &mut start(seed);
        let conn = connect(sim, 0);
        sim.call(conn, "LPUSH a x y");
        commit_without_response(sim, conn, commands);
        crash_leader(sim);
        assert_eq!(replies(sim, conn), expected, "seed {seed}");
        assert_eq!(sim.call(conn, "LRANGE a 0 -1"), "*1 $1 y", "seed {seed}");
        sim.compare_replicas();
    }
}

#[test]
fn a_leader_that_has_answered_its_own_inquiry_hands_over_without_closing_subscribers() {
    let sim = &mut start(0);
    let conn = connect(sim, 0);
    commit_without_response(sim, conn, "INCR a");
    crash_leader(sim);
    sim.elect(GROUP, 0);
    assert_eq!(replies(sim, conn), ":1");

    let subscriber = connect(sim, 1);
    sim.call(subscriber, "SUBSCRIBE __keyspace@8__:a");
    let epoch = sim.groups[GROUP].epoch;
    sim.hand_over(GROUP);
    sim.until(|sim| sim.groups[GROUP].epoch > epoch);
    assert_eq!(sim.call(conn, "INCR a"), ":2");
    assert!(sim.reply(subscriber).ends_with("incrby"));
}

#[test]
fn a_reply_that_no_receipt_can_store_closes_only_its_own_connection() {
    let reads = ["GET {a}large", "OBJECT ENCODING {a}large", "DUMP {a}n", "SSCAN {a}set 0", "MEMORY USAGE {a}n"];
    for (read, pop) in reads.into_iter().flat_map(|read| [(read, "RPOP a"), (read, "BRPOP a 0")]) {
        let sim = &mut start(1);
        let [reader, worker] = [(); 2].map(|()| connect(sim, 0));
        sim.call(worker, "LPUSH a x;SETRANGE {a}large 1100000 x");
        sim.send(reader, &format!("INCR {{a}}n\r\n{read}"));
        commit_without_response(sim, worker, pop);
        sim.until(|sim| !sim.groups[GROUP].has_proposals());
        crash_leader(sim);
        assert_eq!(sim.reply(reader), "CLOSED", "{read}");
        assert!(sim.reply(worker).ends_with("$1 x"), "{read}, {pop}");
    }
}

#[test]
fn a_large_receipt_is_cleared_although_the_next_write_with_its_key_stores_none() {
    let sim = &mut start(1);
    let conn = connect(sim, 0);
    sim.call(conn, "SETRANGE {a}large 100000 x;WATCH {a}large;GETDEL {a}large");
    let popped_at = sim.now;
    sim.send(conn, "MULTI\r\nINCR a\r\nEXEC");
    assert!(replies(sim, conn).ends_with("*-1"));
    sim.until(|sim| sim.used_bytes(2, GROUP) < 10_000);
    assert!(sim.now.since(popped_at) < Nanos::from_secs(1));
}

#[cfg(feature = "lua")]
#[test]
fn the_receipts_of_forwarded_writes_leave_scripts_their_budget() {
    let sim = &mut Simulation::new(1, Settings { cluster_database: 8, maxmemory: 1 << 20, ..Settings::default() });
    let [worker, scripter] = [(); 2].map(|()| connect(sim, 0));
    sim.call(worker, "SETRANGE {a}large 100000 x;SETRANGE a 199 x");
    commit_without_response(sim, worker, "GETDEL {a}large");
    commit_without_response(sim, scripter, "EVAL \"return redis.call('GETDEL', KEYS[1])\" 1 a");
    crash_leader(sim);
    assert!(sim.reply(scripter).starts_with("$200"));
}

#[test]
fn a_command_behind_an_overdue_one_runs_if_its_group_has_come_back() {
    let sim = &mut start(1);
    let [conn, producer] = [0, 1].map(|member| connect(sim, member));
    let epoch = sim.groups[GROUP].epoch;
    sim.input(0, Input::Gossip(GroupId(GROUP as u32), None, epoch));
    sim.send(conn, "INCR a\r\nBLPOP b 0\r\nINCR a");
    assert!(sim.reply(conn).starts_with("-LOADING"));
    sim.elect(GROUP, 1);
    let elected_at = sim.now;
    sim.until(|sim| sim.now.since(elected_at) > Nanos::from_secs(2));
    sim.call(producer, "LPUSH b x");
    assert_eq!(replies(sim, conn), "*2 $1 b $1 x :1");
}

#[test]
fn a_write_and_a_read_that_a_crashed_leader_has_not_committed_run_at_the_next_one() {
    let sim = &mut start(1);
    let [writer, reader] = [(); 2].map(|()| connect(sim, 0));
    sim.call(writer, "SET {a}:other 1");
    sim.send(writer, "INCR a");
    sim.send(reader, "GET {a}:other");
    sim.until(|sim| sim.groups[GROUP].has_proposals());
    sim.restart(2);
    assert_eq!([writer, reader].map(|conn| sim.reply(conn)), [":1", "$1 1"]);
}

/// valkey-glide reports a timeout after 250 ms, and keeps the connection open.
#[test]
fn a_write_whose_client_has_timed_out_runs_neither_at_the_next_leader_nor_after_a_delay() {
    for (leader_crashes, clients) in [(true, 1), (true, 3), (false, 1), (false, 3)] {
        let sim = &mut start(1);
        let conns = Vec::from_iter((0..clients).map(|_| connect(sim, 0)));
        for conn in &conns {
            sim.call(*conn, "CLIENT SETINFO LIB-NAME GlidePy");
        }
        sim.broken_link = Some((0, 2));
        conns.iter().for_each(|conn| sim.send(*conn, "SET a early"));
        let sent_at = sim.now;
        sim.until(|sim| sim.now.since(sent_at) > Nanos::from_millis(250));

        let other = connect(sim, 1);
        assert_eq!(sim.call(other, "SET a later"), "+OK");
        if leader_crashes {
            sim.restart(2);
        }
        sim.broken_link = None;
        for conn in conns {
            let reply = sim.reply(conn);
            assert!(reply.starts_with("-LOADING"), "{leader_crashes}, {clients}: {reply}");
            assert_eq!(sim.call(conn, "GET a"), "$5 later");
        }
    }
}

#[test]
fn a_pop_that_found_nothing_before_a_crash_gets_a_later_element() {
    let sim = &mut start(1);
    let [worker, producer] = [0, 1].map(|member| connect(sim, member));
    commit_without_response(sim, worker, "BRPOP a 0");
    assert_eq!(sim.call(producer, "LPUSH a x"), ":1");
    crash_leader(sim);
    assert_eq!(sim.reply(worker), "*2 $1 a $1 x");
}

#[test]
fn a_write_in_doubt_has_its_reply_although_its_slot_has_moved() {
    let sim = &mut start(1);
    let conn = connect(sim, 0);
    commit_without_response(sim, conn, "INCR a");
    crash_leader(sim);
    sim.isolated = Some(0);
    let slot = triune_cache::slot(b"a");
    sim.assign(slot..=slot, 1);
    sim.until(|sim| sim.layout().map.group_of(slot) == GroupId(1));
    sim.isolated = None;
    assert_eq!(sim.reply(conn), ":1");
    assert_eq!(sim.call(conn, "INCR a"), ":2");
}

#[test]
fn a_write_in_doubt_gets_no_error_from_a_group_that_stays_without_a_leader() {
    let sim = &mut start(1);
    let [writer, other] = [(); 2].map(|()| connect(sim, 0));
    commit_without_response(sim, writer, "INCR a");
    // The next leader is not reachable either.
    sim.elect(GROUP, 2);
    assert_eq!(sim.call(other, "INCR b;INCR c"), ":1");
    assert_eq!(sim.reply(writer), "CLOSED");
}

#[test]
fn receipts_take_no_entries_of_their_own_and_do_not_pile_up() {
    let sim = &mut start(1);
    let conn = connect(sim, 0);
    sim.call(conn, "SET a 1;SET a 1");
    let entries = sim.write_count();
    let bytes = sim.used_bytes(2, GROUP);
    for _ in 0..50 {
        let conn = connect(sim, 0);
        sim.call(conn, "SET a 1");
    }
    assert_eq!((sim.write_count(), sim.used_bytes(2, GROUP)), (entries + 50, bytes));

    sim.call(conn, "SETRANGE {a}large 100000 x;GETDEL {a}large");
    let popped_at = sim.now;
    sim.until(|sim| sim.used_bytes(2, GROUP) < bytes + 1_000);
    assert!(sim.now.since(popped_at) < Nanos::from_secs(1), "a large reply has stayed until it expired");
}

#[test]
fn a_pipeline_that_has_waited_for_one_group_fails_only_for_its_keys() {
    let sim = &mut start(1);
    let conn = connect(sim, 0);
    let epoch = sim.groups[GROUP].epoch;
    sim.input(0, Input::Gossip(GroupId(GROUP as u32), None, epoch));
    let sent_at = sim.now;
    sim.send(conn, "INCR a\r\nINCR b\r\nECHO -\r\nINCR a\r\nINCR c");
    let replies = replies(sim, conn);
    let results = Vec::from_iter(replies.split(' ').filter(|word| word.starts_with(':') || *word == "-LOADING"));
    assert_eq!(results, ["-LOADING", ":1", "-LOADING", ":1"]);
    assert!(sim.now.since(sent_at) < Nanos::from_secs(4), "the second command for the group has waited again");
}

#[test]
fn a_change_between_two_leaders_closes_the_subscribers() {
    let sim = &mut start(1);
    let subscriber = connect(sim, 0);
    sim.call(subscriber, "SUBSCRIBE __keyspace@8__:a");
    sim.hand_over(GROUP);
    sim.until(|sim| {
        // The old leader reports another count at its end than the new one has at its start.
        sim.input(2, Input::ChangeCount(GroupId(GROUP as u32), 1_000));
        sim.output(subscriber) == "CLOSED"
    });
}

#[test]
fn a_group_without_a_leader_fails_only_its_own_keys() {
    let sim = &mut start(1);
    let [conn, subscriber] = [(); 2].map(|()| connect(sim, 0));
    let epoch = sim.groups[GROUP].epoch;
    sim.input(0, Input::Gossip(GroupId(GROUP as u32), None, epoch));
    let lost_at = sim.now;
    sim.until(|sim| sim.now.since(lost_at) > Nanos::from_secs(6));

    sim.send(conn, "GET a");
    assert!(sim.output(conn).starts_with("-LOADING the key is in group 2,"));
    assert_eq!(sim.call(conn, "SET b 1;SET c 1"), "+OK");
    sim.call(subscriber, "SUBSCRIBE news");
    assert_eq!(sim.call(conn, "PUBLISH news 1"), ":1");
    assert!(sim.reply(subscriber).contains("news"));

    // The group may have published meanwhile.
    sim.input(0, Input::Gossip(GroupId(GROUP as u32), Some(crate::cluster::id(2)), epoch));
    assert_eq!(sim.reply(subscriber), "CLOSED");
    assert_eq!(sim.call(conn, "SET a 1"), "+OK");
}

/// The receipt of a script stays in its group, so a script in doubt could not follow its slot.
#[cfg(feature = "lua")]
#[test]
fn a_script_that_reaches_a_frozen_leader_can_follow_its_slot_to_another_group() {
    let sim = &mut start(1);
    let conn = connect(sim, 1);
    sim.renew_term(GROUP);
    sim.send(conn, "EVAL \"return redis.call('INCR', KEYS[1])\" 1 a");
    // The leader stays frozen while member 0 does not acknowledge its last messages.
    sim.broken_link = Some((0, 2));
    for _ in 0..10 {
        sim.step();
    }
    assert_eq!(sim.groups[GROUP].leader, Some(2));
    sim.broken_link = None;
    sim.until(|sim| sim.groups[GROUP].leader.is_none());

    // The client's member misses the leader's last messages, and the next term until the slot has moved.
    sim.isolated = Some(1);
    let slot = triune_cache::slot(b"a");
    sim.assign(slot..=slot, 0);
    sim.until(|sim| sim.layout().map.group_of(slot) == GroupId(0));
    sim.isolated = None;
    assert_eq!(sim.reply(conn), ":1");
}

#[cfg(feature = "lua")]
#[test]
fn a_script_is_flushed_in_every_group_before_the_next_command_of_the_client() {
    let mut sim = Simulation::start(1, Settings::default());
    super::move_all(&mut sim, 1);
    let conn = sim.connect(2, Mode::Standalone);
    let evalsha = "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k";
    assert_eq!(sim.call(conn, &format!("EVAL \"return 1\" 1 k;{evalsha}")), ":1");

    // The leader of group 0 runs the flush, and cannot tell that of group 1.
    sim.broken_link = Some((0, 1));
    assert_eq!(sim.call(conn, "SCRIPT FLUSH"), "+OK");
    assert!(sim.call(conn, evalsha).starts_with("-NOSCRIPT"));
}
