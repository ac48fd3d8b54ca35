//! Binds the expressions and collations in PARTITION BY.
//!
//! Invariant: each expression becomes a hidden generated column, so the layers below see only keys that are columns.
//! So does a `bpchar` column, whose trailing spaces must not decide the partition.

use super::{placement, rebuild};
use crate::ddl::clauses::{collation, generated, types};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    CollationRef, Column, Error, ErrorKind, NewColumn, NewTable, RelationId, Result, SqlType, StoredComparison, Table,
    choose_name,
};
use atoll_query::{datums, schema};
use atoll_sql::algebra::{self, ColumnDefault};
use atoll_sql::bind::RowUsage;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{Expr, ExprKind, PartitionBy, PartitionStrategy};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Collation;

/// Replaces the expressions of a clause with hidden columns. Appends those that the table lacks to `added`.
pub(super) fn resolve(
    binder: &Binder<'_>,
    table: &Table,
    clause: &PartitionBy,
    added: &mut Vec<NewColumn>,
) -> Result<PartitionBy> {
    let mut clause = clause.clone();
    for key in clause.keys.iter_mut().filter(|key| needs_hidden_column(table, &key.expr)) {
        key.expr = build::column(&find_or_add(table, define(binder, table, &key.expr)?, added));
    }
    check_order(table, added, &clause)?;
    Ok(clause)
}

fn needs_hidden_column(table: &Table, key: &Expr) -> bool {
    let ExprKind::Column(names) = &key.kind else { return true };
    let is_named = |column: &Column| matches!(&names[..], [name] if name.as_str() == column.name);
    // An expression cannot have a collation or read a generated column.
    let is_plain = |column: &Column| column.collation.is_none() && column.expression.is_none();
    table.columns.iter().any(|column| is_named(column) && column.is_bpchar() && is_plain(column))
}

/// Rejects ranges of `inet`, whose bounds would be compared as text. The catalog accepts them, because earlier releases
/// have created such tables.
pub(crate) fn check_order(table: &Table, added: &[NewColumn], clause: &PartitionBy) -> Result<()> {
    if clause.strategy != PartitionStrategy::Range {
        return Ok(());
    }
    let names = placement::partition_columns(clause)?;
    let existing = table.columns.iter().map(|column| (&column.name, &column.ty));
    let mut columns = existing.chain(added.iter().map(|column| (&column.name, &column.ty)));
    if columns.any(|(name, ty)| *ty == SqlType::Inet && names.contains(name)) {
        return Err(Error::unsupported("type inet is not supported in the key of range partitions")
            .detail("Sites do not store its values in their order.")
            .hint("For IPv4 addresses, partition by the number (address - '0.0.0.0'::inet)."));
    }
    Ok(())
}

/// Like [`resolve`], for a table that is being created. With options, PARTITION BY HASH only distributes it.
pub(crate) fn resolve_new(
    binder: &Binder<'_>,
    new: &mut NewTable,
    clause: &PartitionBy,
    has_options: bool,
) -> Result<PartitionBy> {
    // Equal values need not share a shard, nor a partition if they are unique. Other tables can then be co-located.
    if clause.strategy == PartitionStrategy::Hash
        && let Ok(names) = placement::partition_columns(clause)
        && (has_options || new.primary_key.as_ref().is_some_and(|(_, key)| *key == names))
    {
        return Ok(clause.clone());
    }
    let columns = new.columns.iter().zip(1..).map(|(column, id)| generated::draft_column(column, id));
    let table = Table::new(RelationId(binder.catalog.next_id()), new.name.clone(), columns.collect());
    resolve(binder, &table, clause, &mut new.columns)
}

