//! Reports the progress and the problems of a migration.

use std::time::Duration;

use atoll_cli::term;
use indicatif::{ProgressBar, ProgressStyle};

use super::connection::Error;

pub(super) fn must_restart(problem: &str) -> Error {
    Error::Stopped(format!("{problem}\nHINT:  Use --abandon, drop the target database, and start again."))
}

pub(super) fn warn(message: impl std::fmt::Display) {
    term::eprint_line(format_args!("warning: {message}"));
}

/// Shows a bar until the result is dropped. Without a terminal, it prints the step's name instead.
pub(super) fn step(name: &'static str) -> ProgressBar {
    let bar = ProgressBar::new(1).with_prefix(name);
    if let Ok(style) = ProgressStyle::with_template("{prefix:10} {bar:30} {elapsed:>4} {wide_msg}") {
        bar.set_style(style.progress_chars("━╸─"));
    }
    if bar.is_hidden() {
        term::eprint_line(format_args!("{name}..."));
    } else {
        bar.enable_steady_tick(Duration::from_millis(200));
    }
    bar
}
