//! The queue without a cluster: opens a directory, appends its arguments, prints unread records and commits its offset.
//!
//! ```text
//! cargo run -p triune-mq --features examples --example embedded -- orders.data placed paid     # prints offsets 0 and 1
//! cargo run -p triune-mq --features examples --example embedded -- orders.data shipped         # prints offset 2
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_mq::{LocalQueue, NewTopic, RawRecord};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut queue = LocalQueue::open(arguments.next().ok_or("usage: embedded DIR [VALUE]...")?)?;
    queue.create_topic(&NewTopic::new("orders", 1))?;
    for value in arguments {
        queue.append("orders", 0, &[RawRecord::new(value)])?;
    }
    for record in queue.read("orders", 0, queue.committed("printer", "orders", 0).unwrap_or(0))? {
        println!("{} {}", record.offset, record.value.unwrap_or_default().escape_ascii());
        queue.commit("printer", "orders", 0, record.offset + 1)?;
    }
    Ok(())
}
