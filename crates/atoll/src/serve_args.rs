//! The flags and `ATOLL_*` variables of `atoll serve`, which override the configuration file.
//!
//! Invariant: every setting of [`ServeConfig`] has a flag and a variable. A flag overrides its variable, and both
//! override the file. An unknown `ATOLL_*` variable causes a warning rather than an error, because orchestrators create
//! such variables (Kubernetes sets `ATOLL_PORT` for a service named atoll).

use std::net::SocketAddr;
use std::path::PathBuf;

use atoll_front::{AddressRange, CorsOrigin};
use clap::Args;

use atoll_server::config::{AuditFailure, ConfigError, Election, LogFormat, ServeConfig};
use atoll_server::units::{Addresses, ByteSize, HostPort, Span};

/// The server settings as command-line flags.
#[derive(Args, Clone, Debug, Default)]
pub struct ServeArgs {
    /// Read settings from this TOML file (`atoll config --example` prints one)
    #[arg(long, env = "ATOLL_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Store the database in this directory [default: atoll-data]
    #[arg(long, env = "ATOLL_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Listen for PostgreSQL clients here [default: 127.0.0.1:5433]
    #[arg(long, env = "ATOLL_SQL_ADDR", value_name = "HOST:PORT", value_parser = atoll_server::units::resolve)]
    pub sql_addr: Option<SocketAddr>,
    /// Listen for HTTP clients here; separate several addresses with commas [default: 127.0.0.1:8080]
    #[arg(long, env = "ATOLL_HTTP_ADDR", value_name = "HOST:PORT")]
    pub http_addr: Option<Addresses>,
    /// Allow pages from this origin, such as `https://app.example.com`, to call endpoints and use blobs (repeatable)
    #[arg(long, env = "ATOLL_CORS_ORIGINS", value_name = "ORIGIN", value_delimiter = ',')]
    cors_origins: Option<Vec<String>>,
    /// Expect a PROXY header from this address or range, such as 10.0.1.0/24 (repeatable)
    #[arg(long, env = "ATOLL_TRUSTED_PROXIES", value_name = "RANGE", value_delimiter = ',')]
    trusted_proxies: Option<Vec<String>>,
    /// Let superusers log in from loopback addresses without credentials, to repair the host rules [default: false]
    #[arg(long, env = "ATOLL_UNLOCK_SUPERUSERS", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    unlock_superusers: Option<bool>,
    /// Set the password of user atoll from this file, if no role has a password yet
    #[arg(long, env = "ATOLL_PASSWORD_FILE", value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Read the keys for encrypted backup repositories from this file
    #[arg(long, env = "ATOLL_BACKUP_KEY_FILE", value_name = "FILE")]
    backup_key_file: Option<PathBuf>,
    /// Install extensions from the control and script files in this directory
    #[arg(long, env = "ATOLL_EXTENSION_DIRECTORY", value_name = "DIR")]
    extension_directory: Option<PathBuf>,
    /// This node's ID in its cluster; without one, the server runs standalone
    #[arg(long, env = "ATOLL_NODE_ID", value_name = "N")]
    pub node_id: Option<u16>,
    /// Join the cluster of these nodes (repeatable or comma-separated); without any, start a new cluster
    #[arg(long, env = "ATOLL_JOIN", value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Wait to be added to a cluster with ADD NODE, instead of starting a new one
    #[arg(long, env = "ATOLL_SPARE", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    spare: Option<bool>,
    /// This node's failure domain, such as a rack; replicas and voters are spread over the zones
    #[arg(long, env = "ATOLL_ZONE", value_name = "NAME")]
    zone: Option<String>,
    /// This node's region; replicas and voters are spread over the regions, and tables can be kept in one
    #[arg(long, env = "ATOLL_REGION", value_name = "NAME")]
    region: Option<String>,
    /// Only vote and store no rows, as the third place of a cluster with two regions
    #[arg(long, env = "ATOLL_WITNESS", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    witness: Option<bool>,
    /// When founding a cluster, the replication of tables without options: quorum or none [default: quorum]
    #[arg(long, env = "ATOLL_DEFAULT_REPLICATION", value_name = "MODE")]
    default_replication: Option<atoll_model::DefaultReplication>,
    /// Listen for other nodes here [default: 127.0.0.1:7433]
    #[arg(long, visible_alias = "listen", env = "ATOLL_CLUSTER_ADDR", value_name = "HOST:PORT")]
    pub cluster_addr: Option<HostPort>,
    /// The address that other nodes use to reach this node [default: the listen address]
    #[arg(long, env = "ATOLL_CLUSTER_ADVERTISE", value_name = "HOST:PORT")]
    cluster_advertise: Option<String>,
    /// The cluster's CA certificate, a PEM file (`atoll cert` creates one)
    #[arg(long, env = "ATOLL_CLUSTER_CA", value_name = "FILE")]
    cluster_ca: Option<PathBuf>,
    /// This node's certificate for connections between nodes, a PEM file
    #[arg(long, env = "ATOLL_CLUSTER_CERT", value_name = "FILE")]
    cluster_cert: Option<PathBuf>,
    /// The private key of this node's certificate, a PEM file
    #[arg(long, env = "ATOLL_CLUSTER_KEY", value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// For demonstrations and tests: a file of delays and cuts between regions
    #[arg(long, env = "ATOLL_SIMULATED_NETWORK", value_name = "FILE")]
    simulated_network: Option<PathBuf>,
    /// The interval between heartbeats to each node [default: 5s]
    #[arg(long, env = "ATOLL_CLUSTER_HEARTBEAT", value_name = "TIME")]
    cluster_heartbeat: Option<Span>,
    /// Consider a node down after it has been silent for this long [default: 15s]
    #[arg(long, env = "ATOLL_CLUSTER_TIMEOUT", value_name = "TIME")]
    cluster_timeout: Option<Span>,
    /// The policy for nominating the cluster's coordinator [default: raft]
    #[arg(long, env = "ATOLL_CLUSTER_ELECTION", value_name = "POLICY")]
    cluster_election: Option<Election>,
    /// Compress messages to other nodes, for slow links [default: false]
    #[arg(long, env = "ATOLL_CLUSTER_COMPRESS", value_name = "BOOL")]
    cluster_compress: Option<bool>,
    /// Wait this long for a row lock [default: 30s]
    #[arg(long, env = "ATOLL_LOCK_TIMEOUT", value_name = "TIME")]
    lock_timeout: Option<Span>,
    /// Flush each commit to disk before acknowledging it [default: true]
    #[arg(long, env = "ATOLL_SYNCHRONOUS_COMMIT", value_name = "BOOL")]
    synchronous_commit: Option<bool>,
    /// Collect statistics for atoll.statements and atoll.history [default: true]
    #[arg(long, env = "ATOLL_STATISTICS", value_name = "BOOL")]
    statistics: Option<bool>,
    /// Read all files and compare the replicas this often, or never if 0 [default: 168h]
    #[arg(long, env = "ATOLL_SCRUB_INTERVAL", value_name = "TIME")]
    scrub_interval: Option<Span>,
    /// Let running statements finish for this long when stopping [default: 10s]
    #[arg(long, env = "ATOLL_SHUTDOWN_GRACE", value_name = "TIME")]
    shutdown_grace: Option<Span>,
    /// A log level, or a filter such as warn,atoll=info,fjall=debug [default: info]
    #[arg(long, env = "ATOLL_LOG_LEVEL", value_name = "FILTER")]
    pub log_level: Option<String>,
    /// The log format [default: text]
    #[arg(long, env = "ATOLL_LOG_FORMAT", value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Also send the log to otlp+http://HOST:PORT or elasticsearch+http://HOST:PORT/INDEX
    #[arg(long, env = "ATOLL_LOG_SEND", value_name = "URL", hide_env_values = true)]
    log_send: Option<String>,
    /// Write the audit log to this file
    #[arg(long, env = "ATOLL_AUDIT_FILE", value_name = "FILE")]
    audit_file: Option<PathBuf>,
    /// Rotate the audit file at this size; 0 never rotates it [default: 100MiB]
    #[arg(long, env = "ATOLL_AUDIT_FILE_SIZE", value_name = "SIZE")]
    audit_file_size: Option<ByteSize>,
    /// Keep this many rotated audit files [default: 10]
    #[arg(long, env = "ATOLL_AUDIT_FILES", value_name = "N")]
    audit_files: Option<u32>,
    /// Send the audit log to a collector, with a URL as for --log-send
    #[arg(long, env = "ATOLL_AUDIT_SEND", value_name = "URL", hide_env_values = true)]
    audit_send: Option<String>,
    /// Record these classes for all sessions, such as "ddl, role, write"
    #[arg(long, env = "ATOLL_AUDIT_LOG", value_name = "CLASSES")]
    audit_log: Option<String>,
    /// What to do while the audit log cannot be written [default: count]
    #[arg(long, env = "ATOLL_AUDIT_ON_FAILURE", value_name = "ACTION")]
    audit_on_failure: Option<AuditFailure>,
    /// The server's certificate chain, a PEM file
    #[arg(long, env = "ATOLL_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key, a PEM file
    #[arg(long, env = "ATOLL_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Reject SQL clients that do not use TLS [default: false]
    #[arg(long, env = "ATOLL_TLS_REQUIRED", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    tls_required: Option<bool>,
    /// The authorities that issue the certificates of clients, a PEM file
    #[arg(long, env = "ATOLL_TLS_CLIENT_CA", value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
    /// The revocation lists of those authorities, a PEM file
    #[arg(long, env = "ATOLL_TLS_CLIENT_CRL", value_name = "FILE")]
    tls_client_crl: Option<PathBuf>,
    /// Maximum number of concurrent connections [default: one for each 4 MiB of the total memory, 200 to 10000]
    #[arg(long, env = "ATOLL_LIMITS_CONNECTIONS", value_name = "N")]
    limits_connections: Option<usize>,
    /// The largest message that a client may send [default: 64 MiB]
    #[arg(long, env = "ATOLL_LIMITS_MESSAGE_SIZE", value_name = "SIZE")]
    limits_message_size: Option<ByteSize>,
    /// The memory that all work of the server shares [default: the machine's, or the cgroup's limit]
    #[arg(long, env = "ATOLL_LIMITS_TOTAL_MEMORY", value_name = "SIZE")]
    limits_total_memory: Option<ByteSize>,
    /// Memory for sorting, joining and grouping [default: 1/4 of the total memory]
    #[arg(long, env = "ATOLL_LIMITS_MEMORY", value_name = "SIZE")]
    limits_memory: Option<ByteSize>,
    /// Spill to this directory [default: DATA/spill]
    #[arg(long, env = "ATOLL_LIMITS_SPILL_DIR", value_name = "DIR")]
    limits_spill_dir: Option<PathBuf>,
    /// Maximum disk space for spill files [default: the free space]
    #[arg(long, env = "ATOLL_LIMITS_SPILL_SIZE", value_name = "SIZE")]
    limits_spill_size: Option<ByteSize>,
    /// Size of the block cache for embedded sites [default: 1/16 of the total memory]
    #[arg(long, env = "ATOLL_CACHE_BLOCKS", value_name = "SIZE")]
    cache_blocks: Option<ByteSize>,
    /// Size of the cache of decoded columns for full scans [default: 1/4 of the total memory]
    #[arg(long, env = "ATOLL_CACHE_COLUMNS", value_name = "SIZE")]
    cache_columns: Option<ByteSize>,
    /// Size of the in-memory write buffer [default: 64 MiB]
    #[arg(long, env = "ATOLL_CACHE_WRITE_BUFFER", value_name = "SIZE")]
    cache_write_buffer: Option<ByteSize>,
    /// Most memory for one transaction's changes before they spill to disk [default: 512 MiB]
    #[arg(long, env = "ATOLL_CACHE_TRANSACTION", value_name = "SIZE")]
    cache_transaction: Option<ByteSize>,
    /// Size of the result cache (see cache_ttl) [default: 64 MiB]
    #[arg(long, env = "ATOLL_CACHE_ANSWERS", value_name = "SIZE")]
    cache_answers: Option<ByteSize>,
    /// Number of cached statement plans [default: 1024]
    #[arg(long, env = "ATOLL_CACHE_PLANS", value_name = "N")]
    cache_plans: Option<usize>,
}

