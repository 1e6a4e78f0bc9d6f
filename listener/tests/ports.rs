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
