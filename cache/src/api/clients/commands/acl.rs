//! `ACL`. Users belong to the whole cluster, so a change goes through the replicated user table.

use super::{SYNTAX, integer, text_field};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::login::Login;
use crate::api::clients::progress::{CommandKind, Stop};
use crate::messages::{UserRequest, UserResult};
use crate::model::acl::{DEFAULT_USER, Denial, Selector, Update, User, Users};
use crate::model::command::Category;
use crate::model::error::printable;
use crate::{Command, Writer};

impl Clients {
    pub(super) fn acl_command(
        &mut self,
        conn: &mut Connection,
        subcommand: &str,
        operands: &[&[u8]],
    ) -> Result<(), Stop> {
        match (subcommand, operands) {
            ("setuser", [name, modifiers @ ..]) => {
                // The handler runs again after the change. The modifiers may then be invalid for the user that they
                // have produced.
                if !matches!(conn.pending.kind, CommandKind::Users(UserResult::Changed(_))) {
                    let update = Box::new(Update::parse(&self.users, name, modifiers)?);
                    self.call_user_table(conn, UserRequest::Update { update, by: conn.authenticated_user() })?;
                }
                conn.reply().ok();
            }
            ("deluser", names) => self.delete_users(conn, names)?,
            ("getuser", [name]) => {
                conn.reply().or_null(self.users.get(name), |out, user| write_user(&self.users, user, out))
            }
            ("list", _) => conn.reply().bulks(self.users.by_name.values().map(|user| user_line(&self.users, user))),
            ("users", _) => conn.reply().bulks(self.users.by_name.keys()),
            ("whoami", _) => {
                let name = conn.user().to_owned();
                conn.reply().bulk(name.as_bytes());
            }
            ("cat", []) => conn.reply().bulks(Category::ALL.map(Category::bare_name)),
            ("cat", [name]) => {
                let category = Category::find(name).ok_or(format!("ERR Unknown category '{}'", printable(name)))?;
                let commands = Command::rows().filter(|command| category.contains(command));
                conn.reply().bulks(commands.map(|command| command.name).collect::<Vec<_>>());
            }
            ("dryrun", [name, args @ ..]) => dry_run(&self.users, name, args, &mut conn.reply())?,
            ("genpass", []) => self.generate_password(conn, 256)?,
            ("genpass", [bits]) => self.generate_password(conn, integer(bits)?)?,
            ("log", [] | [_]) => {
                self.acl_log.run(operands.first().copied(), self.router.time.now, &mut conn.reply())?
            }
            ("load" | "save", _) => return Err(NO_FILE.into()),
            _ => {
                let error = "ERR unknown subcommand or wrong number of arguments";
                return Err(format!("{error} for '{subcommand}'. Try ACL HELP.").into());
            }
        }
        Ok(())
    }

    fn delete_users(&mut self, conn: &mut Connection, names: &[&[u8]]) -> Result<(), Stop> {
        if names.contains(&DEFAULT_USER.as_bytes()) {
            return Err("ERR The 'default' user cannot be removed".into());
        }
        let names = names.iter().filter_map(|name| String::from_utf8(name.to_vec()).ok()).collect();
        let request = UserRequest::Delete { names, by: conn.authenticated_user() };
        let UserResult::Changed(count) = self.call_user_table(conn, request)? else {
            unreachable!("the result belongs to another request")
        };
        conn.reply().count(count);
        Ok(())
    }

    fn generate_password(&mut self, conn: &mut Connection, bits: i64) -> Result<(), Stop> {
        let Ok(bits @ 1..=4096) = usize::try_from(bits) else { return Err(PASSWORD_BITS.into()) };
        let UserResult::Random(bytes) = self.call_user_table(conn, UserRequest::Random(bits.div_ceil(4)))? else {
            unreachable!("the result belongs to another request")
        };
        conn.reply().bulk(bytes.iter().map(|byte| format!("{:x}", byte % 16)).collect::<String>().as_bytes());
        Ok(())
    }
}

/// `ACL DRYRUN`: says whether the user `name` may run the command in `args`.
fn dry_run(users: &Users, name: &[u8], args: &[&[u8]], out: &mut Writer<'_>) -> Result<(), Stop> {
    let user = users.get(name).ok_or(format!("ERR User '{}' not found", printable(name)))?;
    let first = args.first().ok_or(SYNTAX)?;
    Command::lookup(args).or(Err(format!("ERR Command '{}' not found", printable(first))))?;
    let command = Command::resolve(args)?;
    // The check assumes an authenticated client.
    let action: [&[u8]; 3] = match Login::new(users, user).check(command, args) {
        Ok(()) => {
            out.ok();
            return Ok(());
        }
        Err(Denial::Command) => [b"run the '", command.name.as_bytes(), b"' command"],
        Err(Denial::Key(_, key)) => [b"access the '", key, b"' key"],
        Err(Denial::Channel(_, channel)) => [b"access the '", channel, b"' channel"],
        Err(Denial::SortOption(option)) => [b"use the '", option.as_bytes(), b"' option"],
    };
    out.bulk(&[b"User ", name, b" has no permissions to ", action.concat().as_slice()].concat());
    Ok(())
}

fn write_user(users: &Users, user: &User, out: &mut Writer<'_>) {
    let flags = user_flags(users, user);
    out.map(6);
    out.bulk(b"flags");
    out.set(flags.len());
    for flag in &flags {
        out.bulk(flag.as_bytes());
    }
    out.bulk(b"passwords");
    out.bulks(vec![HIDDEN_HASH; user.passwords]);
    write_selector(&user.rules.get().main, out);
    out.bulk(b"selectors");
    out.array(user.rules.get().others.len());
    for selector in &user.rules.get().others {
        out.map(3);
        write_selector(selector, out);
    }
}

fn user_line(users: &Users, user: &User) -> String {
    let flags = user_flags(users, user).join(" ");
    let passwords = format!(" #{HIDDEN_HASH}").repeat(user.passwords);
    let others: String = user.rules.get().others.iter().map(|selector| format!(" ({selector})")).collect();
    format!("user {} {flags}{passwords} {}{others}", user.name, user.rules.get().main)
}

fn user_flags(users: &Users, user: &User) -> Vec<&'static str> {
    let mut flags = vec![if user.enabled { "on" } else { "off" }];
    if !users.needs_password(user) {
        flags.push("nopass");
    }
    flags
}

fn write_selector(selector: &Selector, out: &mut Writer<'_>) {
    text_field(out, "commands", &selector.describe_commands());
    text_field(out, "keys", &selector.describe_keys());
    text_field(out, "channels", &selector.describe_channels());
}

/// Shown in place of Redis' SHA-256 of a password.
const HIDDEN_HASH: &str = "salted";
const NO_FILE: &str =
    "ERR This Redis instance is not configured to use an ACL file. Every change of a user is replicated and saved.";
const PASSWORD_BITS: &str =
    "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
