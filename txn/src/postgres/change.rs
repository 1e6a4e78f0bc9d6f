//! Change data capture (CDC): renders a row change in a tracked table as calls: a `DEL` for each cache key, and then
//! the records. It does no I/O.
//!
//! The trigger stores only what it alone knows, so the application's transaction does not pay for an envelope. The same
//! row always gives the same bytes: every timestamp in a record is that of the commit.
//!
//! | format | key | value | a delete |
//! |---|---|---|---|
//! | `json` | the filled template | the row; the header `op` names the operation | a tombstone |
//! | `debezium` | `{"id":1}` | Debezium's change event | an event, then a tombstone |
//! | `debezium_with_schema` | as above, in `{"schema":…,"payload":…}` | likewise | likewise |

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::source::Call;

/// The position of a row of `triune.calls` in commit order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) txn: i64,
    pub(super) n: i64,
    pub(super) seq: i64,
    /// Unix time in microseconds.
    pub(super) committed_us: i64,
}

impl Origin {
    /// Creates a call for this row. A record gets the commit timestamp.
    pub(super) fn call(self, db: u8, mut args: Vec<Bytes>, invalidates: bool) -> Call {
        if args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"MQ.PRODUCE")) {
            args.extend([Bytes::from_static(b"TIMESTAMP"), Bytes::from((self.committed_us / 1_000).to_string())]);
        }
        Call { db, args, invalidates, number: self.n }
    }
}

/// The column `change` of `triune.calls`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change<'a> {
    /// A JSON object with `db`, `schema` and `table`.
    source: &'a str,
    topic: &'a str,
    format: &'a str,
    /// `c`, `u`, `d` or `r`. `None` if the change only invalidates.
    op: Option<&'a str>,
    key: Option<&'a str>,
    before: Option<&'a str>,
    after: Option<&'a str>,
    /// The cache keys of the old row and of the new one.
    cache_keys: [Option<&'a str>; 2],
    /// A JSON object with Kafka Connect's fields of the `key` and of the `row`.
    schemas: &'a str,
    /// The trace context of the statement that has made the change.
    traceparent: Option<&'a str>,
}

