//! `triune topic`: creates, lists, describes and deletes topics.

use std::io::{self, Write as _};

use anyhow::bail;
use clap::{Args, Subcommand};
use triune_mq::wire::{CreatableTopic, CreateTopicsRequest, DeleteTopicsRequest, ErrorCode, MetadataRequest};

use super::client::{Brokers, Client, select_partitions};
use crate::cli::client::Table;

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    brokers: Brokers,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a topic
    Create {
        topic: String,
        /// Number of partitions [default: the member's mq.partitions_default]
        #[arg(long, value_name = "COUNT")]
        partitions: Option<u16>,
    },
    /// List all topics
    List,
    /// Show the leader and the offsets of each partition
    Describe { topic: String },
    /// Delete a topic, its records and its committed offsets
    Delete { topic: String },
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let client = &mut Client::new(options.brokers);
    let output = match options.action {
        Action::Create { topic, partitions } => create(client, &topic, partitions.map_or(-1, i32::from))?,
        Action::List => list(client)?,
        Action::Describe { topic } => describe(client, &topic)?,
        Action::Delete { topic } => delete(client, &topic)?,
    };
    Ok(writeln!(io::stdout(), "{output}")?)
}

fn create(client: &mut Client, name: &str, num_partitions: i32) -> anyhow::Result<String> {
    let topic = CreatableTopic { name: name.into(), num_partitions, replication_factor: -1, ..Default::default() };
    for result in client.call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() })?.topics {
        if result.error_code != ErrorCode::NONE {
            bail!("cannot create topic {name}: {}", result.error_message.unwrap_or(result.error_code.to_string()));
        }
    }
    Ok(format!("created topic {name}"))
}

fn delete(client: &mut Client, name: &str) -> anyhow::Result<String> {
    for result in client.call(&DeleteTopicsRequest { topic_names: vec![name.into()], timeout_ms: 10_000 })?.responses {
        if result.error_code != ErrorCode::NONE {
            bail!("cannot delete topic {name}: {}", result.error_code);
        }
    }
    Ok(format!("deleted topic {name}"))
}

fn list(client: &mut Client) -> anyhow::Result<String> {
    let mut table = Table::new(&["TOPIC", "PARTITIONS"]);
    for topic in client.call(&MetadataRequest::default())?.topics {
        table.push(vec![topic.name.unwrap_or_default(), topic.partitions.len().to_string()]);
    }
    Ok(table.to_string())
}

fn describe(client: &mut Client, name: &str) -> anyhow::Result<String> {
    let topic = client.topic(name, false)?;
    let mut table = Table::new(&["PARTITION", "LEADER", "FIRST OFFSET", "NEXT OFFSET"]);
    for (partition, offsets) in topic.partitions.iter().zip(client.offsets(name, select_partitions(&topic, None)?)?) {
        let cells = [partition.partition_index.into(), partition.leader_id.into(), offsets.start, offsets.end];
        table.push(cells.iter().map(i64::to_string).collect());
    }
    Ok(table.to_string())
}
