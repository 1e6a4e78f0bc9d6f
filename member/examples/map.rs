//! A store of your own: a map that survives its leader.
//!
//! ```text
//! cargo run -p triune-member --features examples --example own-store
//! ```

#![allow(clippy::print_stdout, clippy::indexing_slicing, reason = "an example")]

use prost::bytes::Bytes;
use triune_member::host::LocalCluster;
use triune_member::store::{PlainStore, RowTooLarge, Rows};

/// A write, as it goes into the log. Without a value, it removes the key.
#[derive(Clone, PartialEq, prost::Message)]
struct Set {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, optional, tag = "2")]
    value: Option<String>,
}

struct Map;

impl PlainStore for Map {
    type Op = Set;
    type Query = String;
    type Reply = Result<Option<Bytes>, RowTooLarge>;

    // Every member runs this, in the order of the log. It must not read a clock or draw a random number.
    fn apply(rows: &mut Rows, Set { key, value }: Set) -> Self::Reply {
        match value {
            Some(value) => rows.insert(key, value),
            None => Ok(rows.remove(key)),
        }
    }

    fn read(rows: &Rows, key: String) -> Self::Reply {
        Ok(rows.get(key))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = LocalCluster::start(async |host| Ok(host.add_plain_store::<Map>())).await?;
    let (leader, map) = cluster.members.remove(cluster.leader().unwrap_or(0));
    map.write(Set { key: "city".into(), value: Some("Oslo".into()) }).await??;
    leader.stop().await;

    // The other two members elect a new leader. Either of them accepts writes and reads.
    let (_, map) = &cluster.members[0];
    map.write(Set { key: "country".into(), value: Some("Norway".into()) }).await??;
    for (_, map) in &cluster.members {
        assert_eq!(map.read("city".into()).await??, Some("Oslo".into()));
        assert_eq!(map.read("country".into()).await??, Some("Norway".into()));
    }
    println!("the map has survived its leader");
    cluster.stop().await;
    Ok(())
}
