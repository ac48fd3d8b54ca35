//! The state of the generator, and the types and scopes that its parts share.
//!
//! Invariant: the name of a column determines its type, in all tables and subqueries. A reference is therefore well
//! typed even if an inner query captures it.

use atoll_e2e::rng::Rng;

/// The number of table references after which a statement gets no further joins or subqueries.
const TABLES_PER_STATEMENT: usize = 5;

/// A class of types. Values of a class that are equal also have the same text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ty {
    /// Integers of any width, and `numeric` with scale 0.
    Int,
    /// `numeric` with scale 2.
    Numeric,
    Text,
    Bool,
    Date,
}

impl Ty {
    pub fn sql(self) -> &'static str {
        match self {
            Ty::Int => "int4",
            Ty::Numeric => "numeric(12, 2)",
            Ty::Text => "text",
            Ty::Bool => "bool",
            Ty::Date => "date",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Column {
    pub name: &'static str,
    pub ty: Ty,
}

pub(super) const ID: Column = Column { name: "id", ty: Ty::Int };
pub(super) const A: Column = Column { name: "a", ty: Ty::Int };

pub(super) const COLUMNS: [Column; 7] = [
    ID,
    A,
    Column { name: "b", ty: Ty::Int },
    Column { name: "s", ty: Ty::Text },
    Column { name: "n", ty: Ty::Numeric },
    Column { name: "f", ty: Ty::Bool },
    Column { name: "d", ty: Ty::Date },
];

pub(super) fn column_list(columns: &[Column]) -> String {
    columns.iter().map(|column| column.name).collect::<Vec<_>>().join(", ")
}

/// A table or a common table.
#[derive(Clone)]
pub(super) struct Table {
    pub name: String,
    pub columns: Vec<Column>,
}

/// An expression that is available in a scope: a column reference, a grouping key or an aggregate.
#[derive(Clone)]
pub(super) struct Value {
    pub sql: String,
    pub ty: Ty,
}

/// Returns a qualified reference to each column.
pub(super) fn qualified(alias: &str, columns: &[Column]) -> Vec<Value> {
    columns.iter().map(|column| Value { sql: format!("{alias}.{}", column.name), ty: column.ty }).collect()
}

/// The values of the current query and of the enclosing ones.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub local: Vec<Value>,
    pub outer: Vec<Value>,
}

impl Scope {
    pub fn new(local: Vec<Value>, outer: &[Value]) -> Self {
        Scope { local, outer: outer.to_vec() }
    }

    /// Returns the values that a subquery can refer to.
    pub fn all(&self) -> Vec<Value> {
        self.local.iter().chain(&self.outer).cloned().collect()
    }
}

pub(super) struct Generator {
    /// The stored tables, followed by the common tables that are in scope.
    pub tables: Vec<Table>,
    rng: Rng,
    alias_count: usize,
    table_count: usize,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Generator { tables: Vec::new(), rng: Rng::new(seed), alias_count: 0, table_count: 0 }
    }

    pub fn start_statement(&mut self) {
        (self.alias_count, self.table_count) = (0, 0);
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.rng.below(limit)
    }

    pub fn chance(&mut self, percent: usize) -> bool {
        self.rng.chance(percent)
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        self.rng.pick(choices).clone()
    }

    /// Returns between 1 and `limit` different items in random order. `items` must not be empty.
    pub fn subset<T: Clone>(&mut self, items: &[T], limit: usize) -> Vec<T> {
        let mut remaining = items.to_vec();
        let count = 1 + self.below(limit.min(items.len()));
        let mut chosen = Vec::new();
        for _ in 0..count {
            chosen.push(remaining.swap_remove(self.below(remaining.len())));
        }
        chosen
    }

    pub fn any_type(&mut self) -> Ty {
        self.pick(&COLUMNS).ty
    }

    /// Returns a name that the statement does not use yet.
    pub fn alias(&mut self) -> String {
        self.alias_count += 1;
        format!("x{}", self.alias_count)
    }

    /// Chooses a table, and prefers the innermost common table.
    pub fn table(&mut self) -> Table {
        self.table_count += 1;
        let index = if self.chance(25) { self.tables.len() - 1 } else { self.rng.below(self.tables.len()) };
        self.tables[index].clone()
    }

    /// Like [`Generator::chance`], but false once the statement is large enough. This bounds its running time.
    pub fn grows(&mut self, percent: usize) -> bool {
        self.table_count < TABLES_PER_STATEMENT && self.chance(percent)
    }
}
