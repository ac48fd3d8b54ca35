//! Tests of WHERE, DEFAULT, FORCE_QUOTE and HEADER MATCH in COPY, whose data the sqllogictest scripts cannot carry.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error};

#[test]
fn copy_options_on_postgresql() {
    check_all(&PostgreSql::start());
}

#[test]
fn copy_options_on_atoll() {
    let server = Atoll::start();
    check_all(&server);
    check_default(&mut connect(&server));
    check_special_characters(&mut connect(&server));
}

/// The expected results are those of PostgreSQL 18.
fn check_special_characters(client: &mut Client) {
    for (options, expected) in [
        ("DELIMITER 'n'", "22023"),
        (r"DELIMITER '\'", "22023"),
        (r"DELIMITER E'\n'", "22023"),
        (r"NULL E'\n'", "22023"),
        ("FORMAT csv, NULL 'x,y'", "22023"),
        (r#"FORMAT csv, NULL '"'"#, "22023"),
        (r#"FORMAT csv, DELIMITER '"'"#, "22023"),
        ("FORMAT csv, DELIMITER 'n'", "\"n\"n\n"),
    ] {
        assert_eq!(copy_out(client, &format!("COPY (SELECT 'n', NULL) TO STDOUT ({options})")), expected, "{options}");
    }
}

/// The expected results are those of PostgreSQL 18.
fn check_default(client: &mut Client) {
    run(client, "CREATE DOMAIN seven AS int NOT NULL DEFAULT 7");
    run(client, "CREATE TABLE marked (id int GENERATED ALWAYS AS IDENTITY, a varchar(3) DEFAULT 'x', b seven, c int)");
    for (clauses, data, expected) in [
        (r"(DEFAULT '\D')", "\\D\t1\t\\D\t\\D\n\\N\t2\t0\t50\n", "COPY 2"),
        ("(FORMAT csv, DEFAULT 'D') WHERE b = 7", "\"D\",3,D,D\nD,4,0,60\n", "COPY 1"),
        ("(FORMAT csv, DEFAULT 'D', ON_ERROR ignore)", "D,bad,D,D\ny,5,D,D\n", "COPY 1"),
        ("(FORMAT csv, DEFAULT 'D')", "D,D,D,D\n", "22P04"),
        ("(FORMAT csv, DEFAULT 'D')", "D,6,,70\n", "23502"),
        ("(FORMAT csv, DEFAULT '')", "", "0A000"),
        ("(FORMAT csv, DEFAULT 'a,b')", "", "0A000"),
        ("(FORMAT binary, DEFAULT 'D')", "", "42601"),
    ] {
        let sql = format!("COPY marked (a, c, b, id) FROM STDIN {clauses}");
        assert_eq!(copy_in(client, &sql, data), expected, "{sql}");
    }
    let loaded = rows(client, "SELECT id, coalesce(a, '-'), b, c FROM marked ORDER BY c");
    assert_eq!(loaded, ["1,x,7,1", "50,-,0,2", "2,D,7,3", "3,y,7,5"]);
}

fn check_all(server: &dyn Server) {
    let client = &mut connect(server);
    check_where(client);
    check_privileges(client);
    check_force_quote(client);
    check_header_match(client);
    check_self_references(client);
    check_order_of_defaults(client);
}

fn check_order_of_defaults(client: &mut Client) {
    run(client, "CREATE TABLE drawn (id serial, same int DEFAULT currval('drawn_id_seq'), name text)");
    assert_eq!(copy_in(client, "COPY drawn (name) FROM STDIN", "a\nb\nc\n"), "COPY 3");
    assert_eq!(rows(client, "SELECT * FROM drawn ORDER BY name"), ["1,1,a", "2,2,b", "3,3,c"]);

    let body = "BEGIN RETURN (SELECT count(*) FROM counted); END";
    run(client, &format!("CREATE FUNCTION count_rows() RETURNS bigint LANGUAGE plpgsql AS '{body}'"));
    run(client, "CREATE TABLE counted (earlier bigint DEFAULT count_rows(), name text)");
    assert_eq!(copy_in(client, "COPY counted (name) FROM STDIN", "a\nb\nc\n"), "COPY 3");
    assert_eq!(rows(client, "SELECT * FROM counted ORDER BY name"), ["0,a", "1,b", "2,c"]);
}

fn check_self_references(client: &mut Client) {
    run(client, "CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree)");
    let others: String = (2..=9000).map(|id| format!("{id},\n")).collect();
    for sql in ["COPY tree FROM STDIN (FORMAT csv)", "COPY tree FROM STDIN (FORMAT csv) WHERE id > 0"] {
        run(client, "BEGIN; SAVEPOINT s");
        for (data, expected) in [(format!("1,9000\n{others}"), "COPY 9000"), ("0,\n1,9001\n".to_owned(), "23503")] {
            assert_eq!(copy_in(client, sql, &data), expected, "{sql}");
            run(client, "ROLLBACK TO s");
        }
        let error = client.query("INSERT INTO tree VALUES (1, 2)").err();
        assert_eq!(error.as_ref().map(sqlstate).as_deref(), Some("23503"));
        run(client, "ROLLBACK");
    }
}

/// Returns the command tag, or the SQLSTATE of the error.
fn copy_in(client: &mut Client, sql: &str, data: &str) -> String {
    client.copy_in(sql, data.as_bytes()).map_or_else(|error| sqlstate(&error), |reply| reply.tag)
}

/// Returns the data, or the SQLSTATE of the error.
fn copy_out(client: &mut Client, sql: &str) -> String {
    client.copy_out(sql).map_or_else(|error| sqlstate(&error), |data| String::from_utf8_lossy(&data).into_owned())
}

fn sqlstate(error: &Error) -> String {
    error.sqlstate().unwrap_or("connection lost").to_owned()
}

fn check_where(client: &mut Client) {
    run(client, "CREATE TABLE t (id serial PRIMARY KEY, a int CHECK (a > 0), b text DEFAULT 'x')");
    // The condition sees the defaults, which are computed once. A skipped row violates no constraint.
    let sql = "COPY t (a) FROM STDIN WHERE a > 0 AND t.b = 'x' AND id <> 4";
    assert_eq!(copy_in(client, sql, "-1\n\\N\n30\n40\n50\n"), "COPY 2");
    assert_eq!(rows(client, "SELECT * FROM t ORDER BY id"), ["3,30,x", "5,50,x"]);
    let many: Vec<String> = (100..9100).map(|id| format!("{id},1,y\n")).collect();
    assert_eq!(copy_in(client, "COPY t FROM STDIN (FORMAT csv) WHERE id % 1000 = 0", &many.concat()), "COPY 9");
    assert_eq!(copy_in(client, "COPY t FROM STDIN WHERE true", "1\t1\tx\n3\t1\tx\n"), "23505");
    assert_eq!(rows(client, "SELECT count(*) FROM t"), ["11"]);
    for (condition, expected) in
        [("a IN (SELECT 1)", "0A000"), ("sum(a) > 0", "42803"), ("a", "42804"), ("c = 1", "42703"), ("a = $1", "42P02")]
    {
        assert_eq!(copy_in(client, &format!("COPY t FROM STDIN WHERE {condition}"), ""), expected, "{condition}");
    }

    // The condition comes before the triggers.
    run(
        client,
        "CREATE TABLE negated (a int);
         CREATE FUNCTION negate() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.a = -NEW.a; RETURN NEW; END';
         CREATE TRIGGER negate BEFORE INSERT ON negated FOR EACH ROW EXECUTE FUNCTION negate()",
    );
    assert_eq!(copy_in(client, "COPY negated FROM STDIN WHERE a > 0", "1\n-2\n"), "COPY 1");
    assert_eq!(rows(client, "SELECT a FROM negated"), ["-1"]);
}

fn check_privileges(client: &mut Client) {
    // The copied rows are an internal table of the same name.
    run(client, "CREATE TABLE copied (a int)");
    run(
        client,
        "CREATE TABLE loaded (a int, b int); CREATE ROLE copy_loader;
         GRANT INSERT, SELECT (a) ON loaded TO copy_loader; SET ROLE copy_loader",
    );
    assert_eq!(copy_in(client, "COPY loaded FROM STDIN WHERE a = 1", "1\t1\n2\t2\n"), "COPY 1");
    assert_eq!(copy_in(client, "COPY loaded FROM STDIN WHERE b = 1", ""), "42501");
    run(client, "RESET ROLE; REVOKE INSERT ON loaded FROM copy_loader");
    run(client, "GRANT INSERT (a) ON loaded TO copy_loader; SET ROLE copy_loader");
    assert_eq!(copy_in(client, "COPY loaded (a) FROM STDIN", "1\n"), "COPY 1");
    for sql in ["COPY loaded FROM STDIN", "COPY loaded (b) FROM STDIN"] {
        assert_eq!(copy_in(client, sql, ""), "42501", "{sql}");
    }
    run(client, "RESET ROLE; DROP TABLE loaded, copied; DROP ROLE copy_loader");
}

fn check_force_quote(client: &mut Client) {
    run(client, r#"CREATE TABLE q (a int, b text, c text); INSERT INTO q VALUES (1, 'x"y', NULL)"#);
    for (sql, expected) in [
        ("COPY q TO STDOUT (FORMAT csv, HEADER, FORCE_QUOTE *)", "a,b,c\n\"1\",\"x\"\"y\",\n"),
        ("COPY (SELECT 1 AS a, 2 AS b, 3 AS c) TO STDOUT CSV FORCE QUOTE c, a", "\"1\",2,\"3\"\n"),
        ("COPY q (a) TO STDOUT (FORMAT csv, FORCE_QUOTE (b))", "42P10"),
        ("COPY q TO STDOUT (FORCE_QUOTE *)", "0A000"),
    ] {
        assert_eq!(copy_out(client, sql), expected, "{sql}");
    }
    assert_eq!(copy_in(client, "COPY q FROM STDIN (FORMAT csv, FORCE_QUOTE *)", ""), "0A000");
}

fn check_header_match(client: &mut Client) {
    run(client, r#"CREATE TABLE h (a int, "b,c" text)"#);
    for (data, expected) in [
        ("a,\"b,c\"\n1,x\n", "COPY 1"),
        ("\"a\",\"b,c\"\r\n1,x\r\n", "COPY 1"),
        ("a,\"b,c\"", "COPY 0"),
        ("A,\"b,c\"\n1,x\n", "22P04"),
        ("\"b,c\",a\n1,2\n", "22P04"),
        ("a,\"b,c\",d\n1,x\n", "22P04"),
        ("a\n1,x\n", "22P04"),
        ("a,\n1,x\n", "22P04"),
        ("", "22P04"),
    ] {
        assert_eq!(copy_in(client, "COPY h FROM STDIN (FORMAT csv, HEADER MATCH)", data), expected, "{data}");
    }
    assert_eq!(copy_in(client, r#"COPY h ("b,c", a) FROM STDIN (HEADER match)"#, "b,c\ta\nx\t1\n"), "COPY 1");
    assert_eq!(rows(client, "SELECT * FROM h"), ["1,x"; 3]);
    assert_eq!(copy_out(client, "COPY h TO STDOUT (HEADER MATCH)"), "0A000");
}
