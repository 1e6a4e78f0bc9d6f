//! Chooses the brokers' addresses for each client of a development cluster in a container.
//!
//! A Kafka client connects to the addresses in the metadata, and no request says which address it has used so far. So
//! this file infers it from where the connection comes from:
//!
//! | client | its source address | is sent to |
//! |---|---|---|
//! | this container, or another on its network | loopback, or on a subnet of this container | the address that it reached |
//! | the host, through a published port | any other, the gateway's, or the container's own | the advertised address |
//!
//! A container engine may choose the published port only after the start. An HTTP request names it in its `Host`
//! header, so `GET /advertise` on the Kafka port replaces the advertised port. It cannot change the advertised host,
//! because it needs no login.

use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use triune_listener::HostPort;

use super::session::Session;
use crate::wire::MetadataResponseBroker;

/// The Kafka port of a member whose cluster runs entirely in one container.
#[derive(Debug, Default)]
pub(super) struct Container {
    /// The port of the last `GET /advertise` from the host.
    published_port: Mutex<Option<u16>>,
}

impl Container {
    /// Gives `brokers` the addresses at which the client of `session` reaches them.
    pub(super) fn translate<'a>(
        &self,
        session: &Session<'_>,
        own_id: i32,
        brokers: impl Iterator<Item = &'a mut MetadataResponseBroker>,
    ) {
        let is_direct = is_direct(session);
        let own_port = if is_direct { Some(session.local.port()) } else { *self.published_port.lock() };
        for broker in brokers {
            if is_direct {
                broker.host = session.local.ip().to_canonical().to_string();
            }
            if let Some(port) = own_port.filter(|_| broker.node_id == own_id) {
                broker.port = port.into();
            }
        }
    }

    /// Serves an HTTP request, given its request line and headers. Returns the status.
    pub(super) fn serve_http(&self, session: &Session<'_>, head: &str) -> &'static str {
        if !head.starts_with("GET /advertise ") {
            return "404 Not Found";
        }
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        let host = headers.find(|(name, _)| name.eq_ignore_ascii_case("host"));
        let Some(host) = host.and_then(|(_, value)| value.trim().parse::<HostPort>().ok()) else {
            return "400 Bad Request";
        };
        if !is_direct(session) {
            *self.published_port.lock() = Some(host.port());
        }
        "200 OK"
    }
}

/// Whether the client has connected without NAT or a proxy.
fn is_direct(session: &Session<'_>) -> bool {
    // The container can join a network at any time, so each connection reads the routes again.
    *session.is_direct.get_or_init(|| {
        // Without this file, as on macOS, only loopback is direct.
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        is_neighbor(&routes, session.remote, session.local)
    })
}

/// `routes` has the format of Linux's `/proc/net/route`.
fn is_neighbor(routes: &str, remote: SocketAddr, local: SocketAddr) -> bool {
    let remote = remote.ip().to_canonical();
    if remote.is_loopback() {
        return true;
    }
    // The proxy of rootless Podman connects from the container's own address.
    if remote == local.ip().to_canonical() {
        return false;
    }
    let IpAddr::V4(remote) = remote else { return false };
    let remote = u32::from_ne_bytes(remote.octets());
    let routes = Vec::from_iter(routes.lines().filter_map(Route::parse));
    let is_gateway = routes.iter().any(|route| route.gateway == remote);
    let is_on_link = |route: &Route| route.gateway == 0 && route.mask != 0 && remote & route.mask == route.destination;
    !is_gateway && routes.iter().any(is_on_link)
}

/// An IPv4 route. The addresses are in network byte order.
struct Route {
    destination: u32,
    gateway: u32,
    mask: u32,
}

impl Route {
    fn parse(line: &str) -> Option<Self> {
        let column = |index| u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok();
        Some(Self { destination: column(1)?, gateway: column(2)?, mask: column(7)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_loopback_and_other_containers_are_neighbors() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t010011AC\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n";
        let is_neighbor = |ip| is_neighbor(routes, format!("{ip}:1").parse().unwrap(), ([172, 17, 0, 2], 9092).into());
        for ip in ["172.17.0.3", "[::ffff:172.17.9.1]", "127.0.0.1", "[::1]"] {
            assert!(is_neighbor(ip), "{ip}");
        }
        for ip in ["172.17.0.1", "172.17.0.2", "172.18.0.3", "192.168.65.1"] {
            assert!(!is_neighbor(ip), "{ip}");
        }
    }
}
