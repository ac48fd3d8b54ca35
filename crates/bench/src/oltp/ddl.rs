//! Measures DDL statements in a small and in a large catalog.
//!
//! Invariant: each statement is its own transaction, and each cycle of statements leaves the catalog as it was. Times
//! are means, so that they include occasional work such as storing the whole catalog.

use std::time::Instant;

use crate::error::BenchError;
use crate::servers::Server;

/// The numbers of tables in the catalog.
const CATALOG_SIZES: [usize; 2] = [10, 2000];

/// The titles and texts of the statements of one cycle.
pub(super) const STATEMENTS: [(&str, &str); 5] = [
    ("CREATE TABLE", "CREATE TABLE ddl_new (id serial PRIMARY KEY, parent integer, note text DEFAULT '')"),
    ("ADD COLUMN", "ALTER TABLE ddl_new ADD COLUMN added integer"),
    ("CREATE INDEX", "CREATE INDEX ON ddl_new (parent)"),
    ("ADD FOREIGN KEY", "ALTER TABLE ddl_new ADD FOREIGN KEY (parent) REFERENCES ddl_1"),
    ("DROP TABLE", "DROP TABLE ddl_new"),
];

const WARM_UP_CYCLES: u32 = 5;
const CYCLES_PER_ROUND: u32 = 50;
/// The number of tables that one transaction adds to the catalog. PostgreSQL's lock table limits it.
const TABLES_PER_TRANSACTION: usize = 50;

/// The milliseconds for each catalog size and statement.
pub(super) type Latencies = [[f64; STATEMENTS.len()]; CATALOG_SIZES.len()];

/// Fills an empty server with tables, and measures the statements at each size.
pub(super) async fn measure(server: &Server, rounds: u32) -> Result<Latencies, BenchError> {
    let mut client = server.target.connect().await?;
    let mut latencies = Latencies::default();
    let mut tables = 0;
    for (size, means) in CATALOG_SIZES.into_iter().zip(&mut latencies) {
        let missing: Vec<String> = (tables..size).map(create_table).collect();
        for statements in missing.chunks(TABLES_PER_TRANSACTION) {
            client.query(&statements.join(";")).await?;
        }
        tables = size;
        let cycles = CYCLES_PER_ROUND * rounds;
        for cycle in 0..WARM_UP_CYCLES + cycles {
            for ((_, text), mean) in STATEMENTS.into_iter().zip(means.iter_mut()) {
                let started = Instant::now();
                client.query(text).await?;
                if cycle >= WARM_UP_CYCLES {
                    *mean += started.elapsed().as_secs_f64() * 1e3 / f64::from(cycles);
                }
            }
        }
    }
    client.close().await;
    Ok(latencies)
}

fn create_table(number: usize) -> String {
    format!(
        "CREATE TABLE ddl_{number} (id serial PRIMARY KEY, parent integer REFERENCES ddl_{}, note text DEFAULT '')",
        number / 2
    )
}
