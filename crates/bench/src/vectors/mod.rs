//! Compares `hnsw` indexes with those of pgvector: the build, and the search for the ten nearest vectors with filters,
//! changes, failures, fragments and more rows.
//!
//! Invariant: each search is timed at the same recall, or else the report shows the recall that it has reached.

mod data;
mod exact;
mod search;

use std::time::{Duration, Instant};

use atoll_cli::term;

use crate::comparison::Comparison;
use crate::error::{BenchError, unexpected};
use crate::local_cluster::{query_values, retry_until_ok, start_default_cluster, start_spread_cluster};
use crate::pgbench::{Options, vacuum_and_checkpoint};
use crate::ratio::INTERVAL;
use crate::report::{Table, ratio};
use crate::servers::{Process, Server};
use data::{DIMENSIONS, PARTS};
use exact::{Nearest, QUERIES};
use search::{INSERT_INTERVAL, RECALL, Search, keep_inserting};

const ALL_ROWS: &str = "true";
/// The factor by which the larger table has more rows.
const GROWTH: i32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A server, and the exact results of the searches in its table.
type Searched<'a> = (&'a Server, &'a Nearest);

/// Runs the benchmark on a table with `rows` vectors. `postgres` must have pgvector.
pub async fn run(postgres: &Server, rows: i32, options: &Options<'_>) -> Result<Vec<Table>, BenchError> {
    let mut report = Report::new(rows, options);
    let reference_seconds = load(postgres, rows, "").await?;
    let mut atoll = Server::atoll().await?;
    report.add_work("CREATE INDEX", load(&atoll, rows, "").await?, reference_seconds);
    let nearest = Nearest::among(0..rows);
    report.compare("all rows", [(&atoll, &nearest), (postgres, &nearest)], ALL_ROWS).await?;
    for (name, parts) in [("a fifth of the rows", PARTS / 5), ("a thousandth of the rows", 1)] {
        let nearest = Nearest::among((0..rows).filter(|id| id % PARTS < parts));
        report.compare(name, [(&atoll, &nearest), (postgres, &nearest)], &format!("part < {parts}")).await?;
    }

    let killed_at = Instant::now();
    process(&mut atoll)?.kill()?;
    process(&mut atoll)?.restart_if_exited()?;
    wait_for_graphs(&atoll).await?;
    report.add_work("restart after kill -9, until the graph is ready", killed_at.elapsed().as_secs_f64(), 0.0);
    let servers = [(&atoll, &nearest), (postgres, &nearest)];
    report.compare("after a crash of Atoll", servers, ALL_ROWS).await?;

    report.next_inserted_id = Some(rows);
    report.compare("during inserts", servers, ALL_ROWS).await?;
    report.next_inserted_id = None;
    for (server, _) in servers {
        query_values(server, &format!("DELETE FROM items WHERE id >= {rows}")).await?;
    }

    compare_sizes(&mut report, (&atoll, &nearest), rows).await?;
    compare_after_changes(&mut report, &atoll, (postgres, &nearest), rows).await?;
    drop(atoll);
    compare_clusters(&mut report, (postgres, &nearest), rows).await?;
    Ok(vec![report.searches, report.work])
}

/// Runs only the comparison of `rows` vectors with ten times as many.
pub async fn run_growth(rows: i32, options: &Options<'_>) -> Result<Vec<Table>, BenchError> {
    let mut report = Report::new(rows, options);
    let atoll = Server::atoll().await?;
    report.add_work("CREATE INDEX", load(&atoll, rows, "").await?, 0.0);
    compare_sizes(&mut report, (&atoll, &Nearest::among(0..rows)), rows).await?;
    Ok(vec![report.searches, report.work])
}

