//! Tests of UNDO TRANSACTION, and of the functions that list logged transactions.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use tempfile::TempDir;

/// Turns the change log on, and waits for the backup that this starts.
fn start_log(server: &dyn Server) -> (Client, TempDir) {
    let mut client = connect(server);
    let directory = tempfile::tempdir().expect("should create a directory");
    run(&mut client, &format!("CREATE REPOSITORY vault OPTIONS (url '{}', log 'on')", directory.path().display()));
    await_query_result(&mut client, "SELECT count(*) FROM atoll.backups WHERE restorable_until IS NOT NULL", &["1"]);
    (client, directory)
}

/// Runs statements as one transaction, and returns its name in the log.
fn commit(client: &mut Client, sql: &str) -> String {
    let id = rows(client, &format!("BEGIN; {sql}; SELECT txid_current()")).concat();
    run(client, "COMMIT");
    let query = format!("SELECT DISTINCT transaction FROM atoll.logged_transactions('-infinity') WHERE xact_id = {id}");
    let names = rows(client, &query);
    assert_eq!(names.len(), 1, "{sql}: {names:?}");
    names.concat()
}

fn undo(transaction: &str) -> String {
    format!("UNDO TRANSACTION '{transaction}'")
}

/// Returns the size and a digest of each table.
fn state(client: &mut Client, tables: &[&str]) -> Vec<String> {
    let query =
        |table| format!("SELECT '{table}', count(*), md5(string_agg(t::text, '' ORDER BY t::text)) FROM {table} t");
    tables.iter().flat_map(|table| rows(client, &query(table))).collect()
}

/// Commits a transaction, and checks that a dry run changes nothing and that undoing it restores the tables.
fn check_undo(client: &mut Client, tables: &[&str], sql: &str) -> Vec<String> {
    let before = state(client, tables);
    let transaction = commit(client, sql);
    let after = state(client, tables);
    assert_ne!(after, before, "{sql}");
    let predicted = rows(client, &format!("{} WITH (dry_run)", undo(&transaction)));
    assert_eq!(state(client, tables), after, "{sql}");
    assert_eq!(rows(client, &undo(&transaction)), predicted, "{sql}");
    assert_eq!(state(client, tables), before, "{sql}");
    predicted
}

const SHOP_TABLES: [&str; 5] = ["customers", "orders", "lines", "notes", "audit"];
const SHOP: &str = "
    CREATE TYPE state AS ENUM ('new', 'sent');
    CREATE TABLE customers (id int PRIMARY KEY, region int, name text, boss int REFERENCES customers ON DELETE SET NULL)
        PARTITION BY LIST (region);
    CREATE TABLE east PARTITION OF customers FOR VALUES IN (0);
    CREATE TABLE elsewhere PARTITION OF customers DEFAULT;
    CREATE UNIQUE INDEX ON customers (lower(name));
    CREATE TABLE orders (
        id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        customer int REFERENCES customers ON DELETE CASCADE ON UPDATE CASCADE,
        state state, net numeric CHECK (net > 0), gross numeric GENERATED ALWAYS AS (net * 2) STORED
    ) WITH (colocate_with = 'customers', colocate_on = 'customer');
    CREATE TABLE lines (id int PRIMARY KEY, of int REFERENCES orders ON DELETE CASCADE, rank int UNIQUE)
        WITH (fragments = 3);
    CREATE TABLE notes (note text, tags text[]) WITH (fragments = 3);
    CREATE TABLE audit (what text);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN INSERT INTO audit VALUES (TG_OP); RETURN NULL; END $$;
    CREATE TRIGGER audited AFTER INSERT OR UPDATE OR DELETE ON orders FOR EACH ROW EXECUTE FUNCTION audit();
    INSERT INTO customers SELECT g, g % 2, 'Name ' || g, nullif(g - 1, 0) FROM generate_series(1, 6) g;
    INSERT INTO orders (customer, state, net) SELECT 1 + g % 6, 'new', g FROM generate_series(1, 12) g;
    INSERT INTO lines SELECT g, 1 + g % 12, g FROM generate_series(1, 24) g;
    INSERT INTO notes SELECT 'note ' || g % 2, ARRAY['a', NULL] FROM generate_series(1, 6) g";

/// Creates the shop statement by statement, because a cluster places tables between transactions.
fn create_shop(client: &mut Client) {
    SHOP.split(";\n").for_each(|sql| run(client, sql));
}

