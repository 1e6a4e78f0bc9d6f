//! Commands on all keys of a database: `DBSIZE`, `KEYS`, `SCAN`, `RANDOMKEY`, `FLUSHDB`, `FLUSHALL` and
//! `CLUSTER SLOT-STATS`.
//!
//! Only `FLUSHALL` and the commands on the sharded database come here.
//!
//! They visit the groups sequentially. A group responds only if it has exactly the slots that this member expects, and
//! the command restarts if the slot map changes. Each slot therefore counts once.
//!
//! `MGET`, `EXISTS` and `TOUCH` outside a transaction visit the groups of their keys in the same way.

use std::collections::BTreeMap;

use triune_transport::GroupId;

use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::api::clients::route::{CROSS_DATABASE, Route, as_flushdb};
use crate::messages::{FIRST_GROUP, Mode, Reply};
use crate::model::command::SlotQuery;
use crate::model::error::Error;
use crate::model::hash::Rng;
use crate::{Batch, Command, encode_request};

impl Clients {
    /// Runs a command in each group that the port exposes, and merges the replies.
    pub(crate) fn run_spanning(
        &mut self,
        conn: &mut Connection,
        command: &Command,
        args: &[&[u8]],
    ) -> Result<(), Stop> {
        let groups = self.router.groups_shown(conn.client.mode);
        match command.name {
            // Several groups cannot swap their databases atomically.
            "swapdb" => return Err(CROSS_DATABASE.into()),
            "flushall" => return self.flush_all(conn, groups, args),
            "scan" => return self.scan_groups(conn, &groups, args),
            "cluster|slot-stats" => return self.slot_stats(conn, &groups, args),
            _ => {}
        }

        let replies = self.call_groups(conn, &groups, args)?;
        let parts = || replies.iter().map(|reply| split_header(&reply.bytes));
        let total = parts().filter_map(|(number, _)| number).sum::<u64>() as usize;
        let mut out = conn.reply();
        match command.name {
            "dbsize" => out.count(total),
            "keys" => {
                out.array(total);
                for (_, keys) in parts() {
                    out.raw(keys);
                }
            }
            "randomkey" => {
                let keys: Vec<_> = parts().filter_map(|(length, rest)| rest.get(..length? as usize)).collect();
                out.optional(keys.get(Rng(self.router.sequence).below(keys.len().max(1))).copied());
            }
            _ => out.ok(),
        }
        Ok(())
    }

    /// `MGET`, `EXISTS` or `TOUCH` with keys of several groups: one read in each, as a cluster client would make.
    ///
    /// The reads are not one snapshot. A transaction would be, but it locks its keys for three rounds through the logs,
    /// so all clients that read one popular key would take turns.
    pub(crate) fn read_across_groups(
        &mut self,
        conn: &mut Connection,
        command: &Command,
        args: &[&[u8]],
    ) -> Result<(), Stop> {
        let groups = Vec::from_iter(command.keys(args).map(|key| self.router.group_of(conn.db, key)));
        let mut requests = BTreeMap::new();
        for (group, key) in groups.iter().zip(command.keys(args)) {
            requests.entry(*group).or_insert_with(|| vec![command.name.as_bytes()]).push(key);
        }

        conn.pending.gathered.generation = Some(self.router.layout.generation());
        let replies = self.call_each(conn, Route::Log, requests.keys().copied(), |clients, conn| {
            // Each group applies this limit only to its own reply.
            let gathered_bytes: usize = conn.pending.gathered.replies.iter().map(|(.., reply)| reply.bytes.len()).sum();
            let bytes_max = clients.router.settings.capacities.reply_bytes;
            if gathered_bytes > bytes_max {
                return Err(Error::reply_too_large(bytes_max).into());
            }
            let args = requests.get(&conn.pending.group).expect("only these groups are called");
            let mut commands = Vec::new();
            encode_request(args, &mut commands);
            let is_logged = clients.would_overtake_waiter(conn.db, command, args);
            successful(clients.call_batch(conn, conn.batch(commands), is_logged)?)
        })?;

        let parts = replies.iter().map(|reply| split_header(&reply.bytes));
        let mut out = conn.reply();
        if command.name == "mget" {
            let mut values = BTreeMap::from_iter(requests.into_keys().zip(parts.map(|(_, values)| values)));
            out.array(groups.len());
            for group in groups {
                out.raw(take_value(values.entry(group).or_default()));
            }
        } else {
            out.count(parts.filter_map(|(count, _)| count).sum::<u64>() as usize);
        }
        Ok(())
    }

    /// `FLUSHALL`. The standalone port also covers the other databases, which are in group 0.
    pub(crate) fn flush_all(
        &mut self,
        conn: &mut Connection,
        mut groups: Vec<GroupId>,
        args: &[&[u8]],
    ) -> Result<(), Stop> {
        let mut args = args.to_vec();
        if conn.client.mode == Mode::Standalone {
            // Group 0 comes last. A move of slots restarts the command, which must not delete new jobs there.
            groups.retain(|group| *group != FIRST_GROUP);
            groups.push(FIRST_GROUP);
        } else {
            args = as_flushdb(&args);
        }
        self.call_groups(conn, &groups, &args)?;
        conn.reply().ok();
        Ok(())
    }

