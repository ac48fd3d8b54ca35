//! Parses the options and column types of leaderless tables. The catalog validates which combinations are allowed.

use atoll_model::{
    Catalog, Conflict, Error, LeaderlessChange, LeaderlessOptions, Merge, NewColumn, Result, SqlType, Topology, Value,
    names_in_option, split_option, text,
};

/// Parses the options of a new table.
///
/// # Errors
/// `InvalidParameterValue`, or `UndefinedObject` for an unknown site.
pub(crate) fn parse_options(options: &[(String, String)], catalog: &Catalog) -> Result<LeaderlessOptions> {
    apply_options(LeaderlessOptions::default(), options, catalog)
}

/// Like [`parse_options`], but starts from the given settings.
pub(crate) fn apply_options(
    mut leaderless: LeaderlessOptions,
    options: &[(String, String)],
    catalog: &Catalog,
) -> Result<LeaderlessOptions> {
    for (name, value) in options {
        if name != "conflict" {
            leaderless.apply_change(parse_change(name, value, catalog)?);
            continue;
        }
        let matches_value = |conflict: &Conflict| conflict.name().eq_ignore_ascii_case(value);
        let conflict = [Conflict::Lww, Conflict::Vector, Conflict::Crdt].into_iter().find(matches_value);
        leaderless.conflict =
            conflict.ok_or_else(|| invalid(name, value).detail("Valid values: lww, vector, crdt."))?;
    }
    Ok(leaderless)
}

/// Parses one option into a `LeaderlessChange`.
///
/// # Errors
/// See [`parse_options`]. A change of `conflict` is a layout change, so that option is not recognized.
pub(crate) fn parse_change(name: &str, value: &str, catalog: &Catalog) -> Result<LeaderlessChange> {
    let mut change = LeaderlessChange::default();
    match name {
        "write_quorum" => change.write_quorum = Some(super::options::parse_positive_int(name, value, 64)?),
        "read_quorum" => change.read_quorum = Some(super::options::parse_positive_int(name, value, 64)?),
        "sloppy_quorum" => {
            let flag =
                text::parse_bool(value).map_err(|_| invalid(name, value).detail("Valid values: true, false."))?;
            change.sloppy_quorum = Some(flag);
        }
        "topology" => change.topology = Some(parse_topology(value, catalog)?),
        _ => return Err(super::options::unrecognized(name)),
    }
    Ok(change)
}

fn parse_topology(value: &str, catalog: &Catalog) -> Result<Topology> {
    let edge = |edge: &str| match names_in_option(edge, "->").as_slice() {
        [from, to] if !from.is_empty() && !to.is_empty() && from != to => {
            Ok((catalog.placement().site_named(from)?, catalog.placement().site_named(to)?))
        }
        _ => Err(invalid("topology", value)
            .detail("Valid values: mesh, ring, star, or a list of edges between sites, such as 'a -> b, b -> a'.")),
    };
    Ok(match value.trim().to_lowercase().as_str() {
        "mesh" => Topology::Mesh,
        "ring" => Topology::Ring,
        "star" => Topology::Star,
        _ => Topology::Edges(split_option(value, ",").into_iter().map(edge).collect::<Result<_>>()?),
    })
}

/// Returns the merge rule and the underlying SQL type if `name` is `counter` or `text_set`.
pub(crate) fn crdt_column_type(name: &str) -> Option<(Merge, SqlType)> {
    let types = [(Merge::Counter, SqlType::Int8), (Merge::Set, SqlType::Array(Box::new(SqlType::Text)))];
    types.into_iter().find(|(merge, _)| merge.name() == name)
}

/// Applies what a `counter` or `text_set` type implies: NOT NULL, and a default of zero or empty.
pub(crate) fn apply_merge_defaults(column: &mut NewColumn) {
    let (default, missing) = match column.merge {
        Some(Merge::Counter) => ("0", Value::Int8(0)),
        Some(Merge::Set) => ("'{}'", Value::Array(vec![])),
        None => return,
    };
    column.not_null = true;
    column.default.get_or_insert_with(|| default.to_owned());
    column.missing = missing;
}

fn invalid(name: &str, value: &str) -> Error {
    Error::invalid_value(format!("invalid value for option \"{name}\": \"{value}\""))
}
