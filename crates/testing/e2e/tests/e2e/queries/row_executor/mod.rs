//! Tests of the row executor that need several connections, parameters or another interface: privileges,
//! prepared statements and result formats.
//!
//! Most tests also run on PostgreSQL, which validates their expectations.

mod concurrency;
mod joins;
mod large_inputs;
mod partition_indexes;
mod paths;
mod repeated_scans;

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error, Protocol, Reply, Row};
use serde_json::json;
use tokio_postgres::NoTls;
use tokio_postgres::types::{FromSql, Type};

const USE_ROW_EXECUTOR: &str = "SET atoll.executor = rows";

fn first_column(reply: &Reply) -> Vec<String> {
    reply.rows.iter().map(|row| row[0].clone().unwrap_or_default()).collect()
}

/// Runs a scenario on PostgreSQL and then on Atoll.
fn on_both_servers(scenario: impl Fn(&dyn Server)) {
    scenario(&PostgreSql::start());
    scenario(&Atoll::start());
}

fn connect_as(server: &dyn Server, user: &str) -> Client {
    Client::connect(server.address(), user, server.database()).unwrap_or_else(|error| panic!("{user}: {error}"))
}

#[track_caller]
fn assert_fails(client: &mut Client, sql: &str, sqlstate: &str) {
    for protocol in [Protocol::Simple, Protocol::Extended] {
        let result = client.run(sql, protocol);
        assert_eq!(result.as_ref().err().and_then(Error::sqlstate), Some(sqlstate), "{sql}: {result:?}");
    }
}

const CREATE_MERGE_TABLES: &str = "
    CREATE TABLE dst (id int PRIMARY KEY, n int); INSERT INTO dst VALUES (1, 10), (2, 20);
    CREATE TABLE src (id int PRIMARY KEY, n int); INSERT INTO src VALUES (2, 2), (3, 3)";

fn merge(clauses: &str) -> String {
    format!("MERGE INTO dst USING src ON dst.id = src.id {clauses}")
}

