//! The options of `triune dev`, and the command that it suggests when a port is in use.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use triune_storage::bucket::BucketUrl;

use super::dev_copy;
use super::settings::DevSettings;
use crate::config::{ConfigError, Dev, Layers, Listener, Resolved};
use crate::run::dev::Greeting;
use crate::run::dev_command::EXIT_NOT_STARTED;
use crate::run::dev_throwaway::Throwaway;
use crate::run::{self, dev_dirs};
use crate::shell::shell_quote;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Delete the data of earlier `triune dev` runs first
    #[arg(long, conflicts_with_all = ["free_ports", "command"])]
    fresh: bool,
    /// Number of members, 1 to 5 [default: 3; 1 with a command, --free-ports, --from or --listen-host]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5))]
    members: Option<u16>,
    /// Run a throwaway cluster: use free ports and a temporary directory, and ignore TRIUNE_* variables
    #[arg(long)]
    free_ports: bool,
    /// When ready, print the addresses as one line of JSON, with the variables of a command as keys. If stdout is a
    /// pipe, stop when the parent process ends
    #[arg(long, conflicts_with = "command")]
    json: bool,
    /// Enable TLS on all ports, with certificates generated in the tls directory under --data-dir
    #[arg(long)]
    tls: bool,
    /// Print the addresses and all other settings of each member; for logs, use --log-level info
    #[arg(long)]
    show_settings: bool,
    /// Run this command against a throwaway cluster, and exit with its status. It gets the addresses in REDIS_URL,
    /// REDIS_HOST, REDIS_PORT, KAFKA_BOOTSTRAP_SERVERS, ETCD_ENDPOINTS, ETCDCTL_ENDPOINTS, TRIUNE_ENDPOINTS and
    /// TRIUNE_CONSOLE_URL. With --tls, TRIUNE_CACERT names the CA certificate
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    copy: dev_copy::Options,
    #[command(flatten)]
    settings: DevSettings,
}

pub(super) const EXAMPLES: &str = "\
Examples:
  triune dev                                    Three members on the default ports
  triune dev -- pytest                          Run tests against a throwaway member
  triune dev --free-ports --json                Start a throwaway member for another program
  triune dev --listen-host 0.0.0.0 --insecure   In a container";

pub(super) fn run(options: Options) -> Result<ExitCode, ConfigError> {
    let Options { fresh, members, tls, show_settings, free_ports, json, copy, settings, command } = options;
    // With `triune dev -- $UNSET`, a CI job would otherwise run until its timeout.
    if command.is_empty() && std::env::args_os().next_back().is_some_and(|arg| arg == "--") {
        return Err(ConfigError::NoCommand);
    }
    let is_throwaway = free_ports || !command.is_empty();
    // The environment of a test may describe a real member, with its archive and its SQL sources.
    let mut layers = if is_throwaway { settings.layers_without_environment()? } else { settings.layers()? };
    // Kafka clients need the port of every member, and a container usually publishes one.
    let is_single = is_throwaway || copy.from.is_some() || layers.find("node.listen_host").is_some();
    let members = members.unwrap_or(if is_single { 1 } else { 3 });
    let fail = |error: anyhow::Error| {
        let code = run::start::fail(&error);
        Ok(if command.is_empty() { code } else { EXIT_NOT_STARTED.into() })
    };

    let throwaway = match is_throwaway.then(|| Throwaway::create(members)).transpose() {
        Ok(throwaway) => throwaway,
        Err(error) => return fail(error),
    };
    if let Some(throwaway) = &throwaway {
        adjust_for_throwaway(&mut layers, &throwaway.root)?;
    }
    if copy.from.is_some() {
        dev_copy::adjust(&mut layers);
    }
    let mut dev = match &throwaway {
        Some(throwaway) => Dev::resolve_on(&layers, members, tls, &throwaway.ports)?,
        None => Dev::resolve(&layers, members, tls)?,
    };
    if !is_throwaway && !check_ports(&dev, &layers, tls) {
        return Ok(ExitCode::FAILURE);
    }

    // Reading the backup can take long, so the settings and the ports were checked before.
    let fill = match copy.from.as_ref().map(|from| dev_copy::open(from, &copy, &dev)).transpose() {
        Ok(fill) => fill,
        Err(error) => return fail(error),
    };
    dev.fresh = fresh || fill.is_some();
    for member in &mut dev.members {
        member.is_read_only = fill.is_some();
        if show_settings {
            print_settings(member);
        }
    }
    Ok(match throwaway {
        Some(throwaway) if !command.is_empty() => run::dev::run_command(&dev, fill, &command, throwaway),
        _ if json => run::dev::run(&dev, fill, Greeting::Json),
        _ => {
            if cfg!(debug_assertions) {
                eprintln!("This is a debug build. For benchmarks, use `cargo run --release -- dev`.");
            }
            run::dev::run(&dev, fill, Greeting::Examples)
        }
    })
}

