//! Parses `WITH (…)` and `TABLESPACE` for tables and fragments. [`atoll_model::table_options`] defines each option.
//!
//! Invariant: every option is either honored or rejected, and unknown options fail with 22023. PostgreSQL's storage
//! parameters cannot affect results, so they are only recorded.

use atoll_model::table_options::{Scope, TABLE_OPTIONS, TableOption, TableOptions};
use atoll_model::{Catalog, Error, ErrorKind, Replication, Result};
use atoll_sql::syntax::tree::{ForeignOption, OptionValue, StorageOption};
use std::collections::BTreeSet;

pub(crate) use atoll_model::table_options::{parse_boolean, unrecognized};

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

/// Parses table options. The caller checks that they suit the relation, whose kind only selects the hint.
///
/// # Errors
/// `InvalidParameterValue`, `NotSupported`, and those of [`TableOptions::set`].
pub(crate) fn parse_table_options(
    catalog: &Catalog,
    relation: Scope,
    options: &[(String, String)],
    tablespace: Option<&str>,
) -> Result<TableOptions> {
    let mut parsed = TableOptions::default();
    let mut seen = BTreeSet::new();
    for (name, value) in options {
        if !seen.insert(name) {
            return Err(invalid(format!("option \"{name}\" specified more than once")));
        }
        match name.as_str() {
            name if TableOptions::definition(name).is_some() => parsed.set(name, value, catalog)?,
            "oids" if parse_boolean(name, value)? => {
                return Err(Error::unsupported("tables declared WITH OIDS are not supported"));
            }
            name if name == "oids" || is_storage_parameter(name) => {}
            _ => {
                let valid = enumerate(&names(|option| option.is_valid_for(relation)));
                return Err(unrecognized(name).hint(format!("Valid table options are {valid}.")));
            }
        }
    }
    if let Some(site) = tablespace.filter(|site| *site != "pg_default") {
        if parsed.sites.is_some() {
            return Err(invalid("cannot specify both TABLESPACE and option \"sites\""));
        }
        parsed.sites = Some(vec![site.to_owned()]);
    }
    if !matches!(parsed.replication, Some(Replication::Leaderless(_))) {
        reject_leaderless(options)?;
    }
    if matches!((&parsed.region, &parsed.region_column), (Some(Some(_)), Some(Some(_)))) {
        return Err(invalid("cannot specify both region and region_column"));
    }
    if parsed.colocate_with.is_some() != parsed.colocate_on.is_some() {
        return Err(invalid("colocate_with and colocate_on must be specified together"));
    }
    Ok(parsed)
}

/// Rejects the options of leaderless tables, for a table that is not one.
pub(crate) fn reject_leaderless(options: &[(String, String)]) -> Result<()> {
    let mut definitions = options.iter().filter_map(|(name, _)| TableOptions::definition(name));
    match definitions.find(|option| option.is_leaderless()) {
        Some(option) => Err(invalid(format!("option \"{}\" requires replication = 'leaderless'", option.name))),
        None => Ok(()),
    }
}

/// Returns the names of the table options that pass a test.
pub(crate) fn names(test: impl Fn(&TableOption) -> bool) -> Vec<&'static str> {
    TABLE_OPTIONS.iter().filter(|option| test(option)).map(|option| option.name).collect()
}

/// Joins names for a message, as in `a, b and c`.
pub(crate) fn enumerate(names: &[&str]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Returns true for one of PostgreSQL's storage parameters of tables.
pub(crate) fn is_storage_parameter(name: &str) -> bool {
    matches!(name, "fillfactor" | "parallel_workers" | "user_catalog_table" | "log_autovacuum_min_duration")
        || ["autovacuum_", "vacuum_", "toast.", "toast_"].iter().any(|prefix| name.starts_with(prefix))
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message.into())
}
