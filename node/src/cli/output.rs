//! What the commands print on stdout.

#[expect(clippy::print_stdout, reason = "the table is this command's product")]
pub(super) fn print_line(text: &str) {
    println!("{text}");
}
