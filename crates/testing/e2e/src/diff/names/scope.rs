//! Name resolution by PostgreSQL's rules, and generation of the FROM clauses that define the names.
//!
//! Invariant: every generated name resolves to exactly one column where it is used. An ambiguous name would test
//! nothing, because it is an error on any server.

use super::super::schema::Schema;
use crate::rng::Rng;

/// The tables in one FROM clause.
#[derive(Clone, Debug)]
pub struct Scope {
    /// Each table's name or alias, and its columns.
    pub tables: Vec<(String, Vec<String>)>,
    /// The columns that `SELECT *` returns, with those merged by USING listed once. They can be used unqualified.
    pub unqualified: Vec<String>,
}

impl Scope {
    /// Returns the scope of a single table.
    pub fn of(name: String, columns: Vec<String>) -> Self {
        Scope { unqualified: columns.clone(), tables: vec![(name, columns)] }
    }

    /// Combines two scopes without merging any columns.
    pub fn combined_with(&self, other: &Scope) -> Self {
        Scope {
            tables: [&*self.tables, &other.tables].concat(),
            unqualified: [&*self.unqualified, &other.unqualified].concat(),
        }
    }

    fn is_unambiguous(&self, column: &str) -> bool {
        self.unqualified.iter().filter(|c| *c == column).count() == 1
    }

    /// Chooses a column that is unambiguous without a table name, if there is one.
    pub fn unambiguous_column(&self, rng: &mut Rng) -> Option<String> {
        self.unambiguous_column_in(rng, self)
    }

    fn unambiguous_column_in(&self, rng: &mut Rng, full_scope: &Scope) -> Option<String> {
        let unique: Vec<&String> = self.unqualified.iter().filter(|c| full_scope.is_unambiguous(c)).collect();
        (!unique.is_empty()).then(|| (*rng.pick(&unique)).clone())
    }

    /// Chooses a column, qualified or unqualified.
    pub fn column(&self, rng: &mut Rng) -> String {
        self.column_in(rng, self)
    }

    /// Chooses a column and names it so that it is unambiguous in `full_scope`, which includes this scope.
    fn column_in(&self, rng: &mut Rng, full_scope: &Scope) -> String {
        if rng.chance(50)
            && let Some(column) = self.unambiguous_column_in(rng, full_scope)
        {
            return column;
        }
        let (table, columns) = rng.pick(&self.tables);
        format!("{table}.{}", rng.pick(columns))
    }

    /// Returns true if this scope defines the name, and so hides it in outer scopes.
    fn defines(&self, name: &str) -> bool {
        match name.split_once('.') {
            Some((table, _)) => self.tables.iter().any(|(t, _)| t == table),
            None => self.unqualified.iter().any(|c| c == name),
        }
    }
}

/// Chooses a column from the innermost scope, which is the last, or from an enclosing one.
pub fn column(rng: &mut Rng, scopes: &[Scope]) -> String {
    let innermost = scopes.len() - 1;
    for _ in 0..20 {
        let mut level = innermost;
        while level > 0 && rng.chance(40) {
            level -= 1;
        }
        let name = scopes[level].column(rng);
        if !scopes[level + 1..].iter().any(|scope| scope.defines(&name)) {
            return name;
        }
    }
    scopes[innermost].column(rng)
}

/// Chooses an unused alias, which may equal the name of a column or of another table.
pub fn alias(rng: &mut Rng, used: &mut Vec<String>) -> String {
    loop {
        let alias = *rng.pick(&["a", "b", "c", "x", "id", "t0", "t1", "t2"]);
        if !used.iter().any(|u| u == alias) {
            used.push(alias.to_owned());
            return alias.to_owned();
        }
    }
}

