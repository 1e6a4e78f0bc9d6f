//! The options of `triune dev`, and the command that it suggests when a port is in use.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use triune_storage::bucket::BucketUrl;

use super::dev_copy;
use super::settings::DevSettings;
use crate::config::{ConfigError, Dev, Layers, Resolved};
use crate::run::dev::Fill;
use crate::run::{self, dev_dirs};
use crate::shell::shell_quote;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Delete the data of earlier `triune dev` runs first
    #[arg(long)]
    fresh: bool,
    /// Number of members, 1 to 5 [default: 3; with --from: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5))]
    members: Option<u16>,
    /// Enable TLS on all ports, with certificates generated in the tls directory under --data-dir
    #[arg(long)]
    tls: bool,
    /// Print the addresses and all other settings of each member; for logs, use --log-level info
    #[arg(long)]
    show_settings: bool,
    #[command(flatten)]
    copy: dev_copy::Options,
    #[command(flatten)]
    settings: DevSettings,
}

pub(super) fn run(options: Options) -> Result<ExitCode, ConfigError> {
    let Options { fresh, members, tls, show_settings, .. } = options;
    let mut layers = options.settings.layers()?;
    if let Some(from) = &options.copy.from {
        dev_copy::adjust(&mut layers);
        let members = members.unwrap_or(1);
        // Reading the backup can take long, so the settings and the ports are checked before.
        let mut dev = Dev::resolve(&layers, members, tls)?;
        if !check_ports(&dev, &layers, tls) {
            return Ok(ExitCode::FAILURE);
        }
        let fill = match dev_copy::open(from, &options.copy, &dev) {
            Ok(fill) => fill,
            Err(error) => return Ok(run::start::fail(&error)),
        };
        dev.fresh = true;
        for member in &mut dev.members {
            member.is_read_only = true;
        }
        return Ok(start(dev, Some(fill), show_settings));
    }

    let dev = Dev { fresh, ..Dev::resolve(&layers, members.unwrap_or(3), tls)? };
    Ok(if check_ports(&dev, &layers, tls) { start(dev, None, show_settings) } else { ExitCode::FAILURE })
}

/// Returns whether all ports are free. If not, prints a command that would work.
fn check_ports(dev: &Dev, layers: &Layers, tls: bool) -> bool {
    let Some(port) = port_in_use(dev) else { return true };
    let command = working_command(layers.clone(), dev.members.len() as u16, tls);
    let advice = command.map(|command| format!(", or run:\n\n  {command}\n"));
    eprintln!("triune: {port} is in use. Stop the process that uses it{}", advice.unwrap_or_default());
    false
}

fn start(dev: Dev, fill: Option<Fill>, show_settings: bool) -> ExitCode {
    if show_settings {
        for member in &dev.members {
            print_settings(member);
        }
    }
    if let Some(first) = dev.members.first()
        && let Some(classes) = first.cache.memory_databases.filter(|classes| classes.has(triune_cache::Class::Memory))
    {
        eprintln!(
            "Cache databases {classes} are kept only in the leader's memory (--cache-memory-databases). \
                 All others are durable."
        );
    }
    if cfg!(debug_assertions) {
        eprintln!("This is a debug build. For benchmarks, use `cargo run --release -- dev`.");
    }
    run::dev::run(dev, fill)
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
