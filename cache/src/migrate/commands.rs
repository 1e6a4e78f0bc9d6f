//! Translates the source's replication stream into client commands for Triune.
//!
//! The source replicates effects: a script becomes its writes, and `SPOP` becomes `SREM`. Most can be forwarded
//! unchanged. This file maps database numbers, shifts deadlines far ahead so that no key expires during the import
//! (`expiry_pause.rs`), and removes the options that only a replica accepts.
//!
//! `import.rs` calls `record` for the snapshot, and `command` for what follows. The results go to a `Sink`, which takes
//! a database, a key for reports, and the command. Commands that use no database, such as `FUNCTION`, go to database 0.

use std::borrow::Cow;

use super::databases::{Databases, Existing};
use super::values::{Destination, Values};
use super::{Error, Sink, split};
use crate::model::command::Command;
use crate::model::number::parse_int;
use crate::model::rdb::{Payload, Record, relabel_functions};

pub(super) struct Translator {
    pub(super) databases: Databases,
    pub(super) values: Values,
    /// The source's number of the selected database.
    pub(super) selected: u64,
    /// The commands after a `MULTI`. They wait for `EXEC`, so a source that dies does not leave half of them here.
    queued: Option<Vec<Vec<Vec<u8>>>>,
}

type Words<'a> = Vec<Cow<'a, [u8]>>;

impl Translator {
    pub(super) fn new(databases: Databases, values: Values) -> Self {
        Self { databases, values, selected: 0, queued: None }
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.queued.is_some()
    }

    /// Translates one record of an RDB file.
    pub(super) fn record(&mut self, record: Record, sink: &mut dyn Sink) -> Result<(), Error> {
        match record {
            // Triune rejects a library that it has already, and so it is reported as skipped.
            Record::Functions(code) if self.databases.existing == Existing::Reject => {
                sink.send(0, first_line(&code), &[b"FUNCTION", b"LOAD", &code])
            }
            Record::Functions(code) => sink.send(0, first_line(&code), &[b"FUNCTION", b"LOAD", b"REPLACE", &code]),
            Record::Key { database, name, deadline_ms, value } => match self.databases.open(database, sink)? {
                Some(database) => self.values.send(Destination { sink, database, key: &name }, value, deadline_ms),
                None => Ok(()),
            },
        }
    }

