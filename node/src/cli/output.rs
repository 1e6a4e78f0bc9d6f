//! What the commands print on stdout.

use std::io::{self, Write as _};

/// Prints a line. A broken pipe, as with `head`, does not stop the command. Any other failure ends the process.
pub(super) fn print_line(text: &str) {
    if let Err(error) = writeln!(io::stdout(), "{text}")
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        eprintln!("triune: cannot write to stdout: {error}");
        std::process::exit(1);
    }
}
