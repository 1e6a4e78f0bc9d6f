//! `triune slots`: shows and changes the slot map, which assigns each slot of the sharded database to a group.
//!
//! A change prints its plan and sets the goal. The cluster migrates the keys in the background, so the command may be
//! interrupted, and run again.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use triune_cache::{SLOTS, slot};
use triune_console::{counted, size, utc};
use triune_member::placement::{DATA_GROUPS_MAX, DATA_VOTERS};

use super::admin::AdminClient;
use super::client::Target;
use super::group::follow::{MoveDisplay, SILENCE_MAX};
use super::listing::{Format, Listing};
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::{
    ArrangeSlots, CrossSlotRequests, MemberKeys, MoveSlots, SlotHolders, SlotMove, SlotPlan, Slots, path,
};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each slot range with its group and leader, and pending migrations
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Migrate slots to a group online
    Move {
        /// A slot (866), a range (0-4095), or the slot of a hash tag or key in braces ({orders})
        #[arg(value_parser = parse_slots)]
        slots: RangeInclusive<u16>,
        /// Destination group
        #[arg(long, value_name = "GROUP")]
        to: u32,
        #[command(flatten)]
        sharding: Sharding,
        #[command(flatten)]
        options: Options,
    },
    /// Shard one database over one data group for each member, so that each of its keys is on three members. Adds data
    /// groups if there are too few. Run it again after you add members. That database then has the rules of Redis
    /// Cluster, and the others do not change; see --dry-run
    Spread {
        /// Number of data groups to use. More groups make pipelines slower [default: one for each member, at least 3]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(DATA_GROUPS_MAX)))]
        groups: Option<u32>,
        #[command(flatten)]
        sharding: Sharding,
        #[command(flatten)]
        options: Options,
    },
    /// Move all slots to group 0, so that every member stores every key
    Gather(Options),
}

#[derive(Debug, Args)]
pub(super) struct Sharding {
    /// Database to shard, which must be the one of --redis-cluster-database. Required unless it is sharded already
    #[arg(long, value_name = "N")]
    database: Option<u8>,
    /// Shard the database even if it has seen requests that would then fail with CROSSSLOT, or a member does not respond
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return without waiting for the migration to complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let text = match action {
        Action::List { format, target } => {
            let slots: Slots = AdminClient::new(&target).get(path::SLOTS).await?;
            if format.json { serde_json::to_string(&slots)? } else { describe(&slots) }
        }
        Action::Move { slots, to, sharding: Sharding { database, force }, options } => {
            let request =
                MoveSlots { first: *slots.start(), last: *slots.end(), to, database, force, dry_run: options.dry_run };
            change(path::SLOTS_MOVE, &request, &options).await?
        }
        Action::Spread { groups, sharding: Sharding { database, force }, options } => {
            let request = ArrangeSlots { groups, database, force, dry_run: options.dry_run };
            change(path::SLOTS_SPREAD, &request, &options).await?
        }
        Action::Gather(options) => {
            let request = ArrangeSlots { dry_run: options.dry_run, ..ArrangeSlots::default() };
            change(path::SLOTS_GATHER, &request, &options).await?
        }
    };
    print_line(&text);
    Ok(ExitCode::SUCCESS)
}

/// Requests a change, prints its plan, and waits for it unless the options say otherwise. Returns the closing line.
async fn change(path: &str, request: &impl serde::Serialize, options: &Options) -> anyhow::Result<String> {
    let mut admin = AdminClient::new(&options.target);
    let mut slots: Slots = admin.post(path, request).await?;
    let plan = slots.plan.take();
    let moving = plan.as_ref().filter(|plan| plan.slots > 0);
    if let Some(plan) = moving
        && !options.format.json
    {
        print_line(&format!("{}\n", describe_plan(plan)));
    }
    let was_in_place = moving.is_none() && slots.moves.is_empty();
    if !options.dry_run && !options.no_wait {
        slots = follow(&mut admin, slots).await?;
    }

    if options.format.json {
        return Ok(serde_json::to_string(&Slots { plan, ..slots })?);
    }
    let closing = if was_in_place {
        "The slots are already in place."
    } else if options.dry_run {
        "Nothing was changed."
    } else if options.no_wait {
        "The slots are moving. Follow them with `triune slots list`."
    } else {
        "The slots have moved."
    };
    Ok(closing.to_owned())
}

/// Returns the first state without moves. They can take hours, so this outlasts elections and restarts.
async fn follow(admin: &mut AdminClient, mut slots: Slots) -> anyhow::Result<Slots> {
    let mut display = MoveDisplay::new("moving", "slots");
    let began_at = Instant::now();
    let mut answered_at = began_at;
    while let Some(next) = slots.moves.first() {
        let left = slots.moves.iter().map(|pending| pending.count).sum();
        let blocked_reason = slots.blocked_reason.clone().filter(|_| began_at.elapsed() > FIRST_ELECTION_TIME);
        display.update(left, describe_move(next), blocked_reason);
        tokio::time::sleep(POLL_INTERVAL).await;
        match admin.get(path::SLOTS).await {
            Ok(newer) => {
                slots = newer;
                answered_at = Instant::now();
            }
            Err(error) if answered_at.elapsed() < SILENCE_MAX => slots.blocked_reason = Some(format!("{error:#}")),
            Err(error) => return Err(error.context("the move continues; follow it with `triune slots list`")),
        }
    }
    Ok(slots)
}