#[test]
fn statements_need_exactly_their_privileges() {
    let merge_with = |clauses: &str, privileges: &[&'static str]| {
        (merge(clauses), [privileges, ["SELECT ON dst", "SELECT ON src"].as_slice()].concat())
    };
    let other = |sql: &str, privileges: &[&'static str]| (sql.to_owned(), privileges.to_vec());
    let cases = [
        merge_with("WHEN MATCHED THEN UPDATE SET n = 0", &["UPDATE ON dst"]),
        merge_with("WHEN MATCHED THEN DELETE", &["DELETE ON dst"]),
        merge_with("WHEN NOT MATCHED THEN INSERT VALUES (src.id)", &["INSERT ON dst"]),
        // An action needs its privilege even if no row reaches it.
        merge_with(
            "WHEN MATCHED AND false THEN DELETE WHEN MATCHED THEN UPDATE SET n = 0",
            &["DELETE ON dst", "UPDATE ON dst"],
        ),
        other("WITH unread AS (DELETE FROM dst) SELECT 1", &["DELETE ON dst"]),
        other(
            "WITH moved AS (DELETE FROM src RETURNING id) INSERT INTO dst SELECT id + 10 FROM moved",
            &["DELETE ON src", "SELECT ON src", "INSERT ON dst"],
        ),
        other("UPDATE dst SET (n) = (SELECT max(src.n) FROM src)", &["UPDATE ON dst", "SELECT ON src"]),
        other("INSERT INTO dst VALUES (30) RETURNING (SELECT max(n) FROM src)", &["INSERT ON dst", "SELECT ON src"]),
        other(
            "INSERT INTO dst VALUES (1) ON CONFLICT (id) DO UPDATE SET n = (SELECT max(n) FROM src)",
            &["INSERT ON dst", "UPDATE ON dst", "SELECT ON dst", "SELECT ON src"],
        ),
        other("SELECT count(*) FROM src TABLESAMPLE BERNOULLI (0)", &["SELECT ON src"]),
        other("SELECT * FROM (SELECT id FROM dst FOR UPDATE) s LIMIT 1", &["SELECT ON dst", "UPDATE ON dst"]),
    ];
    on_both_servers(|server| {
        let mut admin = connect(server);
        run(&mut admin, CREATE_MERGE_TABLES);
        run(&mut admin, "CREATE ROLE bob LOGIN");
        let mut bob = connect_as(server, "bob");
        for (sql, privileges) in &cases {
            for privilege in privileges {
                run(&mut admin, &format!("GRANT {privilege} TO bob"));
            }
            run(&mut bob, sql);
            for privilege in privileges {
                run(&mut admin, &format!("REVOKE {privilege} FROM bob"));
                assert_fails(&mut bob, sql, "42501");
                run(&mut admin, &format!("GRANT {privilege} TO bob"));
            }
            run(&mut admin, "REVOKE ALL ON dst, src FROM bob");
        }
    });
}

#[test]
fn merge_reads_views_as_their_owner_and_checks_each_execution() {
    const MERGE: &str = "MERGE INTO dst USING shown s ON dst.id = s.id WHEN MATCHED THEN UPDATE SET n = dst.n + s.n";
    on_both_servers(|server| {
        let mut admin = connect(server);
        run(&mut admin, CREATE_MERGE_TABLES);
        run(&mut admin, "CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; GRANT CREATE ON SCHEMA public TO ann");
        run(&mut admin, "GRANT SELECT ON src TO ann; GRANT SELECT, UPDATE ON dst TO bob");
        let mut ann = connect_as(server, "ann");
        let mut bob = connect_as(server, "bob");
        run(&mut ann, "CREATE VIEW shown AS SELECT id, n FROM src");
        assert_fails(&mut bob, MERGE, "42501");
        run(&mut ann, "GRANT SELECT ON shown TO bob");
        run(&mut bob, &format!("PREPARE apply AS {MERGE}"));
        assert_eq!(bob.query("EXECUTE apply").expect(MERGE).tag, "MERGE 1");

        run(&mut admin, "REVOKE UPDATE ON dst FROM bob");
        assert_fails(&mut bob, "EXECUTE apply", "42501");
        run(&mut admin, "GRANT UPDATE ON dst TO bob");
        run(&mut bob, "EXECUTE apply");

        // The caller's own privilege on the table does not replace the owner's.
        run(&mut admin, "REVOKE SELECT ON src FROM ann; GRANT SELECT ON src TO bob");
        assert_fails(&mut bob, "EXECUTE apply", "42501");
        assert_fails(&mut admin, MERGE, "42501");
        assert_eq!(rows(&mut admin, "SELECT * FROM dst ORDER BY id"), ["1,10", "2,24"]);
    });
}

#[test]
fn read_only_transaction_rejects_changes() {
    let all_actions = merge("WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (src.id, src.n)");
    let no_rows = merge("WHEN MATCHED AND src.n < 0 THEN DELETE");
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, CREATE_MERGE_TABLES);
        for sql in [
            all_actions.as_str(),
            no_rows.as_str(),
            "WITH unread AS (DELETE FROM dst) SELECT 1",
            "UPDATE dst SET (n) = (SELECT max(n) FROM src) WHERE id = 99",
        ] {
            run(&mut client, "BEGIN READ ONLY");
            assert_eq!(expect_sql_error(&mut client, sql).0, "25006", "{sql}");
            run(&mut client, "ROLLBACK");
        }
        // The command tag counts the rows of all actions.
        assert_eq!(client.query(&no_rows).expect("MERGE should succeed").tag, "MERGE 0");
        assert_eq!(client.query(&all_actions).expect("MERGE should succeed").tag, "MERGE 2");
    });
}

