//! Engine-independent reports of schema drift: differences between a site's table and its definition in the catalog.
//!
//! Invariant: a replica is readable unless a defined column is missing or has another type, or a key column is compared
//! differently.

use super::index_columns;
use super::name::SiteName;
use atoll_model::{Column, Error, ErrorKind, Result, Table};
use atoll_ports::site::Drift;

/// Returns the error for a table that cannot be adopted, with the first difference as its detail.
pub(super) fn adoption_error(relation: &str, site: &SiteName, table: &Table, first: Drift) -> Error {
    Error::new(
        ErrorKind::DatatypeMismatch,
        format!("{relation} at site \"{}\" does not match the definition of table \"{}\"", site.0, table.name),
    )
    .detail(first.detail)
    .table(&table.name)
}

/// Reports a missing table.
pub(super) fn missing_table(relation: &str) -> Drift {
    Drift { object: relation.to_owned(), detail: "There is no such table.".into(), readable: false }
}

/// Reports a missing column.
pub(super) fn missing_column(name: &str) -> Drift {
    Drift { object: name.to_owned(), detail: format!("It has no column \"{name}\"."), readable: false }
}

/// Reports a column that is not in the definition.
pub(super) fn extra_column(name: &str) -> Drift {
    Drift { object: name.to_owned(), detail: format!("It has an extra column \"{name}\"."), readable: true }
}

/// Reports a column of the wrong type.
pub(super) fn type_mismatch(column: &Column, actual_type: &str) -> Drift {
    let Column { name, ty, .. } = column;
    let detail = format!("Its column \"{name}\" is of type {actual_type} instead of {ty}.");
    Drift { object: name.clone(), detail, readable: false }
}

/// Reports any other difference in a column. The replica remains readable.
pub(super) fn column_mismatch(name: &str, problem: &str) -> Drift {
    Drift { object: name.to_owned(), detail: format!("Its column \"{name}\" {problem}"), readable: true }
}

/// Reports a column that the site compares differently from Atoll. A key column makes the replica unreadable, because
/// key ranges would select different rows.
pub(super) fn comparison_mismatch(is_key: bool, name: &str, problem: &str) -> Drift {
    Drift { readable: !is_key, ..column_mismatch(name, problem) }
}

/// Reports the unique indexes that are missing at the site, and also the non-unique ones if `include_non_unique` is
/// true.
///
/// `site_indexes` lists the site's indexes, each as a uniqueness flag and the site's names for its columns.
pub(super) fn missing_indexes(
    table: &Table,
    include_non_unique: bool,
    site_indexes: &[(bool, Vec<String>)],
    site_name: impl Fn(&Column) -> String,
) -> Result<Vec<Drift>> {
    let mut missing = vec![];
    let names = |positions: &[usize], name: &dyn Fn(&Column) -> String| -> Vec<String> {
        positions.iter().map(|position| name(&table.columns[*position])).collect()
    };
    let mut require_index = |is_unique: bool, positions: Vec<usize>| {
        let site_columns = names(&positions, &site_name);
        let exists = site_indexes.iter().any(|(unique, columns)| match is_unique {
            // Column order does not matter for uniqueness.
            true => {
                *unique && columns.len() == site_columns.len() && site_columns.iter().all(|name| columns.contains(name))
            }
            false => *columns == site_columns,
        });
        if !exists {
            let columns = names(&positions, &|column: &Column| column.name.clone()).join(", ");
            let kind = if is_unique { "unique index" } else { "index" };
            let detail = format!("It has no {kind} on ({columns}).");
            missing.push(Drift { object: format!("({columns})"), detail, readable: true });
        }
    };
    // A hidden key, which Atoll generates for a table without a primary key, also needs a unique index.
    let key = table.has_hidden_key().then(|| table.key_positions());
    let mut unique = index_columns::unique_indexes(table)?;
    unique.retain(|(id, _)| id.and_then(|id| table.index(id)).is_none_or(|index| !index.invalid));
    for positions in unique.into_iter().map(|(_, positions)| positions).chain(key) {
        require_index(true, positions);
    }
    for index in table.valid_indexes().filter(|index| include_non_unique && !index.unique && index.is_btree()) {
        require_index(false, index_columns::positions(table, Some(index.id))?);
    }
    Ok(missing)
}
