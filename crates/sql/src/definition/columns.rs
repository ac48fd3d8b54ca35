//! Names the result columns of a query, because PostgreSQL prints a view without a column list.
//!
//! Invariant: a key that refers to a result column is replaced before that column is renamed.

use crate::stack::grow;
use crate::syntax::build;
use crate::syntax::tree::{Alias, Expr, ExprKind, FromItem, GroupItem, Literal, Name, Query, QueryBody, Target};

pub(super) fn rename(query: &mut Query, names: &[&str]) {
    let old = result_names(query);
    let Query { body, order_by, .. } = &mut *query;
    match body {
        QueryBody::Select(select) if old.len() == names.len() && !select.targets.iter().any(is_star) => {
            let groups = select.group_by.iter_mut().flat_map(|item| match item {
                GroupItem::Expr(key) => std::slice::from_mut(key),
                GroupItem::Rollup(keys) | GroupItem::Cube(keys) => keys.as_mut_slice(),
                GroupItem::Empty | GroupItem::Sets(_) => &mut [],
            });
            let keys = order_by.iter_mut().map(|key| &mut key.expr).chain(select.distinct.iter_mut().flatten());
            for (count, key) in keys.chain(groups).enumerate() {
                let Some(index) = result_index(key, &old) else { continue };
                // Each of the three clauses needs a column only once, which bounds the size of the copies.
                *key = match &select.targets[index].expr {
                    value if count < 3 * old.len() && !matches!(value.kind, ExprKind::Literal(_)) => value.clone(),
                    _ => build::integer(index as u32 + 1),
                };
            }
            for (target, name) in select.targets.iter_mut().zip(names) {
                target.alias = (column_name(&target.expr) != Some(*name)).then(|| Name::from(*name));
            }
        }
        QueryBody::SetOperation { left, right, by_name: false, .. } => {
            for key in order_by {
                if let Some(index) = result_index(&key.expr, &old) {
                    key.expr = build::integer(index as u32 + 1);
                }
            }
            grow(|| [left, right].into_iter().for_each(|operand| rename(operand, names)));
        }
        _ if old.iter().map(Name::as_str).eq(names.iter().copied()) => {}
        _ => {
            let alias = Some(Alias { name: "source".into(), columns: names.iter().copied().map(Name::from).collect() });
            let from = FromItem::Subquery { query: Box::new(query.clone()), alias, lateral: false };
            *query = build::select(names.iter().map(|name| build::qualified_column("source", name)), from, None);
        }
    }
}

fn is_star(target: &Target) -> bool {
    target.alias.is_none() && matches!(target.expr.kind, ExprKind::Star(_) | ExprKind::Indirection { .. })
}

fn column_name(expr: &Expr) -> Option<&str> {
    if let ExprKind::Column(path) = &expr.kind { path.last().map(Name::as_str) } else { None }
}

fn result_names(mut query: &Query) -> Vec<Name> {
    let name = |target: &Target| Name::from(target.alias.as_deref().or(column_name(&target.expr)).unwrap_or_default());
    loop {
        query = match &query.body {
            QueryBody::SetOperation { left, right, by_name: true, .. } => {
                let (names, mut added) = grow(|| (result_names(left), result_names(right)));
                added.retain(|name| !names.contains(name));
                return [names, added].concat();
            }
            QueryBody::SetOperation { left, .. } => left,
            QueryBody::Select(select) => return select.targets.iter().map(name).collect(),
            QueryBody::Values(rows) => {
                return (1..=rows.first().map_or(0, Vec::len)).map(|number| format!("column{number}").into()).collect();
            }
        };
    }
}

/// Returns the index of the result column that a key names. Input columns are qualified at this point.
fn result_index(key: &Expr, names: &[Name]) -> Option<usize> {
    match &key.kind {
        ExprKind::Column(path) if path.len() == 1 => names.iter().position(|name| *name == path[0]),
        ExprKind::Literal(Literal::Integer(number)) => {
            usize::try_from(*number).ok()?.checked_sub(1).filter(|at| *at < names.len())
        }
        _ => None,
    }
}
