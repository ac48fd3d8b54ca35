//! Each statement takes the route that EXPLAIN shows and the metric counts, unless `atoll.disabled_routes` names it.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;

const SCHEMA: &str = "
    CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int);
    INSERT INTO t SELECT g, g, g FROM generate_series(1, 20) g;
    CREATE TABLE log (n int);
    CREATE FUNCTION touch(int) RETURNS void LANGUAGE plpgsql AS 'BEGIN UPDATE t SET n = n WHERE id = $1; END';
    CREATE FUNCTION fill() RETURNS int LANGUAGE plpgsql AS
      'DECLARE total int := 0;
       BEGIN FOR i IN 1..5 LOOP INSERT INTO log VALUES (i); total := total + i; END LOOP; RETURN total; END'";

/// A route, the setting that it needs, a client's statement that takes it, and the result.
const STATEMENTS: [(&str, &str, &str, &[&str]); 6] = [
    ("point", "", "SELECT n FROM t WHERE id = 7", &["7"]),
    ("point", "", "UPDATE t SET n = 7 WHERE id = 7", &[]),
    ("lookup", "", "SELECT n FROM t WHERE code = 7", &["7"]),
    ("lookup", "", "SELECT n FROM t WHERE id = 7 FOR UPDATE", &["7"]),
    ("batches", "SET atoll.small_plans = off", "SELECT sum(n) FROM t", &["210"]),
    ("cache", "SET atoll.cache_ttl = '10min'", "SELECT max(n) FROM t", &["20"]),
];

fn runs(server: &Atoll, route: &str) -> f64 {
    server.metric(&format!("atoll_statement_routes_total{{route=\"{route}\"}}"))
}

/// Returns the route that EXPLAIN prints with these options.
fn explained(client: &mut Client, options: &str, sql: &str) -> String {
    let plan = rows(client, &format!("EXPLAIN ({options}) {sql}"));
    let route = plan.iter().find_map(|line| line.strip_prefix("Route: "));
    route.unwrap_or_else(|| panic!("the route is missing: {plan:#?}")).to_owned()
}

/// Runs a statement four times, and checks that it takes a route exactly while that is not disabled.
#[track_caller]
fn assert_optional(server: &Atoll, client: &mut Client, route: &str, statement: impl Fn(&mut Client)) {
    for disabled in [route, ""] {
        run(client, &format!("SET atoll.disabled_routes = '{disabled}'"));
        let before = runs(server, route);
        // The first run fills the result cache.
        statement(client);
        statement(client);
        assert_eq!(runs(server, route) > before, disabled.is_empty(), "{route} without '{disabled}'");
    }
}

#[test]
fn statements_take_their_routes_unless_those_are_disabled() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, SCHEMA);
    for (route, setting, sql, expected) in STATEMENTS {
        run(client, &format!("RESET ALL; {setting}"));
        assert_eq!(explained(client, "COSTS OFF", sql), route, "{sql}");
        // ANALYZE must run the statement, so it bypasses the cache.
        assert_eq!(explained(client, "ANALYZE", sql), if route == "cache" { "rows" } else { route }, "{sql}");
        assert_optional(&server, client, route, |client| assert_eq!(rows(client, sql), expected, "{sql}"));
        run(client, &format!("SET atoll.disabled_routes = '{route}'"));
        for options in ["COSTS OFF", "ANALYZE"] {
            assert_eq!(explained(client, options, sql), "rows", "{sql}");
        }
    }
}

#[test]
fn routines_and_copy_obey_the_setting() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, SCHEMA);
    for route in ["scalar", "postponed_insert"] {
        assert_optional(&server, client, route, |client| assert_eq!(rows(client, "SELECT fill()"), ["15"]));
    }
    assert_optional(&server, client, "point", |client| run(client, "SELECT touch(7)"));
    assert_optional(&server, client, "bulk", |client| {
        client.copy_in("COPY log FROM STDIN", b"1\n2\n").expect("COPY should succeed");
    });
    assert_eq!(rows(client, "SELECT count(*) || ' ' || sum(n) FROM log"), ["48 132"]);
}

#[test]
fn analyze_shows_the_route_that_follows_a_declined_one() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, SCHEMA);
    // The evaluator locks a row that OFFSET skips, and a lookup would not.
    let skipping = "SELECT n FROM t WHERE id = 7 OFFSET 1 FOR UPDATE";
    assert_eq!(explained(client, "ANALYZE", skipping), "rows");
    assert_eq!(explained(client, "COSTS OFF", "CREATE TABLE copied AS SELECT n FROM t WHERE id = 7"), "rows");
}

#[test]
fn setting_rejects_unknown_routes_and_the_last_one() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    for value in ["'point, shortcut'", "'rows'"] {
        assert_eq!(expect_sql_error(client, &format!("SET atoll.disabled_routes = {value}")).0, "22023", "{value}");
    }
    run(client, "SET atoll.disabled_routes = 'point', 'lookup'");
    assert_eq!(rows(client, "SHOW atoll.disabled_routes"), ["point, lookup"]);
}

#[test]
fn every_statement_locks_the_tables_of_its_locking_clauses() {
    let server = Atoll::start();
    let holder = &mut connect(&server);
    let other = &mut connect(&server);
    run(holder, SCHEMA);
    // It locks no row, so only the table's lock can conflict.
    let query = "SELECT n FROM t WHERE n < 0";
    for statement in
        ["#", "DECLARE c CURSOR FOR #", "CREATE TABLE copied AS #", "EXPLAIN ANALYZE #", "COPY (#) TO STDOUT"]
    {
        for clause in ["", "FOR UPDATE"] {
            let sql = statement.replace('#', &format!("{query} {clause}"));
            run(holder, "BEGIN");
            if sql.starts_with("COPY") {
                holder.copy_out(&sql).expect("COPY should succeed");
            } else {
                run(holder, &sql);
            }
            let locked = other.query("BEGIN; SET LOCAL lock_timeout = 200; LOCK TABLE t IN EXCLUSIVE MODE");
            let sqlstate = locked.as_ref().err().and_then(|error| error.sqlstate());
            assert_eq!(sqlstate, (!clause.is_empty()).then_some("55P03"), "{sql}");
            run(other, "ROLLBACK");
            run(holder, "ROLLBACK");
        }
    }
}

#[test]
fn explain_shows_a_call_on_a_node_without_the_rows() -> io::Result<()> {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let first = &mut connect(cluster.node(1));
    run(first, SCHEMA);
    let leader = "SELECT s.node FROM atoll.replicas r JOIN atoll.groups g ON g.name = r.site
                  JOIN atoll.sites s ON s.name = g.leader WHERE r.table_name = 't'";
    let leader: usize = rows(first, leader).concat().parse().map_err(io::Error::other)?;
    let remote = &mut connect(cluster.node(leader % 3 + 1));
    let update = "UPDATE t SET n = 7 WHERE id = 7";
    assert_eq!(explained(remote, "COSTS OFF", update), "call");
    run(remote, "SET atoll.disabled_routes = 'call'");
    assert_eq!(explained(remote, "COSTS OFF", update), "point");
    Ok(())
}
