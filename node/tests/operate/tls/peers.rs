//! TLS between members.

use bytes::Bytes;
use triune_transport::tcp::{Hello, Security, TcpConfig, TcpTransport, exchange};
use triune_transport::{Channel, Event, NodeId, Transport as _};

use super::pki::Ca;
use super::{MUTUAL, READY, Secured, assert_contains};
use crate::harness::{TIMEOUT, until_async};

async fn is_admitted(member: &Secured, security: Security) -> bool {
    exchange(&member.cluster.peer_addrs()[0], &security, &Hello::default(), TIMEOUT).await.is_ok()
}

#[tokio::test]
async fn a_member_joins_and_copies_the_data_over_tls() {
    let mut secured = Secured::prepare(&["--tls-client-auth"]).start_alone().await;
    let cluster = &secured.cluster;
    let (etcd, kafka, peers) = (cluster.endpoints(), cluster.kafka_addrs(), cluster.peer_addrs());
    let records: String = (0..30).map(|n| n.to_string().repeat(50_000) + "\n").collect();
    secured.triune(&format!("produce t -b {} {MUTUAL}", kafka[0]), &records).unwrap();

    let target = format!("--timeout 60s --endpoints {} {MUTUAL}", etcd[0]);
    assert_contains(
        secured.triune(&format!("member add m1 --peer-addr {} {target}", peers[1]), "").unwrap(),
        &format!("--join {}", peers[0]),
    );
    secured.cluster.start_by(1, &[("--join", peers[0].clone())]);
    secured.cluster.launch(1);
    secured.logged(1, READY).await;
    let consume = format!("consume t -b {} {MUTUAL}", kafka[1]);
    assert!(until_async("m1 serves", || async { secured.triune(&consume, "").ok() }).await == records);

    let members = secured.triune(&format!("member list --json {target}"), "").unwrap();
    for addr in [&etcd[0], &peers[0], &peers[1]] {
        assert_contains(&members, &format!("https://{addr}"));
    }
}

#[tokio::test]
async fn a_client_certificate_cannot_act_as_a_member_in_either_direction() {
    let mut member = Secured::prepare(&[]);
    let (listen, security) = (member.cluster.peer_addrs()[1].parse().unwrap(), member.ca.peer(&member.ca.client()));
    let _impostor = TcpTransport::bind(TcpConfig { listen, security, ..TcpConfig::new(NodeId(7)) }).await.unwrap();
    member.cluster.launch(0);
    member.logged(0, "TLS handshake failed: the other end is not a member").await;

    let ca = &member.ca;
    for leaf in [ca.client(), ca.expired(), Ca::new("theirs").member()] {
        assert!(!is_admitted(&member, ca.peer(&leaf)).await);
    }
    assert!(!is_admitted(&member, Security::Plain).await);
    assert!(is_admitted(&member, ca.peer(&ca.member())).await);
}

#[tokio::test]
async fn a_separate_peer_ca_needs_no_name_and_excludes_the_ca_of_the_clients() {
    let (mut member, peer_ca) = (Secured::prepare(&["--tls-peer-name="]), Ca::new("peers"));
    member.write("peer-ca", &peer_ca.0.pem());
    member.install("peer", &peer_ca.client());
    for (flag, file) in [("--tls-peer-ca", "peer-ca"), ("--tls-peer-cert", "peer"), ("--tls-peer-key", "peer-key")] {
        member.file_flag(flag, file);
    }
    let member = member.start_alone().await;
    assert!(is_admitted(&member, peer_ca.peer(&peer_ca.client())).await);
    assert!(!is_admitted(&member, peer_ca.peer(&member.ca.member())).await);
}

/// TLS accepts the whole frame that fills the socket. No later frame pushes its remainder out.
#[tokio::test]
async fn the_frame_that_fills_the_socket_is_flushed() {
    let ca = Ca::new("ours");
    let bind = |id| TcpTransport::bind(TcpConfig { security: ca.peer(&ca.member()), ..TcpConfig::new(NodeId(id)) });
    let (sender, receiver) = (bind(1).await.unwrap(), bind(2).await.unwrap());
    sender.set_peer(NodeId(2), receiver.local_addr().to_string());
    until_async("the link is up", || async { sender.is_connected(NodeId(2)).then_some(()) }).await;
    assert!(matches!(receiver.recv().await, Some(Event::Up { .. })));

    let (numbered, mut count) = (|n: u64| Bytes::from(n.to_le_bytes().repeat(2_000)), 0);
    let fill = async {
        while sender.stats().frames_sent == count {
            sender.send(NodeId(2), Channel::Log, numbered(count)).unwrap();
            count += 1;
        }
    };
    tokio::task::unconstrained(fill).await;
    assert!(count > 1, "no frame was written directly");
    for n in 0..count {
        let event = tokio::time::timeout(TIMEOUT, receiver.recv()).await.unwrap();
        assert!(matches!(event, Some(Event::Frame { frame, .. }) if frame == numbered(n)), "frame {n}");
    }
}
