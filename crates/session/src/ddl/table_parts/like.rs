//! Binds the LIKE clause of CREATE TABLE.
//!
//! Invariant: the new table gets neither the placement nor the foreign keys of its source.

use super::{column, constraint, fragment, index, rebuild, sequence};
use crate::ddl::Binder;
use crate::ddl::clauses::{generated, types, validation};
use crate::ddl::names::column_names;
use atoll_model::{
    Column, Generated, NewColumn, NewIndex, NewSequence, NewTable, RelationName, Result, Sequence, Table, Tag, Zone,
};
use atoll_query::system::partition_not_null;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::LikeOption;

/// Returns true if the last option that covers `wanted` is INCLUDING.
pub(crate) fn includes(options: &[(LikeOption, bool)], wanted: LikeOption) -> bool {
    let last = options.iter().rfind(|(option, _)| *option == wanted || *option == LikeOption::All);
    last.is_some_and(|(_, including)| *including)
}

/// Returns the partitioned table to which a new table will probably be attached, because it has the same columns.
/// Numbering the new table like that one spares ATTACH a copy of its rows.
pub(crate) fn likely_parent(binder: &Binder<'_>, new: &NewTable) -> Option<RelationName> {
    let catalog = binder.catalog;
    let schema = new.name.schema();
    if !binder.is_upgraded || new.columns.is_empty() || catalog.schemas().is_temporary(schema) {
        return None;
    }
    let is_equal = |other: &Column| new.columns.iter().any(|own| own.name == other.name && own.ty == other.ty);
    let shared_prefix = |other: &Table| {
        other.name.as_str().bytes().zip(new.name.as_str().bytes()).take_while(|(own, other)| own == other).count()
    };
    let mut best: Option<&Table> = None;
    for table in catalog.tags().tables(Tag::columns(new.columns.iter().map(|column| column.name.as_str()))) {
        if table.name.schema() == schema
            && column::visible(table).count() == new.columns.len()
            && column::visible(table).all(is_equal)
            && catalog.placement().has_declared_fragments(table)
            && best.is_none_or(|best| shared_prefix(best) < shared_prefix(table))
        {
            best = Some(&**table);
        }
    }
    best.map(|table| table.name.clone())
}

/// Adds the columns of a table, fragment or view to a new table, and whatever else `options` include.
pub(crate) fn copy_definition(
    binder: &Binder<'_>,
    table: &mut NewTable,
    name: &RelationName,
    options: &[(LikeOption, bool)],
) -> Result<()> {
    let catalog = binder.catalog;
    if catalog.view(name).is_some() {
        let query = build::select([build::star()], build::table(crate::ddl::table_name(catalog, name)), None);
        let output = binder.statement(&query.into())?.output.unwrap_or_default();
        let columns = column::columns_from_query(binder, &output, &[])?;
        return columns.into_iter().try_for_each(|copy| column::append(&mut table.columns, copy));
    }
    let (source, position) = fragment::find(catalog, name)?;
    if binder.is_upgraded && catalog.placement().has_declared_fragments(source) {
        table.numbered_like = Some(source.name.clone());
    }
    let required = partition_not_null::columns(source, position);
    for original in source.listed_columns(position) {
        let mut copy = copy_column(binder, &table.name, source, original, options)?;
        copy.not_null |= required.contains(&original.name);
        column::append(&mut table.columns, copy)?;
    }
    let is_shared = |name: &str| source.partition_member(name).is_none() && !source.is_hidden_constraint(name);
    if includes(options, LikeOption::Constraints) {
        let checks = source.checks.iter().filter(|check| is_shared(&check.name));
        table.checks.extend(checks.map(|check| (check.name.clone(), check.expression.clone())));
    }
    if includes(options, LikeOption::Indexes) {
        if source.primary_key.is_some() {
            constraint::set_primary_key(table, None, column_names(source, &source.key))?;
        }
        let indexes = source.declared_indexes().filter(|index| is_shared(&index.name));
        for original in indexes {
            let mut copy = NewIndex { name: None, ..source.new_index(original) };
            fix_literals(binder, |binder| index::bind(binder, source, &mut copy))?;
            table.uniques.push(copy);
        }
    }
    Ok(())
}

/// Lets `bind` rewrite a stored expression that will be bound again with the session's settings. An earlier release
/// may have stored its literals without an offset.
fn fix_literals(binder: &Binder<'_>, bind: impl FnOnce(&Binder<'_>) -> Result<()>) -> Result<()> {
    if binder.identity.zone == Zone::UTC { Ok(()) } else { validation::with_stored_path(binder, bind) }
}

fn copy_column(
    binder: &Binder<'_>,
    table: &RelationName,
    source: &Table,
    original: &Column,
    options: &[(LikeOption, bool)],
) -> Result<NewColumn> {
    let merge = source.leaderless().and_then(|options| options.merge_of(original.id));
    let mut copy = NewColumn {
        ty: types::for_new_column(&original.ty, binder.exact_types && merge.is_none())?,
        not_null: original.not_null,
        default: original.default.clone().filter(|_| includes(options, LikeOption::Defaults)),
        expression: original.expression.clone().filter(|_| includes(options, LikeOption::Generated)),
        merge,
        ..rebuild::same_type(original)
    };
    if copy.expression.is_some() {
        let row = atoll_query::schema::row_of(binder.catalog, source)?;
        fix_literals(binder, |binder| generated::bind_in(binder, &row, &mut copy))?;
    }
    match (binder.catalog.sequences().of_column(original), binder.catalog.sequences().is_identity(original)) {
        (Some(&Sequence { start, increment, min, max, cycle, .. }), true)
            if includes(options, LikeOption::Identity) =>
        {
            let own = sequence::define_owned(binder, table, &copy.name, &copy.ty, &[])?;
            let always = matches!(original.generated, Some(Generated::Always(_)));
            copy.identity = Some((always, NewSequence { start, increment, min, max, cycle, ..own }));
        }
        (Some(shared), false) if includes(options, LikeOption::Defaults) => {
            copy.default = Some(sequence::next_value(binder, shared));
        }
        _ => {}
    }
    Ok(copy)
}
