//! The change of a tracked row, as PostgreSQL returns it. Any role that may track a table can write one.

use triune_txn::postgres::decode_change;

use super::cap::Cap;

/// The elements are separated by `|`, and an empty one is `NULL`.
pub(super) fn change(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    let elements = Vec::from_iter(text.split('|').map(|element| Some(element).filter(|it| !it.is_empty())));
    Cap::RENDERED.check(input.len(), || decode_change(&elements))
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let values = [
        ("1700 786438", "-12.50"),
        ("1700 -1", "1.5"),
        ("17 -1", r#""\\x00ff""#),
        ("1009 -1", r#""{{a,NULL},{""b c"",d}}""#),
        ("1114 3", r#""0044-03-15 12:00:00.5 BC""#),
        ("1184 -1", r#""2020-01-02 03:04:05+00""#),
        ("1266 -1", "03:04:05-02:30"),
    ];
    let mut seeds = Vec::new();
    for format in ["json", "debezium", "debezium_with_schema"] {
        seeds.extend(values.map(|(kind, value)| {
            format!("1|t|{format}|u|{{id}}|(1,)|(1,{value})|k:{{v}}|default||public||t||23 -1 id|{kind} v").into_bytes()
        }));
    }
    seeds
}
