//! The server's configuration. In increasing order of precedence: defaults, a TOML file, `ATOLL_*` variables, and
//! flags.
//!
//! Invariants: an unknown key is rejected with its line number, never ignored. `example.toml` in this directory names
//! every setting and parses to the defaults. The tests below check both.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use atoll_front::{AddressRange, CorsOrigin};
use atoll_model::DefaultReplication;
use serde::{Deserialize, Serialize};

use crate::text_file;
use crate::units::{Addresses, ByteSize, HostPort, Span};

/// The commented example that `atoll config --example` prints.
pub const EXAMPLE: &str = include_str!("example.toml");

/// The settings of `atoll serve`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServeConfig {
    /// The directory that holds the catalog and the embedded sites.
    pub data: PathBuf,
    /// The listen address for PostgreSQL clients.
    #[serde(deserialize_with = "crate::units::deserialize_resolved")]
    pub sql_addr: SocketAddr,
    /// The listen addresses for HTTP clients.
    pub http_addr: Addresses,
    /// The origins of the browser applications that may call endpoints.
    pub cors_origins: Vec<CorsOrigin>,
    /// The load balancers whose connections begin with a PROXY header.
    pub trusted_proxies: Vec<AddressRange>,
    /// If true, superusers log in from loopback addresses without credentials, whatever the host rules say.
    pub unlock_superusers: bool,
    /// A file whose first line is the initial password of the user `atoll`. Used only if no role has a password yet.
    pub password_file: Option<PathBuf>,
    /// A file with the keys for encrypted backup repositories.
    pub backup_key_file: Option<PathBuf>,
    /// A directory with the control and script files of extensions.
    pub extension_directory: Option<PathBuf>,
    /// This node's ID in its cluster. Without one, the process is a standalone server.
    pub node_id: Option<u16>,
    /// Nodes of the cluster to join, as `host:port`. May include this node. A node without a cluster founds one if the
    /// list is empty, and otherwise waits for a cluster or for `atoll init`.
    pub join: Vec<String>,
    /// If true, a node without a cluster waits to be added to one, instead of founding one.
    pub spare: bool,
    /// This node's failure domain, such as a rack or an availability zone.
    pub zone: Option<String>,
    /// This node's region: a group of zones that are close to each other.
    pub region: Option<String>,
    /// If true, this node only votes, and stores no rows.
    pub witness: bool,
    /// A file that describes delays and cuts between regions, for demonstrations and tests.
    pub simulated_network: Option<PathBuf>,
    /// The replication of tables without placement options, in a cluster that this node founds.
    pub default_replication: DefaultReplication,
    /// Settings for communication between nodes.
    pub cluster: ClusterConfig,
    /// How long a statement waits for a row lock before it fails with 55P03.
    pub lock_timeout: Span,
    /// True if a commit is flushed to disk before it is acknowledged.
    pub synchronous_commit: bool,
    /// True if statement statistics are collected for `atoll.statements` and `atoll.history`.
    pub statistics: bool,
    /// The time between two scrubs of the same data. Zero turns the scrub off.
    pub scrub_interval: Span,
    /// How long running statements may continue after SIGTERM.
    pub shutdown_grace: Span,
    /// Logging settings.
    pub log: LogConfig,
    /// The audit log.
    pub audit: AuditConfig,
    /// The server's certificate. Without one, connections are not encrypted.
    pub tls: TlsConfig,
    /// Resource limits.
    pub limits: LimitsConfig,
    /// Cache sizes.
    pub cache: CacheConfig,
}

/// Settings for communication between nodes and for electing the coordinator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterConfig {
    /// The listen address for other nodes.
    pub addr: HostPort,
    /// The address that other nodes connect to, as `host:port`. Defaults to `addr`.
    pub advertise: Option<String>,
    /// The cluster's CA certificate in PEM format. `ca`, `cert` and `key` must be set together.
    pub ca: Option<PathBuf>,
    /// This node's certificate.
    pub cert: Option<PathBuf>,
    /// This node's private key.
    pub key: Option<PathBuf>,
    /// The interval between heartbeats to each node.
    pub heartbeat: Span,
    /// How long a node may be silent before it is considered down.
    pub timeout: Span,
    /// The policy for nominating the coordinator.
    pub election: Election,
    /// True if this node compresses the messages that it sends to other nodes.
    pub compress: bool,
}

