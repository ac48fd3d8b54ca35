//! Runs the 22 TPC-H queries with the validation parameters on Atoll and PostgreSQL, and compares times and results.
//!
//! This is not an audited TPC result, because the refresh functions and the throughput test are omitted.

use std::fmt::Display;
use std::time::Instant;

use atoll_cli::client::{Client, QueryResult};
use atoll_cli::term;
use tpchgen::csv::{CustomerCsv, LineItemCsv, NationCsv, OrderCsv, PartCsv, PartSuppCsv, RegionCsv, SupplierCsv};
use tpchgen::generators::{
    CustomerGenerator, LineItemGenerator, NationGenerator, OrderGenerator, PartGenerator, PartSuppGenerator,
    RegionGenerator, SupplierGenerator,
};

use super::BenchError;
use super::pgbench::vacuum_and_checkpoint;
use super::report::{Table, median, ratio};
use super::servers::Server;

const SCHEMA: &str = include_str!("tpch/schema.sql");
const QUERIES: &str = include_str!("tpch/queries.sql");
/// Relative tolerance for comparing numbers, because the servers round averages to different scales.
const TOLERANCE: f64 = 1e-4;
/// Rows per COPY. A transaction's changes must fit in memory.
const ROWS_PER_COPY: u64 = 1_000_000;
/// Bytes to buffer before sending.
const CHUNK_BYTES: usize = 1 << 20;

/// Runs the TPC-H benchmark.
pub async fn run(servers: [&Server; 2], scale: f64, rounds: u32) -> Result<Table, BenchError> {
    for server in servers {
        load(server, scale).await?;
    }
    let mut table =
        Table::new(format!("TPC-H, scale {scale}"), &["query", "Atoll, ms", "PostgreSQL, ms", "time ratio", "results"]);
    let (mut totals, mut warmup_ms, mut mismatches) = ([0.0, 0.0], [0.0, 0.0], 0);
    let mut clients = [servers[0].target.connect().await?, servers[1].target.connect().await?];
    for (name, sql) in queries(scale) {
        let mut results: [Option<QueryResult>; 2] = [None, None];
        let mut ms = [Vec::new(), Vec::new()];
        let mut error = None;
        // Round 0 warms the caches and is not counted.
        'rounds: for round in 0..=rounds {
            for i in 0..2 {
                term::eprint_line(format_args!("TPC-H {name}: {}", servers[i].name));
                let started = Instant::now();
                match clients[i].query(&sql).await {
                    Ok(result) => results[i] = Some(result),
                    Err(atoll_cli::client::ClientError::Server(e)) => {
                        error = Some(format!("{}: {e}", servers[i].name));
                        break 'rounds;
                    }
                    Err(e) => return Err(e.into()),
                }
                let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
                if round == 0 {
                    warmup_ms[i] += elapsed_ms;
                } else {
                    ms[i].push(elapsed_ms);
                }
            }
        }
        let verdict = match (&error, &results) {
            (Some(error), _) => error.clone(),
            (None, [Some(a), Some(b)]) => difference(a, b).unwrap_or_else(|| "same".into()),
            _ => "no round was run".into(),
        };
        mismatches += u32::from(verdict != "same");
        let times = [median(&ms[0]), median(&ms[1])];
        totals[0] += times[0];
        totals[1] += times[1];
        table.row([name, format!("{:.1}", times[0]), format!("{:.1}", times[1]), ratio(times[0], times[1]), verdict]);
    }
    table.row([
        "all".to_owned(),
        format!("{:.1}", totals[0]),
        format!("{:.1}", totals[1]),
        ratio(totals[0], totals[1]),
        format!("{} of 22 match", 22 - mismatches),
    ]);
    table.note(format!(
        "Median of {rounds} rounds after one warm-up round, alternating between the servers, on one \
connection. Lower is better. The warm-up rounds took {:.1} ms and {:.1} ms.",
        warmup_ms[0], warmup_ms[1]
    ));
    Ok(table)
}

fn queries(scale: f64) -> Vec<(String, String)> {
    QUERIES
        .split("-- Q")
        .skip(1)
        .filter_map(|part| part.split_once('\n'))
        .map(|(number, sql)| {
            let sql = sql.trim().trim_end_matches(';').replace(":scale", &scale.to_string());
            (format!("Q{}", number.trim()), sql)
        })
        .collect()
}

