//! The system column `ctid`.
//!
//! Invariant: its value reveals the key of its row, so it needs the privilege to read all columns.

use super::binder::{Binder, error_at};
use super::scope::Item;
use super::{call, reference};
use crate::algebra::Expr;
use crate::syntax::build;
use crate::syntax::tree::{FunctionCall, Name, Position};
use atoll_model::{ErrorKind, Result};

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
