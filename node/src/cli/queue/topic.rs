//! `triune topic`: creates, lists, describes, changes and deletes topics, with Kafka's admin requests.

use std::ops::Range;

use anyhow::Context as _;
use clap::{ArgGroup, Args, Subcommand};
use triune_mq::wire::{
    CreatableTopic, CreatableTopicConfig, CreatePartitionsRequest, CreatePartitionsTopic, CreateTopicsRequest,
    DeleteTopicsRequest, MetadataRequest, RESOURCE_TOPIC,
};

use super::client::{Brokers, Client, EARLIEST_LOCAL, check, select_partitions};
use super::redrive;
use super::settings::{self, Changes, parse_setting};
use crate::cli::listing::{Format, Listing};
use crate::cli::output::print_line;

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
        /// Override a setting, such as retention.ms=86400000. Can be repeated
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
        set: Vec<CreatableTopicConfig>,
    },
    /// Change a topic's settings, or add partitions
    #[command(group = ArgGroup::new("change").args(["partitions", "set", "reset"]).required(true).multiple(true))]
    Alter {
        topic: String,
        /// New number of partitions. It changes which partition a key belongs to
        // Partitions and settings need two requests, of which only one might succeed.
        #[arg(long, value_name = "COUNT", conflicts_with_all = ["set", "reset"])]
        partitions: Option<u16>,
        #[command(flatten)]
        changes: Changes,
    },
    /// Show a topic's settings
    Settings {
        topic: String,
        #[command(flatten)]
        format: Format,
    },
    /// List all topics
    List(Format),
    /// Show the leader, the replicas and the offsets of each partition
    Describe {
        topic: String,
        #[command(flatten)]
        format: Format,
    },
    /// Send the dead letters in a topic back to their share groups, and delete them there
    ///
    /// Each goes to the topic TOPIC.retry.GROUP, so that other groups do not get it again. Typed workers read that
    /// topic automatically, and Kafka clients must subscribe to it.
    Redrive { topic: String },
    /// Delete a topic, its records and its committed offsets
    Delete { topic: String },
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let client = &mut Client::new(options.brokers)?;
    let output = match options.action {
        Action::Create { topic, partitions, set } => create(client, &topic, partitions.map_or(-1, i32::from), set)?,
        Action::Alter { topic, partitions: Some(count), .. } => add_partitions(client, &topic, count.into())?,
        Action::Alter { topic, partitions: None, changes } => {
            settings::alter(client, RESOURCE_TOPIC, &topic, changes)
                .with_context(|| format!("cannot change topic {topic}"))?;
            format!("changed topic {topic}")
        }
        Action::Settings { topic, format } => {
            settings::list(client, RESOURCE_TOPIC, &topic).with_context(|| format!("topic {topic}"))?.render(format)
        }
        Action::Redrive { topic } => redrive::run(client, &topic)?,
        Action::List(format) => list(client)?.render(format),
        Action::Describe { topic, format } => describe(client, &topic)?.render(format),
        Action::Delete { topic } => delete(client, &topic)?,
    };
    print_line(&output);
    Ok(())
}

fn create(
    client: &mut Client,
    name: &str,
    num_partitions: i32,
    configs: Vec<CreatableTopicConfig>,
) -> anyhow::Result<String> {
    let topic =
        CreatableTopic { name: name.into(), num_partitions, replication_factor: -1, configs, ..Default::default() };
    for result in client.call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() })?.topics {
        check(result.error_code, result.error_message).with_context(|| format!("cannot create topic {name}"))?;
    }
    Ok(format!("created topic {name}"))
}

fn add_partitions(client: &mut Client, name: &str, count: i32) -> anyhow::Result<String> {
    let topics = vec![CreatePartitionsTopic { name: name.into(), count, assignments: None }];
    for result in client.call(&CreatePartitionsRequest { topics, timeout_ms: 10_000, validate_only: false })?.results {
        check(result.error_code, result.error_message).with_context(|| format!("cannot change topic {name}"))?;
    }
    Ok(format!("topic {name} now has {count} partitions"))
}

fn delete(client: &mut Client, name: &str) -> anyhow::Result<String> {
    let request = DeleteTopicsRequest { topics: Vec::new(), topic_names: vec![name.into()], timeout_ms: 10_000 };
    for result in client.call(&request)?.responses {
        check(result.error_code, result.error_message).with_context(|| format!("cannot delete topic {name}"))?;
    }
    Ok(format!("deleted topic {name}"))
}

fn list(client: &mut Client) -> anyhow::Result<Listing<2>> {
    let mut listing = Listing::new(["TOPIC", "PARTITIONS"]);
    // The default request has no list of topics, which asks for all.
    for topic in client.call(&MetadataRequest::default())?.topics.into_iter().filter(|topic| !topic.is_internal) {
        listing.push([topic.name.into(), topic.partitions.len().into()]);
    }
    Ok(listing)
}

fn describe(client: &mut Client, name: &str) -> anyhow::Result<Listing<6>> {
    let topic = client.topic(name)?;
    let all = select_partitions(&topic, None)?;
    let offsets = client.offsets(name, all.clone())?.into_iter().zip(client.offsets_at(name, all, EARLIEST_LOCAL)?);
    let mut listing =
        Listing::new(["PARTITION", "LEADER", "REPLICAS", "FIRST OFFSET", "FIRST LOCAL OFFSET", "NEXT OFFSET"]);
    for (partition, (Range { start, end }, local)) in topic.partitions.into_iter().zip(offsets) {
        // Records below the first local offset are only in object storage. That offset was read last, so it may have
        // passed `end` meanwhile.
        let local = local.min(end);
        listing.push([
            partition.partition_index.into(),
            partition.leader_id.into(),
            partition.replica_nodes.into(),
            start.into(),
            local.into(),
            end.into(),
        ]);
    }
    Ok(listing)
}