/// Creates and fills the tables.
pub async fn load(server: &Server, scale: f64) -> Result<(), BenchError> {
    let mut client = server.target.connect().await?;
    for statement in SCHEMA.split(';').filter(|s| s.contains("CREATE")) {
        client.query(statement).await?;
    }
    term::eprint_line(format_args!("TPC-H: loading {}", server.name));
    let c = &mut client;
    copy(c, "region", RegionGenerator::new(scale, 1, 1).iter().map(RegionCsv::new)).await?;
    copy(c, "nation", NationGenerator::new(scale, 1, 1).iter().map(NationCsv::new)).await?;
    copy(c, "supplier", SupplierGenerator::new(scale, 1, 1).iter().map(SupplierCsv::new)).await?;
    copy(c, "part", PartGenerator::new(scale, 1, 1).iter().map(PartCsv::new)).await?;
    copy(c, "partsupp", PartSuppGenerator::new(scale, 1, 1).iter().map(PartSuppCsv::new)).await?;
    copy(c, "customer", CustomerGenerator::new(scale, 1, 1).iter().map(CustomerCsv::new)).await?;
    copy(c, "orders", OrderGenerator::new(scale, 1, 1).iter().map(OrderCsv::new)).await?;
    copy(c, "lineitem", LineItemGenerator::new(scale, 1, 1).iter().map(LineItemCsv::new)).await?;
    client.close().await;
    vacuum_and_checkpoint(server).await
}

async fn copy(client: &mut Client, table: &str, rows: impl Iterator<Item = impl Display>) -> Result<(), BenchError> {
    use std::io::Write;
    let start = format!("COPY {table} FROM STDIN WITH (FORMAT csv)");
    client.copy_start(&start).await?;
    let (mut chunk, mut rows_sent, mut rows_loaded) = (Vec::with_capacity(CHUNK_BYTES + 4096), 0u64, 0);
    for row in rows {
        writeln!(chunk, "{row}")?;
        rows_sent += 1;
        if rows_sent % ROWS_PER_COPY == 0 {
            client.copy_data(&chunk).await?;
            chunk.clear();
            rows_loaded += client.copy_end().await?;
            client.copy_start(&start).await?;
        }
        if chunk.len() >= CHUNK_BYTES {
            client.copy_data(&chunk).await?;
            chunk.clear();
        }
    }
    client.copy_data(&chunk).await?;
    rows_loaded += client.copy_end().await?;
    if rows_loaded != rows_sent {
        return Err(BenchError::Unexpected(format!("{table}: {rows_loaded} of {rows_sent} rows were loaded")));
    }
    Ok(())
}

/// Describes the first difference between two results, if any.
pub fn difference(a: &QueryResult, b: &QueryResult) -> Option<String> {
    if a.rows.len() != b.rows.len() {
        return Some(format!("{} rows, not {}", a.rows.len(), b.rows.len()));
    }
    for (n, (x, y)) in a.rows.iter().zip(&b.rows).enumerate() {
        if x.len() != y.len() {
            return Some(format!("{} columns, not {}", x.len(), y.len()));
        }
        for column in 0..x.len() {
            let (x, y) = (x.get(column), y.get(column));
            if !values_match(x.as_deref(), y.as_deref()) {
                let show = |v: Option<&str>| v.unwrap_or("NULL").to_owned();
                return Some(format!("row {}: {}, not {}", n + 1, show(x.as_deref()), show(y.as_deref())));
            }
        }
    }
    None
}

fn values_match(x: Option<&str>, y: Option<&str>) -> bool {
    match (x, y) {
        (Some(x), Some(y)) if x != y => match (x.parse::<f64>(), y.parse::<f64>()) {
            (Ok(x), Ok(y)) => (x - y).abs() <= TOLERANCE * x.abs().max(y.abs()),
            _ => false,
        },
        _ => x == y,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_are_22_queries() {
        let queries = queries(0.1);
        assert_eq!(queries.len(), 22);
        assert!(queries.iter().enumerate().all(|(i, (name, _))| *name == format!("Q{}", i + 1)));
        assert!(queries[10].1.contains("0.0001 / 0.1"));
        assert!(queries.iter().all(|(_, sql)| sql.starts_with("SELECT") || sql.starts_with("WITH")));
    }

    #[test]
    fn comparison_tolerates_only_rounding_differences() {
        assert!(values_match(Some("25.5193"), Some("25.51930000000001")));
        assert!(values_match(None, None) && values_match(Some("a"), Some("a")));
        assert!(
            !values_match(Some("1"), None)
                && !values_match(Some("100"), Some("101"))
                && !values_match(Some("a"), Some("b"))
        );
    }
}
