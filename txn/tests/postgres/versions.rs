//! The migration over a schema of another version.

use super::server::run;
use super::*;

/// The dump of the database, without its random key.
fn dump(server: &Postgres) -> Vec<String> {
    let dump = run(server.program("pg_dump").arg(server.url())).unwrap();
    dump.lines().filter(|line| !line.starts_with('\\')).map(str::to_owned).collect()
}

fn set_version(version: u8) -> String {
    format!("CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql AS 'SELECT {version}'")
}

#[test]
fn a_rejected_migration_changes_nothing_and_says_what_to_do() {
    let server = Postgres::start();
    let migration = format!("SET ROLE owner; {MIGRATION}");
    server.sql(&format!("{OWNER} {migration} {}", call("waiting")));
    for (obstacle, advice) in [
        (set_version(7).as_str(), "the database has version 7"),
        (set_version(4).as_str(), "from an earlier build"),
        ("DROP FUNCTION triune.version", "from an earlier build"),
        ("REVOKE ALL ON FUNCTION pg_current_wal_insert_lsn FROM PUBLIC", "wal_level"),
    ] {
        server.sql(obstacle);
        let before = dump(&server);
        let error = server.try_sql(&migration).unwrap_err();
        assert!(error.contains(advice), "{error}");
        assert!(dump(&server) == before, "{advice}");
    }
}

#[tokio::test]
async fn a_schema_of_an_earlier_build_is_not_read() {
    let server = migrated(&[]);
    server.sql(&set_version(4));
    let error = outbox(&server.url()).read(1, 1).await.unwrap_err().to_string();
    assert!(error.contains("until the schema is upgraded"), "{error}");
}

#[test]
fn a_schema_that_another_role_has_prepared_is_rejected() {
    let server = Postgres::start();
    server.sql(
        "CREATE ROLE other; CREATE SCHEMA triune AUTHORIZATION other; SET ROLE other;
        CREATE FUNCTION triune.version() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RAISE 'it has run'; END $$",
    );
    assert!(server.try_sql(MIGRATION).unwrap_err().contains("belongs to another role"));
}