/// Moves the data to the temporary directory `root`, and rejects settings that choose a directory or an address.
fn adjust_for_throwaway(layers: &mut Layers, root: &str) -> Result<(), ConfigError> {
    let advertised = Listener::ALL.into_iter().filter_map(Listener::advertise_key).map(|key| key.path);
    let chosen = ["node.data_dir", "node.port_offset", "node.listen_host", "node.advertise_host"];
    if let Some((key, origin)) = layers.first_of(chosen.into_iter().chain(advertised)) {
        return Err(ConfigError::NotInThrowaway { key, origin });
    }
    layers.set_flag("node.data_dir", root.to_owned());
    // The default archive would write everything twice, and be deleted with the rest.
    if layers.find("archive.url").is_none() {
        layers.set_flag("archive.url", String::new());
    }
    Ok(())
}

/// Returns whether all ports are free. If not, prints a command that would work.
fn check_ports(dev: &Dev, layers: &Layers, tls: bool) -> bool {
    let Some(port) = port_in_use(dev) else { return true };
    let command = working_command(layers.clone(), dev.members.len() as u16, tls);
    let advice = command.map(|command| format!(", or run:\n\n  {command}\n"));
    eprintln!("triune: {port} is in use. Stop the process that uses it{}", advice.unwrap_or_default());
    false
}

fn print_settings(resolved: &Resolved) {
    eprintln!("# {}: settings", resolved.node.name);
    for setting in resolved.settings() {
        eprintln!("{} = {:?}  # {}", setting.key, setting.value, setting.origin);
    }
}

/// Describes the first port of `dev` that another process uses.
fn port_in_use(dev: &Dev) -> Option<String> {
    let mut listeners = dev.members.iter().flat_map(Resolved::listeners);
    let is_in_use = |addr| TcpListener::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    let (listener, addr) = listeners.find(|(_, addr)| is_in_use(*addr))?;
    Some(format!("port {} ({})", addr.port(), listener.name()))
}

/// This process's command line with the next port offset at which all ports are free.
fn working_command(mut layers: Layers, members: u16, tls: bool) -> Option<String> {
    let current: u16 = layers.find("node.port_offset").map_or(Ok(0), |written| written.text.parse()).ok()?;
    let mut offsets = (current..=u16::MAX).step_by(OFFSET_STEP).skip(1);
    let (offset, dev) = loop {
        let offset = offsets.next()?;
        layers.set_flag("node.port_offset", offset.to_string());
        if let Ok(dev) = Dev::resolve(&layers, members, tls)
            && port_in_use(&dev).is_none()
        {
            break (offset, dev);
        }
    };

    let mut args: Vec<_> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    set_option(&mut args, "--port-offset", offset.to_string());
    // Existing data is tied to its peer ports, and may belong to the very process that holds them.
    if !dev_dirs::are_usable(&dev) {
        let mut dirs = (2..u16::MAX).map(|n| format!("{}-{n}", dev.root.trim_end_matches('/')));
        set_option(&mut args, "--data-dir", dirs.find(|dir| !Path::new(dir).exists())?);
    }
    // The URL of a source may have a password. That of a bucket has none.
    let is_bucket = |arg: &str| {
        let url = arg.split_once('=').filter(|_| arg.starts_with("--")).map_or(arg, |(_, value)| value);
        url.parse::<BucketUrl>().is_ok()
    };
    for arg in &mut args {
        if let Some(at) = arg.find("://").filter(|_| !is_bucket(arg)) {
            arg.replace_range(at.., "://...");
        }
    }
    Some(args.iter().map(|arg| shell_quote(arg)).collect::<Vec<_>>().join(" "))
}

/// Replaces an option, whether it was written as `--flag=value` or as `--flag value`.
fn set_option(args: &mut Vec<String>, flag: &str, value: String) {
    args.retain(|arg| arg.split_once('=').is_none_or(|(name, _)| name != flag));
    if let Some(index) = args.iter().position(|arg| arg == flag) {
        args.drain(index..=index + 1);
    }
    args.extend([flag.to_owned(), value]);
}

const OFFSET_STEP: usize = 10;