const SHOP_MISTAKES: [&str; 4] = [
    "UPDATE customers SET id = id + 10, boss = boss + 10",
    "UPDATE customers SET region = 1 - region, name = 'Name ' || 7 - id; UPDATE lines SET rank = 25 - rank",
    "INSERT INTO customers VALUES (7, 0, 'New'); UPDATE orders SET customer = 7, net = net + 1, state = 'sent';
     DELETE FROM customers WHERE id < 7; INSERT INTO customers VALUES (1, 0, 'Name 2')",
    "DELETE FROM notes WHERE note = 'note 0'; UPDATE notes SET tags = '{}'; INSERT INTO notes VALUES ('note 1', '{}')",
];

#[test]
fn reverses_cascades_keys_and_moves_without_triggers() {
    let atoll = Atoll::start();
    let (client, _vault) = &mut start_log(&atoll);
    create_shop(client);
    assert_eq!(
        check_undo(client, &SHOP_TABLES, "DELETE FROM customers WHERE id = 2"),
        ["public.customers,1,1,0", "public.orders,2,0,0", "public.lines,4,0,0", "public.audit,0,0,2"]
    );
    for sql in SHOP_MISTAKES {
        check_undo(client, &SHOP_TABLES, sql);
    }
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
}

#[test]
fn cluster_undoes_the_transaction_of_another_node() {
    let cluster = Cluster::start(3);
    let (client, _vault) = &mut start_log(cluster.node(1));
    create_shop(client);
    let other = &mut connect(cluster.node(2));
    let before = state(client, &SHOP_TABLES);
    let transactions: Vec<String> = SHOP_MISTAKES[1..].iter().map(|sql| commit(other, sql)).collect();
    let third = &mut connect(cluster.node(3));
    transactions.iter().rev().for_each(|transaction| run(third, &undo(transaction)));
    assert_eq!(state(client, &SHOP_TABLES), before);

    // At least two of these run on the leader, as shipped calls.
    run(client, "CREATE ROLE ann; CREATE TABLE plain (id int PRIMARY KEY); GRANT ALL ON plain TO ann");
    for (id, session) in [&mut *client, other, third].into_iter().enumerate() {
        run(session, "SET ROLE ann");
        run(session, &format!("INSERT INTO plain VALUES ({id})"));
    }
    let query = "SELECT role_name, inserted FROM atoll.logged_transactions('-infinity')";
    assert_eq!(rows(client, query), ["ann,1"; 3]);
}

#[test]
fn lists_transactions_and_their_rows() {
    let atoll = Atoll::start();
    assert_eq!(expect_sql_error(&mut connect(&atoll), "SELECT * FROM atoll.logged_transactions(now())").0, "55000");
    let (client, _vault) = &mut start_log(&atoll);
    run(client, "CREATE ROLE ann; CREATE TABLE t (id int PRIMARY KEY, v text); ALTER TABLE t OWNER TO ann");
    let since = rows(client, "SELECT clock_timestamp()").concat();
    run(client, "INSERT INTO t VALUES (1, 'a'), (2, 'b')");
    let until = rows(client, "SELECT clock_timestamp()").concat();
    let transaction =
        commit(client, "SET LOCAL ROLE ann; UPDATE t SET v = 'c' WHERE id = 1; RESET ROLE; DELETE FROM t");
    run(client, "BEGIN; INSERT INTO t VALUES (3); PREPARE TRANSACTION 'p'");
    run(client, "COMMIT PREPARED 'p'");
    run(client, "TRUNCATE t");
    run(client, "DROP TABLE t");
    let list = |period: &str| {
        format!(
            "SELECT role_name, session_role, table_name, inserted, updated, deleted, has_ddl
             FROM atoll.logged_transactions({period})"
        )
    };
    let expected = [
        "atoll,atoll,public.t,2,0,0,f",
        "ann,atoll,public.t,0,1,2,f",
        "atoll,atoll,public.t,1,0,0,f",
        "atoll,atoll,public.t,-,-,-,t",
        "atoll,atoll,-,-,-,-,t",
    ];
    assert_eq!(rows(client, &list(&format!("'{since}'"))), expected);
    assert_eq!(rows(client, &list(&format!("'{since}', '{until}'"))), expected[..1]);
    assert_eq!(
        rows(client, &format!("SELECT * FROM atoll.logged_changes('{transaction}')")),
        [
            r#"public.t,UPDATE,{"v": "a", "id": 1},{"v": "c", "id": 1}"#,
            r#"public.t,DELETE,{"v": "c", "id": 1},-"#,
            r#"public.t,DELETE,{"v": "b", "id": 2},-"#,
        ]
    );
    for (sql, sqlstate) in [
        (undo("42"), "22023"),
        (undo("0000000001_0000000000000042"), "42704"),
        (undo("4000000000_0000000000000042"), "42704"),
        (format!("{} WITH (force)", undo(&transaction)), "22023"),
        (undo(&transaction), "55000"),
    ] {
        assert_eq!(expect_sql_error(client, &sql).0, sqlstate, "{sql}");
    }
}

