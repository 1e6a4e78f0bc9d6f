//! One user table behind the Redis and etcd ports. `cache/tests/server/access.rs` tests the rules themselves.

use std::time::Instant;

use prost::Message;
use tonic::{Code, Request, Status};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutRequest,
};

use crate::harness::{TIMEOUT, until};
use crate::redis::{Redis, one_member};
use crate::{channel, runtime};

const SHA256_OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
const NO_AUTH: &str = "-NOAUTH Authentication required.";

#[test]
fn a_user_made_with_acl_setuser_has_the_same_permissions_on_the_etcd_port_and_after_a_restart() {
    let (mut cluster, addr) = one_member(&[]);
    let mut root = Redis::connect(&addr);
    for user in ["root on >secret", &format!("app on #{SHA256_OF_ABC} ~a* +get +set"), "open on nopass ~* +@all"] {
        assert_eq!(root.call(&format!("ACL SETUSER {user}")), "+OK");
    }
    runtime().block_on(async {
        let endpoint = &cluster.endpoints()[0];
        let mut kv = KvClient::new(channel(endpoint));
        auth(endpoint, "UserGrantRole", AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
            .await
            .unwrap();
        auth(endpoint, "AuthEnable", ()).await.unwrap();
        let login = |name: &str| AuthenticateRequest { name: name.into(), password: "abc".into() };
        auth(endpoint, "Authenticate", login("open")).await.unwrap_err();
        let token = auth(endpoint, "Authenticate", login("app")).await.unwrap();
        let put =
            |key: &'static str| with(&token, PutRequest { key: key.into(), value: "1".into(), ..Default::default() });
        kv.put(put(".triune/cache/8/a")).await.unwrap();
        for key in [".triune/cache/8/b", "a"] {
            assert_eq!(kv.put(put(key)).await.unwrap_err().code(), Code::PermissionDenied);
        }
        let delete = DeleteRangeRequest { key: ".triune/cache/8/a".into(), ..Default::default() };
        assert_eq!(kv.delete_range(with(&token, delete)).await.unwrap_err().code(), Code::PermissionDenied);
    });
    assert_eq!(root.call("DBSIZE;AUTH root secret;ACL SETUSER app +select"), format!("{NO_AUTH} +OK +OK"));
    for rejected in ["DELUSER app root", "SETUSER root off", "SETUSER app off <wrong"] {
        assert!(root.call(&format!("ACL {rejected}")).starts_with("-ERR"), "{rejected}");
    }
    assert!(root.call("ACL LIST").contains("user app on #salted ~a* resetchannels -@all +get +set +select"));
    assert_ne!(root.call("ACL GENPASS"), root.call("ACL GENPASS"));

    cluster.kill(0);
    cluster.launch(0);
    let [mut root, mut app] = [&cluster.redis_cluster_addrs()[0], &addr].map(|addr| {
        let mut redis = until("the port is open", || Redis::open(addr));
        let reply = until("the table is known", || {
            Some(redis.call("GET a")).filter(|text| !text.starts_with("-LOADING") && !text.starts_with("-CLUSTERDOWN"))
        });
        assert_eq!(reply, NO_AUTH);
        redis
    });
    assert!(app.call("AUTH open x").starts_with("-WRONGPASS"));
    until("the log is replayed", || (app.call("AUTH app abc;SELECT 8;GET a") == "+OK +OK $1 1").then_some(()));
    assert_eq!(root.call("AUTH root secret;ACL SETUSER app <abc;ACL DELUSER open none"), "+OK +OK :1");
    assert_eq!(app.call("GET a"), "CLOSED");
    assert!(!cluster.log_text(0).contains("secret"));
}

/// If each retry counted, the last would wait for five minutes, and the test would time out.
#[test]
fn clients_with_an_old_password_do_not_lock_out_the_new_one() {
    let (_cluster, addr) = one_member(&[]);
    let mut app = Redis::connect(&addr);
    assert_eq!(app.call("ACL SETUSER app on >old;ACL SETUSER app resetpass >new"), "+OK +OK");
    let mut outdated = Vec::from_iter((0..100).map(|_| Redis::open(&addr).unwrap()));
    let began = Instant::now();
    for redis in &mut outdated {
        redis.send("AUTH app old\r\n");
    }
    for redis in &mut outdated {
        assert!(redis.reply().starts_with("-WRONGPASS"));
        assert!(began.elapsed() < TIMEOUT);
    }
    assert_eq!(app.call("AUTH app new"), "+OK");
}

/// Calls etcd's Auth service and returns the token, if the response has one.
pub async fn auth(endpoint: &str, method: &str, request: impl Message + 'static) -> Result<String, Status> {
    let mut grpc = tonic::client::Grpc::new(channel(endpoint));
    grpc.ready().await.unwrap();
    let path = format!("/etcdserverpb.Auth/{method}").parse().unwrap();
    let codec = tonic_prost::ProstCodec::<_, AuthenticateResponse>::default();
    Ok(grpc.unary(Request::new(request), path, codec).await?.into_inner().token)
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

#[test]
fn tracking_broadcasts_only_permitted_keys() {
    let (_cluster, addr) = one_member(&[]);
    let mut writer = Redis::connect(&addr);
    let mut reader = Redis::connect(&addr);
    assert_eq!(writer.call("ACL SETUSER app on nopass ~app:* +@all"), "+OK");
    assert!(reader.call("HELLO 3 AUTH app x;CLIENT TRACKING ON BCAST NOLOOP;SET app:own 1").ends_with("+OK"));
    assert_eq!(writer.call("MSET secret 1 app:k 1"), "+OK");
    assert_eq!(reader.call("PING"), ">2 $10 invalidate *1 $5 app:k");
}
