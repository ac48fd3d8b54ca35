//! The options and the column types of leaderless tables. What may be declared with them, the catalog decides.

use atoll_model::{
    Catalog, Conflict, Error, ErrorKind, Leaderless, LeaderlessChange, Merge, NewColumn, Result, SqlType, Topology,
    Value, name_in_option, text,
};
use datafusion::sql::sqlparser::ast::DataType;

/// The names of the options.
pub(super) const OPTIONS: [&str; 5] = ["write_quorum", "read_quorum", "sloppy_quorum", "conflict", "topology"];

/// What they say of a new table.
///
/// # Errors
/// `InvalidParameterValue`; `UndefinedObject` for a site that is not there.
pub(super) fn read(options: &[(String, String)], catalog: &Catalog) -> Result<Leaderless> {
    let mut made = Leaderless::default();
    for (name, value) in options {
        if name != "conflict" {
            made.change(change(name, value, catalog)?);
            continue;
        }
        let is_named = |conflict: &Conflict| conflict.name().eq_ignore_ascii_case(value);
        let conflict = [Conflict::Lww, Conflict::Vector, Conflict::Crdt].into_iter().find(is_named);
        made.conflict = conflict.ok_or_else(|| invalid(name, value).detail("Valid values: lww, vector, crdt."))?;
    }
    Ok(made)
}

/// What one of them changes.
///
/// # Errors
/// As [`read`]; `NotSupported` for `conflict`.
pub(super) fn change(name: &str, value: &str, catalog: &Catalog) -> Result<LeaderlessChange> {
    let mut change = LeaderlessChange::default();
    match name {
        "write_quorum" => change.write_quorum = Some(super::options::number(name, value, 64)?),
        "read_quorum" => change.read_quorum = Some(super::options::number(name, value, 64)?),
        "sloppy_quorum" => {
            let flag =
                text::parse_bool(value).map_err(|_| invalid(name, value).detail("Valid values: true, false."))?;
            change.sloppy_quorum = Some(flag);
        }
        "topology" => change.topology = Some(topology(value, catalog)?),
        _ => {
            return Err(Error::unsupported(format!("changing a table's option \"{name}\" is not supported"))
                .hint("Make another table, and INSERT … SELECT."));
        }
    }
    Ok(change)
}

fn topology(value: &str, catalog: &Catalog) -> Result<Topology> {
    let edge = |edge: &str| match edge.split("->").map(name_in_option).collect::<Vec<_>>().as_slice() {
        [from, to] if !from.is_empty() && !to.is_empty() && from != to => {
            Ok((catalog.site_named(from)?, catalog.site_named(to)?))
        }
        _ => Err(invalid("topology", value)
            .detail("Valid values: mesh, ring, star, or edges between sites, as 'a -> b, b -> a'.")),
    };
    Ok(match value.trim().to_lowercase().as_str() {
        "mesh" => Topology::Mesh,
        "ring" => Topology::Ring,
        "star" => Topology::Star,
        _ => Topology::Edges(value.split(',').map(edge).collect::<Result<_>>()?),
    })
}

/// How columns of a type are merged, if it is `counter` or `text_set`, and the type that they have for all else.
pub(super) fn merged_type(name: &DataType) -> Option<(Merge, SqlType)> {
    let DataType::Custom(..) = name else { return None };
    let name = name_in_option(&name.to_string());
    let types = [(Merge::Counter, SqlType::Int8), (Merge::Set, SqlType::Array(Box::new(SqlType::Text)))];
    types.into_iter().find(|(merge, _)| merge.name() == name)
}

/// Gives such a column what its type implies: it is never NULL, and begins with nothing.
pub(super) fn complete(column: &mut NewColumn) {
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
    Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for option \"{name}\": \"{value}\""))
}
