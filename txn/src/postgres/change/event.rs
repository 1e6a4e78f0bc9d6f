//! Makes the records of a change. Every timestamp in them is that of the commit.
//!
//! | format | key | value | a delete |
//! |---|---|---|---|
//! | `json` | the filled template | the row; the header `op` names the operation | a tombstone |
//! | `debezium` | `{"id":1}` | Debezium's change event | an event, then a tombstone |
//! | `debezium_with_schema` | as above, in `{"schema":…,"payload":…}` | likewise | likewise |

use bytes::Bytes;

use super::Format;
use super::value::quoted;

/// Where a row of `triune.calls` comes from.
#[derive(Clone, Copy, Debug)]
pub(in crate::postgres) struct Origin<'a> {
    pub(in crate::postgres) database: &'a str,
    pub(in crate::postgres) txn: i64,
    /// `source.lsn`, which rises with each record that is applied.
    pub(in crate::postgres) lsn: i64,
    /// Unix time in microseconds.
    pub(in crate::postgres) committed_us: i64,
}

/// The change of one key.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct Event<'a> {
    pub(super) topic: &'a str,
    pub(super) format: Format,
    /// `c`, `u`, `d` or `r`.
    pub(super) op: &'a str,
    pub(super) key: Option<String>,
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
    /// The names of the schema and the table, as JSON.
    pub(super) table: [String; 2],
    /// Kafka Connect's `fields` of the key and of the row.
    pub(super) key_fields: String,
    pub(super) row_fields: String,
    /// The trace context of the statement that has made the change.
    pub(super) traceparent: Option<&'a str>,
}

impl Event<'_> {
    /// Returns an `MQ.PRODUCE` for each record.
    pub(in crate::postgres) fn records(&self, origin: Origin<'_>) -> Vec<Vec<Bytes>> {
        if self.format == Format::Json { vec![self.json()] } else { self.debezium(origin) }
    }

    /// How many bytes of the records can differ when the same change is read again.
    pub(in crate::postgres) fn varying_bytes(&self, origin: Origin<'_>) -> usize {
        if self.format == Format::Json { 0 } else { origin.lsn.to_string().len() + quoted(origin.database).len() }
    }

    pub(super) fn json_bytes(&self) -> usize {
        [&self.key, &self.before, &self.after].into_iter().flatten().map(String::len).sum()
    }

    fn json(&self) -> Vec<Bytes> {
        let name = match self.op {
            "c" => "insert",
            "d" => "delete",
            "r" => "read",
            _ => "update",
        };
        let mut args = self.produce(self.key.as_deref(), self.after.as_deref());
        args.extend(words(&["HEADER", "op", name]));
        args
    }

    fn debezium(&self, origin: Origin<'_>) -> Vec<Vec<Bytes>> {
        let mut key = self.key.clone();
        let mut value = self.event(origin);
        if self.format == Format::DebeziumWithSchema {
            key = key.map(|key| with_schema(&self.key_schema(), &key));
            value = with_schema(&self.event_schema(), &value);
        }
        let mut records = vec![self.produce(key.as_deref(), Some(value.as_str()))];
        // The tombstone lets compaction remove the key.
        if self.op == "d" && key.is_some() {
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
    fn event(&self, origin: Origin<'_>) -> String {
        let [schema, table] = &self.table;
        format!(
            concat!(
                r#"{{"before":{before},"after":{after},"source":{{"version":"{version}","connector":"postgresql","#,
                r#""name":"{topic}","ts_ms":{ms},"snapshot":"{is_snapshot}","db":{db},"sequence":null,"ts_us":{us},"#,
                r#""ts_ns":{ns},"schema":{schema},"table":{table},"txId":{xid},"lsn":{lsn},"xmin":null}},"#,
                r#""transaction":null,"op":"{op}","ts_ms":{ms},"ts_us":{us},"ts_ns":{ns}}}"#,
            ),
            before = self.before.as_deref().unwrap_or("null"),
            after = self.after.as_deref().unwrap_or("null"),
            version = VERSION,
            topic = self.topic,
            is_snapshot = self.op == "r",
            db = quoted(origin.database),
            schema = schema,
            table = table,
            xid = origin.txn >> 20,
            lsn = origin.lsn,
            op = self.op,
            ms = origin.committed_us / 1_000,
            us = origin.committed_us,
            ns = origin.committed_us.saturating_mul(1_000),
        )
    }

    fn key_schema(&self) -> String {
        let fields = &self.key_fields;
        format!(r#"{{"type":"struct","fields":{fields},"optional":false,"name":"{}.Key"}}"#, self.topic)
    }

    fn event_schema(&self) -> String {
        let topic = self.topic;
        let fields = &self.row_fields;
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

/// `source.version`. It is not the release's number, because a part must have the same size in every release.
const VERSION: &str = "triune-3";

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
    use super::super::Change;
    use super::*;

    #[test]
    fn a_debezium_delete_is_an_event_and_a_tombstone() {
        let elements = "1|top|debezium|d|{id}|(1)|||default||public||t||23 -1 id".split('|');
        let elements = Vec::from_iter(elements.map(|text| Some(text).filter(|text| !text.is_empty())));
        let origin = Origin { database: "shop", txn: (700 << 20) + 1, lsn: 9, committed_us: 5_006 };
        let records = Change(&elements).decode().event.unwrap().records(origin);
        let records = Vec::from_iter(records.iter().map(|args| String::from_utf8(args.join(&b' ')).unwrap()));
        let event = concat!(
            r#"MQ.PRODUCE top {"id":1} {"before":{"id":1},"after":null,"source":{"version":"triune-3","#,
            r#""connector":"postgresql","name":"top","ts_ms":5,"snapshot":"false","db":"shop","sequence":null,"#,
            r#""ts_us":5006,"ts_ns":5006000,"schema":"public","table":"t","txId":700,"lsn":9,"xmin":null},"#,
            r#""transaction":null,"op":"d","ts_ms":5,"ts_us":5006,"ts_ns":5006000}"#,
        );
        assert_eq!(records, [event, r#"MQ.PRODUCE top {"id":1}  NOVALUE"#]);
    }
}
