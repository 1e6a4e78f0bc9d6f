//! Steps that are Redis commands: their keys, where they may run, and how they are divided among groups.
//!
//! The coordinator of a transaction uses [`Step::split`] and [`Step::merge`]. A replica turns the steps of a
//! branch into a [`Batch`] of commands, and reads their results from its replies.

use bytes::Bytes;
use triune_transport::GroupId;

use super::{Step, StepResult, Txn, TxnError, database, group_of};
use crate::model::command::{Command, slices};
use crate::model::databases::DATABASES;
use crate::model::error::Error;
use crate::model::number::parse_int;
use crate::model::partition::{SlotMap, SlotSet};
use crate::model::resp::{Protocol, Writer, encode_request};
use crate::store::durable::Batch;

impl Step {
    /// Runs a Redis command, given with its name. As inside `MULTI`, it does not block. See [`Txn::is_atomic`] for errors.
    ///
    /// # Errors
    /// The reply for a Redis client, if there is no such database or data command, or the number of arguments is wrong.
    pub fn command(db: u8, args: &[Bytes]) -> Result<Self, Error> {
        let command = Command::resolve(&slices(args))?;
        if !command.is_data() {
            let name = command.name;
            return Err(format!("UNSUPPORTED '{name}' cannot be part of a transaction across stores or groups").into());
        }
        // Redis checks this only when it runs the command. After a split, the complete pairs would be stored.
        if command.name == "mset" && args.len().is_multiple_of(2) {
            return Err(Error::arity(command.name));
        }
        if db >= DATABASES {
            return Err(Error::NO_SUCH_DB);
        }
        Ok(Self { db: db.into(), args: args.to_vec(), ..Self::default() })
    }

    /// Like [`Self::command`], but the command can also be a script or `PUBLISH`.
    ///
    /// A script needs [`Txn::allow_scripts`]. `PUBLISH` takes any database, and its reply is
    /// empty.
    ///
    /// # Errors
    /// As for [`Self::command`].
    pub fn any_command(db: u8, args: &[Bytes]) -> Result<Self, Error> {
        let command = Command::resolve(&slices(args))?;
        if db < DATABASES && (command.runs_script() || command.name == "publish") {
            return Ok(Self { db: db.into(), args: args.to_vec(), ..Self::default() });
        }
        Self::command(db, args)
    }