#[test]
fn parameters_get_their_types_from_operators() {
    const INT4: u32 = 23;
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE docs (id int PRIMARY KEY, doc jsonb, tags text[])");
        run(
            &mut client,
            r#"INSERT INTO docs VALUES
               (1, '{"a": 1, "0": "key"}', '{x,y}'), (2, '{"a": 2}', '{z}'), (3, '["element"]', NULL)"#,
        );
        for (sql, parameter, expected) in [
            ("SELECT id FROM docs WHERE doc @> $1 ORDER BY id", r#"{"a": 1}"#, "1"),
            ("SELECT id FROM docs WHERE doc @> $1 ORDER BY id", "{}", "1,2"),
            ("SELECT doc ->> $1 FROM docs ORDER BY id", "a", "1,2,"),
            // The parameter is text, so it is a key and not an array index.
            ("SELECT doc ->> $1 FROM docs ORDER BY id", "0", "key,,"),
            ("SELECT id FROM docs WHERE tags && $1 ORDER BY id", "{y,z}", "1,2"),
            ("SELECT id FROM docs WHERE tags && $1 ORDER BY id", "{}", ""),
        ] {
            let reply = client.execute(sql, &[Some(parameter)]).expect(sql);
            assert_eq!(first_column(&reply).join(","), expected, "{sql} with {parameter}");
        }

        let mut add = |a: i32, b: i32| {
            let a = a.to_be_bytes();
            let b = b.to_be_bytes();
            client.execute_typed("SELECT $1 + $2", &[INT4, INT4], true, &[Some(a.as_slice()), Some(b.as_slice())])
        };
        let sum = add(40, 2).expect("addition should succeed");
        assert_eq!(sum.scalar(), Some("42"));
        assert_eq!(sum.columns.expect("result should have columns")[0].type_oid, INT4);
        assert_eq!(add(i32::MAX, 1).expect_err("addition should overflow").sqlstate(), Some("22003"));
    });
}

#[test]
fn numeric_parameters_keep_their_scale() {
    const NUMERIC: u32 = 1700;
    const UPDATE: &str = "UPDATE prices SET label = $1::numeric WHERE id = 1 RETURNING label || ' ' || amount + $1";
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE prices (id int PRIMARY KEY, amount numeric(12,2), label varchar(8))");
        run(&mut client, "INSERT INTO prices VALUES (1, 10, '')");
        run(&mut client, &format!("PREPARE relabel (numeric) AS {UPDATE}"));
        for (parameter, expected) in [("42", "42 52.00"), ("1.25", "1.25 11.25"), ("-1.500", "-1.500 8.500")] {
            assert_eq!(client.execute(UPDATE, &[Some(parameter)]).expect(parameter).scalar(), Some(expected));
            let reply = client.query(&format!("EXECUTE relabel ({parameter})")).expect(parameter);
            assert_eq!(reply.scalar(), Some(expected));
        }

        // The fields are the number of digits, the weight, the sign, the scale and the digits of 1.500.
        let binary = [2_u16, 0, 0, 3, 1, 5000].map(u16::to_be_bytes).concat();
        let reply = client.execute_typed(UPDATE, &[NUMERIC], true, &[Some(&binary)]).expect("binary parameter");
        assert_eq!(reply.scalar(), Some("1.500 11.500"));
        let reply = client.execute("SELECT $1::numeric[]::text", &[Some("{1.0,NULL,2}")]).expect("array parameter");
        assert_eq!(reply.scalar(), Some("{1.0,NULL,2}"));
    });
}

#[test]
fn prepared_statements_follow_schema_changes() {
    on_both_servers(|server| {
        let mut client = connect(server);
        let mut admin = connect(server);
        run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY, unused text, n int)");
        run(
            &mut client,
            "PREPARE put (int) AS MERGE INTO t USING (SELECT $1 AS id) s ON t.id = s.id \
             WHEN MATCHED THEN UPDATE SET n = n + 1 WHEN NOT MATCHED THEN INSERT (id, n) VALUES (s.id, 1)",
        );
        run(&mut client, "PREPARE one (int) AS SELECT n * 10 FROM t WHERE id = $1 FOR UPDATE");
        run(&mut client, "PREPARE whole (int) AS SELECT * FROM t WHERE id = $1 FOR UPDATE");
        run(&mut client, "EXECUTE put (1); EXECUTE one (1); EXECUTE whole (1)");

        run(&mut admin, "ALTER TABLE t DROP COLUMN unused");
        run(&mut admin, "ALTER TABLE t ADD COLUMN added int DEFAULT 7");
        run(&mut admin, "ALTER TABLE t ADD CONSTRAINT small CHECK (n < 3)");
        run(&mut client, "EXECUTE put (1); EXECUTE put (2)");
        assert_eq!(rows(&mut client, "SELECT * FROM t ORDER BY id"), ["1,2,7", "2,1,7"]);
        assert_eq!(rows(&mut client, "EXECUTE one (1)"), ["20"]);
        assert_eq!(expect_sql_error(&mut client, "EXECUTE put (1)").0, "23514");
        assert_eq!(expect_sql_error(&mut client, "EXECUTE whole (1)").0, "0A000");

        run(&mut admin, "ALTER TABLE t RENAME COLUMN n TO renamed");
        assert_eq!(expect_sql_error(&mut client, "EXECUTE one (1)").0, "42703");
    });
}

