//! The rules of Redis Cluster. The owner appears as the master of all slots, and the other members as its replicas.

use triune_transport::NodeId;

use super::{integer, integer_field, text_field};
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::shard::{FIRST, common};
use crate::server::{Mode, Server};
use crate::{Command, SLOTS, Writer, slot};

/// A member with the address of one of its ports.
pub(super) struct Node<'a> {
    pub(super) id: NodeId,
    pub(super) host: &'a str,
    pub(super) port: u16,
}

impl Server {
    /// Answers `MOVED` if another member serves the slot. Without a leader the command is held first.
    pub(in crate::server) fn redirect(
        &mut self,
        conn: &mut Connection,
        slot: Option<u16>,
        writes: bool,
    ) -> Result<(), Stop> {
        let Some(slot) = slot else { return Ok(()) };
        self.require_leader(conn)?;
        match self.remote_master() {
            Some(Node { host, port, .. }) if writes || !conn.readonly => {
                Err(format!("MOVED {slot} {host}:{port}").into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn is_replica(&self, mode: Mode) -> bool {
        mode == Mode::Cluster && self.remote_master().is_some()
    }

    pub(super) fn cluster(&self, conn: &mut Connection, subcommand: &str, operands: &[&[u8]]) -> Result<(), Stop> {
        let out = &mut conn.reply();
        let master = self.remote_master().map_or(self.settings.node, |node| node.id);
        let mut nodes: Vec<_> = self.nodes(Mode::Cluster).collect();
        nodes.sort_by_key(|node| node.id != master);
        match (subcommand, operands) {
            ("keyslot", [key]) => out.int(slot(key).into()),
            ("myid", _) => out.bulk(name(self.settings.node).as_bytes()),
            ("info", _) => out.verbatim(self.cluster_info(nodes.len()).as_bytes()),
            ("nodes", _) => {
                out.verbatim(nodes.iter().map(|node| self.node_line(node, master)).collect::<String>().as_bytes());
            }
            _ if nodes.is_empty() => out.array(0),
            ("slots", _) => write_slots(&nodes, out),
            _ => write_shards(&nodes, out),
        }
        Ok(())
    }

    pub(super) fn nodes(&self, mode: Mode) -> impl Iterator<Item = Node<'_>> {
        self.members.iter().filter_map(move |member| {
            let addr = if mode == Mode::Cluster { &member.cluster_addr } else { &member.standalone_addr };
            addr.as_ref().map(|(host, port)| Node { id: member.node, host, port: *port })
        })
    }

    /// If clients cannot go to the owner, this member presents itself as the master, and holds or forwards commands.
    pub(super) fn remote_master(&self) -> Option<Node<'_>> {
        let leader = self.reachable_leader(FIRST).filter(|leader| *leader != self.settings.node)?;
        self.nodes(Mode::Cluster).find(|node| node.id == leader)
    }

    /// The state stays `ok` during an election, because ioredis does not connect otherwise.
    fn cluster_info(&self, nodes: usize) -> String {
        let (state, slots) = if nodes == 0 { ("fail", 0) } else { ("ok", SLOTS) };
        let epoch = self.shards[FIRST].epoch;
        format!(
            "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:1\r\n\
             cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
        )
    }

    fn node_line(&self, Node { id, host, port }: &Node<'_>, master: NodeId) -> String {
        let myself = if *id == self.settings.node { "myself," } else { "" };
        let (role, slots) = if *id == master {
            ("master -".to_owned(), format!(" 0-{}", SLOTS - 1))
        } else {
            (format!("slave {}", name(master)), String::new())
        };
        format!("{} {host}:{port}@0 {myself}{role} 0 0 {} connected{slots}\n", name(*id), self.shards[FIRST].epoch)
    }
}

/// The slot of all the command's keys, or `None` if it has no keys.
pub(in crate::server) fn slot_of(command: &Command, args: &[&[u8]]) -> Result<Option<u16>, &'static str> {
    match (command.name, args) {
        ("move", _) => Err("ERR MOVE is not allowed in cluster mode"),
        ("swapdb", _) => Err("ERR SWAPDB is not allowed in cluster mode"),
        ("copy", [_, _, _, options @ ..]) if options.iter().any(|option| integer(option).is_ok_and(|db| db != 0)) => {
            Err("ERR Copying to another database is not allowed in cluster mode")
        }
        _ => common(command.keys(args).map(slot)),
    }
}

/// Answers `CLUSTER COUNTKEYSINSLOT` and `CLUSTER GETKEYSINSLOT` at the owner. It visits all keys.
pub(in crate::server) fn keys_in_slot<'a>(
    keys: impl Iterator<Item = &'a [u8]>,
    operands: &[&[u8]],
    out: &mut Writer<'_>,
) {
    let numbers = match operands.iter().map(|operand| integer(operand)).collect::<Result<Vec<_>, _>>() {
        Ok(numbers) => numbers,
        Err(error) => return out.error(error),
    };
    let valid = numbers.first().is_some_and(|slot| (0..SLOTS.into()).contains(slot));
    let keys = keys.filter(|key| numbers.first() == Some(&slot(key).into()));
    match *numbers {
        [_] if valid => out.count(keys.count()),
        [_] => out.error("ERR Invalid slot"),
        [_, count] if valid && count >= 0 => {
            let keys: Vec<_> = keys.take(count as usize).collect();
            out.array(keys.len());
            keys.into_iter().for_each(|key| out.bulk(key));
        }
        _ => out.error("ERR Invalid slot or number of keys"),
    }
}

fn write_slots(nodes: &[Node<'_>], out: &mut Writer<'_>) {
    out.array(1);
    out.array(2 + nodes.len());
    out.int(0);
    out.int((SLOTS - 1).into());
    for node in nodes {
        out.array(4);
        out.bulk(node.host.as_bytes());
        out.int(node.port.into());
        out.bulk(name(node.id).as_bytes());
        out.map(0);
    }
}

fn write_shards(nodes: &[Node<'_>], out: &mut Writer<'_>) {
    out.array(1);
    out.map(2);
    out.bulk(b"slots");
    out.array(2);
    out.int(0);
    out.int((SLOTS - 1).into());
    out.bulk(b"nodes");
    out.array(nodes.len());
    for (index, node) in nodes.iter().enumerate() {
        out.map(7);
        text_field(out, "id", &name(node.id));
        integer_field(out, "port", node.port.into());
        text_field(out, "ip", node.host);
        text_field(out, "endpoint", node.host);
        text_field(out, "role", if index == 0 { "master" } else { "replica" });
        integer_field(out, "replication-offset", 0);
        text_field(out, "health", "online");
    }
}

/// Redis' node ids have 40 hex digits. Tools abbreviate them to the first few.
pub(super) fn name(node: NodeId) -> String {
    format!("{:016x}{:024}", node.0, 0)
}

pub(in crate::server) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
