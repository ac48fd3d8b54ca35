//! The system columns `tableoid` and `xmin`, those of the system catalogs, and the subscripts of the type `name` that `pg_dump` uses.

use super::{expr, reference};
use crate::algebra::{ColumnId, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::{call, operator};
use crate::bind::scope::Item;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Position};
use crate::types::Datum;
use atoll_model::{ErrorKind, Result};

/// Where the `tableoid` of a table's rows comes from.
pub enum TableOid {
    /// All rows have this value.
    Fixed(u32),
    /// A row has the OID of its partition, which the columns with these indexes determine.
    PartitionKey(Vec<usize>),
}

/// Binds `tableoid` for the given item, or else for the only table of the current query.
pub(super) fn table_oid(
    b: &mut Binder<'_>,
    item: Option<Item>,
    name: &str,
    position: Position,
) -> Result<Option<Expr>> {
    if name != "tableoid" {
        return Ok(None);
    }
    let Some(Item { row_source: Some(table), presence, columns, .. }) = only_table(b, item) else { return Ok(None) };
    if table.view.is_some() || table.oid == 0 {
        return Ok(None);
    }
    // Even a constant reads the row, so a change needs the privilege and the policies for SELECT.
    if let Some(access) = columns.first().and_then(|(_, column)| b.columns.info(*column).access) {
        b.accesses[access].select.get_or_insert_default();
    }
    let constant = |oid| Expr::new(ExprKind::Constant(Datum::Oid(oid)), TypeId::OID, position);
    let value = match b.schema.table_oid(&table) {
        TableOid::Fixed(oid) => constant(oid),
        TableOid::PartitionKey(key) => {
            let values = key.iter().map(|index| b.read(columns[table.listed_position(*index)].1, Position::default()));
            let arguments = std::iter::once(constant(table.oid)).chain(values).collect();
            let function = call::built_in("partition_oid", &[TypeId::OID, TypeId::ANY])?;
            Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), TypeId::OID, position)
        }
    };
    Ok(Some(unless_absent(b, presence, value, position)))
}

/// Binds `xmin` for the given item, or else for the table of the innermost query that has one. If that table was bound
/// without the column, returns `None`, and [`Binder::with_row_versions`] starts again.
pub(super) fn row_version(
    b: &mut Binder<'_>,
    item: Option<Item>,
    name: &str,
    position: Position,
) -> Result<Option<Expr>> {
    let Some(rules) = b.schema.rules().filter(|_| name == "xmin") else { return Ok(None) };
    let is_stored = |item: &Item| item.row_source.as_ref().is_some_and(|table| rules.is_stored(table));
    let mut items = Vec::from_iter(item);
    for (_, scope) in b.scopes.outwards() {
        if items.is_empty() {
            items.extend(scope.visible_items().filter(|item| item.unqualified && is_stored(item)).cloned());
        }
    }
    match items.as_slice() {
        [Item { name: table, row_version: Some(column), .. }] => {
            b.columns.info_mut(*column).label = table.clone().map(|table| (table, name.into()));
            Ok(Some(b.read(*column, position)))
        }
        [Item { row_source: Some(table), .. }] => {
            if rules.is_stored(table) && !b.with_system_columns(table.clone()).has_row_version() {
                b.versioned.push(rules.with_row_version(table)?);
            }
            Ok(None)
        }
        [] | [_] => Ok(None),
        _ => Err(error_at(position, ErrorKind::AmbiguousColumn, "column reference \"xmin\" is ambiguous")),
    }
}

/// Binds another system column for the given item, or else for the only table of the current query, if that is a system
/// catalog. Its rows are computed, so all count as written by the latest DDL.
pub(super) fn of_catalog(
    b: &mut Binder<'_>,
    item: Option<Item>,
    name: &str,
    position: Position,
) -> Result<Option<Expr>> {
    let Some(Item { row_source: Some(table), presence, columns, .. }) = only_table(b, item) else { return Ok(None) };
    let Some(version) = b.schema.catalog_row_version(&table) else { return Ok(None) };
    let constant = |number, ty: TypeId| Expr::new(ExprKind::Constant(Datum::Oid(number)), ty, position);
    let value = match name {
        "xmin" => constant(version, TypeId::XID),
        "xmax" => constant(0, TypeId::XID),
        "cmin" | "cmax" => constant(0, TypeId::CID),
        "ctid" if table.columns[0].name == "oid" => {
            let arguments = vec![Expr::constant("(%s,1)", TypeId::TEXT), b.read(columns[0].1, position)];
            let text = call::apply(b, &call::plain("format", position), arguments)?;
            coerce::explicitly(b, text, &TypeId::TID.into(), position)?
        }
        _ => return Ok(None),
    };
    Ok(Some(unless_absent(b, presence, value, position)))
}

/// Returns the given item, or else the only table of the current query.
fn only_table(b: &Binder<'_>, item: Option<Item>) -> Option<Item> {
    item.or_else(|| {
        let visible = b.scopes.outwards().take(1).flat_map(|(_, scope)| scope.visible_items());
        let mut tables = visible.filter(|item| item.unqualified && item.row_source.is_some());
        tables.next().filter(|_| tables.next().is_none()).cloned()
    })
}

/// Makes a value NULL where an outer join has found no row.
fn unless_absent(b: &Binder<'_>, presence: Option<ColumnId>, value: Expr, position: Position) -> Expr {
    match presence {
        Some(presence) => reference::unless_null(b.columns.reference(presence, position), value),
        None => value,
    }
}

/// Binds `name[index]`, which counts from 0.
pub(super) fn name_character(b: &mut Binder<'_>, name: Expr, index: &tree::Expr) -> Result<Expr> {
    let position = name.position;
    let one = Expr::constant(1, TypeId::INT4);
    let operands = vec![expr::bind(b, index)?, one.clone()];
    let start = operator::apply(b, &operator::named("+", position), operands)?;
    let character = call::apply(b, &call::plain("substr", position), vec![name, start, one])?;
    coerce::explicitly(b, character, &TypeId::CHAR.into(), position)
}
