//! Tests that a snapshot of sharded tables is unaffected by other commits and by changes of layout, and that the old
//! versions that it needs are bounded.

use crate::limits::memory_budget;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, SHARDED};
use atoll_e2e::server::{Server, postgres_programs};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use atoll_e2e::wire::Client;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const SHORTEST_RETENTION: &str = "ALTER CLUSTER SET snapshot_retention = '1s'";
/// The time after which that retention has discarded the versions that no snapshot needs.
const DISCARD_TIME: Duration = Duration::from_secs(15);

/// Returns one primary key of a table for each of the three default groups.
pub(crate) fn keys_in_each_group(client: &mut Client, table: &str) -> [i32; 3] {
    let sql = format!(
        "SELECT min(id) FROM generate_series(1, 30) id JOIN atoll.replicas ON fragment = atoll.locate('{table}', id)
         GROUP BY site ORDER BY site"
    );
    let keys: Vec<i32> = rows(client, &sql).iter().filter_map(|key| key.parse().ok()).collect();
    keys.try_into().expect("the table should be in three groups")
}

/// Moves the fragment that has a primary key to the next default group, and returns its name.
pub(crate) fn move_fragment_of(client: &mut Client, table: &str, key: &str) -> String {
    let fragment = rows(client, &format!("SELECT atoll.locate('{table}', {key})")).concat();
    let next = format!("SELECT right(site, 1)::int % 3 + 1 FROM atoll.replicas WHERE fragment = '{fragment}'");
    let target = rows(client, &next).concat();
    run(client, &format!("MOVE FRAGMENT {fragment} TO default_{target}"));
    fragment
}

/// Creates a table of 30 rows, whose `n` is their `id`.
fn create(client: &mut Client, table: &str, placement: &str) {
    run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) {placement}; CREATE INDEX ON {table} (n)"));
    run(client, &format!("INSERT INTO {table} SELECT g, g FROM generate_series(1, 30) g"));
}

/// Checks that each access path and executor returns the rows that [`create`] has inserted.
#[track_caller]
fn assert_original_rows(client: &mut Client, table: &str) {
    assert_eq!(rows(client, &format!("SELECT n FROM {table} WHERE id = 1")), ["1"]);
    assert_eq!(rows(client, &format!("SELECT id FROM {table} WHERE n = 1")), ["1"]);
    assert_eq!(rows(client, &format!("SELECT n FROM {table} ORDER BY n DESC LIMIT 2")), ["30", "29"]);
    for small_plans in ["off", "on"] {
        run(client, &format!("SET LOCAL atoll.small_plans = {small_plans}"));
        assert_eq!(rows(client, &format!("SELECT count(*), sum(n) FROM {table}")), ["30,465"]);
    }
}

