//! A request that one member accepts reaches every member, whatever their own request limits are.

use triune_kv::pb::etcdserverpb::RangeRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;

use super::{channel, put, runtime, serving};
use crate::harness::{Cluster, Server, until_async};

#[test]
fn a_large_put_replicates_to_members_with_a_lower_limit_and_writes_continue() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(Server::Triune { disk: "real" });
        let members: Vec<_> = cluster.endpoints().iter().map(|endpoint| channel(endpoint)).collect();
        // Member 0 returns as a follower, so it has to forward the request.
        cluster.kill(0);
        serving(&members[1]).await;
        cluster.flag("--etcd-request-size-max=32MiB");
        cluster.launch(0);
        serving(&members[0]).await;

        let value = vec![7; 17 << 20];
        until_async("the large put succeeds", || async { put(&members[0], "large", &value).await.ok() }).await;
        for member in &members {
            until_async("a later put succeeds", || async { put(member, "small", b"1").await.ok() }).await;
            let request = RangeRequest { key: "large".into(), serializable: true, ..RangeRequest::default() };
            let mut client = KvClient::new(member.clone()).max_decoding_message_size(usize::MAX);
            assert!(client.range(request).await.unwrap().into_inner().kvs[0].value == value);
        }
    });
}