/// Replaces half of Atoll's rows. pgvector would take minutes for that, and search no faster afterwards.
async fn compare_after_changes(
    report: &mut Report<'_>,
    atoll: &Server,
    postgres: Searched<'_>,
    rows: i32,
) -> Result<(), BenchError> {
    let half = rows / 2;
    let started_at = Instant::now();
    query_values(atoll, &format!("DELETE FROM items WHERE id < {half}")).await?;
    data::copy(atoll, rows..rows + half).await?;
    wait_for_graphs(atoll).await?;
    report.add_work("replacing half of the rows, until the graph has them", started_at.elapsed().as_secs_f64(), 0.0);
    let nearest = Nearest::among(half..rows + half);
    report.compare("after half of Atoll's rows have changed", [(atoll, &nearest), postgres], ALL_ROWS).await
}

async fn compare_clusters(report: &mut Report<'_>, postgres: Searched<'_>, rows: i32) -> Result<(), BenchError> {
    let (_, nearest) = postgres;
    let nodes = start_spread_cluster(report.options.memory).await?;
    load(&nodes[0], rows, "").await?;
    report.compare("on twelve fragments and three nodes", [(&nodes[0], nearest), postgres], ALL_ROWS).await?;
    drop(nodes);

    let mut nodes = start_default_cluster(report.options.memory).await?;
    load(&nodes[0], rows, "WITH (fragments = 1, sites = 'default_2')").await?;
    // The second node leads that group.
    process(&mut nodes[1])?.kill()?;
    retry_until_ok(async || query_values(&nodes[0], "SELECT id FROM items WHERE id = 1").await).await?;
    report.compare("after a failover of Atoll", [(&nodes[0], nearest), postgres], ALL_ROWS).await
}

async fn compare_sizes(report: &mut Report<'_>, atoll: Searched<'_>, rows: i32) -> Result<(), BenchError> {
    let larger = Server::atoll().await?;
    report.add_work("CREATE INDEX on ten times the rows", load(&larger, GROWTH * rows, "").await?, 0.0);
    let nearest = Nearest::among(0..GROWTH * rows);
    report.compare("ten times the rows, compared with Atoll", [(&larger, &nearest), atoll], ALL_ROWS).await?;
    let graph = query_values(&larger, "SELECT sum(bytes)::int8 >> 20 FROM atoll.vector_indexes").await?.concat();
    let memory = format!(
        "With ten times the rows, the graph took {graph} MiB, and the server at most {} MiB of a budget of {} MiB.",
        larger.peak_resident_bytes().unwrap_or(0) >> 20,
        report.options.memory >> 20
    );
    term::eprint_line(format_args!("vectors: {memory}"));
    report.work.note(memory);
    Ok(())
}

fn process(server: &mut Server) -> Result<&mut Process, BenchError> {
    server.process.as_mut().ok_or_else(|| unexpected("the benchmark has not started this server"))
}

/// Creates and fills the table, and returns the seconds that building its index takes.
async fn load(server: &Server, rows: i32, layout: &str) -> Result<f64, BenchError> {
    term::eprint_line(format_args!("vectors: loading {rows} rows into {}", server.name));
    let mut client = server.target.connect().await?;
    client.query("CREATE EXTENSION vector").await?;
    client
        .query(&format!("CREATE TABLE items (id int PRIMARY KEY, part int, v vector({DIMENSIONS})) {layout}"))
        .await?;
    data::copy(server, 0..rows).await?;
    vacuum_and_checkpoint(server).await?;
    // pgvector builds much faster if its graph fits in memory.
    client.query(&format!("SET maintenance_work_mem = '{}MB'", 64 + rows / 400)).await?;
    let started_at = Instant::now();
    client.query("CREATE INDEX ON items USING hnsw (v vector_l2_ops)").await?;
    let seconds = started_at.elapsed().as_secs_f64();
    client.close().await;
    // Only Atoll has an HTTP port. Its statement also succeeds if a graph does not fit in memory.
    if server.http_port != 0 {
        wait_for_graphs(server).await?;
    }
    Ok(seconds)
}

