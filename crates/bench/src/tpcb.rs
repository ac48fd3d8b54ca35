//! TPC-B over two sites, beside one PostgreSQL server: what it costs depends on where the tables are, as that decides how many transactions write at
//! both.
//!
//! pgbench's script ("TPC-B (sort of)") takes any account, so with the accounts at two sites at least every second transaction writes at both. TPC-B's
//! standard has 85 of 100 accounts belong to the branch at which the transaction is: split by branch, about one transaction in 12 does.

use super::BenchError;
use super::pgbench::{self, Layout, Options, TPC_B, fill_tables, tables_by_branch};
use super::report::Table;
use super::servers::Server;
use super::sites::{FRAGMENTS, ONE_SITE, vacuum};

const STANDARD: &str = include_str!("sites/tpcb.sql");

/// Layouts for pgbench's script: where the accounts are, and the three other tables.
const LAYOUTS: [(&str, Layout<'_>); 2] = [
    (
        "pgbench's script; two PostgreSQL servers, the accounts at both, the rest at one",
        Layout { accounts: FRAGMENTS, others: ONE_SITE },
    ),
    (
        "pgbench's script; a PostgreSQL server and an embedded site, the accounts at both, the rest embedded",
        Layout { accounts: "WITH (fragments = 2, sites = 'a, main')", others: "WITH (sites = 'main')" },
    ),
];

/// Runs it against Atoll and a PostgreSQL server, which has the tables already. Atoll's sites `a` and `b` are the servers `sites`.
pub async fn measure(both: [&Server; 2], sites: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    let directory = tempfile::TempDir::with_prefix("atoll-bench-tpcb-")?;
    let script = directory.path().join("tpcb.sql");
    std::fs::write(&script, STANDARD)?;
    let (script, scale) = (script.to_string_lossy(), options.scale.to_string());
    let (_, usual) = TPC_B;
    let standard = [usual, &["-s", &scale, "-f", &script]].concat();

    let mut runs: Vec<_> = LAYOUTS.iter().map(|(name, layout)| (*name, usual, layout.tables())).collect();
    let by_branch = tables_by_branch(&["a", "b"], options.scale);
    runs.push(("TPC-B's choice of accounts; two PostgreSQL servers, split by branch", &standard, by_branch));
    let mut measured = vec![];
    for (name, arguments, tables) in runs {
        fill_tables(both[0], &tables, options.scale).await?;
        vacuum(sites).await?;
        let title = "TPC-B over two sites, prepared, 8 clients";
        measured.push(pgbench::measure(both, &[(name, arguments)], options, title.to_owned())?);
    }
    measured.into_iter().reduce(Table::and).ok_or_else(|| BenchError::Wrong("nothing was measured".into()))
}
