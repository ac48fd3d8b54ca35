//! The data and the 99 queries of TPC-DS, both from DuckDB's extension. The tables have only their primary keys.
//!
//! This is not an audited TPC result.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use atoll_cli::client::quote_literal;

use super::analytics::{Data, DuckDb, Lines, Measure, Workload};
use crate::error::BenchError;

/// Returns the workload at a scale factor.
pub fn workload(python: &Path, scale: f64) -> Result<Workload, BenchError> {
    let mut generator = DuckDb::start(python, Path::new(":memory:"), &["tpcds"])?;
    Ok(Workload {
        title: format!("TPC-DS, scale {scale}"),
        directory: format!("tpcds-{scale}"),
        queries: pairs(&mut generator, "SELECT 'Q' || query_nr, query FROM tpcds_queries() ORDER BY query_nr")?,
        data: Box::new(move || data(generator, scale)),
        update: None,
        measure: Measure::ElapsedTime,
    })
}

fn data(mut generator: DuckDb, scale: f64) -> Result<Data, BenchError> {
    generator.query(&format!("CALL dsdgen(sf = {scale}, keys = true)"))?;
    let mut data = Data::default();
    let directory = tempfile::tempdir()?;
    for (table, definition) in pairs(&mut generator, "SELECT table_name, sql FROM duckdb_tables()")? {
        let path = directory.path().join(&table);
        let target = quote_literal(&path.to_string_lossy());
        generator.query(&format!("COPY {table} TO {target} (FORMAT csv, HEADER false)"))?;
        let lines: Lines = Box::new(BufReader::new(File::open(path)?).lines());
        data.tables.push(definition);
        data.rows.push((table, lines));
    }
    Ok(data)
}

fn pairs(generator: &mut DuckDb, sql: &str) -> Result<Vec<(String, String)>, BenchError> {
    Ok(generator.query(sql)?.rows.into_iter().filter_map(|mut row| row[0].take().zip(row[1].take())).collect())
}
