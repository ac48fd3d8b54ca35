//! The options that all external database sites share: pool size and timeouts.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::Capacity;
use std::collections::BTreeMap;
use std::time::Duration;

/// The connection limits of a site.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Limits {
    /// The maximum number of connections.
    pub(super) pool_size: usize,
    /// How long to wait for a connection when all are in use.
    pub(super) pool_timeout: Duration,
    /// The timeout for opening a connection.
    pub(super) connect_timeout: Duration,
    /// The idle time after which a connection is tested before use.
    pub(super) idle_check: Duration,
    /// How long a statement may run without a response before the site is probed for liveness.
    pub(super) busy_check: Duration,
    /// The age after which a connection is no longer reused.
    pub(super) max_lifetime: Duration,
}

impl Limits {
    /// The names of the options that are parsed here.
    pub(super) const NAMES: [&str; 6] =
        ["pool_size", "pool_timeout", "connect_timeout", "idle_check", "busy_check", "max_lifetime"];

    /// Parses the limits from a site's options. `connect_timeout` is the value in the URL, if any, and serves as the
    /// default.
    ///
    /// # Errors
    /// `InvalidParameterValue`, naming the invalid option.
    pub(super) fn from_options(options: &BTreeMap<String, String>, connect_timeout: Option<Duration>) -> Result<Self> {
        let duration_option =
            |name: &str, default: Duration| options.get(name).map_or(Ok(default), |text| parse_duration(name, text));
        Ok(Limits {
            pool_size: pool_size(options.get("pool_size"))?,
            pool_timeout: duration_option("pool_timeout", Duration::from_secs(30))?,
            connect_timeout: duration_option("connect_timeout", connect_timeout.unwrap_or(Duration::from_secs(5)))?,
            idle_check: duration_option("idle_check", Duration::from_secs(30))?,
            busy_check: duration_option("busy_check", Duration::from_secs(10))?,
            max_lifetime: duration_option("max_lifetime", Duration::from_secs(30 * 60))?,
        })
    }

    /// Returns the pool's size and timeout as a [`Capacity`].
    pub(super) fn capacity(&self) -> Capacity {
        Capacity { branches: self.pool_size, wait_timeout: self.pool_timeout }
    }
}

/// Returns the error for an invalid option.
pub(super) fn invalid_option(message: String) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message)
}

fn pool_size(text: Option<&String>) -> Result<usize> {
    let Some(text) = text else { return Ok(10) };
    match text.parse() {
        Ok(size @ 1..=1000) => Ok(size),
        _ => Err(invalid_option("site option \"pool_size\" must be between 1 and 1000".into())),
    }
}

/// Parses a positive number with the unit `ms`, `s` or `min`. The default unit is seconds.
fn parse_duration(name: &str, text: &str) -> Result<Duration> {
    let unit_offset = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let unit_millis = match text[unit_offset..].trim() {
        "ms" => 1,
        "" | "s" => 1000,
        "min" => 60_000,
        _ => 0,
    };
    match text[..unit_offset].parse::<u32>() {
        Ok(n) if n > 0 && unit_millis > 0 => Ok(Duration::from_millis(u64::from(n) * unit_millis)),
        _ => Err(invalid_option(format!("site option \"{name}\" must be a duration such as 500ms, 5s or 10min"))),
    }
}
