//! Scans skip few deleted rows and old versions, however many a table has had. A delete scans few columns.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::thread;

const SKIPPED: &str = "atoll_storage_skipped_entries_total";

/// The entries that one run of a statement may skip on average. Passing all deleted rows would take at least 10,000.
const MAX_SKIPS: f64 = 500.0;

/// The number of jobs that are enqueued together while a queue ages.
const BATCH_JOBS: u32 = 5000;

/// Each queue's table, the order in which its jobs are taken, and the key of a new job, which sorts after the others.
const QUEUES: [(&str, &str, &str); 3] = [
    ("by_key", "ORDER BY id", "nextval('job_ids')"),
    ("by_key_backward", "ORDER BY id DESC", "-nextval('job_ids')"),
    ("by_time", "WHERE run_at < 'infinity' ORDER BY run_at", "nextval('job_ids')"),
];

/// Returns the entries that `work` skips for each of its `runs`. `skipped` reads the count of all nodes.
fn skips_per_run(skipped: &dyn Fn() -> f64, runs: u32, work: impl FnOnce()) -> f64 {
    let before = skipped();
    work();
    (skipped() - before) / f64::from(runs)
}

/// Lets a worker on each server enqueue `batch` jobs and then take as many, `rounds` times.
fn process(servers: &[&dyn Server], (table, order, id): (&str, &str, &str), rounds: u32, batch: u32) {
    let enqueue = format!("INSERT INTO {table} (id) SELECT {id} FROM generate_series(1, {batch})");
    let dequeue = format!(
        "DELETE FROM {table} WHERE id = ANY (ARRAY(SELECT id FROM {table} {order} LIMIT {batch} FOR UPDATE SKIP LOCKED))"
    );
    let work = |server: &dyn Server| {
        let client = &mut connect(server);
        run(client, "SET synchronous_commit = off");
        for _ in 0..rounds {
            run(client, &enqueue);
            run(client, &dequeue);
        }
    };
    thread::scope(|scope| {
        for &server in servers {
            scope.spawn(move || work(server));
        }
    });
}

/// Ages each queue by at least `jobs` under an open snapshot, and then takes single jobs.
fn check_queues(servers: &[&dyn Server], skipped: &dyn Fn() -> f64, jobs: u32) {
    let workers = servers.len() as u32;
    let client = &mut connect(servers[0]);
    run(client, "CREATE SEQUENCE job_ids; CREATE TABLE other AS SELECT 1 AS n");
    for (table, ..) in QUEUES {
        run(client, &format!("CREATE TABLE {table} (id bigint PRIMARY KEY, run_at timestamptz DEFAULT now())"));
    }
    run(client, "CREATE INDEX ON by_time (run_at)");
    let report = &mut connect(servers[0]);
    run(report, "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE other");
    for queue in QUEUES {
        let (table, order, _) = queue;
        process(&servers[..1], queue, jobs.div_ceil(BATCH_JOBS), BATCH_JOBS);
        // The first scans find the deleted rows.
        process(servers, queue, 10, 1);
        (0..2).for_each(|_| run(client, &format!("TABLE {table}")));
        let skips = skips_per_run(skipped, 50 * workers, || process(servers, queue, 50, 1));
        assert!(skips < MAX_SKIPS, "taking a job from {table} skips {skips} entries");

        run(client, &format!("DELETE FROM {table}"));
        let poll = format!("SELECT id FROM {table} {order} LIMIT 1");
        let skips = skips_per_run(skipped, 20, || (0..20).for_each(|_| assert!(rows(client, &poll).is_empty())));
        assert!(skips < MAX_SKIPS, "polling {table} skips {skips} entries");
    }
    assert!(skipped() > 0.0);
}

fn check_standalone_queues(jobs: u32) {
    let server = Atoll::start();
    let workers: [&dyn Server; 3] = [&server, &server, &server];
    check_queues(&workers, &|| server.metric(SKIPPED), jobs);
}

fn check_cluster_queues(jobs: u32) {
    let cluster = Cluster::start(3);
    let skipped = |id: usize| {
        let (_, metrics) = cluster.node(id).get("/metrics").expect("the node should respond");
        metrics.lines().find_map(|line| line.strip_prefix(SKIPPED)?.trim().parse::<f64>().ok()).unwrap_or(0.0)
    };
    let workers: [&dyn Server; 3] = [cluster.node(1), cluster.node(2), cluster.node(3)];
    check_queues(&workers, &|| skipped(1) + skipped(2) + skipped(3), jobs);
}

#[test]
fn worn_queues_skip_few_entries_on_one_server() {
    check_standalone_queues(BATCH_JOBS);
}

#[test]
fn worn_queues_skip_few_entries_in_a_cluster() {
    check_cluster_queues(BATCH_JOBS);
}

#[test]
#[ignore = "long tier: processes three million jobs"]
fn queues_skip_few_entries_after_a_million_jobs() {
    check_standalone_queues(1_000_000);
}

#[test]
#[ignore = "long tier: processes three million jobs on three nodes"]
fn queues_skip_few_entries_after_a_million_jobs_in_a_cluster() {
    check_cluster_queues(1_000_000);
}

#[test]
fn delete_scans_only_the_values_that_it_needs() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE TABLE jobs (id int PRIMARY KEY, state text, body text, n int)");
    run(client, "INSERT INTO jobs SELECT g, 'done', repeat('x', 500), -g FROM generate_series(1, 1000) g");
    // Only the batch executor reports the size of what it has read.
    run(client, "SET atoll.small_plans = off");
    let delete = "DELETE FROM jobs WHERE state = 'done'";
    for (returning, sizes) in [("", 1..100_000), ("RETURNING n", 1..100_000), ("RETURNING body", 500_000..u64::MAX)] {
        let plan = rows(client, &format!("BEGIN; EXPLAIN ANALYZE {delete} {returning}"));
        run(client, "ROLLBACK");
        let bytes = plan.iter().find_map(|line| line.strip_suffix(" bytes)")?.rsplit(' ').next()?.parse::<u64>().ok());
        assert!(bytes.is_some_and(|bytes| sizes.contains(&bytes)), "{plan:#?}");
    }
    let sums = format!("WITH d AS ({delete} RETURNING n, old.body) SELECT sum(n), sum(length(body)) FROM d");
    assert_eq!(rows(client, &sums), ["-500500,500000"]);
}
