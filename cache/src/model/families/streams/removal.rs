//! Deletes single entries of a stream, with or without regard to the groups that still need them.
//!
//! A consumer group needs an entry that it has not delivered yet, or that is pending: delivered but not acknowledged.
//! `XDEL` ignores that, and the other two commands follow a [`Policy`].

use super::{find_group, ids};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, at_least, leading};
use crate::model::families::{Args, Context};
use crate::model::value::{Edit, Header, Id, Stream};

/// What becomes of an entry that a group has not acknowledged.
#[derive(Clone, Copy, PartialEq)]
enum Policy {
    /// `KEEPREF`: it is deleted, and its ID stays pending.
    KeepPending,
    /// `DELREF`: it is deleted, and is no longer pending in any group.
    DropPending,
    /// `ACKED`: it stays.
    Wait,
}

pub(crate) fn xdel(cx: &mut Context, args: Args) -> Result {
    let ([key], rest) = leading(args)?;
    // As in Redis, a missing key gives 0, even if an ID is malformed.
    let ids = if cx.db.get::<Stream>(key)?.is_some() { ids(rest.0)? } else { Vec::new() };
    cx.db.edit::<Stream, _>(key, |stream| {
        let mut count = 0;
        let mut highest = None;
        for id in ids {
            if stream.remove(id) {
                count += 1;
                highest = highest.max(Some(id));
            }
        }
        cx.out.count(count);
        record_deleted(stream, highest);
    })
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(crate) fn xdelex(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    delete(cx, key, None, options)
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(crate) fn xackdel(cx: &mut Context, args: Args) -> Result {
    let ([key, group], options) = leading(args)?;
    delete(cx, key, Some(group), options)
}

/// Deletes entries, and replies with a code for each. With a group, it acknowledges each entry first, and skips one
/// that is not pending there.
fn delete(cx: &mut Context, key: &[u8], group: Option<&[u8]>, options: Options) -> Result {
    let stream = cx.db.get::<Stream>(key)?;
    let (policy, args) = parse_options(options)?;
    cx.out.array(args.len());
    let has_group = group.is_none_or(|name| find_group(stream, key, name).is_ok());
    let Some(stream) = stream.filter(|_| has_group) else {
        for _ in args {
            cx.out.int(MISSING);
        }
        return Ok(());
    };

    // Unless IDs stay pending, each must be looked up in every group.
    let ids = ids(args)?;
    let groups: Vec<_> = stream.groups().keys().filter(|_| policy != Policy::KeepPending).cloned().collect();
    let lookups = ids.len() as u64 * groups.len() as u64;
    if lookups > LOOKUPS_MAX {
        return Err(Error::new("LIMIT too many IDs for a stream with so many groups"));
    }
    // Fails beyond the work limit.
    cx.db.spend(lookups * WORK_PER_LOOKUP)?;

    let mut deleted = Vec::new();
    cx.db.edit::<Stream, _>(key, |stream| {
        for id in ids {
            if let Some(group) = group
                && !stream.acknowledge(group, id)
            {
                cx.out.int(MISSING);
                continue;
            }
            if policy == Policy::Wait && stream.groups().values().any(|group| group.needs(id)) {
                cx.out.int(KEPT);
                continue;
            }
            for group in &groups {
                stream.acknowledge(group, id);
            }
            let existed = stream.remove(id);
            if existed {
                deleted.push(id);
            }
            cx.out.int(if existed || group.is_some() { DELETED } else { MISSING });
        }
        record_deleted(stream, deleted.iter().copied());
    })?;
    if !deleted.is_empty() {
        cx.db.notify(('t', "xdel"), key);
    }
    Ok(())
}

fn parse_options(mut options: Options<'_>) -> Result<(Policy, Args<'_>)> {
    let mut policy = None;
    let mut ids = None;
    while let Some(option) = options.keyword() {
        match (&*option, policy) {
            (b"keepref", None) => policy = Some(Policy::KeepPending),
            (b"delref", None) => policy = Some(Policy::DropPending),
            (b"acked", None) => policy = Some(Policy::Wait),
            (b"ids", _) => {
                let count = at_least(1, options.value()?, "ERR Number of IDs must be a positive integer")?;
                ids = Some(options.values(count).or(Err(WRONG_COUNT))?);
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    Ok((policy.unwrap_or(Policy::KeepPending), ids.ok_or(Error::new("ERR IDS option is required"))?))
}

/// Records the highest deleted ID in the header. The lag of a group is unknown across such a gap.
fn record_deleted(stream: &mut Edit<'_, Stream>, ids: impl IntoIterator<Item = Id>) {
    if let Some(deleted_id) = ids.into_iter().max().filter(|id| *id > stream.header().deleted_id) {
        stream.set_header(Header { deleted_id, ..stream.header() });
    }
}

// The reply for an ID.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
const KEPT: i64 = 2;

/// The limit on IDs times groups: a few seconds of work.
const LOOKUPS_MAX: u64 = 1 << 24;
const WORK_PER_LOOKUP: u64 = 200;
const WRONG_COUNT: Error = Error::new("ERR The `numids` parameter must match the number of arguments");
