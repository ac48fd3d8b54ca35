//! Tests that exact values survive every way into, through and out of storage. `tests/slt/exact_columns.slt` tests
//! their semantics.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, rows, run, verify_findings};
use atoll_e2e::wire::Client;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const COLUMNS: &str = "k numeric PRIMARY KEY, n numeric, wide numeric(45,2), span interval, doc jsonb, grid numeric[]";

/// Rows in the text format of COPY, in key order.
const ROWS: &str = "\
-Infinity\tNaN\t\\N\t-178000000 years\tnull\t{}
-0.00000000000000000000000000000000000000010\t0.000\t0.10\t24:00:00\t[1.0, 1.00]\t[-1:0]={1.10,NULL}
1.50\t2.50\t1000000000000000000000000000000000000000000.01\t3000000:00:00\t{\"a\": 1.50}\t{{1,2.0},{NaN,4}}
10\t\\N\t\\N\t\\N\t\\N\t\\N
";

fn create(client: &mut Client, table: &str, placement: &str) -> TestResult {
    run(client, &format!("CREATE TABLE {table} ({COLUMNS}) {placement}"));
    client.copy_in(&format!("COPY {table} FROM STDIN"), ROWS.as_bytes())?;
    Ok(())
}

fn dump(client: &mut Client, table: &str) -> TestResult<String> {
    Ok(String::from_utf8(client.copy_out(&format!("COPY (SELECT * FROM {table} ORDER BY k) TO STDOUT"))?)?)
}

/// Changes only the scale of one value, and returns the table's new rows.
fn rescale(client: &mut Client, table: &str) -> String {
    run(client, &format!("UPDATE {table} SET n = 2.5000 WHERE k = 1.5"));
    ROWS.replace("2.50", "2.5000")
}

fn assert_verified(client: &mut Client) {
    assert_eq!(verify_findings(client, "VERIFY ALL"), [""; 0]);
}

#[test]
fn binary_copy_matches_postgresql() -> TestResult {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut client = connect(&atoll);
    let mut reference = connect(&postgres);
    create(&mut reference, "t", "")?;
    assert_eq!(dump(&mut reference, "t")?, ROWS);
    let infinite = "ALTER TABLE t ADD d date DEFAULT 'infinity', ADD z timestamptz DEFAULT '-infinity'";
    run(&mut reference, infinite);
    run(&mut client, &format!("CREATE TABLE t ({COLUMNS}); {infinite}"));

    client.copy_in("COPY t FROM STDIN (FORMAT binary)", &reference.copy_out("COPY t TO STDOUT (FORMAT binary)")?)?;
    let expected = dump(&mut reference, "t")?;
    assert_eq!(dump(&mut client, "t")?, expected);
    run(&mut reference, "TRUNCATE t");
    reference.copy_in("COPY t FROM STDIN (FORMAT binary)", &client.copy_out("COPY t TO STDOUT (FORMAT binary)")?)?;
    assert_eq!(dump(&mut reference, "t")?, expected);
    Ok(())
}

#[test]
fn parameters_are_stored_exactly() -> TestResult {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE TABLE t ({COLUMNS}) WITH (fragments = 3)"));
    for line in ROWS.lines() {
        let values: Vec<_> = line.split('\t').map(|value| (value != "\\N").then_some(value)).collect();
        client.execute("INSERT INTO t VALUES ($1, $2, $3, $4, $5, $6)", &values)?;
    }
    assert_eq!(dump(&mut client, "t")?, ROWS);

    // 1.500: the number of digits, the weight, the sign, the scale, and the digits in base 10,000.
    let number = [2_u16, 0, 0, 3, 1, 5000].map(u16::to_be_bytes).concat();
    let span = [i64::MAX, 0].map(i64::to_be_bytes).concat();
    client.execute_typed("UPDATE t SET n = $1, span = $2 WHERE k = $1", &[], true, &[Some(&number), Some(&span)])?;
    assert_eq!(rows(&mut client, "SELECT k, n, span FROM t WHERE k = 1.5"), ["1.50,1.500,2562047788:00:54.775807"]);
    Ok(())
}

#[test]
fn every_replication_mode_keeps_values_across_a_crash() -> TestResult {
    let mut atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE SITE a; CREATE SITE b");
    let mut expected = vec![];
    for (table, mode) in [("copied", "'all'"), ("grouped", "'quorum'"), ("merged", "'leaderless', write_quorum = 3")] {
        create(&mut client, table, &format!("WITH (fragments = 2, replicas = 3, replication = {mode})"))?;
        run(&mut client, &format!("CREATE INDEX ON {table} (n)"));
        run(&mut client, &format!("SPLIT FRAGMENT {table}_0"));
        expected.push((table, rescale(&mut client, table)));
    }
    atoll.kill();
    atoll.restart()?;
    let mut client = connect(&atoll);
    for (table, expected) in expected {
        assert_eq!(dump(&mut client, table)?, expected, "{table}");
        assert_eq!(rows(&mut client, &format!("SELECT k, n FROM {table} WHERE n = 2.5")), ["1.50,2.5000"], "{table}");
    }
    assert_verified(&mut client);
    Ok(())
}

#[test]
fn values_cross_nodes() -> TestResult {
    let cluster = Cluster::start_spread(2);
    let mut first = connect(cluster.node(1));
    let mut second = connect(cluster.node(2));
    create(&mut first, "t", "")?;
    let expected = rescale(&mut second, "t");
    assert_eq!(dump(&mut first, "t")?, expected);
    assert_eq!(rows(&mut second, "SELECT sum(k), sum(n) FROM t WHERE k > 0"), ["11.50,2.5000"]);
    Ok(())
}

#[test]
fn values_move_and_replicate_between_engines() -> TestResult {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[])?;
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, &format!("CREATE SITE my ENGINE mysql OPTIONS (url '{}')", mariadb.fresh_database()?));
    create(&mut client, "moved", "WITH (sites = 'main', replication = 'all')")?;
    for site in ["pg", "my", "main"] {
        run(&mut client, &format!("MOVE FRAGMENT moved TO {site}"));
        assert_eq!(dump(&mut client, "moved")?, ROWS, "{site}");
    }
    create(&mut client, "copied", "WITH (sites = 'main, pg, my', replication = 'all')")?;
    let expected = rescale(&mut client, "copied");
    // Reads take turns among the replicas.
    for _ in 0..3 {
        assert_eq!(dump(&mut client, "copied")?, expected);
    }
    assert_verified(&mut client);
    Ok(())
}

#[test]
fn imported_tables_are_exact_and_verify_compares_scales() -> TestResult {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut client = connect(&atoll);
    let mut site = connect(&postgres);
    create(&mut site, "imported", "")?;
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, "IMPORT FOREIGN SCHEMA public LIMIT TO (imported) FROM SERVER pg");
    assert_eq!(dump(&mut client, "imported")?, ROWS);

    create(&mut client, "t", "WITH (sites = 'main, pg', replication = 'all')")?;
    let replica = rows(&mut site, "SELECT relname FROM pg_class WHERE relname ~ '^f[0-9]+$' AND relkind = 'r'");
    rescale(&mut site, &format!("atoll.{}", replica[0]));
    let report = rows(&mut client, "VERIFY TABLE t");
    assert!(report[0].starts_with("t,t,pg,different,(k)=(1.50),"), "{report:#?}");
    Ok(())
}
