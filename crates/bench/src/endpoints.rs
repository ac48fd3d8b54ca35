//! Benchmarks an endpoint against the same statement sent to `POST /query`, and against a small axum and tokio-postgres
//! service in front of PostgreSQL.
//!
//! Invariant: each is measured with one client over one connection. The service has its own threads, as a separate
//! process would.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Path;
use axum::routing::get;
use hyper::StatusCode;
use serde_json::{Value, json};

use super::http::Http;
use super::pgbench::{self, Options};
use super::report::{Table, median};
use super::servers::Server;
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::ratio::INTERVAL;

const TABLE: &str = "
DROP TABLE IF EXISTS posts CASCADE;
CREATE TABLE posts (id int PRIMARY KEY, author int NOT NULL, content text NOT NULL);
INSERT INTO posts SELECT i, i % 1000, 'Hello World, for the ' || i || 'th time!' FROM generate_series(0, 9999) g(i);
CREATE INDEX ON posts (author);";

const QUERIES: [(&str, &str); 2] = [
    ("a post by its key", "SELECT id, content FROM posts WHERE id = $1"),
    ("the last 10 posts of an author", "SELECT id, content FROM posts WHERE author = $1 ORDER BY id DESC LIMIT 10"),
];

/// Number of events posted individually.
const EVENTS: u32 = 1000;

/// Runs the benchmark.
pub async fn run([atoll, postgres]: [&Server; 2], options: &Options<'_>) -> Result<Table, BenchError> {
    for server in [atoll, postgres] {
        server.target.connect().await?.query(TABLE).await?;
        pgbench::vacuum_and_checkpoint(server).await?;
    }
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let url = postgres.url(postgres.database());
    // The thread ends with the process. If the service fails, the requests to it fail.
    std::thread::spawn(move || {
        tokio::runtime::Runtime::new().map(|runtime| runtime.block_on(run_baseline_service(listener, &url)).is_ok())
    });
    let header = ["request", "endpoint, µs", "POST /query, µs", "axum and PostgreSQL, µs", "time ratio", INTERVAL];
    let mut table = Table::new("Endpoints", &header);
    for (query_index, (name, query)) in QUERIES.into_iter().enumerate() {
        let endpoint = format!("CREATE ENDPOINT GET '/{query_index}/{{n}}' AS {}", query.replace("$1", ":n"));
        atoll.target.connect().await?.query(&endpoint).await?;
        let mut micros = Comparison::new(format!("endpoints, {name}"), options.rule, 3, &[2]);
        while let Some(order) = micros.next_round() {
            for variant in order {
                let mut http = Http::connect(if variant == 2 { port } else { atoll.http_port }).await?;
                let started_at = Instant::now();
                let mut requests = 0u32;
                while started_at.elapsed() < Duration::from_secs(options.round_seconds.into()) {
                    let n = requests % 1000;
                    match variant {
                        1 => http.post("/query", &json!({"query": query, "params": [n]})).await?,
                        _ => http.get(&format!("/{query_index}/{n}")).await?,
                    };
                    requests += 1;
                }
                micros.record(variant, started_at.elapsed().as_secs_f64() * 1e6 / f64::from(requests));
            }
        }
        let [endpoint, query, service] = [0, 1, 2].map(|variant| format!("{:.0}", micros.mean(variant)));
        table.row([name.to_owned(), endpoint, query, service, micros.ratio(0, 2).cell(), micros.interval_cell(0, 2)]);
    }
    let latencies = measure_event_latencies(atoll).await?;
    table.note(format!(
        "Geometric means of alternating rounds of {} s with one client. Latency from the POST of an event to the \
GET that returns its row: {:.1} ms (median of {EVENTS}; {:.1} ms at the 99th percentile).",
        options.round_seconds,
        median(&latencies),
        latencies[latencies.len() * 99 / 100]
    ));
    Ok(table)
}

/// Returns the sorted latencies in milliseconds from each POST until its row is visible.
async fn measure_event_latencies(atoll: &Server) -> Result<Vec<f64>, BenchError> {
    let application = "CREATE TOPIC posted (id int); CREATE ENDPOINT POST '/posts' AS INSERT INTO posted VALUES (:id);
        CREATE CONSUMER posted ON posted AS INSERT INTO posts SELECT id, 0, 'Hello World!' FROM posted";
    atoll.target.connect().await?.query(application).await?;
    let mut http = Http::connect(atoll.http_port).await?;
    let mut latencies = vec![];
    for id in 10_000..10_000 + EVENTS {
        let started_at = Instant::now();
        http.post("/posts", &json!({"id": id})).await?;
        while !http.get(&format!("/0/{id}")).await?.contains(&b'{') {}
        latencies.push(started_at.elapsed().as_secs_f64() * 1e3);
    }
    latencies.sort_by(f64::total_cmp);
    Ok(latencies)
}

/// Runs a hand-written HTTP service that is equivalent to the endpoints.
async fn run_baseline_service(listener: std::net::TcpListener, url: &str) -> Result<(), Box<dyn std::error::Error>> {
    let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    let client = Arc::new(client);
    let mut router = axum::Router::new();
    for (query_index, (_, query)) in QUERIES.iter().enumerate() {
        let client = client.clone();
        let statement = client.prepare(query).await?;
        let handler = move |Path(n): Path<i32>| async move {
            let rows = client.query(&statement, &[&n]).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
            let posts = rows.iter().map(|row| json!({"id": row.get::<_, i32>(0), "content": row.get::<_, &str>(1)}));
            Ok::<_, StatusCode>(axum::Json(posts.collect::<Value>()))
        };
        router = router.route(&format!("/{query_index}/{{n}}"), get(handler));
    }
    listener.set_nonblocking(true)?;
    Ok(axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await?)
}
