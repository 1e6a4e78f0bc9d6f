//! `COMMAND` and the `HELP` subcommands, answered from the command table.
//!
//! `COMMAND DOCS` is absent on purpose: without it, `redis-cli` falls back to its own help texts.

use super::{SYNTAX, keyword};
use crate::server::calls::Stop;
use crate::{Command, Writer, glob_match};

pub(super) fn command(subcommand: &str, operands: &[&[u8]], out: &mut Writer<'_>) -> Result<(), Stop> {
    match (subcommand, operands) {
        ("count", _) => out.count(Command::all().count()),
        ("" | "info", []) => {
            out.array(Command::all().count());
            Command::all().for_each(|command| describe(command, out));
        }
        ("info", names) => {
            out.array(names.len());
            for name in names {
                match Command::find_row(name) {
                    Some(command) => describe(command, out),
                    None => out.null(),
                }
            }
        }
        ("list", []) => list(out, |_| true),
        ("list", [option, filter, value]) if keyword(option) == "filterby" => match keyword(filter).as_str() {
            "pattern" => list(out, |command| glob_match(keyword(value).as_bytes(), command.name.as_bytes())),
            "aclcat" => list(out, |command| command.categories().contains(&&*format!("@{}", keyword(value)))),
            "module" => out.array(0),
            _ => return Err(SYNTAX.into()),
        },
        ("getkeys", [name, ..]) => {
            Command::find(name).ok_or("ERR Invalid command specified")?;
            let command =
                Command::resolve(operands).or(Err("ERR Invalid number of arguments specified for command"))?;
            command.keys(operands).next().ok_or("ERR The command has no key arguments")?;
            out.array(command.keys(operands).count());
            command.keys(operands).for_each(|key| out.bulk(key));
        }
        _ => return Err(SYNTAX.into()),
    }
    Ok(())
}

pub(super) fn help(name: &str, out: &mut Writer<'_>) -> Result<(), Stop> {
    let subcommands = Command::find(name.as_bytes()).ok_or(SYNTAX)?.subcommands;
    out.array(1 + subcommands.len());
    out.simple(&format!("{} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:", name.to_uppercase()));
    for command in subcommands {
        out.simple(&command.name.rsplit('|').next().unwrap_or_default().to_uppercase());
    }
    Ok(())
}

fn list(out: &mut Writer<'_>, wanted: impl Fn(&&Command) -> bool) {
    out.array(Command::rows().filter(&wanted).count());
    Command::rows().filter(&wanted).for_each(|command| out.bulk(command.name.as_bytes()));
}

fn describe(command: &Command, out: &mut Writer<'_>) {
    out.array(10);
    out.bulk(command.name.as_bytes());
    out.int(command.arity.into());
    out.set(command.flags.names().count());
    command.flags.names().for_each(|flag| out.simple(flag));
    <[i32; 3]>::from(command.key_range()).into_iter().for_each(|position| out.int(position.into()));
    let categories = command.categories();
    out.set(categories.len());
    categories.into_iter().for_each(|category| out.simple(category));
    // No tips and no key specifications. Clients use the positions above, or `COMMAND GETKEYS`.
    out.set(0);
    out.set(0);
    out.array(command.subcommands.len());
    command.subcommands.iter().for_each(|subcommand| describe(subcommand, out));
}
