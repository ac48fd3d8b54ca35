//! Compares schedules with PostgreSQL in each layout. [`search`] lists the variables that choose other seeds.

use atoll_schedules::{Layout, search};

#[test]
fn random_schedules_on_one_server() {
    search(Layout::Standalone, 0..80);
}

#[test]
fn random_schedules_on_default_tables() {
    search(Layout::DefaultTables, 1000..1036);
}

#[test]
fn random_schedules_on_spread_tables() {
    search(Layout::SpreadTables, 2000..2021);
}

/// A failure here means that a schedule depends on an outcome which PostgreSQL leaves undetermined.
#[test]
fn postgres_agrees_with_itself() {
    search(Layout::Postgres, 0..36);
}