impl ClusterConfig {
    /// Returns the address at which the other nodes reach this one.
    pub fn advertised(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.addr.to_string())
    }
}

/// The policy for nominating a cluster's coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Election {
    /// Any node that is up to date.
    #[default]
    Raft,
    /// The node with the highest ID.
    Bully,
    /// The node with the lowest predicted commit latency.
    Seer,
}

/// Logging settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// The level of Atoll's own messages, or a filter by target such as `warn,atoll=info,fjall=debug`.
    pub level: String,
    /// The output format.
    pub format: LogFormat,
    /// The URL of a collector that also receives the log.
    pub send: Option<String>,
}

/// The audit log. Without a file or a collector, its records go to the server's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// The file that receives the records.
    pub file: Option<PathBuf>,
    /// The size at which the file is rotated. Zero leaves that to another program.
    pub file_size: ByteSize,
    /// The number of rotated files that are kept.
    pub files: u32,
    /// The URL of a collector that receives the records.
    pub send: Option<String>,
    /// The classes that are recorded for all sessions. See [`AuditConfig::classes`].
    pub log: Option<String>,
    /// What happens while records cannot be written.
    pub on_failure: AuditFailure,
}

impl AuditConfig {
    /// Returns true if records have a file or a collector of their own.
    pub fn has_destination(&self) -> bool {
        self.file.is_some() || self.send.is_some()
    }

    /// Returns the classes that are recorded for all sessions. A destination alone selects the infrequent ones.
    pub fn classes(&self) -> &str {
        let default = if self.has_destination() { "login, logout, role, ddl, denied, backup, replication" } else { "" };
        self.log.as_deref().unwrap_or(default)
    }
}

/// What a server does while it cannot write its audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum AuditFailure {
    /// Continue, and count the lost records in a metric.
    Count,
    /// Refuse the logins and statements that need a record.
    Refuse,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One human-readable line per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// The server's certificate and private key, as PEM files. Both must be set together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// The certificate chain.
    pub cert: Option<PathBuf>,
    /// The private key.
    pub key: Option<PathBuf>,
    /// True if SQL clients that do not use TLS are rejected.
    pub required: bool,
    /// The authorities that issue the certificates of clients. Without them, clients are asked for none.
    pub client_ca: Option<PathBuf>,
    /// The revocation lists of those authorities.
    pub client_crl: Option<PathBuf>,
}

/// Resource limits for one client and for the whole server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Maximum number of concurrent connections. Further ones are rejected with SQLSTATE 53300. Derived if unset.
    pub connections: Option<usize>,
    /// The largest message that a client may send.
    pub message_size: ByteSize,
    /// The node's memory, from which the default sizes are derived. Detected if unset. See `MemorySizes`.
    pub total_memory: Option<ByteSize>,
    /// Total memory for sorts, joins and aggregates of all statements. Beyond it they spill to disk. Derived if unset.
    pub memory: Option<ByteSize>,
    /// The directory for spill files. Defaults to `DATA/spill`.
    pub spill_dir: Option<PathBuf>,
    /// Maximum total size of spill files. Unless it is set, only the free space of their disk limits them.
    pub spill_size: Option<ByteSize>,
}

/// Size limits of the caches.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CacheConfig {
    /// The block cache, shared by all embedded sites of this process. Derived if unset.
    pub blocks: Option<ByteSize>,
    /// The cache for column segments, which large scans read. Derived if unset.
    pub columns: Option<ByteSize>,
    /// The in-memory write buffer, shared by all embedded sites of this process.
    pub write_buffer: ByteSize,
    /// The most memory for one transaction's uncommitted changes. Further ones spill to disk.
    pub transaction: ByteSize,
    /// The result cache, for tables and sessions that enable it.
    pub answers: ByteSize,
    /// Number of statement plans cached for all sessions.
    pub plans: usize,
}

