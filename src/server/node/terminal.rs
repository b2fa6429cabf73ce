//! Terminal output for the user who started a node. Write errors are ignored, so that a closed pipe or terminal does
//! not stop the node.

use std::fmt::Display;
use std::io::Write as _;

/// Prints a line to standard output.
pub fn print_line(text: impl Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Prints a line to standard error, prefixed with `mainstem:`.
pub fn print_error(text: impl Display) {
    let _ = writeln!(std::io::stderr().lock(), "mainstem: {text}");
}
