//! `triune consumer-group`: lists consumer groups and share groups, shows their lag, changes their settings, moves
//! their offsets and deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context as _, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;
use triune_mq::internal::consumer_group::{ConsumerGroupDescription, PartitionLag};
use triune_mq::wire::{
    AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DescribeGroupsRequest, DescribeShareGroupOffsetsRequest,
    DescribedShareGroup, ErrorCode, ListGroupsRequest, OffsetCommitRequest, OffsetCommitRequestPartition,
    OffsetCommitRequestTopic, OffsetFetchRequest, RESOURCE_GROUP, ShareGroupDescribeRequest, ShareOffsetsOfGroup,
    ShareStart, ShareStartsTopic,
};

use super::client::{Brokers, Client, check, select_partitions};
use super::settings::{self, Changes};
use super::{redrive, skip};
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
    /// List all consumer groups and share groups
    List(Format),
    /// Show a group's members, and its offset and lag in each partition
    ///
    /// Where a consumer group has never committed, every record counts as lag.
    /// For a share group, the offset is that of the oldest unfinished record, and the lag counts all unfinished ones.
    Describe {
        group: String,
        #[command(flatten)]
        format: Format,
    },
    /// Change a group's settings, such as share.delivery.count.limit. The group need not exist yet
    #[command(group = ArgGroup::new("change").args(["set", "reset"]).required(true).multiple(true))]
    Alter {
        group: String,
        #[command(flatten)]
        changes: Changes,
    },
    /// Show a group's settings, with the defaults of Kafka clients. Some differ for typed workers
    Settings {
        group: String,
        #[command(flatten)]
        format: Format,
    },
    /// Reset a group's offsets for a topic. Its consumers must be stopped
    Reset(Reset),
    /// Move a consumer group's next record to its dead-letter topic, dlq.GROUP, and its offset past that record
    ///
    /// Both happen in one commit, also while the group has members. This command needs the etcd port too.
    Skip(skip::Options),
    /// Delete groups with their offsets. Their consumers must be stopped
    Delete {
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
    },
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

/// A consumer group or a share group.
struct Group {
    is_share_group: bool,
    /// As in Kafka, a group that does not exist is `Dead`.
    state: String,
    /// The member id, the client id and the host of each member.
    members: Vec<[String; 3]>,
    /// The topics that are assigned to the members of a consumer group.
    topics: BTreeSet<String>,
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let etcd = options.brokers.etcd();
    let client = &mut Client::new(options.brokers)?;
    let output = match options.action {
        Action::List(format) => list(client)?.render(format),
        Action::Describe { group, format } => describe(client, &group, format)?,
        Action::Alter { group, changes } => {
            settings::alter(client, RESOURCE_GROUP, &group, changes)
                .with_context(|| format!("cannot change group {group}"))?;
            format!("changed group {group}{}", dead_letter_warning(client, &group).unwrap_or_default())
        }
        Action::Settings { group, format } => {
            settings::list(client, RESOURCE_GROUP, &group).with_context(|| format!("group {group}"))?.render(format)
        }
        Action::Reset(options) => reset(client, options)?,
        Action::Delete { groups } => return delete(client, groups),
        Action::Skip(options) => {
            let etcd = etcd.context("this command needs the etcd port too; pass --endpoints")?;
            let group = &options.group;
            ensure!(
                !find(client, group)?.is_share_group,
                "{group} is a share group, which moves failed records by itself"
            );
            skip::run(client, &etcd, options)?
        }
    };
    print_line(&output);
    Ok(())
}

/// Deletes each group that it can, and fails if one is left.
fn delete(client: &mut Client, groups_names: Vec<String>) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for result in client.call(&DeleteGroupsRequest { groups_names })?.results {
        let group = result.group_id;
        match result.error_code {
            ErrorCode::NONE => print_line(&format!("deleted group {group}")),
            ErrorCode::GROUP_ID_NOT_FOUND => failures.push(format!("the group {group} does not exist")),
            ErrorCode::NON_EMPTY_GROUP => {
                failures.push(format!("the group {group} has active members; stop them first"))
            }
            code => failures.push(format!("cannot delete the group {group}: {code}")),
        }
    }
    if failures.is_empty() { Ok(()) } else { bail!("{}", failures.join("\n")) }
}

/// Returns a line if the group names a dead-letter topic that cannot be used yet.
fn dead_letter_warning(client: &mut Client, group: &str) -> Option<String> {
    let configs = settings::read(client, RESOURCE_GROUP, group).ok()?;
    let config = configs.into_iter().find(|it| it.name == "errors.deadletterqueue.topic.name")?;
    let topic = config.value.filter(|name| !name.is_empty())?;
    let error = redrive::check_dead_letter_topic(client, &topic).err()?;
    Some(format!(
        "\nwarning: {error:#}; failed records will wait until it exists with errors.deadletterqueue.group.enable=true"
    ))
}