impl Default for ServeConfig {
    fn default() -> Self {
        Self {
            data: PathBuf::from("atoll-data"),
            sql_addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 5433)),
            http_addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 8080)).into(),
            cors_origins: vec![],
            trusted_proxies: vec![],
            unlock_superusers: false,
            password_file: None,
            backup_key_file: None,
            extension_directory: None,
            node_id: None,
            join: vec![],
            spare: false,
            zone: None,
            region: None,
            witness: false,
            simulated_network: None,
            default_replication: DefaultReplication::Quorum,
            cluster: ClusterConfig::default(),
            lock_timeout: Span::seconds(30),
            synchronous_commit: true,
            statistics: true,
            scrub_interval: Span::seconds(7 * 24 * 3600),
            shutdown_grace: Span::seconds(10),
            log: LogConfig::default(),
            audit: AuditConfig::default(),
            tls: TlsConfig::default(),
            limits: LimitsConfig::default(),
            cache: CacheConfig::default(),
        }
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 7433)).into(),
            advertise: None,
            ca: None,
            cert: None,
            key: None,
            compress: false,
            heartbeat: Span::seconds(5),
            timeout: Span::seconds(15),
            election: Election::default(),
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: "info".into(), format: LogFormat::Text, send: None }
    }
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self {
            file: None,
            file_size: ByteSize::mib(100),
            files: 10,
            send: None,
            log: None,
            on_failure: AuditFailure::Count,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            connections: None,
            message_size: ByteSize::mib(64),
            total_memory: None,
            memory: None,
            spill_dir: None,
            spill_size: None,
        }
    }
}

impl Default for CacheConfig {
    fn default() -> Self {
        Self {
            blocks: None,
            columns: None,
            write_buffer: ByteSize::mib(64),
            transaction: ByteSize::mib(512),
            answers: ByteSize::mib(64),
            plans: 1024,
        }
    }
}

/// An error in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("could not read configuration file {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file could not be parsed. The message includes the line number.
    #[error("invalid configuration file {path}: {source}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The parse error and its position.
        source: Box<toml::de::Error>,
    },
    /// A value that the server cannot use.
    #[error("{0}")]
    Invalid(String),
}