    /// Iterates over the keys that the step names. `MOVE` and `COPY` may also use them in a second database.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let named = self.request().map_or_else(Vec::new, |(command, args)| {
            // The keys come in the order of the arguments, so one pass finds them all.
            let mut rest = self.args.iter();
            command.keys(&args).filter_map(|key| rest.find(|arg| **arg == key)).collect()
        });
        self.args.is_empty().then_some(&self.key).into_iter().chain(named)
    }

    /// Returns the steps that represent this one, each with the group that must run it. See also [`Self::merge`].
    ///
    /// `DEL`, `UNLINK`, `INVALIDATE`, `EXISTS`, `TOUCH`, `MGET` and `MSET` become one step for each key if they need
    /// several groups.
    ///
    /// # Errors
    /// [`TxnError::SpansGroups`] if it can reach keys of the sharded database that it does not name.
    /// [`TxnError::StepAcrossGroups`] if any other command, or a script, names keys of several groups.
    pub fn split(&self, map: &SlotMap) -> Result<Vec<(GroupId, Self)>, TxnError> {
        let request = self.request();
        if map.sharded_database().is_some_and(|sharded| self.reaches_any_key_of(sharded)) {
            return Err(TxnError::SpansGroups);
        }

        let destination = request.as_ref().and_then(|(command, args)| command.destination(args));
        let destination = destination.map(|(db, key)| map.group_of_key(db, key));
        let mut groups = self.keys().map(|key| group_of(map, self.db, key)).chain(destination);
        let first = groups.next().unwrap_or(GroupId(0));
        if groups.all(|group| group == first) {
            return Ok(vec![(first, self.clone())]);
        }

        let args_per_key = request.and_then(|(command, _)| command.args_per_key()).ok_or(TxnError::StepAcrossGroups)?;
        let (name, operands) = self.args.split_at(1);
        let part = |operands: &[Bytes]| {
            let step = Self { db: self.db, args: [name, operands].concat(), ..Self::default() };
            Some((group_of(map, self.db, operands.first()?), step))
        };
        Ok(operands.chunks(args_per_key).filter_map(part).collect())
    }

    /// Combines the results of the steps from [`Self::split`], in their order, into the result of this one.
    pub fn merge(&self, parts: Vec<StepResult>) -> StepResult {
        Self::merge_named(self.name(), parts)
    }

    /// The name of the step's command, or nothing.
    pub(crate) fn name(&self) -> &[u8] {
        self.args.first().map_or(&[], |name| name)
    }

    /// Like [`Self::merge`], for a step with this [name](Self::name).
    pub(crate) fn merge_named(name: &[u8], mut parts: Vec<StepResult>) -> StepResult {
        if let Some(failed) = parts.iter().position(|part| part.reply.starts_with(b"-")) {
            return parts.swap_remove(failed);
        }

        let mut reply = Vec::new();
        // Arrays and integers are the same in both protocols.
        let mut out = Writer::new(&mut reply, Protocol::Resp2);
        match Command::find(name).filter(|_| parts.len() > 1).map(|command| command.name) {
            None | Some("mset") => return parts.pop().unwrap_or_default(),
            Some("mget") => {
                out.array(parts.len());
                for part in parts.iter() {
                    out.raw(part.reply.strip_prefix(b"*1\r\n").unwrap_or_default());
                }
            }
            Some(_) => {
                let count = |part: &StepResult| parse_int(part.reply.strip_prefix(b":")?.trim_ascii_end());
                out.int(parts.iter().filter_map(count).sum());
            }
        }
        StepResult { reply: reply.into(), ..StepResult::default() }
    }

    /// Appends the commands that do this step, and returns their number. The first one's reply gives the result.
    fn encode_requests(&self, out: &mut Vec<u8>) -> usize {
        if self.is_command() {
            encode_request(&slices(&self.args), out);
            return 1;
        }
        encode_request(&[if self.reads { b"get" } else { b"exists" }, &self.key], out);
        // `SET` would reject 0, and a deadline that overflows.
        let ttl_ms = self.ttl_ms.map(|ttl_ms| ttl_ms.clamp(1, 1 << 62).to_string());
        match (&self.value, ttl_ms) {
            _ if !self.writes => return 1,
            (None, _) => encode_request(&[b"del", &self.key], out),
            (Some(value), None) => encode_request(&[b"set", &self.key, value], out),
            (Some(value), Some(ttl_ms)) => encode_request(&[b"set", &self.key, value, b"px", ttl_ms.as_bytes()], out),
        }
        2
    }

    /// Turns the first reply to [`Self::encode_requests`] into the step's result.
    pub(super) fn result(&self, reply: Bytes) -> StepResult {
        if self.is_command() {
            return StepResult { reply, ..StepResult::default() };
        }
        // The reply is that of `EXISTS` or `GET`, in either protocol. It is empty if the read was skipped.
        let existed = !matches!(&*reply, b"" | b":0\r\n" | b"$-1\r\n" | b"_\r\n");
        let header_end = reply.iter().position(|byte| *byte == b'\n').filter(|_| existed && reply.starts_with(b"$"));
        StepResult { existed, value: header_end.map(|end| reply.slice(end + 1..reply.len() - 2)), reply: Bytes::new() }
    }

    /// Whether the step can use keys of the database `other` that it does not name.
    fn reaches_any_key_of(&self, other: u8) -> bool {
        let request = self.request().zip(database(self.db));
        request.is_some_and(|((command, args), db)| command.reaches_any_key_of(other, db, &args))
    }

    pub(super) fn is_command(&self) -> bool {
        !self.args.is_empty()
    }

    pub(super) fn is_script(&self) -> bool {
        self.args.first().and_then(|name| Command::find(name)).is_some_and(Command::runs_script)
    }

    pub(super) fn is_publish(&self) -> bool {
        self.args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"publish"))
    }

    /// Returns the command and its arguments, or `None` unless the step is a command.
    pub(super) fn request(&self) -> Option<(&'static Command, Vec<&[u8]>)> {
        let args = self.is_command().then(|| slices(&self.args))?;
        Some((Command::resolve(&args).ok()?, args))
    }
}

