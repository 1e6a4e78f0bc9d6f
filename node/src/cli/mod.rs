//! The command line: parses the arguments and runs one command.
//!
//! | commands | work through |
//! |---|---|
//! | `start`, `dev` | the module `run`; they run members |
//! | `status`, `slow`, `top`, `audit`, `group`, `slots`, `upgrade`, `cluster-name`, `source` | the admin API, with the client in `admin.rs` |
//! | `member`, `user`, `role`, `backup` | etcd's API, with the client in `client.rs` |
//! | `bench` | etcd's API, with a leaner client of its own |
//! | `topic`, `produce`, `consume`, `consumer-group` | the Kafka port |
//! | `import`, `export` | the Redis port |
//! | `archive`, `promote` | the bucket of the archive |
//! | `restore`, `recover` | the data directory of a stopped member |
//!
//! The doc comments of the options and of their fields are the texts of `--help`.

mod addresses;
mod admin;
mod archive;
mod audit;
mod backup;
mod bench;
mod client;
mod cluster_name;
mod credentials;
mod dev;
mod dev_copy;
mod group;
mod help;
mod listing;
mod log_level;
mod member;
mod migrate;
mod output;
mod ports;
mod queue;
mod requests;
mod settings;
mod slots;
mod source;
mod status;
mod table;
mod upgrade;
mod user;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use triune_member::recovery::forced::{Recover, recover};

use crate::config::{ConfigError, variables};
use crate::{run, stores};
use settings::StartSettings;

/// Parses the arguments of this process and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    let matches = help::group_commands(Cli::command()).try_get_matches();
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    let action = cli.unwrap_or_else(|error| without_url(error).exit()).command;
    if !matches!(action, Action::Dev(_) | Action::Start(_)) {
        for warning in variables::misspelt_options() {
            eprintln!("warning: {warning}");
        }
    }
    match action {
        Action::Dev(options) => dev::run(options).unwrap_or_else(usage_error),
        Action::Start(settings) => start(settings).unwrap_or_else(usage_error),
        Action::Backup(options) => backup::save::run(&options).unwrap_or_else(|error| run::start::fail(&error)),
        Action::Restore(options) => backup::restore::run(&options).unwrap_or_else(|error| run::start::fail(&error)),
        Action::Archive(action) => archive::run(action).unwrap_or_else(|error| run::start::fail(&error)),
        Action::Promote(options) => archive::promote::run(&options).unwrap_or_else(|error| run::start::fail(&error)),
        Action::Import(action) => client::run(migrate::import(action)),
        Action::Export(action) => migrate::export(action).unwrap_or_else(|error| run::start::fail(&error)),
        Action::Recover(options) => match recover(&options.resolve(), &stores::list()) {
            Ok(report) => {
                output::print_line(&report.to_string());
                ExitCode::SUCCESS
            }
            Err(error) => run::start::fail(&error.into()),
        },
        Action::Status(options) => client::run(status::run(options)),
        Action::Slow(options) => client::run(requests::slow(options)),
        Action::Top(options) => client::run(requests::top(options)),
        Action::Audit(options) => client::run(audit::run(options)),
        Action::Member(action) => client::run(member::run(action)),
        Action::Group(action) => client::run(group::run(action)),
        Action::Upgrade(action) => client::run(upgrade::run(action)),
        Action::User(action) => client::run(user::run(action)),
        Action::Role(action) => client::run(user::role::run(action)),
        Action::ClusterName(options) => client::run(cluster_name::run(options)),
        Action::LogLevel(options) => client::run(log_level::run(options)),
        Action::Slots(action) => client::run(slots::run(action)),
        Action::Source(action) => client::run(source::run(action)),
        Action::Topic(options) => queue::finish(queue::topic::run(options)),
        Action::Produce(options) => queue::finish(queue::produce::run(options)),
        Action::Consume(options) => queue::finish(queue::consume::run(options)),
        Action::ConsumerGroup(options) => queue::finish(queue::consumer_group::run(options)),
        Action::Bench(action) => action.run().unwrap_or_else(|error| run::start::fail(&error)),
        Action::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "triune", &mut script);
            output::print_line(String::from_utf8_lossy(&script).trim_end());
            ExitCode::SUCCESS
        }
        Action::Manual { directory } => match clap_mangen::generate_to(Cli::command(), &directory) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => run::start::fail(&anyhow::anyhow!("cannot write to {}: {error}", directory.display())),
        },
    }
}

fn start(settings: StartSettings) -> Result<ExitCode, ConfigError> {
    let config = settings::resolve_when_in_dns(&settings.layers()?)?;
    Ok(run::start::run(config))
}

/// Parses an item of a comma-separated list, which may have a space after each comma.
fn trimmed(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().to_owned())
}

fn usage_error(error: ConfigError) -> ExitCode {
    eprintln!("triune: {:#}", anyhow::Error::new(error));
    ExitCode::from(EXIT_USAGE)
}

