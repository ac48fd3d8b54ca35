//! Draws tables and their first rows.

use super::choice::Choose as _;
use super::features::Feature;
use crate::schedule::columns::{Column, HOT, OPTIONAL};
use crate::schedule::schema::{
    COUNTING_TRIGGER, ForeignKey, PLAIN_UNIQUE, Row, Schema, TRIGGERS, Table, TableId, UNIQUE_KEYS,
};
use atoll_e2e::rng::Rng;

/// The highest `id` of the first rows. Statements also use the next two.
pub const LAST_ID: i64 = 4;

const ACTIONS: [&str; 6] = ["CASCADE", "CASCADE", "CASCADE", "SET NULL", "NO ACTION", "RESTRICT"];

/// The first rows satisfy each of these.
const CHECKS: [&str; 3] = ["v < 5", "v >= 0", "v + id < 9"];

const POLICIES: [&[&str]; 4] = [
    &["USING (v <> 2)"],
    &["USING (v < 3) WITH CHECK (v < 5)"],
    &["USING (true)", "AS RESTRICTIVE FOR UPDATE USING (v <> 1) WITH CHECK (true)"],
    &[
        "FOR SELECT USING (true)",
        "FOR UPDATE USING (v < 3)",
        "FOR DELETE USING (v > 0)",
        "FOR INSERT WITH CHECK (v > 0)",
    ],
];

/// A view with `security_barrier` is absent, because the rows that it locks depend on the plan.
const VIEWS: [&str; 4] = [
    "AS SELECT * FROM @",
    "WITH (security_invoker) AS SELECT * FROM @",
    "AS SELECT * FROM @ WHERE v IS DISTINCT FROM 2",
    "WITH (security_invoker) AS SELECT * FROM @ WHERE v < 4 WITH CHECK OPTION",
];

pub fn draw(features: &[Feature], rng: &mut Rng) -> Schema {
    let mut schema = Schema { columns: vec![&HOT], tables: Vec::new() };
    for _ in 0..rng.between(0, 2) {
        let column = rng.pick(&OPTIONAL);
        if !schema.columns.contains(&column) {
            schema.columns.push(column);
        }
    }
    for position in 0..rng.choose(&[1, 2, 2, 2, 3]) {
        let table = draw_table(TableId(position), &schema, features, rng);
        schema.tables.push(table);
    }
    schema
}

/// Draws the next table of a schema.
fn draw_table(id: TableId, schema: &Schema, features: &[Feature], rng: &mut Rng) -> Table {
    let has = |feature: Feature, rng: &mut Rng| features.contains(&feature) && rng.chance(75);
    let mut table = Table {
        lacks_primary_key: has(Feature::HiddenKeys, rng),
        has_generated_column: has(Feature::GeneratedColumns, rng),
        check: has(Feature::Checks, rng).then(|| rng.choose(&CHECKS)),
        view: has(Feature::Views, rng).then(|| rng.choose(&VIEWS)),
        ..Table::default()
    };
    if has(Feature::UniqueKeys, rng) {
        table.unique = Some(if rng.chance(40) { &PLAIN_UNIQUE } else { rng.choose(&UNIQUE_KEYS) });
    }
    if has(Feature::ForeignKeys, rng) && (id.0 > 0 || rng.chance(30)) {
        let parent = TableId(id.0.saturating_sub(1));
        let has_unique_parent = schema.tables.get(parent.0).unwrap_or(&table).unique == Some(&PLAIN_UNIQUE);
        table.foreign_key = Some(ForeignKey {
            parent,
            parent_column: if has_unique_parent && rng.chance(50) { "u" } else { "id" },
            on_delete: rng.choose(&ACTIONS),
            on_update: rng.choose(&ACTIONS),
            is_deferred: rng.chance(15),
        });
    }
    while table.indexes.len() < 2 && has(Feature::Indexes, rng) {
        let column = rng.choose(&schema.columns);
        table.indexes.push((column, rng.pick(column.indexes)));
    }
    // Since release 18, PostgreSQL runs the AFTER triggers of a cascade as the table's owner, who bypasses policies.
    let may_count_in = |first: &Table| first.policies.is_empty() || table.foreign_key.is_none();
    let may_count = schema.tables.first().is_some_and(may_count_in);
    for _ in 0..2 {
        let trigger = rng.choose(&TRIGGERS);
        let is_allowed = may_count || trigger != &COUNTING_TRIGGER;
        if has(Feature::Triggers, rng) && is_allowed && !table.triggers.contains(&trigger) {
            table.triggers.push(trigger);
        }
    }
    if has(Feature::Policies, rng) {
        table.policies = rng.pick(&POLICIES).to_vec();
    }
    table
}

/// Draws rows that satisfy all constraints.
pub fn draw_rows(schema: &Schema, rng: &mut Rng) -> Vec<Row> {
    let count = rng.between(2, LAST_ID);
    let mut rows = Vec::new();
    for table in schema.table_ids() {
        for id in 1..=count {
            let parent = rng.chance(85).then(|| rng.between(1, count.min(id + 1)));
            rows.push(Row { table, id, unique_value: Some(id), parent, values: draw_values(schema, rng) });
        }
    }
    rows
}

/// Draws a constant for each column.
pub fn draw_values(schema: &Schema, rng: &mut Rng) -> Vec<(&'static Column, &'static str)> {
    let draw = |column: &'static Column| (column, if rng.chance(8) { "NULL" } else { rng.choose(column.values) });
    schema.columns.iter().copied().map(draw).collect()
}
