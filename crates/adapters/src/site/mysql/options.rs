//! Parses and validates the options of `CREATE SITE … ENGINE mysql OPTIONS (…)`.
//!
//! Invariant: the password in the URL never appears in `Debug` output or in an error. Errors name the invalid option
//! but do not quote the URL.

use crate::site::limits::{Limits, invalid_option};
use atoll_model::{Result, Site};
use atoll_tls as tls;
use mysql_async::{Opts, OptsBuilder, SslOpts};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The maximum length of an identifier on the server, in bytes.
const MAX_IDENTIFIER_BYTES: usize = 64;

/// The number of prepared statements cached per connection.
const STATEMENT_CACHE_SIZE: usize = 256;

/// The TCP keepalive time, which detects a peer that disappears without closing the connection.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// The server name with which the driver skips the name check. It recognizes a mismatch by this word in the error's
/// text, but rustls writes only the expected name there. The chain is verified before the name.
const UNCHECKED_SERVER_NAME: &str = "NotValidForName";

fn option_names() -> Vec<&'static str> {
    ["url", "schema"].into_iter().chain(Limits::NAMES).collect()
}

/// The TLS policy for connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Encryption {
    Never,
    Preferred,
    Always,
}

/// The connection options of a MySQL or MariaDB site.
#[derive(Clone)]
pub struct MysqlOptions {
    opts: Opts,
    tls: tls::Options,
    /// True if the URL asks for verification with the driver's own parameters.
    needs_root: bool,
    pub(super) encryption: Encryption,
    /// The database in which Atoll creates its tables.
    pub(super) schema: String,
    /// The connection limits.
    pub(super) limits: Limits,
}

impl MysqlOptions {
    /// Parses a site's options.
    ///
    /// # Errors
    /// `InvalidParameterValue`, naming the invalid option.
    pub fn from_site(site: &Site) -> Result<Self> {
        Self::parse(&site.options)
    }

    fn parse(options: &BTreeMap<String, String>) -> Result<Self> {
        if let Some(unknown) = options.keys().find(|name| !option_names().contains(&name.as_str())) {
            return Err(invalid_option(format!("unrecognized site option \"{unknown}\""))
                .hint(format!("Valid options for engine mysql are: {}.", option_names().join(", "))));
        }
        let url = options.get("url").ok_or_else(|| {
            invalid_option("site option \"url\" is required for engine mysql".into())
                .hint("OPTIONS (url 'mysql://user:password@host/database')")
        })?;
        let invalid_url = |reason: String| {
            invalid_option(format!("site option \"url\": {reason}"))
                .hint("mysql://user:password@host:port/database?sslmode=require")
        };
        let (mut tls, rest) = tls::Options::take(url).map_err(invalid_url)?;
        let Url { url, encryption, connect_timeout } = Url::parse(&rest).map_err(invalid_url)?;
        let is_on =
            |name: &str| url.split(['?', '&']).any(|parameter| parameter.split_once('=') == Some((name, "true")));
        tls.verify |= is_on("verify_identity");
        let needs_root = is_on("verify_identity") || is_on("verify_ca");
        let encryption = if needs_root || is_on("require_ssl") { Encryption::Always } else { encryption };
        // The driver's errors name a parameter but include nothing else from the URL.
        let opts = Opts::from_url(&url).map_err(|e| invalid_url(e.to_string()))?;
        if opts.user().is_none_or(str::is_empty) {
            return Err(invalid_url("user name is missing".into()));
        }
        let schema = match options.get("schema").map(String::as_str).or(opts.db_name()) {
            Some(name) => schema(name)?,
            None => return Err(invalid_url("database name is missing".into())),
        };
        let limits = Limits::from_options(options, connect_timeout)?;
        Ok(MysqlOptions { opts: with_driver_defaults(opts), tls, needs_root, encryption, schema, limits })
    }

    /// Returns the driver options for an unencrypted connection.
    pub(super) fn unencrypted(&self) -> Opts {
        OptsBuilder::from_opts(self.opts.clone()).ssl_opts(None::<SslOpts>).into()
    }

    /// Returns true if the server's certificate must match the host name.
    pub(super) fn verifies_host_name(&self) -> bool {
        self.tls.verify
    }

    /// Returns the driver options for a TLS connection. With `sslrootcert`, the certificate must be issued by that
    /// authority, and must match the host name unless `skips_name` is true.
    ///
    /// # Errors
    /// A message that names the root certificate file if it cannot be used.
    pub(super) fn encrypted(&self, skips_name: bool) -> Result<Opts, String> {
        let ssl = match &self.tls.root {
            None if self.needs_root => return Err("verify_ca and verify_identity require sslrootcert=FILE".into()),
            // Keep the built-in roots: the driver cannot build a verifier without any, even if it does not use them.
            None => SslOpts::default().with_danger_accept_invalid_certs(true),
            Some(root) => {
                // Validate the file here, because the driver's error would not name it.
                self.tls.client_config()?;
                SslOpts::default()
                    .with_disable_built_in_roots(true)
                    .with_root_certs(if root == tls::SYSTEM_ROOTS {
                        tls::system_certificates().iter().map(|certificate| certificate.to_vec().into()).collect()
                    } else {
                        vec![PathBuf::from(root).into()]
                    })
                    .with_danger_skip_domain_validation(skips_name)
                    .with_danger_tls_hostname_override(skips_name.then_some(UNCHECKED_SERVER_NAME))
            }
        };
        Ok(OptsBuilder::from_opts(self.opts.clone()).ssl_opts(ssl).into())
    }

