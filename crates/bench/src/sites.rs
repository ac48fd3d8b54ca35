//! Benchmarks Atoll over two PostgreSQL servers, compared with one server alone and with `postgres_fdw` over both.
//!
//! Invariant: all variants read the same PostgreSQL tables, which Atoll uses in place as fragments (it adopts them).
//! The servers have prepared transactions enabled, for two-phase commit.

use std::time::Instant;

use atoll_cli::news::{Scale, Table as News};
use atoll_cli::term;

use super::BenchError;
use super::analytics::{difference, texts};
use super::copy;
use super::halves;
use super::pgbench::{self, Layout, Options, vacuum_and_checkpoint};
use super::report::Table;
use super::servers::Server;
use super::tpcb;
use crate::comparison::{Comparison, StoppingRule};
use crate::ratio::INTERVAL;
use crate::site_setup::{FRAGMENTS, ONE_SITE, connect, run_all, vacuum};

const TABLES: &str = include_str!("sites/tables.sql");
const ATOLL: &str = include_str!("sites/atoll.sql");
const POSTGRES_FDW: &str = include_str!("sites/postgres_fdw.sql");
const QUERIES: &str = include_str!("sites/queries.sql");

/// The `postgres_fdw` variants: default settings, and tuned as the PostgreSQL manual recommends. Each entry has a
/// database name, foreign server options and SQL that changes settings.
const VARIANTS: [(&str, &str, &str); 2] = [
    ("fdw", "", ""),
    (
        "fdw_tuned",
        ", fetch_size '10000', async_capable 'true', use_remote_estimate 'true'",
        "ALTER DATABASE fdw_tuned SET enable_partitionwise_aggregate = on;
         ALTER DATABASE fdw_tuned SET enable_partitionwise_join = on;",
    ),
];

/// Runs the external database benchmarks. `scale` is the size of the demo data, where 1 is a million rows in the table
/// `reads`.
pub async fn run(options: &Options<'_>, scale: f64) -> Result<Vec<Table>, BenchError> {
    let settings = ["max_prepared_transactions=100"];
    let a = options.baseline.start(&settings).await?;
    let b = options.baseline.start(&settings).await?;
    let atoll = Server::atoll().await?;
    for server in [&a, &b] {
        run_all(&mut server.target.connect().await?, "CREATE DATABASE site").await?;
        run_all(&mut connect(server, "site").await?, TABLES).await?;
    }
    let scaled = Scale::of(scale);
    let substitute = |sql: &str| {
        [
            (":a'", format!("{}'", a.url("site"))),
            (":b'", format!("{}'", b.url("site"))),
            (":port_a", a.port.to_string()),
            (":port_b", b.port.to_string()),
            (":half", (scaled.reads / 2).to_string()),
        ]
        .iter()
        .fold(sql.to_owned(), |sql, (name, value)| sql.replace(name, value))
    };
    run_all(&mut atoll.target.connect().await?, &substitute(ATOLL)).await?;
    let queries = compare(&a, &atoll, [&a, &b], scaled, &substitute(POSTGRES_FDW), options.rule).await?;

    let servers = [&atoll, &a];
    pgbench::fill(&a, Layout::default(), options.scale).await?;
    pgbench::fill(&atoll, Layout::all(ONE_SITE), options.scale).await?;
    run_all(&mut connect(&a, "site").await?, "VACUUM ANALYZE").await?;
    let title = format!("Point reads, scale {}, through Atoll vs. direct", options.scale);
    let point_reads = pgbench::measure(servers, &[pgbench::SELECT_ONLY], options, title)?;
    pgbench::fill(&atoll, Layout::all(FRAGMENTS), options.scale).await?;
    vacuum([&a, &b]).await?;
    let title = format!("pgbench, scale {}, two PostgreSQL servers vs. one", options.scale);
    let transactions = pgbench::measure(servers, &pgbench::RUNS, options, title)?;
    let by_layout = tpcb::measure(servers, [&a, &b], options).await?;
    pgbench::fill(&b, Layout::default(), options.scale).await?;
    let upper_bound = halves::measure([&a, &b], options)?;
    run_all(&mut atoll.target.connect().await?, "DROP TABLE reads").await?;
    let copy_results = copy::run(servers, FRAGMENTS, scale, options.rule).await?;
    Ok(vec![
        queries,
        point_reads,
        transactions,
        by_layout,
        upper_bound,
        copy_results.with_title("COPY into two PostgreSQL servers vs. one"),
    ])
}

