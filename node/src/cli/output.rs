//! What the commands print.

use std::io::{self, Write as _};

use crate::printable::printable_lines;

/// Prints lines, without the control characters in them. A broken pipe, as with `head`, does not stop the command. Any other failure ends the process.
pub(super) fn print_line(text: &str) {
    if let Err(error) = writeln!(io::stdout(), "{}", printable_lines(text))
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        eprintln!("triune: cannot write to stdout: {error}");
        std::process::exit(1);
    }
}

/// Prints the error with which a command has failed. It may quote a name that a client has chosen.
pub(super) fn print_error(error: &anyhow::Error) {
    eprintln!("triune: {}", printable_lines(&format!("{error:#}")));
}
