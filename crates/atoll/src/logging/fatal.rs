//! Reports startup failures and defects.
//!
//! Invariant: they bypass `log.level`, but follow `log.format` and `log.send`.

use std::backtrace::Backtrace;
use std::fmt::Display;

use atoll_cli::term;
use atoll_server::config::LogFormat;
use serde_json::json;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

use super::escape::{escape_json, escape_text};
use super::send::Queue;

const TARGET: &str = "atoll";

/// The destinations of fatal errors.
#[derive(Clone)]
pub struct FatalLog {
    pub(super) format: LogFormat,
    pub(super) queue: Option<Queue>,
}

impl FatalLog {
    /// Reports only to standard error, before logging is set up.
    pub fn stderr(format: LogFormat) -> FatalLog {
        FatalLog { format, queue: None }
    }

    /// Reports an error that ends the process.
    pub fn report(&self, error: impl Display) {
        self.write(&error.to_string(), || term::eprint_error(&error));
    }

    /// Reports an internal error or a panic. It avoids `tracing`, in which the panic may have happened.
    pub(super) fn report_defect(&self, message: &str, backtrace: Option<&Backtrace>) {
        let backtrace = backtrace.map(|frames| format!("\n{frames}")).unwrap_or_default();
        let print_text =
            || term::eprint_line(format_args!("{} ERROR {TARGET}: {}{backtrace}", timestamp(), escape_text(message)));
        self.write(&format!("{message}{backtrace}"), print_text);
    }

    fn write(&self, message: &str, print_text: impl FnOnce()) {
        match self.format {
            LogFormat::Text => print_text(),
            LogFormat::Json => {
                let line = json!({"timestamp": timestamp(), "level": "ERROR", "message": message, "target": TARGET});
                term::eprint_line(escape_json(&line.to_string()));
            }
        }
        if let Some(queue) = &self.queue {
            queue.push_error(TARGET, message);
        }
    }
}

fn timestamp() -> String {
    let mut time = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}