/// Variables of other subcommands, which cause no warning in a server's environment.
const OTHER_VARIABLES: [&str; 2] = ["ATOLL_URL", "ATOLL_HISTORY"];

impl ServeArgs {
    /// Returns the log format, even if other settings are invalid.
    pub fn log_format(&self) -> LogFormat {
        let from_file =
            || Some(ServeConfig::read(self.config.as_ref().filter(|path| path.is_file())?).ok()?.log.format);
        self.log_format.or_else(from_file).unwrap_or(LogFormat::Text)
    }

    /// Merges the file, variables and flags into a validated configuration.
    pub fn resolve(self) -> Result<ServeConfig, ConfigError> {
        let mut c = match &self.config {
            Some(path) => ServeConfig::read(path)?,
            None => ServeConfig::default(),
        };
        fn set<T>(slot: &mut T, value: Option<T>) {
            if let Some(value) = value {
                *slot = value;
            }
        }
        set(&mut c.data, self.data);
        set(&mut c.sql_addr, self.sql_addr);
        set(&mut c.http_addr, self.http_addr);
        set(&mut c.cors_origins, self.cors_origins.as_deref().map(parse_origins).transpose()?);
        set(&mut c.trusted_proxies, self.trusted_proxies.as_deref().map(parse_proxies).transpose()?);
        set(&mut c.unlock_superusers, self.unlock_superusers);
        set(&mut c.password_file, self.password_file.map(Some));
        set(&mut c.backup_key_file, self.backup_key_file.map(Some));
        set(&mut c.extension_directory, self.extension_directory.map(Some));
        set(&mut c.node_id, self.node_id.map(Some));
        set(&mut c.join, self.join);
        c.join = split_join_list(c.join);
        set(&mut c.spare, self.spare);
        set(&mut c.zone, self.zone.map(Some));
        set(&mut c.region, self.region.map(Some));
        set(&mut c.witness, self.witness);
        set(&mut c.default_replication, self.default_replication);
        if self.cluster_addr.is_some() && c.node_id.is_none() {
            return Err(ConfigError::Invalid(
                "--cluster-addr (--listen) is the address for other nodes and requires --node-id; use --sql-addr for \
clients"
                    .into(),
            ));
        }
        set(&mut c.cluster.addr, self.cluster_addr);
        set(&mut c.cluster.advertise, self.cluster_advertise.map(Some));
        set(&mut c.cluster.ca, self.cluster_ca.map(Some));
        set(&mut c.cluster.cert, self.cluster_cert.map(Some));
        set(&mut c.cluster.key, self.cluster_key.map(Some));
        set(&mut c.simulated_network, self.simulated_network.map(Some));
        set(&mut c.cluster.heartbeat, self.cluster_heartbeat);
        set(&mut c.cluster.timeout, self.cluster_timeout);
        set(&mut c.cluster.election, self.cluster_election);
        set(&mut c.cluster.compress, self.cluster_compress);
        set(&mut c.lock_timeout, self.lock_timeout);
        set(&mut c.synchronous_commit, self.synchronous_commit);
        set(&mut c.statistics, self.statistics);
        set(&mut c.scrub_interval, self.scrub_interval);
        set(&mut c.shutdown_grace, self.shutdown_grace);
        set(&mut c.log.level, self.log_level);
        set(&mut c.log.format, self.log_format);
        set(&mut c.log.send, self.log_send.map(Some));
        set(&mut c.audit.file, self.audit_file.map(Some));
        set(&mut c.audit.file_size, self.audit_file_size);
        set(&mut c.audit.files, self.audit_files);
        set(&mut c.audit.send, self.audit_send.map(Some));
        set(&mut c.audit.log, self.audit_log.map(Some));
        set(&mut c.audit.on_failure, self.audit_on_failure);
        set(&mut c.tls.cert, self.tls_cert.map(Some));
        set(&mut c.tls.key, self.tls_key.map(Some));
        set(&mut c.tls.required, self.tls_required);
        set(&mut c.tls.client_ca, self.tls_client_ca.map(Some));
        set(&mut c.tls.client_crl, self.tls_client_crl.map(Some));
        set(&mut c.limits.connections, self.limits_connections.map(Some));
        set(&mut c.limits.message_size, self.limits_message_size);
        set(&mut c.limits.total_memory, self.limits_total_memory.map(Some));
        set(&mut c.limits.memory, self.limits_memory.map(Some));
        set(&mut c.limits.spill_dir, self.limits_spill_dir.map(Some));
        set(&mut c.limits.spill_size, self.limits_spill_size.map(Some));
        set(&mut c.cache.blocks, self.cache_blocks.map(Some));
        set(&mut c.cache.columns, self.cache_columns.map(Some));
        set(&mut c.cache.write_buffer, self.cache_write_buffer);
        set(&mut c.cache.transaction, self.cache_transaction);
        set(&mut c.cache.answers, self.cache_answers);
        set(&mut c.cache.plans, self.cache_plans);
        c.validate()?;
        Ok(c)
    }
}

