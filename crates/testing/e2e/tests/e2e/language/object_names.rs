//! `regclass` columns become text where a layout cannot hold object IDs.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

const TABLES: &str = "CREATE TABLE t (rel regclass PRIMARY KEY, ty regtype); INSERT INTO t VALUES ('t', 'date');
    CREATE TABLE keyed (rel regclass PRIMARY KEY, ty regtype) PARTITION BY LIST (rel)";
const TYPES: &str = "SELECT rel, pg_typeof(rel), pg_typeof(ty) FROM t";

#[test]
fn only_the_columns_that_a_layout_needs_as_text_change() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    for (statement, expected) in [
        ("ALTER TABLE t PARTITION BY LIST (rel) (PARTITION p DEFAULT)", "t,text,regtype"),
        ("ALTER TABLE t SET (replication = 'leaderless')", "t,text,text"),
        ("ALTER TABLE keyed ATTACH PARTITION t FOR VALUES IN ('t')", "t,text,regtype"),
        ("ALTER TABLE keyed ADD FOREIGN KEY (rel) REFERENCES t", "t,text,regtype"),
        ("ALTER TABLE t ADD FOREIGN KEY (rel) REFERENCES keyed NOT VALID", "t,text,regtype"),
        ("ALTER TABLE t ADD other regclass REFERENCES keyed", "t,regclass,regtype"),
        ("CREATE TABLE u (a regclass REFERENCES t, b regclass REFERENCES keyed)", "t,regclass,regtype"),
    ] {
        run(client, TABLES);
        run(client, statement);
        assert_eq!(rows(client, TYPES), [expected], "{statement}");
        run(client, "DROP TABLE keyed CASCADE; DROP TABLE IF EXISTS u, t");
    }
    run(client, TABLES);
    for (statement, sqlstate) in [
        ("ALTER TABLE t ADD CHECK (rel <> 'no_such')", "22P02"),
        ("CREATE TABLE u (rel text REFERENCES t)", "42804"),
        ("ALTER TABLE t PARTITION BY LIST (rel) (PARTITION p DEFAULT, PARTITION q DEFAULT)", "42P17"),
    ] {
        assert_eq!(expect_sql_error(client, statement).0, sqlstate, "{statement}");
        assert_eq!(rows(client, TYPES), ["t,regclass,regtype"], "{statement}");
    }
}

#[test]
fn foreign_keys_survive_and_only_the_owner_changes_a_column() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, TABLES);
    run(client, "CREATE TABLE child (rel regclass REFERENCES t); INSERT INTO child VALUES ('t')");
    run(client, "CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann; GRANT ALL ON t, child TO ann; SET ROLE ann");
    let create = "CREATE TABLE u (rel regclass REFERENCES t) PARTITION BY LIST (rel)";
    assert_eq!(expect_sql_error(client, create).0, "42501");
    run(client, "RESET ROLE");
    run(client, create);
    assert_eq!(rows(client, "SELECT rel, pg_typeof(rel) FROM child"), ["t,text"]);
    assert_eq!(expect_sql_error(client, "DELETE FROM t").0, "23503");
}
