//! `COMMAND DOCS`. The command table has no help texts, so everything follows from flags, arity and key positions.

use super::{integer_field, text_field};
use crate::{Command, Flags, Writer};

struct Argument {
    /// For a key, the index of its specification in `COMMAND INFO`.
    key_spec: Option<usize>,
    flags: &'static [&'static str],
}

pub(super) fn document(commands: &[&Command], out: &mut Writer<'_>) {
    out.map(commands.len());
    for command in commands {
        let arguments = arguments(command);
        out.bulk(command.name.as_bytes());
        out.map(2 + usize::from(!arguments.is_empty()) + usize::from(!command.subcommands.is_empty()));
        text_field(out, "summary", &summary(command));
        text_field(out, "group", command.group());
        if !arguments.is_empty() {
            out.bulk(b"arguments");
            out.array(arguments.len());
            arguments.iter().for_each(|argument| write_argument(argument, out));
        }
        if !command.subcommands.is_empty() {
            out.bulk(b"subcommands");
            document(&command.subcommands.iter().collect::<Vec<_>>(), out);
        }
    }
}

fn summary(command: &Command) -> String {
    let has = |flags| command.flags.contains(flags);
    let effect = match () {
        () if !command.subcommands.is_empty() => " It has subcommands.",
        () if has(Flags::WRITE) => " It may change data.",
        () if has(Flags::READONLY) => " It only reads.",
        () => "",
    };
    format!(
        "A command of the {} group.{effect}{}",
        command.group(),
        if has(Flags::BLOCKING) { " It may block." } else { "" }
    )
}

/// The arguments that the command needs, and one more for all that may follow.
fn arguments(command: &Command) -> Vec<Argument> {
    if !command.subcommands.is_empty() {
        return Vec::new();
    }
    let ((first, last, step), needed, specs) = (command.key_range(), command.arity.abs(), command.key_specs());
    let (last_key, repeats_key) = (if last < 0 { needed + last } else { last }, last < 0 && step == 1);
    let argument = |position| {
        let is_key = (first..=last_key).contains(&position) && (position - first) % step == 0;
        let key_spec =
            specs.iter().rposition(|(spec, _)| spec.keyword.is_none() && (1..=position).contains(&spec.position));
        Argument {
            key_spec: key_spec.filter(|_| is_key && command.group() != "pubsub"),
            flags: if repeats_key && position == last_key { &["multiple"] } else { &[] },
        }
    };
    let mut arguments: Vec<_> = (1 + i32::from(command.name.contains('|'))..needed).map(argument).collect();
    if command.arity < 0 && arguments.iter().all(|argument| argument.flags.is_empty()) {
        arguments.push(Argument { key_spec: None, flags: &["optional", "multiple"] });
    }
    arguments
}

fn write_argument(Argument { key_spec, flags }: &Argument, out: &mut Writer<'_>) {
    let (name, kind) = if key_spec.is_some() { ("key", "key") } else { ("arg", "string") };
    out.map(2 + usize::from(key_spec.is_some()) + usize::from(!flags.is_empty()));
    text_field(out, "name", name);
    text_field(out, "type", kind);
    key_spec.iter().for_each(|index| integer_field(out, "key_spec_index", *index as i64));
    if !flags.is_empty() {
        out.bulk(b"flags");
        out.set(flags.len());
        flags.iter().for_each(|flag| out.simple(flag));
    }
}