/// Rejects a COLLATE clause that would choose another partition than a bytewise comparison does.
pub(crate) fn check_collations(binder: &Binder<'_>, clause: &PartitionBy, bound: &mut BoundDdl) -> Result<()> {
    for name in clause.keys.iter().filter_map(|key| key.collation.as_ref()) {
        let rules = match collation::resolve(binder, Some(name), TypeId::TEXT) {
            Ok(None) if !collation::has_icu_default(binder) => continue,
            Ok(Some(CollationRef::BuiltIn(own))) if Collation::named(&own).is_some_and(|own| own.locale.is_none()) => {
                continue;
            }
            Ok(Some(CollationRef::Defined(id))) => binder.catalog.collations().get(&id),
            // The locales of the operating system have no definition, and are deterministic.
            _ => None,
        };
        if rules.is_some_and(|rules| !rules.icu) {
            continue;
        }
        if clause.strategy == PartitionStrategy::Range || rules.is_some_and(|rules| !rules.deterministic) {
            return Err(Error::unsupported(format!(
                "collation \"{}\" is not supported in this partition key",
                name.name
            ))
            .detail("Partition keys are compared with the collation C."));
        }
        bound.warning("01000", "COLLATE has no effect: partition keys are compared with the collation C".into());
    }
    Ok(())
}

/// Returns the definition of an existing hidden column.
pub(crate) fn copy(column: &Column) -> NewColumn {
    NewColumn { hidden: true, expression: column.expression.clone(), ..rebuild::same_type(column) }
}

/// Returns the name of the hidden column with the expression of `new`. Appends it to `added` if the table has none.
pub(crate) fn find_or_add(table: &Table, new: NewColumn, added: &mut Vec<NewColumn>) -> String {
    // An earlier release has stored a key of type `bpchar` as `text`, with its trailing spaces.
    let is_same = |own: &Column| own.expression == new.expression && own.declared.is_some() == new.declared.is_some();
    if let Some(own) = table.columns.iter().find(|own| own.hidden && is_same(own)) {
        return own.name.clone();
    }
    let is_taken = |name: &str| table.position_of(name).is_some() || added.iter().any(|own| own.name == name);
    let name = choose_name("atoll", "partition", "key", is_taken);
    added.push(NewColumn { name: name.clone(), ..new });
    name
}

fn define(binder: &Binder<'_>, table: &Table, syntax: &Expr) -> Result<NewColumn> {
    let row = schema::row_of(binder.catalog, table)?;
    let mut text = syntax.to_string();
    let (expr, name) = generated::bind_text(binder, &row, &mut text, RowUsage::IndexKey)?;
    let reads = |test: fn(&algebra::Column) -> bool| expr.reads(|read| row.columns.get(read.index()).is_some_and(test));
    let invalid = |message: &'static str| Error::new(ErrorKind::InvalidObjectDefinition, message);
    if !reads(|_| true) {
        return Err(invalid("cannot use constant expression as partition key"));
    }
    if reads(|column| matches!(column.default, Some(ColumnDefault::Generated(_)))) {
        return Err(invalid("cannot use generated column in partition key"));
    }
    let unsupported = |what: &str| {
        Error::unsupported(format!("{what} not supported in partition key expressions"))
            .hint("Store the value in a separate column and use that column.")
    };
    if expr.may_wait() {
        return Err(unsupported("user-defined functions are"));
    }
    // A restore gives objects other IDs, but does not move rows to other partitions.
    if reads(|column| column.ty.reference().holds_object_ids()) {
        return Err(unsupported("object identifier types are"));
    }
    // The bounds would be compared without the collation.
    if expr.ty.id.info().collatable && (reads(|column| column.collation.is_some()) || text.contains(" COLLATE ")) {
        return Err(unsupported("collations are"));
    }
    let mut ty = types::result_type(binder, &expr.ty).ok_or_else(|| unsupported(&format!("type {} is", expr.ty)))?;
    if let Some(declared) = ty.declared.as_mut().filter(|own| datums::is_bpchar(own.ty)) {
        // The key and its bounds are stored without trailing spaces, so they compare as text does.
        declared.comparison = StoredComparison::Order;
        // An earlier release removes those spaces only in a cast.
        if !binder.is_upgraded {
            text = parse_expression(&format!("({text})::text"))?.to_string();
        }
    }
    Ok(NewColumn { hidden: true, expression: Some(text), ..ty.column(&name) })
}
