//! The tables that the workloads use, and their consistency conditions.
//!
//! Invariant: each condition holds after any number of complete transactions at READ COMMITTED.

use crate::args::BenchArgs;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::query_values;
use crate::servers::Server;

/// The number of sysbench's tables.
pub(super) const SYSBENCH_TABLES: u32 = 2;

/// Pairs of queries with equal results: TPC-C's consistency conditions 1 to 5 and 9.
const TPCC_CONDITIONS: [[&str; 2]; 6] = [
    ["SELECT w_ytd FROM warehouse1 ORDER BY w_id", "SELECT sum(d_ytd) FROM district1 GROUP BY d_w_id ORDER BY d_w_id"],
    [
        "SELECT d_next_o_id - 1 FROM district1 ORDER BY d_w_id, d_id",
        "SELECT max(o_id) FROM orders1 GROUP BY o_w_id, o_d_id ORDER BY o_w_id, o_d_id",
    ],
    [
        "SELECT max(no_o_id) - min(no_o_id) + 1 FROM new_orders1 GROUP BY no_w_id, no_d_id ORDER BY no_w_id, no_d_id",
        "SELECT count(*) FROM new_orders1 GROUP BY no_w_id, no_d_id ORDER BY no_w_id, no_d_id",
    ],
    [
        "SELECT sum(o_ol_cnt) FROM orders1 GROUP BY o_w_id, o_d_id ORDER BY o_w_id, o_d_id",
        "SELECT count(*) FROM order_line1 GROUP BY ol_w_id, ol_d_id ORDER BY ol_w_id, ol_d_id",
    ],
    [
        "SELECT o_id FROM orders1 WHERE o_carrier_id IS NULL ORDER BY o_w_id, o_d_id, o_id",
        "SELECT no_o_id FROM new_orders1 ORDER BY no_w_id, no_d_id, no_o_id",
    ],
    [
        "SELECT d_ytd FROM district1 ORDER BY d_w_id, d_id",
        "SELECT sum(h_amount) FROM history1 GROUP BY h_w_id, h_d_id ORDER BY h_w_id, h_d_id",
    ],
];

/// The tables that one tool creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dataset {
    Pgbench,
    Sysbench,
    Tpcc,
}

impl Dataset {
    pub(super) fn title(self) -> &'static str {
        match self {
            Dataset::Pgbench => "pgbench",
            Dataset::Sysbench => "sysbench",
            Dataset::Tpcc => "TPC-C",
        }
    }

    pub(super) fn size(self, args: &BenchArgs) -> String {
        match self {
            Dataset::Pgbench => format!("scale {}", args.pgbench_scale),
            Dataset::Sysbench => format!("{SYSBENCH_TABLES} tables of {} rows", args.oltp.sysbench_rows),
            Dataset::Tpcc => format!("scale {}", args.oltp.warehouses),
        }
    }

    pub(super) fn largest_table(self) -> &'static str {
        match self {
            Dataset::Pgbench => "pgbench_accounts",
            Dataset::Sysbench => "sbtest1",
            Dataset::Tpcc => "order_line1",
        }
    }

    /// Fails unless the tables are consistent. `transfers` is the number of acknowledged TPC-B transactions.
    pub(super) async fn verify(self, server: &Server, args: &BenchArgs, transfers: u64) -> Result<(), BenchError> {
        for [left, right] in self.conditions(args, transfers) {
            let a = query_values(server, &left).await?;
            let b = query_values(server, &right).await?;
            if let Some(row) = (0..a.len().max(b.len())).find(|&row| a.get(row) != b.get(row)) {
                let [a, b] = [a.get(row), b.get(row)].map(|value| value.map_or("nothing", String::as_str));
                let row = row + 1;
                return Err(unexpected(format!(
                    "inconsistent data: row {row} is {a} in `{left}`, but {b} in `{right}`"
                )));
            }
        }
        Ok(())
    }

    /// Returns pairs of queries whose results must be equal.
    fn conditions(self, args: &BenchArgs, transfers: u64) -> Vec<[String; 2]> {
        let count = |table: &str, rows: u64| [format!("SELECT count(*) FROM {table}"), format!("SELECT {rows}")];
        let balances = |table: &str, id: &str, balance: &str| {
            [
                format!("SELECT {id} || ':' || {balance} FROM {table} WHERE {balance} <> 0 ORDER BY {id}"),
                format!(
                    "SELECT {id} || ':' || sum(delta) FROM pgbench_history GROUP BY {id} HAVING sum(delta) <> 0 \
                     ORDER BY {id}"
                ),
            ]
        };
        let sysbench_table = |number: u32| {
            let rows = args.oltp.sysbench_rows;
            let ids = |filter: &str| format!("SELECT id FROM sbtest{number} WHERE {filter} ORDER BY id");
            [
                [ids("true"), format!("SELECT g FROM generate_series(1, {rows}) g ORDER BY g")],
                // Only the first query can use the secondary index.
                [ids("k BETWEEN 1 AND 500"), ids("abs(k) BETWEEN 1 AND 500")],
            ]
        };
        match self {
            Dataset::Pgbench => vec![
                count("pgbench_accounts", u64::from(args.pgbench_scale) * 100_000),
                count("pgbench_history", transfers),
                balances("pgbench_accounts", "aid", "abalance"),
                balances("pgbench_tellers", "tid", "tbalance"),
                balances("pgbench_branches", "bid", "bbalance"),
            ],
            Dataset::Sysbench => (1..=SYSBENCH_TABLES).flat_map(sysbench_table).collect(),
            Dataset::Tpcc => {
                let conditions = TPCC_CONDITIONS.iter().map(|pair| pair.map(str::to_owned));
                conditions.chain([count("district1", u64::from(args.oltp.warehouses) * 10)]).collect()
            }
        }
    }
}
