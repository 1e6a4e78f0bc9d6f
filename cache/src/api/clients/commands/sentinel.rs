//! `SENTINEL` and `ROLE`, as far as clients need them to find the master.
//!
//! Every member is a sentinel for one service, whose master is the leader of group 0. Other members forward commands,
//! so a client with a stale address is slower but still correct.

use triune_transport::NodeId;

use super::cluster::name;
use super::text_field;
use crate::Writer;
use crate::api::clients::SENTINEL_SERVICE;
use crate::api::clients::progress::Stop;
use crate::leader::router::{Node, Router};
use crate::messages::{FIRST_GROUP, Mode};

pub(super) fn run(router: &Router, subcommand: &str, operands: &[&[u8]], out: &mut Writer<'_>) -> Result<(), Stop> {
    let master = router.sentinel_master().filter(|_| operands.iter().all(|name| *name == SENTINEL_SERVICE.as_bytes()));
    match (subcommand, master) {
        ("myid", _) => out.bulk(name(router.settings.node).as_bytes()),
        ("get-master-addr-by-name", Some(Node { host, port, .. })) => out.bulks([host, &port.to_string()]),
        ("get-master-addr-by-name", None) => out.null_array(),
        ("masters", master) => {
            out.array(master.iter().len());
            if let Some(master) = &master {
                write_master(router, master, out);
            }
        }
        (_, None) => return Err("ERR No such master with that name".into()),
        ("master", Some(master)) => write_master(router, &master, out),
        ("sentinels", _) => write_others(router, router.settings.node, "sentinel", &[], out),
        // `SENTINEL REPLICAS`.
        (_, Some(Node { id, host, port })) => {
            let link = [("master-link-status", "ok"), ("master-host", host), ("master-port", &port.to_string())];
            write_others(router, id, "slave", &link, out);
        }
    }
    Ok(())
}

/// `ROLE`. It agrees with `INFO`: a port that accepts writes is a master.
pub(super) fn role(router: &Router, mode: Mode, out: &mut Writer<'_>) -> Result<(), Stop> {
    if let Some(Node { host, port, .. }) = router.remote_master().filter(|_| mode == Mode::Cluster) {
        out.array(5);
        out.bulk(b"slave");
        out.bulk(host.as_bytes());
        out.int(port.into());
        out.bulk(b"connected");
        out.int(0);
    } else {
        out.array(3);
        out.bulk(b"master");
        out.int(0);
        out.array(0);
    }
    Ok(())
}

fn write_master(router: &Router, master: &Node<'_>, out: &mut Writer<'_>) {
    let others = (router.nodes(Mode::Standalone).count() - 1).to_string();
    let epoch = router.by_group[FIRST_GROUP].epoch.to_string();
    let counts = [("num-slaves", &*others), ("num-other-sentinels", &others), ("config-epoch", &epoch)];
    write_instance(SENTINEL_SERVICE, master, "master", &counts, out);
}

fn write_others(router: &Router, except: NodeId, flags: &str, extra: &[(&str, &str)], out: &mut Writer<'_>) {
    let others: Vec<_> = router.nodes(Mode::Standalone).filter(|node| node.id != except).collect();
    out.array(others.len());
    for node in &others {
        write_instance(&format!("{}:{}", node.host, node.port), node, flags, extra, out);
    }
}

fn write_instance(title: &str, node: &Node<'_>, flags: &str, extra: &[(&str, &str)], out: &mut Writer<'_>) {
    let port = node.port.to_string();
    let id = name(node.id);
    let fields = [("name", title), ("ip", node.host), ("port", &port), ("runid", &id), ("flags", flags)];
    out.map(fields.len() + extra.len());
    for (name, value) in fields.iter().chain(extra) {
        text_field(out, name, value);
    }
}
