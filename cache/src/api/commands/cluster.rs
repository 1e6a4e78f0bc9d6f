//! The rules of Redis Cluster. Each member that owns slots appears as a master, and the others as replicas of the master
//! of slot 0. There is no `ASK`: all keys of a slot change their owner at the same moment.

use triune_transport::{GroupId, NodeId};

use super::{integer, integer_field, text_field};
use crate::partition::Span;
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::shard::common;
use crate::server::{Mode, Server};
use crate::{Command, SLOTS, Writer, slot};

/// A member with the address of one of its ports.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) id: NodeId,
    pub(super) host: &'a str,
    pub(super) port: u16,
}

/// A master, its replicas, and the slots of all groups that it leads.
struct Master<'a> {
    id: NodeId,
    nodes: Vec<Node<'a>>,
    spans: Vec<Span>,
}

impl Server {
    /// Answers `MOVED` if another member serves the slot. Without a leader the command is held first.
    pub(in crate::server) fn redirect(
        &mut self,
        conn: &mut Connection,
        slot: Option<u16>,
        writes: bool,
    ) -> Result<(), Stop> {
        let Some(slot) = slot.filter(|_| !conn.progress.has_run()) else { return Ok(()) };
        conn.progress.group = self.map.group_of(slot);
        self.require_leader(conn)?;
        // Members learn of a new owner at different times, and would send the client back and forth. And only this
        // member can find out whether its earlier attempt has run.
        let must_forward = self.transfers.layout.is_changing_owner(slot) || !conn.doubts.calls.is_empty();
        match self.remote_owner(conn.progress.group).filter(|_| !must_forward) {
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
        match (subcommand, operands) {
            ("keyslot", [key]) => out.int(slot(key).into()),
            ("myid", _) => out.bulk(name(self.settings.node).as_bytes()),
            ("info", _) => out.verbatim(self.cluster_info().as_bytes()),
            ("nodes", _) => {
                out.verbatim(self.masters().iter().map(|master| self.node_lines(master)).collect::<String>().as_bytes())
            }
            ("slots", _) => write_slots(&self.masters(), out),
            _ => {
                let masters = self.masters();
                out.array(masters.len());
                masters.iter().for_each(|master| write_shard(master, out));
            }
        }
        Ok(())
    }

    pub(super) fn nodes(&self, mode: Mode) -> impl Iterator<Item = Node<'_>> {
        self.members.iter().filter_map(move |member| {
            let addr = if mode == Mode::Cluster { &member.cluster_addr } else { &member.standalone_addr };
            addr.as_ref().map(|(host, port)| Node { id: member.node, host, port: *port })
        })
    }

    /// Returns this member's master, if it appears as a replica.
    pub(super) fn remote_master(&self) -> Option<Node<'_>> {
        let is_replica = self.map.groups().into_iter().all(|group| self.remote_owner(group).is_some());
        self.remote_owner(self.map.group_of(0)).filter(|_| is_replica)
    }

    /// The groups that commands without keys cover. A cluster client sends such a command to each master.
    pub(super) fn groups_shown(&self, mode: Mode) -> Vec<GroupId> {
        let (mut groups, master) = (self.map.groups(), self.remote_master().map_or(self.settings.node, |node| node.id));
        groups.retain(|group| mode == Mode::Standalone || self.master_of(*group) == master);
        groups
    }

    fn remote_owner(&self, group: GroupId) -> Option<Node<'_>> {
        let leader = self.reachable_leader(group).filter(|leader| *leader != self.settings.node)?;
        self.nodes(Mode::Cluster).find(|node| node.id == leader)
    }

    /// If clients cannot go to the owner, this member presents itself as the master, and holds or forwards commands.
    fn master_of(&self, group: GroupId) -> NodeId {
        self.remote_owner(group).map_or(self.settings.node, |node| node.id)
    }

    fn masters(&self) -> Vec<Master<'_>> {
        let spans_of =
            |id| self.map.spans().iter().copied().filter(|span| self.master_of(span.group()) == id).collect();
        let all =
            self.nodes(Mode::Cluster).map(|node| Master { id: node.id, nodes: vec![node], spans: spans_of(node.id) });
        let (replicas, mut masters): (Vec<_>, Vec<_>) = all.partition(|master| master.spans.is_empty());
        masters.sort_by_key(|master| master.spans.first().map(|span| *span.slots().start()));
        if let Some(first) = masters.first_mut() {
            first.nodes.extend(replicas.into_iter().flat_map(|replica| replica.nodes));
        }
        masters
    }

    /// Rises with every election and every move.
    fn cluster_epoch(&self) -> u64 {
        self.groups()
            .map(|group| self.shards[group].epoch)
            .fold(self.transfers.layout.generation(), u64::saturating_add)
    }

    /// The state stays `ok` during an election, because ioredis does not connect otherwise.
    fn cluster_info(&self) -> String {
        let (nodes, size, epoch) = (self.nodes(Mode::Cluster).count(), self.masters().len(), self.cluster_epoch());
        let (state, slots) = if nodes == 0 { ("fail", 0) } else { ("ok", SLOTS) };
        format!(
            "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{size}\r\n\
             cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
        )
    }

    fn node_lines(&self, master: &Master<'_>) -> String {
        let range = |span: &Span| match span.slots().into_inner() {
            (first, last) if first == last => format!(" {first}"),
            (first, last) => format!(" {first}-{last}"),
        };
        let line = |Node { id, host, port }: &Node<'_>| {
            let myself = if *id == self.settings.node { "myself," } else { "" };
            let (role, slots) = if *id == master.id {
                ("master -".to_owned(), master.spans.iter().map(range).collect())
            } else {
                (format!("slave {}", name(master.id)), String::new())
            };
            format!("{} {host}:{port}@0 {myself}{role} 0 0 {} connected{slots}\n", name(*id), self.cluster_epoch())
        };
        master.nodes.iter().map(line).collect()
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

fn write_slots(masters: &[Master<'_>], out: &mut Writer<'_>) {
    let mut spans: Vec<_> =
        masters.iter().flat_map(|master| master.spans.iter().map(|span| (span, &master.nodes))).collect();
    spans.sort_by_key(|(span, _)| *span.slots().start());
    out.array(spans.len());
    for (span, nodes) in spans {
        out.array(2 + nodes.len());
        write_bounds(span, out);
        for node in nodes {
            out.array(4);
            out.bulk(node.host.as_bytes());
            out.int(node.port.into());
            out.bulk(name(node.id).as_bytes());
            out.map(0);
        }
    }
}

fn write_bounds(span: &Span, out: &mut Writer<'_>) {
    out.int((*span.slots().start()).into());
    out.int((*span.slots().end()).into());
}

fn write_shard(Master { nodes, spans, .. }: &Master<'_>, out: &mut Writer<'_>) {
    out.map(2);
    out.bulk(b"slots");
    out.array(2 * spans.len());
    spans.iter().for_each(|span| write_bounds(span, out));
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
