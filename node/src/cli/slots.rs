//! `triune slots`: shows and changes the slot map, which assigns each of the cache's 16,384 slots to a group.
//!
//! A change only sets the target map. The cluster migrates the keys in the background, so the command may be
//! interrupted.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use triune_cache::{SLOTS, slot};

use super::admin::AdminClient;
use super::client::Target;
use super::listing::{Format, Listing};
use super::output::print_line;
use crate::admin::api::types::{Empty, MoveSlots, SlotMove, Slots, path};
use crate::progress::{self, Unit};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each slot range with its group and owner, and pending migrations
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
        options: Options,
    },
    /// Distribute the slots evenly across all groups. Outside MULTI, a command or script can then use only keys of one
    /// group. This may undo earlier moves
    Rebalance(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Return without waiting for the migration to complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let (slots, format) = match action {
        Action::List { format, target } => (AdminClient::new(&target).get(path::SLOTS).await?, format),
        Action::Move { slots, to, options } => {
            let request = MoveSlots { first: *slots.start(), last: *slots.end(), to };
            (change(path::SLOTS_MOVE, &request, &options).await?, options.format)
        }
        Action::Rebalance(options) => (change(path::SLOTS_REBALANCE, &Empty {}, &options).await?, options.format),
    };
    print_line(&if format.json { serde_json::to_string(&slots)? } else { describe(&slots) });
    Ok(ExitCode::SUCCESS)
}

/// Changes the target map, and waits until all keys have moved unless the options say otherwise.
async fn change(path: &str, request: &impl serde::Serialize, options: &Options) -> anyhow::Result<Slots> {
    let mut admin = AdminClient::new(&options.target);
    let mut slots: Slots = admin.post(path, request).await?;
    if slots.is_spread {
        eprintln!("{SPREAD_NOTICE}");
    }
    if options.no_wait {
        return Ok(slots);
    }

    let total = slots_left(&slots);
    let bar = progress::bar("moving", Unit::Count("slots"), Some(total));
    while let Some(next) = slots.moves.first() {
        bar.set_position(total.saturating_sub(slots_left(&slots)));
        bar.set_message(describe_move(next));
        tokio::time::sleep(POLL_INTERVAL).await;
        slots = admin.get(path::SLOTS).await.context("the move continues; follow it with `triune slots list`")?;
    }
    Ok(slots)
}

fn slots_left(slots: &Slots) -> u64 {
    slots.moves.iter().map(|pending| pending.count).sum()
}

fn describe(slots: &Slots) -> String {
    let mut listing = Listing::new(["SLOTS", "COUNT", "GROUP", "OWNER"]);
    for range in &slots.ranges {
        let owner = range.owner.as_deref().unwrap_or("no leader");
        listing.push([range.slots.as_str().into(), range.count.into(), range.group.into(), owner.into()]);
    }
    let mut text = listing.to_table().to_string();
    for pending in &slots.moves {
        text += &format!("\n{}: {}", pending.state, describe_move(pending));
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

const SPREAD_NOTICE: &str = "\
The slots are being spread over several groups. For Redis clients this means:
  - A command or script with keys of several groups fails with CROSSSLOT, also on the plain Redis port. Give keys
    that are used together the same {tag}. Most job queues and session stores do not, unless they are set up for Redis Cluster.
    Inside MULTI, such a command works in the durable databases.
  - KEYS, SCAN, DBSIZE and FLUSHDB are no longer atomic, and SWAPDB fails.
  - A MULTI with keys of several groups is slower, and allows only GET, SET and deletions in memory databases.
To undo it, run `triune slots move 0-16383 --to 0`.";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
