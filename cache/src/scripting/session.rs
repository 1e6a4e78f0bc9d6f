//! Checks and runs the commands of one job: those that its scripts call, and the others in the same `MULTI`.

use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use super::draft::CallOrigin;
use super::report::Reporter;
use super::runtime::header::ScriptFlags;
use super::runtime::{Control, Host};
use super::workspace::Workspace;
use super::{ScriptHost, ServerCommand};
use crate::messages::{Context, Denied, Mode, Publication};
use crate::model::acl::{Denial, PackedRules, Rules};
use crate::model::error::{Error, Result, SCRIPT_DENIED};
use crate::model::slot::has_several_slots;
use crate::store::durable::{OVERSHOOT_BYTES_MAX, can_grow};
use crate::{Batch, Call, Command, DATABASES, Flags, Writer, slot};

pub(super) struct Session<'a> {
    pub(super) host: &'a mut dyn ScriptHost,
    pub(super) workspace: &'a mut Workspace,
    pub(super) control: &'a Arc<Control>,
    pub(super) batch: &'a Batch,
    pub(super) group: GroupId,
    pub(super) ends_at: Nanos,
    /// The position of the job in the round, and of the running command in the job.
    pub(super) job: usize,
    pub(super) position: usize,
    pub(super) db: u8,
    /// False if there is no space for the job's receipt.
    pub(super) may_write: bool,
    pub(super) mode: Mode,
    rules: Option<Rules>,
    /// No key expires during a job.
    now_ms: u64,
    script: Script,
    origin: CallOrigin,

    /// The messages that the job's scripts have published. The leader delivers them together with the reply.
    pub(super) publications: Vec<Publication>,
    published_bytes: usize,
    pub(super) reporter: Reporter,
    is_monitored: bool,
    logged_lines: usize,
}