#[test]
fn first_query_sees_schema_changes_since_begin() {
    let check = |mut client: Client, mut admin: Client| {
        for level in ["REPEATABLE READ", "SERIALIZABLE"] {
            for query in ["TABLE t", "SELECT id, added FROM t WHERE id = 1"] {
                run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)");
                // Fill the plan cache.
                run(&mut client, "TABLE t");
                run(&mut client, &format!("BEGIN ISOLATION LEVEL {level}"));
                run(&mut admin, "ALTER TABLE t ADD COLUMN added int DEFAULT 7");
                assert_eq!(rows(&mut client, query), ["1,7"], "{level}: {query}");
                run(&mut client, "COMMIT");
                run(&mut admin, "DROP TABLE t");
            }
        }
    };
    on_both_servers(|server| check(connect(server), connect(server)));
    let cluster = Cluster::start(3);
    check(connect(cluster.node(2)), connect(cluster.node(3)));
}

#[test]
fn plan_cache_does_not_freeze_the_current_time() {
    const SQL: &str = "SELECT 'now'::timestamptz, 'now'::timestamptz = now()";
    on_both_servers(|server| {
        let mut client = connect(server);
        let mut earlier: Vec<Row> = Vec::new();
        for protocol in [Protocol::Simple, Protocol::Extended].repeat(3) {
            let row = client.run(SQL, protocol).expect(SQL).rows.remove(0);
            assert_eq!(row[1].as_deref(), Some("t"), "{protocol:?}");
            assert!(!earlier.contains(&row), "{protocol:?}: {row:?} was returned before");
            earlier.push(row);
        }
    });
}

/// A value of any type in binary format.
struct Binary(Vec<u8>);