fn list(client: &mut Client) -> anyhow::Result<Listing<3>> {
    // One member coordinates all consumer groups, and only it lists them.
    client.move_to_coordinator()?;
    let mut response = client.call(&ListGroupsRequest::default())?;
    response.error_code.into_result()?;
    response.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    let mut listing = Listing::new(["GROUP", "STATE", "TYPE"]);
    for group in response.groups {
        let kind = if group.protocol_type == "share" { "share" } else { "consumer" };
        listing.push([group.group_id.into(), group.group_state.into(), kind.into()]);
    }
    Ok(listing)
}

fn describe(client: &mut Client, id: &str, format: Format) -> anyhow::Result<String> {
    let group = find(client, id)?;
    ensure!(group.state != "Dead", "the group {id} does not exist");
    let (offsets, deleted) = if group.is_share_group {
        (start_offsets(client, id)?, 0)
    } else {
        committed_offsets(client, id, &group.topics)?
    };
    let mut members = Listing::new(["MEMBER", "CLIENT", "HOST"]);
    for member in &group.members {
        members.push(member.clone().map(Into::into));
    }
    let state = &group.state;
    if format.json {
        let (offsets, members) = (offsets.to_json(), members.to_json());
        return Ok(
            json!({ "state": state, "offsets": offsets, "deleted_unread": deleted, "members": members }).to_string()
        );
    }
    let deleted = if deleted == 0 { String::new() } else { format!("records that were deleted unread: {deleted}\n") };
    let members = if group.members.is_empty() { String::new() } else { format!("\n\n{}", members.to_table()) };
    Ok(format!("state: {state}\n{deleted}{}{members}", offsets.to_table()))
}

/// Lists every partition of the topics that the group reads. Also returns how many records were deleted unread.
fn committed_offsets(client: &mut Client, id: &str, assigned: &BTreeSet<String>) -> anyhow::Result<(Listing<5>, u64)> {
    let response = client.call(&OffsetFetchRequest { group_id: id.into(), ..Default::default() })?;
    response.error_code.into_result()?;
    let mut committed = BTreeMap::<String, BTreeMap<i32, i64>>::new();
    for topic in response.topics {
        for at in topic.partitions.iter().filter(|at| at.committed_offset >= 0) {
            committed.entry(topic.name.clone()).or_default().insert(at.partition_index, at.committed_offset);
        }
    }

    let mut listing = Listing::new(["TOPIC", "PARTITION", "COMMITTED", "NEXT OFFSET", "LAG"]);
    let mut deleted = 0_u64;
    for topic in BTreeSet::from_iter(committed.keys().chain(assigned)) {
        let Some(partitions) = client.visible_partitions(topic)? else { continue };
        for (index, stored) in partitions.clone().zip(client.all_offsets(topic, partitions)?) {
            let offset = committed.get(topic).and_then(|offsets| offsets.get(&index)).copied();
            // The count fails for deleted offsets, and if the user may only describe the topic.
            let count = |offsets: Range<i64>| {
                client.count_offsets(&(topic.clone(), index), offsets.clone()).unwrap_or(offsets.end - offsets.start)
            };
            let PartitionLag { lag, discarded, .. } = PartitionLag::measure(index, offset, stored.clone(), count);
            deleted = deleted.saturating_add(discarded);
            listing.push([topic.clone().into(), index.into(), offset.into(), stored.end.into(), lag.into()]);
        }
    }
    Ok((listing, deleted))
}

fn start_offsets(client: &mut Client, id: &str) -> anyhow::Result<Listing<5>> {
    let groups = vec![ShareOffsetsOfGroup { group_id: id.into(), topics: None }];
    let mut response = client.call(&DescribeShareGroupOffsetsRequest { groups })?;
    let group = response.groups.pop().context("the response lists no group")?;
    check(group.error_code, group.error_message).with_context(|| format!("group {id}"))?;
    let mut offsets = Listing::new(["TOPIC", "PARTITION", "START OFFSET", "NEXT OFFSET", "LAG"]);
    for topic in group.topics {
        let count = topic.partitions.iter().map(|partition| partition.partition_index + 1).max().unwrap_or(0);
        let stored = client.offsets(&topic.topic_name, 0..count)?;
        for partition in topic.partitions {
            let index = partition.partition_index;
            let end = stored.get(index as usize).context("the response is missing a partition")?.end;
            let name = topic.topic_name.clone();
            offsets.push([name.into(), index.into(), partition.start_offset.into(), end.into(), partition.lag.into()]);
        }
    }
    Ok(offsets)
}

