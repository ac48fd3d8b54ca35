//! On generated applications, Atoll's plans read about as few rows as PostgreSQL's, and every plan has the same result.

mod queries;
mod schema;

use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::{is_thorough, share};
use queries::QueryGenerator;
use schema::Schema;
use serde_json::Value;
use std::io;

const SWITCHES: [&str; 8] =
    ["seqscan", "indexscan", "indexonlyscan", "bitmapscan", "nestloop", "hashjoin", "mergejoin", "sort"];

/// The rows that the batch executor scans in the time in which the row executor fetches one through an index.
const COLUMN_ROWS_PER_FETCH: f64 = 8.0;

/// The size of a run.
struct Extent {
    schemas: u64,
    rows: i64,
    queries: usize,
}

impl Extent {
    const SAMPLE: Extent = Extent { schemas: 2, rows: 4000, queries: 100 };
    const THOROUGH: Extent = Extent { schemas: 8, rows: 20_000, queries: 250 };
}

/// Returns a connection to a new database that has the schema.
fn load(server: &dyn Server, database: &str, schema: &Schema) -> Client {
    let create = format!("CREATE DATABASE {database} TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'");
    run(&mut connect(server), &create);
    let mut client = Client::connect(server.address(), server.user(), database).expect("the database should exist");
    for statement in schema.statements() {
        run(&mut client, &statement);
    }
    client
}

fn analyze(client: &mut Client, query: &str) -> Value {
    let json = rows(client, &format!("EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) {query}")).concat();
    serde_json::from_str::<Value>(&json).expect("the plan should be JSON")[0].take()
}

/// Returns the rows that the scans of one of PostgreSQL's plans have read, before their filters.
fn rows_read_by_postgres(node: &Value) -> f64 {
    let number = |field: &str| node[field].as_f64().unwrap_or(0.0);
    let per_loop = number("Actual Rows") + number("Rows Removed by Filter") + number("Rows Removed by Index Recheck");
    let own = if node["Relation Name"].is_string() { per_loop * number("Actual Loops") } else { 0.0 };
    own + node["Plans"].as_array().into_iter().flatten().map(rows_read_by_postgres).sum::<f64>()
}

/// Describes the plan of a query if it reads much more than PostgreSQL's.
fn find_waste(atoll: &mut Client, postgres: &mut Client, query: &str) -> Option<String> {
    let analyzed = analyze(atoll, query);
    let read = analyzed["Rows Read"].as_f64().expect("the plan should count its rows");
    let work = if analyzed["Plan"]["Executor"] == "batches" { read / COLUMN_ROWS_PER_FETCH } else { read };
    let needed = rows_read_by_postgres(&analyze(postgres, query)["Plan"]);
    (work > 3.0 * needed + 100.0).then(|| {
        let plans = [atoll, postgres].map(|client| rows(client, &format!("EXPLAIN {query}")).join("\n"));
        format!("{query}\nAtoll read {read} rows:\n{}\nPostgreSQL read {needed}:\n{}\n", plans[0], plans[1])
    })
}

/// Checks the result of a query with all access paths, and without each of some.
fn check_results(atoll: &mut Client, postgres: &mut Client, query: &str, switches: &[&str]) {
    let expected = rows(postgres, query);
    assert_eq!(rows(atoll, query), expected, "{query}");
    for switch in switches {
        run(atoll, &format!("SET enable_{switch} = off"));
        assert_eq!(rows(atoll, query), expected, "without {switch}: {query}");
        run(atoll, &format!("RESET enable_{switch}"));
    }
}

fn compare_with_postgres(server: &dyn Server, extent: &Extent) {
    let reference = PostgreSql::start_with(&["max_parallel_workers_per_gather=0", "jit=off"]);
    let mut wasteful = Vec::new();
    for seed in 0..extent.schemas {
        let mut rng = Rng::new(seed);
        let schema = Schema::generate(&mut rng, extent.rows);
        let database = format!("application{seed}");
        let atoll = &mut load(server, &database, &schema);
        let postgres = &mut load(&reference, &database, &schema);
        let mut generator = QueryGenerator { rng, schema: &schema };
        for number in 0..extent.queries {
            let query = generator.query();
            check_results(atoll, postgres, &query, &share(SWITCHES, number, SWITCHES.len()));
            wasteful.extend(find_waste(atoll, postgres, &query).map(|plans| format!("seed {seed}: {plans}")));
        }
    }
    let queries = extent.schemas as usize * extent.queries;
    println!("{}\n{} of {queries} queries read too many rows", wasteful.join("\n"), wasteful.len());
    assert!(wasteful.len() * 100 <= queries, "more than 1 % of the queries read too many rows");
}

#[test]
fn standalone_server_reads_few_rows() {
    compare_with_postgres(&Atoll::start(), if is_thorough() { &Extent::THOROUGH } else { &Extent::SAMPLE });
}

#[test]
#[ignore = "long tier: repeats the standalone server's sample"]
fn cluster_reads_few_rows() -> io::Result<()> {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    compare_with_postgres(cluster.node(2), &Extent::SAMPLE);
    Ok(())
}
