//! Bytes from a Redis client, and the cache's saved forms.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_cache::internal::acl::Rules;
use triune_cache::internal::{Batch, Command, encode_request};
use triune_cache::testing::{Durable, Loader, Parser, ProtocolError, ReplyPolicy, Stamp};

use super::cap::Cap;

/// The requests must not depend on how the stream is split. They then run on a replica, whose rows must load again.
pub(super) fn stream(input: &[u8]) -> bool {
    let (commands, error) = normalize(input, input.len().max(1));
    assert_eq!(normalize(input, 1), (commands.clone(), error));
    assert_eq!(normalize(&commands, 7), (commands.clone(), None));

    let mut replica = Durable::default();
    let batch = Batch { db: 8, commands: commands.into(), bytes_max: 1 << 16, ..Batch::default() };
    replica.apply(&batch, Stamp { now_ms: 1_000, seed: 1 }, ReplyPolicy::Collect);
    let before = replica.keyspace().stats();
    let after = reloaded(&mut replica).keyspace().stats();
    assert_eq!((after.used_bytes, after.databases), (before.used_bytes, before.databases));
    error.is_none()
}

/// Parses `input` in chunks and encodes the requests again.
fn normalize(input: &[u8], piece: usize) -> (Vec<u8>, Option<ProtocolError>) {
    let mut parser = Parser::default();
    let mut start = 0;
    let mut encoded = Vec::new();
    for end in (0..input.len()).step_by(piece).chain([input.len()]) {
        loop {
            // An inline argument takes 2 bytes on the wire and up to 34 in memory.
            match Cap::BUFFERED.check(input.len(), || parser.parse(&input[start..end])) {
                Ok(Some(request)) => {
                    encode_request(&request, &mut encoded);
                    start += request.consumed;
                }
                Ok(None) => break,
                Err(error) => return (encoded, Some(error)),
            }
        }
    }
    (encoded, None)
}

pub(super) fn stream_seeds() -> Vec<Vec<u8>> {
    let with_keys = |command: &Command| {
        // Arguments for each key of `FILL`.
        ["s 1 2", "h f 1", "l 0 -1", "t t", "z 0 1", "p", "g 1 2 9 km", "x g c 0 1"]
            .map(|args| format!("{} {args}\n", command.name))
    };
    let inline = Command::all()
        .filter(|command| command.is_data())
        .map(|command| FILL.to_owned() + &with_keys(command).concat());
    inline.map(String::into_bytes).chain([normalize(FILL.as_bytes(), 1).0]).collect()
}

/// The stored text of ACL rules must parse again and mean the same.
pub(super) fn rules(input: &[u8]) -> bool {
    // An empty line of one byte becomes a selector of about 100.
    let parse = || str::from_utf8(input).ok()?.parse::<Rules>().ok();
    let Some(rules) = Cap::BUFFERED.check(16 * input.len(), parse) else { return false };
    let stored: Rules = rules.to_string().parse().unwrap();
    assert_eq!(stored.to_string(), rules.to_string());
    for line in FILL.lines() {
        let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        assert_eq!(stored.allows(&args), rules.allows(&args));
    }
    true
}

pub(super) fn rules_seeds() -> Vec<Vec<u8>> {
    vec!["nopass ~s %R~* %W~[h-l] &a* +@write -set +select|0 +client|id\nallkeys allchannels +@all -@hash".into()]
}

pub(super) fn rows(input: &[u8]) -> bool {
    let parts = super::split(input);
    let mut loader = Loader::default();
    // Loading builds tables, so it gets the factor of `Cap::RECOVERY`.
    Cap::BUFFERED.check(4 * input.len(), || {
        parts.as_chunks().0.iter().all(|[key, value]| loader.add(key, value).is_ok()) && loader.finish().is_ok()
    })
}

pub(super) fn rows_seeds() -> Vec<Vec<u8>> {
    let mut replica = Durable::default();
    replica.apply(
        &Batch { db: 8, commands: FILL.into(), ..Batch::default() },
        Stamp { now_ms: 1, seed: 1 },
        ReplyPolicy::Discard,
    );
    vec![super::join(&rows_of(&mut replica).flat_map(<[_; 2]>::from).collect::<Vec<_>>())]
}

/// Loads a new replica from the rows of one whose rows have never been taken.
pub(super) fn reloaded(replica: &mut Durable) -> Durable {
    let mut loader = Loader::default();
    rows_of(replica).for_each(|(key, value)| loader.add(&key, &value).unwrap());
    loader.finish().unwrap()
}

fn rows_of(replica: &mut Durable) -> impl Iterator<Item = (Bytes, Bytes)> + use<> {
    let mut rows = BTreeMap::new();
    replica.take_rows(|key, value| _ = rows.insert(key, value));
    rows.into_iter().filter_map(|(key, value)| Some((key, value?)))
}

/// Commands that create one key of each type.
pub(super) const FILL: &str = "SET s \"\\x31\" EX 9\nHSET h f 1.5\nRPUSH l 1 2\nSADD t 1 a\nZADD z 1 a inf b\nPFADD p a\n\
    GEOADD g 1 2 a\nXADD x 1 f v\nXGROUP CREATE x g 0\nXREADGROUP GROUP g c STREAMS x >\n";