#[test]
fn readers_on_three_nodes_do_not_conflict_with_other_commits() -> std::io::Result<()> {
    let cluster = Cluster::start(3);
    let reader = &mut connect(cluster.node(2));
    let writer = &mut connect(cluster.node(3));
    create(writer, "quiet", SHARDED);
    create(writer, "busy", SHARDED);
    run(
        writer,
        "CREATE FUNCTION lookup(key int) RETURNS int STABLE LANGUAGE plpgsql AS
             'BEGIN PERFORM pg_sleep(0.1); RETURN (SELECT n FROM quiet WHERE id = key); END';
         CREATE TABLE ranges (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
         CREATE TABLE a_low PARTITION OF ranges FOR VALUES FROM (1) TO (11);
         CREATE TABLE a_middle PARTITION OF ranges FOR VALUES FROM (11) TO (21);
         CREATE TABLE a_top PARTITION OF ranges FOR VALUES FROM (21) TO (31);
         INSERT INTO ranges TABLE quiet",
    );
    let keys = keys_in_each_group(reader, "quiet");
    let write = "UPDATE busy SET n = n + 1";

    for level in ["REPEATABLE READ READ ONLY", "SERIALIZABLE READ ONLY DEFERRABLE"] {
        let total = rows(writer, "SELECT sum(n) FROM busy");
        run(reader, &format!("BEGIN ISOLATION LEVEL {level}"));
        for key in keys.iter().cycle().take(5) {
            assert_eq!(rows(reader, &format!("SELECT n FROM quiet WHERE id = {key}")), [key.to_string()]);
            run(writer, write);
        }
        assert_eq!(rows(reader, "SELECT sum(n) FROM busy"), total);
        run(reader, "COMMIT");
    }

    let mut write_once = || {
        run(writer, write);
        std::thread::sleep(Duration::from_millis(50));
    };
    std::thread::scope(|scope| {
        let lookups = scope.spawn(|| {
            for _ in 0..3 {
                run(reader, "BEGIN; SELECT n FROM quiet WHERE id = 1");
                let found = rows(reader, &format!("SELECT lookup(key) FROM unnest(ARRAY{keys:?}) key"));
                assert_eq!(found, keys.map(|key| key.to_string()));
                run(reader, "COMMIT");
            }
        });
        while !lookups.is_finished() {
            write_once();
        }
    });

    let program = postgres_programs().expect("PostgreSQL is installed");
    let file = tempfile::NamedTempFile::new()?;
    let mut dump =
        Command::new(program.join("pg_dump")).arg(cluster.url()).stdout(Stdio::from(file.reopen()?)).spawn()?;
    while dump.try_wait()?.is_none() {
        write_once();
    }
    assert!(dump.wait()?.success(), "pg_dump has failed");
    // All rows of `busy` have been incremented equally often, and the others never.
    let increment = |line: &str| {
        let (id, n) = line.split_once('\t')?;
        Some(n.parse::<i32>().ok()? - id.parse::<i32>().ok()?)
    };
    let mut increments: Vec<i32> = std::fs::read_to_string(file.path())?.lines().filter_map(increment).collect();
    increments.sort_unstable();
    assert_eq!(increments.chunk_by(|a, b| a == b).map(<[i32]>::len).collect::<Vec<_>>(), [60, 30]);
    Ok(())
}

#[test]
fn snapshots_on_three_nodes_survive_layout_changes_and_retention_until_the_disk_limit() {
    let cluster = Cluster::start(3);
    let admin = &mut connect(cluster.node(1));
    let tables = ["sharded", "plain"];
    run(admin, SHORTEST_RETENTION);
    create(admin, "sharded", SHARDED);
    create(admin, "plain", "");
    // One transaction reads the tables all along, and the other only at the end.
    let [mut early, mut late] = [2, 3].map(|id| connect(cluster.node(id)));
    run(&mut early, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1");
    run(&mut late, "BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY; SELECT 1");
    let mut change_and_check = |admin: &mut Client, table: &str| {
        run(admin, &format!("UPDATE {table} SET n = n + 100, id = CASE WHEN id > 20 THEN id + 10 ELSE id END"));
        assert_original_rows(&mut early, table);
    };
    tables.into_iter().for_each(|table| change_and_check(admin, table));
    let changed_at = Instant::now();

    let mut fragment = String::new();
    for _ in 0..2 {
        fragment = move_fragment_of(admin, "sharded", "1");
        change_and_check(admin, "sharded");
    }
    run(admin, &format!("SPLIT FRAGMENT {fragment}"));
    change_and_check(admin, "sharded");
    run(admin, "ALTER TABLE plain SET (fragments = 12)");
    await_query_result(admin, "SELECT count(DISTINCT site) FROM atoll.replicas WHERE table_name = 'plain'", &["3"]);
    change_and_check(admin, "plain");

    std::thread::sleep(DISCARD_TIME.saturating_sub(changed_at.elapsed()));
    tables.into_iter().for_each(|table| assert_original_rows(&mut late, table));
    for reader in [&mut early, &mut late] {
        run(reader, "COMMIT");
        assert_eq!(rows(reader, "SELECT sum(n), (SELECT sum(n) FROM plain) FROM sharded"), ["12465,6465"]);
    }

    open_snapshot_of_wide_table(admin, &mut late);
    exceed_disk_limit(admin, &mut late);
}

/// A statement takes its snapshot at its first read, which can be long after it was planned.
#[test]
fn statement_on_three_nodes_does_not_read_an_index_that_was_dropped_before_its_snapshot() {
    let cluster = Cluster::start(3);
    let reader = &mut connect(cluster.node(2));
    let writer = &mut connect(cluster.node(3));
    for (table, placement) in [("sharded", SHARDED), ("plain", "")] {
        create(writer, table, placement);
        run(writer, "SELECT pg_advisory_lock(1)");
        let sql = format!(
            "SELECT concat(pg_advisory_xact_lock(1), (SELECT id FROM {table} WHERE n = 105), '/',
                           (SELECT n FROM {table} WHERE id = 5))"
        );
        let result = std::thread::scope(|scope| {
            let query = scope.spawn(|| reader.query(&sql));
            await_query_result(writer, "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
            run(writer, &format!("DROP INDEX {table}_n_idx"));
            run(writer, &format!("UPDATE {table} SET n = n + 100"));
            run(writer, "SELECT pg_advisory_unlock(1)");
            query.join().expect("the reader should not panic")
        });
        match result {
            Ok(reply) => assert!(matches!(reply.scalar(), Some("5/105" | "/5")), "{table}: {:?}", reply.scalar()),
            Err(error) => assert_eq!(error.sqlstate(), Some("40001"), "{table}: {error}"),
        }
    }
}

/// Such inserts lock no row, and can be visible at the target of a move while they are only prepared at its source.
#[test]
#[ignore = "long tier: saturates the CPU for three nodes"]
fn moves_on_three_nodes_keep_concurrent_inserts_without_a_key() {
    let cluster = &Cluster::start(3);
    let admin = &mut connect(cluster);
    run(admin, "CREATE TABLE events (n int) WITH (fragments = 1, sites = 'default_1')");
    let inserted: usize = std::thread::scope(|scope| {
        let moves = Arc::new(scope.spawn(|| {
            (1..=12).for_each(|round| run(admin, &format!("MOVE FRAGMENT events TO default_{}", round % 3 + 1)));
        }));
        let writers = [1, 2, 3].map(|id| {
            let moves = moves.clone();
            let mut client = connect(cluster.node(id));
            scope.spawn(move || {
                let mut count = 0;
                while !moves.is_finished() {
                    run(&mut client, "INSERT INTO events VALUES (1)");
                    count += 1_usize;
                }
                count
            })
        });
        writers.into_iter().map(|writer| writer.join().expect("writer should not fail")).sum()
    });
    assert_eq!(rows(admin, "SELECT count(*) FROM events"), [inserted.to_string()]);
}

/// Replaces one megabyte.
const UPDATE_WIDE: &str = "UPDATE wide SET n = n + 1, pad = repeat(md5(id || '-' || n), 1100)";

fn open_snapshot_of_wide_table(writer: &mut Client, reader: &mut Client) {
    create(writer, "wide", SHARDED);
    run(writer, "ALTER TABLE wide ADD pad text");
    run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
}

/// Writes until the reader loses its snapshot. No write may fail, and no read may return newer rows.
fn exceed_disk_limit(writer: &mut Client, reader: &mut Client) {
    run(writer, "ALTER CLUSTER SET snapshot_disk_limit = '1MB'");
    let sum = "SELECT sum(n) FROM wide";
    let started = Instant::now();
    let error = loop {
        run(writer, UPDATE_WIDE);
        match reader.query(sum) {
            Ok(reply) => assert_eq!(reply.scalar(), Some("465")),
            Err(error) => break error,
        }
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "the limit has no effect");
        atoll_e2e::pause_polling(started);
    };
    assert_eq!(error.sqlstate(), Some("72000"), "{error}");
    assert!(reader.detail_and_hint().contains("snapshot_disk_limit"), "{}", reader.detail_and_hint());
    run(reader, "ROLLBACK");
    assert_eq!(rows(reader, sum), rows(writer, sum));
}

/// `ATOLL_SNAPSHOT_SECONDS` sets the time over which the writes are spread.
#[test]
#[ignore = "long tier: keeps a gigabyte of old versions on each of three nodes"]
fn old_versions_stay_within_the_budget_of_three_nodes() {
    let budget_mib = 768;
    let updates = 1000;
    let cluster = memory_budget::start(3, budget_mib);
    let writer = &mut connect(cluster.node(1));
    let reader = &mut connect(cluster.node(2));
    run(writer, SHORTEST_RETENTION);
    open_snapshot_of_wide_table(writer, reader);
    for update in 1..=updates {
        let started = Instant::now();
        run(writer, UPDATE_WIDE);
        if update % 100 == 0 {
            println!("update {update} took {:?}", started.elapsed());
            assert_original_rows(reader, "wide");
        }
        let interval = atoll_e2e::budget("ATOLL_SNAPSHOT_SECONDS", 60) / updates;
        std::thread::sleep(interval.saturating_sub(started.elapsed()));
    }
    exceed_disk_limit(writer, reader);
    let undo_bytes = |id: usize| {
        let (_, metrics) = cluster.node(id).get("/metrics").ok()?;
        metrics.lines().find_map(|line| line.strip_prefix("atoll_storage_undo_bytes "))?.parse::<f64>().ok()
    };
    let is_trimmed = |id: usize| undo_bytes(id).is_some_and(|bytes| bytes < 4e6);
    cluster.eventually("old versions are deleted", |_| Ok((1..=3).all(is_trimmed))).expect("the limit should hold");
    (1..=3).for_each(|id| memory_budget::assert_peak_below(cluster.node(id), budget_mib));
}
