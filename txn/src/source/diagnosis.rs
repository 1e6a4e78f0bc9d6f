//! Finds the failed commands of a batch whose replies were lost with the member that committed it.
//!
//! Replies are not replicated. But a command that has met a key of another type has left that key as it was, so a read
//! for the same type still fails. This misses other errors, and assumes that no client has replaced the key since.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::outbox::Call;

/// Returns a read for each command that needs a key of one type, with the index of that command.
pub(super) fn type_checks(calls: &[Call]) -> Vec<(usize, Call)> {
    let mut checks = Vec::new();
    // What a later command may have replaced says nothing about an earlier one.
    let mut replaced = BTreeSet::new();
    for (index, call) in calls.iter().enumerate().rev() {
        if call.args.first().is_some_and(|name| replaces_other_keys(name)) {
            break;
        }
        let [name, key, ..] = &call.args[..] else { continue };
        match read_for(name) {
            None if name == "MQ.PRODUCE" => {}
            None => replaced.extend(call.args.iter().map(|arg| (call.db, &arg[..]))),
            Some(_) if replaced.contains(&(call.db, &key[..])) => {}
            Some(read) => checks.push((index, Call { args: vec![Bytes::from(read), key.clone()], ..*call })),
        }
    }
    checks.reverse();
    checks
}

/// These commands can replace keys that they do not name, or keys of another database.
fn replaces_other_keys(command: &[u8]) -> bool {
    matches!(&command.to_ascii_uppercase()[..], b"FLUSHDB" | b"FLUSHALL" | b"SWAPDB" | b"COPY")
}

/// These commands never delete their key or change its type.
fn read_for(command: &[u8]) -> Option<&'static str> {
    Some(match &command.to_ascii_uppercase()[..] {
        b"LPUSH" | b"RPUSH" | b"LPUSHX" | b"RPUSHX" | b"LINSERT" | b"LSET" => "LLEN",
        b"SADD" => "SCARD",
        b"ZADD" | b"ZINCRBY" | b"GEOADD" => "ZCARD",
        b"HSET" | b"HSETNX" | b"HMSET" | b"HINCRBY" | b"HINCRBYFLOAT" => "HLEN",
        b"XADD" => "XLEN",
        b"APPEND" | b"INCR" | b"INCRBY" | b"INCRBYFLOAT" | b"DECR" | b"DECRBY" | b"SETBIT" | b"SETRANGE" | b"PFADD" => {
            "STRLEN"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_checked_unless_a_later_command_may_have_replaced_it() {
        let call = |text: &'static str| Call {
            db: 3,
            args: text.split(' ').map(Bytes::from).collect(),
            invalidates: false,
            number: 0,
        };
        let calls = ["SADD a 1", "lpush b 1", "MSET c 1 a 1", "RPUSH a 1", "MQ.PRODUCE b b b"].map(call);
        assert_eq!(type_checks(&calls), [(1, call("LLEN b")), (3, call("LLEN a"))]);
        assert_eq!(type_checks(&["SADD a 1", "flushdb", "RPUSH a 1"].map(call)), [(2, call("LLEN a"))]);
    }
}