impl<'a> FromSql<'a> for Binary {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Binary(raw.to_vec()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

#[tokio::test]
async fn binary_results_match_postgresql() -> Result<(), tokio_postgres::Error> {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let mut clients: Vec<tokio_postgres::Client> = Vec::new();
    for url in [postgres.url(), atoll.url()] {
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(connection);
        clients.push(client);
    }
    for expression in [
        "1.50",
        "0.000",
        "-12345.678::numeric(10,4)",
        "1 / 3.0",
        "1e50 + 1e-30",
        "'NaN'::numeric",
        "'-Infinity'::numeric",
        "ARRAY[1.50, 2, NULL, 'NaN']",
        "'infinity'::date",
        "'-infinity'::timestamp",
        "'infinity'::timestamptz",
        "ARRAY[date '2024-02-29', 'infinity']",
        "interval '100000 years 1 microsecond'",
        "ARRAY[[1, 2, 3], [4, NULL, 6]]",
        "ARRAY[['a'], ['b,c']]",
        "'[0:1]={7,8}'::int[]",
        "timetz '10:30:00.5-05:30'",
    ] {
        let mut results = Vec::new();
        for client in &clients {
            let row = client.query_one(format!("SELECT {expression}").as_str(), &[]).await.expect(expression);
            results.push((row.columns()[0].type_().oid(), row.get::<_, Binary>(0).0));
        }
        assert_eq!(results[1], results[0], "{expression}");
    }
    Ok(())
}

#[test]
fn long_result_mixes_finite_and_infinite_dates() {
    // The kinds of values change within the first 1,024 rows, at that boundary and after it.
    const SQL: &str = "
        SELECT g, d, d::timestamp AS midnight, ARRAY[d, date '2024-01-01'] AS pair
        FROM generate_series(1, 2500) g, LATERAL (
            SELECT CASE WHEN g % 700 = 0 OR g = 1025 THEN date 'infinity' WHEN g > 2400 THEN date '-infinity'
                        WHEN g % 11 > 0 THEN date '2024-01-01' + g END AS d) dates
        ORDER BY g";
    let postgres = PostgreSql::start();
    let atoll = Atoll::start().with_setting(USE_ROW_EXECUTOR);
    let expected = connect(&postgres).query(SQL).expect(SQL);
    let mut client = connect(&atoll);
    for protocol in [Protocol::Simple, Protocol::Extended] {
        let actual = client.run(SQL, protocol).expect(SQL);
        assert_eq!((&actual.columns, actual.rows.len()), (&expected.columns, expected.rows.len()));
        assert_eq!(actual.rows.iter().zip(&expected.rows).find(|(a, b)| a != b), None, "{protocol:?}");
    }
    // Each FETCH ends in the middle of a batch.
    run(&mut client, "BEGIN");
    run(&mut client, &format!("DECLARE c CURSOR FOR {SQL}"));
    for expected_rows in expected.rows.chunks(900) {
        assert_eq!(client.query("FETCH 900 FROM c").expect("FETCH should succeed").rows, expected_rows);
    }
}

#[test]
fn http_returns_exact_numerics_as_json_numbers() {
    let atoll = Atoll::start();
    let query = "SELECT 1.50 AS a, 1 / 3.0 AS b, 'NaN'::numeric AS c, '-Infinity'::numeric AS d, ARRAY[1.50, 2] AS e";
    let body = json!({ "query": query }).to_string();
    let response = request(atoll.http_address(), &["POST /query", "Content-Type: application/json"], body.as_bytes());
    // A JSON parser would round the numbers, so the text is compared.
    let text = response.expect("server should respond").text();
    let expected = r#""data":[{"a":1.50,"b":0.33333333333333333333,"c":"NaN","d":"-Infinity","e":[1.50,2]}]"#;
    assert!(text.contains(expected), "{text}");
}

#[test]
fn statements_that_share_a_template_keep_their_own_constants() {
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, s smallint, v varchar(2), d date)");
        run(&mut client, "INSERT INTO t VALUES (1, 30000, 'a', '2024-01-01')");
        run(&mut client, "INSERT INTO t VALUES (2, -1, 'b''', 'Feb 2, 2024')");
        assert_fails(&mut client, "INSERT INTO t VALUES (3, 40000, 'c', '2024-01-01')", "22003");
        assert_fails(&mut client, "INSERT INTO t VALUES (3, 0, 'ccc', '2024-01-01')", "22001");
        assert_fails(&mut client, "INSERT INTO t VALUES (3, 0, 'c', '2024-02-30')", "22008");
        run(&mut client, "UPDATE t SET s = s - 40000 WHERE id = 1");
        for (condition, expected) in [
            ("s = -10000", "1"),
            ("s = -1", "2"),
            ("s = 40000", ""),
            ("s = '-1'", "2"),
            ("v = 'b'''", "2"),
            ("v = 'b''x'", ""),
            ("d > '2024-01-15'", "2"),
            ("d > '-infinity'", "1,2"),
        ] {
            assert_eq!(
                rows(&mut client, &format!("SELECT id FROM t WHERE {condition} ORDER BY 1")).join(","),
                expected,
                "{condition}"
            );
        }
        run(&mut client, "CREATE TABLE u (c char(3) PRIMARY KEY, n numeric, p numeric(3, 1), i int)");
        run(&mut client, "INSERT INTO u VALUES ('a', 1.50, 1.25, 2.5)");
        run(&mut client, "INSERT INTO u VALUES ('b    ', -.5, -0.0, -2.5)");
        assert_fails(&mut client, "INSERT INTO u VALUES ('long', 1.0, 1.0, 1.0)", "22001");
        assert_fails(&mut client, "INSERT INTO u VALUES ('c', 1.0, 100.0, 1.0)", "22003");
        run(&mut client, "UPDATE u SET n = n - 0.250 WHERE c = 'a    '");
        run(&mut client, "UPDATE u SET n = n - 1.0 WHERE c = 'b  x'");
        let all = "SELECT concat_ws('/', c, n, p, i) FROM u WHERE c < 'longer' ORDER BY c";
        assert_values(&mut client, all, &["a  /1.250/1.3/3", "b  /-0.5/0.0/-3"]);
    });
}

