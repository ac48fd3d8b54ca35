//! Tests when a statement reads the clock and the settings: for its timestamps, and for the values of its literals.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Protocol;
use tokio_postgres::NoTls;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const SCHEMA: &str = "
    CREATE TYPE stamped AS (n int, d date);
    CREATE TABLE t (id int PRIMARY KEY, same bool);
    INSERT INTO t VALUES (1, false);
    CREATE FUNCTION lookup(value text) RETURNS text LANGUAGE plpgsql AS 'BEGIN PERFORM FROM t; RETURN value; END'";

const OTHER_SETTINGS: &str =
    "SET DateStyle = 'ISO, DMY'; SET TimeZone = 'Asia/Tokyo'; SET IntervalStyle = sql_standard";
const FIRST_SETTINGS: &str = "SET DateStyle = 'ISO, MDY'; SET TimeZone = 'UTC'; SET IntervalStyle = postgres";

/// Each is a text that does not depend on the settings, except through its literal.
const VALUES: [&str; 8] = [
    "'03/04/2030'::date::text",
    "extract(epoch FROM '2030-03-04 12:00'::timestamptz)::text",
    "extract(epoch FROM interval '-1 2:00:00')::text",
    "'12:00'::timetz::text",
    "'{03/04/2030}'::date[]::text",
    "'[03/04/2030,)'::daterange::text",
    "'(1,03/04/2030)'::stamped::text",
    "extract(epoch FROM 'now'::timestamptz)::text",
];

/// The second form is a call that a cluster can ship.
fn queries() -> Vec<String> {
    let forms = |value: &str| [format!("SELECT {value} FROM t WHERE id < 5"), format!("SELECT lookup({value})")];
    VALUES.into_iter().flat_map(forms).collect()
}

fn check_prepare(server: &dyn Server) {
    let client = &mut connect(server);
    for query in queries() {
        run(client, FIRST_SETTINGS);
        run(client, &format!("PREPARE p AS {query}"));
        let expected = rows(client, "EXECUTE p");
        run(client, OTHER_SETTINGS);
        assert_ne!(rows(client, &query), expected, "{query}");
        assert_eq!(rows(client, "EXECUTE p"), expected, "{query}");
        assert_ne!(rows(client, &query), expected, "{query}");
        run(client, "DEALLOCATE p");
    }
    run(client, FIRST_SETTINGS);
    run(client, "PREPARE p (date) AS SELECT '03/04/2030'::date AS fixed, $1 AS given");
    run(client, OTHER_SETTINGS);
    run(client, "CREATE TABLE copied AS EXECUTE p ('03/04/2030')");
    assert_eq!(rows(client, "SELECT fixed || ' ' || given FROM copied"), ["2030-03-04 2030-04-03"]);
    run(client, "DROP TABLE copied");
}

async fn check_parse_message(server: &dyn Server) -> TestResult {
    let address = server.address();
    let options =
        format!("host={} port={} user={} dbname={}", address.ip(), address.port(), server.user(), server.database());
    let (client, connection) = tokio_postgres::connect(&options, NoTls).await?;
    tokio::spawn(connection);
    for query in queries() {
        client.batch_execute(FIRST_SETTINGS).await?;
        let statement = client.prepare(&query).await?;
        let expected: String = client.query_one(&statement, &[]).await?.get(0);
        client.batch_execute(OTHER_SETTINGS).await?;
        assert_eq!(client.query_one(&statement, &[]).await?.get::<_, String>(0), expected, "{query}");
        assert_ne!(client.query_one(query.as_str(), &[]).await?.get::<_, String>(0), expected, "{query}");
    }
    Ok(())
}

fn check_timestamps(server: &dyn Server, protocols: &[Protocol]) {
    const SAME: &str = "now() = statement_timestamp()";
    let client = &mut connect(server);
    for &protocol in protocols {
        let mut value = |sql: &str| client.run(sql, protocol).expect(sql).scalar().map(str::to_owned);
        assert_eq!(value(&format!("SELECT {SAME} AND 'now' = now()")).as_deref(), Some("t"));
        assert_eq!(value(&format!("SELECT {SAME} FROM t WHERE id < 5")).as_deref(), Some("t"));
        assert_eq!(value(&format!("SELECT lookup(({SAME})::text)")).as_deref(), Some("true"));
        value(&format!("UPDATE t SET same = ({SAME}) WHERE id = 1"));
        assert_eq!(value("SELECT same FROM t").as_deref(), Some("t"));
        value("UPDATE t SET same = false");
        value("BEGIN");
        assert_eq!(value("SELECT now() < statement_timestamp()").as_deref(), Some("t"));
        value("COMMIT");
    }
    // The statements of one query string arrive together.
    run(client, &format!("BEGIN; SELECT 1; UPDATE t SET same = ({SAME}); COMMIT"));
    assert_eq!(rows(client, "SELECT same FROM t"), ["t"]);
}

async fn check_all(server: &dyn Server, protocols: &[Protocol]) -> TestResult {
    check_prepare(server);
    check_timestamps(server, protocols);
    check_parse_message(server).await
}

#[tokio::test]
async fn statements_read_the_clock_and_the_settings_like_postgres() -> TestResult {
    let postgres = PostgreSql::start();
    run(&mut connect(&postgres), SCHEMA);
    // PostgreSQL reads the clock again for each message of the extended protocol.
    check_all(&postgres, &[Protocol::Simple]).await?;
    let atoll = Atoll::start();
    run(&mut connect(&atoll), SCHEMA);
    check_all(&atoll, &[Protocol::Simple, Protocol::Extended]).await
}

#[tokio::test]
async fn every_node_reads_the_clock_and_the_settings_alike() -> TestResult {
    let cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), SCHEMA);
    // At least one of two nodes ships its statements.
    for node in [1, 2] {
        check_all(cluster.node(node), &[Protocol::Simple, Protocol::Extended]).await?;
    }
    Ok(())
}