/// Splits entries at commas, and removes blanks and duplicates. A list with only blank entries is left unchanged, so
/// that an unset variable in a deployment template does not make the node found a cluster.
fn split_join_list(entries: Vec<String>) -> Vec<String> {
    let mut addresses: Vec<String> = Vec::new();
    for address in entries.iter().flat_map(|entry| entry.split(',')).map(str::trim) {
        if !address.is_empty() && !addresses.iter().any(|existing| existing == address) {
            addresses.push(address.to_owned());
        }
    }
    if addresses.is_empty() { entries } else { addresses }
}

/// Parses `--cors-origins`. Blank items are skipped, so that an empty variable turns CORS off.
fn parse_origins(items: &[String]) -> Result<Vec<CorsOrigin>, ConfigError> {
    items
        .iter()
        .filter(|item| !item.trim().is_empty())
        .map(|item| item.parse::<CorsOrigin>().map_err(|error| ConfigError::Invalid(format!("cors_origins: {error}"))))
        .collect()
}

/// Parses the values of `--trusted-proxies`, and ignores empty ones.
fn parse_proxies(items: &[String]) -> Result<Vec<AddressRange>, ConfigError> {
    let parse = |item: &str| {
        item.parse::<AddressRange>().map_err(|error| ConfigError::Invalid(format!("trusted_proxies: {error}")))
    };
    items.iter().map(|item| item.trim()).filter(|item| !item.is_empty()).map(parse).collect()
}

