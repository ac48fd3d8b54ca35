//! Tests databases, initial settings and the lifetime of temporary tables, which need new connections or a crash.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const TEMPORARY_TABLES: &str = "SELECT relname FROM pg_class WHERE relpersistence = 't' ORDER BY 1";

fn check_databases(server: &dyn Server) {
    let open = |user, database| Client::connect(server.address(), user, database);
    let rejection = |user, database| open(user, database).err().and_then(|error| error.sqlstate().map(str::to_owned));
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; CREATE TABLE t AS SELECT 1 AS id");
    run(&mut admin, "CREATE DATABASE shop OWNER ann");
    run(&mut admin, "REVOKE CONNECT ON DATABASE shop FROM PUBLIC; SELECT pg_advisory_lock(1)");
    run(&mut admin, "ALTER ROLE ann SET search_path = app, public; ALTER DATABASE shop SET search_path = other");
    assert_eq!(expect_sql_error(&mut admin, "CREATE DATABASE shop").0, "42P04");
    assert_eq!(rejection("bob", "shop").as_deref(), Some("42501"));

    let mut ann = open("ann", "shop").expect("the owner should connect");
    assert_eq!(expect_sql_error(&mut ann, "SELECT id FROM t").0, "42P01");
    run(&mut ann, "CREATE TABLE t AS SELECT 2 AS id; CREATE SCHEMA app; CREATE VIEW v AS SELECT id FROM t");
    assert_eq!(rows(&mut ann, "SELECT current_database() || id FROM app.v WHERE pg_try_advisory_lock(1)"), ["shop2"]);
    assert_eq!(rows(&mut admin, "SELECT count(*) FROM pg_class WHERE relname IN ('t', 'v')"), ["1"]);
    run(&mut ann, "CREATE SEQUENCE s");
    let sequence = rows(&mut ann, "SELECT 's'::regclass::oid").concat();
    for call in ["nextval(o)", "currval(o)", "setval(o, 7)", "pg_sequence_last_value(o)"] {
        let sql = format!("SELECT {call} FROM CAST({sequence} AS regclass) o");
        let (sqlstate, message) = expect_sql_error(&mut admin, &sql);
        assert!(message.contains(&format!("relation with OID {sequence}")), "{sql}: {sqlstate} {message}");
    }
    assert_eq!(rows(&mut ann, &format!("SELECT nextval({sequence})")), ["1"]);
    assert_eq!(expect_sql_error(&mut ann, "DROP DATABASE shop").0, "55006");

    run(&mut admin, "DROP DATABASE shop WITH (FORCE)");
    assert_eq!(rejection("ann", "shop").as_deref(), Some("3D000"));
    run(&mut admin, "DROP ROLE ann");
    assert_eq!(rows(&mut admin, "SELECT id FROM t"), ["1"]);
}

#[test]
fn databases_behave_like_postgres() {
    check_databases(&PostgreSql::start());
    check_databases(&Atoll::start());
}

#[test]
fn temporary_tables_end_with_their_session_or_node() {
    let mut cluster = Cluster::start(3);
    let [mut kept, mut closed, mut crashed] = [1, 2, 3].map(|node| connect(cluster.node(node)));
    run(&mut kept, "CREATE TEMP TABLE kept AS SELECT 1 AS id");
    // The dependency on the domain puts these tables in the shared catalog.
    run(&mut kept, "CREATE DOMAIN amount AS int");
    run(&mut closed, "CREATE TEMP TABLE closed (id serial PRIMARY KEY, n amount)");
    run(&mut crashed, "CREATE TEMP TABLE crashed AS SELECT 1::amount AS id");
    drop(closed);
    await_query_result(&mut kept, TEMPORARY_TABLES, &["crashed", "kept"]);
    cluster.kill(3);
    cluster.restart(3).expect("the node should restart");
    await_query_result(&mut kept, TEMPORARY_TABLES, &["kept"]);
    assert_eq!(rows(&mut kept, "SELECT id FROM kept"), ["1"]);
}
