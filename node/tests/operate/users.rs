//! Authentication and permissions on the etcd port and on the pages.

use bytes::Bytes;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Status, Streaming};
use triune_kv::pb::etcdserverpb as pb;

use super::connections::create;
use super::{channel, runtime};
use crate::harness::{Cluster, Server, until_async};

const METHODS: &[(&str, &str)] = &include!("../../../kv/proto/generated/grpc_methods.rs");
const PASSWORD: &str = "root-secret";

#[test]
fn without_credentials_no_call_and_no_page_shows_anything() {
    runtime().block_on(async {
        let (cluster, root) = secured(&[]).await;
        root.put("key").await.unwrap();
        for (token, expected) in [("", "etcdserver: user name is empty"), ("unknown", "etcdserver: invalid auth token")]
        {
            let client = Client { token: token.into(), ..root.clone() };
            for (path, _) in METHODS {
                match *path {
                    "/etcdserverpb.Auth/AuthStatus" => {
                        let status: pb::AuthStatusResponse = client.call(path, ()).await.unwrap();
                        assert_eq!(
                            (status.enabled, status.auth_revision, status.header),
                            (true, 0, Some(Default::default()))
                        );
                    }
                    "/etcdserverpb.Watch/Watch" => {
                        let response: pb::WatchResponse = client.call(path, create("key")).await.unwrap();
                        assert!(response.cancel_reason.ends_with(expected), "{response:?}");
                        assert_eq!(response.header, Some(Default::default()));
                    }
                    "/etcdserverpb.Auth/Authenticate" => assert!(client.run(path, ()).await.is_err()),
                    _ if path.starts_with("/grpc.health") => client.run(path, ()).await.unwrap(),
                    _ => assert_eq!(client.run(path, ()).await.unwrap_err().message(), expected, "{path}"),
                }
            }
        }
        let (admin, app) = (&cluster.admin_addrs()[0], root.add_app("monitor").await);
        let bearer = |client: &Client| format!("Bearer {}", client.token);
        for (at, request, expected) in [
            (&root.endpoint, "GET /metrics", ["401", "200", "200", "200"]),
            (&root.endpoint, "GET /readyz", ["200"; 4]),
            (admin, "GET /metrics", ["401", "200", "200", "200"]),
            (admin, "GET /groups", ["401", "200", "200", "200"]),
            (admin, "POST /groups/0/probe", ["401", "403", "403", "200"]),
        ] {
            // The second is "app:app-secret".
            let logins = ["", "Basic YXBwOmFwcC1zZWNyZXQ=", &bearer(&app), &bearer(&root)];
            for (login, expected) in logins.into_iter().zip(expected) {
                assert_eq!(page_status(at, request, login).await, expected, "{request} with {login:?}");
            }
        }
        assert_eq!(root.run("Auth/AuthDisable", ()).await.unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(app.run("Maintenance/Snapshot", ()).await.unwrap_err().code(), Code::PermissionDenied);
        cluster.await_log(0, "login failed");
        let log = cluster.log_text(0);
        assert!(!log.contains("-secret") && !log.contains(&root.token), "{log}");
    });
}

#[test]
fn a_removed_role_cancels_a_watch_and_a_new_password_invalidates_a_token() {
    runtime().block_on(async {
        let (mut cluster, root) = secured(&[]).await;
        let app = Client { endpoint: cluster.endpoints().swap_remove(1), ..root.add_app("app").await };
        assert_eq!(app.put("other").await.unwrap_err().message(), "etcdserver: permission denied");
        for key in [".triune/cache/0/key", ".triune/mq/key//"] {
            let status = app.put(key).await.unwrap_err();
            assert!(status.code() == Code::PermissionDenied && status.message().ends_with("key\""), "{status}");
        }
        let mut watch: Streaming<pb::WatchResponse> =
            app.open("Watch/Watch", ["key", "other"].map(create)).await.unwrap();
        assert!(!watch.message().await.unwrap().unwrap().canceled);
        assert!(watch.message().await.unwrap().unwrap().cancel_reason.ends_with("permission denied"));
        app.put("key").await.unwrap();
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);

        root.run("Auth/RoleDelete", pb::AuthRoleRequest { role: "app".into() }).await.unwrap();
        root.put("key").await.unwrap();
        assert_eq!(watch.message().await.unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(page_status(&root.endpoint, "GET /metrics", &app.token).await, "403");

        let change =
            pb::AuthUserChangePasswordRequest { name: "app".into(), password: "new".into(), ..Default::default() };
        root.run("Auth/UserChangePassword", change).await.unwrap();
        assert_eq!(app.put("key").await.unwrap_err().code(), Code::Unauthenticated);
        assert!(app.login("app", "app-secret").await.is_err() && app.login("app", "new").await.is_ok());

        (1..3).for_each(|at| cluster.kill(at));
        let without_quorum = root.login("root", PASSWORD).await.unwrap();
        without_quorum.run("Maintenance/Status", ()).await.unwrap();
    });
}

#[test]
fn users_and_a_jwt_outlive_a_restart_and_no_file_holds_a_password() {
    runtime().block_on(async {
        // Any file is a secret for HS256.
        let (mut cluster, root) =
            secured(&["--auth-jwt-method=HS256", concat!("--auth-jwt-key=", env!("CARGO_MANIFEST_PATH"))]).await;
        let app = root.add_app("app").await;
        cluster.kill_all();
        let search = std::process::Command::new("grep").args(["-rqaF", "-e", "-secret"]).arg(cluster.data(0)).status();
        assert_eq!(search.unwrap().code(), Some(1));
        (0..3).for_each(|at| cluster.launch(at));
        until_async("the token works again", || async { app.put("key").await.ok() }).await;
        assert_eq!(app.put("other").await.unwrap_err().code(), Code::PermissionDenied);
    });
}

/// Starts a cluster that requires authentication, and logs in as `root`.
async fn secured(flags: &[&'static str]) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    let file = cluster.dir().join("password");
    std::fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    cluster.flag(format!("--root-password-file={}", file.display()).leak());
    flags.iter().for_each(|flag| cluster.flag(flag));
    (0..3).for_each(|at| cluster.launch(at));
    for at in cluster.admin_addrs() {
        until_async("the member is ready", || async {
            (page_status(&at, "GET /readyz", "").await == "200").then_some(())
        })
        .await;
    }
    let root =
        Client { endpoint: cluster.endpoints().swap_remove(0), token: String::new() }.login("root", PASSWORD).await;
    (cluster, root.unwrap())
}

#[derive(Clone)]
struct Client {
    endpoint: String,
    token: String,
}

impl Client {
    async fn login(&self, name: &str, password: &str) -> Result<Self, Status> {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let pb::AuthenticateResponse { token, .. } = self.call("Auth/Authenticate", request).await?;
        Ok(Self { token, ..self.clone() })
    }

    /// Adds the user `app` with a role that may read and write `key`, and logs in.
    async fn add_app(&self, role: &str) -> Self {
        let user = pb::AuthUserAddRequest { name: "app".into(), password: "app-secret".into(), ..Default::default() };
        let perm = Some(pb::Permission { perm_type: 2, key: "key".into(), range_end: Bytes::new() });
        self.run("Auth/UserAdd", user).await.unwrap();
        self.run("Auth/RoleAdd", pb::AuthNameRequest { name: role.into() }).await.unwrap();
        self.run("Auth/RoleGrantPermission", pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
            .await
            .unwrap();
        self.run("Auth/UserGrantRole", pb::AuthUserGrantRoleRequest { user: "app".into(), role: role.into() })
            .await
            .unwrap();
        self.login("app", "app-secret").await.unwrap()
    }

    async fn put(&self, key: &'static str) -> Result<(), Status> {
        self.run("KV/Put", pb::PutRequest { key: key.into(), ..Default::default() }).await
    }

    async fn run(&self, method: &str, request: impl Message + 'static) -> Result<(), Status> {
        self.call(method, request).await
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, Status> {
        self.open(method, [request]).await?.next().await.unwrap()
    }

    async fn open<R: Message + Default + 'static, const N: usize>(
        &self,
        method: &str,
        requests: [impl Message + 'static; N],
    ) -> Result<Streaming<R>, Status> {
        let path = if method.starts_with('/') { method.into() } else { format!("/etcdserverpb.{method}") };
        let mut request = Request::new(tokio_stream::iter(requests));
        request.metadata_mut().insert("token", self.token.parse().unwrap());
        let mut grpc = tonic::client::Grpc::new(channel(&self.endpoint));
        grpc.ready().await.unwrap();
        Ok(grpc.streaming(request, path.parse().unwrap(), tonic_prost::ProstCodec::default()).await?.into_inner())
    }
}

/// Returns the status code, or an empty string if nothing listens.
async fn page_status(at: &str, request: &str, authorization: &str) -> String {
    let Ok(mut socket) = tokio::net::TcpStream::connect(at).await else { return String::new() };
    let request = format!("{request} HTTP/1.1\r\nHost: test\r\nAuthorization: {authorization}\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut line = *b"HTTP/1.1 000";
    socket.read_exact(&mut line).await.unwrap();
    line[9..].escape_ascii().to_string()
}