    /// Translates one command of the source. `now_ms` is the wall-clock time. Only Redis 6 and earlier send times that
    /// are relative to it.
    pub(super) fn command(&mut self, args: &[&[u8]], now_ms: i64, sink: &mut dyn Sink) -> Result<(), Error> {
        let Some((name, rest)) = args.split_first() else { return Ok(()) };
        let name = name.to_ascii_lowercase();
        match (&*name, rest) {
            (b"multi", _) => self.queued = Some(Vec::new()),
            (b"exec", _) => {
                for args in self.queued.take().unwrap_or_default() {
                    self.command(&Vec::from_iter(args.iter().map(Vec::as_slice)), now_ms, sink)?;
                }
            }
            _ if let Some(queued) = &mut self.queued => queued.push(args.iter().map(|arg| arg.to_vec()).collect()),
            // These commands change no key. `XCFGSET` and `XIDMPRECORD` only concern `XADD … IDMP`, whose options are
            // removed.
            (b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" | b"xcfgset" | b"xidmprecord", _) => {}
            // It exempts a key from eviction, which an import does not copy.
            (b"bless", _) => {}
            (b"select", [number]) => self.selected = database_number(number),
            // When a slot of a Redis Cluster moves, its old node removes the keys. The import from the new node may
            // have sent them here already, so following that removal would lose them.
            (b"cluster" | b"trimslots", _) => return Err(Error::NotReplicable("a slot migration".into())),
            // With `Merge`, the databases also have keys from elsewhere, which these commands would remove or move.
            (b"flushall" | b"flushdb" | b"swapdb", _) if self.databases.existing == Existing::Merge => {
                return Err(Error::NotReplicable(format!(
                    "{}, because of --merge",
                    name.to_ascii_uppercase().escape_ascii()
                )));
            }
            (b"flushall", _) => {
                // Only the imported databases are emptied.
                for db in &self.databases.opened {
                    sink.send(*db, &name, &[b"FLUSHDB"])?;
                }
            }
            (b"swapdb", [a, b]) => match (self.destination(a, sink)?, self.destination(b, sink)?) {
                (Some(a), Some(b)) => sink.send(0, &name, &[&name, a.as_bytes(), b.as_bytes()])?,
                (None, None) => {}
                _ => return Err(Error::NotReplicable("SWAPDB with a database that is not imported".into())),
            },
            (b"function", [action, code @ ..]) => function(action, code, sink)?,
            _ => self.write(&name, args, now_ms, sink)?,
        }
        Ok(())
    }

    /// Translates a command on the keys of the selected database.
    fn write(&mut self, name: &[u8], args: &[&[u8]], now_ms: i64, sink: &mut dyn Sink) -> Result<(), Error> {
        let known = Command::resolve(args).ok().and_then(|command| command.keys(args).next());
        // For a command that Triune does not know, the key is a guess. It then only names the command in a report.
        let key = known.or(args.get(1).copied()).unwrap_or(name);
        let mut words: Words = args.iter().copied().map(Cow::Borrowed).collect();
        let database = self.databases.open(self.selected, sink)?;
        // `MOVE` and `COPY` name a second database, and either of the two may be left out of the import.
        if let Some(other) = second_database_at(name, args).and_then(|at| words.get_mut(at)) {
            match (database, self.destination(other, sink)?) {
                (Some(_), Some(number)) => *other = number.into_bytes().into(),
                (Some(database), None) if name == b"move" => return sink.send(database, key, &[b"UNLINK", key]),
                (None, Some(number)) => {
                    let key = args.get(if name == b"move" { 1 } else { 2 }).unwrap_or(&key);
                    sink.skip(number.parse().unwrap_or(0), key, "it comes from a database that is not imported");
                }
                (_, None) => return Ok(()),
            }
        }

        let Some(database) = database else { return Ok(()) };
        match (name, args) {
            (b"restore" | b"restore-asking", [_, _, time, dump, options @ ..]) => {
                let origin_ms = if options.iter().any(|it| it.eq_ignore_ascii_case(b"absttl")) { 0 } else { now_ms };
                let deadline_ms = parse_int(time).filter(|ms| *ms > 0).map(|ms| ms.saturating_add(origin_ms));
                return self.values.send(Destination { sink, database, key }, Payload::of_dump(dump), deadline_ms);
            }
            (b"eval" | b"evalsha", _) => {
                return Err(Error::NotReplicable("a script; set lua-replicate-commands to yes".into()));
            }
            // The condition has held at the source. Without it, the command can be split.
            (b"msetnx", [_, pairs @ ..]) => {
                return split::send(sink, database, key, &[&[&b"MSET"[..]], pairs].concat());
            }
            // The call also changes `words`. If it returns true, the last arm follows.
            (b"xadd" | b"xtrim", _) if !clean_stream_options(&mut words) => return Ok(()),
            _ => self.shift_times(name, &mut words),
        }
        split::send(sink, database, key, &Vec::from_iter(words.iter().map(|word| &**word)))
    }

    /// Maps a database number of the source to Triune's. `None` if that database is not imported.
    fn destination(&mut self, source_db: &[u8], sink: &mut dyn Sink) -> Result<Option<String>, Error> {
        Ok(self.databases.open(database_number(source_db), sink)?.map(|database| database.to_string()))
    }

    /// Passes every time in the command through the expiry pause, and removes the conditions of a `SET` and similar
    /// commands.
    fn shift_times(&mut self, name: &[u8], words: &mut Words) {
        let count_at = |words: &Words, at: usize| words.get(at).and_then(|it| parse_int(it)).unwrap_or(0) as usize;
        let mut shift = |words: &mut Words, at: usize, unit_ms| {
            let Some((time, word)) = words.get_mut(at).and_then(|word| Some((parse_int(word)?, word))) else { return };
            let expiry_pause = &mut self.values.expiry_pause;
            let shifted = if name.starts_with(b"h") {
                expiry_pause.field(time, unit_ms)
            } else {
                expiry_pause.key(time, unit_ms)
            };
            *word = shifted.into();
        };
        // Where the options begin.
        let mut at = match name {
            b"expire" | b"expireat" | b"setex" | b"hexpire" | b"hexpireat" => return shift(words, 2, 1000),
            b"pexpire" | b"pexpireat" | b"psetex" | b"hpexpire" | b"hpexpireat" => return shift(words, 2, 1),
            b"set" => 3,
            b"hsetex" => 2,
            b"msetex" => count_at(words, 1).saturating_mul(2).saturating_add(2),
            _ => return,
        };
        while let Some(option) = words.get(at) {
            match &*option.to_ascii_lowercase() {
                b"fields" => at = count_at(words, at + 1).saturating_mul(2).saturating_add(at + 2),
                option @ (b"ex" | b"exat" | b"px" | b"pxat") => {
                    shift(words, at + 1, if option.starts_with(b"p") { 1 } else { 1000 });
                    at += 2;
                }
                // The conditions have held at the source.
                b"nx" | b"xx" | b"fnx" | b"fxx" | b"get" => remove(words, at, 1),
                b"ifeq" | b"ifne" | b"ifdeq" | b"ifdne" => remove(words, at, 2),
                _ => at += 1,
            }
        }
    }
}

/// Returns where a command names a database other than the selected one. `name` is in lower case.
pub(super) fn second_database_at(name: &[u8], args: &[&[u8]]) -> Option<usize> {
    match name {
        b"move" => Some(2),
        b"copy" => args.iter().skip(3).position(|arg| arg.eq_ignore_ascii_case(b"db")).map(|at| at + 4),
        _ => None,
    }
}

/// Translates a `FUNCTION` command. It drops `FLUSH`: libraries belong to the whole cluster, so the source must not
/// remove those of others.
fn function(action: &[u8], args: &[&[u8]], sink: &mut dyn Sink) -> Result<(), Error> {
    match (&*action.to_ascii_lowercase(), args) {
        (b"load", [.., code]) => sink.send(0, first_line(code), &[b"FUNCTION", b"LOAD", b"REPLACE", code]),
        (b"delete", [library]) => sink.send(0, library, &[b"FUNCTION", b"DELETE", library]),
        (b"restore", [dump, ..]) => {
            sink.send(0, b"FUNCTION RESTORE", &[b"FUNCTION", b"RESTORE", &relabel_functions(dump), b"REPLACE"])
        }
        _ => Ok(()),
    }
}

/// Removes the options of `XADD` and `XTRIM` that have done their work at the source. Returns false for a duplicate
/// that Redis 8.8 has rejected and yet propagates, which is the only entry without an ID.
fn clean_stream_options(words: &mut Words) -> bool {
    let mut at = 2;
    while let Some(option) = words.get(at) {
        match &*option.to_ascii_lowercase() {
            b"maxlen" | b"minid" => {
                at += if matches!(words.get(at + 1).map(|it| &**it), Some(b"=" | b"~")) { 3 } else { 2 }
            }
            b"nomkstream" | b"delref" | b"acked" => at += 1,
            b"keepref" => remove(words, at, 1),
            b"limit" | b"idmpauto" => remove(words, at, 2),
            b"idmp" => remove(words, at, 3),
            id => return id != b"*",
        }
    }
    true
}

fn remove(words: &mut Words, at: usize, count: usize) {
    words.drain(at..words.len().min(at + count));
}

/// Parses a database number. Anything else becomes `u64::MAX`, which no database has.
fn database_number(text: &[u8]) -> u64 {
    parse_int(text).map_or(u64::MAX, i64::cast_unsigned)
}

/// The line that names a library.
fn first_line(code: &[u8]) -> &[u8] {
    code.split(|byte| *byte == b'\n').next().unwrap_or(code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::expiry_pause::ExpiryPause;

    impl Sink for Vec<String> {
        fn send(&mut self, database: u8, _: &[u8], args: &[&[u8]]) -> Result<(), Error> {
            self.push(format!("{database}: {}", args.join(&b' ').escape_ascii()));
            Ok(())
        }

        fn skip(&mut self, database: u8, key: &[u8], _: &str) {
            self.push(format!("{database}: skipped {}", key.escape_ascii()));
        }
    }

    /// The source's databases 0 and 1 go to 4 and 5.
    fn translate(commands: &str) -> Result<String, Error> {
        let (existing, occupied, opened) = Default::default();
        let databases = Databases { chosen: [(0, 4), (1, 5)].into(), existing, occupied, opened };
        let (mut translator, mut sent) = (Translator::new(databases, Values::new(ExpiryPause::on())), Vec::new());
        for command in commands.split("; ") {
            translator.command(&Vec::from_iter(command.split(' ').map(str::as_bytes)), 0, &mut sent)?;
        }
        Ok(sent.join("; "))
    }

    #[test]
    fn every_deadline_is_held_and_no_key_or_value_is_taken_for_an_option() {
        for (sent, expected) in [
            ("SET px nx NX GET PXAT 5", "SET px nx PXAT 17000000000005"),
            ("set k v IFEQ px KEEPTTL", "set k v KEEPTTL"),
            ("MSETEX 2 ex 1 nx 2 NX EXAT 5", "MSETEX 2 ex 1 nx 2 EXAT 17000000005"),
            ("HSETEX h FNX FIELDS 1 px 1 PXAT 5", "HSETEX h FIELDS 1 px 1 PXAT 17000000000005"),
            ("HPEXPIREAT h 5 GT FIELDS 1 f", "HPEXPIREAT h 17000000000005 GT FIELDS 1 f"),
            ("SETEX k 5 v", "SETEX k 17000000005 v"),
            ("PEXPIREAT k 17000000000005", "PEXPIREAT k 34000000000000"),
            ("PEXPIREAT k 9223372036854775807", "PEXPIREAT k 9223372036854775807"),
            ("XADD s KEEPREF IDMP p i MAXLEN = 1 LIMIT 5 7-0 limit *", "XADD s MAXLEN = 1 7-0 limit *"),
        ] {
            assert_eq!(translate(sent).unwrap(), format!("4: {expected}"));
        }
    }

    #[test]
    fn only_the_chosen_databases_are_touched() {
        let sent = "MOVE a 1; MOVE b 2; COPY c d DB 2; SELECT 2; DEL e; COPY f g DB 1; SWAPDB 0 1; FLUSHALL";
        assert_eq!(
            translate(sent).unwrap(),
            "4: MOVE a 5; 4: UNLINK b; 5: skipped g; 0: swapdb 4 5; 4: FLUSHDB; 5: FLUSHDB"
        );
        assert!(matches!(translate("SWAPDB 0 2"), Err(Error::NotReplicable(_))));
    }

    #[test]
    fn a_rejected_duplicate_and_half_a_transaction_are_not_applied() {
        let sent = "XADD s IDMPAUTO p MAXLEN = 1 * a 1; MULTI; SELECT 1; INCR a; EXEC; INCR b; MULTI; INCR c";
        assert_eq!(translate(sent).unwrap(), "5: INCR a; 5: INCR b");
    }
}