/// Compares the queries on Atoll and on `postgres_fdw`, which runs in a database of server `a`.
async fn compare(
    a: &Server,
    atoll: &Server,
    sites: [&Server; 2],
    scale: Scale,
    postgres_fdw: &str,
    rule: StoppingRule,
) -> Result<Table, BenchError> {
    let mut client = atoll.target.connect().await?;
    for table in News::ALL {
        term::eprint_line(format_args!("sites: loading {}", table.name()));
        client.copy_start(&table.copy_statement()).await?;
        for batch in table.batches(scale) {
            client.copy_data(&batch.data).await?;
        }
        client.copy_end().await?;
    }
    vacuum(sites).await?;
    vacuum_and_checkpoint(a).await?;
    let mut clients = vec![client];
    for (database, options, settings) in VARIANTS {
        run_all(&mut a.target.connect().await?, &format!("CREATE DATABASE {database}")).await?;
        let mut fdw = connect(a, database).await?;
        run_all(&mut fdw, &postgres_fdw.replace(":options", options)).await?;
        run_all(&mut fdw, settings).await?;
        run_all(&mut fdw, "ANALYZE").await?;
        fdw.close().await;
        // Reconnect to pick up the database's settings.
        clients.push(connect(a, database).await?);
    }
    let mut table = Table::new(
        format!("Queries over two PostgreSQL servers, {} rows in reads", term::thousands(scale.reads)),
        &[
            "query",
            "Atoll, ms",
            "postgres_fdw, ms",
            "speedup",
            "tuned, ms",
            "speedup",
            "results",
            INTERVAL,
            "tuned, 95 % interval",
        ],
    );
    for (name, sql) in queries() {
        // These runs also warm the caches.
        let mut results = Vec::new();
        for client in &mut clients {
            results.push(texts(&client.query(sql).await?));
        }
        let mut millis = Comparison::new(format!("sites, {name}"), rule, clients.len(), &[0]);
        while let Some(order) = millis.next_round() {
            for system in order {
                let started = Instant::now();
                clients[system].query(sql).await?;
                millis.record(system, started.elapsed().as_secs_f64() * 1e3);
            }
        }
        let verdict = results[1..].iter().find_map(|other| difference(&results[0], other));
        let [atoll, untuned, tuned] = [0, 1, 2].map(|system| format!("{:.1}", millis.mean(system)));
        table.row([
            name.to_owned(),
            atoll,
            untuned,
            millis.ratio(1, 0).cell(),
            tuned,
            millis.ratio(2, 0).cell(),
            verdict.unwrap_or_else(|| "same".into()),
            millis.interval_cell(1, 0),
            millis.interval_cell(2, 0),
        ]);
    }
    table.note(
        "Geometric means of alternating rounds after one warm-up round, on one connection. postgres_fdw uses \
declarative partitions. The tuned variant adds fetch_size 10000, async_capable, use_remote_estimate, \
and partitionwise joins and aggregates.",
    );
    Ok(table)
}

/// Returns the queries, each named by the comment before it.
fn queries() -> impl Iterator<Item = (&'static str, &'static str)> {
    QUERIES.split("-- ").filter_map(|part| part.split_once('\n')).map(|(name, sql)| (name.trim(), sql.trim()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_query_has_a_name() {
        let queries: Vec<_> = super::queries().collect();
        assert_eq!(queries.len(), 3);
        assert!(queries.iter().all(|(name, sql)| !name.is_empty() && sql.starts_with("SELECT")));
    }
}
