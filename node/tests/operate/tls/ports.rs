//! Good and bad clients on the client ports.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::Shutdown;

use super::pki::{Ca, plain};
use super::{MUTUAL, PING, READY, Secured, assert_contains};
use crate::harness::{Cluster, Server, until_async};

struct Port {
    addr: String,
    request: &'static [u8],
    response: &'static str,
    response_without_tls: &'static str,
}

fn ports(cluster: &Cluster) -> [Port; 5] {
    let ports: [(_, &'static [u8], _, _); 5] = [
        (cluster.endpoints(), b"GET /version HTTP/1.0\r\n\r\n", "200 OK", "HTTPS server"),
        (cluster.admin_addrs(), b"GET /healthz HTTP/1.0\r\n\r\n", "200 OK", "HTTPS server"),
        (cluster.redis_addrs(), PING, "+PONG", "-ERR this port requires TLS"),
        (cluster.redis_cluster_addrs(), PING, "+PONG", "-ERR this port requires TLS"),
        // ApiVersions with the correlation id "echo".
        (cluster.kafka_addrs(), b"\0\0\0\x0a\0\x12\0\0echo\0\0", "echo", ""),
    ];
    ports.map(|(addrs, request, response, response_without_tls)| Port {
        addr: addrs[0].clone(),
        request,
        response,
        response_without_tls,
    })
}

#[tokio::test]
async fn every_port_rejects_bad_clients_and_serves_others_during_a_stalled_handshake() {
    let member = Secured::prepare(&["--tls-client-auth"]).start_alone().await;
    let (ca, mut all_stalled) = (&member.ca, Vec::new());
    for Port { addr, request, response, response_without_tls } in ports(&member.cluster) {
        let mut stalled = plain(&addr);
        stalled.write_all(b"\x16\x03").unwrap();
        assert_contains(ca.connect(&addr, Some(&ca.client()), &[]).ask(request).unwrap(), response);
        stalled.set_nonblocking(true).unwrap();
        assert_eq!(stalled.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        stalled.set_nonblocking(false).unwrap();
        all_stalled.push(stalled);

        for (leaf, alert) in [(Ca::new("theirs").client(), "UnknownCA"), (ca.expired(), "CertificateExpired")] {
            assert_contains(ca.connect(&addr, Some(&leaf), &[]).ask(b"").unwrap_err().to_string(), alert);
        }
        let mut anonymous = ca.connect(&addr, None, &[]);
        if request.starts_with(b"GET") {
            assert_contains(anonymous.ask(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap(), "401 Unauthorized");
        } else {
            assert_contains(anonymous.ask(b"").unwrap_err().to_string(), "CertificateRequired");
        }
        let mut socket = plain(&addr);
        socket.write_all(request).unwrap();
        let error = io::read_to_string(socket).unwrap();
        assert!(error.contains(response_without_tls) && !error.contains(response), "{error}");
    }

    let status = format!("status --timeout 60s --endpoints {}", member.cluster.endpoints()[0]);
    assert_contains(member.triune(&status, "").unwrap_err(), "pass --cacert");
    assert_contains(member.triune(&format!("{status} --cacert ca"), "").unwrap_err(), "--cert and --key");
    assert_contains(member.triune(&format!("{status} {MUTUAL}"), "").unwrap(), "leader");
    member.logged(0, "TLS handshake failed").await;
    for stalled in all_stalled {
        assert_eq!(io::read_to_string(stalled).unwrap(), "");
    }
}

#[tokio::test]
async fn alpn_is_negotiated_and_a_close_without_close_notify_is_not_an_error() {
    let Secured { cluster, ca } = Secured::prepare(&["--tls-client-auth=optional"]).start_alone().await;
    for protocol in ["h2", "http/1.1"] {
        let mut client = ca.connect(&cluster.endpoints()[0], None, &[protocol]);
        assert_eq!(client.handshake().unwrap().alpn_protocol(), Some(protocol.as_bytes()));
    }
    assert!(ca.connect(&cluster.redis_addrs()[0], Some(&ca.expired()), &[]).ask(PING).is_err());

    // The reply exceeds the socket's buffers, so the server sees the end of the input while it is still writing.
    let mut client = ca.connect(&cluster.redis_addrs()[0], None, &[]).0;
    let bulk = format!("${}\r\n{}\r\n", 12 << 20, "x".repeat(12 << 20));
    write!(client, "*2\r\n$4\r\nECHO\r\n{bulk}").and_then(|()| client.flush()).unwrap();
    client.sock.shutdown(Shutdown::Write).unwrap();
    assert!(io::read_to_string(client).unwrap() == bulk);
}

#[tokio::test]
async fn several_workers_serve_redis_over_tls_and_flush_a_large_reply_before_they_close() {
    let mut member = Secured::prepare(&[]);
    member.cluster.env(0, "TOKIO_WORKER_THREADS", "3");
    let Secured { cluster, ca } = member.start_alone().await;
    let mut client = ca.connect(&cluster.redis_addrs()[0], None, &[]).0;
    let bulk = format!("${}\r\n{}\r\n", 12 << 20, "x".repeat(12 << 20));
    write!(client, "*2\r\n$4\r\nECHO\r\n{bulk}QUIT\r\n").and_then(|()| client.flush()).unwrap();
    // Without the server's `close_notify`, this would be an error.
    assert!(io::read_to_string(client).unwrap() == bulk + "+OK\r\n");
}

#[tokio::test]
async fn a_plain_port_closes_the_connection_of_a_tls_client() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.start_by(0, &[]);
    cluster.launch(0);
    until_async("the member is ready", || async { cluster.log_text(0).contains(READY).then_some(()) }).await;
    for addr in ports(&cluster).iter().map(|port| &port.addr).chain(cluster.peer_addrs().first()) {
        let error = Ca::new("ours").connect(addr, None, &[]).handshake().unwrap_err();
        assert_ne!(error.kind(), ErrorKind::WouldBlock, "{addr}");
    }
    cluster.await_log(0, "the other end uses TLS");
}

#[tokio::test]
async fn client_commands_log_in_with_a_password_or_a_certificate() {
    let mut member = Secured::prepare(&["--tls-client-auth=optional"]);
    member.write("password", "secret\n");
    member.file_flag("--root-password-file", "password");
    let member = member.start_alone().await;
    let (etcd, kafka) = (&member.cluster.endpoints()[0], &member.cluster.kafka_addrs()[0]);
    for command in [
        format!("member list --timeout 60s --endpoints {etcd}"),
        format!("bench etcd --ops 5 --clients 1 --warmup 0 --endpoints {etcd}"),
        format!("produce t -b {kafka}"),
        format!("cluster-name shop --timeout 60s --endpoints {etcd}"),
        format!("status --timeout 60s --endpoints {}", member.cluster.admin_addrs()[0]),
    ] {
        let run = |options: &str| member.triune(&format!("{command} {options}"), "record");
        run("--cacert ca --user root --password secret").unwrap();
        run(MUTUAL).unwrap();
        run("--cacert ca").unwrap_err();
        assert_contains(run("--cacert ca --user root:wrong").unwrap_err(), "cannot log in as root");
    }
}

#[test]
fn the_common_name_is_that_of_the_subject() {
    assert_eq!(triune_listener::tls::common_name(Ca::new("issuer").client().cert.der()), Some("root"));
    assert_eq!(triune_listener::tls::common_name(Ca::new("").0.der()), None);
}
