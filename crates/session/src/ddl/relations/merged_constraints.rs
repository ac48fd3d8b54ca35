//! Merges the CHECK constraints and foreign keys of partitions into an equal one that their parent gets.
//!
//! Invariant: the new constraint goes without validation only if a valid, equal one has covered each of its rows.

use super::partition_member;
use crate::ddl::clauses::validation;
use crate::ddl::table_parts::table_constraint::TableConstraint;
use crate::ddl::table_parts::{column, constraint, rebuild};
use crate::ddl::{Binder, BoundDdl, object};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ForeignKey, NewForeignKey, PartitionMember, Result, Table, TableChange,
};

/// Drops the constraints of partitions that a `new` one of `fragment`, or else of the table, replaces. Returns true if
/// they prove that all rows satisfy it.
pub(super) fn drop_replaced(
    binder: &Binder<'_>,
    table: &Table,
    fragment: Option<&str>,
    new: &TableConstraint<'_>,
    is_valid: bool,
    bound: &mut BoundDdl,
) -> Result<bool> {
    let members = members_below(table, fragment);
    if members.is_empty() {
        return Ok(false);
    }
    let replaced = match new {
        TableConstraint::Check { name: Some(name), expr } => {
            let relation = table.name.sibling(fragment.unwrap_or(table.name.as_str()));
            let columns: Vec<_> = column::visible(table).map(rebuild::same_type).collect();
            let check = constraint::bind_check(binder, &relation, &columns, expr)?;
            equal_checks(table, &members, name, &check.expression, is_valid)?
        }
        TableConstraint::ForeignKey(key) => equal_foreign_keys(binder.catalog, table, &members, key),
        _ => return Ok(false),
    };
    for name in &replaced {
        let change = TableChange::DropConstraint { name: name.clone() };
        bound.replace(CatalogCommand::AlterTable { table: table.name.clone(), change });
    }
    let fragments = &table.fragments;
    let below = fragments.descendants(fragment.and_then(|name| fragments.position_of(name)));
    let mut leaves = below.filter(|at| fragments.descendants(Some(*at)).is_empty());
    let proofs: Vec<&String> = replaced.iter().filter(|name| validation::is_valid(table, name)).collect();
    Ok(!proofs.is_empty() && leaves.all(|at| proofs.iter().any(|name| table.applies_to(name, Some(at)))))
}

/// Returns the indexes and constraints of the partitions under a fragment, or else under the table.
fn members_below<'t>(table: &'t Table, fragment: Option<&str>) -> Vec<&'t PartitionMember> {
    let is_below =
        |own: &str| fragment.is_none_or(|top| top != own && table.is_within(table.fragments.position_of(own), top));
    let members = table.partition_members.iter();
    members.filter(|own| is_below(&own.fragment) && !table.is_hidden_constraint(&own.name)).collect()
}

/// Returns the stored names of the members that were declared as `name`. Each must be a CHECK with this condition.
fn equal_checks(
    table: &Table,
    members: &[&PartitionMember],
    name: &str,
    condition: &str,
    is_valid: bool,
) -> Result<Vec<String>> {
    let mut equal = vec![];
    for member in members {
        let partition = member.fragment.as_str();
        if object::stored_constraint(table, Some(partition), name).is_none_or(|stored| stored != member.name) {
            continue;
        }
        let check = table.checks.iter().find(|own| own.name == member.name);
        let existing = check.and_then(|own| partition_member::without_guards(table, &own.name, &own.expression));
        if existing.as_deref() != Some(condition) {
            let message = format!("constraint \"{name}\" for relation \"{partition}\" already exists");
            return Err(Error::new(ErrorKind::DuplicateObject, message));
        }
        if is_valid && !validation::is_valid(table, &member.name) {
            let message =
                format!("constraint \"{name}\" conflicts with NOT VALID constraint on relation \"{partition}\"");
            return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
        }
        equal.push(member.name.clone());
    }
    Ok(equal)
}

/// Returns the names of the members that equal a new foreign key. As in PostgreSQL, those names do not matter.
fn equal_foreign_keys(
    catalog: &Catalog,
    table: &Table,
    members: &[&PartitionMember],
    new: &NewForeignKey,
) -> Vec<String> {
    // The catalog resolves the referenced columns. If it rejects the key, a later step reports that.
    let change = TableChange::AddForeignKey(NewForeignKey { name: None, ..new.clone() });
    let Ok(trial) = catalog.apply(&CatalogCommand::AlterTable { table: table.name.clone(), change }) else {
        return vec![];
    };
    let Some(added) = trial.tables().get(&table.id).and_then(|own| own.foreign_keys.last()) else { return vec![] };
    let definition = |key: &ForeignKey| {
        let mut key = key.clone();
        key.name.clear();
        key.options.not_valid = false;
        key.options.rank = 0;
        key
    };
    let keys = table.foreign_keys.iter().filter(|key| members.iter().any(|member| member.name == key.name));
    keys.filter(|key| definition(key) == definition(added)).map(|key| key.name.clone()).collect()
}
