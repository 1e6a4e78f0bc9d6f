//! Proxies between the members of a cluster, which inject faults into the links of one member.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use super::cluster::Cluster;
use super::ports::free_port;

/// What happens to the links of a member, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Connections break, and new ones are closed.
    Down,
    /// Connections break, and new ones get no response until the repair. Unlike `Down`, this does not look like a
    /// crash.
    Unanswered,
    /// This percentage of packets is lost. The application sees that as TCP retransmission delays.
    Lossy { percent: u64 },
    /// Each connection carries at most this much, without loss.
    Slow { bytes_per_s: u32 },
}

/// One proxy in front of each member's peer port. Their threads end with the process.
#[derive(Clone)]
pub struct Links {
    /// The address of each proxy, which its member advertises.
    addrs: Arc<Vec<String>>,
    fault: Arc<Mutex<Option<(usize, LinkFault)>>>,
}

impl Links {
    /// Makes the members of a cluster that has not started connect through proxies.
    pub fn between(cluster: &mut Cluster) -> Self {
        let targets = cluster.peer_addrs();
        let addrs: Vec<_> = targets.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
        let initial_members =
            Vec::from_iter(addrs.iter().enumerate().map(|(at, addr)| format!("m{at}={addr}"))).join(",");
        let links = Self { addrs: Arc::new(addrs), fault: Arc::default() };
        for (at, target) in targets.into_iter().enumerate() {
            let addr = &links.addrs[at];
            cluster.start_by(at, &[("--initial-cluster", initial_members.clone()), ("--peer-advertise", addr.clone())]);
            let listener = TcpListener::bind(addr).unwrap();
            // A link holds far less than the megabytes to which the kernel would grow this buffer.
            socket2::SockRef::from(&listener).set_recv_buffer_size(128 << 10).unwrap();
            let links = links.clone();
            thread::spawn(move || {
                for dialer in listener.incoming().flatten() {
                    let links = links.clone();
                    let target = target.clone();
                    thread::spawn(move || links.connect(dialer, at, &target));
                }
            });
        }
        links
    }

    /// Injects a fault into the links of member `at`, replacing any earlier fault.
    pub fn inject(&self, at: usize, fault: LinkFault) {
        *self.fault.lock().unwrap() = Some((at, fault));
    }

    /// Clears the fault.
    pub fn repair(&self) {
        *self.fault.lock().unwrap() = None;
    }

    fn connect(self, dialer: TcpStream, to: usize, target: &str) -> io::Result<()> {
        // The handshake names the address that its sender advertises.
        let mut hello = [0; 1024];
        let len = dialer.peek(&mut hello)?;
        let hello = String::from_utf8_lossy(&hello[..len]);
        let ends = [self.addrs.iter().position(|addr| hello.contains(addr)), Some(to)];
        let acceptor = TcpStream::connect(target)?;
        let back = [acceptor.try_clone()?, dialer.try_clone()?];
        let links = self.clone();
        thread::spawn(move || links.relay(back, ends));
        self.relay([dialer, acceptor], ends);
        Ok(())
    }

    /// Copies one direction of a connection between the members `ends`, and closes both when it ends.
    fn relay(&self, [mut from, mut to]: [TcpStream; 2], ends: [Option<usize>; 2]) {
        let mut buffer = vec![0; 64 << 10];
        let mut random = triune_sim::Rng::new(from.local_addr().map_or(0, |addr| addr.port().into()));
        let _closed = to.set_nodelay(true);
        let fault = || self.fault.lock().unwrap().filter(|(at, _)| ends.contains(&Some(*at)));
        let mut is_new = true;
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            match fault() {
                Some((_, LinkFault::Unanswered)) if is_new => {
                    while fault().is_some() {
                        thread::sleep(Duration::from_millis(10));
                    }
                }
                Some((_, LinkFault::Down | LinkFault::Unanswered)) => break,
                Some((_, LinkFault::Lossy { percent })) => {
                    let mut wait = RETRANSMISSION_WAIT;
                    while random.below(100) < percent {
                        thread::sleep(wait);
                        wait *= 2;
                    }
                }
                Some((_, LinkFault::Slow { bytes_per_s })) => {
                    thread::sleep(Duration::from_secs(len as u64) / bytes_per_s)
                }
                None => {}
            }
            is_new = false;
            if to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        for stream in [from, to] {
            let _closed = stream.shutdown(Shutdown::Both);
        }
    }
}

/// Linux's shortest retransmission timeout. It doubles with each further loss.
const RETRANSMISSION_WAIT: Duration = Duration::from_millis(200);