/// Waits until the graphs of an Atoll server have all rows.
async fn wait_for_graphs(server: &Server) -> Result<(), BenchError> {
    let query = "SELECT CASE WHEN state = 'ready' AND pending_vectors > 0 THEN 'building' ELSE state END \
                 FROM atoll.vector_indexes";
    loop {
        let states = retry_until_ok(async || {
            let states = query_values(server, query).await?;
            if states.is_empty() { Err(unexpected("the index has no graph")) } else { Ok(states) }
        })
        .await?;
        match states.iter().map(String::as_str).find(|state| *state != "ready") {
            None => return Ok(()),
            Some("building") => tokio::time::sleep(POLL_INTERVAL).await,
            Some(state) => return Err(unexpected(format!("a graph has the state \"{state}\""))),
        }
    }
}

struct Report<'a> {
    options: &'a Options<'a>,
    searches: Table,
    work: Table,
    /// If set, another client inserts rows from this ID on while the searches are timed.
    next_inserted_id: Option<i32>,
}

impl<'a> Report<'a> {
    fn new(rows: i32, options: &'a Options<'a>) -> Self {
        let mut searches = Table::new(
            format!("The ten nearest of {} vectors with {DIMENSIONS} dimensions", term::thousands(rows as u64)),
            &["search", "Atoll, ms", "recall", "pgvector, ms", "recall", "ratio", INTERVAL, "fewest rows"],
        );
        searches.note(format!(
            "Geometric means of alternating rounds of {} s, with {QUERIES} prepared searches of one client. Lower is \
better. In parentheses is the least `hnsw.ef_search` that reaches a recall of {RECALL}. The inserts are {} ms apart.",
            options.round_seconds,
            INSERT_INTERVAL.as_millis()
        ));
        let work = Table::new("Building vector indexes", &["work", "Atoll, s", "pgvector, s", "ratio"]);
        Report { options, searches, work, next_inserted_id: None }
    }

    /// `reference_seconds` is 0 if pgvector has not done the same.
    fn add_work(&mut self, name: &str, seconds: f64, reference_seconds: f64) {
        let reference = if reference_seconds > 0.0 { format!("{reference_seconds:.1}") } else { "-".to_owned() };
        let cells = [name.to_owned(), format!("{seconds:.1}"), reference, ratio(seconds, reference_seconds)];
        term::eprint_line(format_args!("vectors: {}", cells.join(" | ")));
        self.work.row(cells);
    }

    /// Compares the search of the first server with that of the second.
    async fn compare(&mut self, name: &str, servers: [Searched<'_>; 2], condition: &str) -> Result<(), BenchError> {
        let mut searches = Vec::new();
        for (server, nearest) in servers {
            searches.push(Search::tune(server, condition, nearest).await?);
        }
        let duration = Duration::from_secs(self.options.round_seconds.into());
        let mut times = Comparison::new(format!("vectors, {name}"), self.options.rule, servers.len(), &[1]);
        let mut next_ids = [self.next_inserted_id; 2];
        while let Some(order) = times.next_round() {
            for system in order {
                let milliseconds = match &mut next_ids[system] {
                    None => searches[system].time(duration).await,
                    Some(next_id) => tokio::select! {
                        milliseconds = searches[system].time(duration) => milliseconds,
                        failure = keep_inserting(servers[system].0, next_id) => failure,
                    },
                };
                times.record(system, milliseconds?);
            }
        }
        let mut cells = vec![name.to_owned()];
        for (system, search) in searches.iter().enumerate() {
            cells.extend([format!("{:.2}", times.mean(system)), format!("{:.2} ({})", search.recall, search.breadth)]);
        }
        let fewest_rows = format!("{} / {}", searches[0].fewest_rows, searches[1].fewest_rows);
        cells.extend([times.ratio(0, 1).cell(), times.interval_cell(0, 1), fewest_rows]);
        term::eprint_line(format_args!("vectors: {}", cells.join(" | ")));
        self.searches.row(cells);
        Ok(())
    }
}