fn reset(client: &mut Client, Reset { group, topic, to, partition, dry_run, format }: Reset) -> anyhow::Result<String> {
    let found = find(client, &group)?;
    ensure!(dry_run || found.members.is_empty(), "the group {group} has active members; stop its consumers first");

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
    let mut offsets = Vec::new();
    for ((index, stored), wanted) in indexes.zip(stored).zip(wanted) {
        let offset = wanted.max(stored.start).min(stored.end);
        listing.push([index.into(), offset.into()]);
        offsets.push((index, offset));
    }
    if !dry_run {
        let store = if found.is_share_group { set_start_offsets } else { commit_offsets };
        store(client, group.clone(), topic, &offsets)?;
    }
    if found.state == "Dead" {
        eprintln!("note: {group} is a new group");
    }
    Ok(listing.render(format))
}

fn commit_offsets(client: &mut Client, group_id: String, name: String, offsets: &[(i32, i64)]) -> anyhow::Result<()> {
    let partitions = offsets.iter().map(|&(partition_index, committed_offset)| OffsetCommitRequestPartition {
        partition_index,
        committed_offset,
        ..Default::default()
    });
    // The ID 0 is Kafka's null UUID. The client uses a version of the request that identifies topics by name.
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name, partitions: partitions.collect() }];
    let response = client.call(&OffsetCommitRequest { group_id, topics, ..Default::default() })?;
    for result in response.topics.iter().flat_map(|topic| &topic.partitions) {
        result
            .error_code
            .into_result()
            .with_context(|| format!("cannot reset partition {}", result.partition_index))?;
    }
    Ok(())
}

fn set_start_offsets(
    client: &mut Client,
    group_id: String,
    topic_name: String,
    offsets: &[(i32, i64)],
) -> anyhow::Result<()> {
    let partitions =
        offsets.iter().map(|&(partition_index, start_offset)| ShareStart { partition_index, start_offset });
    let topics = vec![ShareStartsTopic { topic_name, partitions: partitions.collect() }];
    let response = client.call(&AlterShareGroupOffsetsRequest { group_id, topics })?;
    check(response.error_code, response.error_message)?;
    for result in response.responses.iter().flat_map(|topic| &topic.partitions) {
        result
            .error_code
            .into_result()
            .with_context(|| format!("cannot reset partition {}", result.partition_index))?;
    }
    Ok(())
}

fn find(client: &mut Client, id: &str) -> anyhow::Result<Group> {
    let mut response = client.call(&DescribeGroupsRequest { groups: vec![id.into()], ..Default::default() })?;
    let group = response.groups.pop().context("the response lists no group")?;
    if group.group_state != "Dead" {
        group.error_code.into_result().with_context(|| format!("group {id}"))?;
    } else if let Some(share_group) = find_share_group(client, id)? {
        let members = share_group.members.into_iter().map(|it| [it.member_id, it.client_id, it.client_host]).collect();
        return Ok(Group { is_share_group: true, state: share_group.group_state, members, topics: BTreeSet::new() });
    }
    let ConsumerGroupDescription { state, members, .. } = ConsumerGroupDescription::new(group);
    let topics = members.iter().flat_map(|member| &member.assignment).map(|(topic, _)| topic.clone()).collect();
    let members = members.into_iter().map(|it| [it.id, it.client_id, it.host]).collect();
    Ok(Group { is_share_group: false, state, members, topics })
}

fn find_share_group(client: &mut Client, id: &str) -> anyhow::Result<Option<DescribedShareGroup>> {
    let mut response = client.call(&ShareGroupDescribeRequest { group_ids: vec![id.into()], ..Default::default() })?;
    let group = response.groups.pop().context("the response lists no group")?;
    if group.error_code == ErrorCode::GROUP_ID_NOT_FOUND {
        return Ok(None);
    }
    group.error_code.into_result().with_context(|| format!("group {id}"))?;
    Ok(Some(group))
}

fn parse_position(text: &str) -> Result<Position, &'static str> {
    let position = match (&*text.to_ascii_lowercase(), text.strip_prefix('@')) {
        ("earliest", _) => Some(Position::Offset(0)),
        ("latest", _) => Some(Position::Offset(i64::MAX)),
        (_, Some(time)) => time.parse().ok().filter(|time_ms| *time_ms >= 0).map(Position::TimeMs),
        (_, None) => text.parse().ok().map(Position::Offset),
    };
    position.ok_or("expected earliest, latest, an offset, or a time such as @1700000000000")
}
