//! The smallest store that implements `Engine` itself: a counter that survives its leader. `map.rs` is simpler.
//!
//! ```text
//! cargo run -p triune-member --example own-engine
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;

use prost::Message;
use prost::bytes::Bytes;
use triune_member::host::LocalCluster;
use triune_member::storage::{Index, OrderedStore, StoreBatch, Table};
use triune_member::store::{
    Body, Branch, CommandError, Context, Deferrable, Engine, Operation, Origin, Outcome, Payload, Properties, Setup,
    StateError, Step, Ticket, Weight,
};

/// The only write. This is what goes into the log.
#[derive(Clone, PartialEq, Message)]
struct Add(#[prost(uint64, tag = "1")] u64);

impl Operation for Add {
    // Numbers from 1,000 on, and tables from 200 on, are free for your stores.
    const NUMBERS: RangeInclusive<u32> = 1_000..=1_000;

    fn encode(self, body: &mut Body) {
        body.put_field(1_000, &self);
    }

    fn decode(_: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(Message::decode(field)?)
    }

    fn weight(&self) -> Weight {
        Weight::Neutral
    }
}

const TABLE: Table = Table(200);

#[derive(Debug)]
struct Counter(u64);

impl Engine for Counter {
    type Op = Add;
    type Query = ();
    type Reply = u64;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = u64;

    const PROPERTIES: Properties = Properties::new(&[TABLE]);

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<u64, StateError> {
        u64::decode(rows.get(TABLE, b"sum")?.unwrap_or_default()).map_err(StateError::invalid)
    }

    fn new(sum: u64, (): &(), _: &Setup) -> Self {
        Self(sum)
    }

    fn install(&mut self, _: &mut Context<Self>, sum: u64) {
        self.0 = sum;
    }

    // Every member runs this, in the order of the log. It must not read a clock or draw a random number.
    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, Add(amount): Add, branch: Branch) -> Outcome<u64> {
        // The branch is `Failure` if a compare of another store in the same entry has failed.
        self.0 = self.0.saturating_add(if branch.is_success() { amount } else { 0 });
        Ok(Step::Done(self.0))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, (): ()) -> Deferrable<u64> {
        Ok(Some(self.0))
    }

    // The member writes these rows in the background. They are also the snapshot for a member that lags.
    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        batch.ops.push((TABLE, "sum".into(), Some(self.0.encode_to_vec().into())));
    }

    fn digest(&self) -> u64 {
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = LocalCluster::start(async |host| Ok(host.add_store::<Counter>(()))).await?;
    let leader = cluster.leader().await;
    cluster.client(leader).write(Add(40)).await?;
    cluster.stop_member(leader).await;

    let others = [1, 2].map(|distance| cluster.client((leader + distance) % 3));
    for counter in &others {
        counter.write(Add(1)).await?;
    }
    for counter in &others {
        assert_eq!(counter.read(()).await?, 42);
    }
    println!("the counter has survived its leader");
    cluster.stop().await;
    Ok(())
}

#[test]
fn the_counter_conforms() {
    triune_member::store::conformance::run::<Counter>(|rng| Add(rng.draw() % 10), &[()]);
}
