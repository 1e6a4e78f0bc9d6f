//! `COMMAND DOCS`, from which `redis-cli` builds its hints.
//!
//! `syntax.txt` has a line for each command with arguments: `TOKEN`, `name`, `@key`, `[optional]`, `<one | other>`, and
//! `...` after what can be repeated.

use super::{integer_field, text_field};
use crate::{Command, Flags, Writer};

const SYNTAX: &str = include_str!("syntax.txt");

/// A node in the syntax of a command: a key, a string, a token, a sequence (`block`) or a choice (`oneof`).
#[derive(Default)]
struct Argument {
    /// Redis' name for the type.
    kind: &'static str,
    name: &'static str,
    flags: Vec<&'static str>,
    parts: Vec<Self>,
}

/// Writes the reply for `commands` and their subcommands.
pub(super) fn document(commands: &[&Command], out: &mut Writer<'_>) {
    out.map(commands.len());
    for command in commands {
        let mut syntax =
            SYNTAX.lines().find_map(|line| line.strip_prefix(command.name)?.strip_prefix(' ')).unwrap_or("");
        let arguments = parse_sequence(&mut syntax);
        out.bulk(command.name.as_bytes());
        out.map(2 + usize::from(!arguments.is_empty()) + usize::from(!command.subcommands.is_empty()));
        text_field(out, "summary", &summary(command));
        text_field(out, "group", command.group());
        write_arguments(&arguments, &mut Keys { written: 0, specs: command.key_specs().len() }, out);
        if !command.subcommands.is_empty() {
            out.bulk(b"subcommands");
            document(&command.subcommands.iter().collect::<Vec<_>>(), out);
        }
    }
}

fn summary(command: &Command) -> String {
    let has = |flags| command.flags.contains(flags);
    let effect = if !command.subcommands.is_empty() {
        " It has subcommands."
    } else if has(Flags::WRITE) {
        " It may change data."
    } else if has(Flags::READONLY) {
        " It only reads."
    } else {
        ""
    };
    let blocking = if has(Flags::BLOCKING) { " It may block." } else { "" };
    format!("A command of the {} group.{effect}{blocking}", command.group())
}

/// Reads up to the next `|` or closing bracket.
fn parse_sequence(text: &mut &'static str) -> Vec<Argument> {
    std::iter::from_fn(|| parse_argument(text)).collect()
}

/// Reads one argument from the start of `text`. Returns `None` at the end of a sequence.
fn parse_argument(text: &mut &'static str) -> Option<Argument> {
    *text = text.trim_start();
    let mut argument = if let Some(inside) = text.strip_prefix(['[', '<']) {
        let is_optional = text.starts_with('[');
        *text = inside;
        let mut choices = vec![combine("block", parse_sequence(text))];
        while let Some(rest) = text.strip_prefix('|') {
            *text = rest;
            choices.push(combine("block", parse_sequence(text)));
        }
        *text = text.strip_prefix([']', '>'])?;
        let mut argument = combine("oneof", choices);
        if is_optional {
            argument.flags.push("optional");
        }
        argument
    } else {
        let (word, rest) = text.split_at(text.find([' ', '|', ']', '>', '.']).unwrap_or(text.len()));
        *text = rest;
        let (kind, name) = match word.strip_prefix('@') {
            _ if word.is_empty() => return None,
            Some(name) => ("key", name),
            None if word.starts_with(char::is_lowercase) => ("string", word),
            None => ("pure-token", word),
        };
        Argument { kind, name, ..Argument::default() }
    };
    if let Some(rest) = text.strip_prefix("...") {
        *text = rest;
        argument.flags.push("multiple");
    }
    Some(argument)
}

/// Combines several parts into one argument. A single part is returned unchanged.
fn combine(kind: &'static str, parts: Vec<Argument>) -> Argument {
    match <[_; 1]>::try_from(parts) {
        Ok([only]) => only,
        Err(parts) => Argument { kind, name: kind, flags: Vec::new(), parts },
    }
}

/// Assigns a command's keys to its key specifications, in order. The last specification gets all further keys.
struct Keys {
    written: usize,
    specs: usize,
}

fn write_arguments(arguments: &[Argument], keys: &mut Keys, out: &mut Writer<'_>) {
    if !arguments.is_empty() {
        out.bulk(b"arguments");
        out.array(arguments.len());
    }
    for Argument { kind, name, flags, parts } in arguments {
        out.map(2 + usize::from(*kind != "string") + usize::from(!flags.is_empty()));
        text_field(out, "name", &name.to_lowercase());
        text_field(out, "type", kind);
        if *kind == "key" {
            integer_field(out, "key_spec_index", keys.written.min(keys.specs.saturating_sub(1)) as i64);
            keys.written += 1;
        } else if *kind == "pure-token" {
            text_field(out, "token", name);
        }
        if !flags.is_empty() {
            out.bulk(b"flags");
            out.set(flags.len());
            for flag in flags {
                out.simple(flag);
            }
        }
        write_arguments(parts, keys, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_the_syntax_names_a_command_and_is_read_to_its_end() {
        for line in SYNTAX.lines() {
            let (name, mut syntax) = line.split_once(' ').unwrap();
            assert!(Command::find_row(name.as_bytes()).is_some(), "{line}");
            assert!(!parse_sequence(&mut syntax).is_empty() && syntax.is_empty(), "{line}");
        }
    }
}