/// What the running script may do.
#[derive(Default)]
struct Script {
    is_read_only: bool,
    /// As in Redis, a script that has begun to write may continue.
    is_out_of_memory: bool,
    has_written: bool,
    stays_in_slot: bool,
    slot: Option<u16>,
    /// The database in which the script began.
    db: u8,
    /// Whether a key outside `slot` is yet to be reported. The client's member counts declared keys itself.
    reports_other_slots: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        host: &'a mut dyn ScriptHost,
        workspace: &'a mut Workspace,
        control: &'a Arc<Control>,
        batch: &'a Batch,
        context: &Context,
    ) -> Self {
        Self {
            now_ms: workspace.draft().now_ms(),
            host,
            workspace,
            control,
            batch,
            group: GroupId::default(),
            ends_at: Nanos::MAX,
            job: 0,
            position: 0,
            db: batch.db as u8 % DATABASES,
            may_write: true,
            mode: if context.is_cluster { Mode::Cluster } else { Mode::Standalone },
            rules: context.rules.as_ref().map(PackedRules::unpack),
            script: Script::default(),
            origin: CallOrigin::Direct,
            publications: Vec::new(),
            published_bytes: 0,
            reporter: Reporter::default(),
            is_monitored: context.is_monitored,
            logged_lines: 0,
        }
    }

    /// Whether the round should end before the next command that can wait.
    pub(super) fn should_yield(&self) -> bool {
        self.workspace.failure().is_some()
            || self.workspace.draft().entry_bytes() > ROUND_BYTES
            || self.workspace.draft().has_much_work()
            || self.host.read().now >= self.ends_at
    }

    /// Whether data may be added. As in Redis, there is never space if the request alone exceeds the limit.
    pub(super) fn has_capacity(&self) -> bool {
        let is_too_large = (1..self.batch.commands.len() as u64).contains(&self.batch.bytes_max);
        !is_too_large && !self.exceeds_limit_by(0)
    }

    pub(super) fn watches_hold(&mut self) -> bool {
        self.workspace.watch(&self.batch.watches)
    }

    /// Without `flags` a script is not rejected as a whole, and may use keys of several slots.
    pub(super) fn begin_script(&mut self, flags: Option<ScriptFlags>, is_read_only: bool, keys: &[&[u8]]) -> Result {
        let has = |flag| flags.is_some_and(|flags| flags.contains(flag));
        let (is_cluster, declares_writes) =
            (self.mode == Mode::Cluster, flags.is_some() && !has(ScriptFlags::NO_WRITES));
        self.script = Script {
            is_read_only: is_read_only || has(ScriptFlags::NO_WRITES),
            is_out_of_memory: !has(ScriptFlags::ALLOW_OOM) && !self.has_capacity(),
            has_written: false,
            stays_in_slot: is_cluster && flags.is_some() && !has(ScriptFlags::ALLOW_CROSS_SLOT),
            slot: keys.first().copied().map(slot),
            db: self.db,
            reports_other_slots: !is_cluster && !has_several_slots(keys.iter().copied()),
        };
        if declares_writes && self.script.is_out_of_memory {
            Err(Error::OOM)
        } else if is_cluster && has(ScriptFlags::NO_CLUSTER) {
            Err(Error::new("ERR Can not run script on cluster, 'no-cluster' flag is set."))
        } else if declares_writes && is_read_only {
            Err(Error::new("ERR Can not execute a script with write flag using *_ro command."))
        } else {
            Ok(())
        }
    }

    /// Runs a command whose permissions have been checked.
    pub(super) fn execute(&mut self, command: &'static Command, args: &[&[u8]], out: &mut Writer<'_>) {
        let call = Call { command, args, db: self.db, now_ms: self.now_ms, in_multi: true };
        match (command.name, args) {
            _ if can_grow(command) && self.exceeds_limit_by(OVERSHOOT_BYTES_MAX) => out.error(Error::OOM),
            _ if command.may_change_keyspace() && !self.may_write => out.error(Error::OOM),
            // The replicas repeat a write with the default limit, so only a read can have a lower one.
            _ if command.is_data() && !command.may_change_keyspace() => {
                let out = &mut out.reborrow().with_bytes_max(self.batch.reply_bytes_max());
                self.workspace.execute(call, self.origin, out);
            }
            _ if command.is_data() => self.workspace.execute(call, self.origin, out),
            ("select", [_, index]) => self.select(index, out),
            ("ping", [_]) => out.simple("PONG"),
            ("time", _) => {
                let now_ms = self.host.read().wall_time_ms();
                out.bulks([now_ms / 1000, now_ms % 1000 * 1000].map(|part| part.to_string()));
            }
            (name @ ("publish" | "spublish"), [word, channel, payload]) => {
                self.published_bytes += size_of::<Publication>() + channel.len() + payload.len();
                if self.published_bytes > PUBLISHED_BYTES_MAX {
                    return out.error("LIMIT a script may publish 32 MiB");
                }
                self.call_server(&[word, channel, b""], out);
                let (channel, payload) = (Bytes::copy_from_slice(channel), Bytes::copy_from_slice(payload));
                self.publications.push(Publication::new(name == "spublish", channel, payload));
            }
            _ => self.call_server(args, out),
        }
    }

    fn select(&mut self, index: &[u8], out: &mut Writer<'_>) {
        match Mode::Standalone.database(index) {
            Ok(db) => {
                self.db = db;
                out.ok();
            }
            Err(error) => out.error(error),
        }
    }

    fn call_server(&mut self, args: &[&[u8]], out: &mut Writer<'_>) {
        let args = args.iter().map(|arg| arg.to_vec()).collect();
        out.raw(&self.host.run_on_server(ServerCommand {
            group: self.group,
            mode: self.mode,
            protocol: out.protocol(),
            args,
        }));
    }

    fn exceeds_limit_by(&self, margin: u64) -> bool {
        let bytes_max = self.workspace.draft().bytes_max(self.batch.bytes_max);
        bytes_max != 0 && self.workspace.used_bytes() > bytes_max.saturating_add(margin)
    }

    /// Performs Redis' checks for a command that a script calls, in Redis' order.
    fn admit(&mut self, command: &Command, args: &[&[u8]]) -> Result {
        Command::resolve(args).map_err(|_| Error::new("ERR Wrong number of args calling Redis command from script"))?;
        if command.flags.contains(Flags::NOSCRIPT) {
            return Err(Error::new("ERR This Redis command is not allowed from script"));
        }
        self.authorize(command, args)?;
        let script = &mut self.script;
        if script.is_read_only && (command.may_change_keyspace() || command.name.ends_with("publish")) {
            return Err(Error::new("ERR Write commands are not allowed from read-only scripts."));
        }
        if script.is_out_of_memory && !script.has_written && command.flags.contains(Flags::DENYOOM) {
            return Err(Error::OOM);
        }
        // Whatever the flags allow the script as a whole, each of its commands has one slot.
        if self.mode == Mode::Cluster && has_several_slots(command.keys(args)) {
            let name = command.name;
            return Err(format!(
                "ERR Command '{name}' in script attempted to access keys that don't hash to the same slot"
            )
            .into());
        }
        if script.stays_in_slot && command.keys(args).map(slot).any(|slot| *script.slot.get_or_insert(slot) != slot) {
            return Err(Error::new("ERR Script attempted to access keys that do not hash to the same slot"));
        }
        // A script without declared keys has no slot, and runs in a group that may have none of its keys.
        let is_elsewhere = |(db, key)| db != script.db || Some(slot(key)) != script.slot;
        if script.reports_other_slots
            && command.is_data()
            && (command.keys_with_databases(self.db, args).any(is_elsewhere) || command.reaches_any_key(args))
        {
            script.reports_other_slots = false;
            self.reporter.report.cross_slot_scripts += 1;
        }
        if self.mode == Mode::Cluster {
            require_own_database(command, args)?;
        }
        if command.stream_read(args).is_some() && command.may_block(args) {
            return Err(format!("ERR {} command is not allowed with BLOCK option from scripts", command.name).into());
        }
        script.has_written |= command.is_write();
        Ok(())
    }

    fn authorize(&mut self, command: &Command, args: &[&[u8]]) -> Result {
        let Some(Err(denial)) = self.rules.as_ref().map(|rules| rules.check(command, args)) else { return Ok(()) };
        self.reporter.deny(Denied::new(command, denial));
        let action = match denial {
            Denial::Command => "run this command or subcommand",
            Denial::Key(..) | Denial::SortOption(_) => {
                "access at least one of the keys mentioned in the command arguments"
            }
            Denial::Channel(..) => "publish to the channel mentioned in the command",
        };
        Err(format!("{SCRIPT_DENIED} {action}").into())
    }
}

