//! Parses `WITH (…)` and `TABLESPACE` for tables and fragments.
//!
//! Invariant: every option is either honored or rejected, and unknown options fail with 22023. PostgreSQL's storage
//! parameters cannot affect results, so they are only recorded.

use atoll_model::text::{Interval, parse_interval};
use atoll_model::{Error, ErrorKind, OnReplicaDown, ReadBalance, Replication, Result, name_in_option, names_in_option};
use atoll_query::names::split_identifiers;
use atoll_sql::syntax::tree::{ForeignOption, OptionValue, StorageOption};
use std::collections::{BTreeMap, BTreeSet};

/// The names of the leaderless options.
pub(crate) const OPTIONS: [&str; 5] = ["write_quorum", "read_quorum", "sloppy_quorum", "conflict", "topology"];

/// The parsed options of a table.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableOptions {
    /// `fragments`
    pub(crate) fragments: Option<u32>,
    /// `replicas`
    pub(crate) replicas: Option<u32>,
    /// `sites`, or TABLESPACE.
    pub(crate) sites: Vec<String>,
    /// `replication`
    pub(crate) replication: Option<Replication>,
    /// `quorum`, `failures` and `election`, for the replica groups created with the table.
    pub(crate) group: BTreeMap<String, String>,
    /// The leaderless options, unparsed.
    pub(crate) leaderless: Vec<(String, String)>,
    /// `read_balance`
    pub(crate) read_balance: Option<ReadBalance>,
    /// `on_replica_down`
    pub(crate) on_replica_down: Option<OnReplicaDown>,
    /// `auto_split`
    pub(crate) auto_split: Option<bool>,
    /// `cache_ttl` in seconds. `Some(None)` disables the result cache.
    pub(crate) cache_ttl: Option<Option<u64>>,
    /// `colocate_with`
    pub(crate) colocate_with: Option<String>,
    /// `colocate_on`
    pub(crate) colocate_on: Option<String>,
    /// `column_order`, of a partition.
    pub(crate) column_order: Option<Vec<String>>,
    /// `retention` in seconds. `Some(None)` means unlimited.
    pub(crate) retention: Option<Option<u64>>,
    /// `refresh` in seconds. `Some(None)` disables automatic refresh.
    pub(crate) refresh: Option<Option<u64>>,
    /// `topic`: the name of the Kafka topic.
    pub(crate) topic: Option<String>,
    /// True for `unknown_fields = 'ignore'`, false for `unknown_fields = 'reject'`.
    pub(crate) ignores_unknown_fields: Option<bool>,
}

/// Maximum number of fragments per table.
pub(super) const MAX_FRAGMENTS: u32 = 1024;

/// Returns the name and the value of each option as text. An option without a value is `true`.
pub(crate) fn pairs(options: &[StorageOption]) -> Vec<(String, String)> {
    let pair = |StorageOption { namespace, name, value, position: _ }: &StorageOption| {
        let name = namespace.as_ref().map_or_else(|| name.to_string(), |namespace| format!("{namespace}.{name}"));
        let value = match value {
            None => "true".to_owned(),
            Some(OptionValue::String(text)) => text.to_string(),
            Some(other) => other.to_string(),
        };
        (name, value)
    };
    options.iter().map(pair).collect()
}

/// Parses `OPTIONS (table '…')`, which names an existing table of a site.
pub(crate) fn adopted_table(options: &[ForeignOption]) -> Result<Option<String>> {
    if let Some(other) = options.iter().find(|option| option.name != "table") {
        return Err(Error::unsupported(format!("option \"{}\" of a table is not supported", other.name))
            .hint("OPTIONS accepts only \"table\"."));
    }
    if options.len() > 1 {
        return Err(invalid("option \"table\" specified more than once"));
    }
    Ok(options.first().map(|option| option.value.0.to_string()))
}

