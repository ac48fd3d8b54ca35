//! Tests of the indexes that have hidden columns: their constraints under concurrency, and their effect on queries.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;

/// Lets two transactions write conflicting rows. The second must wait for the first, and then fail.
fn second_writer_loses(first: &dyn Server, second: &dyn Server, placement: &str) {
    let mut winner = connect(first);
    let mut loser = connect(second);
    run(&mut loser, "SET lock_timeout = '20s'");
    for (constraint, sqlstate) in [
        ("CREATE UNIQUE INDEX ON t (upper(during)) WHERE room > 0", "23505"),
        ("ALTER TABLE t ADD UNIQUE (room) DEFERRABLE", "23505"),
        ("ALTER TABLE t ADD EXCLUDE USING gist (room WITH =, during WITH &&)", "23P01"),
    ] {
        println!("{constraint} with {placement}");
        run(
            &mut winner,
            &format!("CREATE TABLE t (id int PRIMARY KEY, room int, during int4range) WITH ({placement})"),
        );
        run(&mut winner, constraint);
        run(&mut winner, "BEGIN; INSERT INTO t VALUES (1, 1, '[1,5)')");
        std::thread::scope(|scope| {
            let result = scope.spawn(|| expect_sql_error(&mut loser, "INSERT INTO t VALUES (2, 1, '[4,5)')").0);
            // InnoDB refreshes its list of lock waits only after 100 ms without a reader.
            let is_waiting = "SELECT (SELECT count(*) > 0 FROM atoll.waits) FROM pg_sleep(0.12)";
            await_query_result(&mut connect(second), is_waiting, &["t"]);
            run(&mut winner, "COMMIT");
            assert_eq!(result.join().ok().as_deref(), Some(sqlstate));
        });
        run(&mut winner, "DROP TABLE t");
    }
}

#[test]
fn constraints_hold_across_nodes() {
    let cluster = Cluster::start(3);
    for placement in ["fragments = 3", "replication = 'all'"] {
        second_writer_loses(cluster.node(1), cluster.node(2), placement);
    }
}

#[test]
fn constraints_hold_on_every_engine() -> io::Result<()> {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[])?;
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, &format!("CREATE SITE my ENGINE mysql OPTIONS (url '{}')", mariadb.fresh_database()?));
    run(&mut client, "CREATE SITE m1; CREATE SITE m2; CREATE SITE m3");
    run(&mut client, "CREATE SITE members ENGINE quorum OPTIONS (members 'm1, m2, m3')");
    for site in ["pg", "my", "members"] {
        second_writer_loses(&atoll, &atoll, &format!("sites = '{site}'"));
    }
    Ok(())
}

#[test]
fn referenced_key_stops_being_deferrable() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (n int UNIQUE DEFERRABLE) WITH (fragments = 3); INSERT INTO t VALUES (1)");
    run(&mut client, "CREATE TABLE child (n int REFERENCES t (n)); INSERT INTO child VALUES (1)");
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO t VALUES (1)").0, "23505");
    assert_eq!(expect_sql_error(&mut client, "DELETE FROM t").0, "23503");
    assert_eq!(expect_sql_error(&mut client, "BEGIN; SET CONSTRAINTS t_n_key DEFERRED").0, "42809");
}

