//! The indexes that the workload builds, each with the conditions that it serves.

use atoll_sim::Rng;

use super::rows::TABLE;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::SharedTable;

/// The kinds of indexes on the workload's own table.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Plain,
    Global,
    Covering,
    Collated,
    Partial,
    Expression,
    Inverted,
    Trigram,
    Unique,
    UniqueExpression,
}

impl Kind {
    pub const ALL: [Kind; 10] = [
        Kind::Plain,
        Kind::Global,
        Kind::Covering,
        Kind::Collated,
        Kind::Partial,
        Kind::Expression,
        Kind::Inverted,
        Kind::Trigram,
        Kind::Unique,
        Kind::UniqueExpression,
    ];
}

/// What the entries of an index hold of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entries {
    Whole,
    /// The elements of an array.
    Elements,
    Trigrams,
}

#[derive(Clone, Debug)]
pub struct Index {
    pub number: usize,
    pub table: String,
    /// The primary key of the table.
    pub key: &'static str,
    /// The first indexed column or expression.
    pub value: String,
    /// Another column whose value the entries hold.
    pub other_column: &'static str,
    /// The condition of a partial index, or `true`.
    pub predicate: String,
    /// The text between the table's name and the condition in `CREATE INDEX`.
    shape: String,
    /// True if `value` is unique among the rows that satisfy the predicate.
    pub is_unique: bool,
    pub entries: Entries,
    pub can_be_global: bool,
}

impl Index {
    /// Returns the index of the table's unique constraint, which is never dropped.
    pub fn permanent() -> Index {
        Index { is_unique: true, ..Index::on(0, TABLE, "id", "u") }
    }

    /// Draws an index on the workload's own table.
    pub fn draw(number: usize, kind: Kind, rng: &mut Rng) -> Index {
        let on = |value: &str| Index::on(number, TABLE, "id", value);
        match kind {
            Kind::Plain if rng.chance(500) => on(one_of(rng, &["a", "t"])),
            Kind::Plain => Index { other_column: "w", ..on(one_of(rng, &["a", "t"])).with_shape("({} DESC, w)") },
            Kind::Global => on(one_of(rng, &["a", "t", "w"])).with_shape("({}) WITH (global = true)"),
            Kind::Covering => Index { other_column: "t", ..on("a").with_shape("({}) INCLUDE (t)") },
            Kind::Collated => Index { can_be_global: false, ..on("t COLLATE \"de-x-icu\"") },
            Kind::Partial => on("a").with_predicate("w IS NULL".to_owned()),
            Kind::Expression => Index { can_be_global: false, ..on(one_of(rng, &["(a + w)", "lower(t)"])) },
            Kind::Inverted => {
                Index { entries: Entries::Elements, can_be_global: false, ..on("tags").with_shape("USING gin ({})") }
            }
            Kind::Trigram => {
                let shape = one_of(rng, &["USING gin ({} gin_trgm_ops)", "USING gist ({} gist_trgm_ops)"]);
                let column = one_of(rng, &["t", "nick"]);
                Index { entries: Entries::Trigrams, can_be_global: false, ..on(column).with_shape(shape) }
            }
            Kind::Unique if rng.chance(300) => Index { is_unique: true, ..on("w").with_predicate("a > 0".to_owned()) },
            Kind::Unique if rng.chance(400) => {
                Index { is_unique: true, other_column: "t", ..on("w").with_shape("({}) INCLUDE (t)") }
            }
            Kind::Unique => Index { is_unique: true, ..on("w") },
            Kind::UniqueExpression => Index { is_unique: true, can_be_global: false, ..on("(w + 1)") },
        }
    }

    /// Draws an index that cannot change the result of any statement on a shared table.
    pub fn draw_harmless(number: usize, table: &SharedTable, rng: &mut Rng) -> Index {
        let key = table.key;
        let on = |value: &str| Index::on(number, &table.name, key, value);
        match (rng.pick(&table.indexable), rng.below(5)) {
            (Some(column), 0) => on(column),
            (Some(column), 1 | 2) => on(column).with_shape("({}) WITH (global = true)"),
            (Some(column), 3) => on(column).with_predicate(format!("{key} % 2 = 0")),
            _ => Index { can_be_global: false, ..on(&format!("({key} % 3)")) },
        }
    }

    fn on(number: usize, table: &str, key: &'static str, value: &str) -> Index {
        Index {
            number,
            table: table.to_owned(),
            key,
            value: value.to_owned(),
            other_column: key,
            predicate: "true".to_owned(),
            shape: format!("({value})"),
            is_unique: false,
            entries: Entries::Whole,
            can_be_global: true,
        }
    }

    /// Sets the shape. In `template`, `{}` stands for the value.
    fn with_shape(self, template: &str) -> Index {
        Index { shape: template.replace("{}", &self.value), ..self }
    }

    fn with_predicate(self, predicate: String) -> Index {
        Index { shape: format!("{} WHERE {predicate}", self.shape), predicate, can_be_global: false, ..self }
    }

    pub fn name(&self) -> String {
        format!("indexes_{}_index", self.number)
    }

    pub fn create_statement(&self, is_concurrent: bool) -> String {
        let unique = if self.is_unique { "UNIQUE" } else { "" };
        let manner = if is_concurrent { "CONCURRENTLY" } else { "" };
        format!("CREATE {unique} INDEX {manner} {} ON {} {}", self.name(), self.table, self.shape)
    }
}
