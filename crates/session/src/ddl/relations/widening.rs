//! Decides whether an integer column can be widened without a rewrite of its table.
//!
//! Invariant: afterwards, every stored value that was computed from the column is what its new type would produce.

use crate::ddl::Binder;
use atoll_model::{Catalog, Column, Fragmentation, Index, KeyEncoding, KeySource, Table};
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{Expr, ExprKind, QuantifiedSource};
use atoll_sql::syntax::visit::{Visitor, walk_expr};

/// Returns true if a column of a table in embedded sites can get a wider integer type in place.
pub(super) fn is_possible(binder: &Binder<'_>, table: &Table, column: &Column) -> bool {
    binder.is_upgraded
        && !binder.converted_columns.contains(&column.name)
        && table.leaderless().is_none()
        && !binder.catalog.topics().contains_key(&table.id)
        && !shares_bounds(binder.catalog, table, column)
        && table.indexes.iter().all(|index| survives_widening(table, index, column))
}

/// Returns true if the values of a column are compared with the bounds of a co-located table, or its bounds with theirs.
fn shares_bounds(catalog: &Catalog, table: &Table, column: &Column) -> bool {
    let family = catalog.placement().co_located_tables(table.id);
    let has_values = |own: &Table| {
        own.fragments.are_salted()
            || !matches!(
                own.fragmentation,
                Fragmentation::None | Fragmentation::Hash(_) | Fragmentation::Derived { .. }
            )
    };
    table.fragmentation.columns().contains(&column.id) && family.len() > 1 && family.iter().any(|own| has_values(own))
}

fn survives_widening(table: &Table, index: &Index, column: &Column) -> bool {
    // A build in progress may hold entries that it has computed with the old type.
    if index.invalid && (table.key.contains(&column.id) || index.columns.contains(&column.id)) {
        return false;
    }
    let definition = index.declared();
    let keeps_keys = definition.keys.iter().all(|key| match &key.source {
        KeySource::Column(id) => *id != column.id || matches!(key.encoding, KeyEncoding::Value | KeyEncoding::Omitted),
        KeySource::Expression { text, .. } => ignores_width(text, &column.name),
    });
    keeps_keys && definition.predicate.iter().all(|predicate| ignores_width(predicate, &column.name))
}

/// Returns true if a stored expression uses an integer column only in comparisons, whose results are the same for all
/// its widths.
pub(crate) fn ignores_width(expression: &str, column: &str) -> bool {
    let Ok(mut expression) = parse_expression(expression) else { return false };
    let mut search = OtherUses { column, is_found: false };
    search.expr(&mut expression);
    !search.is_found
}

/// Looks for the uses of a column outside of comparisons.
struct OtherUses<'a> {
    column: &'a str,
    is_found: bool,
}

impl Visitor for OtherUses<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        match &expr.kind {
            ExprKind::Column(names) => self.is_found |= names.iter().any(|name| name.as_str() == self.column),
            ExprKind::Star(_) => self.is_found = true,
            kind if is_plain_comparison(kind) => {}
            _ => walk_expr(self, expr),
        }
    }
}

/// Returns true for a comparison of columns and constants.
fn is_plain_comparison(kind: &ExprKind) -> bool {
    let is_comparison = |operator: &str| matches!(operator, "=" | "<>" | "<" | "<=" | ">" | ">=");
    let is_plain = |operand: &Expr| matches!(operand.kind, ExprKind::Column(_)) || is_constant(operand);
    match kind {
        ExprKind::Operator { name, left: Some(left), right } => {
            is_comparison(name.name.as_str()) && is_plain(left) && is_plain(right)
        }
        ExprKind::Quantified { left, operator, right: QuantifiedSource::Array(right), .. } => {
            is_comparison(operator.name.as_str()) && is_plain(left) && is_constant(right)
        }
        ExprKind::Is { operand, .. } => is_plain(operand),
        ExprKind::Distinct { left, right, .. } => is_plain(left) && is_plain(right),
        ExprKind::Between { operand, low, high, .. } => is_plain(operand) && is_plain(low) && is_plain(high),
        ExprKind::InList { operand, list, .. } => is_plain(operand) && list.iter().all(is_plain),
        _ => false,
    }
}

fn is_constant(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Literal(_) => true,
        ExprKind::Cast { operand, .. } => is_constant(operand),
        ExprKind::Array(elements) => elements.iter().all(is_constant),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comparisons_ignore_the_width() {
        for text in ["n > 0", "n IN (1, '2') OR n IS NULL", "n BETWEEN 1 AND m AND lower(s) = 'n'", "n = ANY ('{1}')"] {
            assert!(ignores_width(text, "n"), "{text}");
        }
        for text in ["n", "n << 31 > 0", "n > 0 AND f(n)", "n::bit(32) = B'0'", "1 = ANY (ARRAY[n])"] {
            assert!(!ignores_width(text, "n"), "{text}");
        }
    }
}
