//! `old`, `new` and `merge_action()` in RETURNING.
//!
//! Invariant: a table or a trigger's variable named `old` or `new` keeps the meaning that it has in PostgreSQL 15.

use super::target_table::{Computed, TargetTable};
use crate::algebra::{Action, ColumnId, Expr, ExprKind, FunctionCall, Modify};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::call;
use crate::bind::expressions::{reference, variables};
use crate::bind::queries::from;
use crate::bind::scope::{self, Item};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Name, Position, RowAliases};
use crate::syntax::visit::{Visitor, walk_expr};
use atoll_model::{ErrorKind, Result};

pub(crate) fn merge_action(b: &Binder<'_>, position: Position) -> Result<Expr> {
    let message = "MERGE_ACTION() can only be used in the RETURNING list of a MERGE command";
    let column = b.scopes.outwards().find_map(|(_, scope)| scope.merge_action);
    column
        .map(|column| b.columns.reference(column, position))
        .ok_or_else(|| error_at(position, ErrorKind::Syntax, message))
}

/// Collects the first name of each column reference.
#[derive(Default)]
struct Mentions(Vec<Name>);

impl Visitor for Mentions {
    fn expr(&mut self, expr: &mut tree::Expr) {
        if let tree::ExprKind::Column(names) | tree::ExprKind::Star(names) = &expr.kind {
            self.0.extend(names.first().cloned());
        }
        walk_expr(self, expr);
    }
}

/// Makes the old and the new row visible if `list` may refer to them. Returns the columns to compute for them.
pub(super) fn declare_versions(
    b: &mut Binder<'_>,
    table: &TargetTable,
    modify: &mut Modify,
    aliases: &RowAliases,
    list: &[tree::Target],
) -> Result<Computed> {
    let mut mentions = Mentions::default();
    let mut computed = Vec::new();
    mentions.targets(&mut list.to_vec());
    let old_row = modify.old_row.as_ref().map(|old| old.columns.as_slice()).or(modify.conflicting_row());
    let mut versions = [
        ("old", &aliases.old, old_row.unwrap_or(modify.new_row.as_slice()).to_vec(), "INSERT"),
        ("new", &aliases.new, modify.new_row.clone(), "DELETE"),
    ];
    // An alias can take the default name of the other row.
    versions.sort_by_key(|(_, alias, ..)| alias.is_none());
    for (default, alias, row, absent_after) in versions {
        if alias.is_none() && (mentions.0.iter().all(|name| name != default) || is_taken(b, default)) {
            continue;
        }
        let presence = b.new_column(TypeId::TEXT);
        let operands = vec![applied_action(b, modify), Expr::constant(absent_after, TypeId::TEXT)];
        let equality = FunctionCall::new(call::built_in("texteq", &[TypeId::TEXT, TypeId::TEXT])?, operands);
        computed.push((presence, Expr::new(ExprKind::NullIf(equality), TypeId::TEXT, Position::default())));
        let item = version(b, table, &row, presence, &mut computed)?;
        let item = Item { name: Some(alias.clone().unwrap_or_else(|| default.into())), ..item };
        scope::check_distinct_names(&b.scopes.current().items, std::slice::from_ref(&item))?;
        b.scopes.current().items.push(item);
    }
    Ok(computed)
}

fn is_taken(b: &mut Binder<'_>, name: &str) -> bool {
    variables::in_scope(b).is_some_and(|variables| variables.find(None, name).is_some())
        || b.scopes.current().items.iter().any(|item| item.name.as_deref() == Some(name))
}

/// Returns the name of the action that has changed the current row.
fn applied_action(b: &mut Binder<'_>, modify: &mut Modify) -> Expr {
    let name = match modify.actions.as_slice() {
        [(_, Action::Insert(_, None))] => "INSERT",
        [(_, Action::Update(_))] => "UPDATE",
        [(_, Action::Delete)] => "DELETE",
        _ => return Expr::column(*modify.applied.get_or_insert_with(|| b.new_column(TypeId::TEXT)), TypeId::TEXT),
    };
    Expr::constant(name, TypeId::TEXT)
}

/// Returns the item for a row of the table, whose columns are NULL where `presence` is.
fn version(
    b: &mut Binder<'_>,
    table: &TargetTable,
    row: &[ColumnId],
    presence: ColumnId,
    computed: &mut Computed,
) -> Result<Item> {
    let (stored, view_columns) = table.item(b, row)?;
    computed.extend(view_columns);
    let (named, access) = table.named();
    let columns = from::new_row(b, named);
    let sources = stored.columns.iter().map(|(_, column)| column).chain(&stored.row_version);
    for (column, source) in named.listed(&columns).zip(sources) {
        let value = b.columns.reference(*source, Position::default());
        computed.push((*column, reference::unless_null(Expr::column(presence, TypeId::TEXT), value)));
    }
    Ok(Item {
        table: None,
        unqualified: false,
        presence: Some(presence),
        ..from::table_item(b, named, Some(access), &columns)
    })
}