impl<'a> Change<'a> {
    pub(super) fn new(elements: &[Option<&'a str>]) -> Self {
        // Counted from 1, as in `migration.sql`.
        let at = |position: usize| elements.get(position - 1).copied().flatten();
        // A row that is too large or cannot be converted has no record. `triune.settle` moves it to `triune.rejected`.
        let has_problem = at(10).is_some();
        Self {
            source: at(1).unwrap_or_default(),
            topic: at(2).unwrap_or_default(),
            format: at(3).unwrap_or_default(),
            op: at(4).filter(|_| !has_problem),
            key: at(5),
            before: at(6),
            after: at(7),
            cache_keys: [at(8), at(9)],
            schemas: at(11).unwrap_or_default(),
            traceparent: at(12),
        }
    }

    /// Returns the calls. `db` is the database of the cache keys.
    pub(super) fn render(&self, origin: Origin, db: u8) -> Vec<Call> {
        let [old, new] = self.cache_keys;
        let cache_keys = old.into_iter().chain(new.filter(|_| new != old));
        let deletions = cache_keys.map(|key| origin.call(db, words(&["DEL", key]), true));
        let records = match (self.op, self.format) {
            (None, _) => Vec::new(),
            (Some(op), "debezium" | "debezium_with_schema") => self.debezium(op, origin),
            (Some(op), _) => vec![self.json(op)],
        };
        deletions.chain(records.into_iter().map(|args| origin.call(0, args, false))).collect()
    }

    fn json(&self, op: &str) -> Vec<Bytes> {
        let (name, value) = match op {
            "c" => ("insert", self.after),
            "d" => ("delete", None),
            "r" => ("read", self.after),
            _ => ("update", self.after),
        };
        let mut args = self.produce(self.key, value);
        args.extend(words(&["HEADER", "op", name]));
        args
    }

    fn debezium(&self, op: &str, origin: Origin) -> Vec<Vec<Bytes>> {
        let mut key = self.key.map(str::to_owned);
        let mut value = self.event(op, origin);
        if self.format == "debezium_with_schema" {
            key = key.map(|key| with_schema(&self.key_schema(), &key));
            value = with_schema(&self.event_schema(), &value);
        }
        let mut records = vec![self.produce(key.as_deref(), Some(value.as_str()))];
        // The tombstone lets compaction remove the key.
        if op == "d" && key.is_some() {
            records.push(self.produce(key.as_deref(), None));
        }
        records
    }

    fn produce(&self, key: Option<&str>, value: Option<&str>) -> Vec<Bytes> {
        let mut args = vec!["MQ.PRODUCE", self.topic, key.unwrap_or_default(), value.unwrap_or_default()];
        args.extend(key.is_none().then_some("NOKEY"));
        args.extend(value.is_none().then_some("NOVALUE"));
        if let Some(traceparent) = self.traceparent {
            args.extend(["HEADER", "traceparent", traceparent]);
        }
        words(&args)
    }

    /// The fields are in Debezium's order. A topic's name has no character that JSON escapes.
    fn event(&self, op: &str, origin: Origin) -> String {
        let [db, schema, table] = ["db", "schema", "table"].map(|name| member(self.source, name).unwrap_or("null"));
        format!(
            concat!(
                r#"{{"before":{before},"after":{after},"source":{{"version":"{version}","connector":"postgresql","#,
                r#""name":"{topic}","ts_ms":{ms},"snapshot":"{is_snapshot}","db":{db},"sequence":null,"ts_us":{us},"#,
                r#""ts_ns":{ns},"schema":{schema},"table":{table},"txId":{xid},"lsn":{seq},"xmin":null}},"#,
                r#""transaction":null,"op":"{op}","ts_ms":{ms},"ts_us":{us},"ts_ns":{ns}}}"#,
            ),
            before = self.before.unwrap_or("null"),
            after = self.after.unwrap_or("null"),
            version = VERSION,
            topic = self.topic,
            is_snapshot = op == "r",
            db = db,
            schema = schema,
            table = table,
            xid = origin.txn >> 20,
            seq = origin.seq,
            op = op,
            ms = origin.committed_us / 1_000,
            us = origin.committed_us,
            ns = origin.committed_us.saturating_mul(1_000),
        )
    }

    fn key_schema(&self) -> String {
        let fields = member(self.schemas, "key").unwrap_or("[]");
        format!(r#"{{"type":"struct","fields":{fields},"optional":false,"name":"{}.Key"}}"#, self.topic)
    }

    fn event_schema(&self) -> String {
        let topic = self.topic;
        let fields = member(self.schemas, "row").unwrap_or("[]");
        let [before, after] = ["before", "after"].map(|field| {
            format!(r#"{{"type":"struct","fields":{fields},"optional":true,"name":"{topic}.Value","field":"{field}"}}"#)
        });
        let fields = format!("[{before},{after},{EVENT_FIELDS}]");
        format!(r#"{{"type":"struct","fields":{fields},"optional":false,"name":"{topic}.Envelope","version":2}}"#)
    }
}

/// What Kafka Connect's `JsonConverter` writes with `schemas.enable=true`.
fn with_schema(schema: &str, payload: &str) -> String {
    format!(r#"{{"schema":{schema},"payload":{payload}}}"#)
}

fn words(texts: &[&str]) -> Vec<Bytes> {
    texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect()
}

/// Returns the JSON text of one member of a JSON object.
fn member<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(object).ok()?;
    members.remove(name).map(RawValue::get)
}

/// `source.version`. It is not the release's number, because a part must have the same size in every release.
const VERSION: &str = "triune-2";

/// The schemas of an event's fields after `before` and `after`.
const EVENT_FIELDS: &str = concat!(
    r#"{"type":"struct","fields":["#,
    r#"{"type":"string","optional":false,"field":"version"},"#,
    r#"{"type":"string","optional":false,"field":"connector"},"#,
    r#"{"type":"string","optional":false,"field":"name"},"#,
    r#"{"type":"int64","optional":false,"field":"ts_ms"},"#,
    r#"{"type":"string","optional":true,"name":"io.debezium.data.Enum","version":1,"#,
    r#""parameters":{"allowed":"true,last,false,incremental"},"default":"false","field":"snapshot"},"#,
    r#"{"type":"string","optional":false,"field":"db"},"#,
    r#"{"type":"string","optional":true,"field":"sequence"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_us"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ns"},"#,
    r#"{"type":"string","optional":false,"field":"schema"},"#,
    r#"{"type":"string","optional":false,"field":"table"},"#,
    r#"{"type":"int64","optional":true,"field":"txId"},"#,
    r#"{"type":"int64","optional":true,"field":"lsn"},"#,
    r#"{"type":"int64","optional":true,"field":"xmin"}"#,
    r#"],"optional":false,"name":"io.debezium.connector.postgresql.Source","field":"source"},"#,
    r#"{"type":"struct","fields":["#,
    r#"{"type":"string","optional":false,"field":"id"},"#,
    r#"{"type":"int64","optional":false,"field":"total_order"},"#,
    r#"{"type":"int64","optional":false,"field":"data_collection_order"}"#,
    r#"],"optional":true,"name":"event.block","version":1,"field":"transaction"},"#,
    r#"{"type":"string","optional":false,"field":"op"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ms"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_us"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ns"}"#,
);

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin = Origin { txn: (700 << 20) + 1, n: 3, seq: 9, committed_us: 5_006 };
    const FIELD: &str = r#"{"type":"int32","optional":false,"field":"id"}"#;

    /// Renders a change of the table `t`, after setting these elements of it.
    fn rendered(format: &str, elements: &[(usize, &str)]) -> Vec<String> {
        let schemas = format!(r#"{{"key": [{FIELD}], "row": [{FIELD},{FIELD}]}}"#);
        let source = r#"{"db": "shop", "table": "t", "schema": "public"}"#;
        let mut all: [Option<&str>; 11] = [None; 11];
        for &(position, text) in [(1, source), (2, "top"), (3, format), (11, schemas.as_str())].iter().chain(elements) {
            all[position - 1] = Some(text);
        }
        let calls = Change::new(&all).render(ORIGIN, 8);
        assert!(calls.iter().all(|call| call.number == 3 && call.invalidates == (call.db == 8)));
        calls.iter().map(|call| String::from_utf8(call.args.join(&b' ')).unwrap()).collect()
    }

    #[test]
    fn each_cache_key_is_deleted_once_even_if_there_is_no_record() {
        assert_eq!(rendered("json", &[(8, "a"), (9, "b")]), ["DEL a", "DEL b"]);
        assert_eq!(rendered("json", &[(8, "a"), (9, "a")]), ["DEL a"]);
        assert_eq!(rendered("json", &[(4, "c"), (9, "b"), (10, "too large")]), ["DEL b"]);
    }

    #[test]
    fn a_json_record_is_the_row_or_a_tombstone() {
        let update = rendered("json", &[(4, "u"), (5, "1"), (6, "hash"), (7, "{}"), (8, "a")]);
        assert_eq!(update, ["DEL a", "MQ.PRODUCE top 1 {} HEADER op update TIMESTAMP 5"]);
        let delete = rendered("json", &[(4, "d"), (5, "1"), (6, "hash")]);
        assert_eq!(delete, ["MQ.PRODUCE top 1  NOVALUE HEADER op delete TIMESTAMP 5"]);
        assert_eq!(rendered("json", &[(4, "r"), (7, "{}")]), ["MQ.PRODUCE top  {} NOKEY HEADER op read TIMESTAMP 5"]);
    }

    #[test]
    fn a_debezium_delete_is_an_event_and_a_tombstone() {
        let event = concat!(
            r#"MQ.PRODUCE top {"id":1} {"before":{"id":1},"after":null,"source":{"version":"triune-2","#,
            r#""connector":"postgresql","name":"top","ts_ms":5,"snapshot":"false","db":"shop","sequence":null,"#,
            r#""ts_us":5006,"ts_ns":5006000,"schema":"public","table":"t","txId":700,"lsn":9,"xmin":null},"#,
            r#""transaction":null,"op":"d","ts_ms":5,"ts_us":5006,"ts_ns":5006000} TIMESTAMP 5"#,
        );
        let delete = rendered("debezium", &[(4, "d"), (5, r#"{"id":1}"#), (6, r#"{"id":1}"#)]);
        assert_eq!(delete, [event, r#"MQ.PRODUCE top {"id":1}  NOVALUE TIMESTAMP 5"#]);
    }

    #[test]
    fn a_schema_wraps_the_key_and_the_value() {
        let record = rendered("debezium_with_schema", &[(4, "r"), (5, r#"{"id":1}"#), (7, "{}")]).remove(0);
        let args: Vec<_> = record.split(' ').collect();
        let schema = format!(r#"{{"type":"struct","fields":[{FIELD}],"optional":false,"name":"top.Key"}}"#);
        assert_eq!(args[2], format!(r#"{{"schema":{schema},"payload":{{"id":1}}}}"#));

        let [schema, payload] = ["schema", "payload"].map(|name| member(args[3], name).unwrap());
        assert_eq!(member(schema, "name"), Some(r#""top.Envelope""#));
        assert!(schema.contains(&format!(r#"[{FIELD},{FIELD}],"optional":true,"name":"top.Value","field":"after""#)));
        assert_eq!(member(member(payload, "source").unwrap(), "snapshot"), Some(r#""true""#));
    }
}