/// Returns the `ATOLL_*` variables in the environment that are not recognized, and so are probably misspelled.
pub fn unknown_variables() -> Vec<String> {
    unknown_among(std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()))
}

fn unknown_among(names: impl Iterator<Item = String>) -> Vec<String> {
    let command = ServeArgs::augment_args(clap::Command::new("serve"));
    let recognized: Vec<_> = command.get_arguments().filter_map(clap::Arg::get_env).collect();
    names
        .filter(|name| name.starts_with("ATOLL_") && !name.starts_with("ATOLL_TEST_"))
        .filter(|name| !OTHER_VARIABLES.contains(&name.as_str()))
        .filter(|name| !recognized.iter().any(|k| *k == name.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_the_file_and_the_file_over_defaults() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("atoll.toml");
        std::fs::write(&file, "lock_timeout = \"5s\"\nsql_addr = \"127.0.0.1:1\"\n[cache]\nplans = 7\n")
            .expect("the file is written");
        let args = ServeArgs {
            config: Some(file),
            sql_addr: Some("127.0.0.1:2".parse().expect("an address")),
            ..ServeArgs::default()
        };
        let config = args.resolve().expect("a valid configuration");
        assert_eq!(config.sql_addr.port(), 2);
        assert_eq!(config.lock_timeout, Span::seconds(5));
        assert_eq!(config.cache.plans, 7);
        assert_eq!(config.http_addr, ServeConfig::default().http_addr);
    }

    #[test]
    fn cluster_addr_requires_node_id() {
        let resolve_with = |node_id| {
            let cluster_addr = Some("127.0.0.1:7000".parse().expect("an address"));
            ServeArgs { node_id, cluster_addr, ..ServeArgs::default() }.resolve()
        };
        assert_eq!(resolve_with(Some(1)).expect("a node").cluster.advertised(), "127.0.0.1:7000");
        assert!(resolve_with(None).expect_err("no node").to_string().contains("--sql-addr"));
    }

    #[test]
    fn a_join_list_may_have_commas_and_blanks() {
        let split = |entries: &[&str]| split_join_list(entries.iter().map(|entry| (*entry).to_owned()).collect());
        assert_eq!(split(&["a:1, b:2,", " c:3", "a:1"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(split(&[""]), [""]);
    }

    #[test]
    fn every_setting_has_a_flag_and_a_variable() {
        let command = ServeArgs::augment_args(clap::Command::new("serve"));
        let mut config = ServeConfig::default().with_memory_sizes();
        config.tls.cert = Some("c".into());
        config.tls.key = Some("k".into());
        config.tls.client_ca = Some("a".into());
        config.tls.client_crl = Some("l".into());
        config.limits.spill_dir = Some("s".into());
        config.node_id = Some(1);
        config.region = Some("r".into());
        config.simulated_network = Some("n".into());
        config.password_file = Some("p".into());
        config.backup_key_file = Some("k".into());
        config.extension_directory = Some("e".into());
        config.cluster.advertise = Some("a".into());
        config.cluster.ca = Some("a".into());
        config.cluster.cert = Some("c".into());
        config.cluster.key = Some("k".into());
        let table = toml::Table::try_from(&config).expect("a configuration is a table");
        for (key, value) in &table {
            let names: Vec<String> = match value.as_table() {
                Some(inner) => inner.keys().map(|k| format!("{key}_{k}")).collect(),
                None => vec![key.clone()],
            };
            for name in names {
                let arg = command
                    .get_arguments()
                    .find(|a| a.get_long() == Some(name.replace('_', "-").as_str()))
                    .unwrap_or_else(|| panic!("no flag for {name}"));
                let variable = format!("ATOLL_{}", name.to_uppercase());
                assert_eq!(arg.get_env().and_then(|e| e.to_str()), Some(variable.as_str()));
            }
        }
    }

    #[test]
    fn a_misspelt_variable_is_found() {
        let names = ["PATH", "ATOLL_DATA", "ATOLL_URL", "ATOLL_DATTA"].map(str::to_owned);
        assert_eq!(unknown_among(names.into_iter()), ["ATOLL_DATTA"]);
    }
}
