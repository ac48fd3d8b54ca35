//! Validates foreign keys.
//!
//! Invariant: a foreign key references a unique key of its parent.

use super::indexes;
use crate::catalog::apply::errors::duplicate_constraint_error;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, Error, ErrorKind, ForeignKey, ForeignKeyOptions, Fragmentation, NewForeignKey, NewIndex,
    ReferentialAction, Result, SqlType, Table, choose_name,
};

/// Validates a foreign key of `child` and resolves its names. `child` need not be in the catalog yet.
pub(super) fn bind_foreign_key(catalog: &Catalog, child: &Table, new: &NewForeignKey) -> Result<ForeignKey> {
    limits::check("constraints on a table", child.checks.len() + child.foreign_keys.len(), limits::MAX_CONSTRAINTS)?;
    let no_column = |name: &str| {
        Error::new(
            ErrorKind::UndefinedColumn,
            format!("column \"{name}\" referenced in foreign key constraint does not exist"),
        )
    };
    // A referencing column may appear more than once.
    let columns = new.columns.chunks(1).map(|name| child.bind(name, no_column));
    let columns = columns.collect::<Result<Vec<_>>>()?.concat();
    let stored = if new.parent == child.name { None } else { Some(catalog.table_named(&new.parent)?) };
    let parent = stored.as_deref().unwrap_or(child);
    let parent_columns = if new.parent_columns.is_empty() {
        if parent.primary_key_columns().is_empty() {
            return Err(Error::new(
                ErrorKind::UndefinedObject,
                format!("there is no primary key for referenced table \"{}\"", parent.name),
            ));
        }
        parent.primary_key_columns()
    } else {
        parent.bind(&new.parent_columns, no_column)?
    };
    if columns.len() != parent_columns.len() {
        return Err(Error::new(
            ErrorKind::InvalidForeignKey,
            "number of referencing and referenced columns for foreign key disagree",
        ));
    }
    if parent.keys_on(&parent_columns).next().is_none() {
        return Err(Error::new(
            ErrorKind::InvalidForeignKey,
            format!("there is no unique constraint matching given keys for referenced table \"{}\"", parent.name),
        ));
    }
    let name = match &new.name {
        Some(name) => {
            names::check(name)?;
            if child.has_constraint(name) {
                return Err(duplicate_constraint_error(child, name));
            }
            name.clone()
        }
        None => choose_name(
            &child.name,
            &names::join_column_names(new.columns.iter().map(String::as_str)),
            "fkey",
            |name| child.has_constraint(name),
        ),
    };
    let ranks =
        catalog.tags().references_to(parent.id).map(|(other, key)| key.options.rank + u32::from(other.id > child.id));
    let key = ForeignKey {
        name,
        columns,
        parent: parent.id,
        parent_columns,
        on_delete: new.on_delete,
        on_update: new.on_update,
        deferral: new.deferral,
        options: ForeignKeyOptions { rank: ranks.max().unwrap_or(0), ..new.options.clone() },
    };
    check_key_types(child, parent, &key)?;
    check_generated_columns(child, &key)?;
    Ok(key)
}

/// Adds the index and foreign key that an indirectly derived table needs, unless they are already declared. In such
/// a table, a row's fragment is found by looking up its parent row. The foreign key prevents the deletion of
/// referenced parent rows, and the index makes that check fast.
pub(super) fn add_derivation_constraints(catalog: &mut Catalog, table: &mut Table) -> Result<()> {
    let Fragmentation::Derived { parent, column, parent_column, direct: false } = table.fragmentation else {
        return Ok(());
    };
    let child_column = table.column_names(&[column]).concat();
    if table.key.first() != Some(&column) && !table.indexes.iter().any(|i| i.columns.first() == Some(&column)) {
        let index = NewIndex::new(vec![child_column.clone()]);
        indexes::add_index(&mut catalog.names, table, &index)?;
    }
    let declared = |k: &ForeignKey| k.parent == parent && k.columns == [column] && k.parent_columns == [parent_column];
    if table.foreign_keys.iter().any(declared) {
        return Ok(());
    }
    let Some(stored) = catalog.tables.get(&parent) else { return Ok(()) };
    let key = NewForeignKey {
        parent_columns: stored.column_names(&[parent_column]).into_iter().map(String::from).collect(),
        ..NewForeignKey::new(vec![child_column], stored.name.clone())
    };
    let key = bind_foreign_key(catalog, table, &key)?;
    table.foreign_keys.push(key);
    Ok(())
}

/// Returns true if `key` is the foreign key on which the table's derived fragmentation depends.
pub(super) fn is_derivation_key(table: &Table, key: &ForeignKey) -> bool {
    matches!(
        table.fragmentation,
        Fragmentation::Derived { parent, column, parent_column, direct: false }
            if key.parent == parent && key.columns == [column] && key.parent_columns == [parent_column]
    )
}

/// Checks that a foreign key can compare the values of its columns.
pub(super) fn check_key_types(child: &Table, parent: &Table, key: &ForeignKey) -> Result<()> {
    let pairs = key.columns.iter().zip(&key.parent_columns);
    for (c, p) in pairs.filter_map(|(c, p)| child.position(*c).zip(parent.position(*p))) {
        let c = &child.columns[c];
        let p = &parent.columns[p];
        if !can_reference(&c.ty, &p.ty) {
            let message = format!("foreign key constraint \"{}\" cannot be implemented", key.name);
            return Err(Error::new(ErrorKind::DatatypeMismatch, message).detail(format!(
                "Key columns \"{}\" and \"{}\" are of incompatible types: {} and {}.",
                c.name, p.name, c.ty, p.ty
            )));
        }
    }
    Ok(())
}

/// Returns true if a foreign key can connect columns of these types. Only numbers and exact values are converted.
fn can_reference(child: &SqlType, parent: &SqlType) -> bool {
    use SqlType::{Int2, Int4, Int8, Numeric};
    match (child.base(), parent.base()) {
        (Int2 | Int4 | Int8, Int2 | Int4 | Int8 | Numeric(_)) | (Numeric(_), Numeric(_)) => true,
        (child, parent) => child.arrow() == parent.arrow(),
    }
}

/// Rejects a referential action that would assign to a generated column.
fn check_generated_columns(child: &Table, key: &ForeignKey) -> Result<()> {
    let is_generated =
        child.columns.iter().any(|column| column.expression.is_some() && key.columns.contains(&column.id));
    let event = match (key.on_update, key.on_delete) {
        _ if !is_generated => return Ok(()),
        (ReferentialAction::NoAction, ReferentialAction::NoAction | ReferentialAction::Cascade) => return Ok(()),
        (ReferentialAction::NoAction, _) => "DELETE",
        _ => "UPDATE",
    };
    let message = format!("invalid ON {event} action for foreign key constraint containing generated column");
    Err(Error::new(ErrorKind::Syntax, message))
}
