//! Compares the rows of the source and the target.
//!
//! Invariant: both snapshots are taken during one pause of the writers, so they must contain the same rows. The rows
//! are read after the pause.

use std::hash::{BuildHasher, Hash, Hasher, RandomState};

use atoll_cli::client::Row;
use atoll_cli::term;

use super::connection::{Connection, Error, Result};
use super::cutover::{MAX_PAUSES, pause_failure};
use super::messages::step;
use super::migration::Migration;
use super::source::RELATIONS;

const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1";

/// A summary of rows that does not depend on their order.
#[derive(Default, PartialEq, Eq)]
struct Digest {
    rows: u64,
    /// The sum of the rows' hashes. With XOR, two equal rows would cancel out.
    sum: u64,
}

impl Digest {
    async fn of(connection: &mut Connection, table: &str, key: &RandomState) -> Result<Self> {
        let mut digest = Self::default();
        connection.scan(&format!("SELECT * FROM {table}"), |row| digest.add(row, key)).await?;
        Ok(digest)
    }

    fn add(&mut self, row: &Row, key: &RandomState) {
        let mut hasher = key.build_hasher();
        for column in 0..row.len() {
            row.get(column).hash(&mut hasher);
        }
        self.rows += 1;
        self.sum = self.sum.wrapping_add(hasher.finish());
    }
}

impl Migration {
    pub(super) async fn compare(&mut self) -> Result<()> {
        self.take_snapshots().await?;
        self.compare_rows().await?;
        self.release_snapshots().await
    }

    /// Compares the rows that the two connections see.
    pub(super) async fn compare_rows(&mut self) -> Result<()> {
        let sql = format!("{RELATIONS} SELECT name FROM relations WHERE is_table AND NOT relispartition ORDER BY 1");
        let tables = self.source.column(&sql).await?;
        let bar = step("compare");
        let key = RandomState::new();
        let mut rows = 0_u64;
        let mut differences = vec![];
        bar.set_length(tables.len() as u64);
        for table in &tables {
            bar.set_message(table.clone());
            let old = Digest::of(&mut self.source, table, &key);
            let new = Digest::of(&mut self.target, table, &key);
            let (old, new) = futures::future::try_join(old, new).await?;
            if old != new {
                differences.push(format!("  {table}: {} rows in the source, {} in the target", old.rows, new.rows));
            }
            rows += old.rows;
            bar.inc(1);
        }
        drop(bar);
        if !differences.is_empty() {
            return Err(Error::Stopped(format!("the rows of these tables differ:\n{}", differences.join("\n"))));
        }
        term::eprint_line(format_args!("All {} rows are equal.", term::thousands(rows)));
        Ok(())
    }

    async fn take_snapshots(&mut self) -> Result<()> {
        let bar = step("follow");
        for _ in 0..MAX_PAUSES {
            let Some(pause) = self.pause(&bar).await? else { continue };
            self.catch_up(&bar).await?;
            self.source.run(SNAPSHOT).await?;
            self.target.run(SNAPSHOT).await?;
            if pause.end_with("COMMIT").await.is_some() {
                return Ok(());
            }
            self.release_snapshots().await?;
        }
        Err(pause_failure())
    }

    async fn release_snapshots(&mut self) -> Result<()> {
        self.source.run("ROLLBACK").await?;
        self.target.run("ROLLBACK").await
    }
}
