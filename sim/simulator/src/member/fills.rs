//! Cache-aside with fill tokens. Its commands are appended to the transactions of `cache.rs`.
//!
//! One key stands for a row of a database, and another for its copy. A client loads the row with its miss, and stores it
//! two calls later. An update of the row deletes the copy in the same transaction. The checker requires:
//!
//! 1. The copy is missing or equals the row.
//! 2. No token is issued twice.

use std::collections::BTreeSet;

use triune_sim::Counters;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 3] = ["fill stored", "fill rejected", "fill hit"];

/// Looks up the copy, and loads the row.
pub const LOOKUP: &str = "FILL.GET {t}copy 2000 0\nGET {t}row\n";

/// A row that a client has loaded after a miss.
#[derive(Debug)]
pub struct Load {
    token: String,
    row: String,
}

#[derive(Default)]
pub struct FillChecker {
    tokens: BTreeSet<String>,
}

/// Returns the commands that change the row.
pub fn update(value: u64) -> String {
    format!("SET {{t}}row {value}\nDEL {{t}}copy\n")
}

impl Load {
    /// Returns the commands that store the row, and read both keys.
    pub fn store(&self) -> String {
        format!("FILL.SET {{t}}copy {} {}\nGET {{t}}copy\nGET {{t}}row\n", self.token, self.row)
    }
}

impl FillChecker {
    /// Checks the replies to [`LOOKUP`] or to [`Load::store`]. Returns what the client must store.
    pub fn check(&mut self, replies: &[u8], counters: &mut Counters) -> Result<Option<Load>, &'static str> {
        let text = String::from_utf8_lossy(replies);
        let lines: Vec<_> = text.lines().filter(|line| *line == NULL || !line.starts_with('$')).collect();
        let (row, rest) = lines.split_last().ok_or("no replies to a fill")?;
        let row = if *row == NULL { "none" } else { *row };
        let copy = match *rest {
            ["*-1"] => return Ok(None),
            ["*2", NULL, token] => {
                if !self.tokens.insert(token.to_owned()) {
                    return Err("a fill token was issued twice");
                }
                return Ok(Some(Load { token: token.to_owned(), row: row.to_owned() }));
            }
            ["*2", copy, NULL] => {
                counters.hit("fill hit");
                copy
            }
            [":1", copy] if copy != NULL => {
                counters.hit("fill stored");
                copy
            }
            [":0", copy] => {
                counters.hit("fill rejected");
                copy
            }
            _ => return Err("malformed replies to a fill"),
        };
        if copy == NULL || copy == row { Ok(None) } else { Err("a stale fill") }
    }
}

const NULL: &str = "$-1";
