//! Compares TPC-B over two sites with one PostgreSQL server. The cost depends on the table placement, which determines
//! how many transactions write at both sites.
//!
//! pgbench's script ("TPC-B (sort of)") picks any account, so with the accounts at two sites, at least half of the
//! transactions write at both. In standard TPC-B, 85% of the transactions use an account of the teller's own bank
//! branch. With the tables split by bank branch, about one transaction in 12 writes at both sites.

use super::BenchError;
use super::pgbench::{self, Layout, Options, TPC_B, fill_tables, tables_by_branch};
use super::report::Table;
use super::servers::Server;
use crate::site_setup::{FRAGMENTS, ONE_SITE, vacuum};

const STANDARD_SCRIPT: &str = include_str!("sites/tpcb.sql");

/// Placements of the accounts and the other three tables for pgbench's script.
const LAYOUTS: [(&str, Layout<'_>); 2] = [
    (
        "pgbench script; two PostgreSQL servers, accounts on both, other tables on one",
        Layout { accounts: FRAGMENTS, others: ONE_SITE },
    ),
    (
        "pgbench script; one PostgreSQL server and an embedded site, accounts on both, other tables embedded",
        Layout { accounts: "WITH (fragments = 2, sites = 'a, main')", others: "WITH (sites = 'main')" },
    ),
];

/// Runs TPC-B against Atoll and against a PostgreSQL server whose tables are already loaded. `sites` are the PostgreSQL
/// servers that serve as Atoll's sites `a` and `b`.
pub async fn measure(servers: [&Server; 2], sites: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    let directory = tempfile::TempDir::with_prefix("atoll-bench-tpcb-")?;
    let script = directory.path().join("tpcb.sql");
    std::fs::write(&script, STANDARD_SCRIPT)?;
    let script = script.to_string_lossy();
    let scale = options.scale.to_string();
    let (_, default_arguments) = TPC_B;
    let standard_arguments = [default_arguments, &["-s", &scale, "-f", &script]].concat();

    let mut runs: Vec<_> = LAYOUTS.iter().map(|(name, layout)| (*name, default_arguments, layout.tables())).collect();
    let by_branch = tables_by_branch(&["a", "b"], options.scale);
    runs.push((
        "standard TPC-B account selection; two PostgreSQL servers, split by branch",
        &standard_arguments,
        by_branch,
    ));
    let mut results = vec![];
    for (name, arguments, tables) in runs {
        fill_tables(servers[0], &tables, options.scale).await?;
        vacuum(sites).await?;
        let title = "TPC-B over two sites, prepared, 8 clients";
        results.push(pgbench::measure(servers, &[(name, arguments)], options, title.to_owned())?);
    }
    results.into_iter().reduce(Table::concat).ok_or_else(|| BenchError::Unexpected("nothing was measured".into()))
}