    /// `SCAN` over several groups. A cursor has the map's generation, a group's position in the map, and 32 bits for that group. The scan
    /// starts over when slots have moved, which repeats keys but misses none.
    fn scan_groups(&mut self, conn: &mut Connection, groups: &[GroupId], args: &[&[u8]]) -> Result<(), Stop> {
        let cursor = args.get(1).and_then(|cursor| number(cursor)).ok_or("ERR invalid cursor")?;
        let generation = self.router.layout.generation() % GENERATIONS;
        let all = self.router.layout.map.groups();
        let start_of =
            |group: &GroupId| (generation * GROUPS + all.partition_point(|other| other < group) as u64) << 32;
        // `None` for the cursor 0 or one of another generation. The scan then starts at the first group.
        let current = groups.iter().position(|group| start_of(group) >> 32 == cursor >> 32);
        let Some([group, later @ ..]) = groups.get(current.unwrap_or(0)..) else {
            unreachable!("a port shows a group")
        };

        let inner = current.map_or(0, |_| cursor as u32).to_string();
        let args: Vec<_> = [b"scan", inner.as_bytes()].into_iter().chain(args.iter().skip(2).copied()).collect();
        for reply in self.call_groups(conn, &[*group], &args)? {
            // The reply's third line is the group's cursor, and the rest is the array of keys.
            let mut lines = reply.bytes.splitn(4, |byte| *byte == b'\n');
            let next = match lines.nth(2).and_then(|line| number(line.trim_ascii_end())) {
                None | Some(0) => later.first().map_or(0, start_of),
                Some(inner) => start_of(group) | inner,
            };
            let mut out = conn.reply();
            out.array(2);
            out.bulk(next.to_string().as_bytes());
            out.raw(lines.next().unwrap_or_default());
        }
        Ok(())
    }

    /// `CLUSTER SLOT-STATS` over several groups. Each group answers the same request, and the results are merged. This
    /// works with a `LIMIT` too: a slot that is among the first of all slots is among the first of its own group.
    fn slot_stats(&mut self, conn: &mut Connection, groups: &[GroupId], args: &[&[u8]]) -> Result<(), Stop> {
        let query = SlotQuery::parse(args)?;
        let replies = self.call_groups(conn, groups, args)?;
        let lines = replies.iter().flat_map(|reply| reply.bytes.split(|byte| *byte == b'\n'));
        let numbers: Vec<_> = lines.filter_map(|line| number(line.strip_prefix(b":")?.trim_ascii_end())).collect();
        let counts = numbers.as_chunks().0.iter().map(|[slot, keys]| (*slot as u16, *keys as usize));
        query.reply(counts.collect(), &mut conn.reply());
        Ok(())
    }

    /// Sends one command to each of `groups` in turn, and returns their replies. Stops at the first error.
    fn call_groups(&mut self, conn: &mut Connection, groups: &[GroupId], args: &[&[u8]]) -> Result<Vec<Reply>, Stop> {
        let writes = Command::resolve(args)?.is_write();
        let mut commands = Vec::new();
        encode_request(args, &mut commands);
        let batch = conn.batch(commands);
        conn.pending.gathered.generation = Some(self.router.layout.generation());
        self.call_each(conn, Route::Log, groups.iter().copied(), |clients, conn| {
            let slots_digest = clients.router.layout.map.slots_of(conn.pending.group).digest();
            let reply = clients.call_batch(conn, Batch { slots_digest, ..batch.clone() }, writes)?;
            // This group has run the write. If a later group is unavailable, an error would wrongly say that nothing
            // has happened. The flag makes the command wait longer, and then close the connection.
            conn.pending.in_doubt |= writes;
            successful(reply)
        })
    }
}

/// Returns the reply to one command, unless that is an error.
fn successful(reply: Reply) -> Result<Reply, Stop> {
    match &*reply.bytes {
        [b'-', error @ ..] => Err(error.trim_ascii_end().into()),
        _ => Ok(reply),
    }
}

/// Removes the first of some encoded bulk strings and nulls, and returns it.
fn take_value<'a>(values: &mut &'a [u8]) -> &'a [u8] {
    let (length, rest) = split_header(values);
    let body_bytes = length.map_or(0, |length| length as usize + b"\r\n".len());
    values.split_off(..values.len() - rest.len() + body_bytes).unwrap_or_default()
}

/// Returns the number in a reply's first line, and what follows that line.
fn split_header(reply: &[u8]) -> (Option<u64>, &[u8]) {
    let mut lines = reply.splitn(2, |byte| *byte == b'\n');
    (lines.next().and_then(|line| number(line.trim_ascii_end().get(1..)?)), lines.next().unwrap_or_default())
}

fn number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Keeps cursors below 2⁵³, because some clients store them as floating-point numbers.
const GENERATIONS: u64 = 1 << 12;
/// More than the groups that a cluster can have.
const GROUPS: u64 = 1 << 9;
