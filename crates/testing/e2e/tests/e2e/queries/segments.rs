//! Tests for column segments and ANALYZE.
//!
//! The reference for every result is the row executor, which never reads segments. `ATOLL_SEGMENT_CRASH_SECONDS`
//! prolongs the crash test.

use atoll_e2e::budget;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, TINY_SEGMENTS};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TABLES: &str = "
    CREATE TABLE facts (id int PRIMARY KEY, kind int, price numeric(9, 2), day date, tag char(3), note text, x float8);
    CREATE INDEX ON facts (kind);
    CREATE TABLE kinds (id int PRIMARY KEY, name text);
    INSERT INTO kinds SELECT i, 'kind ' || i % 7 FROM generate_series(1, 50) i;
    INSERT INTO facts
    SELECT i, nullif(i % 50, 0), i % 97 / 4.0, date '2020-01-01' + i / 10, nullif(chr(97 + i / 3 % 3), 'c'),
        nullif('note ' || i % 31, 'note 5'), CASE i % 9 WHEN 0 THEN -'NaN'::float8 ELSE i % 9 - 4 END
    FROM generate_series(1, 400) i";

const QUERIES: [&str; 11] = [
    "SELECT * FROM facts ORDER BY id",
    "SELECT count(*) FROM facts WHERE price > 3 AND price <= 12.25 AND day < '2020-02-01'",
    "SELECT id FROM facts WHERE id > 17 AND id <= 333 AND tag IN ('a ', 'x') ORDER BY id",
    "SELECT tag, sum(price) FROM facts WHERE note IS NULL OR note LIKE '%2%' GROUP BY 1 ORDER BY 1",
    "SELECT sum(id) FROM facts WHERE x > 3 AND kind NOT IN (1, 9) AND id % 2 = 0",
    "SELECT id FROM facts WHERE tag IS NULL AND kind < id ORDER BY id LIMIT 7 OFFSET 90",
    "SELECT count(*) FROM (SELECT FROM facts WHERE tag = 'b' LIMIT 30) limited",
    "SELECT id FROM facts WHERE tag <> 'a' ORDER BY price DESC, id LIMIT 5",
    "SELECT f.id FROM facts f JOIN kinds k ON k.id = f.kind WHERE k.id + 0 = 3 AND f.price > 5 ORDER BY 1",
    "SELECT name, sum(price) FROM facts f JOIN kinds k ON k.id = f.kind WHERE name < 'kind 3' GROUP BY 1 ORDER BY 1",
    "SELECT count(*) FROM facts f JOIN kinds k ON k.id = f.id WHERE name = 'none'",
];

const SEGMENT_ROWS: &str = "SELECT sum(rows) FROM atoll.segments WHERE table_name = 'facts'";

fn analyzed_server() -> (Atoll, Client) {
    let atoll = Atoll::start_with_tiny_segments();
    let mut client = connect(&atoll);
    run(&mut client, TABLES);
    run(&mut client, "ANALYZE");
    assert_eq!(rows(&mut client, SEGMENT_ROWS), ["400"]);
    (atoll, client)
}

fn reference_results(client: &mut Client) -> Vec<Vec<String>> {
    run(client, "SET atoll.executor = rows");
    QUERIES.iter().map(|query| rows(client, query)).collect()
}

#[track_caller]
fn check_queries(client: &mut Client) {
    let expected = reference_results(client);
    check_results(client, expected);
}

#[track_caller]
fn check_results(client: &mut Client, expected: Vec<Vec<String>>) {
    run(client, "RESET atoll.executor; SET atoll.small_plans = off");
    for (query, expected) in QUERIES.iter().zip(expected) {
        assert_eq!(rows(client, query), expected, "{query}");
    }
}

/// Updates, deletes and inserts about one row in `step`.
fn change_rows(client: &mut Client, step: usize) {
    let sql = format!(
        "UPDATE facts SET price = price + 1, tag = 'a', day = '2019-01-01' WHERE id % {step} = 0;
         DELETE FROM facts WHERE id % {step} = 1;
         INSERT INTO facts SELECT i, 3, 9 FROM generate_series(-2, 420, {step}) i ON CONFLICT DO NOTHING"
    );
    run(client, &sql);
}

fn segment_files(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("segments")).expect("should list the segments");
    entries.flatten().map(|entry| entry.path()).collect()
}