fn describe_plan(plan: &SlotPlan) -> String {
    let SlotPlan { database, slots, new_groups, before, after, members, is_uneven, cross_slot } = plan;
    let mut lines = vec![format!(
        "Moving {}: database {database} is in {}, and will be in {}.",
        counted(*slots, "slot"),
        describe_holders(before),
        describe_holders(after)
    )];
    if *new_groups > 0 {
        let new_groups = counted((*new_groups).into(), "data group");
        lines.push(format!("This adds {new_groups}, which new topics use too. Groups cannot be removed."));
    }
    if after.groups.len() > before.groups.len() && members.len() <= DATA_VOTERS {
        lines.push(format!(
            "With {}, spreading gains nothing, because each still stores every key.\n    It costs up to half of the \
             rate of pipelined writes. Add members first.",
            counted(members.len() as u64, "member")
        ));
    }
    if *is_uneven {
        lines.push(
            "The cluster also moves replicas of these groups, so memory ends up more even than below.".to_owned(),
        );
    }
    lines.push(format!(
        "Its keys tolerate the failure of {} now, and of {} afterwards.",
        counted(before.failures_tolerated as u64, "member"),
        after.failures_tolerated
    ));
    if after.groups == [0] {
        lines.push("Every transaction will take one log round, and a command can use any keys.".to_owned());
    } else if before.groups == [0] {
        lines.extend(SHARDED_RULES.map(str::to_owned));
        lines.push(describe_cross_slot(cross_slot));
    }

    let row = |member: &MemberKeys| {
        let [keys_before, keys_after] = [member.keys_before, member.keys_after].map(|keys| keys.to_string());
        [
            member.name.clone(),
            keys_before,
            keys_after,
            size(member.memory_bytes_before),
            size(member.memory_bytes_after),
        ]
    };
    let table = Table::of(["Member", "Keys", "Keys after", "Memory", "Memory after"], members.iter().map(row));
    format!("{}\n\n{table}", lines.join("\n  - "))
}

fn describe_holders(holders: &SlotHolders) -> String {
    let members = counted(holders.members as u64, "member");
    match &holders.groups[..] {
        [group] => format!("group {group} on {members}"),
        groups => format!("{} groups on {members}", groups.len()),
    }
}

fn describe_cross_slot(seen: &CrossSlotRequests) -> String {
    let mut text = match seen.requests {
        0 => "The database has seen no request that would fail.".to_owned(),
        count => format!(
            "The database has seen {} that would fail, so sharding it needs --force: {}.",
            counted(count, "request"),
            seen.examples.join(", ")
        ),
    };
    text += &format!("\n    Each member counts from its start, the last since {} UTC.", utc(seen.since_ms));
    if !seen.unreachable.is_empty() {
        text += &format!(" These did not respond, so sharding needs --force: {}.", seen.unreachable.join(", "));
    }
    text
}

fn describe(slots: &Slots) -> String {
    let mut listing = Listing::new(["SLOTS", "COUNT", "GROUP", "LEADER"]);
    for range in &slots.ranges {
        let leader = range.leader.as_deref().unwrap_or("no leader");
        listing.push([range.slots.as_str().into(), range.count.into(), range.group.into(), leader.into()]);
    }
    let mut text = listing.to_table().to_string();
    if let Some(database) = slots.database {
        text += &format!("\nThese are the slots of database {database}. The other databases are in group 0.");
    }
    for pending in &slots.moves {
        text += &format!("\n{}: {}", pending.state, describe_move(pending));
    }
    if let Some(reason) = &slots.blocked_reason {
        text += &format!("\nblocked: {reason}");
    }
    text
}

fn describe_move(pending: &SlotMove) -> String {
    format!("{} to group {}", pending.slots, pending.group)
}

fn parse_slots(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    if text.contains('{') {
        return Ok(slot(text.as_bytes())..=slot(text.as_bytes()));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last && last < SLOTS => Ok(first..=last),
        _ => Err("expected a slot from 0 to 16383, a range such as 0-4095, or a {tag}"),
    }
}

const SHARDED_RULES: [&str; 4] = [
    "The other databases stay in group 0, and behave as one Redis server. This one gets the rules of Redis Cluster.",
    "A command or script will fail with CROSSSLOT unless its keys share a {tag}. MGET, MSET, DEL, UNLINK and EXISTS\n    \
     take any keys on the standalone port, but MGET and EXISTS read one snapshot only inside MULTI.",
    "A pipeline will keep its order only within a slot, on both ports.",
    "A transaction across groups or stores will take three log rounds, not one, and lock its keys meanwhile. A key that\n    \
     many of them write, such as a job queue, belongs in another database.",
];
/// Groups that were just added have no leader for this long, which needs no explanation.
const FIRST_ELECTION_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
