//! The JSON that Triune makes of a row's text.

use serde_json::{Value, json};

use super::*;

const ROW: &str = r#"SELECT 1 AS id, true AS "a ""b", E'x,"\\(\n\u0001ü)' AS text, '' AS empty, NULL::int AS nothing,
    'a'::char(3), 1e100::float8, 'NaN'::float4, -1.50 AS exact, 7::oid, '\x00ff'::bytea, '{"a": [1]}'::json, '-1234.5'::money,
    '{2024-02-29, 0044-03-15 BC, infinity, -infinity}'::date[], '{24:00, 01:02:03.04}'::time[], '01:02:03.4'::time(3) AS ms,
    '{01:02:03.4+05:30, 23:00-02}'::timetz[], '{1969-12-31 23:59:59.999999, 0001-01-01 BC, infinity}'::timestamp[],
    '{1960-01-01 00:00:00.5, -infinity}'::timestamp(3)[] AS stamp, '{2020-01-02 03:04:05.6+02, infinity}'::timestamptz[],
    '1 day'::interval, '[0:1][1:2]={{a,NULL},{"NULL","\"{,"}}'::varchar[], '{}'::int[], '{(1,1),(0,0);(2,2),(0,0)}'::box[],
    ARRAY['"a"', 'null']::jsonb[], 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'::uuid, '[1,2)'::int4range"#;

/// Statements that insert the row into a new tracked table.
fn tracked(row: &str, format: &str) -> String {
    format!(
        "CREATE TABLE t AS {row} LIMIT 0; SELECT triune.track('t', 't', key => '{{id}}', format => '{format}', backfill => false);
        INSERT INTO t {row};"
    )
}

async fn values(server: &Postgres) -> Vec<Value> {
    let calls = drain(&mut outbox(&server.url())).await.into_iter().flat_map(|waiting| waiting.calls);
    calls.map(|call| serde_json::from_slice(&call.args[3]).unwrap()).collect()
}

#[tokio::test]
async fn the_format_json_is_that_of_to_json() {
    let server = migrated(&["timezone = UTC"]);
    server.sql(&tracked(ROW, "json"));
    let record = drain(&mut outbox(&server.url())).await.remove(0).calls.remove(0);
    assert_eq!(record.args[3], server.sql("SELECT to_json(t) FROM t"));
}

/// The expected numbers come from PostgreSQL's own arithmetic.
#[tokio::test]
async fn the_format_debezium_converts_each_type() {
    let expected = r#"{"id":1,"a \"b":true,"text":"x,\"\\(\n\u0001ü)","empty":"","nothing":null,"bpchar":"a  ",
        "float8":1e+100,"float4":"NaN","exact":"-1.50","oid":7,"bytea":"AP8=","json":"{\"a\": [1]}","money":"-1234.50",
        "date":[19782,-735160,2146033979,-2147472691],"time":[86400000000,3723040000],"ms":3723400,
        "timetz":["19:32:03.4Z","01:00:00Z"],"timestamp":[-1,-62167219200000000,9223372036854775807],
        "stamp":[-315619199500,-9223372036832400000],"timestamptz":["2020-01-02T01:04:05.600000Z","infinity"],
        "interval":"1 day","varchar":["a",null,"NULL","\"{,"],"int4":[],"box":["(1,1),(0,0)","(2,2),(0,0)"],
        "array":["\"a\"","null"],"uuid":"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11","int4range":"[1,2)"}"#;
    let expected: Value = expected.parse().unwrap();
    let server = migrated(&[]);
    server.sql(&tracked(ROW, "debezium"));
    assert_eq!(values(&server).await[0]["after"], expected);
}

#[tokio::test]
async fn a_schema_has_decimals_and_requires_only_the_key() {
    let server = migrated(&[]);
    let row = "SELECT 1 AS id, '{0, 1.27, 1.28, -1.28, -1.29, NaN, -184467440737095516.16}'::numeric(30, 2)[] AS fixed,
        1.5 AS free, 1200::numeric(2, -2) AS round";
    server.sql(&tracked(row, "debezium_with_schema"));
    let value = values(&server).await.remove(0);
    let fixed = json!(["AA==", "fw==", "AIA=", "gA==", "/38=", null, "/wAAAAAAAAAA"]);
    let free = json!({"scale": 1, "value": "Dw=="});
    assert_eq!(value["payload"]["after"], json!({"id": 1, "fixed": fixed, "free": free, "round": "DA=="}));
    let fields = value["schema"]["fields"][1]["fields"].as_array().unwrap();
    assert_eq!(fields[1]["items"]["parameters"], json!({"scale": "2", "connect.decimal.precision": "30"}));
    assert!(fields.iter().all(|field| field["optional"] == (field["field"] != "id")));
}

#[tokio::test]
async fn the_position_rises_within_a_transaction_and_with_a_retry() {
    let server = migrated(&[]);
    server.sql(&format!("BEGIN; {} UPDATE t SET n = 1; COMMIT", tracked("SELECT 1 AS id, 0 AS n", "debezium")));
    let mut events = values(&server).await;
    server.sql("UPDATE t SET n = 2");
    let mut outbox = outbox(&server.url());
    let page = read(&mut outbox).await;
    let rejection = Settlement { rejected: vec![(page.transactions[0].id, "no".into())], ..Settlement::default() };
    assert!(outbox.settle(&page.position, &position(2), &rejection).await.unwrap());
    outbox.retry().await.unwrap();
    events.extend(values(&server).await);
    assert_eq!(Vec::from_iter(events.iter().map(|event| &event["source"]["lsn"])), [1, 2, 20_001]);
}
