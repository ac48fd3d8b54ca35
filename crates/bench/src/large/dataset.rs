//! pgbench's tables with secondary indexes, and the checks of their contents.
//!
//! An account's filler is random, because pgbench's blanks would compress to nothing. Each account also has a number,
//! whose order is unrelated to that of its key.

use std::io::Write;
use std::ops::RangeInclusive;

use atoll_cli::random::Random;

use crate::error::{BenchError, unexpected};
use crate::local_cluster::{check_count, query_values};
use crate::pgbench::{ACCOUNTS, Layout, TELLERS, check_transfers};
use crate::servers::Server;

pub(super) const ACCOUNTS_TABLE: &str = "pgbench_accounts";

/// The approximate size of an account with its index entries in PostgreSQL.
const ACCOUNT_BYTES: f64 = 190.0;
const FILLER_LENGTH: usize = 84;
const FILLER_CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const BRANCHES_PER_TRANSACTION: usize = 10;

/// An account's number is its key times this factor, modulo [`NUMBERS`]. The factor is odd, so the numbers differ.
pub(super) const NUMBER_FACTOR: u64 = 2_654_435_761;
pub(super) const NUMBERS: u64 = 1 << 32;

/// TPC-B changes the last two.
const INDEXES: [&str; 3] = [
    "CREATE INDEX ON pgbench_accounts (account_number)",
    "CREATE INDEX ON pgbench_accounts (abalance)",
    "CREATE INDEX ON pgbench_history (aid)",
];

/// The queries that must return the total of all transfers. The last one can use an index.
const SUMS: [&str; 4] = [
    "SELECT sum(bbalance) FROM pgbench_branches",
    "SELECT sum(tbalance) FROM pgbench_tellers",
    "SELECT sum(abalance) FROM pgbench_accounts",
    "SELECT (SELECT coalesce(sum(abalance), 0) FROM pgbench_accounts WHERE abalance > 0) \
     + (SELECT coalesce(sum(abalance), 0) FROM pgbench_accounts WHERE abalance < 0)",
];

/// The tables at one size.
#[derive(Clone, Copy)]
pub(super) struct Dataset {
    branches: u32,
}

impl Dataset {
    /// Returns the tables that take about this many bytes in PostgreSQL. They have at least one branch.
    pub(super) fn of_size(bytes: f64) -> Self {
        let branches = (bytes / ACCOUNT_BYTES / f64::from(ACCOUNTS)).round() as u32;
        Self { branches: branches.max(1) }
    }

    pub(super) fn accounts(self) -> u32 {
        self.branches * ACCOUNTS
    }

    /// Creates and fills the tables, without their secondary indexes.
    pub(super) async fn load(self, server: &Server) -> Result<(), BenchError> {
        let branches = self.branches;
        let tellers = branches * TELLERS;
        let mut statements = Layout::default().tables();
        statements.extend([
            "ALTER TABLE pgbench_accounts ADD COLUMN account_number bigint".to_owned(),
            format!("INSERT INTO pgbench_branches SELECT g, 0, '' FROM generate_series(1, {branches}) g"),
            format!(
                "INSERT INTO pgbench_tellers SELECT g, (g - 1) / {TELLERS} + 1, 0, '' \
                 FROM generate_series(1, {tellers}) g"
            ),
        ]);
        let mut client = server.target.connect().await?;
        for statement in &statements {
            client.query(statement).await?;
        }
        for first in (1..=branches).step_by(BRANCHES_PER_TRANSACTION) {
            client.copy_start("COPY pgbench_accounts FROM STDIN").await?;
            for branch in (first..=branches).take(BRANCHES_PER_TRANSACTION) {
                client.copy_data(&accounts_text(branch)?).await?;
            }
            client.copy_end().await?;
        }
        client.close().await;
        Ok(())
    }

    /// Fails unless the tables hold all accounts, and the effects of exactly this many transfers.
    pub(super) async fn verify(self, server: &Server, transfers: usize) -> Result<(), BenchError> {
        check_count(server, "SELECT count(*) FROM pgbench_accounts", self.accounts() as usize).await?;
        check_transfers(server, transfers, &SUMS).await
    }
}

pub(super) async fn create_indexes(server: &Server) -> Result<(), BenchError> {
    for statement in INDEXES {
        query_values(server, statement).await?;
    }
    Ok(())
}

/// Returns the number of transfers in the history, which must be in the expected range.
pub(super) async fn count_transfers(server: &Server, expected: RangeInclusive<usize>) -> Result<usize, BenchError> {
    let count = query_values(server, "SELECT count(*) FROM pgbench_history").await?.concat();
    let count: usize = count.parse().map_err(unexpected)?;
    if !expected.contains(&count) {
        return Err(unexpected(format!("{} has {count} transfers, but should have {expected:?}", server.name)));
    }
    Ok(count)
}

/// Fails if Atoll finds a difference between the replicas of the accounts, or between their rows and indexes.
pub(super) async fn compare_replicas(node: &Server) -> Result<(), BenchError> {
    const KIND: usize = 3;
    let mut client = node.target.connect().await?;
    let rows = client.query("VERIFY TABLE pgbench_accounts").await?.rows;
    client.close().await;
    let Some(finding) = rows.iter().find(|row| row.get(KIND).as_deref() != Some("summary")) else { return Ok(()) };
    let cells: Vec<_> = (0..finding.len()).filter_map(|column| finding.get(column)).collect();
    Err(unexpected(format!("VERIFY has a finding: {}", cells.join(", "))))
}

/// Returns the accounts of one branch in the text format of `COPY`.
fn accounts_text(branch: u32) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    let last = u64::from(branch * ACCOUNTS);
    let first = last + 1 - u64::from(ACCOUNTS);
    for key in first..=last {
        let mut random = Random::new(0, key);
        write!(text, "{key}\t{branch}\t0\t")?;
        text.extend((0..FILLER_LENGTH).map(|_| FILLER_CHARACTERS[random.below(64) as usize]));
        writeln!(text, "\t{}", key * NUMBER_FACTOR % NUMBERS)?;
    }
    Ok(text)
}
