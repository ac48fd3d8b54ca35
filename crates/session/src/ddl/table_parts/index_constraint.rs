//! Translates UNIQUE and EXCLUDE constraints to indexes, which [`index::bind`] then binds, and resolves the names in
//! SET CONSTRAINTS.
//!
//! Invariant: rows are stored under their primary key unless it is INITIALLY DEFERRED or WITHOUT OVERLAPS, which makes
//! it an index.

use super::table_constraint::TableConstraint;
use super::{index, table_constraint};
use crate::ddl::names::strings;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    CatalogCommand, Deferral, Error, ErrorKind, IndexDefinition, IndexKey, NewIndex, RelationName, Result, Table,
};
use atoll_sql::syntax::tree::{Constraint, ConstraintKind, Exclusion, IndexParameters, QualifiedName, UniqueKey};

/// Returns the index of a unique constraint on `columns`.
pub(super) fn unique(
    name: Option<String>,
    columns: Vec<String>,
    key: &UniqueKey,
    deferral: Deferral,
) -> Result<NewIndex> {
    let nulls_not_distinct = key.nulls_not_distinct;
    let mut definition = IndexDefinition { nulls_not_distinct, deferral, ..IndexDefinition::plain(&columns, true) };
    if key.without_overlaps {
        definition = without_overlaps(definition)?;
    }
    Ok(NewIndex { columns, ..with_parameters(name, definition, &key.index)? })
}

/// Turns a unique key into the constraint that excludes the overlaps of its last column.
fn without_overlaps(mut definition: IndexDefinition<String>) -> Result<IndexDefinition<String>> {
    let count = definition.keys.len();
    if count < 2 {
        return Err(Error::new(ErrorKind::Syntax, "constraint using WITHOUT OVERLAPS needs at least two columns"));
    }
    if definition.nulls_not_distinct {
        return Err(Error::unsupported("NULLS NOT DISTINCT is not supported with WITHOUT OVERLAPS"));
    }
    for (number, key) in (1..).zip(&mut definition.keys) {
        key.operator = Some(if number == count { "&&" } else { "=" }.to_owned());
    }
    Ok(IndexDefinition { method: "gist".to_owned(), unique: false, without_overlaps: true, ..definition })
}

/// Returns the index of an exclusion constraint.
pub(super) fn exclusion(name: Option<String>, exclusion: &Exclusion, deferral: Deferral) -> Result<NewIndex> {
    let Exclusion { access_method, elements, index: parameters, filter } = exclusion;
    let keys = elements
        .iter()
        .map(|(key, operator)| IndexKey { operator: Some(operator.name.to_string()), ..index::key(key) });
    let definition = IndexDefinition {
        method: access_method.as_deref().unwrap_or("btree").to_owned(),
        keys: keys.collect(),
        predicate: filter.as_ref().map(ToString::to_string),
        deferral,
        ..IndexDefinition::plain(&[], false)
    };
    with_parameters(name, definition, parameters)
}

/// Turns a unique constraint into a primary key. If the rows are stored under it, its other clauses have no effect.
pub(crate) fn primary_key(mut index: NewIndex) -> TableConstraint<'static> {
    let is_index = |own: &IndexDefinition<String>| own.deferral == Deferral::Deferred || own.without_overlaps;
    let Some(definition) = index.definition.as_deref_mut().filter(|own| is_index(own)) else {
        return TableConstraint::PrimaryKey { name: index.name, columns: index.columns };
    };
    definition.primary = true;
    TableConstraint::Unique(index)
}

/// Returns the INCLUDE columns that a primary key names, or nothing for another constraint. Rows that are stored under
/// their key have all columns there, so the list is only recorded. A node of release 0.5 would not maintain it.
pub(crate) fn included_in_key(binder: &Binder<'_>, syntax: &Constraint) -> Vec<String> {
    match &syntax.kind {
        ConstraintKind::PrimaryKey(key) if binder.is_upgraded => strings(&key.index.include),
        _ => vec![],
    }
}

