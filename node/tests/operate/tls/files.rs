//! Certificate files that are wrong at the start, or that change later.

use std::io::{self, Write as _};

use super::pki::{Ca, Leaf};
use super::{PING, Secured, assert_contains};
use crate::harness::until_async;
use crate::status::{RESTART_UNSAFE, await_check};

#[tokio::test]
async fn changed_files_are_used_once_they_are_valid_and_connections_stay_open() {
    let member = Secured::prepare(&["--tls-client-auth"]);
    let (old, client) = (member.ca.member(), member.ca.client());
    member.install("member", &old);
    let member = member.start_alone().await;
    let Secured { cluster, ca } = &member;
    let (redis, peer) = (&cluster.redis_addrs()[0], &cluster.peer_addrs()[0]);
    let presents = |ca: &Ca, leaf: &Leaf| {
        [redis, peer].iter().all(|addr| {
            let mut client = ca.connect(addr, Some(leaf), &[]);
            client.handshake().is_ok_and(|session| session.peer_certificates().unwrap()[0] == *leaf.cert.der())
        })
    };
    let metrics = |ca: &Ca| {
        let mut client = ca.connect(&cluster.admin_addrs()[0], Some(&ca.client()), &[]).0;
        client.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        io::read_to_string(client).unwrap()
    };
    let mut open = ca.connect(redis, Some(&client), &[]);
    assert_contains(open.ask(PING).unwrap(), "PONG");

    let expired = ca.expired();
    for (file, text, warning) in [
        ("member", &expired.cert.pem()[..200], "is incomplete"),
        ("member", &expired.cert.pem(), "is not the key of the certificate"),
        ("member-key", &expired.key.serialize_pem(), "certificate expired"),
    ] {
        member.write(file, text);
        member.logged(0, warning).await;
        assert!(presents(ca, &old), "{warning}");
    }
    assert_contains(metrics(ca), "triune_tls_reload_failed 1");
    // The year 3000 of the certificate in use, not the date in the file.
    assert_contains(metrics(ca), r#"triune_tls_not_after_seconds{file="cert"} 32503680000"#);

    let new_ca = Ca::new("next");
    let new = new_ca.issue(&["127.0.0.1", "triune-member"], 2100);
    member.write("ca", &new_ca.0.pem());
    member.install("member", &new);
    until_async("the new certificate is in use", || async { presents(&new_ca, &new).then_some(()) }).await;
    assert_contains(metrics(&new_ca), "triune_tls_reload_failed 0");
    assert_contains(metrics(&new_ca), r#"triune_tls_not_after_seconds{file="peer_cert"} 4102444800"#);
    assert!(new_ca.connect(redis, Some(&client), &[]).ask(PING).is_err(), "the old CA is still trusted");
    assert_contains(open.ask(PING).unwrap(), "PONG");
}

#[tokio::test]
async fn a_renewed_certificate_that_peers_would_reject_makes_a_restart_unsafe() {
    let member = Secured::prepare(&[]).start_alone().await;
    let trust = ["--cacert", "ca"];
    await_check(&member.cluster, &trust, 0);

    member.install("member", &member.ca.server_only());
    let text = await_check(&member.cluster, &trust, RESTART_UNSAFE);
    assert_contains(&text, "Do not restart the member");
    assert_contains(&text, "would reject");

    member.install("member", &member.ca.member());
    await_check(&member.cluster, &trust, 0);
}

#[test]
fn a_member_does_not_start_with_unusable_files_or_an_unprotected_port() {
    let member = Secured::prepare(&[]);
    // The data directory is a file, so a member that passes all other checks exits too.
    let start = |flags: &str| member.triune(&format!("start --data-dir ca {flags}"), "").unwrap_err();
    let tls = "--tls-ca ca --tls-cert member --tls-key member-key";
    let (users, passed) = ("--root-password-file password", "data directory");
    member.write("password", "secret");
    for port in ["etcd", "redis", "redis-cluster", "kafka", "admin"] {
        let bind = format!("--{port}-addr 192.0.2.1:1");
        assert_contains(start(&format!("{bind} {tls}")), "needs users");
        assert_contains(start(&format!("{bind} {users}")), "needs TLS");
        assert_contains(start(&format!("{bind} {tls} {users}")), passed);
    }
    let bind = "--peer-addr 192.0.2.1:1 --peer-advertise 127.0.0.1:1";
    assert_contains(start(&format!("{bind} {tls}")), passed);
    assert_contains(start(&format!("{bind} {tls} --tls-peer-ca=")), "needs mutual TLS");
    assert_contains(start(&format!("{tls} --tls-peer-name=")), "any client could act as a member");
    assert_contains(start("--tls-cert absent --tls-key member-key"), "cannot read absent");
    assert_contains(start("--tls-client-auth"), "tls.ca is not set");
    for (leaf, error) in [
        (member.ca.expired(), "expired"),
        (member.ca.client(), "--tls-peer-name"),
        (member.ca.issue(&["triune-member"], 3000), "not valid for 127.0.0.1"),
        (Ca::new("theirs").member(), "an issuer that is not trusted"),
    ] {
        member.install("member", &leaf);
        assert_contains(start(tls), error);
    }
}
