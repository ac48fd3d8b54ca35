//! The features of which each seed uses a subset. With few features, those that remain meet more often.

use atoll_e2e::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Feature {
    // Of a schema.
    HiddenKeys,
    GeneratedColumns,
    Checks,
    UniqueKeys,
    ForeignKeys,
    Indexes,
    Triggers,
    Policies,
    Views,
    // Of statements.
    RowLocks,
    LocksWithoutWaiting,
    Joins,
    OuterJoins,
    Subqueries,
    With,
    KeyChanges,
    Deletes,
    Inserts,
    Upserts,
    Merges,
    Savepoints,
    Ddl,
    Settings,
}

/// The features of a schema, each with its probability in percent.
pub const OF_SCHEMA: &[(Feature, usize)] = &[
    (Feature::HiddenKeys, 15),
    (Feature::GeneratedColumns, 20),
    (Feature::Checks, 20),
    (Feature::UniqueKeys, 40),
    (Feature::ForeignKeys, 40),
    (Feature::Indexes, 60),
    (Feature::Triggers, 30),
    (Feature::Policies, 20),
    (Feature::Views, 20),
];

/// The features of statements, each with its probability in percent.
pub const OF_STATEMENTS: &[(Feature, usize)] = &[
    (Feature::RowLocks, 60),
    (Feature::LocksWithoutWaiting, 25),
    (Feature::Joins, 50),
    (Feature::OuterJoins, 40),
    (Feature::Subqueries, 35),
    (Feature::With, 30),
    (Feature::KeyChanges, 35),
    (Feature::Deletes, 35),
    (Feature::Inserts, 30),
    (Feature::Upserts, 30),
    (Feature::Merges, 20),
    (Feature::Savepoints, 25),
    (Feature::Ddl, 8),
    (Feature::Settings, 50),
];

/// Features that matter most in combination. A seed can concentrate on one such theme, and then most of its statements
/// have all of them.
pub const THEMES: &[&[Feature]] = &[
    &[Feature::RowLocks, Feature::Joins],
    &[Feature::RowLocks, Feature::Joins, Feature::OuterJoins],
    &[Feature::RowLocks, Feature::Subqueries],
    &[Feature::RowLocks, Feature::With],
    &[Feature::RowLocks, Feature::LocksWithoutWaiting],
    &[Feature::RowLocks, Feature::Joins, Feature::Subqueries],
    &[Feature::RowLocks, Feature::Joins, Feature::With],
    &[Feature::Joins],
    &[Feature::Subqueries],
    &[Feature::Upserts],
    &[Feature::Merges],
    &[Feature::KeyChanges],
    &[Feature::Savepoints],
];

/// The features of statements that must recheck a changed row together with their other inputs.
pub const RECHECK_THEMES: &[&[Feature]] = &[
    &[Feature::RowLocks, Feature::Joins],
    &[Feature::RowLocks, Feature::Joins, Feature::OuterJoins],
    &[Feature::RowLocks, Feature::Joins, Feature::Subqueries],
    &[Feature::RowLocks, Feature::Joins, Feature::With],
    &[Feature::RowLocks, Feature::Subqueries, Feature::With],
    &[Feature::Joins, Feature::Deletes],
    &[Feature::Joins, Feature::Subqueries],
    &[Feature::Joins, Feature::With],
    &[Feature::Subqueries],
    &[Feature::Merges, Feature::Subqueries],
];

/// Returns the feature of statements that has this name, or else a message with all names.
pub fn named(name: &str) -> Result<Feature, String> {
    let all: Vec<Feature> = OF_STATEMENTS.iter().map(|(feature, _)| *feature).collect();
    let found = all.iter().find(|feature| format!("{feature:?}") == name);
    found.copied().ok_or_else(|| format!("unknown feature {name}, expected one of {all:?}"))
}

pub fn draw(features: &[(Feature, usize)], rng: &mut Rng) -> Vec<Feature> {
    features.iter().filter(|(_, percent)| rng.chance(*percent)).map(|(feature, _)| *feature).collect()
}
