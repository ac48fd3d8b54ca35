//! Searches one server for the ten nearest vectors, with the least effort that reaches the wanted recall.

use std::time::{Duration, Instant};

use tokio_postgres::{Client, Statement};

use super::data::{PARTS, Vector};
use super::exact::{LIMIT, Nearest, origins};
use crate::driver::{client_error, connect};
use crate::error::BenchError;
use crate::servers::Server;

pub(super) const RECALL: f64 = 0.95;
pub(super) const INSERT_INTERVAL: Duration = Duration::from_millis(10);

/// The values of `hnsw.ef_search` that are tried.
const BREADTHS: [u32; 12] = [10, 15, 20, 30, 40, 60, 80, 120, 200, 300, 500, 1000];

/// A prepared search.
pub(super) struct Search {
    client: Client,
    statement: Statement,
    origins: Vec<Vector>,
    pub(super) breadth: u32,
    /// The share of the nearest rows that the search finds.
    pub(super) recall: f64,
    /// The size of the smallest result.
    pub(super) fewest_rows: usize,
}

impl Search {
    /// Prepares a search among the rows that satisfy a condition, which has the exact results `nearest`.
    pub(super) async fn tune(server: &Server, condition: &str, nearest: &Nearest) -> Result<Search, BenchError> {
        let client = connect(&server.url(server.database())).await?;
        // Without this, pgvector filters only its first candidates.
        client.batch_execute("SET hnsw.iterative_scan = strict_order").await.map_err(client_error)?;
        let query = format!("SELECT id FROM items WHERE {condition} ORDER BY v <-> $1 LIMIT {LIMIT}");
        let statement = client.prepare(&query).await.map_err(client_error)?;
        let origins = origins().map(Vector::numbered).collect();
        let mut search = Search { client, statement, origins, breadth: 0, recall: 0.0, fewest_rows: 0 };
        for breadth in BREADTHS {
            search.client.batch_execute(&format!("SET hnsw.ef_search = {breadth}")).await.map_err(client_error)?;
            let results = search.run().await?;
            search.breadth = breadth;
            search.recall = nearest.recall(&results);
            search.fewest_rows = results.iter().map(Vec::len).min().unwrap_or(0);
            if search.recall >= RECALL {
                break;
            }
        }
        Ok(search)
    }

    /// Returns the IDs that the search finds for each origin.
    async fn run(&self) -> Result<Vec<Vec<i32>>, BenchError> {
        let mut results = Vec::new();
        for origin in &self.origins {
            let rows = self.client.query(&self.statement, &[origin]).await.map_err(client_error)?;
            results.push(rows.iter().map(|row| row.get::<_, i32>(0)).collect());
        }
        Ok(results)
    }

    /// Repeats the searches for some time, and returns the mean time of one in milliseconds.
    pub(super) async fn time(&self, duration: Duration) -> Result<f64, BenchError> {
        let started_at = Instant::now();
        let mut count = 0;
        while started_at.elapsed() < duration {
            count += self.run().await?.len();
        }
        Ok(started_at.elapsed().as_secs_f64() * 1e3 / count as f64)
    }
}

/// Inserts single rows, from the ID `next_id` on. It returns only with an error.
pub(super) async fn keep_inserting(server: &Server, next_id: &mut i32) -> Result<f64, BenchError> {
    let client = connect(&server.url(server.database())).await?;
    let insert = client.prepare("INSERT INTO items VALUES ($1, $2, $3)").await.map_err(client_error)?;
    let mut ticks = tokio::time::interval(INSERT_INTERVAL);
    loop {
        ticks.tick().await;
        let id = *next_id;
        *next_id += 1;
        client.execute(&insert, &[&id, &(id % PARTS), &Vector::numbered(id)]).await.map_err(client_error)?;
    }
}
