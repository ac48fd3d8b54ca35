//! Spells out `*` in a query that locks rows.
//!
//! Invariant: the query gives the columns that it would give where hidden ones cannot be seen, or is refused.

use super::locking::{alias_of, collect_from_items};
use crate::syntax::fold;
use atoll_model::{Catalog, Error, Result, Table};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, ObjectName, Select, SelectItem, SelectItemQualifiedWildcardKind, TableFactor,
    WildcardAdditionalOptions,
};

/// Replaces `*` by the columns that it means: where hidden columns can be seen, it would mean them too.
pub(super) fn expand_wildcards(catalog: &Catalog, select: &mut Select) -> Result<()> {
    let refuse = || {
        Err(Error::unsupported("FOR UPDATE with * over anything but tables, one of which has no primary key")
            .hint("Name the columns."))
    };
    let mut factors = vec![];
    for from in &select.from {
        if !from.joins.iter().all(on_condition) {
            return refuse();
        }
        collect_from_items(from, &mut factors);
    }
    let mut tables = vec![];
    for factor in &factors {
        let TableFactor::Table { name, args: None, .. } = factor else {
            // What a subquery calls * would show hidden columns as well.
            return refuse();
        };
        let table = super::names::relation(name).ok().and_then(|n| catalog.table(&n).cloned());
        let (Some(table), Some(alias)) = (table, alias_of(factor)) else { return refuse() };
        tables.push((alias, table));
    }
    let all = |alias: &str, table: &Table| -> Vec<SelectItem> {
        let visible = table.columns.iter().filter(|c| !c.hidden);
        visible
            .map(|c| {
                SelectItem::UnnamedExpr(Expr::CompoundIdentifier(vec![
                    Ident::with_quote('"', alias),
                    Ident::with_quote('"', &c.name),
                ]))
            })
            .collect()
    };
    let mut items = vec![];
    for item in std::mem::take(&mut select.projection) {
        match &item {
            SelectItem::Wildcard(options) if plain(options) => {
                tables.iter().for_each(|(alias, table)| items.append(&mut all(alias, table)));
            }
            SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(ObjectName(parts)), options)
                if plain(options) =>
            {
                let name = parts.last().and_then(|p| p.as_ident()).map(fold);
                let Some((alias, table)) = tables.iter().find(|(alias, _)| Some(alias) == name.as_ref()) else {
                    return refuse();
                };
                items.append(&mut all(alias, table));
            }
            SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..) => return refuse(),
            _ => items.push(item),
        }
    }
    select.projection = items;
    Ok(())
}

fn plain(options: &WildcardAdditionalOptions) -> bool {
    options.to_string().is_empty()
}

/// Whether a join keeps all columns of both sides: `USING` and `NATURAL` merge some.
fn on_condition(join: &datafusion::sql::sqlparser::ast::Join) -> bool {
    let text = join.to_string();
    !text.contains(" USING") && !text.contains("NATURAL")
}
