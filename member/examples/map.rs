//! A store of your own: a map from seats to guests that survives its leader.
//!
//! ```text
//! cargo run -p triune-member --features examples --example own-store
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_member::host::LocalCluster;
use triune_member::store::{PlainStore, Rows};
use triune_member::{BoxError, ErrorKind};

/// A write.
#[derive(Clone)]
struct Book {
    seat: String,
    guest: String,
}

struct Seats;

impl PlainStore for Seats {
    type Op = Book;
    type Query = String;
    type Reply = Option<String>;
    type Error = BoxError;

    // Only the member that you call runs `check` and `apply`. The log carries the rows that they write.
    fn check(rows: &Rows, book: &Book) -> Result<(), BoxError> {
        if rows.get(&book.seat).is_some() { Err("the seat is taken".into()) } else { Ok(()) }
    }

    fn apply(rows: &mut Rows, book: Book) -> Result<Option<String>, BoxError> {
        rows.insert_json(book.seat, &book.guest)?;
        Ok(None)
    }

    fn read(rows: &Rows, seat: String) -> Result<Option<String>, BoxError> {
        Ok(rows.get_json(seat)?)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = LocalCluster::start(async |host| Ok(host.add_plain_store::<Seats>())).await?;
    let leader = cluster.leader().await;
    cluster.client(leader).write(Book { seat: "7A".into(), guest: "Ada".into() }).await?;
    cluster.crash(leader).await;

    // The other two members elect a new leader. Either of them accepts writes and reads.
    let seats = cluster.client((leader + 1) % 3);
    assert_eq!(seats.read("7A".into()).await?, Some("Ada".into()));
    let second = seats.write(Book { seat: "7A".into(), guest: "Bob".into() }).await;
    assert_eq!(second.map_err(|error| error.kind()), Err(ErrorKind::Conflict));
    println!("the booking has survived its leader");
    cluster.stop().await;
    Ok(())
}
