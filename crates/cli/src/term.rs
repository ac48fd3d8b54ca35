//! User-facing messages. They go to standard error and are coloured only on a terminal.
//!
//! Invariant: standard output contains only results, so that it can be piped. A closed pipe never causes a panic.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

/// Returns true if `stream` should use colour: it is a terminal, `NO_COLOR` is not set (<https://no-color.org>), and
/// the environment variable TERM is not `dumb`.
pub fn supports_colour(stream: &impl IsTerminal) -> bool {
    stream.is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty())
        && std::env::var_os("TERM").is_none_or(|v| v != "dumb")
}

/// Writes one line to standard error.
pub fn eprint_line(line: impl Display) {
    // There is nowhere to report a failure to write to standard error.
    let _ = writeln!(io::stderr().lock(), "{line}");
}

/// Writes `atoll: message` to standard error, with the name in red on a terminal.
pub fn eprint_error(message: impl Display) {
    let stderr = io::stderr();
    if supports_colour(&stderr) {
        eprint_line(format_args!("\x1b[1;31matoll:\x1b[0m {message}"));
    } else {
        eprint_line(format_args!("atoll: {message}"));
    }
}

/// Formats `text` in bold if `on` is true.
pub fn bold(text: impl Display, on: bool) -> String {
    if on { format!("\x1b[1m{text}\x1b[0m") } else { text.to_string() }
}

/// Formats `text` dimmed if `on` is true.
pub fn dim(text: impl Display, on: bool) -> String {
    if on { format!("\x1b[2m{text}\x1b[0m") } else { text.to_string() }
}

/// Formats a number with thousands separators, such as `1,234,567`.
pub fn thousands(n: u64) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::thousands;

    #[test]
    fn thousands_are_grouped() {
        for (n, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (336_776, "336,776"), (1_000_000, "1,000,000")] {
            assert_eq!(thousands(n), text);
        }
    }
}