#[test]
fn refuses_after_later_changes_and_checks_constraints() {
    let atoll = Atoll::start();
    let (client, _vault) = &mut start_log(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE); INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)");
    run(client, "CREATE TABLE child (id int REFERENCES t ON DELETE CASCADE)");
    let first = commit(client, "UPDATE t SET v = -v WHERE id < 3; DELETE FROM t WHERE id = 3");
    let second =
        commit(client, "UPDATE t SET v = 0 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3)");
    let (sqlstate, message) = expect_sql_error(client, &undo(&first));
    assert_eq!(sqlstate, "55000");
    assert!(message.contains("3 of its rows have changed"), "{message}");
    for line in [
        "(1) of table \"t\" has been updated",
        "(2) of table \"t\" has been deleted",
        "(3) of table \"t\" has been inserted",
    ] {
        assert!(client.detail_and_hint().contains(line), "{}", client.detail_and_hint());
    }

    // A later child is not deleted by a cascade, and the restored rows must satisfy today's constraints.
    for (obstacle, sqlstate) in [
        ("INSERT INTO child VALUES (3)", "23503"),
        ("INSERT INTO t VALUES (9, -2)", "23505"),
        ("ALTER TABLE t ADD CHECK (v >= 0)", "23514"),
        ("ALTER TABLE t DROP COLUMN v", "55000"),
        ("ALTER TABLE t ALTER v TYPE text", "55000"),
        ("ALTER TABLE t ADD serial serial", "55000"),
        ("SET TRANSACTION READ ONLY", "25006"),
    ] {
        run(client, &format!("BEGIN; {obstacle}"));
        assert_eq!(expect_sql_error(client, &undo(&second)).0, sqlstate, "{obstacle}");
        run(client, "ROLLBACK");
    }

    run(client, "ALTER TABLE t ADD added int NOT NULL DEFAULT 7, ALTER v TYPE bigint; CREATE INDEX ON t ((v + 1))");
    run(client, &format!("BEGIN; {}; {}; ROLLBACK", undo(&second), undo(&first)));
    assert_eq!(rows(client, "SELECT * FROM t ORDER BY id"), ["1,0,7", "3,-,7"]);
    run(client, &format!("{}; {}", undo(&second), undo(&first)));
    assert_eq!(rows(client, "SELECT * FROM t ORDER BY id"), ["1,1,7", "2,2,7", "3,3,7"]);
    assert_eq!(expect_sql_error(client, &undo(&first)).0, "55000");
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);

    for sql in ["UPDATE t SET v = 10 * v; CREATE TABLE other ()", "DELETE FROM t; TRUNCATE child"] {
        let transaction = commit(client, sql);
        assert!(expect_sql_error(client, &undo(&transaction)).1.contains("DDL or TRUNCATE"), "{sql}");
    }

    // All these give the table new fragments, but only the rewrites compute values that a restored row would lack.
    run(client, "CREATE TABLE prices (id int PRIMARY KEY, v int); INSERT INTO prices VALUES (1, 1), (2, 2), (3, 3)");
    for (id, rewrite) in [
        (1, "ALTER TABLE prices ALTER v TYPE bigint USING v * 100"),
        (2, "ALTER TABLE prices ADD w float8 DEFAULT random(); ALTER TABLE prices ALTER w DROP DEFAULT"),
    ] {
        let transaction = commit(client, &format!("DELETE FROM prices WHERE id = {id}"));
        run(client, rewrite);
        assert!(expect_sql_error(client, &undo(&transaction)).1.contains("rewritten since"), "{rewrite}");
    }
    let transaction = commit(client, "DELETE FROM prices");
    run(client, "TRUNCATE prices");
    assert_eq!(rows(client, &undo(&transaction)), ["public.prices,1,0,0"]);
}