/// A key-value store (etcd), a cache (Redis) and a queue (Kafka), with one transaction across them
#[derive(Debug, Parser)]
#[command(name = "triune", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run a local cluster in one process, for development and testing
    #[command(after_help = dev::EXAMPLES)]
    Dev(dev::Options),
    /// Run one member of a cluster
    Start(StartSettings),
    /// Show cluster health, and each member's version, role, lag and disk usage
    Status(status::Options),
    /// Show recent slow requests with a latency breakdown
    Slow(requests::SlowOptions),
    /// Show the busiest clients, keys and topics
    Top(requests::TopOptions),
    /// Show the audit log: denied requests, configuration changes and bulk deletes
    Audit(audit::Options),
    /// Manage cluster membership
    #[command(subcommand)]
    Member(member::MemberAction),
    /// Manage consensus groups and their replica placement
    #[command(subcommand)]
    Group(group::Action),
    /// Manage users and their permissions
    #[command(subcommand)]
    User(user::Action),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(user::role::Action),
    /// Show member versions, or finish a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Action),
    /// Show or set the cluster name
    ClusterName(cluster_name::Options),
    /// Show or set the log level at runtime
    LogLevel(log_level::Options),
    /// List the cache's hash slots, spread them over the data groups, or move them
    #[command(subcommand)]
    Slots(slots::Action),
    /// Manage the SQL databases whose transactions Triune applies
    #[command(subcommand)]
    Source(source::Action),
    /// Create, list, describe, alter or delete topics, or redrive dead letters
    Topic(queue::topic::Options),
    /// Append each line of standard input to a topic
    Produce(queue::produce::Options),
    /// Print the records of a topic
    Consume(queue::consume::Options),
    /// List consumer groups and share groups, show their lag, or change them
    ConsumerGroup(queue::consumer_group::Options),
    /// Take an online backup of all data to a file, a pipe or a bucket
    Backup(backup::save::Options),
    /// Restore a data directory from a backup, an etcd snapshot or an archive
    Restore(backup::restore::Options),
    /// List or verify the archive, or choose its current cluster
    #[command(subcommand)]
    Archive(archive::Action),
    /// Fail over to a standby cluster, and fence the primary
    Promote(archive::promote::Options),
    /// Import keys from Redis or Valkey
    #[command(subcommand)]
    Import(migrate::ImportAction),
    /// Export the cache as an RDB file
    #[command(subcommand)]
    Export(migrate::ExportAction),
    /// Force a new one-member cluster after a permanent loss of quorum
    Recover(RecoverOptions),
    /// Run a benchmark
    #[command(subcommand)]
    Bench(bench::Action),
    /// Generate a shell completion script
    #[command(after_help = "To try it in bash: source <(triune completion bash)")]
    Completion {
        /// Target shell
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    Manual {
        /// An existing directory, such as /usr/local/share/man/man1
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
struct RecoverOptions {
    /// Confirm that the old cluster will never be started again
    #[arg(long, required = true)]
    force_new_cluster: bool,
    /// The stopped member's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Fail unless the directory belongs to this member
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Show what would be done without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Recover data groups that have no replica in the directory without their records and cache keys
    #[arg(long)]
    allow_empty: bool,
    /// Preserve the revision, history and offsets instead of bumping them. Safe only if the member has every
    /// acknowledged write
    #[arg(long)]
    exact: bool,
}

impl RecoverOptions {
    fn resolve(self) -> Recover {
        let Self { force_new_cluster, data_dir, name, dry_run, allow_empty, exact } = self;
        debug_assert!(force_new_cluster, "clap requires it");
        Recover { data_dir, name, dry_run, allow_empty, is_exact: exact }
    }
}

/// `EX_USAGE` of sysexits.
const EXIT_USAGE: u8 = 64;

/// Hides a URL in a usage error. A URL that the parser did not expect, as after `--source NAME` without `=`, may have a password.
fn without_url(mut error: clap::Error) -> clap::Error {
    use clap::error::ContextKind::{InvalidArg, InvalidSubcommand, InvalidValue};
    use clap::error::ContextValue;
    for kind in [InvalidArg, InvalidSubcommand, InvalidValue] {
        if matches!(error.get(kind), Some(ContextValue::String(text)) if text.contains("://") || text.contains("password="))
        {
            error.insert(kind, ContextValue::String("<URL>".into()));
        }
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::KEYS;
    use crate::config::{Layers, Resolved};

    fn parse(line: &str) -> Result<Action, clap::Error> {
        Cli::try_parse_from(line.split_whitespace()).map(|cli| cli.command)
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn start_turns_flags_into_settings() {
        let line = "triune start --name m0 --data-dir D --peer-addr 127.0.0.1:7001 --listeners etcd --etcd-addr \
                    127.0.0.1:7002 --initial-cluster m0=127.0.0.1:7001,m1=127.0.0.1:7101,m2=127.0.0.1:7201";
        let Ok(Action::Start(settings)) = parse(line) else { panic!("start parses") };
        assert_eq!(settings.flags.len(), 6);
        let layers = Layers::read(None, std::iter::empty(), settings.flags).expect("read");
        assert_eq!(Resolved::start(&layers).expect("holds").node.name, "m0");
    }

    #[test]
    fn the_variables_of_the_client_commands_are_known() {
        for command in Cli::command().get_subcommands().flat_map(|it| it.get_subcommands().chain([it])) {
            let names = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
            let names = Vec::from_iter(names.filter(|name| name.starts_with("TRIUNE_")));
            assert!(names.iter().all(|name| variables::OF_CLIENTS.contains(name)), "{names:?}");
            assert_eq!(names.contains(&"TRIUNE_USER"), names.contains(&"TRIUNE_ENDPOINTS"), "{}", command.get_name());
        }
    }

    #[test]
    fn a_negative_number_is_an_invalid_value_and_not_a_flag() {
        let line = "triune start --name m0 --slow-request-threshold -1";
        let Ok(Action::Start(settings)) = parse(line) else { panic!("start parses") };
        let layers = Layers::read(None, std::iter::empty(), settings.flags).expect("read");
        let message = Resolved::start(&layers).unwrap_err().to_string();
        assert!(message.contains("a duration from 1ms to 36500d"), "{message}");
    }

    #[test]
    fn a_stray_url_is_not_repeated() {
        let error = without_url(parse("triune dev --source shop postgres://me:secret@db/a").unwrap_err()).to_string();
        assert!(error.contains("<URL>") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn the_flag_of_a_source_can_be_repeated() {
        let line = "triune start --source a=postgres://db1,db2/a --source b=postgres://db/b";
        let Ok(Action::Start(settings)) = parse(line) else { panic!("start parses") };
        let layers = Layers::read(None, std::iter::empty(), settings.flags).expect("read");
        assert!(Resolved::start(&layers).expect("holds").sources.keys().eq(["a", "b"]));
    }

    #[test]
    fn recover_requires_confirmation() {
        assert!(parse("triune recover --data-dir d").is_err());
        assert!(parse("triune recover --force-new-cluster").is_err());
        let Ok(Action::Recover(options)) = parse("triune recover --force-new-cluster --data-dir d --dry-run") else {
            panic!("recover parses")
        };
        assert_eq!(
            options.resolve(),
            Recover { data_dir: "d".into(), name: None, dry_run: true, allow_empty: false, is_exact: false }
        );
    }

    #[test]
    fn members_are_changed_by_name_or_id() {
        for line in [
            "triune member list --json --endpoints a:1,b:2",
            "triune member add m3 --peer-addr h:1 --learner",
            "triune member remove m3",
            "triune member promote 00ab",
            "triune member update m3 --peer-addr h:2",
        ] {
            assert!(matches!(parse(line), Ok(Action::Member(_))), "{line}");
        }
        let rejected = parse("triune member add m3 --peer-addr nonsense").expect_err("no address").to_string();
        assert!(rejected.contains("expected host:port"), "{rejected}");
        // `start` would reject these, after the member had been added.
        assert!(parse("triune member add m3 --peer-addr 0.0.0.0:2380").is_err());
        assert!(parse("triune member add a/b --peer-addr h:1").is_err());
    }

    #[test]
    fn a_cluster_of_dev_has_one_to_five_members() {
        for count in [0, 6] {
            let rejected = parse(&format!("triune dev --members {count}")).expect_err("too few or many").to_string();
            assert!(rejected.contains("--members") && rejected.contains("1..=5"), "{rejected}");
        }
    }

    #[test]
    fn insecure_needs_no_value() {
        let Ok(Action::Start(settings)) = parse("triune start --insecure --name x") else { panic!("start parses") };
        assert!(settings.flags.iter().any(|(key, text)| key.path == "node.insecure" && text == "true"));
    }

    #[test]
    fn help_lists_each_command_under_one_heading() {
        let text = help::group_commands(Cli::command()).render_help().to_string();
        assert!(text.contains("\nServer:\n  dev "), "{text}");
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            assert_eq!(text.matches(&format!("\n  {name} ")).count(), 1, "{name}");
        }
    }

    #[test]
    fn short_help_lists_only_the_common_options() {
        for name in ["start", "dev"] {
            let text = Cli::command().find_subcommand_mut(name).unwrap().render_help().to_string();
            let options = text.lines().filter(|line| line.trim_start().starts_with("--")).count();
            assert!((12..=17).contains(&options), "{text}");
            assert!(text.contains("--data-dir"), "{text}");
        }
    }

    #[test]
    fn a_timeout_needs_a_unit() {
        parse("triune status --timeout 30s").unwrap();
        let error = parse("triune status --timeout 30").unwrap_err().to_string();
        assert!(error.contains("expected a duration from 1ms to 36500d with a unit"), "{error}");
    }

    #[test]
    fn help_lists_the_settings_that_apply() {
        let help = |name: &str| Cli::command().find_subcommand_mut(name).unwrap().render_long_help().to_string();
        let start = help("start");
        for key in KEYS.iter() {
            assert!(start.contains(&format!("--{}", key.flag)), "{}", key.flag);
        }
        let dev = help("dev");
        assert!(dev.contains("--port-offset") && dev.contains("--disk") && !dev.contains("--initial-cluster"));
    }
}
