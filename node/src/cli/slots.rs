//! `triune slots`: shows and changes the slot map. The cluster moves the keys, so the command may be interrupted.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use triune_cache::partition::Span;
use triune_cache::{SLOTS, slot};
use triune_transport::GroupId;

use super::client::Target;
use super::listing::{Format, Listing};
use super::output::print_line;
use crate::admin::api::slots::{PATH, SlotsRequest, SlotsResponse};
use crate::progress::{self, Unit};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each range of slots with its group and owner, and the moves that remain
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Move slots to a group while they stay in use
    Move {
        /// A slot (866), a range (0-4095), or the slot of a hash tag or key in braces ({orders})
        #[arg(value_parser = parse_slots)]
        slots: RangeInclusive<u16>,
        /// The group that gets the slots
        #[arg(long, value_name = "GROUP")]
        to: u32,
        #[command(flatten)]
        options: Options,
    },
    /// Give all groups the same number of slots. Outside MULTI, a command or script can then use only keys of one group.
    /// This may undo earlier moves
    Rebalance(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Return at once instead of waiting until the keys have moved
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let (assign, rebalance, Options { no_wait, format, target }) = match action {
        Action::List { format, target } => (None, false, Options { no_wait: true, format, target }),
        Action::Move { slots, to, options } => (Some(Span::new(slots, GroupId(to))), false, options),
        Action::Rebalance(options) => (None, true, options),
    };
    let mut session = target.session();
    let mut response: SlotsResponse = session.call(PATH, SlotsRequest { assign, rebalance }).await?;
    if (rebalance || assign.is_some()) && response.ownership.goal.sole_group().is_none() {
        eprintln!("{SPREAD_NOTICE}");
    }
    if !no_wait {
        let total = slots_left(&response);
        let bar = progress::bar("moving", Unit::Count("slots"), Some(total));
        while let Some((_, next)) = remaining(&response).first() {
            bar.set_position(total.saturating_sub(slots_left(&response)));
            bar.set_message(describe(next));
            tokio::time::sleep(POLL_INTERVAL).await;
            let polled = session.call(PATH, SlotsRequest::default()).await;
            response = polled.context("the move continues; follow it with `triune slots list`")?;
        }
    }
    print_line(&render(&response, format));
    Ok(ExitCode::SUCCESS)
}

fn render(response: &SlotsResponse, format: Format) -> String {
    let mut slots = Listing::new(["SLOTS", "COUNT", "GROUP", "OWNER"]);
    for span in response.ownership.layout.map.spans() {
        let owner = response.owners.get(span.group().0 as usize).filter(|name| !name.is_empty());
        let owner = owner.map(String::as_str).or((!format.json).then_some("no leader"));
        slots.push([range(span).into(), span.slots().len().into(), span.group().0.into(), owner.into()]);
    }
    let moves = remaining(response).into_iter();
    if format.json {
        let moves =
            moves.map(|(state, span)| json!({ "state": state, "slots": range(&span), "group": span.group().0 }));
        return json!({ "ranges": slots.to_json(), "moves": Value::from_iter(moves) }).to_string();
    }
    moves.fold(slots.to_table().to_string(), |text, (state, span)| format!("{text}\n{state}: {}", describe(&span)))
}

/// Returns the move in progress and those after it, each with its state.
fn remaining(SlotsResponse { ownership, .. }: &SlotsResponse) -> Vec<(&'static str, Span)> {
    let moving = ownership.layout.moving;
    let waiting = ownership.layout.map.moves_to(&ownership.goal).filter(|span| Some(*span) != moving);
    moving.map(|span| ("moving", span)).into_iter().chain(waiting.map(|span| ("waiting", span))).collect()
}

fn slots_left(response: &SlotsResponse) -> u64 {
    remaining(response).iter().map(|(_, span)| span.slots().len() as u64).sum()
}

fn describe(span: &Span) -> String {
    format!("{} to group {}", range(span), span.group().0)
}

fn range(span: &Span) -> String {
    format!("{}-{}", span.slots().start(), span.slots().end())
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
  - A MULTI with keys of several groups is slower, and allows only GET, SET, DEL and UNLINK in memory databases.
To undo it, run `triune slots move 0-16383 --to 0`.";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
