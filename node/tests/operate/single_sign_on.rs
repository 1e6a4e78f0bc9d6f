//! Tokens of an OpenID Connect issuer on every port. `tests/clients/sso` adds unmodified clients, TLS and Kubernetes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use parking_lot::Mutex;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};
use triune_kv::pb::etcdserverpb as pb;
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::watch_client::WatchClient;
use triune_member::clock::wall_ms;
use triune_mq::wire::{ErrorCode, FetchRequest, SaslAuthenticateRequest, SaslHandshakeRequest};

use crate::connections::create;
use crate::harness::{Cluster, Server, TIMEOUT, triune, until};
use crate::kafka::client::{Client as Kafka, batch, fetch, produce, values};
use crate::records::find;
use crate::redis::Redis;
use crate::{channel, runtime};

const EXPIRED: &str = "-NOAUTH Authentication required: the token has expired.";
const ROOT: &str = "--user=root:secret";

#[test]
fn a_token_gives_its_roles_on_every_port_and_nothing_else() {
    let site = Site::start(&[]);
    // The groups make it larger than the 16 KiB that a client may otherwise send before its login.
    let groups = (0..400).map(|n| format!("{n:040}")).chain(["app".into(), "root".into(), "rights:local".into()]);
    let token = site.issuer.token(json!({ "sub": "local", "groups": Vec::from_iter(groups) }));
    assert!(token.len() > 20 << 10);

    let mut redis = site.redis(&token);
    assert_eq!(redis.call("ACL WHOAMI;SET app1 v;MULTI;KV.PUT app2 v"), "$10 oidc:local +OK +OK +QUEUED");
    assert!(redis.call("EXEC").starts_with("*1 "));
    for denied in ["SET local v", "KV.PUT local v", "ACL LIST"] {
        assert!(redis.call(denied).starts_with("-NOPERM"), "{denied}");
    }
    assert!(redis.call(&format!("HELLO 3 AUTH root {token}")).starts_with('%'));
    assert_eq!(redis.call("ACL WHOAMI"), "$10 oidc:local");

    assert_eq!(site.authenticate(&token).unwrap(), token);
    site.put(&token, "app").unwrap();
    assert_eq!(site.put(&token, "local").unwrap_err().code(), Code::PermissionDenied);

    let mut kafka = site.kafka(&token);
    kafka.create("app");
    assert_eq!(kafka.metadata("local", true).topics[0].error_code, ErrorCode::TOPIC_AUTHORIZATION_FAILED);
    let other = site.issuer.token(json!({ "sub": "other" }));
    assert_eq!(
        log_in(&mut kafka, &other).unwrap_err(),
        "Authentication failed: a connection cannot change its subject"
    );
    assert!(kafka.is_closed());

    assert!(site.page("/cache?key=app1", &token).contains("oidc:local"));
    assert!(site.page("/cache?key=local", &token).starts_with("HTTP/1.0 403"));
    assert!(site.page("/metrics", &token).starts_with("HTTP/1.0 403"));
    assert!(site.command(&token, "user list").unwrap_err().contains("permission denied"));

    // A subject's own entry adds permissions, and its removal reaches open connections.
    let pod = site.issuer.token(json!({ "sub": "system:serviceaccount:shop:web", "groups": [] }));
    assert!(site.put(&pod, "pod").unwrap_err().message().contains("has no role, or is disabled"));
    site.as_root("user add oidc:system:serviceaccount:shop:web --prefix pod");
    site.put(&pod, "pod").unwrap();
    let mut redis = site.redis(&pod);
    site.as_root("user remove oidc:system:serviceaccount:shop:web");
    assert_eq!(redis.call("GET pod"), "CLOSED");
    assert!(site.put(&pod, "pod").is_err());
}

