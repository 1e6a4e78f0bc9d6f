//! A listing that is printed as a table, or with `--json` as an array with one object for each row.

use clap::Args;
use serde_json::Value;

use super::table::Table;
use crate::printable::printable;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Format {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

pub(super) struct Listing<const COLUMNS: usize> {
    head: [&'static str; COLUMNS],
    rows: Vec<[Value; COLUMNS]>,
}

impl<const COLUMNS: usize> Listing<COLUMNS> {
    /// Makes an empty listing with these column names. In JSON, the column `NEXT OFFSET` is the field `next_offset`.
    pub(super) const fn new(head: [&'static str; COLUMNS]) -> Self {
        Self { head, rows: Vec::new() }
    }

    pub(super) fn push(&mut self, row: [Value; COLUMNS]) {
        self.rows.push(row);
    }

    pub(super) fn render(&self, format: Format) -> String {
        if format.json { self.to_json().to_string() } else { self.to_table().to_string() }
    }

    pub(super) fn to_json(&self) -> Value {
        let fields = self.head.map(|column| column.to_lowercase().replace(' ', "_"));
        self.rows.iter().map(|row| Value::from_iter(fields.clone().into_iter().zip(row.clone()))).collect()
    }

    pub(super) fn to_table(&self) -> Table {
        let mut table = Table::new(&self.head);
        for row in &self.rows {
            table.push(row.iter().map(cell).collect());
        }
        table
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        // A cell can hold a name that a client chose, such as a topic's. It must not be able to control the terminal.
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}
