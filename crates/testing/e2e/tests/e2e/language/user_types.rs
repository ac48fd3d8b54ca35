//! Tests user-defined types where SQL logic tests do not reach: COPY, drivers, restarts and concurrent DDL.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::sync::mpsc;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const TYPES: &str = "CREATE TYPE mood AS ENUM ('sad', 'happy'); CREATE DOMAIN positive AS int CHECK (VALUE > 0);
    CREATE TYPE pair AS (n int, t text)";
const TABLE: &str = "CREATE TABLE t (id positive PRIMARY KEY, m mood, p pair, r int4multirange, b varbit)";
const COPY_OUT: &str = "COPY (SELECT * FROM t ORDER BY m) TO STDOUT (FORMAT binary)";

#[test]
fn copy_has_the_formats_of_postgres_and_checks_values() -> TestResult {
    let postgres = PostgreSql::start();
    let mut atoll = Atoll::start();
    let mut reference = connect(&postgres);
    let mut client = connect(&atoll);
    run(&mut reference, &format!("{TYPES}; {TABLE}"));
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, &format!("{TYPES}; {TABLE} WITH (fragments = 2, sites = 'main, pg')"));
    for client in [&mut reference, &mut client] {
        run(client, "ALTER TYPE mood RENAME VALUE 'happy' TO 'glad'");
        client.copy_in("COPY t FROM STDIN", b"1\tglad\t(01,\"a b\")\t{(1,2],[3,)}\t1\n2\tsad\t(,)\t{}\t\\N\n")?;
        for (line, sqlstate) in [("0\tsad\n", "23514"), ("3\thappy\n", "22P02")] {
            let error = client.copy_in("COPY t (id, m) FROM STDIN", line.as_bytes()).expect_err("an invalid value");
            assert_eq!(error.sqlstate(), Some(sqlstate));
        }
    }
    let expected = reference.copy_out(COPY_OUT)?;
    assert_eq!(client.copy_out(COPY_OUT)?, expected);

    run(&mut client, "DELETE FROM t");
    client.copy_in("COPY t FROM STDIN (FORMAT binary)", &expected)?;
    atoll.kill();
    atoll.restart()?;
    let mut client = connect(&atoll);
    assert_eq!(client.copy_out(COPY_OUT)?, expected);
    assert_eq!(rows(&mut client, "SELECT id FROM t WHERE m = 'glad' AND m > 'sad'"), ["1"]);
    Ok(())
}

#[test]
fn a_driver_can_look_up_types() -> TestResult {
    use tokio_postgres::types::Kind;
    let atoll = Atoll::start();
    run(&mut connect(&atoll), &format!("{TYPES}; {TABLE}"));
    let options = format!("host=127.0.0.1 port={} user=atoll", atoll.address().port());
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (client, connection) = tokio_postgres::connect(&options, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let statement = client.prepare("SELECT p FROM t WHERE m = $1").await?;
        assert_eq!(*statement.params()[0].kind(), Kind::Enum(vec!["sad".into(), "happy".into()]));
        assert!(matches!(statement.columns()[0].type_().kind(), Kind::Composite(fields) if fields.len() == 2));
        Ok(())
    })
}

#[test]
fn a_new_constraint_of_a_domain_applies_to_writers_on_other_nodes() {
    let cluster = Cluster::start(3);
    let mut owner = connect(cluster.node(1));
    let mut writer = connect(cluster.node(2));
    run(&mut owner, &format!("{TYPES}; {TABLE}"));
    run(&mut writer, "INSERT INTO t VALUES (1)");
    run(&mut owner, "BEGIN; ALTER DOMAIN positive ADD CHECK (VALUE < 10)");
    let (done, result) = mpsc::channel();
    std::thread::spawn(move || done.send(expect_sql_error(&mut writer, "INSERT INTO t VALUES (10)").0));
    assert_eq!(result.recv_timeout(std::time::Duration::from_millis(200)), Err(mpsc::RecvTimeoutError::Timeout));
    run(&mut owner, "COMMIT");
    assert_eq!(result.recv().as_deref(), Ok("23514"));
}
