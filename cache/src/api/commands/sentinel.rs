//! `SENTINEL` and `ROLE`, as far as clients need them to find the owner.
//!
//! Every member is a sentinel for one service, whose master is the owner. Other members forward commands, so a client
//! with an outdated answer is slower but still correct.

use triune_transport::NodeId;

use super::cluster::{Node, name};
use super::text_field;
use crate::Writer;
use crate::server::calls::Stop;
use crate::server::message::Publication;
use crate::server::shard::FIRST;
use crate::server::{Mode, Server};

impl Server {
    pub(super) fn sentinel(&self, subcommand: &str, operands: &[&[u8]], out: &mut Writer<'_>) -> Result<(), Stop> {
        let master = self.sentinel_master().filter(|_| operands.iter().all(|name| *name == SERVICE.as_bytes()));
        match (subcommand, master) {
            ("myid", _) => out.bulk(name(self.settings.node).as_bytes()),
            ("get-master-addr-by-name", Some(Node { host, port, .. })) => out.bulks([host, &port.to_string()]),
            ("get-master-addr-by-name", None) => out.null_array(),
            ("masters", master) => {
                out.array(master.iter().len());
                master.iter().for_each(|master| self.write_master(master, out));
            }
            (_, None) => return Err("ERR No such master with that name".into()),
            ("master", Some(master)) => self.write_master(&master, out),
            ("sentinels", _) => self.write_others(self.settings.node, "sentinel", &[], out),
            (_, Some(Node { id, host, port })) => {
                let link = [("master-link-status", "ok"), ("master-host", host), ("master-port", &port.to_string())];
                self.write_others(id, "slave", &link, out);
            }
        }
        Ok(())
    }

    /// Agrees with `INFO`: a port that accepts writes is a master.
    pub(super) fn role(&self, mode: Mode, out: &mut Writer<'_>) -> Result<(), Stop> {
        if let Some(Node { host, port, .. }) = self.remote_master().filter(|_| mode == Mode::Cluster) {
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

    /// Tells this member's subscribers of `+switch-master` about a new owner.
    pub(in crate::server) fn announce_master(&mut self) {
        let Some(Node { host, port, .. }) = self.reachable_leader(FIRST).and(self.sentinel_master()) else { return };
        let new = format!("{host} {port}");
        if let Some(old) = self.announced_master.replace(new.clone()).filter(|old| *old != new) {
            let payload = format!("{SERVICE} {old} {new}").into();
            self.deliver(&Publication { sharded: false, channel: "+switch-master".into(), payload });
        }
    }

    /// During an election this member names itself, because it holds commands until there is an owner.
    fn sentinel_master(&self) -> Option<Node<'_>> {
        let find = |id| self.nodes(Mode::Standalone).find(|node| node.id == id);
        self.reachable_leader(FIRST).and_then(find).or_else(|| find(self.settings.node))
    }

    fn write_master(&self, master: &Node<'_>, out: &mut Writer<'_>) {
        let (others, epoch) =
            ((self.nodes(Mode::Standalone).count() - 1).to_string(), self.shards[FIRST].epoch.to_string());
        let counts = [("num-slaves", &*others), ("num-other-sentinels", &others), ("config-epoch", &epoch)];
        write_instance(SERVICE, master, "master", &counts, out);
    }

    fn write_others(&self, except: NodeId, flags: &str, extra: &[(&str, &str)], out: &mut Writer<'_>) {
        let others: Vec<_> = self.nodes(Mode::Standalone).filter(|node| node.id != except).collect();
        out.array(others.len());
        others.iter().for_each(|node| write_instance(&format!("{}:{}", node.host, node.port), node, flags, extra, out));
    }
}

fn write_instance(title: &str, node: &Node<'_>, flags: &str, extra: &[(&str, &str)], out: &mut Writer<'_>) {
    let (port, id) = (node.port.to_string(), name(node.id));
    let fields = [("name", title), ("ip", node.host), ("port", &port), ("runid", &id), ("flags", flags)];
    out.map(fields.len() + extra.len());
    fields.iter().chain(extra).for_each(|(name, value)| text_field(out, name, value));
}

/// What clients call the master's name.
const SERVICE: &str = "triune";
