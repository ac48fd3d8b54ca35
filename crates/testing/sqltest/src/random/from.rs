//! Generates FROM clauses: tables, subqueries, VALUES, functions, and all kinds of joins.

use super::expr::{condition, operand};
use super::generator::{A, COLUMNS, Column, Generator, Scope, Ty, Value, column_list, qualified};
use super::query;

/// An item of FROM with the names that it provides.
pub(super) struct Source {
    pub sql: String,
    /// The columns of `*`, in order. A name can occur more than once.
    pub columns: Vec<Column>,
    /// The qualified references.
    pub references: Vec<Value>,
}

impl Source {
    fn new(sql: String, alias: &str, columns: Vec<Column>) -> Self {
        Source { sql, references: qualified(alias, &columns), columns }
    }

    fn unambiguous_columns(&self) -> Vec<Column> {
        let is_unique = |column: &Column| self.columns.iter().filter(|other| *other == column).count() == 1;
        self.columns.iter().copied().filter(is_unique).collect()
    }

    /// Returns all valid references, qualified or not.
    pub fn values(&self) -> Vec<Value> {
        let bare = self.unambiguous_columns().into_iter().map(|Column { name, ty }| Value { sql: name.to_owned(), ty });
        self.references.iter().cloned().chain(bare).collect()
    }
}

/// Returns a FROM clause with up to three items.
pub(super) fn from(g: &mut Generator, outer: &[Value], depth: usize) -> Source {
    let mut source = item(g, outer, depth);
    for percent in [50, 35] {
        if g.grows(percent) {
            source = join(g, source, outer, depth);
        }
    }
    if g.grows(10) {
        let other = item(g, outer, 0);
        source.sql = format!("{}, {}", source.sql, other.sql);
        source.columns.extend(other.columns);
        source.references.extend(other.references);
    }
    source
}

/// Returns an item that is not a join.
pub(super) fn item(g: &mut Generator, outer: &[Value], depth: usize) -> Source {
    if (depth > 0 && g.grows(25)) || g.chance(8) {
        return derived(g, outer, depth);
    }
    let table = g.table();
    let alias = g.alias();
    Source::new(format!("{} {alias}", table.name), &alias, table.columns)
}

/// Returns an item that can refer to `outer`.
fn derived(g: &mut Generator, outer: &[Value], depth: usize) -> Source {
    let alias = g.alias();
    let columns = g.subset(&COLUMNS, 3);
    let scope = Scope::new(outer.to_vec(), &[]);
    if depth > 0 && g.chance(80) {
        return Source::new(format!("({}) {alias}", query::query(g, &columns, outer, depth - 1)), &alias, columns);
    }
    if g.chance(30) {
        let sql = format!("generate_series(0, ({})::int4 % 3) {alias} (a)", operand(g, Ty::Int, &scope));
        return Source::new(sql, &alias, vec![A]);
    }
    let mut rows = Vec::new();
    for _ in 0..=g.below(3) {
        let row: Vec<String> = columns.iter().map(|column| operand(g, column.ty, &scope)).collect();
        rows.push(format!("({})", row.join(", ")));
    }
    Source::new(format!("(VALUES {}) {alias} ({})", rows.join(", "), column_list(&columns)), &alias, columns)
}

fn join(g: &mut Generator, left: Source, outer: &[Value], depth: usize) -> Source {
    let is_lateral = g.chance(20);
    let kinds = ["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"];
    let kind = g.pick(&kinds[..if is_lateral { 2 } else { 4 }]);
    let right = if is_lateral {
        let right = derived(g, &Scope::new(left.values(), outer).all(), depth);
        Source { sql: format!("LATERAL {}", right.sql), ..right }
    } else if g.grows(12) {
        let first = item(g, outer, 0);
        let right = join(g, first, outer, 0);
        Source { sql: format!("({})", right.sql), ..right }
    } else {
        item(g, outer, depth)
    };
    let mut common = left.unambiguous_columns();
    common.retain(|column| right.unambiguous_columns().contains(column));
    let mut joined = Source {
        sql: String::new(),
        columns: [left.columns.as_slice(), right.columns.as_slice()].concat(),
        references: [left.references.as_slice(), right.references.as_slice()].concat(),
    };
    let (natural, clause, merged) = match g.below(10) {
        0 | 1 if !common.is_empty() => ("NATURAL ", String::new(), common),
        2..=5 if !common.is_empty() => {
            let columns = g.subset(&common, 2);
            ("", format!(" USING ({})", column_list(&columns)), columns)
        }
        _ => {
            let mut parts = Vec::new();
            // PostgreSQL runs a FULL JOIN only if it has an equality between the two sides.
            if kind == "FULL JOIN" || g.chance(60) {
                parts.extend(equality(g, &left, &right));
            }
            if parts.is_empty() || g.chance(35) {
                parts.push(condition(g, &Scope::new(joined.values(), outer), depth.min(1)));
            }
            ("", format!(" ON {}", parts.join(" AND ")), Vec::new())
        }
    };
    joined.sql = format!("{} {natural}{kind} {}{clause}", left.sql, right.sql);
    joined.columns.retain(|column| !merged.contains(column));
    joined.columns = [merged, joined.columns].concat();
    joined
}

/// Returns an equality between columns of two items, if they have columns of the same type.
pub(super) fn equality(g: &mut Generator, left: &Source, right: &Source) -> Option<String> {
    let mut pairs = Vec::new();
    for a in &left.references {
        pairs.extend(right.references.iter().filter(|b| b.ty == a.ty).map(|b| format!("{} = {}", a.sql, b.sql)));
    }
    (!pairs.is_empty()).then(|| g.pick(&pairs))
}
