//! A role sees nothing of a database on which it lacks CONNECT.

use super::admin_and_ann;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const OBJECTS: &str = "
    CREATE SCHEMA secret_schema; COMMENT ON SCHEMA secret_schema IS 'secret';
    CREATE TYPE secret_type AS ENUM ('secret');
    CREATE FUNCTION secret_function(a text DEFAULT 'secret') RETURNS text RETURN 'secret';
    COMMENT ON FUNCTION secret_function IS 'secret';
    CREATE TABLE secrets (secret text PRIMARY KEY CHECK (secret <> '')) PARTITION BY LIST (secret);
    CREATE TABLE secret_part PARTITION OF secrets FOR VALUES IN ('secret');
    COMMENT ON COLUMN secrets.secret IS 'secret';
    CREATE INDEX ON secrets (lower(secret));
    CREATE TRIGGER secret BEFORE UPDATE ON secrets FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
    CREATE VIEW secret_view AS SELECT 'secret';
    CREATE MATERIALIZED VIEW secret_summary AS SELECT 'secret' AS v;
    CREATE SEQUENCE secret_sequence;
    INSERT INTO secrets VALUES ('secret');
    GRANT ALL ON secrets, secret_sequence TO PUBLIC";

const OIDS: &str = "SELECT array_agg(oid) FROM (SELECT oid FROM pg_class UNION SELECT oid FROM pg_proc
    UNION SELECT oid FROM pg_type UNION SELECT oid FROM pg_constraint UNION SELECT oid FROM pg_trigger
    UNION SELECT oid FROM pg_namespace) o WHERE oid >= 16384";

const CALLS: &str = "pg_get_functiondef(o) pg_get_function_arguments(o) pg_get_function_sqlbody(o) pg_get_viewdef(o)
    pg_get_ruledef(o) pg_get_indexdef(o) pg_get_constraintdef(o) pg_get_triggerdef(o) pg_get_partkeydef(o)
    obj_description(o) col_description(o,1) format_type(o,-1) pg_describe_object(1259,o,0) o::regclass o::regtype
    o::regprocedure o::regnamespace";

fn shows_secret(client: &mut Client, query: &str) -> bool {
    rows(client, query).concat().contains("secret")
}

fn check_hidden_without_connect(server: &dyn Server) {
    let (mut admin, mut ann) = admin_and_ann(server);
    run(&mut admin, "CREATE DATABASE closed");
    let mut inside = Client::connect(server.address(), "atoll", "closed").expect("the database should exist");
    run(&mut inside, OBJECTS);
    let oids = rows(&mut inside, OIDS).concat();
    let query = |call| format!("SELECT ({call})::text FROM unnest('{oids}'::oid[]) o");
    let mut queries: Vec<_> = CALLS.split_whitespace().map(query).collect();
    queries.push("TABLE atoll.fragments".into());
    for query in &queries {
        assert!(shows_secret(&mut ann, query), "{query}");
    }

    run(&mut admin, "REVOKE CONNECT ON DATABASE closed FROM PUBLIC");
    let views = "SELECT 'TABLE atoll.' || table_name FROM information_schema.tables WHERE table_schema = 'atoll'";
    let mut views = rows(&mut admin, views);
    // Only superusers may read this one.
    views.retain(|query| query != "TABLE atoll.authentication");
    assert!(views.len() > 20, "{views:?}");
    for query in queries.iter().chain(&views) {
        assert!(!shows_secret(&mut ann, query), "{query}");
    }
    let sequence = rows(&mut inside, "SELECT 'secret_sequence'::regclass::oid").concat();
    assert_eq!(expect_sql_error(&mut ann, &format!("SELECT nextval({sequence})")).0, "42P01");
    assert_eq!(expect_sql_error(&mut ann, "SELECT pg_database_size('closed')").0, "42501");
    assert_eq!(expect_sql_error(&mut ann, "SELECT atoll.locate('closed.public.secrets', 'a')").0, "42P01");

    // The default database also has topics, consumers and endpoints.
    run(&mut admin, "CREATE TOPIC secret_topic (n int); CREATE TABLE secret_sums (n int)");
    run(&mut admin, "CREATE CONSUMER c ON secret_topic AS INSERT INTO secret_sums SELECT n FROM secret_topic");
    run(&mut admin, "CREATE ENDPOINT GET '/e' AS SELECT 'secret'; REVOKE CONNECT ON DATABASE atoll FROM PUBLIC");
    run(&mut admin, "CREATE ROLE bob LOGIN");
    run(&mut admin, "CREATE DATABASE own OWNER bob");
    let mut bob = Client::connect(server.address(), "bob", "own").expect("the database should exist");
    for query in &views {
        assert!(!shows_secret(&mut bob, query), "{query}");
    }
    run(&mut bob, "CREATE TABLE secrets (id serial); INSERT INTO secrets DEFAULT VALUES");
    assert!(shows_secret(&mut bob, "TABLE atoll.tables") && shows_secret(&mut bob, "SHOW CREATE TABLE secrets"));
}

#[test]
fn metrics_omit_tables_without_connect() {
    let server = Atoll::start();
    let (mut admin, _) = admin_and_ann(&server);
    run(&mut admin, "CREATE DATABASE closed");
    let mut inside = Client::connect(server.address(), "atoll", "closed").expect("the database should exist");
    run(&mut inside, "CREATE TABLE secrets (n int)");
    run(&mut admin, "CREATE TABLE notices (n int); ALTER ROLE ann PASSWORD 'pw'");
    // A request with a host name is not local.
    let head = ["GET /metrics", "Host: db.example", "Authorization: Basic YW5uOnB3"];
    let shown = || {
        let text = http::request(server.http_address(), &head, &[]).expect("the server should respond").text();
        ["notices", "secrets"].map(|table| text.contains(table))
    };
    assert_eq!(shown(), [true, true]);
    run(&mut admin, "REVOKE CONNECT ON DATABASE closed FROM PUBLIC");
    assert_eq!(shown(), [true, false]);
}

#[test]
fn objects_are_hidden_without_connect() {
    check_hidden_without_connect(&Atoll::start());
}

#[test]
#[ignore = "long tier: runs many DDL statements on a cluster"]
fn objects_are_hidden_without_connect_on_three_nodes() {
    check_hidden_without_connect(Cluster::start(3).node(2));
}
