//! The system column `ctid`, and WHERE CURRENT OF, which compares it with the address of a cursor's row.
//!
//! Invariant: an address reveals the key of its row, so reading one needs the privilege to read all columns.

use super::reference;
use crate::algebra::{self, ColumnId, Expr, ExprKind, Table};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::call;
use crate::bind::scope::Item;
use crate::catalog::TypeId;
use crate::syntax::build;
use crate::syntax::tree::{FunctionCall, Name, Position};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result};

/// Binds a reference that names no ordinary column, if it is the `ctid` of a stored table.
pub(super) fn bind(b: &mut Binder<'_>, table: Option<&Name>, name: &str, position: Position) -> Result<Option<Expr>> {
    let is_meant = |item: &&Item| {
        name == "ctid" && item.row_id.is_some() && table.map_or(item.unqualified, |_| item.name.as_ref() == table)
    };
    let mut levels = b.scopes.outwards().map(|(_, scope)| scope.visible_items().filter(is_meant).cloned().collect());
    let items: Vec<Item> = levels.find(|items: &Vec<Item>| !items.is_empty()).unwrap_or_default();
    drop(levels);
    let (item, row_id) = match items.as_slice() {
        [] => return Ok(None),
        [item @ Item { row_id: Some(row_id), .. }] => (item, *row_id),
        _ => return Err(error_at(position, ErrorKind::AmbiguousColumn, "column reference \"ctid\" is ambiguous")),
    };
    reference::targets(b, &item.columns, position);
    b.columns.info_mut(row_id).label = item.name.clone().map(|table| (table, name.into()));
    let function = FunctionCall { name: build::qualified_name("atoll", "row_address"), ..call::plain("", position) };
    call::apply(b, &function, vec![b.columns.reference(row_id, position)]).map(Some)
}

/// Binds WHERE CURRENT OF for the row of `table` whose ID is in `row_id`. The statement cannot see the addresses.
pub(crate) fn current_of(b: &Binder<'_>, table: &Table, row_id: ColumnId, cursor: &str) -> Result<Expr> {
    if table.view.is_some() {
        return Err(Error::unsupported("WHERE CURRENT OF on a view is not implemented"));
    }
    let position = Position::default();
    let apply = |name: &str, arguments: Vec<Expr>| -> Result<Expr> {
        let types: Vec<TypeId> = arguments.iter().map(|argument| argument.ty.id).collect();
        let function = call::built_in(name, &types)?;
        call::check_implemented(b, function, position)?;
        Ok(Expr::new(ExprKind::Call(algebra::FunctionCall::new(function, arguments)), function.result, position))
    };
    // No expression of a user has the type `internal`, so only this clause can call the function.
    let cursor = Expr::constant(cursor, TypeId::INTERNAL);
    let table = Expr::constant(Datum::Oid(table.oid), TypeId::OID);
    let current = apply("cursor_address", vec![cursor, table])?;
    apply("tideq", vec![apply("row_address", vec![b.columns.reference(row_id, position)])?, current])
}
