//! `COMMAND` and the `HELP` subcommands, answered from the command table.

use super::docs::document;
use super::tips::tips;
use super::{SYNTAX, integer_field, keyword, text_field};
use crate::api::clients::progress::Stop;
use crate::messages::Mode;
use crate::model::command::{Extent, KeySpec};
use crate::{Command, Flags, Writer, glob_match};

pub(super) fn command(mode: Mode, subcommand: &str, operands: &[&[u8]], out: &mut Writer<'_>) -> Result<(), Stop> {
    match (subcommand, operands) {
        ("count", _) => out.count(Command::all().count()),
        ("" | "info", []) => {
            out.array(Command::all().count());
            for command in Command::all() {
                describe(command, mode, out);
            }
        }
        ("info", names) => {
            out.array(names.len());
            for name in names {
                match Command::find_row(name) {
                    Some(command) => describe(command, mode, out),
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
        ("getkeys" | "getkeysandflags", _) => keys(operands, subcommand != "getkeys", out)?,
        ("docs", []) => document(&Command::all().collect::<Vec<_>>(), out),
        ("docs", names) => document(&names.iter().filter_map(|name| Command::find_row(name)).collect::<Vec<_>>(), out),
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

/// `COMMAND GETKEYS` and `GETKEYSANDFLAGS` for the command in `args`.
fn keys(args: &[&[u8]], with_flags: bool, out: &mut Writer<'_>) -> Result<(), Stop> {
    let command = Command::lookup(args).or(Err("ERR Invalid command specified"))?;
    if !command.has_keys() || command.group() == "pubsub" {
        return Err("ERR The command has no key arguments".into());
    }
    Command::resolve(args).or(Err("ERR Invalid number of arguments specified for command"))?;
    match command.keys(args).count() {
        0 if !command.flags.contains(Flags::NO_MANDATORY_KEYS) => {
            return Err("ERR Invalid arguments specified for command".into());
        }
        count => out.array(count),
    }
    for (index, (key, permissions)) in command.keys_with_permissions(args).enumerate() {
        if !with_flags {
            out.bulk(key);
            continue;
        }
        let flags = command.key_flags(index, permissions);
        out.array(2);
        out.bulk(key);
        out.set(flags.len());
        for flag in flags {
            out.simple(flag);
        }
    }
    Ok(())
}

fn list(out: &mut Writer<'_>, wanted: impl Fn(&&Command) -> bool) {
    out.array(Command::rows().filter(&wanted).count());
    for command in Command::rows().filter(&wanted) {
        out.bulk(command.name.as_bytes());
    }
}

/// Writes a command's entry in `COMMAND INFO`.
fn describe(command: &Command, mode: Mode, out: &mut Writer<'_>) {
    out.array(10);
    out.bulk(command.name.as_bytes());
    out.int(command.arity.into());
    out.set(command.flags.names().count());
    for flag in command.flags.names() {
        out.simple(flag);
    }
    // The cluster client of redis-py does not send a command without a key. Any member can run `TXN.EXEC`, so its first
    // count poses as one.
    let key_range = if command.name == "txn.exec" { (1, 1, 1) } else { command.key_range() };
    for position in <[i32; 3]>::from(key_range) {
        out.int(position.into());
    }

    let categories = command.categories();
    out.set(categories.len());
    for category in categories {
        out.simple(category);
    }
    let tips = if mode == Mode::Cluster { tips(command.name) } else { &[] };
    out.set(tips.len());
    for tip in tips {
        out.bulk(tip.as_bytes());
    }
    out.set(command.key_specs().len());
    for (spec, flags) in command.key_specs() {
        write_key_spec(spec, &flags, out);
    }

    out.array(command.subcommands.len());
    for subcommand in command.subcommands {
        describe(subcommand, mode, out);
    }
}

fn write_key_spec(KeySpec { keyword, position, extent }: KeySpec, flags: &[&str], out: &mut Writer<'_>) {
    let step = |out: &mut Writer<'_>, name: &str, kind, keyword: Option<&str>, numbers: &[(&str, i32)]| {
        out.bulk(name.as_bytes());
        out.map(2);
        text_field(out, "type", kind);
        out.bulk(b"spec");
        out.map(numbers.len() + usize::from(keyword.is_some()));
        if let Some(word) = keyword {
            text_field(out, "keyword", word);
        }
        for (name, number) in numbers {
            integer_field(out, name, (*number).into());
        }
    };

    out.map(3);
    out.bulk(b"flags");
    out.set(flags.len());
    for flag in flags {
        out.simple(flag);
    }
    match (keyword, extent) {
        (_, Extent::Unknown) => step(out, "begin_search", "unknown", None, &[]),
        (None, _) => step(out, "begin_search", "index", None, &[("index", position)]),
        (Some(_), _) => step(out, "begin_search", "keyword", keyword, &[("startfrom", position)]),
    }
    let (kind, numbers) = match extent {
        Extent::Range { last, step, limit } => ("range", vec![("lastkey", last), ("keystep", step), ("limit", limit)]),
        Extent::Counted { step } => ("keynum", vec![("keynumidx", 0), ("firstkey", 1), ("keystep", step)]),
        Extent::Unknown => ("unknown", vec![]),
    };
    step(out, "find_keys", kind, None, &numbers);
}