#[test]
fn scans_follow_snapshots_and_own_writes() {
    let (atoll, mut writer) = analyzed_server();
    let plan = rows(&mut writer, &format!("EXPLAIN (INTERNAL) {}", QUERIES[1])).join("\n");
    assert!(plan.contains("columns=[], filter=") && !plan.contains("FilterExec"), "{plan}");
    let mut reader = connect(&atoll);
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    check_queries(&mut reader);
    run(&mut writer, "BEGIN");
    change_rows(&mut writer, 41);
    check_queries(&mut writer);
    run(&mut writer, "ALTER TABLE facts ADD extra int DEFAULT 1; ANALYZE facts; ROLLBACK");
    change_rows(&mut writer, 67);
    check_queries(&mut writer);
    check_queries(&mut reader);
}

#[test]
fn jsonb_in_segments_gives_the_results_of_rows() {
    const DOCUMENTS: &str = r#"
        CREATE TABLE docs (key jsonb PRIMARY KEY, id int, doc jsonb);
        INSERT INTO docs
        SELECT jsonb_build_array(i), i, CASE i % 11
            WHEN 0 THEN NULL WHEN 1 THEN to_jsonb(i) WHEN 2 THEN '["n", {"n": 1.0}]'
            WHEN 3 THEN '{"\n": "\u0001", "n": 1.0, "list": [[1], {"x": 7}]}'
            ELSE jsonb_build_object('n', i % 3, 'o', jsonb_build_object('s', repeat('é"', i % 50)),
                'list', jsonb_build_array(jsonb_build_object('x', i % 5), 'a', NULL)) END
        FROM generate_series(1, 300) i"#;
    let queries = [
        "SELECT *, doc::text, doc || key, coalesce(doc -> 'o', key) FROM docs ORDER BY id",
        "SELECT doc -> 'o', doc -> 'o' ->> 's', doc -> -1, doc #> '{list,0}', doc['list'][2] FROM docs ORDER BY id",
        "SELECT doc ? 'n', doc -> 'list' ?| '{a,b}', doc ?& '{n,o}', jsonb_typeof(doc -> 'n') FROM docs ORDER BY id",
        r#"SELECT doc FROM docs WHERE doc @> '{"n": 1, "list": [{}]}' ORDER BY id"#,
        "SELECT CASE WHEN jsonb_typeof(doc) = 'array' THEN to_jsonb(jsonb_array_length(doc)) END FROM docs ORDER BY id",
        "SELECT doc -> 'list', sum((doc ->> 'n')::numeric), count(DISTINCT doc) FROM docs GROUP BY 1 ORDER BY 1",
        "SELECT e, sum((e ->> 'x')::int) FROM docs, jsonb_array_elements(doc -> 'list') e GROUP BY 1 ORDER BY 1",
        "SELECT e, count(*) FROM docs, jsonb_array_elements_text(doc -> 'list') e GROUP BY 1 ORDER BY 1",
        "SELECT k, count(*) FROM docs, jsonb_object_keys(doc -> 'o') k GROUP BY 1 ORDER BY 1",
        "SELECT e.*, count(*) FROM docs, jsonb_each(doc) e WHERE id % 11 > 3 GROUP BY 1, 2 ORDER BY 1, 2",
        "SELECT e.*, count(*) FROM docs, jsonb_each_text(doc -> 'o') e GROUP BY 1, 2 ORDER BY 1, 2",
        "SELECT lag(doc) OVER (ORDER BY id), length((doc -> 'o')::text) FROM docs ORDER BY id",
        "SELECT jsonb_agg(doc -> 'list' ORDER BY id) FROM docs",
    ];
    let atoll = Atoll::start_with_tiny_segments();
    let mut client = connect(&atoll);
    run(&mut client, DOCUMENTS);
    run(&mut client, "ANALYZE docs");
    assert_eq!(rows(&mut client, "SELECT sum(rows) FROM atoll.segments WHERE table_name = 'docs'"), ["300"]);
    for remainder in [4, 5] {
        for query in queries {
            run(&mut client, "SET atoll.executor = rows");
            let expected = rows(&mut client, query);
            run(&mut client, "RESET atoll.executor; SET atoll.small_plans = off");
            assert_eq!(rows(&mut client, query), expected, "{query}");
        }
        // The changed rows are read as text, beside the binary form of the others.
        let update = format!("UPDATE docs SET doc = doc - 'n' WHERE id % 110 = {remainder} AND doc ? 'n' RETURNING id");
        assert_eq!(rows(&mut client, &update).len(), 3);
    }
    assert_eq!(expect_sql_error(&mut client, "SELECT sum(jsonb_array_length(doc)) FROM docs").0, "22023");
}

