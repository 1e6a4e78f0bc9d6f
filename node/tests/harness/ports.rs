//! Loopback ports that stay reserved for one test, even while their member is down.
//!
//! Tests run in parallel, each in a process of its own. A process claims a TCP port by binding the UDP port with the
//! same number, and the kernel releases the claim when the process exits. `tests/support/cluster.py` does the same.

use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Claims a port for the life of this process.
pub fn free_port() -> u16 {
    candidates().find(|port| claim(&[*port])).expect("a free loopback port")
}

/// Claims all ports of a `triune dev` with three members, and returns its `--port-offset`.
pub fn free_ports_offset() -> u16 {
    let of_member = |n: u16| [2_379 + 100 * n, 2_380 + 100 * n, 8_379 + 100 * n, 6_379 + n, 7_000 + n, 9_092 + n];
    let ports = |offset: u16| Vec::from_iter((0..3).flat_map(of_member).map(|port| port + offset));
    candidates().find(|offset| claim(&ports(*offset))).expect("a free range of ports")
}

/// Every port of [`PORTS`]. Each process begins elsewhere, so that a port is rarely reused soon after its test ends.
fn candidates() -> impl Iterator<Item = u16> {
    let first = std::process::id() as usize * 127 % PORTS.len();
    PORTS.cycle().skip(first).take(PORTS.len())
}

/// Claims all of these ports, or none.
fn claim(ports: &[u16]) -> bool {
    static CLAIMS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

    if !ports.iter().all(|port| PORTS.contains(port)) {
        return false;
    }
    let mut claims = Vec::new();
    for port in ports {
        let Ok(claim) = UdpSocket::bind(("127.0.0.1", *port)) else { return false };
        claims.push(claim);
        // Only now, because the probe would disturb the server of another test. Binding the TCP port instead would leak
        // the socket into a child that another thread is just starting.
        if TcpStream::connect(("127.0.0.1", *port)).is_ok() {
            return false;
        }
    }
    CLAIMS.lock().unwrap().append(&mut claims);
    true
}

/// Linux gives outgoing connections the ports from 32,768 on. They would take the port of a member that is down.
const PORTS: Range<u16> = 10_000..32_000;