/// Generates a FROM item, possibly with renamed columns.
fn item(rng: &mut Rng, schema: &Schema, used: &mut Vec<String>) -> (String, Scope) {
    let table = rng.pick(&schema.tables);
    let name = &table.name;
    let columns: Vec<String> = table.columns.iter().map(|c| c.name.clone()).collect();
    let variant = rng.below(20);
    if variant < 5 && !used.contains(name) {
        used.push(name.clone());
        return (name.clone(), Scope::of(name.clone(), columns));
    }
    let alias = alias(rng, used);
    match variant {
        17 => {
            // The column alias list may be shorter than the table's column list.
            let renamed = [&["ref".to_owned(), "id".to_owned()], &columns[2..]].concat();
            let alias_count = if rng.chance(50) { renamed.len() } else { 2 };
            (format!("{name} AS {alias} ({})", renamed[..alias_count].join(", ")), Scope::of(alias, renamed))
        }
        18 | 19 => {
            let names = *rng.pick(&[&["x"][..], &["id", "y"], &["ref", "id"], &["z", "x", "id"]]);
            let items: Vec<String> = names.iter().map(|n| format!("{} AS {n}", rng.pick(&columns))).collect();
            let scope = Scope::of(alias.clone(), names.iter().map(|n| (*n).to_owned()).collect());
            (format!("(SELECT {} FROM {name}) {alias}", items.join(", ")), scope)
        }
        _ => (format!("{name} {alias}"), Scope::of(alias, columns)),
    }
}

/// Generates a FROM clause that joins at most `max_tables` tables, and returns it with its scope. `used` holds the
/// table names already taken, and `outer` the enclosing scopes.
pub fn from(
    rng: &mut Rng,
    schema: &Schema,
    outer: &[Scope],
    used: &mut Vec<String>,
    max_tables: usize,
) -> (String, Scope) {
    let (mut text, mut scope) = item(rng, schema, used);
    for joined in 1..max_tables {
        if !rng.chance(45) {
            break;
        }
        let (right, right_scope) = if joined == 1 && rng.chance(8) {
            let (a, left) = item(rng, schema, used);
            let (b, right) = item(rng, schema, used);
            let (inside, scope) = join(rng, outer, (a, left), (b, right));
            (format!("({inside})"), scope)
        } else {
            item(rng, schema, used)
        };
        (text, scope) = join(rng, outer, (text, scope), (right, right_scope));
    }
    (text, scope)
}

fn join(rng: &mut Rng, outer: &[Scope], (left, a): (String, Scope), (right, b): (String, Scope)) -> (String, Scope) {
    let kind = *rng.pick(&["JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"]);
    let mut combined = a.combined_with(&b);
    let shared: Vec<String> = a.unqualified.iter().filter(|c| b.unqualified.contains(c)).cloned().collect();
    let mut merged: Vec<String> =
        shared.iter().filter(|c| a.is_unambiguous(c) && b.is_unambiguous(c)).cloned().collect();
    let text = match rng.below(10) {
        0..=4 if !merged.is_empty() => {
            while merged.len() > 1 && (merged.len() > 2 || rng.chance(70)) {
                merged.remove(rng.below(merged.len()));
            }
            format!("{left} {kind} {right} USING ({})", merged.join(", "))
        }
        // NATURAL joins on all common names, none of which may be ambiguous.
        5 | 6 if merged.len() == shared.len() => format!("{left} NATURAL {kind} {right}"),
        7 => {
            merged.clear();
            format!("{left} CROSS JOIN {right}")
        }
        _ => {
            merged.clear();
            let mut on = format!("{} = {}", a.column_in(rng, &combined), b.column_in(rng, &combined));
            // PostgreSQL supports FULL JOIN only with equality conditions.
            if kind != "FULL JOIN" && rng.chance(30) {
                let scopes = [outer, std::slice::from_ref(&combined)].concat();
                on = format!("{on} AND {}", super::condition::comparison(rng, &scopes));
            }
            format!("{left} {kind} {right} ON {on}")
        }
    };
    combined.unqualified.retain(|c| !merged.contains(c));
    combined.unqualified.splice(0..0, merged);
    (text, combined)
}
