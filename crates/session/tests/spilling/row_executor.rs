//! The operators of the row executor must return the same rows whether or not they spill.

use super::{little_memory, start};
use crate::world::TestResult;
use atoll_session::WorkspaceOptions;

const ROW_EXECUTOR: &str = "atoll.executor = rows";

/// Checks that each query spills with little memory, and returns the same rows in the same order as with enough.
async fn check(queries: &[&str]) -> TestResult {
    let (_server, mut reference) = start(WorkspaceOptions::default(), ROW_EXECUTOR).await?;
    let (_server, mut spilling) = start(little_memory(), ROW_EXECUTOR).await?;
    let (_server, mut diskless) = start(WorkspaceOptions { spill_size: 1000, ..little_memory() }, ROW_EXECUTOR).await?;
    for sql in queries {
        let expected = reference.run(sql).await.map_err(|error| format!("{sql}: {error}"))?;
        let rows = spilling.run(sql).await.map_err(|error| format!("{sql}: {error}"))?;
        assert!(!rows.is_empty() && rows == expected, "{sql}");
        assert_eq!(diskless.error_sqlstate(sql).await, "53100", "{sql}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sorts_and_windows_spill() -> TestResult {
    check(&[
        "SELECT * FROM t ORDER BY few DESC",
        "SELECT id FROM t ORDER BY s DESC, k NULLS FIRST LIMIT 3000 OFFSET 10",
        // The runs are too many and too wide for one merge. Only a sort key is computed before the sort.
        "SELECT g FROM generate_series(1, 50) g ORDER BY g % 3, repeat('x', 400000 + g % 2)",
        "SELECT id, rank() OVER w, lag(s) OVER w, sum(d) OVER (w RANGE 50 PRECEDING) FROM t
         WINDOW w AS (PARTITION BY few, id % 2 ORDER BY k / 3)",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_and_unfinished_statements_free_their_files() -> TestResult {
    // A sort writes about 1 MB.
    let options = WorkspaceOptions { spill_size: 3 << 20, ..little_memory() };
    let (_server, mut client) = start(options, ROW_EXECUTOR).await?;
    for _ in 0..5 {
        assert_eq!(client.error_sqlstate("SELECT s FROM t ORDER BY 1 / (5999 - id)").await, "22012");
        let unfinished = "SELECT s FROM (SELECT s FROM t ORDER BY few OFFSET 0) q WHERE s > '' LIMIT 1";
        assert_eq!(client.run(unfinished).await?.len(), 1);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_and_locking_loops_of_routines_spill() -> TestResult {
    const FUNCTION: &str = "
        CREATE FUNCTION walk() RETURNS text LANGUAGE plpgsql AS $$
        DECLARE plain SCROLL CURSOR FOR SELECT id, s FROM t ORDER BY id;
            locking CURSOR FOR SELECT id, s FROM t ORDER BY id FOR UPDATE;
            r record; n int := 0; moved int; seen text := '';
        BEGIN
            OPEN plain;
            FETCH ABSOLUTE 5000 FROM plain INTO r; seen := seen || r.id;
            FETCH PRIOR FROM plain INTO r; seen := seen || ' ' || r.id;
            MOVE FORWARD ALL FROM plain; GET DIAGNOSTICS moved = ROW_COUNT; seen := seen || ' ' || moved;
            FETCH FIRST FROM plain INTO r; seen := seen || ' ' || r.id;
            OPEN locking;
            DELETE FROM t WHERE id IN (1, 3000, 3001);
            MOVE FORWARD 2998 FROM locking;
            FETCH locking INTO r; seen := seen || ' ' || r.id;
            FOR r IN SELECT * FROM t FOR UPDATE LOOP n := n + length(r.s) / 128; END LOOP;
            RETURN seen || ' ' || n;
        END $$";
    let (_server, mut client) = start(little_memory(), ROW_EXECUTOR).await?;
    client.run(FUNCTION).await?;
    assert_eq!(client.run("SELECT walk()").await?, ["5000 4999 1001 1 3002 5997"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn distinct_and_set_operations_spill() -> TestResult {
    check(&[
        "SELECT DISTINCT s FROM t",
        "SELECT DISTINCT ON (s) s, id, d FROM t ORDER BY s DESC, k",
        "SELECT s FROM t UNION SELECT upper(s) FROM t WHERE id > 5000",
        "SELECT s FROM t EXCEPT SELECT s FROM t WHERE id % 4001 > 500",
        "SELECT s FROM t EXCEPT ALL SELECT s FROM t WHERE id > 1000",
        "SELECT s FROM t INTERSECT SELECT s FROM t WHERE id % 4001 > 500",
        "SELECT s FROM t INTERSECT ALL SELECT s FROM t WHERE id > 1000",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregates_spill() -> TestResult {
    // Spilling changes the order of the groups. A sort would spill by itself, so some queries return a checksum.
    check(&[
        "SELECT count(*), sum(hashtext(q::text)) FROM (
           SELECT s, string_agg(id::text, ','), sum(d) FILTER (WHERE k > 999), array_agg(k ORDER BY k), count(*)
           FROM t GROUP BY s) q",
        "SELECT count(*), sum(hashtext(q::text)) FROM (
           SELECT s, few, grouping(s, few), count(DISTINCT k), min(id) FROM t GROUP BY CUBE (s, few)) q",
        "SELECT few, count(DISTINCT s), md5(string_agg(s, '' ORDER BY k / 9)), count(DISTINCT k) FILTER (WHERE id < 2),
           percentile_disc(0.3) WITHIN GROUP (ORDER BY d), dense_rank('8') WITHIN GROUP (ORDER BY s)
         FROM t GROUP BY few",
        // The last group is both deferred and too large.
        "SELECT count(*), sum(n) FROM (
           SELECT count(DISTINCT s || g) AS n FROM t, generate_series(1, 2) g
           GROUP BY CASE WHEN id < 3000 THEN s END) q",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn common_tables_spill() -> TestResult {
    check(&[
        "WITH w AS MATERIALIZED (SELECT * FROM t) (SELECT * FROM w LIMIT 4000) UNION ALL SELECT * FROM w",
        "WITH w AS MATERIALIZED (SELECT * FROM t) SELECT s, (SELECT max(s) FROM w WHERE id > 5990) FROM w",
        "WITH RECURSIVE r (id, s, n) AS (SELECT id, s, 0 FROM t UNION ALL SELECT id, upper(s), n + 1 FROM r WHERE n < 2)
         SELECT * FROM r",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_spill() -> TestResult {
    check(&[
        "SELECT a.id, b.id FROM t a JOIN t b ON a.s = b.s AND a.k <= b.k",
        "SELECT a.id, b.s FROM t a LEFT JOIN t b ON a.k + 3000 = b.k",
        "SELECT a.id, b.id, b.s FROM t a FULL JOIN t b ON a.k = b.k * 2 AND a.few <> b.few ORDER BY 1, 2",
        // A right join would hash its empty side instead.
        "SELECT count(a.id), count(b.s) FROM (SELECT * FROM t WHERE id < 0) a FULL JOIN t b ON a.s = b.s",
        // All right rows have the same key. The sum keeps the planner from indexing them.
        "SELECT g, b.s FROM generate_series(0, 2) g LEFT JOIN t b ON b.k + 0 < g * 100",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_fetch_spills() -> TestResult {
    const DECLARE: &str = "BEGIN; DECLARE c CURSOR FOR SELECT id, s FROM t; MOVE 10 IN c";
    let (_server, mut client) = start(little_memory(), ROW_EXECUTOR).await?;
    let all = client.run("SELECT id, s FROM t").await?;
    client.run(DECLARE).await?;
    assert!(client.run("FETCH 5500 FROM c").await? == all[10..5510]);
    assert!(client.run("FETCH BACKWARD 2000 FROM c").await?.iter().eq(all[3509..5509].iter().rev()));
    assert!(client.run("FETCH 9000 FROM c").await? == all[3510..]);

    let (_server, mut diskless) = start(WorkspaceOptions { spill_size: 1000, ..little_memory() }, ROW_EXECUTOR).await?;
    diskless.run(&format!("{DECLARE}; SAVEPOINT s")).await?;
    assert_eq!(diskless.error_sqlstate("FETCH 5500 FROM c").await, "53100");
    // The cursor must not continue after the rows that the client has missed.
    diskless.run("ROLLBACK TO s").await?;
    assert_eq!(diskless.error_sqlstate("FETCH c").await, "55000");
    Ok(())
}
