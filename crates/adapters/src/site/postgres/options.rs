//! Parses and validates the options of `CREATE SITE … ENGINE postgres OPTIONS (…)`.
//!
//! Invariant: the password in the URL never appears in `Debug` output or in an error. Errors name the invalid option
//! but do not quote the URL.

use crate::site::limits::{Limits, invalid_option};
use atoll_model::{Result, Site};
use atoll_tls as tls;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

/// Returns the valid option names, in the order in which errors list them.
fn option_names() -> Vec<&'static str> {
    ["url", "schema"].into_iter().chain(Limits::NAMES).collect()
}

/// The maximum length of a PostgreSQL identifier in bytes.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// The connection options of a PostgreSQL site.
#[derive(Clone)]
pub struct PostgresOptions {
    /// The server, user, password and database from the URL, and the network timeouts.
    pub(super) config: Config,
    /// The TLS options, from the URL's `sslmode` and `sslrootcert`.
    pub(super) tls: tls::Options,
    /// The schema in which Atoll creates its tables.
    pub(super) schema: String,
    /// The connection limits.
    pub(super) limits: Limits,
}

impl PostgresOptions {
    /// Parses a site's options.
    ///
    /// # Errors
    /// `InvalidParameterValue`, naming the invalid option.
    pub fn from_site(site: &Site) -> Result<Self> {
        Self::parse(&site.options)
    }

    pub(super) fn parse(options: &BTreeMap<String, String>) -> Result<Self> {
        if let Some(unknown) = options.keys().find(|name| !option_names().contains(&name.as_str())) {
            return Err(invalid_option(format!("unrecognized site option \"{unknown}\""))
                .hint(format!("Valid options for engine postgres are: {}.", option_names().join(", "))));
        }
        let url = options.get("url").ok_or_else(|| {
            invalid_option("site option \"url\" is required for engine postgres".into())
                .hint("OPTIONS (url 'postgres://user:password@host/database')")
        })?;
        let (tls, rest) =
            tls::Options::take(url).map_err(|reason| invalid_option(format!("site option \"url\": {reason}")))?;
        let config = config(&rest)?;
        let limits = Limits::from_options(options, config.get_connect_timeout().copied())?;
        Ok(PostgresOptions {
            tls,
            schema: schema(options.get("schema"))?,
            limits,
            config: with_connection_defaults(config, limits.connect_timeout),
        })
    }

    /// Appends `owner`, a string that identifies the cluster and the node incarnation, to the connections'
    /// `application_name`.
    pub(super) fn set_owner_marker(&mut self, owner: &str) {
        // PostgreSQL 16 escapes each non-ASCII byte as four characters and truncates long names, which could cut off
        // the marker.
        let base_name = self.config.get_application_name().unwrap_or_default().chars();
        let max_length = MAX_IDENTIFIER_BYTES.saturating_sub(owner.len() + 3);
        let rest: String = base_name.map(|c| if matches!(c, ' '..='~') { c } else { '?' }).take(max_length).collect();
        let name = format!("{rest} [{owner}]");
        self.config.application_name(name);
    }

    /// Returns the host, port and database for use in messages. The result contains no secrets.
    pub fn address(&self) -> String {
        let port = self.config.get_ports().first().copied().unwrap_or(5432);
        let host = match self.config.get_hosts().first() {
            Some(Host::Tcp(host)) if host.contains(':') => format!("[{host}]:{port}"),
            Some(Host::Tcp(host)) => format!("{host}:{port}"),
            Some(Host::Unix(path)) => format!("{}:{port}", path.display()),
            None => format!("localhost:{port}"),
        };
        format!("{host}/{}", self.config.get_dbname().or(self.config.get_user()).unwrap_or_default())
    }
}

impl fmt::Debug for PostgresOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresOptions")
            .field("address", &self.address())
            .field("user", &self.config.get_user())
            .field("schema", &self.schema)
            .field("pool_size", &self.limits.pool_size)
            .finish_non_exhaustive()
    }
}

fn config(url: &str) -> Result<Config> {
    let config: Config = url.parse().map_err(|e: tokio_postgres::Error| {
        // The driver's errors name an unknown option, but include nothing else from the URL except malformed numbers.
        let reason = std::error::Error::source(&e).map(ToString::to_string).unwrap_or_default();
        let reason =
            if reason.contains('`') || reason.starts_with("unknown") { reason } else { "malformed URL".to_owned() };
        invalid_option(format!("site option \"url\": {reason}"))
            .hint("postgres://user:password@host:port/database?sslmode=require")
    })?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err(invalid_option("site option \"url\": host is missing".into()));
    }
    if config.get_user().is_none() {
        return Err(invalid_option("site option \"url\": user name is missing".into()));
    }
    Ok(config)
}