#[test]
fn role_sees_and_undoes_only_what_it_may() {
    let atoll = Atoll::start();
    let (client, _vault) = &mut start_log(&atoll);
    run(
        client,
        "CREATE ROLE ann LOGIN; CREATE TABLE t (id int PRIMARY KEY, v text, secret text);
         CREATE TABLE teams (member name, team int); INSERT INTO teams VALUES ('ann', 1); GRANT SELECT ON teams TO ann;
         CREATE TABLE docs (id int PRIMARY KEY, team int); GRANT ALL ON docs TO ann;
         ALTER TABLE docs ENABLE ROW LEVEL SECURITY;
         CREATE POLICY own ON docs USING (team IN (SELECT team FROM teams WHERE member = current_user));
         INSERT INTO t VALUES (1, 'a', 'x'), (2, 'b', 'y'); INSERT INTO docs VALUES (1, 1), (2, 2), (3, 2), (4, 1)",
    );
    let ann = &mut connect(&atoll);
    run(ann, "SET SESSION AUTHORIZATION ann");
    let summary = |ann: &mut Client, transaction: &str| {
        let columns = "table_name, inserted, updated, deleted";
        rows(
            ann,
            &format!(
                "SELECT {columns} FROM atoll.logged_transactions('-infinity') WHERE transaction = '{transaction}'"
            ),
        )
    };
    let changes = |ann: &mut Client, transaction: &str| {
        rows(ann, &format!("SELECT operation, old_row, new_row FROM atoll.logged_changes('{transaction}')"))
    };

    let update = commit(client, "UPDATE t SET v = 'c' WHERE id = 1; UPDATE t SET secret = 'z' WHERE id = 2");
    assert_eq!((summary(ann, &update), changes(ann, &update)), (vec![], vec![]));
    run(client, "GRANT SELECT (id, v), UPDATE (v) ON t TO ann");
    assert_eq!(summary(ann, &update), ["public.t,0,1,0"]);
    assert_eq!(changes(ann, &update), [r#"UPDATE,{"v": "a", "id": 1},{"v": "c", "id": 1}"#]);
    for grant in ["SELECT (secret)", "UPDATE (secret)"] {
        assert_eq!(expect_sql_error(ann, &undo(&update)).0, "42501", "{grant}");
        run(client, &format!("GRANT {grant} ON t TO ann"));
    }
    assert_eq!(rows(ann, &undo(&update)), ["public.t,0,2,0"]);
    let exchange = commit(client, "DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (3)");
    for grant in ["DELETE", "INSERT"] {
        assert_eq!(expect_sql_error(ann, &undo(&exchange)).0, "42501", "{grant}");
        run(client, &format!("GRANT {grant} ON t TO ann"));
    }
    assert_eq!(rows(ann, &undo(&exchange)), ["public.t,1,0,1"]);

    let foreign = commit(client, "DELETE FROM docs WHERE id = 2");
    let handover = commit(client, "UPDATE docs SET team = 1 WHERE id = 3");
    let own = commit(ann, "DELETE FROM docs WHERE id = 1");
    assert_eq!((summary(ann, &foreign), changes(ann, &foreign)), (vec![], vec![]));
    assert_eq!(changes(ann, &handover), [r#"INSERT,-,{"id": 3, "team": 1}"#]);
    assert_eq!(expect_sql_error(ann, &undo(&foreign)).0, "42501");
    assert_eq!(expect_sql_error(ann, &undo(&handover)).0, "42501");
    // A conflict must not reveal the key of a hidden row.
    run(client, "INSERT INTO docs VALUES (2, 2)");
    assert_eq!(expect_sql_error(ann, &undo(&foreign)).0, "42501");
    run(client, "CREATE POLICY closed ON docs AS RESTRICTIVE FOR INSERT WITH CHECK (false)");
    assert_eq!(expect_sql_error(ann, &undo(&own)).0, "42501");
    run(client, "DROP POLICY closed ON docs");
    run(client, "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END'");
    run(client, "CREATE TRIGGER guard BEFORE INSERT ON docs FOR EACH ROW EXECUTE FUNCTION refuse()");
    assert_eq!(expect_sql_error(ann, &undo(&own)).1, "must be owner of table public.docs");
    run(client, "ALTER TABLE docs DISABLE TRIGGER guard");
    assert_eq!(rows(ann, &undo(&own)), ["public.docs,1,0,0"]);

    run(client, "ALTER TABLE t DROP COLUMN secret");
    assert_eq!(changes(ann, &update), [r#"UPDATE,{"v": "a", "id": 1},{"v": "c", "id": 1}"#]);
}

#[test]
fn restores_large_values_and_large_objects() {
    let atoll = Atoll::start();
    let text = |seed: &str| format!("(SELECT string_agg(md5({seed} || ':' || n), '') FROM generate_series(1, 2000) n)");
    let setup = "CREATE TABLE t (id int PRIMARY KEY, n int, body text, parts text[])";
    let insert =
        |ids: &str| format!("INSERT INTO t SELECT g, 0, {0}, ARRAY[{0}] FROM generate_series({ids}) g", text("g"));
    // The first rows are only in the backup, and the others only in the log.
    run(&mut connect(&atoll), &format!("{setup}; {}", insert("1, 2")));
    let (client, _vault) = &mut start_log(&atoll);
    run(client, &insert("3, 4"));
    run(client, &format!("UPDATE t SET body = {} WHERE id = 2", text("'later'")));
    run(client, "UPDATE t SET n = 1");
    for sql in ["DELETE FROM t", "UPDATE t SET n = 2", "UPDATE t SET n = 2; UPDATE t SET body = '', parts = NULL"] {
        check_undo(client, &["t"], sql);
    }
    let transaction = commit(client, "UPDATE t SET n = 3 WHERE id = 1");
    run(client, &format!("UPDATE t SET body = {} WHERE id = 1", text("'other'")));
    assert_eq!(expect_sql_error(client, &undo(&transaction)).0, "55000");

    run(client, "SELECT lo_from_bytea(77, 'content')");
    let transaction = commit(client, "SELECT lo_unlink(77)");
    run(client, &undo(&transaction));
    assert_eq!(rows(client, "SELECT encode(lo_get(77), 'escape')"), ["content"]);
}

#[test]
fn keeps_events_and_does_not_revive_blobs() {
    let atoll = Atoll::start();
    let (client, _vault) = &mut start_log(&atoll);
    let upload = http::request(atoll.http_address(), &["POST /blobs", "Content-Type: image/png"], b"content");
    let blob = upload.expect("upload").field("id").expect("the response has an ID");
    run(client, &format!("CREATE TABLE t (image text REFERENCES atoll.blobs); INSERT INTO t VALUES ('{blob}')"));
    run(client, "CREATE TOPIC removals (n int)");
    let transaction = commit(client, "DELETE FROM t; INSERT INTO removals (n) VALUES (1)");
    assert_eq!(rows(client, &undo(&transaction)), ["public.t,1,0,0"]);
    assert!(client.notices().concat().contains("topics are not undone"), "{:?}", client.notices());
    assert_eq!(rows(client, "SELECT n FROM removals"), ["1"]);
    let transaction = commit(client, "DELETE FROM t; DELETE FROM atoll.blobs");
    assert!(expect_sql_error(client, &undo(&transaction)).1.contains("deleted blobs"));
}

#[test]
fn spills_a_transaction_that_exchanges_unique_values() -> std::io::Result<()> {
    let mut atoll = Atoll::start();
    atoll.restart_with(vec![("ATOLL_CACHE_TRANSACTION", "128 KiB".to_owned())])?;
    let (client, _vault) = &mut start_log(&atoll);
    run(
        client,
        "CREATE TABLE parent (id int PRIMARY KEY, rank int UNIQUE, pad text) WITH (fragments = 2);
         CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE)
             WITH (colocate_with = 'parent', colocate_on = 'parent')",
    );
    run(client, "INSERT INTO parent SELECT g, g, repeat('x', 100) FROM generate_series(1, 10000) g");
    run(client, "INSERT INTO child SELECT g, 5 * g FROM generate_series(1, 2000) g");
    let sql = "UPDATE parent SET rank = 10001 - rank; DELETE FROM parent WHERE id % 10 = 0";
    assert_eq!(check_undo(client, &["parent", "child"], sql), ["public.parent,1000,9000,0", "public.child,1000,0,0"]);
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
    Ok(())
}
