//! The data of TPC-H, and its 22 queries with the validation parameters.
//!
//! This is not an audited TPC result, because the refresh functions and the throughput test are omitted.

use std::fmt::Display;

use tpchgen::csv::{CustomerCsv, LineItemCsv, NationCsv, OrderCsv, PartCsv, PartSuppCsv, RegionCsv, SupplierCsv};
use tpchgen::generators::{
    CustomerGenerator, LineItemGenerator, NationGenerator, OrderGenerator, PartGenerator, PartSuppGenerator,
    RegionGenerator, SupplierGenerator,
};

use super::analytics::{self, Data, Engine, Lines, Measure, Workload};
use super::report::Table;
use super::servers::{Baseline, Server};
use crate::args::BenchArgs;
use crate::error::BenchError;

const SCHEMA: &str = include_str!("tpch/schema.sql");
const QUERIES: &str = include_str!("tpch/queries.sql");
const ORDERS_PER_SCALE: f64 = 1_500_000.0;

/// The tables that a cluster stores with a parent table, each with that parent and the column that refers to it.
const COLOCATED: [(&str, &str, &str); 2] = [("lineitem", "orders", "l_orderkey"), ("partsupp", "part", "ps_partkey")];

/// Runs the benchmark. The nodes of a cluster share `memory` bytes.
pub async fn run(args: &BenchArgs, baseline: Baseline<'_>, memory: u64) -> Result<Vec<Table>, BenchError> {
    let scale = args.tpch_scale;
    match args.tpch_nodes {
        Some(size) => {
            analytics::cluster::run(workload(scale), &|| colocate(data(scale)), size.into(), memory, args).await
        }
        None => analytics::run(workload(scale), args, baseline).await,
    }
}

fn colocate(mut data: Data) -> Data {
    for (table, parent, column) in COLOCATED {
        for sql in data.tables.iter_mut().filter(|sql| sql.contains(&format!("TABLE {table} ("))) {
            *sql = format!("{sql} WITH (colocate_with = '{parent}', colocate_on = '{column}')");
        }
    }
    data
}

fn workload(scale: f64) -> Workload {
    Workload {
        title: format!("TPC-H, scale {scale}"),
        directory: format!("tpch-{scale}"),
        queries: queries(scale),
        data: Box::new(move || Ok(data(scale))),
        update: Some(Box::new(move |rows| update(scale, rows))),
        measure: Measure::ElapsedTime,
    }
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
    analytics::load(&mut [&mut Engine::connect(server).await?], data(scale), false).await
}

fn data(scale: f64) -> Data {
    fn table(name: &str, rows: impl Iterator<Item = impl Display> + 'static) -> (String, Lines) {
        (name.to_owned(), Box::new(rows.map(|row| Ok(row.to_string()))))
    }
    let rows = vec![
        table("region", RegionGenerator::new(scale, 1, 1).iter().map(RegionCsv::new)),
        table("nation", NationGenerator::new(scale, 1, 1).iter().map(NationCsv::new)),
        table("supplier", SupplierGenerator::new(scale, 1, 1).iter().map(SupplierCsv::new)),
        table("part", PartGenerator::new(scale, 1, 1).iter().map(PartCsv::new)),
        table("partsupp", PartSuppGenerator::new(scale, 1, 1).iter().map(PartSuppCsv::new)),
        table("customer", CustomerGenerator::new(scale, 1, 1).iter().map(CustomerCsv::new)),
        table("orders", OrderGenerator::new(scale, 1, 1).iter().map(OrderCsv::new)),
        table("lineitem", LineItemGenerator::new(scale, 1, 1).iter().map(LineItemCsv::new)),
    ];
    Data::new(SCHEMA, rows)
}

/// Returns a statement that changes random rows of `lineitem`. No query reads the changed column.
fn update(scale: f64, rows: u32) -> String {
    let orders = (0..rows).map(|_| rand::random_range(1..=(ORDERS_PER_SCALE * scale).max(1.0) as u64));
    // The generator uses 8 of every 32 keys.
    let keys: Vec<String> = orders.map(|order| (order / 8 * 32 + order % 8).to_string()).collect();
    let comment = rand::random::<u64>();
    let keys = keys.join(", ");
    format!("UPDATE lineitem SET l_comment = '{comment}' WHERE l_orderkey IN ({keys}) AND l_linenumber = 1")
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
}