/// Applies connection defaults. Unless the URL overrides them, a dead peer is detected within a minute.
fn with_connection_defaults(mut config: Config, connect_timeout: Duration) -> Config {
    config.connect_timeout(connect_timeout);
    // As in libpq, connections over Unix-domain sockets are not encrypted.
    if config.get_hostaddrs().is_empty() && config.get_hosts().iter().all(|host| matches!(host, Host::Unix(_))) {
        config.ssl_mode(SslMode::Disable);
    }
    if config.get_application_name().is_none() {
        config.application_name("atoll");
    }
    if config.get_keepalives_interval().is_none() {
        config.keepalives_idle(Duration::from_secs(15));
        config.keepalives_interval(Duration::from_secs(5));
        config.keepalives_retries(3);
    }
    if config.get_tcp_user_timeout().is_none() {
        config.tcp_user_timeout(Duration::from_secs(30));
    }
    config
}

fn schema(text: Option<&String>) -> Result<String> {
    let name = text.map_or("atoll", String::as_str);
    if name.is_empty() || name.len() > MAX_IDENTIFIER_BYTES || name.contains('\0') || name.starts_with("pg_") {
        return Err(invalid_option(format!("site option \"schema\": {name:?} is not a valid schema name")));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_name_includes_owner() -> Result<()> {
        for (name, marked) in [("", "atoll [atoll 1/2]"), ("?application_name=shop", "shop [atoll 1/2]")] {
            let mut options = parse(&[("url", &format!("postgres://u@h/d{name}"))])?;
            options.set_owner_marker("atoll 1/2");
            assert_eq!(options.config.get_application_name(), Some(marked));
        }
        let mut long = parse(&[("url", &format!("postgres://u@h/d?application_name={}", "ü".repeat(50)))])?;
        long.set_owner_marker("atoll 1/2");
        let name = long.config.get_application_name().unwrap_or_default();
        assert!(name.len() <= MAX_IDENTIFIER_BYTES && name.ends_with("? [atoll 1/2]"), "{name}");
        Ok(())
    }
    use atoll_model::ErrorKind;

    fn parse(options: &[(&str, &str)]) -> Result<PostgresOptions> {
        PostgresOptions::parse(&options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
    }

    #[test]
    fn parses_defaults_and_explicit_values() -> Result<()> {
        let options = parse(&[("url", "postgres://app:s3cret@10.0.0.7/ddbs2")])?;
        assert_eq!((options.limits.pool_size, options.schema.as_str()), (10, "atoll"));
        assert_eq!(options.address(), "10.0.0.7:5432/ddbs2");
        let options = parse(&[
            ("url", "postgres://app@[::1]:77/d?connect_timeout=2"),
            ("pool_size", "3"),
            ("pool_timeout", "250ms"),
            ("schema", "shard"),
        ])?;
        assert_eq!(options.limits.pool_timeout, Duration::from_millis(250));
        assert_eq!(options.limits.connect_timeout, Duration::from_secs(2));
        assert_eq!(options.address(), "[::1]:77/d");
        Ok(())
    }

    #[test]
    fn errors_name_the_invalid_option() {
        let url = ("url", "postgres://app:s3cret@h/d");
        for (options, expected) in [
            (&[][..], "\"url\""),
            (&[url, ("colour", "red")], "\"colour\""),
            (&[url, ("pool_size", "0")], "\"pool_size\""),
            (&[url, ("pool_timeout", "soon")], "\"pool_timeout\""),
            (&[url, ("schema", "pg_catalog")], "\"schema\""),
            (&[("url", "postgres://app:s3cret@h:port/d")], "\"url\""),
            (&[("url", "postgres://app:s3cret@h/d?nonsense=1")], "nonsense"),
            (&[("url", "mysql://app:s3cret@h/d")], "\"url\""),
            (&[("url", "postgres://h/d")], "user"),
        ] {
            let error = parse(options).expect_err(expected);
            assert_eq!(error.kind(), ErrorKind::InvalidParameterValue);
            assert!(error.message().contains(expected), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }

    #[test]
    fn passwords_are_not_shown() -> Result<()> {
        let options = parse(&[("url", "postgres://app:s3cret@h/d")])?;
        assert!(!format!("{options:?}").contains("s3cret"));
        Ok(())
    }
}
