//! A short request must not multiply the work or the memory that one value takes.

use triune_cache::{Batch, Durable, Stamp};

use super::Client;

#[test]
fn many_repeated_keys_and_long_sort_patterns_are_refused() {
    let mut client = Client::new(1);
    let keys = ["k"; 18].join(" ");
    for command in [format!("SINTER {keys}"), format!("ZUNION 18 {keys}"), format!("SORT k BY {}", "p".repeat(5_000))] {
        assert!(client.run(&command).starts_with("-ERR"), "{command}");
    }
}

#[test]
fn overwritten_collections_leave_no_rows_and_are_ready_once() {
    let leftovers = |copies| {
        let commands = format!("RPUSH a x\n{}", "COPY a b REPLACE\n".repeat(copies)).into();
        let (mut durable, mut rows) = (Durable::default(), 0);
        durable.apply(&Batch { db: 8, commands, ..Batch::default() }, Stamp { now_ms: 1, seed: 1 }, true);
        durable.take_rows(|_, _| rows += 1);
        (rows, durable.take_ready())
    };
    assert_eq!(leftovers(2), leftovers(20));
}