/// Parses table options.
///
/// # Errors
/// `InvalidParameterValue` or `NotSupported`.
pub(crate) fn parse_table_options(options: &[(String, String)], tablespace: Option<&str>) -> Result<TableOptions> {
    let mut parsed = TableOptions::default();
    let mut seen = BTreeSet::new();
    for (name, value) in options {
        if !seen.insert(name) {
            return Err(invalid(format!("option \"{name}\" specified more than once")));
        }
        match name.as_str() {
            "fragments" => parsed.fragments = Some(parse_positive_int(name, value, MAX_FRAGMENTS)?),
            "replicas" => parsed.replicas = Some(parse_positive_int(name, value, 64)?),
            "sites" => parsed.sites = sites(value)?,
            "replication" => {
                parsed.replication = Some(match value.to_lowercase().as_str() {
                    "all" => Replication::All,
                    "quorum" => Replication::Quorum,
                    "leaderless" => Replication::Leaderless(Box::default()),
                    _ => {
                        return Err(invalid(format!("invalid value for option \"replication\": \"{value}\""))
                            .detail("Valid values: all, quorum, leaderless."));
                    }
                });
            }
            "read_balance" => {
                parsed.read_balance = Some(match value.to_lowercase().as_str() {
                    "round_robin" => ReadBalance::RoundRobin,
                    "least_loaded" => ReadBalance::LeastLoaded,
                    "nearest" => ReadBalance::Nearest,
                    _ => {
                        return Err(invalid(format!("invalid value for option \"read_balance\": \"{value}\""))
                            .detail("Valid values: round_robin, least_loaded, nearest."));
                    }
                });
            }
            "on_replica_down" => parsed.on_replica_down = Some(on_replica_down(value)?),
            "auto_split" => parsed.auto_split = Some(parse_boolean(name, value)?),
            "cache_ttl" => parsed.cache_ttl = Some(parse_seconds(name, value)?),
            "colocate_with" => parsed.colocate_with = Some(name_in_option(value)),
            "colocate_on" => parsed.colocate_on = Some(name_in_option(value)),
            "column_order" => {
                let malformed = || invalid(format!("invalid value for option \"{name}\": \"{value}\""));
                parsed.column_order = Some(split_identifiers(value).ok_or_else(malformed)?);
            }
            "retention" => parsed.retention = Some(parse_seconds(name, value)?),
            "refresh" => parsed.refresh = Some(parse_seconds(name, value)?),
            "topic" => parsed.topic = Some(value.clone()),
            "unknown_fields" if value == "ignore" || value == "reject" => {
                parsed.ignores_unknown_fields = Some(value == "ignore")
            }
            "unknown_fields" => {
                return Err(invalid(format!("invalid value for option \"{name}\": \"{value}\""))
                    .detail("Valid values: reject, ignore."));
            }
            "quorum" | "failures" | "election" => drop(parsed.group.insert(name.clone(), value.clone())),
            name if OPTIONS.contains(&name) => parsed.leaderless.push((name.to_owned(), value.clone())),
            "oids" if parse_boolean(name, value)? => {
                return Err(Error::unsupported("tables declared WITH OIDS are not supported"));
            }
            name if name == "oids" || is_storage_parameter(name) => {}
            _ => {
                return Err(unrecognized(name).hint(
                    "Valid table options are fragments, replicas, sites, replication, quorum, failures, election, \
write_quorum, read_quorum, sloppy_quorum, conflict, topology, read_balance, on_replica_down, \
auto_split, cache_ttl, colocate_with and colocate_on.",
                ));
            }
        }
    }
    if let Some(site) = tablespace.filter(|site| *site != "pg_default") {
        if !parsed.sites.is_empty() {
            return Err(invalid("cannot specify both TABLESPACE and option \"sites\""));
        }
        parsed.sites = vec![site.to_owned()];
    }
    if let Some((name, _)) =
        parsed.leaderless.first().filter(|_| !matches!(parsed.replication, Some(Replication::Leaderless(_))))
    {
        return Err(invalid(format!("option \"{name}\" requires replication = 'leaderless'")));
    }
    if parsed.colocate_with.is_some() != parsed.colocate_on.is_some() {
        return Err(invalid("colocate_with and colocate_on must be specified together"));
    }
    Ok(parsed)
}

/// Returns true for one of PostgreSQL's storage parameters of tables.
pub(crate) fn is_storage_parameter(name: &str) -> bool {
    matches!(name, "fillfactor" | "parallel_workers" | "user_catalog_table" | "log_autovacuum_min_duration")
        || ["autovacuum_", "vacuum_", "toast.", "toast_"].iter().any(|prefix| name.starts_with(prefix))
}

/// Parses the value of `on_replica_down`.
pub(crate) fn on_replica_down(value: &str) -> Result<OnReplicaDown> {
    match value.to_lowercase().as_str() {
        "refuse" => Ok(OnReplicaDown::Refuse),
        "catch_up" => Ok(OnReplicaDown::CatchUp),
        _ => Err(invalid(format!("invalid value for option \"on_replica_down\": \"{value}\""))
            .detail("Valid values: refuse, catch_up.")),
    }
}

/// Parses a boolean option.
pub(crate) fn parse_boolean(name: &str, value: &str) -> Result<bool> {
    atoll_model::text::parse_bool(value)
        .map_err(|_| invalid(format!("invalid value for boolean option \"{name}\": \"{value}\"")))
}

/// Parses an interval into seconds. Returns `None` for `none`.
pub(crate) fn parse_seconds(name: &str, value: &str) -> Result<Option<u64>> {
    if value.eq_ignore_ascii_case("none") {
        return Ok(None);
    }
    let span @ Interval { months, days, micros } = parse_interval(value)?;
    let seconds = (i64::from(months) * 30 + i64::from(days)) * 86_400 + micros / 1_000_000;
    match u64::try_from(seconds) {
        Ok(seconds) if seconds > 0 && span.is_finite() => Ok(Some(seconds)),
        _ => Err(invalid(format!("invalid value for option \"{name}\": \"{value}\""))
            .detail("The value must be none or an interval of at least one second, such as '7 days'.")),
    }
}

/// Parses a comma-separated list of site names.
fn sites(value: &str) -> Result<Vec<String>> {
    let names: Vec<String> = names_in_option(value, ",");
    for (position, name) in names.iter().enumerate() {
        if name.is_empty() {
            return Err(invalid(format!("invalid value for option \"sites\": \"{value}\""))
                .detail("The value must be a comma-separated list of site names, such as 'a, b'."));
        }
        if names[..position].contains(name) {
            return Err(invalid(format!("site \"{name}\" specified more than once")));
        }
    }
    Ok(names)
}

pub(super) fn parse_positive_int(name: &str, value: &str, max: u32) -> Result<u32> {
    match value.trim().parse() {
        Ok(n) if (1..=max).contains(&n) => Ok(n),
        _ => Err(invalid(format!("invalid value for option \"{name}\": \"{value}\""))
            .detail(format!("Valid values are integers between 1 and {max}."))),
    }
}

pub(crate) fn unrecognized(name: &str) -> Error {
    invalid(format!("unrecognized parameter \"{name}\""))
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message.into())
}