#[test]
fn crashes_during_builds_change_no_result() {
    let (mut atoll, mut client) = analyzed_server();
    let seed = Rng::fresh_seed();
    let started = Instant::now();
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let duration = budget("ATOLL_SEGMENT_CRASH_SECONDS", 0);
    for _ in (0..).take_while(|round| *round < 3 || started.elapsed() < duration) {
        change_rows(&mut client, 5 + rng.below(150));
        let analyze = std::thread::spawn(move || drop(client.query("ANALYZE facts")));
        std::thread::sleep(Duration::from_millis(rng.below(30) as u64));
        atoll.kill();
        analyze.join().expect("ANALYZE should end");
        atoll.restart().expect("should restart");
        client = connect(&atoll);
        check_queries(&mut client);
    }
}

#[test]
fn damaged_and_deleted_segments_are_replaced() {
    let (mut atoll, _) = analyzed_server();
    // The restart empties the cache of blocks.
    atoll.terminate().and_then(|()| atoll.restart()).expect("should restart");
    let mut client = connect(&atoll);
    assert_eq!(rows(&mut client, SEGMENT_ROWS), ["400"]);
    for (index, path) in segment_files(&atoll.data()).iter().enumerate() {
        let inverted: Vec<u8> = fs::read(path).expect("should read a segment").iter().map(|byte| !byte).collect();
        let damaged = match index % 3 {
            0 => fs::write(path, inverted),
            1 => fs::write(path, []),
            _ => fs::remove_file(path),
        };
        damaged.expect("should damage a segment");
    }
    let findings = rows(&mut client, "VERIFY TABLE kinds").join("\n");
    assert!(findings.contains("column segments"), "{findings}");
    check_queries(&mut client);
    await_query_result(&mut client, &format!("{SEGMENT_ROWS} AND (SELECT sum(price) FROM facts) > 0"), &["400"]);
    let findings = rows(&mut client, "VERIFY TABLE facts");
    assert_eq!(findings.len(), 1, "only the summary should remain: {findings:?}");
}

#[test]
fn analyze_needs_the_owner_and_changes_the_access_path() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    // These rows are too few for an automatic build.
    run(&mut client, TABLES);
    run(&mut client, "CREATE ROLE guest; GRANT ALL ON facts TO guest");
    for sql in ["VACUUM facts", "VACUUM (ANALYZE off)", "SET ROLE guest", "ANALYZE", "ANALYZE facts", "RESET ROLE"] {
        run(&mut client, sql);
    }
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.segments"), ["0"]);
    assert_eq!(expect_sql_error(&mut client, "ANALYZE missing").0, "42P01");
    run(&mut client, "DO $$ BEGIN ANALYZE facts; END $$");
    assert_eq!(rows(&mut client, SEGMENT_ROWS), ["400"]);

    run(&mut client, "INSERT INTO facts SELECT i, 99, 1 FROM generate_series(401, 34000) i");
    run(&mut client, "VACUUM ANALYZE facts");
    for (kind, uses_index, count) in [(7, true, "8"), (99, false, "33600")] {
        let query = format!("SELECT count(price) FROM facts WHERE kind = {kind}");
        let plan = rows(&mut client, &format!("EXPLAIN (INTERNAL) {query}")).join("\n");
        assert_eq!(plan.contains("by index"), uses_index, "{plan}");
        assert_eq!(rows(&mut client, &query), [count]);
    }
}

#[test]
fn default_tables_of_a_cluster_use_segments() {
    let cluster = Cluster::start_with(3, &|_| vec![(TINY_SEGMENTS, "1".to_owned())]);
    let mut client = connect(cluster.node(2));
    run(&mut client, &TABLES.replace("x float8)", "x float8) PARTITION BY HASH (id) WITH (fragments = 3)"));
    let analyzed = cluster.eventually("every fragment has segments", |client| {
        client.query("ANALYZE facts")?;
        let sql = "SELECT sum(rows) = 400 AND (SELECT reltuples FROM pg_class WHERE relname = 'facts') = 400
                   FROM (SELECT max(rows) AS rows FROM atoll.segments WHERE table_name = 'facts' GROUP BY fragment) s";
        Ok(client.query(sql)?.scalar() == Some("t"))
    });
    analyzed.expect("ANALYZE should reach all groups");
    change_rows(&mut client, 67);
    let (_standalone, mut reference) = analyzed_server();
    change_rows(&mut reference, 67);
    check_results(&mut client, reference_results(&mut reference));
}

