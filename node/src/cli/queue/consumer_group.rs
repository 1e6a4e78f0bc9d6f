//! `triune consumer-group`: lists consumer groups, shows their lag, and moves their offsets.

use std::io::{self, Write as _};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use triune_mq::wire::{
    DescribeGroupsRequest, DescribedGroup, ErrorCode, ListGroupsRequest, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest, ShareGroupDescribeRequest,
};

use super::client::{Brokers, Client, select_partitions};
use crate::cli::listing::{Format, Listing};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    brokers: Brokers,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all consumer groups. For share groups, use kafka-share-groups.sh
    List(Format),
    /// Show a consumer group's members, and its offset and lag in each partition
    Describe {
        group: String,
        #[command(flatten)]
        format: Format,
    },
    /// Reset a consumer group's offsets for a topic. Its consumers must be stopped
    Reset(Reset),
}

#[derive(Debug, Args)]
struct Reset {
    group: String,
    topic: String,
    /// "earliest", "latest", an offset, or "@" and a Unix time in ms. A negative offset counts back from the end
    #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_negative_numbers = true)]
    to: Position,
    /// Change only this partition
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u16>,
    /// Show the new offsets without committing them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Copy, Debug)]
enum Position {
    Offset(i64),
    TimeMs(i64),
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let client = &mut Client::new(options.brokers)?;
    let output = match options.action {
        Action::List(format) => list(client)?.render(format),
        Action::Describe { group, format } => describe(client, &group, format)?,
        Action::Reset(options) => reset(client, options)?,
    };
    Ok(writeln!(io::stdout(), "{output}")?)
}

fn list(client: &mut Client) -> anyhow::Result<Listing<2>> {
    // One member coordinates all consumer groups, and only it lists them.
    client.move_to_coordinator()?;
    let mut response = client.call(&ListGroupsRequest::default())?;
    response.error_code.into_result()?;
    response.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    let mut listing = Listing::new(["GROUP", "STATE"]);
    for group in response.groups.into_iter().filter(|group| group.protocol_type != "share") {
        listing.push([group.group_id.into(), group.group_state.into()]);
    }
    Ok(listing)
}

fn describe(client: &mut Client, id: &str, format: Format) -> anyhow::Result<String> {
    let group = find(client, id)?;
    ensure!(
        group.group_state != "Dead",
        "the group {id} does not exist, or is a share group; for those, use kafka-share-groups.sh"
    );
    let mut committed = client.call(&OffsetFetchRequest { group_id: id.into(), ..Default::default() })?;
    committed.error_code.into_result()?;
    let mut offsets = Listing::new(["TOPIC", "PARTITION", "COMMITTED", "NEXT OFFSET", "LAG"]);
    committed.topics.sort_by(|a, b| a.name.cmp(&b.name));
    for mut topic in committed.topics {
        topic.partitions.sort_by_key(|partition| partition.partition_index);
        let count = topic.partitions.iter().map(|partition| partition.partition_index + 1).max().unwrap_or(0);
        let stored = client.offsets(&topic.name, 0..count)?;
        for partition in topic.partitions.iter().filter(|partition| partition.committed_offset >= 0) {
            let index = partition.partition_index;
            let offset = partition.committed_offset;
            let held = stored.get(index as usize).context("the response is missing a partition")?;
            let end = held.end;
            // The count fails if retention has deleted the gap, or if the user may only describe the topic.
            let counted = client.count_offsets(&(topic.name.clone(), index), offset..end);
            let lag = counted.unwrap_or_else(|_| (end - offset.max(held.start)).max(0));
            offsets.push([topic.name.clone().into(), index.into(), offset.into(), end.into(), lag.into()]);
        }
    }

    let mut members = Listing::new(["MEMBER", "CLIENT", "HOST"]);
    for member in &group.members {
        members.push([&member.member_id, &member.client_id, &member.client_host].map(|text| text.clone().into()));
    }
    let state = &group.group_state;
    if format.json {
        return Ok(json!({ "state": state, "offsets": offsets.to_json(), "members": members.to_json() }).to_string());
    }
    let members = if group.members.is_empty() { String::new() } else { format!("\n\n{}", members.to_table()) };
    Ok(format!("state: {state}\n{}{members}", offsets.to_table()))
}

fn reset(client: &mut Client, Reset { group, topic, to, partition, dry_run, format }: Reset) -> anyhow::Result<String> {
    let found = find(client, &group)?;
    ensure!(dry_run || found.members.is_empty(), "the group {group} has active members; stop its consumers first");
    let is_new = found.group_state == "Dead";
    ensure!(
        !(is_new && is_share_group(client, &group)?),
        "{group} is a share group; reset it with kafka-share-groups.sh"
    );

    let indexes = select_partitions(&client.topic(&topic)?, partition)?;
    let stored = client.offsets(&topic, indexes.clone())?;
    let wanted: Vec<i64> = match to {
        Position::Offset(offset) => {
            let resolve = |(index, stored)| client.resolve(&(topic.clone(), index), stored, offset);
            indexes.clone().zip(stored.iter().cloned()).map(resolve).collect::<anyhow::Result<_>>()?
        }
        Position::TimeMs(time_ms) => {
            let found = client.offsets_at(&topic, indexes.clone(), time_ms)?;
            // A partition without a record from that time on gets its end.
            found.into_iter().map(|offset| if offset < 0 { i64::MAX } else { offset }).collect()
        }
    };

    let mut listing = Listing::new(["PARTITION", "NEW OFFSET"]);
    let mut partitions = Vec::new();
    for ((partition_index, stored), wanted) in indexes.zip(stored).zip(wanted) {
        let committed_offset = wanted.max(stored.start).min(stored.end);
        listing.push([partition_index.into(), committed_offset.into()]);
        partitions.push(OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() });
    }
    if !dry_run {
        // The ID 0 is Kafka's null UUID. The client uses a version of the request that identifies topics by name.
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: topic, partitions }];
        let response = client.call(&OffsetCommitRequest { group_id: group.clone(), topics, ..Default::default() })?;
        for result in response.topics.iter().flat_map(|topic| &topic.partitions) {
            result
                .error_code
                .into_result()
                .with_context(|| format!("cannot reset partition {}", result.partition_index))?;
        }
    }
    if is_new {
        eprintln!("note: {group} is a new group");
    }
    Ok(listing.render(format))
}

