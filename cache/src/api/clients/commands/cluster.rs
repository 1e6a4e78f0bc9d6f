//! `CLUSTER`: the topology as Redis Cluster clients see it. Each member that owns slots appears as a master, and the
//! others as replicas of the master of slot 0. There is no `ASK`: all keys of a slot change their leader at the same
//! moment.
//!
//! A member owns the slots of the groups that it leads. One that does not respond appears as a failed replica.

use triune_transport::NodeId;

use super::{integer_field, text_field};
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::leader::router::{Node, Router};
use crate::messages::Mode;
use crate::model::error::printable;
use crate::model::partition::Span;
use crate::{SLOTS, Writer, slot};

/// A master, its replicas, and the slots of all groups that it leads.
struct Master<'a> {
    id: NodeId,
    nodes: Vec<Node<'a>>,
    spans: Vec<Span>,
}

impl Master<'_> {
    /// Whether the node is a replica that does not respond. A master that fails loses its slots instead.
    fn has_failed(&self, router: &Router, node: NodeId) -> bool {
        node != self.id && !router.is_responsive(node)
    }
}

pub(super) fn run(router: &Router, conn: &mut Connection, subcommand: &str, operands: &[&[u8]]) -> Result<(), Stop> {
    let out = &mut conn.reply();
    match (subcommand, operands) {
        ("keyslot", [key]) => out.int(slot(key).into()),
        ("myid", _) => out.bulk(name(router.settings.node).as_bytes()),
        // Redis calls a master with its replicas a shard. It is named after the master.
        ("myshardid", _) => {
            let is_own = |master: &Master<'_>| master.nodes.iter().any(|node| node.id == router.settings.node);
            let master = masters(router).into_iter().find(is_own).map_or(router.settings.node, |master| master.id);
            out.bulk(name(master).as_bytes());
        }
        ("replicas", [id]) => {
            let is_named = |node: NodeId| name(node).as_bytes() == *id;
            match masters(router).iter().find(|master| master.nodes.iter().any(|node| is_named(node.id))) {
                Some(master) if is_named(master.id) => {
                    out.bulks(node_lines(router, master).lines().skip(1).collect::<Vec<_>>())
                }
                Some(_) => return Err("ERR The specified node is not a master".into()),
                None => return Err(format!("ERR Unknown node {}", printable(id)).into()),
            }
        }
        ("info", _) => out.verbatim(cluster_info(router).as_bytes()),
        ("nodes", _) => {
            out.verbatim(masters(router).iter().map(|master| node_lines(router, master)).collect::<String>().as_bytes())
        }
        ("slots", _) => write_slots(router, out),
        // `CLUSTER SHARDS`.
        _ => {
            let masters = masters(router);
            out.array(masters.len());
            for master in &masters {
                write_shard(router, master, out);
            }
        }
    }
    Ok(())
}

/// The members that own slots, by their first slot. The first one has all other members as its replicas.
fn masters(router: &Router) -> Vec<Master<'_>> {
    let spans_of =
        |id| router.layout.map.spans().iter().copied().filter(|span| router.master_of(span.group()) == id).collect();
    let all =
        router.nodes(Mode::Cluster).map(|node| Master { id: node.id, nodes: vec![node], spans: spans_of(node.id) });
    let (replicas, mut masters): (Vec<_>, Vec<_>) = all.partition(|master| master.spans.is_empty());
    masters.sort_by_key(|master| master.spans.first().map(|span| *span.slots().start()));
    if let Some(first) = masters.first_mut() {
        first.nodes.extend(replicas.into_iter().flat_map(|replica| replica.nodes));
    }
    masters
}

/// The epoch that clients see. It rises with every election and every move.
fn cluster_epoch(router: &Router) -> u64 {
    router.groups().map(|group| router.by_group[group].epoch).fold(router.layout.generation(), u64::saturating_add)
}

/// The text of `CLUSTER INFO`. The state stays `ok` during an election, because ioredis does not connect otherwise.
fn cluster_info(router: &Router) -> String {
    let nodes = router.nodes(Mode::Cluster).count();
    let size = masters(router).len();
    let epoch = cluster_epoch(router);
    let (state, slots) = if nodes == 0 { ("fail", 0) } else { ("ok", SLOTS) };
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{size}\r\n\
             cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )
}

/// The lines of `CLUSTER NODES` for a master and its replicas.
fn node_lines(router: &Router, master: &Master<'_>) -> String {
    let range = |span: &Span| match span.slots().into_inner() {
        (first, last) if first == last => format!(" {first}"),
        (first, last) => format!(" {first}-{last}"),
    };
    let line = |Node { id, host, port }: &Node<'_>| {
        let myself = if *id == router.settings.node { "myself," } else { "" };
        let (fail, link) = if master.has_failed(router, *id) { (",fail", "disconnected") } else { ("", "connected") };
        let (role, slots) = if *id == master.id {
            ("master -".to_owned(), master.spans.iter().map(range).collect())
        } else {
            (format!("slave{fail} {}", name(master.id)), String::new())
        };
        format!("{} {host}:{port}@0 {myself}{role} 0 0 {} {link}{slots}\n", name(*id), cluster_epoch(router))
    };
    master.nodes.iter().map(line).collect()
}

/// `CLUSTER SLOTS`. It cannot mark a node as failed, so it leaves those out.
fn write_slots(router: &Router, out: &mut Writer<'_>) {
    let masters = masters(router);
    let mut spans: Vec<_> =
        masters.iter().flat_map(|master| master.spans.iter().map(move |span| (span, master))).collect();
    spans.sort_by_key(|(span, _)| *span.slots().start());
    out.array(spans.len());
    for (span, master) in spans {
        let nodes = Vec::from_iter(master.nodes.iter().filter(|node| !master.has_failed(router, node.id)));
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

fn write_shard(router: &Router, master: &Master<'_>, out: &mut Writer<'_>) {
    let Master { nodes, spans, .. } = master;
    out.map(2);
    out.bulk(b"slots");
    out.array(2 * spans.len());
    for span in spans {
        write_bounds(span, out);
    }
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
        text_field(out, "health", if master.has_failed(router, node.id) { "fail" } else { "online" });
    }
}

/// A member's node ID in Redis' form of 40 hex digits. Tools abbreviate it to the first few, so those must differ.
pub(super) fn name(node: NodeId) -> String {
    format!("{:016x}{:024}", node.0, 0)
}
