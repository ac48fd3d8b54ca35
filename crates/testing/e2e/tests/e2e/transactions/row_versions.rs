//! The system column `xmin`, as applications use it for optimistic locking.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const TABLES: &str = "
    CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1);
    CREATE TABLE t (id int PRIMARY KEY, v int, parent int REFERENCES parent ON UPDATE CASCADE);
    INSERT INTO t VALUES (1, 0, 1), (2, 0, NULL);
    CREATE ROLE ann; GRANT SELECT, INSERT, UPDATE ON t TO ann";

fn version(client: &mut Client, id: u32) -> String {
    rows(client, &format!("SELECT xmin::text::bigint FROM t WHERE id = {id}")).remove(0)
}

fn check_versions(server: &dyn Server, other: &dyn Server) {
    let owner = &mut connect(server);
    let app = &mut connect(other);
    run(owner, TABLES);
    run(app, "SET ROLE ann");
    run(app, "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY");
    let untouched = version(app, 2);
    run(app, "ROLLBACK");
    for change in [
        "UPDATE t SET v = v WHERE id = 1",
        "INSERT INTO t VALUES (1) ON CONFLICT (id) DO UPDATE SET v = 0",
        "MERGE INTO t USING parent p ON t.id = p.id WHEN MATCHED THEN UPDATE SET v = 0",
        "UPDATE parent SET id = 5",
        "DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (1, 0)",
    ] {
        let stale = version(app, 1);
        run(owner, change);
        let update = format!("UPDATE t SET v = 0 WHERE id = 1 AND xmin = '{stale}' RETURNING xmin");
        assert!(rows(app, &update).is_empty(), "{change}");
    }
    run(
        owner,
        "CREATE INDEX ON t ((v + 1)); ALTER TABLE t ADD note text; CREATE VIEW shown AS SELECT t.xmin, * FROM t;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.note := NEW.v; RETURN NEW; END';
         CREATE TRIGGER note BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note()",
    );
    assert_eq!(rows(owner, "SELECT xmin FROM shown WHERE id = 2"), [untouched]);
    let inserted = rows(app, "INSERT INTO t VALUES (3, 0, 5) RETURNING xmin").remove(0);
    let updated = rows(app, &format!("UPDATE t SET v = 7 WHERE v + 1 = 1 AND xmin = '{inserted}' RETURNING xmin, *"));
    assert_eq!(updated, [format!("{},3,7,5,7", version(app, 3))]);
    let upsert = "INSERT INTO t VALUES (3), (4) ON CONFLICT (id) DO UPDATE SET v = 1 RETURNING xmax = 0, xmin = 0";
    assert_eq!(rows(app, upsert), ["f,f", "t,f"]);
    assert_eq!(expect_sql_error(owner, "SELECT xmin FROM t, parent").0, "42702");

    // At least one of the nodes would ship these inserts with their trigger.
    for client in [&mut *owner, &mut *app] {
        run(client, "BEGIN; INSERT INTO t VALUES (20); INSERT INTO t VALUES (21)");
        assert_eq!(rows(client, "SELECT count(DISTINCT xmin::text) FROM t WHERE id >= 20"), ["1"]);
        run(client, "ROLLBACK");
    }

    // The first use follows a write in the same transaction.
    run(owner, "BEGIN; INSERT INTO parent VALUES (6)");
    let inserted = rows(owner, "INSERT INTO parent VALUES (7) RETURNING xmin");
    run(owner, "COMMIT");
    assert_eq!(rows(owner, "SELECT xmin FROM parent WHERE id = 7"), inserted);
    assert_eq!(rows(owner, "SELECT xmin FROM parent WHERE id = 7 GROUP BY xmin"), inserted);

    // A role that may only read a table does not block its writers.
    run(owner, "CREATE TABLE prices (id int); SET lock_timeout = '5s'");
    assert_eq!(expect_sql_error(app, "SELECT xmin FROM prices").0, "42501");
    run(owner, "GRANT SELECT ON prices TO ann");
    run(app, "BEGIN; INSERT INTO t VALUES (9); SELECT xmin FROM prices");
    run(owner, "INSERT INTO prices VALUES (1)");
    run(app, "COMMIT");
}

#[test]
fn xmin_changes_only_with_its_row() -> std::io::Result<()> {
    let mut server = Atoll::start();
    let postgres = PostgreSql::start();
    check_versions(&postgres, &postgres);
    check_versions(&server, &server);
    let query = "SELECT xmin FROM t ORDER BY id";
    let before = rows(&mut connect(&server), query);
    server.kill();
    server.restart()?;
    assert_eq!(rows(&mut connect(&server), query), before);
    Ok(())
}

#[test]
fn xmin_changes_only_with_its_row_on_three_nodes() {
    let cluster = Cluster::start(3);
    check_versions(cluster.node(1), cluster.node(2));
}

#[test]
fn first_use_fails_if_a_commit_follows_the_snapshot_during_the_wait() {
    let atoll = Atoll::start();
    let mut reader = connect(&atoll);
    let mut writer = connect(&atoll);
    run(&mut writer, TABLES);
    run(&mut writer, "BEGIN; INSERT INTO t VALUES (3, -1, NULL)");
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM t");
    std::thread::scope(|scope| {
        // If this succeeded, the transaction could validate a constraint without the new row.
        let waiting = scope.spawn(|| expect_sql_error(&mut reader, "SELECT xmin FROM t").0);
        let waiters = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        await_query_result(&mut connect(&atoll), waiters, &["1"]);
        run(&mut writer, "COMMIT");
        assert_eq!(waiting.join().expect("the query should fail"), "40001");
    });
}
