//! Ports on a running member, as a protocol's author uses them.

#![allow(clippy::unwrap_used, reason = "a test")]

use tokio::net::TcpListener;
use triune_listener::{Listeners, Protocol, Settings};
use triune_member::host::LocalCluster;
use triune_member::users::{Op, Principal};

#[tokio::test]
async fn all_listeners_of_a_member_learn_of_its_users() {
    let cluster = LocalCluster::start(async |host| {
        Ok([(); 2].map(|()| Listeners::new(host, Settings::default()).logins().clone()))
    });
    let cluster = cluster.await.unwrap();
    let [first, second] = cluster.client(0);
    first.change(&Principal::default(), Op::AddRole("r".into())).await.unwrap();
    assert!(second.accounts().role("r").is_some());
    cluster.stop().await;
}

#[tokio::test]
async fn a_port_in_use_is_named_with_its_flag() {
    const PROTOCOL: Protocol = Protocol::binary("admin");
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cluster = LocalCluster::start(async move |host| {
        let listeners = Listeners::new(host, Settings::default());
        listeners.bind(taken.local_addr()?, PROTOCOL, listeners.fixed_limit(1, PROTOCOL)).await?;
        Ok(())
    });
    let text = cluster.await.unwrap_err().to_string();
    assert!(text.contains("--admin-addr"), "{text}");
}

#[tokio::test]
async fn a_member_with_only_listeners_has_an_audit_log_and_metrics() {
    use triune_listener::requests::{AuditFrom, AuditKind, AuditLog, AuditQuery};
    use triune_member::api::Consistency;

    let cluster = LocalCluster::start(async |host| {
        let listeners = Listeners::new(host, Settings::default());
        Ok((listeners.logins().clone(), listeners.exporter().clone()))
    });
    let cluster = cluster.await.unwrap();
    let (logins, exporter) = cluster.client(0);
    logins.login([127, 0, 0, 1].into(), b"nobody", b"guess").await.unwrap_err();
    assert!(exporter.scrape().await.contains("triune_login_failures_total 1"));

    let query = || AuditQuery { kind: AuditKind::Denial, from: AuditFrom::Offset(0), bytes_max: 1 << 10 };
    let replicated = async {
        while AuditLog::read(cluster.member_client(1), query(), Consistency::Local).await.unwrap().entries.is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), replicated).await.unwrap();
    cluster.stop().await;
}
