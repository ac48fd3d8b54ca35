//! Structured logging: one `tracing` subscriber for the process. It writes text or JSON to standard error, and
//! optionally sends the log to a collector.

mod defects;
mod escape;
mod fatal;
mod moved;
mod send;

use std::io;

use atoll_adapters::logs::Collector;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

use atoll_cli::term;
use atoll_server::config::{ConfigError, LogFormat, ServeConfig};
pub use defects::watch as watch_for_defects;
use escape::{EscapedFields, EscapedJson};
pub use fatal::FatalLog;

/// Installs the subscriber. Fails if the filter is invalid.
pub fn init(server: &ServeConfig) -> Result<(FatalLog, Option<send::Sender>), ConfigError> {
    let config = &server.log;
    let instance = server.instance_name();
    let collector = config.send.as_deref().map(|url| Collector::open(url, instance)).transpose();
    let (queue, sender) =
        collector.map_err(|reason| ConfigError::Invalid(format!("log.send: {reason}")))?.map(send::start).unzip();
    let filter = EnvFilter::try_new(directives(&config.level))
        .map_err(|e| ConfigError::Invalid(format!("invalid log level `{}`: {e}", config.level)))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(term::supports_colour(&io::stderr()));
    let fatal = FatalLog { format: config.format, queue: queue.clone() };
    defects::report_to(fatal.clone());
    let installed = match config.format {
        LogFormat::Text => builder.fmt_fields(EscapedFields).finish().with(queue).try_init(),
        LogFormat::Json => {
            builder.json().flatten_event(true).map_event_format(EscapedJson).finish().with(queue).try_init()
        }
    };
    installed.map(|()| (fatal, sender)).map_err(|e| ConfigError::Invalid(format!("could not set up logging: {e}")))
}

/// Converts the `log.level` setting to filter directives.
///
/// A bare level applies to Atoll's own messages, and dependencies log only warnings and errors. `openraft` is silenced,
/// because it reports a failed node several times a second while Atoll reports it once. Any other value is used as a
/// filter.
pub fn directives(level: &str) -> String {
    match level.trim().parse::<LevelFilter>() {
        Ok(atoll_level) if atoll_level > LevelFilter::WARN => format!("warn,openraft=off,atoll={atoll_level}"),
        Ok(global_level) => format!("{global_level},openraft=off"),
        Err(_) => moved::with_current_targets(level),
    }
}

#[cfg(test)]
mod tests {
    use super::directives;

    #[test]
    fn bare_level_applies_only_to_atoll() {
        assert_eq!(directives("info"), "warn,openraft=off,atoll=info");
        assert_eq!(directives("TRACE"), "warn,openraft=off,atoll=trace");
        assert_eq!(directives("error"), "error,openraft=off");
        assert_eq!(directives("info,fjall=debug"), "info,fjall=debug");
    }
}
