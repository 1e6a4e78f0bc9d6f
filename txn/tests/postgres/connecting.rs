//! TLS, passwords, several hosts, unresponsive servers and poolers.

use std::net::TcpListener;
use std::process::{Child, Stdio};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use triune_txn::postgres::Error;

use super::server::{as_owner, free_port, run, wait_for};
use super::*;

/// Returns whether the connection is encrypted.
async fn connect(text: &str) -> Result<bool, Error> {
    let session = text.parse::<Connector>().unwrap().connect().await?;
    Ok(session.query("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()", &[]).await?[0].get(0))
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Its certificate names only `localhost`, and `ca.pem` issued it. The user `me` needs the password `se:cret`.
fn secured() -> Postgres {
    let server = Postgres::start();
    let authority = authority();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &authority).unwrap();
    server.write("server.crt", &certificate.pem());
    server.write("server.key", &key.serialize_pem());
    server.write("ca.pem", &authority.pem());
    server.write("pg_hba.conf", "host all postgres all trust\nhost all me all scram-sha-256");
    server.append("postgresql.conf", "ssl = on");
    server.sql("SET password_encryption = 'scram-sha-256'; CREATE ROLE me LOGIN PASSWORD 'se:cret'");
    server.crash();
    server.restart();
    server
}

#[tokio::test]
async fn each_sslmode_checks_what_it_does_in_libpq() {
    let server = secured();
    let plain = Postgres::start();
    server.write("other.pem", &authority().pem());
    for (host, mode, roots, expected) in [
        ("127.0.0.1", "disable", "", Ok(false)),
        ("127.0.0.1", "prefer", "", Ok(true)),
        ("127.0.0.1", "require", "", Ok(true)),
        ("127.0.0.1", "require", "other.pem", Err("the CA file")),
        ("127.0.0.1", "verify-ca", "ca.pem", Ok(true)),
        ("127.0.0.1", "verify-ca", "other.pem", Err("the CA file")),
        ("127.0.0.1", "verify-full", "ca.pem", Err("not valid for 127.0.0.1")),
        ("localhost", "verify-full", "ca.pem", Ok(true)),
        ("localhost", "verify-full", "other.pem", Err("the CA file")),
        ("localhost", "verify-full", "missing.pem", Err("cannot read")),
        ("localhost", "verify-full", "server.key", Err("contains no certificate")),
    ] {
        let roots = if roots.is_empty() { String::new() } else { server.dir.join(roots).display().to_string() };
        let url = format!("{}?host={host}&sslmode={mode}&sslrootcert={roots}", server.url());
        match (connect(&url).await, expected) {
            (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{url}: {error}"),
            (result, expected) => {
                assert_eq!(result.map_err(|error| error.to_string()), expected.map_err(Into::into), "{url}")
            }
        }
    }
    assert_eq!(connect(&plain.url()).await, Ok(false));
    let error = connect(&format!("{}?sslmode=require", plain.url())).await.unwrap_err();
    assert!(error.to_string().contains("does not support TLS"), "{error}");
}

#[tokio::test]
async fn scram_takes_the_password_from_the_url_or_a_file_that_may_change() {
    let server = secured();
    let login = format!("host=127.0.0.1 port={} user=me dbname=postgres", server.port);
    assert_eq!(connect(&format!("{login} password=se:cret channel_binding=require")).await, Ok(true));
    connect(&format!("{login} password=se:cret channel_binding=require sslmode=disable")).await.unwrap_err();

    let file = server.write("passfile", "*:*:*:me:outdated");
    let connector: Connector = format!("{login} passfile={}", file.display()).parse().unwrap();
    let error = connector.connect().await.unwrap_err();
    assert!(error.is_denied() && !format!("{error:?}").contains("outdated"), "{error}");
    server.write("passfile", &format!("127.0.0.1:{}:postgres:me:se\\:cret", server.port));
    connector.connect().await.unwrap();
}

/// A test must not change the environment of the others, so it runs itself again with the variable.
#[tokio::test]
async fn the_password_can_come_from_the_environment() {
    if let Ok(url) = std::env::var("TRIUNE_TEST_URL") {
        assert_eq!(connect(&url).await, Ok(true));
        return;
    }
    let server = secured();
    let mut again = std::process::Command::new(std::env::current_exe().unwrap());
    again.arg("the_password_can_come_from_the_environment").env("PGPASSWORD", "se:cret");
    assert!(run(again.env("TRIUNE_TEST_URL", format!("{}?user=me", server.url()))).unwrap().contains("1 passed"));
}

#[tokio::test]
async fn a_silent_host_and_a_standby_are_passed_over() {
    let primary = migrated(&[]);
    let standby = primary.standby();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let others = format!("127.0.0.1:{},127.0.0.1:{}", silent.local_addr().unwrap().port(), standby.port);
    let error = connect(&format!("postgres://postgres@{others}?connect_timeout=1")).await.unwrap_err().to_string();
    assert!(error.contains("no reply within 1 s") && error.contains("does not allow writes"), "{error}");
    connect(&format!("postgres://postgres@{others},127.0.0.1:{}?connect_timeout=2", primary.port)).await.unwrap();
    // A pooler can move a connection that is open.
    assert!(standby.try_sql("SELECT triune.read(1, 1, 1, NULL)").unwrap_err().contains("this server is a standby"));
}

#[tokio::test]
async fn a_call_without_a_reply_ends_and_the_next_one_connects_again() {
    let server = migrated(&[]);
    let mut outbox = outbox(&format!("{}?reply_timeout=2", server.url()));
    let lock = session(&server, "BEGIN; LOCK triune.state").await;
    assert!(outbox.read(1, 1).await.unwrap_err().to_string().contains("no reply within 2 s"));
    tokio::time::timeout(Duration::from_millis(100), outbox.read(1, 1)).await.unwrap_err();
    lock.execute("COMMIT").await.unwrap();
    assert_eq!(read(&mut outbox).await, Page::default());
}

#[tokio::test]
async fn a_serializable_default_changes_nothing_and_a_failed_commit_is_an_error() {
    let server = migrated(&["default_transaction_isolation = serializable"]);
    let mut outbox = outbox(&server.url());
    server.sql(&call("a"));
    assert_eq!(drained(&mut outbox).await, ["KV.DEL a"]);
    call_the_rest(&mut outbox).await;
    server.sql(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'at the commit'; END $$;
        CREATE CONSTRAINT TRIGGER a AFTER UPDATE ON triune.state INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION fail()",
    );
    let error = outbox.settle(&position(1), &position(2), &Settlement::default()).await.unwrap_err();
    assert!(error.to_string().contains("at the commit"), "{error}");
    assert_eq!(read(&mut outbox).await.position, position(1));
}

struct Pooler(Child);

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn calls_and_reads_work_through_a_pooler_in_transaction_mode() {
    let server = migrated(&[]);
    let port = free_port();
    // The pooler assigns sessions round robin, so consecutive statements of a client use different ones.
    let settings = format!(
        "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
        listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\nserver_round_robin = 1\n",
        server.port
    );
    let mut pgbouncer = as_owner("pgbouncer");
    pgbouncer.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap())).stderr(Stdio::null());
    let _pooler = Pooler(pgbouncer.arg(server.write("pgbouncer.ini", &settings)).spawn().unwrap());
    wait_for("PgBouncer", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    let url = format!("postgres://postgres@127.0.0.1:{port}/postgres");
    let connector: Connector = url.parse().unwrap();
    let one = connector.connect().await.unwrap();
    let two = connector.connect().await.unwrap();
    let mut outbox = outbox(&url);
    for _ in 0..10 {
        one.execute(&format!("BEGIN; {}", call("a"))).await.unwrap();
        two.execute(&call("b")).await.unwrap();
        one.execute(&format!("{} COMMIT", call("c"))).await.unwrap();
        assert_eq!(outbox.backlog().await.unwrap().transactions, 2);
        assert_eq!(drained(&mut outbox).await, ["KV.DEL b", "KV.DEL a, KV.DEL c"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_outbox_with_a_lifetime_hangs_up_while_it_is_not_used() {
    let server = migrated(&[]);
    let mut connector: Connector = server.url().parse().unwrap();
    connector.set_outbox_lifetime(Duration::from_millis(100));
    let mut outbox = PostgresOutbox::new(connector);
    for _ in 0..2 {
        read(&mut outbox).await;
        server.wait_until("SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'client backend'");
    }
}