impl Host for Session<'_> {
    fn call(&mut self, args: &[&[u8]], out: &mut Writer<'_>) {
        let Ok(command) = Command::lookup(args) else {
            out.error("ERR Unknown Redis command called from script");
            return self.reporter.count("", out.buffer, None);
        };
        if let Err(error) = self.admit(command, args) {
            out.error(error);
            return self.reporter.count(command.name, out.buffer, None);
        }
        if self.is_monitored {
            self.reporter.monitor(self.db, args);
        }
        let began = self.host.read().now;
        self.origin = CallOrigin::Script;
        match self.mode {
            // The script has selected database 0, which is the one that it is in.
            Mode::Cluster if command.name == "select" => out.ok(),
            Mode::Cluster => self.execute(command, command.without_database_0(args).as_deref().unwrap_or(args), out),
            Mode::Standalone => self.execute(command, args, out),
        }
        self.origin = CallOrigin::Direct;
        self.reporter.count(command.name, out.buffer, Some(self.host.read().now.since(began)));
        if self.workspace.failure().is_some() {
            self.control.interrupt();
        }
    }

    fn allows(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.check(command, args).is_ok())
    }

    fn now(&self) -> Nanos {
        self.host.read().now
    }

    fn log(&mut self, level: u8, line: String) {
        self.logged_lines += 1;
        if self.logged_lines <= LOGGED_LINES_MAX {
            self.host.log(level, &line);
        }
    }

    fn control(&self) -> Arc<Control> {
        Arc::clone(self.control)
    }
}

/// Fails if a script on the cluster port would reach another database.
fn require_own_database(command: &Command, args: &[&[u8]]) -> Result {
    let checked = match (command.name, args) {
        ("select", [_, index]) => Mode::Cluster.database(index).map(drop),
        ("flushall", _) => Err("ERR FLUSHALL is not allowed from scripts in cluster mode, use FLUSHDB"),
        _ => command.require_one_database(args),
    };
    checked.map_err(Error::new)
}

const ROUND_BYTES: usize = 1 << 20;
const PUBLISHED_BYTES_MAX: usize = 32 << 20;
const LOGGED_LINES_MAX: usize = 1000;