/// Warns that a primary key which is only DEFERRABLE cannot be deferred. Rows stay stored under such a key, because
/// sharding, co-location and leaderless replication depend on that.
pub(crate) fn warn_of_immediate_primary_key(syntax: &Constraint, bound: &mut BoundDdl) {
    if matches!(&syntax.kind, ConstraintKind::PrimaryKey(key) if !key.without_overlaps)
        && table_constraint::deferral(syntax.attributes) == Deferral::Immediate
    {
        let message = "a primary key is checked at the end of each statement unless it is INITIALLY DEFERRED";
        bound.warning("01000", message.into());
    }
}

fn with_parameters(
    name: Option<String>,
    definition: IndexDefinition<String>,
    IndexParameters { include, options, tablespace }: &IndexParameters,
) -> Result<NewIndex> {
    let options = index::storage_options(&definition.method, options, tablespace.as_deref())?;
    Ok(NewIndex::declare(name, IndexDefinition { include: strings(include), options, ..definition }, true))
}

/// Binds USING INDEX: drops the index, and returns the constraint that replaces it. `definition` is that of the index as
/// it was declared, on the table or on its partition `fragment`.
pub(crate) fn take_existing(
    table: &Table,
    fragment: Option<&str>,
    index: &str,
    definition: IndexDefinition<String>,
    name: Option<String>,
    deferral: Deferral,
    bound: &mut BoundDdl,
) -> Result<NewIndex> {
    let existing = table.declared_indexes().find(|own| own.name == index);
    if existing.is_some_and(|own| own.constraint) || table.primary_key.as_deref() == Some(index) {
        let message = format!("index \"{index}\" is already associated with a constraint");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    if existing.is_some_and(|own| own.invalid) {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("index \"{index}\" is not valid")));
    }
    if existing.is_none() {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("index \"{index}\" does not exist")));
    }
    if table.partition_member(index).map(|member| member.fragment.as_str()) != fragment {
        let owner = fragment.unwrap_or(&table.name);
        let message = format!("index \"{index}\" does not belong to table \"{owner}\"");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    if let Some(message) = obstacle(index, &definition) {
        return Err(Error::new(ErrorKind::WrongObjectType, message)
            .detail("Cannot create a primary key or unique constraint using such an index."));
    }
    let name = name.unwrap_or_else(|| index.to_owned());
    if name != index {
        bound.notice(
            "00000",
            format!("ALTER TABLE / ADD CONSTRAINT USING INDEX will rename index \"{index}\" to \"{name}\""),
        );
    }
    bound.replace(CatalogCommand::DropIndex { name: table.name.sibling(index) });
    Ok(NewIndex::declare(Some(name), IndexDefinition { deferral, ..definition }, true))
}

/// Returns why a constraint cannot use an index.
fn obstacle(name: &str, definition: &IndexDefinition<String>) -> Option<String> {
    let is_special = |key: &IndexKey<String>| {
        key.descending || key.nulls_first || key.operator_class.is_some() || key.collation.is_some()
    };
    Some(if !definition.unique {
        format!("\"{name}\" is not a unique index")
    } else if definition.keys.iter().any(|key| key.column().is_none()) {
        format!("index \"{name}\" contains expressions")
    } else if definition.predicate.is_some() {
        format!("\"{name}\" is a partial index")
    } else {
        let number = definition.keys.iter().position(is_special)? + 1;
        format!("index \"{name}\" column number {number} does not have default sorting behavior")
    })
}

/// Gives each name the first schema in which a constraint or a constraint trigger has it.
pub(crate) fn constraint_names(binder: &Binder<'_>, names: &[QualifiedName]) -> Result<Vec<RelationName>> {
    let resolve = |written: &QualifiedName| {
        let catalog = binder.catalog;
        let name = written.name.as_str();
        let has_trigger =
            |id| catalog.triggers().of(id).iter().any(|own| own.constraint.is_some() && own.declared_name() == name);
        let tables = catalog.tables().values().filter(|table| table.has_constraint(name) || has_trigger(table.id));
        let schemas: Vec<_> = tables.map(|table| table.name.schema()).collect();
        let schema = binder.schemas_for(written)?.into_iter().find(|schema| schemas.contains(schema));
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("constraint \"{name}\" does not exist"));
        schema.map(|schema| RelationName::new(schema, name)).ok_or_else(missing)
    };
    names.iter().map(resolve).collect()
}
