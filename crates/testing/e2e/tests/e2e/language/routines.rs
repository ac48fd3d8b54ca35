//! Tests the privileges of routines, and procedures that commit in a cluster.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

#[test]
fn a_routine_has_the_privileges_of_its_caller_or_its_owner() {
    for server in [&PostgreSql::start() as &dyn Server, &Atoll::start()] {
        let client = &mut connect(server);
        // The role is never committed, because other tests may share the server.
        run(client, "BEGIN; CREATE ROLE routine_caller; CREATE TABLE secrets AS SELECT 7 AS n");
        run(client, "CREATE FUNCTION peek() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n FROM secrets; END'");
        run(client, "CREATE FUNCTION share(d int) RETURNS int SECURITY DEFINER RETURN peek() / d");
        run(client, "CREATE FUNCTION private() RETURNS int RETURN 1; REVOKE ALL ON FUNCTION private FROM PUBLIC");
        run(client, "CREATE PROCEDURE escape() SECURITY DEFINER LANGUAGE sql AS 'RESET ROLE'");
        run(client, "SET ROLE routine_caller; SAVEPOINT s");
        assert_eq!(rows(client, "SELECT share(1) || current_user"), ["7routine_caller"]);
        for denied in [
            "SELECT share(1), peek()",
            "SELECT private()",
            "CALL escape()",
            "DO 'BEGIN PERFORM share(0); EXCEPTION WHEN others THEN PERFORM peek(); END'",
            "DO $$BEGIN EXECUTE 'DROP TABLE secrets'; END$$",
            "ALTER FUNCTION peek SECURITY DEFINER",
            "DROP FUNCTION private",
        ] {
            assert_eq!(expect_sql_error(client, denied).0, "42501", "{denied}");
            run(client, "ROLLBACK TO s");
        }
    }
}

#[test]
fn procedures_on_all_nodes_lose_no_increment() {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(1));
    run(client, "CREATE TABLE counters (id int PRIMARY KEY, n int) WITH (fragments = 3)");
    run(
        client,
        "CREATE PROCEDURE increment() LANGUAGE plpgsql AS $$ BEGIN FOR i IN 1..20 LOOP \
         BEGIN INSERT INTO counters VALUES (i % 5, 1); \
         EXCEPTION WHEN unique_violation THEN UPDATE counters SET n = n + 1 WHERE id = i % 5; END; \
         COMMIT; END LOOP; END $$",
    );
    std::thread::scope(|scope| {
        for mut caller in [1, 2, 3].map(|node| connect(cluster.node(node))) {
            scope.spawn(move || run(&mut caller, "CALL increment()"));
        }
    });
    assert_eq!(rows(client, "SELECT n FROM counters"), ["12"; 5]);
}