impl Command {
    /// Whether the request can use keys that it does not name.
    pub(crate) fn reaches_any_key(&self, args: &[&[u8]]) -> bool {
        self.spans_slots() || self.option_with_key_pattern(args).is_some()
    }

    /// How many arguments belong to each key, if the command treats its keys independently.
    pub(crate) fn args_per_key(&self) -> Option<usize> {
        match self.name {
            "del" | "unlink" | "invalidate" | "exists" | "touch" | "mget" => Some(1),
            "mset" => Some(2),
            _ => None,
        }
    }
}

impl Txn {
    /// Rejects the commands that cannot run whatever the keys hold. It checks both branches, so that the result of the
    /// compares does not hide such a mistake. The group has these `slots`, or all keys for `None`.
    pub(super) fn check_commands(&self, slots: Option<&SlotSet>) -> Result<(), TxnError> {
        let without_speculation = if self.scripts.is_some() { &[][..] } else { &self.success };
        if without_speculation.iter().chain(&self.failure).any(Step::is_script) {
            return Err(TxnError::ScriptNotAllowed);
        }
        let Some(slots) = slots else { return Ok(()) };
        for step in self.all_steps().filter(|step| !step.is_publish()) {
            let Some(((command, args), db)) = step.request().zip(database(step.db)) else { continue };
            if command.reaches_any_key_of(slots.database(), db, &args) {
                return Err(TxnError::SpansGroups);
            }
            if !slots.serves_command(db, command, &args, SlotSet::DIGEST_OF_ALL) {
                return Err(TxnError::OtherGroup);
            }
        }
        Ok(())
    }

    /// If a branch has a command, returns its steps as the body of a `MULTI`, and the position in it
    /// of each step's reply. The other steps become commands too, because nothing can be predicted after a command.
    pub(super) fn batch(&self, succeeded: bool) -> Option<(Batch, Vec<usize>)> {
        let steps = || self.steps(succeeded).map(|(_, step)| step);
        steps().any(Step::is_command).then(|| self.batch_of(steps()))
    }

    /// Returns these steps as the body of a `MULTI`, and the position in it of each step's reply.
    pub(super) fn batch_of<'a>(&self, steps: impl Iterator<Item = &'a Step> + Clone) -> (Batch, Vec<usize>) {
        let first = steps.clone().find(|step| step.is_command() && !step.is_publish());
        let first_db = first.map_or(0, |step| step.db);
        let mut commands = Vec::new();
        let mut positions = Vec::new();
        let mut selected = first_db;
        let mut count = 0;
        for step in steps {
            if step.db != selected && !step.is_publish() {
                selected = step.db;
                encode_request(&[b"select", selected.to_string().as_bytes()], &mut commands);
                count += 1;
            }
            positions.push(count);
            count += step.encode_requests(&mut commands);
        }

        let batch = Batch {
            db: first_db,
            resp3: self.resp3,
            commands: commands.into(),
            multi: true,
            bytes_max: self.bytes_max,
            group_bytes_max: self.group_bytes_max,
            revision: self.revision,
            is_from_source: self.is_from_source,
            ..Batch::default()
        };
        (batch, positions)
    }
}