#[test]
fn a_rejection_shows_the_claim_and_a_role_covers_all_stores() {
    let site = Site::start(&["--oidc-role-prefix=triune-"]);
    let rejection = |claims| site.put(&site.issuer.token(claims), "order").unwrap_err().message().to_owned();
    let audience = rejection(json!({ "aud": "account" }));
    assert!(audience.ends_with(r#"aud is "account", expected "triune""#), "{audience}");
    let path = rejection(json!({ "groups": ["/triune-shop"] }));
    assert!(path.ends_with(r#""triune-ROLE" with an existing role in groups, which is ["/triune-shop"]"#), "{path}");

    site.as_root("role add shop --prefix order");
    let token = site.issuer.sign(1, "Ed25519", json!({ "groups": ["triune-shop"] }));
    site.put(&token, "order").unwrap();
    assert_eq!(site.redis(&token).call("SET order 1"), "+OK");
    site.kafka(&token).create("orders");
    assert!(site.run("role add shop --all", ROOT).unwrap_err().contains("already exists"));
    assert!(site.run("role set shop --role root", ROOT).unwrap_err().contains("another role"));
    assert!(site.run("role set shop --read-only", ROOT).unwrap_err().contains("specify all of its permissions"));

    site.as_root("role set shop --kv invoice");
    assert_eq!(site.put(&token, "order").unwrap_err().code(), Code::PermissionDenied);
    site.put(&token, "invoice").unwrap();
    assert!(site.run("role list", ROOT).unwrap().contains("invoice"));
    site.as_root("role remove shop");
    site.put(&token, "invoice").unwrap_err();

    site.as_root("role add monitor");
    let monitor = site.issuer.token(json!({ "groups": ["triune-monitor"] }));
    assert!(site.page("/metrics", &monitor).starts_with("HTTP/1.0 200"));
}

#[test]
fn a_bad_token_is_rejected_with_the_reason_and_is_never_logged() {
    let site = Site::start(&["--log-level=debug"]);
    let issuer = &site.issuer;
    let bad = [
        (issuer.token(json!({ "exp": 1 })), "the token has expired"),
        (issuer.token(json!({ "aud": "other" })), "the token is for another audience"),
        (issuer.token(json!({ "iss": "other" })), "the token is from another issuer"),
        (issuer.token(json!({ "events": {} })), "the token is not a bearer token"),
        (issuer.sign(1, "none", json!({})), "the token names no supported algorithm"),
        (issuer.sign(1, "HS256", json!({})), "the token names no supported algorithm"),
        (issuer.token(json!({ "filler": "x".repeat(37 << 10) })), "the token is larger than 48 KiB"),
    ];
    for (token, reason) in &bad {
        let in_header = site.put(token, "app").unwrap_err();
        let answers = [
            Redis::open(&site.cluster.redis_addrs()[0]).unwrap().call(&format!("AUTH {token}")),
            log_in(&mut Kafka::connect(&site.cluster.kafka_addrs()[0]), token).unwrap_err(),
            site.authenticate(token).unwrap_err().message().into(),
            format!("{} {:?}", in_header.message(), in_header.metadata()),
            site.page("/metrics", token),
            site.command(token, "group list").unwrap_err(),
        ];
        for answer in answers {
            assert!(answer.contains(reason) && !answer.contains(signature(token)), "{reason}: {answer}");
        }
    }
    // etcd's clients log in again only after this text.
    for token in [bad[0].0.as_str(), "forgotten"] {
        assert_eq!(site.put(token, "app").unwrap_err().message(), "etcdserver: invalid auth token");
    }
    site.cluster.await_log(0, "the token has expired");
    let log = site.cluster.log_text(0);
    assert!(bad.iter().all(|(token, _)| !log.contains(signature(token))));
}

#[test]
fn each_rejected_token_has_one_entry_in_the_audit_log_and_a_subject_has_its_name_there() {
    let site = Site::start(&["--oidc-allow-root=true"]);
    let (redis_addr, kafka_addr) = (&site.cluster.redis_addrs()[0], &site.cluster.kafka_addrs()[0]);
    let bad = site.issuer.token(json!({ "aud": "other" }));
    assert!(Redis::open(redis_addr).unwrap().call(&format!("AUTH {bad} {bad}")).starts_with("-WRONGPASS"));
    log_in(&mut Kafka::connect(kafka_addr), &bad).unwrap_err();
    // After a handshake in version 0, the token has no header.
    let mut ancient = Kafka::connect(kafka_addr);
    ancient.call_in_version(0, &SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() });
    let message = bearer_message(&bad);
    ancient.0.write_all(&[&(message.len() as u32).to_be_bytes(), message.as_bytes()].concat()).unwrap();
    assert!(ancient.is_closed());
    site.authenticate(&bad).unwrap_err();
    site.put(&bad, "app").unwrap_err();
    runtime().block_on(async {
        let mut client = WatchClient::new(channel(&site.cluster.endpoints()[0]));
        let mut watch = client.watch(with(&bad, tokio_stream::iter([create("app")]))).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().canceled);
    });
    for path in ["/api/status", "/metrics"] {
        assert!(site.page(path, &bad).starts_with("HTTP/1.0 401"), "{path}");
    }

    let anna = site.issuer.token(json!({}));
    assert!(site.redis(&anna).call("GET local").starts_with("-NOPERM"));
    site.kafka(&anna).metadata("local", false);
    site.put(&anna, "local").unwrap_err();
    assert!(site.page("/api/status", &anna).starts_with("HTTP/1.0 403"));
    site.await_audit(
        "denial",
        &[
            "- login - 1",
            "admin GET - 1",
            "admin GET oidc:anna 1",
            "etcd Authenticate - 1",
            "etcd Put - 1",
            "etcd Put oidc:anna 1",
            "etcd Watch - 1",
            "kafka Metadata oidc:anna 1",
            "kafka SaslAuthenticate - 2",
            "redis auth - 1",
            "redis get oidc:anna 1",
        ],
    );

    let admin = site.issuer.token(json!({ "sub": "ida", "groups": ["root"] }));
    assert_eq!(site.redis(&admin).call("ACL SETUSER ben"), "+OK");
    for command in ["topic create orders", "user remove ben", "cluster-name shop"] {
        site.command(&admin, command).unwrap();
    }
    for port in ["redis", "kafka", "etcd", "admin"] {
        let fields = [("port", port), ("user", "oidc:ida")];
        until(&format!("{port} has an entry of the subject"), || find(&site.audit("administration"), &fields));
    }
    let top = site.run("top", ROOT).unwrap();
    assert!(top.contains("oidc:ida"), "{top}");

    let acl_log = site.redis(&admin).call("ACL LOG");
    for kept in [site.audit("denial").to_string(), acl_log] {
        assert!(!kept.contains("eyJ"), "{kept}");
    }
}

#[test]
fn a_new_key_works_immediately_and_known_keys_outlive_the_issuer() {
    let site = Site::start(&["--oidc-allow-root=true"]);
    let issuer = &site.issuer;
    let old = issuer.token(json!({}));
    site.put(&old, "app").unwrap();

    // All these logins wait for the same few loads.
    let (began, loads) = (Instant::now(), issuer.state.lock().loads);
    let mut strangers = Vec::from_iter((0..20).map(|_| Redis::open(&site.cluster.redis_addrs()[0]).unwrap()));
    for (key, stranger) in (10..).zip(&mut strangers) {
        stranger.send(format!("AUTH {}\r\n", issuer.sign(key, "EdDSA", json!({}))));
    }
    for stranger in &mut strangers {
        assert_eq!(stranger.reply(), "-WRONGPASS the token is signed with an unknown key");
    }
    assert!(issuer.state.lock().loads - loads <= 1 + began.elapsed().as_secs() / 2);

    issuer.state.lock().key = Some(2);
    site.put(&issuer.sign(2, "EdDSA", json!({})), "app").unwrap();

    issuer.state.lock().key = None;
    let unavailable = site.put(&old, "app").unwrap_err();
    assert_eq!(unavailable.code(), Code::Unavailable, "{unavailable}");
    let admin = issuer.sign(2, "EdDSA", json!({ "groups": ["root"] }));
    assert!(site.page("/metrics", &admin).contains("triune_oidc_reload_failed 1"));
    for command in ["user list", "group list", "topic list"] {
        site.command(&admin, command).unwrap();
    }
}

#[test]
fn after_its_token_a_client_is_answered_stays_connected_and_must_log_in_again() {
    let site = Site::start(&["--oidc-grace-period=2s"]);
    let lasting = site.issuer.token(json!({}));
    let (mut writer, mut producer) = (site.redis(&lasting), site.kafka(&lasting));
    producer.create("app");
    let [mut idle, mut blocked, mut subscriber] = [(); 3].map(|()| site.redis(&lasting));
    let [mut idle_kafka, mut fetching, mut careless] = [(); 3].map(|()| site.kafka(&lasting));

    // Only local calls happen while this token is valid.
    let ends_ms = wall_ms() + 4_000;
    let brief = site.issuer.token(json!({ "exp": ends_ms as f64 / 1e3 }));
    for redis in [&mut blocked, &mut subscriber, &mut idle] {
        assert_eq!(redis.call(&format!("AUTH {brief}")), "+OK");
    }
    for kafka in [&mut idle_kafka, &mut fetching, &mut careless] {
        assert!((1..=4_000).contains(&log_in(kafka, &brief).unwrap()));
    }
    blocked.send("BLPOP app 0\r\n");
    fetching.send(&fetch("app", 0, 600_000));
    assert!(subscriber.call("SUBSCRIBE app").ends_with(":1"));
    let runtime = runtime();
    let [(_requests, mut watch), (requests, mut extended)] = [(); 2].map(|()| {
        runtime.block_on(async {
            let (requests, to_send) = tokio::sync::mpsc::channel(1);
            requests.send(create("app")).await.unwrap();
            let mut client = WatchClient::new(channel(&site.cluster.endpoints()[0]));
            let mut watch = client.watch(with(&brief, ReceiverStream::new(to_send))).await.unwrap().into_inner();
            assert!(!watch.message().await.unwrap().unwrap().canceled);
            (requests, watch)
        })
    });

    until("the token ends", || (idle.call("GET app1") == EXPIRED && wall_ms() > ends_ms).then_some(()));
    assert_eq!(site.put(&brief, "app").unwrap_err().code(), Code::Unauthenticated);
    let _has_ended_already = runtime.block_on(requests.send(create("app"))).is_err();
    assert_eq!(writer.call("RPUSH app job"), ":1");
    assert_eq!(blocked.reply(), "*2 $3 app $3 job");
    until("the login ends at a pause", || (blocked.call("LLEN app") == EXPIRED).then_some(()));
    producer.produce(&produce("app", batch("record"))).unwrap();
    assert_eq!(values(fetching.receive::<FetchRequest>().1).unwrap(), ["record"]);
    careless.send(&produce("app", batch("late")));
    assert!(careless.is_closed());

    for stream in [&mut extended, &mut watch] {
        let ending = runtime.block_on(async { tokio::time::timeout(TIMEOUT, stream.message()).await });
        let ending = ending.unwrap().unwrap_err();
        assert_eq!((ending.code(), ending.message()), (Code::Unavailable, "etcdserver: the token has expired"));
    }
    assert!(wall_ms() >= ends_ms + 1_900, "the watch has had no grace time");
    assert_eq!(subscriber.reply(), "CLOSED");

    assert_eq!(idle.call(&format!("AUTH {lasting};LLEN app")), "+OK :0");
    log_in(&mut idle_kafka, &lasting).unwrap();
    assert_eq!(idle_kafka.fetch("app", 0, 0).unwrap(), ["record"]);

    let fields = [("operation", "Produce"), ("user", "oidc:anna")];
    until("the late Produce has an entry", || find(&site.audit("denial"), &fields));
}

/// One member that trusts an issuer. The role `app` and the local user `local` may use the names that begin like theirs.
struct Site {
    cluster: Cluster,
    issuer: Issuer,
}

impl Site {
    fn start(flags: &[&'static str]) -> Self {
        let issuer = Issuer::start();
        let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
        let password = cluster.dir().join("password");
        std::fs::write(&password, "secret").unwrap();
        cluster.flag(format!("--root-password-file={}", password.display()).leak());
        cluster.flag(format!("--oidc-issuer={}", issuer.url).leak());
        let has_prefix = flags.iter().any(|flag| flag.starts_with("--oidc-role-prefix"));
        let prefix = (!has_prefix).then_some(&"--oidc-role-prefix=");
        for flag in ["--oidc-audience=triune", "--oidc-roles-claim=groups"].iter().chain(prefix).chain(flags) {
            cluster.flag(flag);
        }
        cluster.bootstrap();

        let site = Self { cluster, issuer };
        site.as_root("user add local --prefix local --no-password");
        runtime().block_on(async {
            let mut auth = AuthClient::new(channel(&site.cluster.endpoints()[0]));
            let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
            let root = auth.authenticate(login).await.unwrap().into_inner().token;
            auth.role_add(with(&root, pb::AuthNameRequest { name: "app".into() })).await.unwrap();
            for space in ["", ".triune/cache/*/", ".triune/channel/", ".triune/mq/"] {
                let (key, range_end) = (format!("{space}app").into(), format!("{space}apq").into());
                let perm = Some(pb::Permission { perm_type: 2, key, range_end });
                let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm };
                auth.role_grant_permission(with(&root, grant)).await.unwrap();
            }
        });
        site
    }

    fn as_root(&self, words: &str) {
        self.run(words, ROOT).unwrap();
    }

    /// Returns the audit log's entries of one kind.
    fn audit(&self, kind: &str) -> Value {
        let text = self.run(&format!("audit --kind={kind} --limit=999 --json"), ROOT).unwrap();
        serde_json::from_str::<Value>(&text).unwrap()["entries"].take()
    }

    /// Waits until the entries of one kind represent as many requests as `expected`, and compares them. Each text has
    /// the port, the operation, the user and the count.
    fn await_audit(&self, kind: &str, expected: &[&str]) {
        let total: u64 = expected.iter().map(|text| text.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum();
        let counts = until("all requests have their entries", || {
            let mut counts = BTreeMap::<String, u64>::new();
            for entry in self.audit(kind).as_array().unwrap() {
                let request = ["port", "operation", "user"].map(|field| entry[field].as_str().unwrap_or("-")).join(" ");
                *counts.entry(request).or_default() += entry["count"].as_u64().unwrap();
            }
            (counts.values().sum::<u64>() >= total).then_some(counts)
        });
        assert_eq!(Vec::from_iter(counts.iter().map(|(request, count)| format!("{request} {count}"))), expected);
    }

    fn command(&self, token: &str, words: &str) -> Result<String, String> {
        let file = self.cluster.dir().join("token");
        std::fs::write(&file, format!("{token}\n")).unwrap();
        self.run(words, &format!("--token-file={}", file.display()))
    }

    fn run(&self, words: &str, login: &str) -> Result<String, String> {
        let endpoints = format!("--endpoints={}", self.cluster.endpoints()[0]);
        let words = Vec::from_iter(words.split(' ').chain([login, &endpoints]));
        triune(&Vec::from_iter(words.iter().map(|word| word as &dyn AsRef<OsStr>)))
    }

    fn redis(&self, token: &str) -> Redis {
        let mut redis = Redis::open(&self.cluster.redis_addrs()[0]).unwrap();
        redis.send(format!("*2\r\n$4\r\nAUTH\r\n${}\r\n{token}\r\n", token.len()));
        assert_eq!(redis.reply(), "+OK");
        redis
    }

    fn kafka(&self, token: &str) -> Kafka {
        let mut kafka = Kafka::connect(&self.cluster.kafka_addrs()[0]);
        log_in(&mut kafka, token).unwrap();
        kafka
    }

    fn authenticate(&self, token: &str) -> Result<String, Status> {
        let login = pb::AuthenticateRequest { name: "root".into(), password: token.into() };
        let call = async { AuthClient::new(channel(&self.cluster.endpoints()[0])).authenticate(login).await };
        Ok(runtime().block_on(call)?.into_inner().token)
    }

    fn put(&self, token: &str, key: &'static str) -> Result<(), Status> {
        let put = with(token, pb::PutRequest { key: key.into(), ..Default::default() });
        runtime().block_on(async { KvClient::new(channel(&self.cluster.endpoints()[0])).put(put).await.map(drop) })
    }

    /// Returns the whole response of the admin port.
    fn page(&self, path: &str, token: &str) -> String {
        let mut socket = TcpStream::connect(&self.cluster.admin_addrs()[0]).unwrap();
        write!(socket, "GET {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n").unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }
}

/// Logs in with OAUTHBEARER, for the first time or again. Returns the lifetime in ms, or the error's text.
fn log_in(kafka: &mut Kafka, token: &str) -> Result<i64, String> {
    assert_eq!(kafka.call(&SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() }).error_code, ErrorCode::NONE);
    let response = kafka.call_newest(&SaslAuthenticateRequest { auth_bytes: bearer_message(token).into() });
    response.error_message.map_or(Ok(response.session_lifetime_ms), Err)
}

fn bearer_message(token: &str) -> String {
    format!("n,,\x01auth=Bearer {token}\x01logicalCluster=a\x01\x01")
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

fn signature(token: &str) -> &str {
    token.rsplit_once('.').unwrap().1
}

/// Serves discovery and one key on loopback, and signs tokens. A key is named by the byte that it is derived from.
struct Issuer {
    url: String,
    state: Arc<Mutex<Published>>,
}

struct Published {
    /// `None` while the issuer is down.
    key: Option<u8>,
    loads: u64,
}

impl Issuer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(Published { key: Some(1), loads: 0 }));
        let server = Self { url: url.clone(), state: Arc::clone(&state) };
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                server.answer(socket);
            }
        });
        Self { url, state }
    }

    fn answer(&self, mut socket: TcpStream) {
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let head =
            Vec::from_iter(BufReader::new(&socket).lines().map_while(Result::ok).take_while(|it| !it.is_empty()));
        let mut state = self.state.lock();
        let body = match (head.first().map(String::as_str), state.key) {
            (Some("GET /.well-known/openid-configuration HTTP/1.1"), Some(_)) => {
                json!({ "issuer": self.url, "jwks_uri": format!("{}/keys", self.url) })
            }
            (Some("GET /keys HTTP/1.1"), Some(key)) => {
                state.loads += 1;
                let x = BASE64.encode(pair(key).public_key());
                json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": key.to_string(), "x": x }] })
            }
            _ => return,
        };
        let _gone = write!(socket, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
    }

    /// Signs with the first key. Without `changes`, the token gives the role `app` for an hour.
    fn token(&self, changes: Value) -> String {
        self.sign(1, "EdDSA", changes)
    }

    fn sign(&self, key: u8, algorithm: &str, changes: Value) -> String {
        let exp = wall_ms() / 1_000 + 3_600;
        let mut claims = json!({ "iss": self.url, "aud": "triune", "sub": "anna", "groups": ["app"], "exp": exp });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let header = json!({ "alg": algorithm, "kid": key.to_string() });
        let signed = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{signed}.{}", BASE64.encode(pair(key).sign(signed.as_bytes())))
    }
}

fn pair(key: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[key; 32]).unwrap()
}
