//! A record as one line of JSON. `triune consume --json` prints it and `triune produce --json` reads it, so a pipe copies
//! records with all their parts. Bytes that are not UTF-8 are `{"base64": "..."}`.

use anyhow::{Context as _, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use triune_mq::RawRecord;

use super::client::Partition;

/// A line of input. A misspelt field is rejected, or its data would be dropped.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    #[serde(default, rename = "topic")]
    _topic: IgnoredAny,
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    partition: Option<i32>,
    timestamp_ms: Option<i64>,
    key: Option<Text>,
    value: Option<Text>,
    #[serde(default)]
    headers: Vec<Header>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    name: Text,
    value: Option<Text>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = r#"expected a string or {"base64": "..."}"#)]
enum Text {
    Plain(String),
    Encoded { base64: String },
}

pub(super) fn encode((topic, partition): &Partition, record: &RawRecord) -> Value {
    let text = |bytes: &[u8]| {
        str::from_utf8(bytes).map_or_else(|_| json!({ "base64": BASE64_STANDARD.encode(bytes) }), Value::from)
    };
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| json!({ "name": text(name), "value": value.as_deref().map(text) }));
    json!({
        "topic": topic,
        "partition": partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp_ms,
        "key": record.key.as_deref().map(text),
        "value": record.value.as_deref().map(text),
        "headers": Value::from_iter(headers),
    })
}

/// Returns the record of a line, and its partition if it names one. Without a timestamp, the record gets `now_ms`.
pub(super) fn decode(line: &[u8], now_ms: i64) -> anyhow::Result<(RawRecord, Option<i32>)> {
    // The parser sees one line at a time, so only its column is right.
    let invalid = |error: serde_json::Error| error.to_string().replace(" at line 1 column ", " at column ");
    let line: Line =
        serde_json::from_slice(line).map_err(|error| anyhow!("it is not a record in JSON: {}", invalid(error)))?;
    let nullable = |text: Option<Text>| text.map(Text::into_bytes).transpose();
    let header = |header: Header| Ok((header.name.into_bytes()?, nullable(header.value)?));
    let record = RawRecord {
        offset: 0,
        timestamp_ms: line.timestamp_ms.unwrap_or(now_ms),
        key: nullable(line.key)?,
        value: nullable(line.value)?,
        headers: line.headers.into_iter().map(header).collect::<anyhow::Result<_>>()?,
    };
    Ok((record, line.partition))
}

impl Text {
    fn into_bytes(self) -> anyhow::Result<Bytes> {
        match self {
            Self::Plain(text) => Ok(text.into()),
            Self::Encoded { base64 } => Ok(BASE64_STANDARD.decode(base64).context("it has invalid base64")?.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_record_is_read_with_all_its_parts() {
        let headers = vec![("a".into(), None), ("a".into(), Some(Bytes::from_static(b"\xff\n")))];
        let record = RawRecord { offset: 0, timestamp_ms: 7, key: Some(Bytes::new()), value: None, headers };
        let line = encode(&("t".into(), 2), &record).to_string();
        assert_eq!(decode(line.as_bytes(), 0).unwrap(), (record, Some(2)));
    }

    #[test]
    fn other_json_is_rejected() {
        for line in ["", "7", r#"{"vaule": "x"}"#, r#"{"value": 7}"#, r#"{"key": {"base64": "!"}}"#] {
            assert!(decode(line.as_bytes(), 0).is_err(), "{line}");
        }
    }
}