#[test]
fn index_is_not_built_from_an_outdated_snapshot() {
    let atoll = Atoll::start();
    let mut builder = connect(&atoll);
    let mut writer = connect(&atoll);
    run(&mut writer, "CREATE TABLE t (id int PRIMARY KEY, name text)");
    run(&mut builder, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM t");
    run(&mut writer, "INSERT INTO t VALUES (1, 'Al')");
    assert_eq!(expect_sql_error(&mut builder, "CREATE UNIQUE INDEX ON t (lower(name))").0, "40001");
    run(&mut writer, "CREATE UNIQUE INDEX ON t (lower(name))");
    assert_eq!(expect_sql_error(&mut writer, "INSERT INTO t VALUES (2, 'Bo'), (3, 'AL')").0, "23505");
    assert!(writer.detail_and_hint().contains("Key (lower(name))=(al) already exists."));
}

/// Returns a random condition. Each `#` stands for a small number.
fn condition(rng: &mut Rng) -> String {
    let forms = "a = #;a > #;a <= #;a <> #;# > a;a IN (#, #);a NOT IN (#, #);a IS NULL;b IS NOT NULL;b = #;(b = # OR a > #);\
                 a + b = #;a + b > #;a + # = #;tags @> '{#}';tags && '{#,#}';data @> '{\"k\": [#]}';data ? '#'";
    let forms: Vec<&str> = forms.split(';').collect();
    let parts: Vec<&str> = (0..=rng.below(2)).map(|_| *rng.pick(&forms)).collect();
    parts.join(" AND ").chars().map(|c| if c == '#' { *rng.pick(&['0', '1', '2', '3']) } else { c }).collect()
}

fn compare(client: &mut Client, sql: &str) {
    let [plain, indexed] = ["plain", "indexed"].map(|table| rows(client, &sql.replace("%t", table)));
    assert_eq!(indexed, plain, "{sql}");
}

#[test]
fn indexes_are_used_and_change_no_result() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let mut rng = Rng::new(1);
    let mut client = connect(&atoll);
    compare(
        &mut client,
        "CREATE TABLE %t (id int PRIMARY KEY, a int, b int, tags int[], data jsonb) WITH (fragments = 3)",
    );
    compare(
        &mut client,
        "INSERT INTO %t SELECT n, nullif(n % 5, 4), nullif(n % 7, 6), ARRAY[n % 4, n % 9], \
         jsonb_build_object('k', ARRAY[n % 11], n % 6, 0) FROM generate_series(1, 150) n",
    );
    for keys in ["((a + b))", "((a + 1)) WHERE b > 0", "USING gin (tags, data)", "(a DESC, b) INCLUDE (tags)", "(data)"]
    {
        run(&mut client, &format!("CREATE INDEX ON indexed {keys}"));
    }
    for filter in ["a + b = 1", "a + 1 = 2 AND b = 3", "tags @> '{1}'"] {
        let plan = rows(&mut client, &format!("EXPLAIN (INTERNAL) SELECT id FROM indexed WHERE {filter}")).concat();
        assert!(plan.contains("Scan on indexed (by index)"), "{plan}");
    }
    let orders = ["b", "b DESC", "a + b", "a + 1 DESC, b", "a DESC, b", "a NULLS FIRST, b DESC NULLS LAST"];
    for round in 0..20 {
        run(&mut client, &format!("CREATE INDEX part ON indexed (b, id) WHERE {}", condition(&mut rng)));
        let filter = condition(&mut rng);
        compare(&mut client, &format!("UPDATE %t SET a = b, b = a, tags = ARRAY[a, tags[1]] WHERE {filter}"));
        if round == 10 {
            atoll.kill();
            atoll.restart()?;
            client = connect(&atoll);
        }
        for _ in 0..20 {
            let filter = condition(&mut rng);
            let order = rng.pick(&orders);
            let limit = rng.pick(&[3, 50]);
            compare(&mut client, &format!("SELECT id, tags FROM %t WHERE {filter} ORDER BY {order}, id LIMIT {limit}"));
        }
        run(&mut client, "DROP INDEX part");
    }
    Ok(())
}

#[test]
fn mixed_order_reads_only_the_first_rows() {
    let cluster = Cluster::start(2);
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, a int, b int) WITH (fragments = 2)");
    run(&mut client, "INSERT INTO t SELECT n, n % 2, n FROM generate_series(1, 1000) n; CREATE INDEX ON t (a DESC, b)");
    // The condition fails for a row that ties with the first ones on the first key.
    let first = "SELECT b FROM t WHERE 1 / (b - 999) = 0 ORDER BY a DESC, b LIMIT 3";
    assert_eq!(rows(&mut client, first), ["1", "3", "5"]);
}
