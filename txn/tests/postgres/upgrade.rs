//! The migration over version 2 of the schema, whose script is frozen in `schema-2.sql`.

use super::server::run;
use super::*;

/// Settles all that waits, as the previous release would. The first transaction is rejected.
const SETTLE: &str = "SELECT triune.settle(NULL, 0, 'ours', 1, array_agg(txn ORDER BY seq), array_agg(9e18::bigint),
    '{no}', '{}', '{}', '{}', NULL, NULL) FROM triune.commits";

fn with_version_2() -> Postgres {
    let server = Postgres::start();
    server.sql(&format!(
        "{OWNER} CREATE ROLE app; CREATE ROLE source LOGIN; SET ROLE owner; {}
        SELECT triune.allow('app', 'invalidate'), triune.allow('source', 'source');
        CREATE TABLE t (id int PRIMARY KEY, pin text); GRANT ALL ON t TO app;
        SELECT triune.track('t', 't', 'k{{id}}', 0, exclude => '{{pin}}', filter => 'id > 0', backfill => false);
        INSERT INTO t VALUES (1, ''); INSERT INTO t VALUES (2, ''); SELECT triune.invalidate(0, 'old');",
        include_str!("schema-2.sql")
    ));
    server
}

fn migrate(server: &Postgres) -> Result<String, String> {
    server.try_sql(&format!("SET ROLE owner; {MIGRATION}"))
}

/// The dump of the schema, without its random key.
fn dump(server: &Postgres) -> Vec<String> {
    let dump = run(server.program("pg_dump").args(["--schema-only", "--no-privileges", &server.url()])).unwrap();
    dump.lines().filter(|line| !line.starts_with('\\')).map(str::to_owned).collect()
}

#[tokio::test]
async fn tracks_rights_the_position_rejected_calls_and_the_history_are_kept() {
    let server = with_version_2();
    server.sql(&format!("{SETTLE}; ALTER TABLE t RENAME pin TO code"));
    migrate(&server).unwrap();
    migrate(&server).unwrap();
    let mut outbox = outbox(&format!("{}?user=source", server.url()));
    assert_eq!(read(&mut outbox).await, Page { position: position(1), ..Page::default() });

    let rewind = Settlement { rewind: Some(position(0)), ..Settlement::default() };
    assert!(outbox.settle(&position(1), &position(2), &rewind).await.unwrap());
    assert_eq!(outbox.retry().await.unwrap(), 1);
    server.sql("SET ROLE app; INSERT INTO t VALUES (3, ''); INSERT INTO t VALUES (-4, '')");
    assert!(server.try_sql("SET ROLE app; TABLE triune.pending").is_err());
    server.sql("SET ROLE app; SELECT triune.invalidate(0, 'new')");
    assert!(server.try_sql("SET ROLE app; SELECT triune.delete('k')").is_err());
    let key = |key: &str| format!("INVALIDATE {key} (always)");
    let row = |id: u8| format!(r#"INVALIDATE k{id} (always), MQ.PRODUCE t {id} {{"id":{id}}} HEADER op insert"#);
    assert_eq!(drained(&mut outbox).await, [key("k1"), row(2), key("old"), row(1), row(3), key("k-4"), key("new")]);
    call_the_rest(&mut outbox).await;

    let new = Postgres::start();
    new.sql(&format!(
        "{OWNER} SET ROLE owner; {MIGRATION} CREATE TABLE t (id int PRIMARY KEY, code text);
        SELECT triune.track('t', 't', 'k{{id}}', 0, exclude => '{{code}}', filter => 'id > 0', backfill => false)"
    ));
    assert_eq!(dump(&server).into_iter().zip(dump(&new)).find(|(upgraded, new)| upgraded != new), None);
}

#[test]
fn a_refusal_changes_nothing_and_says_what_to_do() {
    let server = with_version_2();
    for (obstacle, advice) in [
        ("", "apply what waits"),
        (&format!("{SETTLE}; ALTER TABLE t RENAME id TO number"), "the track of public.t cannot be kept"),
        ("ALTER TABLE t OWNER TO app", "a member of the role that owns it"),
        ("REVOKE ALL ON FUNCTION pg_current_wal_insert_lsn FROM PUBLIC", "wal_level"),
    ] {
        server.sql(obstacle);
        let before = dump(&server);
        let error = migrate(&server).unwrap_err();
        assert!(error.contains(advice), "{error}");
        assert!(dump(&server) == before, "{advice}");
    }
}
