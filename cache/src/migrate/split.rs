//! Splits a command with many elements into several short ones that have the same effect.
//!
//! Triune rejects a very large command, and a long one delays the cluster's log. The parts are not atomic.
//! That does no harm, because no client uses the databases before the import ends.

use super::{Error, Sink};
use crate::model::command::Command;
use crate::model::number::parse_int;

/// The words of a command that treats each of its elements on its own. Every part repeats `head` and `tail`.
struct Layout<'a> {
    head: &'a [&'a [u8]],
    /// Whether the number of elements appears between `head` and `elements`.
    has_count: bool,
    elements: &'a [&'a [u8]],
    /// The words of one element, such as 2 for a score and a member.
    width: usize,
    tail: &'a [&'a [u8]],
}

/// Like [`Sink::send`], in as many commands as the size needs. A command that cannot be split is sent whole.
pub(super) fn send(sink: &mut dyn Sink, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error> {
    if args.len() <= PART_ARGS && bytes_of(args) <= PART_BYTES {
        return sink.send(database, key, args);
    }
    let Some(Layout { head, has_count, mut elements, width, tail }) = Layout::of(args) else {
        return sink.send(database, key, args);
    };
    while !elements.is_empty() {
        let count = count_that_fits(elements, width);
        let (own, later) = elements.split_at(count * width);
        let count = count.to_string();
        let mut part = head.to_vec();
        if has_count {
            part.push(count.as_bytes());
        }
        part.extend(own);
        part.extend(tail);
        // The elements of `MSET` and similar commands are keys, so each part has its own.
        let own_key = Command::resolve(&part).ok().and_then(|command| command.keys(&part).next());
        sink.send(database, own_key.unwrap_or(key), &part)?;
        elements = later;
    }
    Ok(())
}

impl<'a> Layout<'a> {
    /// Returns `None` for any other command, and for a malformed one.
    fn of(args: &'a [&'a [u8]]) -> Option<Self> {
        // The position after a keyword, which is looked for from `from` on.
        let after = |keyword: &[u8], from: usize| {
            let offset = args.iter().skip(from).position(|arg| arg.eq_ignore_ascii_case(keyword))?;
            Some(from + offset + 1)
        };
        match Command::resolve(args).ok()?.name {
            "del" | "unlink" => Self::open_ended(args, 1, 1),
            "mset" => Self::open_ended(args, 1, 2),
            "lpush" | "rpush" | "lpushx" | "rpushx" | "sadd" | "srem" | "zrem" | "hdel" | "pfadd" | "xdel" => {
                Self::open_ended(args, 2, 1)
            }
            "hset" | "hmset" => Self::open_ended(args, 2, 2),
            "xack" => Self::open_ended(args, 3, 1),
            "zadd" => {
                let is_option =
                    |arg: &[u8]| matches!(&*arg.to_ascii_lowercase(), b"nx" | b"xx" | b"gt" | b"lt" | b"ch" | b"incr");
                let options = args.iter().skip(2).take_while(|arg| is_option(arg)).count();
                Self::open_ended(args, 2 + options, 2)
            }
            "msetex" => Self::counted(args, 1, 2),
            "hsetex" => Self::counted(args, after(b"fields", 2)?, 2),
            "hpexpireat" | "hpersist" | "hgetdel" => Self::counted(args, after(b"fields", 2)?, 1),
            "xdelex" => Self::counted(args, after(b"ids", 2)?, 1),
            "xackdel" => Self::counted(args, after(b"ids", 3)?, 1),
            _ => None,
        }
    }

    /// A command whose elements reach from the position `start` to its end.
    fn open_ended(args: &'a [&'a [u8]], start: usize, width: usize) -> Option<Self> {
        let (head, elements) = args.split_at_checked(start)?;
        let is_whole = !elements.is_empty() && elements.len().is_multiple_of(width);
        is_whole.then_some(Self { head, has_count: false, elements, width, tail: &[] })
    }

    /// A command that has the number of its elements at the position `count_at`. Options may follow the elements.
    fn counted(args: &'a [&'a [u8]], count_at: usize, width: usize) -> Option<Self> {
        let (head, rest) = args.split_at_checked(count_at)?;
        let (count, rest) = rest.split_first()?;
        let count = usize::try_from(parse_int(count)?).ok().filter(|count| *count > 0)?;
        let (elements, tail) = rest.split_at_checked(count.checked_mul(width)?)?;
        Some(Self { head, has_count: true, elements, width, tail })
    }
}

/// The number of elements in the next part. A large element is alone in its part, so that it is rejected only if it is
/// too large by itself, and takes no other element with it.
fn count_that_fits(elements: &[&[u8]], width: usize) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for element in elements.chunks(width).take(PART_ARGS / width) {
        bytes += bytes_of(element);
        if bytes > PART_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

fn bytes_of(args: &[&[u8]]) -> usize {
    args.iter().map(|arg| arg.len()).sum()
}

/// The size of one part. It is far below `--cache-work-max`, so that other clients of the cluster do not wait long.
pub(super) const PART_BYTES: usize = 128 << 10;
pub(super) const PART_ARGS: usize = 4000;
