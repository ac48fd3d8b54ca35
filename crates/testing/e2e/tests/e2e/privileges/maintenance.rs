//! Maintenance evaluates an owner's expressions as that owner.

use super::{admin_and_ann, overload_function, overload_operator};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};

const OBJECTS: &str = "
    CREATE FUNCTION report(n bigint) RETURNS bigint IMMUTABLE LANGUAGE plpgsql AS $$BEGIN
        RAISE NOTICE 'runs as %', current_user;
        PERFORM set_config('application_name', 'changed', false);
        RETURN n;
    END$$;
    CREATE DOMAIN positive AS int CHECK (report(VALUE) > 0);
    CREATE TYPE grade AS ENUM ('a');
    CREATE FUNCTION to_grade(int) RETURNS grade LANGUAGE sql AS $$SELECT 'a'::grade WHERE report($1) > 0$$;
    CREATE CAST (int AS grade) WITH FUNCTION to_grade(int) AS ASSIGNMENT;
    CREATE DOMAIN late AS int;
    ALTER DOMAIN late ADD CONSTRAINT late CHECK (report(VALUE) > 0) NOT VALID;
    CREATE TABLE indexed (id int NOT NULL, n int);
    CREATE INDEX ON indexed (report(n));
    CREATE TABLE checked (n int CHECK (report(n) > 0));
    ALTER TABLE checked ADD CONSTRAINT late CHECK (report(n) < 9) NOT VALID;
    CREATE TABLE parts (n int CONSTRAINT c CHECK (report(n) > 0)) PARTITION BY LIST (n);
    CREATE TABLE rest PARTITION OF parts FOR VALUES IN (2); CREATE INDEX ON parts (report(n));
    CREATE TABLE part (n int CONSTRAINT c CHECK (report(n) > 0));
    CREATE TABLE plain (n int);
    CREATE MATERIALIZED VIEW summary AS SELECT report(1);
    INSERT INTO indexed VALUES (1, 1); INSERT INTO checked VALUES (1);
    INSERT INTO part VALUES (1); INSERT INTO plain VALUES (1)";

fn check_runs_as_owner(server: &dyn Server) {
    let (mut admin, mut ann) = admin_and_ann(server);
    run(&mut ann, OBJECTS);
    run(&mut admin, "CREATE TABLE own (n late); INSERT INTO own VALUES (1)");
    run(&mut admin, "SET application_name = 'kept'");
    overload_function(&mut ann, "count(int)", "bigint");
    for statement in [
        "ALTER TABLE indexed ALTER id TYPE bigint USING id + 1",
        "ALTER TABLE indexed ADD PRIMARY KEY (id)",
        "ALTER TABLE indexed DROP CONSTRAINT indexed_pkey",
        "ALTER TABLE indexed ADD r float8 DEFAULT random()",
        "ALTER TABLE indexed ALTER r TYPE numeric USING r + 1",
        "REINDEX TABLE indexed",
        "CREATE INDEX CONCURRENTLY ON indexed (id) WHERE report(n) > 0",
        "ALTER TABLE checked VALIDATE CONSTRAINT late",
        "ALTER TABLE checked ALTER n TYPE bigint",
        "ALTER TABLE plain ALTER n TYPE positive",
        "ALTER TABLE plain ADD d positive DEFAULT 1",
        "ALTER TABLE plain ALTER d TYPE positive USING (d + 1)::positive",
        "ALTER TABLE plain ALTER d TYPE grade USING (d + 1)::grade",
        "ALTER TABLE plain ADD g bigint GENERATED ALWAYS AS (report(n)) STORED",
        "ALTER TABLE parts ATTACH PARTITION part FOR VALUES IN (1)",
        "ALTER DOMAIN late VALIDATE CONSTRAINT late",
        "REFRESH MATERIALIZED VIEW summary",
    ] {
        run(&mut admin, statement);
        let roles: Vec<_> = admin.notices().iter().filter(|notice| notice.contains("runs as")).collect();
        assert!(!roles.is_empty() && roles.iter().all(|role| role.contains("runs as ann")), "{statement}: {roles:?}");
        assert_eq!(rows(&mut admin, "SHOW application_name"), ["kept"], "{statement}");
    }

    run(&mut admin, "ALTER TABLE parts DETACH PARTITION part");
    run(&mut admin, "CREATE TABLE own_parts (n int) PARTITION BY LIST (n)");
    assert_eq!(expect_sql_error(&mut admin, "ALTER TABLE own_parts ATTACH PARTITION part DEFAULT").0, "0A000");

    overload_operator(&mut ann, "varchar", "=", "varchar");
    run(&mut admin, "CREATE TABLE tree (k varchar PRIMARY KEY, parent varchar); INSERT INTO tree VALUES ('a', 'a')");
    run(&mut admin, "ALTER TABLE tree ADD FOREIGN KEY (parent) REFERENCES tree");

    // The owner need not be able to name its table.
    run(&mut admin, "CREATE SCHEMA closed; ALTER TABLE indexed SET SCHEMA closed");
    run(&mut admin, "ALTER TABLE closed.indexed ALTER n TYPE bigint, ADD PRIMARY KEY (id), ADD CHECK (n > 0)");
}