impl ServeConfig {
    /// Reads `path`, using defaults for omitted settings.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = text_file::read(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        toml::from_str(&text).map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })
    }

    /// Checks value ranges and combinations of settings.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |message: &str| Err(ConfigError::Invalid(message.to_owned()));
        if self.tls.cert.is_some() != self.tls.key.is_some() {
            return invalid("tls.cert and tls.key must be given together");
        }
        if self.tls.required && self.tls.cert.is_none() {
            return invalid("tls.required needs tls.cert and tls.key");
        }
        if self.tls.client_ca.is_some() && self.tls.cert.is_none() {
            return invalid("tls.client_ca needs tls.cert and tls.key");
        }
        if self.tls.client_crl.is_some() && self.tls.client_ca.is_none() {
            return invalid("tls.client_crl needs tls.client_ca");
        }
        let cluster = &self.cluster;
        if [&cluster.ca, &cluster.cert, &cluster.key].iter().filter(|file| file.is_some()).count() % 3 != 0 {
            return invalid("cluster.ca, cluster.cert and cluster.key must be given together");
        }
        if self.node_id == Some(0) {
            return invalid("node_id must be at least 1");
        }
        if self.node_id.is_none() && (self.spare || !self.join.is_empty()) {
            return invalid("join and spare require node_id, an ID for this node that is unique in the cluster");
        }
        if let Some(zone) = &self.zone {
            if self.node_id.is_none() {
                return invalid("zone requires node_id, because a standalone server has no other nodes");
            }
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            if !(1..=63).contains(&zone.len()) || !zone.chars().all(is_allowed) {
                return invalid("zone must consist of 1 to 63 letters, digits, hyphens, underscores and periods");
            }
        }
        if self.region.is_some() && self.node_id.is_none() {
            return invalid("region requires node_id, because a standalone server has no other nodes");
        }
        if self.region.as_deref().is_some_and(|region| !atoll_model::is_region_name(region)) {
            return invalid(
                "region must consist of 1 to 40 lower-case letters, digits, hyphens and underscores, begin with a \
                 letter, and differ from \"none\"",
            );
        }
        if self.witness && (self.region.is_none() || (self.join.is_empty() && !self.spare)) {
            return invalid("witness requires region, and either join or spare");
        }
        if self.spare && !self.join.is_empty() {
            return invalid("join and spare cannot be used together");
        }
        if let Err(error) = atoll_session::check_audit_classes("audit.log", self.audit.classes()) {
            return invalid(&format!("{}. {}", error.message(), error.hint_text().unwrap_or_default()));
        }
        if self.audit.files == 0 {
            return invalid("audit.files must be at least 1");
        }
        if self.limits.connections == Some(0) {
            return invalid("limits.connections must be at least 1");
        }
        if self.limits.message_size.0 < 64 << 10 || self.limits.message_size.0 > 1 << 30 {
            return invalid("limits.message_size must be between 64 KiB and 1 GiB");
        }
        if self.limits.memory.is_some_and(|memory| memory < ByteSize::mib(16)) {
            return invalid("limits.memory must be at least 16 MiB");
        }
        if self.limits.total_memory == Some(ByteSize(0)) {
            return invalid("limits.total_memory must not be 0; leave it unset to use the available memory");
        }
        if self.sql_addr.port() != 0 && self.http_addr.all().contains(&self.sql_addr) {
            return invalid("sql_addr and http_addr must differ");
        }
        Ok(())
    }

    /// Returns the name under which the server reports to log collectors.
    pub fn instance_name(&self) -> String {
        self.node_id.map_or_else(|| self.sql_addr.to_string(), |node| format!("node {node}"))
    }

    /// Returns the directory for spill files.
    pub fn spill_dir(&self) -> PathBuf {
        self.limits.spill_dir.clone().unwrap_or_else(|| self.data.join("spill"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_parses_to_the_defaults() {
        let example: ServeConfig = toml::from_str(EXAMPLE).expect("the example is valid");
        assert_eq!(example, ServeConfig::default());
        example.validate().expect("the defaults are valid");
    }

    #[test]
    fn the_example_names_every_setting() {
        // Optional settings have no default to serialize, so give them values.
        let tls = TlsConfig {
            cert: Some("c".into()),
            key: Some("k".into()),
            required: true,
            client_ca: Some("a".into()),
            client_crl: Some("l".into()),
        };
        let mut all = ServeConfig { tls, ..ServeConfig::default() }.with_memory_sizes();
        all.limits.spill_dir = Some("s".into());
        all.audit.file = Some("f".into());
        all.audit.send = Some("u".into());
        all.audit.log = Some("ddl".into());
        all.node_id = Some(1);
        all.zone = Some("z".into());
        all.region = Some("r".into());
        all.password_file = Some("p".into());
        all.backup_key_file = Some("k".into());
        all.extension_directory = Some("e".into());
        all.cluster.advertise = Some("a".into());
        all.simulated_network = Some("n".into());
        all.cluster.ca = Some("a".into());
        all.cluster.cert = Some("c".into());
        all.cluster.key = Some("k".into());
        let all = toml::Table::try_from(&all).expect("a configuration is a table");
        let mut section = String::new();
        let mut named: Vec<String> = Vec::new();
        for line in EXAMPLE.lines().map(|l| l.trim_start_matches("# ")) {
            if let Some(name) = line.strip_prefix('[').and_then(|l| l.strip_suffix(']')) {
                section = format!("{name}.");
            } else if let Some((key, _)) = line.split_once(" = ") {
                named.push(format!("{section}{key}"));
            }
        }
        for (key, value) in &all {
            let keys = match value.as_table() {
                Some(table) => table.keys().map(|k| format!("{key}.{k}")).collect(),
                None => vec![key.clone()],
            };
            for key in keys {
                assert!(named.contains(&key), "example.toml does not mention {key}");
            }
        }
    }

    #[test]
    fn the_documentation_shows_the_example() {
        // Read the page at run time, because the packaged crate does not include it.
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
        let page = std::fs::read_to_string(page).expect("the crate should be inside the repository");
        assert!(page.contains(EXAMPLE), "docs/reference/configuration.md does not match example.toml");
    }

    #[test]
    fn rejects_unknown_key_with_line_number() {
        let error = toml::from_str::<ServeConfig>("data = \"d\"\n\n[limits]\nconections = 3\n")
            .expect_err("a misspelt key")
            .to_string();
        assert!(error.contains("line 4") && error.contains("conections"), "{error}");
    }

    #[test]
    fn rejects_certificate_without_key() {
        let config: ServeConfig = toml::from_str("[tls]\ncert = \"c.pem\"\n").expect("valid TOML");
        assert!(matches!(config.validate(), Err(ConfigError::Invalid(_))));
    }
}
