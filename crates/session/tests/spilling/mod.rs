//! Queries that exceed the query memory must return what the row executor returns with enough memory.

mod row_executor;

use crate::world::{Client, TestResult, TestServer};
use atoll_session::WorkspaceOptions;

const SETUP: &str = "
    CREATE TABLE t (id int PRIMARY KEY, k bigint, few text, s text, d numeric(9, 2));
    INSERT INTO t SELECT g, nullif(g * 7 % 5003, 14), chr(97 + g % 3), repeat(md5((g % 4001)::text), 4), g / 8.0
    FROM generate_series(1, 6000) g";

const SPILLING: [&str; 11] = [
    "SELECT id FROM t ORDER BY s DESC, k NULLS FIRST, id LIMIT 3000 OFFSET 10",
    "SELECT a.id, b.id FROM t a JOIN t b ON a.s = b.s AND a.k < b.k ORDER BY 1, 2",
    "SELECT count(a.s), count(b.s), sum(a.d * b.d) FROM t a FULL JOIN t b ON a.id = b.k",
    "SELECT a.id, a.s < b.s FROM t a LEFT JOIN t b ON a.k + 3000 = b.id ORDER BY a.id",
    "SELECT sum(id) FROM t WHERE s NOT IN (SELECT s FROM t WHERE id < 3500)",
    "SELECT id FROM t ORDER BY s DESC, k NULLS FIRST, id",
    "SELECT count(*), sum(d), avg(id), min(k), max(few), count(DISTINCT k) FROM t GROUP BY s ORDER BY min(id)",
    "SELECT count(*) FROM (SELECT DISTINCT s, few FROM t) d",
    "SELECT max(s), sum(total - d) FROM (SELECT s, d, sum(d) OVER () AS total FROM t) w",
    "SELECT s, sum(d) OVER (PARTITION BY k), count(k) OVER (PARTITION BY few) FROM t ORDER BY id",
    "SELECT s, rank() OVER w, last_value(id) OVER w, max(k) OVER w FROM t
     WINDOW w AS (PARTITION BY few ORDER BY id ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING) ORDER BY id",
];

/// Queries that start again on the row executor.
const RESTARTING: [&str; 2] = [
    "SELECT count(DISTINCT s), count(DISTINCT k), sum(d) FROM t",
    "SELECT few, count(DISTINCT s) FILTER (WHERE id > 9), count(*) FROM t GROUP BY few ORDER BY few",
];

fn little_memory() -> WorkspaceOptions {
    WorkspaceOptions { memory_limit: 384 << 10, batch_size: 256, ..WorkspaceOptions::default() }
}

async fn start(options: WorkspaceOptions, setting: &str) -> TestResult<(TestServer, Client)> {
    let server = TestServer::with_workspace(options).await?;
    let mut client = server.session("atoll").await?;
    client.run(&format!("SET atoll.executor = rows; {SETUP}; RESET atoll.executor; SET {setting}")).await?;
    Ok((server, client))
}

#[tokio::test(flavor = "multi_thread")]
async fn results_do_not_depend_on_memory() -> TestResult {
    let (_server, mut reference) = start(WorkspaceOptions::default(), "atoll.executor = rows").await?;
    for always_parallel in [false, true] {
        let options = WorkspaceOptions { always_parallel, ..little_memory() };
        let (_server, mut client) = start(options, "atoll.small_plans = off").await?;
        for sql in SPILLING.into_iter().chain(RESTARTING) {
            println!("{sql}");
            let rows = client.run(sql).await.map_err(|error| format!("{sql}: {error}"))?;
            assert!(rows == reference.run(sql).await?, "{sql}");
        }
        for sql in SPILLING.into_iter().filter(|_| !always_parallel) {
            let plan = client.run(&format!("EXPLAIN (INTERNAL, ANALYZE) {sql}")).await?.join("\n");
            assert!(plan.contains("spilled="), "{sql}\n{plan}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_returns_the_start_of_the_sorted_rows() -> TestResult {
    const SETUP: &str = "
        CREATE TABLE t (a int, id int, n int, f float8, list int[], PRIMARY KEY (a, id));
        INSERT INTO t SELECT g / 70, g, nullif(g * 7 % 11, 3), ('{0,-0,NaN,-1,NULL}'::float8[])[1 + g % 5],
            ARRAY[nullif(g % 3, 0), g % 7] FROM generate_series(1, 300) g;
        SET atoll.small_plans = off";
    let options = WorkspaceOptions { always_parallel: true, batch_size: 16, ..WorkspaceOptions::default() };
    let server = TestServer::with_workspace(options).await?;
    let mut client = server.session("atoll").await?;
    client.run(SETUP).await?;
    for keys in ["n", "n DESC", "n NULLS FIRST, f", "nullif(n > 0, true)", "f DESC NULLS LAST", "f", "list", "a, n"] {
        let sql = format!("SELECT id FROM t ORDER BY {keys}, id DESC");
        let sorted = client.run(&sql).await?;
        for limit in [1, 16, 75, 301] {
            let rows = client.run(&format!("{sql} LIMIT {limit}")).await?;
            assert_eq!(rows, sorted[..sorted.len().min(limit)], "{sql} LIMIT {limit}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn spill_space_is_limited() -> TestResult {
    let options = WorkspaceOptions { spill_size: 100_000, ..little_memory() };
    let (_server, mut client) = start(options, "atoll.small_plans = off").await?;
    assert_eq!(client.error_sqlstate(SPILLING[1]).await, "53100");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tables_do_not_depend_on_the_executor() -> TestResult {
    const SOURCE: &str = "
        CREATE TYPE mood AS ENUM ('calm', 'sad');
        CREATE TABLE source AS SELECT id, k, few::char(3), s::varchar(200), d, d / 7 AS ratio, id % 2 = 0 AS even,
            id::float8 / 3 AS f, md5(s)::uuid AS u, jsonb_build_object('id', id, 'few', few) AS j, ARRAY[id, k] AS list,
            date '2030-01-01' + id AS day, timestamptz '2030-01-01' + id * interval '1 s' AS at, s::bytea AS bytes,
            id * interval '1 day' AS span, (enum_range(NULL::mood))[1 + id % 2] AS mood FROM t WHERE id <= 600";
    let (_server, mut client) = start(little_memory(), "atoll.small_plans = off").await?;
    client.run(SOURCE).await?;
    let queries = [
        "SELECT * FROM source",
        "SELECT id, j -> 'few' AS a, d * d AS b, day + 1 AS c, s::varchar(5), k, k AS again, NULL::int FROM source",
        "SELECT few, even, sum(d), avg(id), max(at), count(*) FROM source GROUP BY few, even",
        "SELECT id, s FROM source WHERE id < 0",
    ];
    for sql in queries {
        let mut tables = Vec::new();
        for executor in ["SET atoll.executor = rows", "RESET atoll.executor"] {
            client.run(&format!("{executor}; CREATE TABLE filled AS {sql}")).await?;
            tables.push(client.run("SELECT filled::text FROM filled ORDER BY 1").await?);
            client.run("DROP TABLE filled").await?;
        }
        let expected = client.run(&format!("SELECT q::text FROM ({sql}) q ORDER BY 1")).await?;
        assert!(tables[0] == expected && tables[1] == expected, "{sql}");
    }
    Ok(())
}