fn is_share_group(client: &mut Client, id: &str) -> anyhow::Result<bool> {
    let response = client.call(&ShareGroupDescribeRequest { group_ids: vec![id.into()], ..Default::default() })?;
    Ok(response.groups.iter().any(|group| group.error_code == ErrorCode::NONE))
}

/// Describes a consumer group. As in Kafka, one that does not exist has the state `Dead`.
fn find(client: &mut Client, id: &str) -> anyhow::Result<DescribedGroup> {
    let mut response = client.call(&DescribeGroupsRequest { groups: vec![id.into()], ..Default::default() })?;
    let group = response.groups.pop().context("the response lists no group")?;
    if group.group_state != "Dead" {
        group.error_code.into_result().with_context(|| format!("group {id}"))?;
    }
    Ok(group)
}

fn parse_position(text: &str) -> Result<Position, &'static str> {
    let position = match (text, text.strip_prefix('@')) {
        ("earliest", _) => Some(Position::Offset(0)),
        ("latest", _) => Some(Position::Offset(i64::MAX)),
        (_, Some(time)) => time.parse().ok().filter(|time_ms| *time_ms >= 0).map(Position::TimeMs),
        (_, None) => text.parse().ok().map(Position::Offset),
    };
    position.ok_or("expected earliest, latest, an offset, or a time such as @1700000000000")
}
