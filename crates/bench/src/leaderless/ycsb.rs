//! YCSB workloads A, B, C and E, with clients on all three nodes.
//!
//! See Cooper, Silberstein, Tam, Ramakrishnan and Sears, *Benchmarking Cloud Serving Systems with YCSB*, SoCC 2010.

use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use atoll_cli::term;
use futures::future::try_join_all;
use tokio_postgres::Statement;

use super::setup::{REPLICA_OPTIONS, ROWS, random_text, wait_for_catch_up};
use crate::comparison::{Comparison, StoppingRule};
use crate::driver::{client_error, connect};
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{query_values, start_cluster};
use crate::report::Table;
use crate::servers::Server;

const CLIENTS: usize = 12;
/// Number of fields per row.
const FIELDS: usize = 10;
const FIELD_BYTES: usize = 100;
/// Maximum number of rows per scan.
const MAX_SCAN_ROWS: i64 = 100;

#[derive(Clone, Copy)]
enum Operation {
    Read,
    Update,
    Scan,
    Insert,
}

/// A workload: its name, main operation, secondary operation, and the share of the secondary one.
type Workload = (&'static str, Operation, Operation, f64);

const WORKLOADS: [Workload; 4] = [
    ("A, 50 % updates", Operation::Read, Operation::Update, 0.5),
    ("B, 5 % updates", Operation::Read, Operation::Update, 0.05),
    ("C, reads", Operation::Read, Operation::Read, 0.0),
    ("E, scans and 5 % inserts", Operation::Scan, Operation::Insert, 0.05),
];

/// The tables under test and their options.
const TABLES: [(&str, &str); 3] = [
    ("w1r1", "replication = 'leaderless'"),
    ("w2r2", "replication = 'leaderless', write_quorum = 2, read_quorum = 2"),
    ("copied", "replication = 'all', read_balance = 'nearest'"),
];

/// A key distribution, stored as the cumulative weight of each rank.
struct Keys(Vec<f64>);

impl Keys {
    /// Creates a distribution in which the key of rank r has weight `1 / r^skew`.
    fn new(skew: f64) -> Keys {
        let add = |sum: &mut f64, rank: i32| {
            *sum += f64::from(rank).powf(-skew);
            Some(*sum)
        };
        Keys((1..=ROWS).scan(0.0, add).collect())
    }

    /// Returns the key at quantile `point`, between 0 and 1.
    fn key_at_quantile(&self, point: f64) -> i32 {
        let weight = point * self.0[self.0.len() - 1];
        let rank = self.0.partition_point(|sum| *sum < weight) as i32;
        // Multiply by a prime, so that popular keys are not adjacent.
        rank * 7919 % ROWS
    }
}

/// Returns random field values for a row, as SQL.
fn fields() -> String {
    [(); FIELDS].map(|()| format!("'{}'", random_text(FIELD_BYTES))).join(", ")
}

/// A connection with the prepared statements for one table.
struct Session {
    client: tokio_postgres::Client,
    read: Statement,
    scan: Statement,
    insert: Statement,
    /// One UPDATE per field.
    updates: Vec<Statement>,
}

impl Session {
    async fn new(node: &Server, table: &str) -> Result<Session, BenchError> {
        let client = connect(&node.url("atoll")).await?;
        let prepare = async |sql: String| client.prepare(&sql).await.map_err(client_error);
        let update = |field| prepare(format!("UPDATE {table} SET field{field} = $2 WHERE id = $1"));
        Ok(Session {
            read: prepare(format!("SELECT * FROM {table} WHERE id = $1")).await?,
            scan: prepare(format!("SELECT * FROM {table} WHERE id >= $1 ORDER BY id LIMIT $2::bigint")).await?,
            insert: prepare(format!("INSERT INTO {table} VALUES ($1{})", ", $2".repeat(FIELDS))).await?,
            updates: try_join_all((0..FIELDS).map(update)).await?,
            client,
        })
    }

    async fn perform(&self, operation: Operation, key: i32) -> Result<(), BenchError> {
        static NEXT: AtomicI32 = AtomicI32::new(ROWS);
        let rows = match operation {
            Operation::Read => self.client.execute(&self.read, &[&key]).await,
            Operation::Scan => self.client.execute(&self.scan, &[&key, &rand::random_range(1..=MAX_SCAN_ROWS)]).await,
            Operation::Update => {
                self.client
                    .execute(&self.updates[rand::random_range(0..FIELDS)], &[&key, &random_text(FIELD_BYTES)])
                    .await
            }
            Operation::Insert => {
                self.client
                    .execute(&self.insert, &[&NEXT.fetch_add(1, Ordering::Relaxed), &random_text(FIELD_BYTES)])
                    .await
            }
        };
        if rows.map_err(client_error)? > 0 { Ok(()) } else { Err(unexpected(format!("key {key} was not found"))) }
    }
}

/// Runs a workload on all sessions for `duration`. Returns operations per second.
async fn measure_throughput(
    sessions: &[Session],
    workload: Workload,
    keys: &Keys,
    duration: Duration,
) -> Result<f64, BenchError> {
    let (_, main, other, share) = workload;
    let started = Instant::now();
    let work = async |session: &Session| {
        let mut count = 0.0;
        while started.elapsed() < duration {
            session
                .perform(if rand::random_bool(share) { other } else { main }, keys.key_at_quantile(rand::random()))
                .await?;
            count += 1.0;
        }
        Ok::<f64, BenchError>(count)
    };
    Ok(try_join_all(sessions.iter().map(work)).await?.iter().sum::<f64>() / started.elapsed().as_secs_f64())
}

/// Runs the YCSB benchmark.
pub async fn run(rule: StoppingRule, duration: Duration, memory: u64) -> Result<Table, BenchError> {
    let nodes = start_cluster(memory).await?;
    let mut sessions = vec![];
    let columns = (0..FIELDS).map(|field| format!("field{field} text")).collect::<Vec<_>>().join(", ");
    let rows: Vec<String> = (0..ROWS).map(|id| format!("({id}, {})", fields())).collect();
    for (table, options) in TABLES {
        query_values(
            &nodes[0],
            &format!("CREATE TABLE {table} (id int PRIMARY KEY, {columns}) WITH ({REPLICA_OPTIONS}, {options})"),
        )
        .await?;
        for chunk in rows.chunks(500) {
            query_values(&nodes[0], &format!("INSERT INTO {table} VALUES {}", chunk.join(", "))).await?;
        }
        sessions.push(try_join_all(nodes.iter().cycle().take(CLIENTS).map(|node| Session::new(node, table))).await?);
    }
    wait_for_catch_up(&nodes[0]).await?;

    let head = [
        "workload",
        "keys",
        "quorums of 1",
        "quorums of 2",
        "replication = 'all'",
        "1 vs. 'all'",
        "2 vs. 'all'",
        "1, 95 % interval",
        "2, 95 % interval",
    ];
    let mut table = Table::new("YCSB, operations per second", &head);
    let mut longest = Duration::ZERO;
    for workload in WORKLOADS {
        for (distribution, keys) in [("uniform", Keys::new(0.0)), ("zipfian", Keys::new(0.99))] {
            let name = format!("leaderless, YCSB {}, {distribution}", workload.0);
            let mut rates = Comparison::new(name, rule, TABLES.len(), &[2]);
            while let Some(order) = rates.next_round() {
                for system in order {
                    rates.record(system, measure_throughput(&sessions[system], workload, &keys, duration).await?);
                    longest = longest.max(wait_for_catch_up(&nodes[0]).await?);
                }
            }
            let mut cells = vec![workload.0.to_owned(), distribution.to_owned()];
            cells.extend([0, 1, 2].map(|system| format!("{:.0}", rates.mean(system))));
            cells.extend([0, 1].map(|system| rates.ratio(system, 2).cell()));
            cells.extend([0, 1].map(|system| rates.interval_cell(system, 2)));
            table.row(cells);
        }
    }
    table.note(format!(
        "Geometric means of alternating rounds of {duration:.1?}. {} rows of {FIELDS} fields of {FIELD_BYTES} bytes, \
replicated on three nodes; {CLIENTS} clients spread over the nodes; prepared statements; scans of 1 to \
{MAX_SCAN_ROWS} rows. Quorums apply to both reads and writes, and 'all' reads the nearest replica. After each \
round, all replicas caught up within {longest:.2?}.",
        term::thousands(ROWS as u64),
    ));
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_frequency_follows_skew() {
        let hits = |skew| {
            let keys = Keys::new(skew);
            let mut hits = vec![0; ROWS as usize];
            (0..ROWS)
                .for_each(|step| hits[keys.key_at_quantile((f64::from(step) + 0.5) / f64::from(ROWS)) as usize] += 1);
            hits
        };
        assert!(hits(0.0).iter().all(|hits| *hits == 1));
        // The weights of the 10,000 ranks sum to 10.22.
        assert_eq!(hits(0.99)[0], 978);
    }
}
