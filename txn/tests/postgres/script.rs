//! Runs a test that is written as SQL, with the expected results in between.
//!
//! | a line that starts with | runs the SQL before it in a new session, and |
//! |---|---|
//! | `=` | compares the last line of its output |
//! | `!` | expects an error with this text |
//! | `>` | expects the next transaction of the outbox, or `nothing`; a record is shown as `topic key value` |

use std::collections::VecDeque;
use std::mem;

use super::*;

pub(crate) async fn check(script: &str) {
    check_on(&migrated(&[]), "postgres", script).await;
}

/// Runs the migration, the script and the reader without a superuser.
pub(crate) async fn check_as_owner(script: &str) {
    let server = Postgres::start();
    server.sql(&format!("{OWNER} SET ROLE owner; {MIGRATION}"));
    check_on(&server, "owner", script).await;
}

async fn check_on(server: &Postgres, role: &str, script: &str) {
    let mut outbox = outbox(&format!("{}?user={role}", server.url()));
    let mut pending = String::new();
    let mut waiting = VecDeque::<String>::new();
    for line in script.lines().map(str::trim) {
        let (sign, expected) = line.split_once(' ').unwrap_or((line, ""));
        if !matches!(sign, "=" | "!" | ">") {
            assert!(waiting.is_empty(), "unexpected before {line}: {waiting:?}");
            pending.extend([line, "\n"]);
            continue;
        }
        let sql = format!("SET ROLE {role}; {}", mem::take(&mut pending));
        if sign == "!" {
            let error = server.try_sql(&sql).expect_err(&sql);
            assert!(error.contains(expected), "{sql}{error}");
            continue;
        }
        let output = server.sql(&sql);
        if sign == "=" {
            assert_eq!(output.lines().last().unwrap_or_default(), expected, "{sql}");
        } else {
            waiting.extend(drained(&mut outbox).await.iter().map(|calls| shortened(calls)));
            assert_eq!(waiting.pop_front().as_deref().unwrap_or("nothing"), expected, "{sql}");
        }
    }
    assert!(pending.trim().is_empty() && waiting.is_empty(), "unchecked at the end: {pending}{waiting:?}");
}

fn shortened(calls: &str) -> String {
    calls.replace("MQ.PRODUCE ", "").replace(" (always)", "")
}