    /// Returns the host, port and database for use in messages. The result contains no secrets.
    pub fn address(&self) -> String {
        let database = self.opts.db_name().unwrap_or(&self.schema);
        format!("{}:{}/{database}", self.opts.ip_or_hostname(), self.opts.tcp_port())
    }
}

impl fmt::Debug for MysqlOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MysqlOptions")
            .field("address", &self.address())
            .field("user", &self.opts.user())
            .field("schema", &self.schema)
            .field("pool_size", &self.limits.pool_size)
            .finish_non_exhaustive()
    }
}

/// A URL, with the parameters that the driver does not support parsed and removed.
struct Url {
    url: String,
    encryption: Encryption,
    connect_timeout: Option<Duration>,
}

impl Url {
    fn parse(url: &str) -> Result<Self, String> {
        let (head, query) = url.split_once('?').unwrap_or((url, ""));
        let head = match head.split_once("://") {
            Some(("mysql" | "mariadb", rest)) => format!("mysql://{rest}"),
            _ => return Err("URL must start with mysql://".into()),
        };
        let mut parsed = Url { url: head, encryption: Encryption::Preferred, connect_timeout: None };
        let mut separator = '?';
        for parameter in query.split('&').filter(|p| !p.is_empty()) {
            match parameter.split_once('=') {
                Some(("sslmode", "disable")) => parsed.encryption = Encryption::Never,
                Some(("sslmode", "prefer")) => parsed.encryption = Encryption::Preferred,
                Some(("sslmode", "require")) => parsed.encryption = Encryption::Always,
                Some(("sslmode", _)) => {
                    return Err("sslmode must be disable, prefer, require, verify-ca or verify-full".into());
                }
                Some(("connect_timeout", seconds)) => {
                    let seconds =
                        seconds.parse().map_err(|_| "connect_timeout must be a number of seconds".to_owned())?;
                    parsed.connect_timeout = Some(Duration::from_secs(seconds));
                }
                _ => {
                    parsed.url.push(separator);
                    parsed.url.push_str(parameter);
                    separator = '&';
                }
            }
        }
        Ok(parsed)
    }
}

fn with_driver_defaults(opts: Opts) -> Opts {
    OptsBuilder::from_opts(opts)
        .prefer_socket(false)
        // Count matched rows as affected, even if an update does not change them.
        .client_found_rows(true)
        .stmt_cache_size(STATEMENT_CACHE_SIZE)
        .tcp_keepalive(Some(KEEPALIVE))
        .into()
}

fn schema(name: &str) -> Result<String> {
    if name.is_empty() || name.len() > MAX_IDENTIFIER_BYTES || name.contains('\0') || name.ends_with(' ') {
        return Err(invalid_option(format!("site option \"schema\": {name:?} is not a valid database name")));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::ErrorKind;

    fn parse(options: &[(&str, &str)]) -> Result<MysqlOptions> {
        MysqlOptions::parse(&options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
    }

    #[test]
    fn parses_defaults_and_explicit_values() -> Result<()> {
        let options = parse(&[("url", "mysql://app:s3cret@10.0.0.7/ddbs2")])?;
        assert_eq!((options.limits.pool_size, options.schema.as_str()), (10, "ddbs2"));
        assert_eq!(options.address(), "10.0.0.7:3306/ddbs2");
        assert_eq!(options.encryption, Encryption::Preferred);
        assert!(!format!("{options:?}").contains("s3cret"));
        let options = parse(&[
            ("url", "mariadb://app@[::1]:77/d?connect_timeout=2&sslmode=require"),
            ("pool_timeout", "250ms"),
            ("schema", "shard"),
        ])?;
        assert_eq!(options.limits.pool_timeout, Duration::from_millis(250));
        assert_eq!(options.limits.connect_timeout, Duration::from_secs(2));
        assert_eq!((options.encryption, options.schema.as_str()), (Encryption::Always, "shard"));
        Ok(())
    }

    #[test]
    fn errors_name_the_invalid_option() {
        let url = ("url", "mysql://app:s3cret@h/d");
        for (options, expected) in [
            (&[][..], "\"url\""),
            (&[url, ("colour", "red")], "\"colour\""),
            (&[url, ("pool_size", "0")], "\"pool_size\""),
            (&[url, ("schema", "")], "\"schema\""),
            (&[("url", "mysql://app:s3cret@h:port/d")], "\"url\""),
            (&[("url", "mysql://app:s3cret@h/d?nonsense=1")], "nonsense"),
            (&[("url", "mysql://app:s3cret@h/d?sslmode=maybe")], "sslmode"),
            (&[("url", "mysql://app:s3cret@h/d?sslmode=verify-full")], "sslrootcert"),
            (&[("url", "postgres://app:s3cret@h/d")], "\"url\""),
            (&[("url", "mysql://h/d")], "user"),
            (&[("url", "mysql://app:s3cret@h")], "database"),
        ] {
            let error = parse(options).expect_err(expected);
            assert_eq!(error.kind(), ErrorKind::InvalidParameterValue);
            assert!(error.message().contains(expected), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }
}
