//! Cascades and deferred checks of more rows than a transaction keeps in memory.

use crate::limits::memory_budget;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

#[test]
fn cascades_reach_any_number_of_children() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE parents (id int PRIMARY KEY, next int)");
    let reference = "REFERENCES parents ON UPDATE CASCADE ON DELETE CASCADE";
    run(client, &format!("CREATE TABLE children (id int PRIMARY KEY, parent int {reference})"));
    run(client, "INSERT INTO parents VALUES (1, 0), (2, 1), (3, 3)");
    run(
        client,
        "INSERT INTO children SELECT g, CASE WHEN g < 4 THEN g ELSE 1 + g % 2 END FROM generate_series(1, 20003) g",
    );
    let families = "SELECT parent, count(*), min(id) FROM children GROUP BY 1 ORDER BY 1";

    // The second parent takes the key of the first one.
    run(client, "UPDATE parents SET id = next");
    assert_eq!(rows(client, families), ["0,10001,1", "1,10001,2", "3,1,3"]);
    run(client, "DELETE FROM parents WHERE id < 3");
    assert_eq!(rows(client, families), ["3,1,3"]);
}

#[test]
fn function_of_the_last_row_can_add_the_parent_of_a_large_insert() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE parent (id int PRIMARY KEY);
         CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent, pad text);
         CREATE FUNCTION parent_of(n int) RETURNS int LANGUAGE plpgsql
         AS $$ BEGIN IF n = 80 THEN INSERT INTO parent VALUES (1); END IF; RETURN 1; END $$",
    );
    // The rows exceed the largest buffer of a statement.
    let insert = "INSERT INTO child SELECT g, parent_of(g), repeat('x', 500000) FROM generate_series";
    assert_eq!(expect_sql_error(client, &format!("{insert}(1, 79) g")).0, "23503");
    run(client, &format!("{insert}(1, 80) g"));
    assert_eq!(rows(client, "SELECT count(*) FROM child"), ["80"]);
}

#[test]
fn cascade_follows_a_chain_of_any_length() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE links (id int PRIMARY KEY, previous int REFERENCES links ON DELETE CASCADE)");
    run(client, "CREATE INDEX ON links (previous)");
    run(client, "INSERT INTO links SELECT g, nullif(g - 1, 0) FROM generate_series(1, 1000) g");
    run(client, "DELETE FROM links WHERE id = 2");
    assert_eq!(rows(client, "SELECT id FROM links"), ["1"]);
}

#[test]
fn spilled_checks_find_violations_and_follow_savepoints() {
    let node = memory_budget::start(1, 512);
    let client = &mut connect(&node);
    let deferred = "DEFERRABLE INITIALLY DEFERRED";
    run(client, "CREATE TABLE parents (name text PRIMARY KEY)");
    run(client, &format!("CREATE TABLE children (parent text REFERENCES parents {deferred} UNIQUE {deferred})"));
    let names =
        |first: u32, last: u32| format!("SELECT g || repeat('x', 1000) FROM generate_series({first}, {last}) g");
    let children = format!("BEGIN; INSERT INTO children {}", names(1, 5000));
    let parents = |first: u32| format!("INSERT INTO parents {}", names(first, 5000));

    run(client, &format!("{children}; {}", parents(2)));
    assert_eq!(expect_sql_error(client, "COMMIT").0, "23503");

    let duplicates = format!("INSERT INTO children {}", names(1, 5000));
    run(client, &format!("{children}; {duplicates}; {}", parents(1)));
    assert_eq!(expect_sql_error(client, "COMMIT").0, "23505");

    let orphans = format!("INSERT INTO children {}", names(5001, 10000));
    run(client, &format!("{children}; SAVEPOINT s; {orphans}; ROLLBACK TO s; {}; COMMIT", parents(1)));
    assert_eq!(rows(client, "SELECT count(*) FROM children"), ["5000"]);
}