#[test]
fn expressions_of_the_statement_run_as_the_caller() {
    let server = Atoll::start();
    let (mut admin, mut ann) = admin_and_ann(&server);
    run(&mut ann, "CREATE TABLE migrated (x text); INSERT INTO migrated VALUES ('a')");
    run(&mut ann, "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE part (n int, m mood CHECK (m <> 'sad'))");
    for statement in [
        "CREATE TABLE codes AS SELECT 'a' AS k, 5 AS v; CREATE SEQUENCE counter",
        "ALTER TABLE codes ENABLE ROW LEVEL SECURITY; GRANT SELECT ON codes TO ann",
        "CREATE FUNCTION code(text) RETURNS int LANGUAGE sql AS 'SELECT v FROM codes WHERE k = $1'",
        "ALTER TABLE migrated ALTER x TYPE int USING code(x)",
        "ALTER TABLE migrated ADD n int DEFAULT nextval('counter')",
        "ALTER TABLE migrated ADD CHECK (code('a') IS NOT NULL)",
        "CREATE TABLE parts (n int, m mood) PARTITION BY LIST (n)",
        "ALTER TABLE parts ATTACH PARTITION part FOR VALUES IN (1)",
    ] {
        run(&mut admin, statement);
    }
    assert_eq!(rows(&mut admin, "TABLE migrated"), ["5,1"]);
}

#[test]
fn attach_warns_of_lost_column_privileges_and_row_security() {
    let server = Atoll::start();
    let (mut admin, _ann) = admin_and_ann(&server);
    run(&mut admin, "CREATE TABLE parts (k int, n int) PARTITION BY LIST (k); GRANT SELECT (k) ON parts TO ann");
    run(&mut admin, "CREATE TABLE kept (LIKE parts); GRANT SELECT (k) ON kept TO ann");
    run(&mut admin, "CREATE TABLE lost (LIKE parts); GRANT SELECT (n) ON lost TO ann");
    run(&mut admin, "ALTER TABLE parts ATTACH PARTITION kept FOR VALUES IN (1)");
    assert!(admin.notices().is_empty(), "{:?}", admin.notices());
    run(&mut admin, "ALTER TABLE parts ATTACH PARTITION lost FOR VALUES IN (2)");
    assert_eq!(admin.notices(), ["\"lost\" now has the owner and the privileges of table \"parts\""]);
    run(&mut admin, "CREATE TABLE secured (LIKE parts); ALTER TABLE secured ENABLE ROW LEVEL SECURITY");
    run(&mut admin, "ALTER TABLE parts ATTACH PARTITION secured FOR VALUES IN (3)");
    assert_eq!(admin.notices(), ["\"secured\" loses its row-level security, which table \"parts\" lacks"]);
}

#[test]
fn runs_as_owner() {
    check_runs_as_owner(&Atoll::start());
}

#[test]
#[ignore = "long tier: runs many DDL statements on a cluster"]
fn runs_as_owner_on_three_nodes() {
    check_runs_as_owner(Cluster::start(3).node(2));
}