#[track_caller]
fn assert_values(client: &mut Client, sql: &str, expected: &[&str]) {
    let reply = client.run(sql, Protocol::Simple).unwrap_or_else(|error| panic!("{sql}: {error}"));
    assert_eq!(first_column(&reply), expected, "{sql}");
}

#[test]
fn conflicting_row_is_not_mistaken_for_a_row_of_another_table() {
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE a (id int PRIMARY KEY, name text, n int); INSERT INTO a VALUES (1, 'a', 1)");
        run(&mut client, "CREATE TABLE b (id int PRIMARY KEY, name text, n int); INSERT INTO b VALUES (1, 'b', 1)");
        let with = "WITH x AS (INSERT INTO a VALUES (1) ON CONFLICT DO NOTHING RETURNING 1)";
        run(&mut client, &format!("{with} UPDATE b SET n = (SELECT count(*) FROM x) WHERE id = 1"));
        assert_values(&mut client, "SELECT name || n FROM b", &["b0"]);
    });
}

#[test]
fn insert_select_uses_identity_values_without_gaps() {
    on_both_servers(|server| {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE t (id serial PRIMARY KEY, n int)");
        run(&mut client, "INSERT INTO t (n) SELECT g FROM generate_series(1, 9000) g");
        run(&mut client, "INSERT INTO t (n) SELECT n FROM t WHERE n < 0");
        run(&mut client, "INSERT INTO t VALUES (DEFAULT, 9001), (-1, -1), (DEFAULT, 9002)");
        assert_values(&mut client, "INSERT INTO t (n) VALUES (9003) RETURNING id", &["9003"]);
        assert_values(&mut client, "SELECT count(*) FROM t WHERE id = n", &["9004"]);
    });
}

#[test]
fn insert_that_writes_in_several_steps_is_atomic() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, body text)");
    // The duplicate key follows 40 MB of rows, which is more than an INSERT buffers.
    let insert = "INSERT INTO t SELECT g % 40, repeat('x', 1000000) FROM generate_series(0, 40) g";
    assert_fails(&mut client, insert, "23505");
    assert_values(&mut client, "SELECT count(*) FROM t", &["0"]);
    run(&mut client, &format!("{insert} ON CONFLICT DO NOTHING"));
    run(&mut client, "INSERT INTO t SELECT id + 40, body FROM t");
    assert_values(&mut client, "SELECT count(*) FROM t", &["80"]);
}

#[test]
fn changes_by_key_check_constraints_and_compare_exactly() {
    on_both_servers(|server| {
        let mut client = connect(server);
        run(
            &mut client,
            "CREATE TABLE t (a smallint, b varchar(2), n int NOT NULL CHECK (n >= 0), PRIMARY KEY (a, b))",
        );
        run(&mut client, "INSERT INTO t VALUES (1, 'ab', 5)");
        assert_fails(&mut client, "INSERT INTO t VALUES (2, 'ab', 0), (3, 'ab', -1)", "23514");
        assert_fails(&mut client, "UPDATE t SET n = n - 6 WHERE a = 1 AND b = 'ab'", "23514");
        assert_fails(&mut client, "UPDATE t SET n = NULL WHERE a = 1 AND b = 'ab'", "23502");
        for key in ["a = 65537 AND b = 'ab'", "a = 1 AND b = 'ab '", "a = 1 AND b = NULL", "a = 1 AND a = 2"] {
            run(&mut client, &format!("DELETE FROM t WHERE {key}"));
        }
        assert_values(&mut client, "SELECT n FROM t WHERE b = 'ab' AND a = 1", &["5"]);
    });
}
