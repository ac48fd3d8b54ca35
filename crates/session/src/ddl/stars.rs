//! Expands `*` in the query of a view, so that the view keeps its columns when columns are added to its tables.
//!
//! Invariant: the expanded query has the same result as the original one.

use super::Binder;
use super::column::repeated_name;
use atoll_model::Result;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{ExprKind, FromItem, JoinCondition, Name, Query, QueryBody, Select, With};

/// Returns the text of a valid query, with `*` expanded in the select lists that produce its result.
pub(super) fn expanded_text(binder: &Binder<'_>, query: &Query) -> Result<String> {
    let mut query = query.clone();
    let mut pending: Vec<(&mut Query, Vec<&With>)> = vec![(&mut query, vec![])];
    while let Some((Query { with, body, .. }, mut scopes)) = pending.pop() {
        scopes.extend(Option::as_ref(with));
        match body {
            QueryBody::Select(select) => expand_stars(binder, select, &scopes)?,
            QueryBody::SetOperation { left, right, .. } => {
                pending.extend([(&mut **left, scopes.clone()), (&mut **right, scopes)]);
            }
            QueryBody::Values(_) => {}
        }
    }
    Ok(query.to_string())
}

/// Replaces each `*` by its columns, unless their names are ambiguous. `scopes` has the enclosing WITH clauses.
fn expand_stars(binder: &Binder<'_>, select: &mut Select, scopes: &[&With]) -> Result<()> {
    qualify_stars(select);
    for target in std::mem::take(&mut select.targets) {
        let ExprKind::Star(qualifiers) = &target.expr.kind else {
            select.targets.push(target);
            continue;
        };
        let star = Select { targets: vec![target.clone()], from: select.from.clone(), ..Select::default() };
        let probe = scopes.iter().rfold(Query::from(star), |inner, with| {
            let from = FromItem::Subquery { query: Box::new(inner), alias: None, lateral: false };
            Query { with: Some((*with).clone()), ..build::select([build::star()], from, None) }
        });
        let columns = binder.statement(&probe.into())?.output.unwrap_or_default();
        if columns.is_empty() || repeated_name(&columns).is_some() {
            select.targets.push(target);
            continue;
        }
        let paths = columns.into_iter().map(|column| qualifiers.iter().cloned().chain([column.name]).collect());
        select.targets.extend(build::targets(paths.map(|path| ExprKind::Column(path).into())));
    }
    Ok(())
}

/// Replaces `*` by `a.*, b.*` if there are several tables, because a later column could make a bare name ambiguous.
fn qualify_stars(select: &mut Select) {
    let Some(tables) = table_names(&select.from).filter(|tables| tables.len() > 1) else { return };
    for target in std::mem::take(&mut select.targets) {
        if target.expr == build::star() {
            let stars = tables.iter().map(|table| ExprKind::Star(vec![table.clone()]).into());
            select.targets.extend(build::targets(stars));
        } else {
            select.targets.push(target);
        }
    }
}

/// Returns the names of the items in FROM. Returns `None` if one has no name of its own, or if a join merges columns.
fn table_names(from: &[FromItem]) -> Option<Vec<Name>> {
    let mut names = vec![];
    let mut pending: Vec<&FromItem> = from.iter().rev().collect();
    while let Some(item) = pending.pop() {
        let name = match item {
            FromItem::Table { table, alias: None, .. } => &table.name.name,
            FromItem::Table { alias, .. } | FromItem::Subquery { alias, .. } => &alias.as_ref()?.name,
            FromItem::Functions(functions) => &functions.alias.as_ref()?.name,
            FromItem::Join(join) => match (&join.alias, &join.condition) {
                (None, JoinCondition::Cross | JoinCondition::On(_)) => {
                    pending.extend([&join.right, &join.left]);
                    continue;
                }
                (alias, _) => &alias.as_ref()?.name,
            },
        };
        if names.contains(name) {
            return None;
        }
        names.push(name.clone());
    }
    Some(names)
}