#[test]
fn crashed_leader_keeps_its_segments_and_its_successor_builds_them() -> Result<(), Box<dyn std::error::Error>> {
    const LOG_LEVEL: &str = "warn,atoll=info,atoll_node::background::segment_lists=debug";
    const SCANNED_ROWS: &str = r#"atoll_scanned_rows_total{source="segments"}"#;
    let mut cluster = Cluster::start_with(3, &|_| vec![("ATOLL_LOG_LEVEL", LOG_LEVEL.to_owned())]);
    cluster.set_default_layout("together");
    let mut client = connect(cluster.node(1));
    run(&mut client, TABLES);
    run(&mut client, "INSERT INTO facts SELECT i, i % 50, i % 97 FROM generate_series(401, 30000) i");
    run(&mut client, "ANALYZE facts");
    assert_eq!(rows(&mut client, SEGMENT_ROWS), ["30000"], "only the leader has segments");
    let site = rows(&mut client, "SELECT site FROM atoll.segments WHERE table_name = 'facts'").concat();
    let group = rows(&mut client, "SELECT site FROM atoll.replicas WHERE table_name = 'facts'").concat();
    let leader: usize = rows(&mut client, &format!("SELECT node FROM atoll.sites WHERE name = '{site}'"))[0].parse()?;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    for follower in followers {
        cluster.wait_for_log_line(follower, &["noted the column segments of a member", &site])?;
    }
    let files = segment_files(&cluster.node(leader).data());
    assert_eq!(files.len(), 1);

    cluster.kill(leader);
    let built = format!("SELECT max(rows) FROM atoll.segments WHERE table_name = 'facts' AND site <> '{site}'");
    cluster.eventually("the new leader has segments without a scan", |client| {
        Ok(client.query(&built)?.scalar() == Some("30000"))
    })?;
    let mut client = connect(cluster.node(followers[0]));
    // This updates 30 rows, deletes 31 and inserts one.
    change_rows(&mut client, 997);
    let expected = reference_results(&mut client);
    check_results(&mut client, expected.clone());

    cluster.restart(leader)?;
    let current_leader = format!("SELECT leader FROM atoll.groups WHERE name = '{group}'");
    cluster.eventually("the restarted node leads again", |client| {
        Ok(client.query(&current_leader)?.scalar() == Some(site.as_str()))
    })?;
    let mut client = connect(cluster.node(leader));
    let kept = format!("SELECT rows, changed_rows FROM atoll.segments WHERE table_name = 'facts' AND site = '{site}'");
    assert_eq!(rows(&mut client, &kept), ["30000,62"]);
    check_results(&mut client, expected);
    cluster.eventually("the reports have read segments", |_| Ok(cluster.node(leader).counter(SCANNED_ROWS)? > 0))?;
    assert_eq!(segment_files(&cluster.node(leader).data()), files);
    Ok(())
}

#[test]
fn row_executor_reads_segments_unless_an_index_gives_the_order() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int)");
    run(&mut client, "INSERT INTO t SELECT i, -i FROM generate_series(1, 12000) i; ANALYZE");
    run(
        &mut client,
        "CREATE FUNCTION odd(n int) RETURNS bool STABLE LANGUAGE plpgsql AS 'BEGIN RETURN n % 2 <> 0; END'",
    );
    for (rest, reads_segments, id) in
        [("AND n + 7 = 0", true, "7"), ("ORDER BY n LIMIT 1", true, "11999"), ("ORDER BY id LIMIT 1", false, "1")]
    {
        let query = format!("SELECT id FROM t WHERE odd(n) {rest}");
        let plan = rows(&mut client, &format!("EXPLAIN (INTERNAL) {query}")).join("\n");
        assert_eq!(plan.contains("FragmentScan"), reads_segments, "{plan}");
        assert_eq!(rows(&mut client, &query), [id]);
    }
}
