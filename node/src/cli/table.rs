//! The tables that the commands print.

use crate::printable::printable;

/// Columns as wide as their widest cell, two spaces apart.
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(head: &[&str]) -> Self {
        Self { rows: vec![head.iter().map(|&cell| cell.to_owned()).collect()] }
    }

    /// Makes a table from the columns and cells that the console shows.
    pub(super) fn of<const COLUMNS: usize>(
        head: [&str; COLUMNS],
        rows: impl Iterator<Item = [String; COLUMNS]>,
    ) -> Self {
        let mut table = Self { rows: vec![head.map(str::to_uppercase).into()] };
        for row in rows {
            table.push(row.into());
        }
        table
    }

    /// Adds a row. One with fewer cells than the header is a remark and does not widen the columns.
    pub(super) fn push(&mut self, mut row: Vec<String>) {
        for cell in &mut row {
            *cell = printable(cell);
        }
        self.rows.push(row);
    }

    fn width(&self, column: usize) -> usize {
        let columns = self.rows.first().map_or(0, Vec::len);
        let whole = self.rows.iter().filter(|row| row.len() == columns || column == 0);
        whole.filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, row) in self.rows.iter().enumerate() {
            let cells =
                row.iter().enumerate().map(|(column, cell)| format!("{cell:<width$}", width = self.width(column)));
            let line = cells.collect::<Vec<_>>().join("  ");
            write!(f, "{}{}", if at == 0 { "" } else { "\n" }, line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_remarks_widen_nothing() {
        let mut table = Table::new(&["A", "BB", "C"]);
        table.push(vec!["xxx".into(), "y".into(), "z".into()]);
        table.push(vec!["q".into(), "a long remark".into()]);
        assert_eq!(table.to_string(), "A    BB  C\nxxx  y   z\nq    a long remark");
    }
}
