//! The queries that Atoll writes call no overloads of other roles. The console's test covers the console.

use super::{admin_and_ann, overload_function, overload_operator};
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server as _, atoll_command};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};

#[test]
fn subcommands_call_no_overloads() {
    let atoll = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&atoll);
    run(&mut admin, "CREATE TABLE t (id int PRIMARY KEY CHECK (id > 0))");
    overload_function(&mut ann, "quote_ident(name)", "text");
    overload_function(&mut ann, "count(bigint)", "bigint");
    overload_operator(&mut ann, "oid", "=", "regclass");
    overload_operator(&mut ann, "name", "!~~", "name");
    run(&mut ann, "CREATE VIEW public.pg_constraint AS SELECT 1");
    run(&mut admin, "ALTER DATABASE atoll SET search_path = public, pg_catalog");
    let directory = tempfile::tempdir().expect("a directory should be created");
    std::fs::write(directory.path().join("t.csv"), "id\n1\n").expect("the file should be written");
    let output_of = |arguments: &[&str]| {
        let mut command = atoll_command().expect("the binary should exist");
        command.args(arguments).env("ATOLL_URL", atoll.url()).current_dir(directory.path());
        let output = command.output().expect("the subcommand should run");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for command in ["load --dir .", "status", "txn list", "verify", "dump", "sql -c \\dt -c \\di -c \\l"] {
        output_of(&command.split(' ').collect::<Vec<_>>());
    }
    let script = "BEGIN;\nINSERT INTO t VALUES (2);\n\\d t\nSHOW search_path;\nCOMMIT;\n";
    std::fs::write(directory.path().join("script.sql"), script).expect("the file should be written");
    let output = output_of(&["sql", "-f", "script.sql"]);
    assert!(output.contains("t_id_check") && output.contains("public, pg_catalog"), "{output}");
    assert_eq!(rows(&mut admin, "SELECT id FROM t ORDER BY id"), ["1", "2"]);
}

#[test]
fn generated_statements_call_no_overloads() {
    let atoll = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&atoll);
    run(&mut admin, "CREATE EXTENSION citext; CREATE DOMAIN email AS citext; CREATE MATERIALIZED VIEW m AS SELECT 1");
    for (ty, key) in [("varchar", "b"), ("citext", "B"), ("email", "B")] {
        run(&mut admin, &format!("CREATE TABLE by_{ty} (k {ty} PRIMARY KEY, v text)"));
        run(&mut admin, &format!("INSERT INTO by_{ty} VALUES ('{key}', 'found')"));
        if ty != "citext" {
            overload_operator(&mut ann, ty, "=", ty);
            overload_operator(&mut ann, ty, ">", ty);
        }
        for line in [format!("GET /data/by_{ty}/b"), format!("GET /data/by_{ty}?after=a")] {
            let text = request(atoll.http_address(), &[line.as_str()], &[]).expect("server should respond").text();
            assert!(text.contains("\"found\""), "{line}: {text}");
        }
    }
    overload_operator(&mut ann, "oid", "=", "regclass");
    overload_operator(&mut ann, "bigint", "=", "regclass");
    run(&mut admin, "SHOW CREATE TABLE by_varchar; SHOW CREATE MATERIALIZED VIEW m");
}

#[test]
fn new_operator_cannot_take_over_a_stored_join() {
    let atoll = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&atoll);
    run(&mut admin, "CREATE TABLE t (k varchar); CREATE VIEW v AS SELECT k FROM t a JOIN t b USING (k)");
    overload_function(&mut ann, "compare(varchar, varchar)", "bool");
    let create = "CREATE OPERATOR = (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = compare)";
    assert_eq!(expect_sql_error(&mut ann, create).0, "2BP01");
}
