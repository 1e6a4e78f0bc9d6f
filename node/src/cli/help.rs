//! Lists the commands under headings in `triune --help`. clap itself has only one heading for all subcommands.

use clap::Command;

/// Each heading with its commands. A command that this build lacks is skipped.
const GROUPS: &[(&str, &[&str])] = &[
    ("Server", &["dev", "start"]),
    ("Monitoring", &["status", "slow", "top", "log-level"]),
    ("Cluster management", &["member", "group", "slots", "upgrade", "cluster-name"]),
    ("Security", &["user", "role", "audit"]),
    ("Queue", &["topic", "produce", "consume", "consumer-group"]),
    ("Data integration", &["source", "import", "export"]),
    ("Backup and recovery", &["backup", "restore", "archive", "promote", "recover"]),
    ("Tools", &["bench", "completion", "manual"]),
];

/// Replaces the flat list of subcommands in the help of `root`.
pub(super) fn group_commands(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            if let Some(about) = root.find_subcommand(*name).and_then(Command::get_about) {
                template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
            }
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}");
    root.help_template(template)
}
