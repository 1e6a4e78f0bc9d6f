//! The SQL migration repeats a rule of the cache, so that a mistake fails in the application. The two must agree.

use std::collections::BTreeMap;

use triune_cache::internal::Command;

#[test]
fn the_migration_allows_exactly_the_data_commands_that_write_and_publish() {
    let list = triune_txn::postgres::MIGRATION.split_once("arities constant jsonb := '").unwrap().1;
    let allowed: BTreeMap<&str, i32> = serde_json::from_str(list.split_once('\'').unwrap().0).unwrap();
    let writes = Command::rows().filter(|command| command.is_data() && command.is_write() || command.name == "publish");
    // `INVALIDATE` has its own SQL function.
    let writes = writes.filter(|command| command.name != "invalidate");
    assert_eq!(allowed, writes.map(|command| (command.name, command.arity)).collect(), "update migration/calls.sql");
}
