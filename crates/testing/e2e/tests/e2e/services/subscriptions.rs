//! Subscriptions to the publications of a real PostgreSQL server.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots";
const FOLLOWING: &str = "SELECT state, last_error FROM atoll.subscriptions";

/// Starts a publisher, and creates the same schema on both sides.
fn publisher(subscriber: &dyn Server, schema: &str) -> PostgreSql {
    let postgres = PostgreSql::start_with(&["wal_level=logical", "autovacuum=off"]);
    run(&mut connect(&postgres), schema);
    run(&mut connect(subscriber), schema);
    postgres
}

fn subscription(postgres: &PostgreSql, publications: &str) -> String {
    let port = postgres.address().port();
    format!(
        "CREATE SUBSCRIPTION s CONNECTION 'host=127.0.0.1 port={port} user=postgres password=s3cret dbname=postgres' \
         PUBLICATION {publications}"
    )
}

/// Waits until the subscription has applied all that the publisher has committed, and compares the results of queries.
fn assert_same(source: &mut Client, target: &mut Client, queries: &[&str]) {
    let end = rows(source, "SELECT pg_current_wal_flush_lsn()").remove(0);
    let reached = format!("SELECT state, applied_lsn >= '{end}', last_error FROM atoll.subscriptions");
    await_query_result(target, &reached, &["following,t,-"]);
    for query in queries {
        assert_eq!(rows(target, query), rows(source, query), "{query}");
    }
}

fn await_error(target: &mut Client, text: &str) {
    let query = format!("SELECT state FROM atoll.subscriptions WHERE last_error LIKE '%{text}%'");
    await_query_result(target, &query, &["failing"]);
}

#[test]
fn every_kind_of_table_and_change_is_replicated() {
    const SCHEMA: &str = "
        CREATE TYPE mood AS ENUM ('sad', 'glad');
        CREATE TABLE keyed (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, body text, n numeric, at timestamptz,
            tags text[], m mood, raw bytea, twice int GENERATED ALWAYS AS (id * 2) STORED);
        CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES keyed ON DELETE CASCADE);
        CREATE TABLE indexed (code text NOT NULL UNIQUE, v int);
        CREATE TABLE whole (a int, j json);
        CREATE TABLE parts (k int PRIMARY KEY, v int) PARTITION BY RANGE (k);
        CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
        CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (20);";
    const QUERIES: [&str; 5] = [
        "SELECT id, md5(body), n, at, tags, m, raw, twice FROM keyed ORDER BY id",
        "SELECT * FROM child ORDER BY id",
        "SELECT * FROM indexed ORDER BY code",
        "SELECT a, j::text FROM whole ORDER BY 1, 2",
        "SELECT * FROM parts ORDER BY k",
    ];
    const INSERT: &str = r#"INSERT INTO keyed (body, n, at, tags, m, raw) VALUES
        (repeat('long', 2000), 1.50, 'infinity', '{"a b",NULL}', 'glad', '\x00ff'),
        (E'tab\there ''ü''', NULL, '2024-02-29 12:00:00.5+02', '{}', NULL, NULL)"#;
    let atoll = Atoll::start();
    let postgres = publisher(&atoll, SCHEMA);
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(
        &mut source,
        "ALTER TABLE keyed ALTER body SET STORAGE EXTERNAL; ALTER TABLE whole REPLICA IDENTITY FULL;
         ALTER TABLE indexed REPLICA IDENTITY USING INDEX indexed_code_key; CREATE PUBLICATION p FOR ALL TABLES",
    );
    run(&mut source, INSERT);
    run(
        &mut source,
        "INSERT INTO child VALUES (1, 1), (2, 2); INSERT INTO indexed VALUES ('a', 1), ('b', 2);
         INSERT INTO whole VALUES (1, '{}'), (1, '{}'), (1, '{}'), (NULL, NULL); INSERT INTO parts VALUES (1), (11)",
    );
    run(
        &mut target,
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'fired'; END$$;
         CREATE TRIGGER fail BEFORE INSERT OR UPDATE OR DELETE ON indexed FOR EACH ROW EXECUTE FUNCTION fail()",
    );
    run(&mut target, &subscription(&postgres, "p"));
    assert_same(&mut source, &mut target, &QUERIES);
    assert_eq!(rows(&mut target, "SELECT srsubstate, count(*) FROM pg_subscription_rel GROUP BY 1"), ["r,6"]);
    assert_eq!(rows(&mut target, "SELECT subname, latest_end_lsn > '0/0' FROM pg_stat_subscription"), ["s,t"]);

    run(&mut source, INSERT);
    run(
        &mut source,
        "UPDATE keyed SET n = 2; UPDATE keyed SET body = 'short' WHERE id = 4; UPDATE keyed SET n = n + 0.10;
         DELETE FROM keyed WHERE id = 2; UPDATE child SET id = 7;
         UPDATE indexed SET code = 'c' WHERE code = 'a'; UPDATE indexed SET v = 9; DELETE FROM indexed WHERE code = 'b';
         UPDATE whole SET a = 2 WHERE ctid = '(0,1)'; DELETE FROM whole WHERE ctid = '(0,2)';
         UPDATE whole SET j = '[1]' WHERE a IS NULL;
         UPDATE parts SET k = 12 WHERE k = 1; INSERT INTO parts VALUES (2, 2)",
    );
    assert_same(&mut source, &mut target, &QUERIES);

    run(
        &mut source,
        "INSERT INTO whole VALUES (3, '3'); TRUNCATE whole; INSERT INTO whole SELECT generate_series(1, 50);
         TRUNCATE high; TRUNCATE keyed CASCADE",
    );
    assert_same(&mut source, &mut target, &QUERIES);
    run(&mut target, "DROP SUBSCRIPTION s");
    await_query_result(&mut source, SLOTS, &["0"]);
}

#[test]
fn publications_select_rows_and_columns_and_a_mismatch_stops_the_subscription() {
    let atoll = Atoll::start();
    let postgres = publisher(&atoll, "CREATE TABLE t (id int PRIMARY KEY, v int)");
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(
        &mut source,
        "CREATE TABLE parts (k int PRIMARY KEY, v int, hidden int) PARTITION BY RANGE (k);
         CREATE TABLE low PARTITION OF parts DEFAULT; INSERT INTO parts VALUES (1, 1, 1), (5, 5, 5);
         CREATE PUBLICATION p FOR TABLE t;
         CREATE PUBLICATION q FOR TABLE parts (k, v) WHERE (k > 2) WITH (publish_via_partition_root)",
    );
    assert_eq!(expect_sql_error(&mut target, &subscription(&postgres, "p, q")).0, "42P01");
    assert_eq!(expect_sql_error(&mut target, &subscription(&postgres, "p, missing")).0, "42704");
    run(&mut target, "CREATE TABLE parts (v int, k int PRIMARY KEY, own int DEFAULT 7)");
    run(&mut target, &subscription(&postgres, "p, q"));
    assert_same(&mut source, &mut target, &[]);
    run(&mut source, "INSERT INTO parts VALUES (2, 2, 2), (6, 6, 6); UPDATE parts SET v = 0 WHERE k = 5");
    assert_same(&mut source, &mut target, &[]);
    assert_eq!(rows(&mut target, "SELECT k, v, own FROM parts ORDER BY k"), ["5,0,7", "6,6,7"]);

    run(&mut source, "INSERT INTO t VALUES (1, 1); ALTER TABLE t ADD w int; INSERT INTO t VALUES (2, 2, 2)");
    await_error(&mut target, "\"public.t\" is missing replicated column: \"w\"");
    assert_eq!(rows(&mut target, "SELECT count(*) FROM t"), ["0"]);
    await_query_result(&mut target, "SELECT lag_bytes > 0, retained_wal_bytes > 0 FROM atoll.subscriptions", &["t,t"]);
    run(&mut target, "ALTER TABLE t ADD w int");
    assert_same(&mut source, &mut target, &["SELECT * FROM t ORDER BY id"]);

    let errors = "SELECT apply_error_count > 0, sync_error_count, stats_reset IS NULL FROM pg_stat_subscription_stats";
    assert_eq!(rows(&mut target, errors), ["t,0,t"]);
    run(&mut target, "SELECT pg_stat_reset_subscription_stats(NULL)");
    assert_eq!(rows(&mut target, errors), ["f,0,f"]);

    run(&mut source, "CREATE TABLE later (a int); INSERT INTO later VALUES (1); ALTER PUBLICATION p ADD TABLE later");
    run(&mut source, "INSERT INTO later VALUES (2)");
    await_error(&mut target, "is not part of the subscription");
    run(&mut target, "CREATE TABLE later (a int)");
    run(&mut target, "ALTER SUBSCRIPTION s REFRESH PUBLICATION");
    assert_same(&mut source, &mut target, &["SELECT * FROM later ORDER BY a"]);

    run(&mut target, "ALTER SUBSCRIPTION s DISABLE");
    run(&mut source, "INSERT INTO later VALUES (3)");
    await_query_result(&mut target, "SELECT state, lag_bytes > 0 FROM atoll.subscriptions", &["disabled,t"]);
    assert_eq!(rows(&mut target, "SELECT count(*) FROM later"), ["2"]);
    run(&mut target, "ALTER SUBSCRIPTION s ENABLE");
    assert_same(&mut source, &mut target, &["SELECT * FROM later ORDER BY a"]);
}

/// Pairs of values that are equal but not identical, or whose type has no equality.
const LOOKALIKES: [(&str, &str, &str); 13] = [
    ("text COLLATE caseless", "ann", "ANN"),
    ("varchar(5) COLLATE caseless", "ann", "ANN"),
    ("text[] COLLATE caseless", "{ann}", "{ANN}"),
    ("citext", "ann", "ANN"),
    ("numeric", "1.0", "1.00"),
    ("numrange", "[1.0,2)", "[1.00,2)"),
    ("interval", "1 day", "24 hours"),
    ("float8", "0", "-0"),
    ("bpchar", "a", "a "),
    ("jsonb", "[1.0]", "[1.00]"),
    ("json", "[1]", "[ 1]"),
    ("box", "(1,2),(0,0)", "(2,1),(0,0)"),
    ("pair", "(ann,)", "(ANN,)"),
];

#[test]
fn changes_find_exactly_their_rows() {
    let mut schema = "CREATE EXTENSION citext;
        CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TYPE pair AS (name citext, n numeric); CREATE TABLE nulls (v text, p pair);
        CREATE TYPE place AS (a int, b text); CREATE TABLE placed (k place PRIMARY KEY, v int);"
        .to_owned();
    let mut fill = "CREATE PUBLICATION p FOR ALL TABLES;
        ALTER TABLE nulls REPLICA IDENTITY FULL; INSERT INTO nulls VALUES ('NULL', NULL), (NULL, '(,)'), (NULL, NULL);
        CREATE TABLE coded (code text COLLATE caseless NOT NULL, v int); INSERT INTO coded VALUES ('ann'), ('ANN');
        CREATE UNIQUE INDEX exact ON coded (code COLLATE \"C\"); ALTER TABLE coded REPLICA IDENTITY USING INDEX exact;
        CREATE TABLE rounded (n numeric, c char(2)); ALTER TABLE rounded REPLICA IDENTITY FULL;
        INSERT INTO rounded VALUES (1.5, 'a'); INSERT INTO placed VALUES ('(1,a)'), ('(2,)');
        CREATE TABLE coarse (k numeric PRIMARY KEY, v int); INSERT INTO coarse VALUES (1.234), (2.345);
        CREATE TABLE embedded (e text, v int); ALTER TABLE embedded REPLICA IDENTITY FULL;
        INSERT INTO embedded VALUES ('[1]');"
        .to_owned();
    let mut changes = "DELETE FROM nulls WHERE ctid = '(0,3)'; UPDATE coded SET v = 1 WHERE ctid = '(0,2)';
        DELETE FROM rounded; UPDATE placed SET v = 1; DELETE FROM placed WHERE (k).a = 1;
        UPDATE coarse SET v = 1; DELETE FROM coarse WHERE k > 2; UPDATE embedded SET v = 1;"
        .to_owned();
    let mut queries = vec![
        "SELECT * FROM nulls ORDER BY v".to_owned(),
        "SELECT * FROM coded ORDER BY code COLLATE \"C\"".to_owned(),
        "TABLE rounded".to_owned(),
        "TABLE placed".to_owned(),
        "TABLE embedded".to_owned(),
        "SELECT v FROM coarse".to_owned(),
    ];
    for (n, (ty, a, b)) in LOOKALIKES.into_iter().enumerate() {
        schema.push_str(&format!("CREATE TABLE t{n} (k int, v {ty});"));
        fill.push_str(&format!(
            "ALTER TABLE t{n} REPLICA IDENTITY FULL;
             INSERT INTO t{n} VALUES (1, '{a}'), (1, '{b}'), (1, '{b}'), (2, '{b}'), (2, '{a}'), (3, '{a}');"
        ));
        changes.push_str(&format!(
            "DELETE FROM t{n} WHERE ctid = '(0,2)'; UPDATE t{n} SET k = 4 WHERE ctid = '(0,5)';
             UPDATE t{n} SET v = '{b}' WHERE k = 3;"
        ));
        queries.push(format!("SELECT k, format('%L', v) COLLATE \"C\" FROM t{n} ORDER BY 1, 2"));
    }
    let atoll = Atoll::start();
    let postgres = publisher(&atoll, &schema);
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(&mut source, &fill);
    run(
        &mut target,
        "CREATE TABLE coded (code text COLLATE caseless, v int); CREATE TABLE rounded (n numeric(5, 2), c char(4));
         CREATE TABLE coarse (k numeric(5, 2) PRIMARY KEY, v int);
         CREATE SCHEMA ext; CREATE EXTENSION vector SCHEMA ext; CREATE TABLE embedded (e ext.vector(1), v int)",
    );
    run(&mut target, &subscription(&postgres, "p"));
    assert_same(&mut source, &mut target, &[]);
    run(&mut source, &changes);
    assert_same(&mut source, &mut target, &queries.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn deferrable_constraints_identities_and_large_transactions_are_followed() {
    const SCHEMA: &str = "
        CREATE TABLE ranked (id int PRIMARY KEY, pos int UNIQUE DEFERRABLE);
        CREATE TABLE booked (id int PRIMARY KEY, during int4range, EXCLUDE USING gist (during WITH &&) DEFERRABLE);
        CREATE TABLE keyed (pos int PRIMARY KEY DEFERRABLE, v text);
        CREATE TABLE late (pos int PRIMARY KEY DEFERRABLE INITIALLY DEFERRED, v text);
        CREATE TABLE numbered (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY);
        CREATE TABLE large (id int PRIMARY KEY, body text)";
    const QUERIES: [&str; 6] = [
        "SELECT * FROM ranked ORDER BY id",
        "SELECT * FROM booked ORDER BY id",
        "SELECT * FROM keyed ORDER BY pos",
        "SELECT * FROM late ORDER BY pos",
        "SELECT * FROM numbered ORDER BY id",
        "SELECT count(*), sum(length(reverse(body))) FROM large",
    ];
    let atoll = Atoll::start();
    let postgres = PostgreSql::start_with(&["wal_level=logical", "work_mem=64kB", "temp_file_limit=1MB"]);
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(&mut source, SCHEMA);
    run(&mut target, SCHEMA);
    run(
        &mut source,
        "ALTER TABLE keyed REPLICA IDENTITY FULL; ALTER TABLE late REPLICA IDENTITY FULL;
         CREATE PUBLICATION p FOR ALL TABLES; INSERT INTO ranked SELECT n, n FROM generate_series(1, 6) n;
         INSERT INTO booked SELECT id, int4range(id, id + 1) FROM ranked; INSERT INTO keyed TABLE ranked;
         INSERT INTO late TABLE ranked; INSERT INTO numbered VALUES (DEFAULT), (DEFAULT)",
    );
    run(&mut target, &subscription(&postgres, "p"));
    assert_same(&mut source, &mut target, &QUERIES);
    for change in [
        "UPDATE ranked SET pos = pos + 1; UPDATE booked SET during = int4range(id + 1, id + 2)",
        "UPDATE keyed SET pos = pos + 1; UPDATE keyed SET pos = 9 - pos; UPDATE late SET pos = pos + 1",
        "SET CONSTRAINTS ALL DEFERRED; INSERT INTO keyed VALUES (2, 'new'); UPDATE keyed SET v = v || '!' WHERE pos = 2;
         DELETE FROM keyed WHERE pos = 2 AND v <> 'new!'",
        "UPDATE numbered SET id = DEFAULT WHERE id = 1; UPDATE numbered SET n = DEFAULT",
        "INSERT INTO large SELECT n, repeat('x', 20000) FROM generate_series(1, 100) n",
    ] {
        run(&mut source, change);
        assert_same(&mut source, &mut target, &QUERIES);
    }
    let applied = rows(&mut target, "SELECT applied_lsn FROM atoll.subscriptions").remove(0);
    let is_confirmed = format!("SELECT confirmed_flush_lsn >= '{applied}' FROM pg_replication_slots");
    await_query_result(&mut source, &is_confirmed, &["t"]);

    // A conflict that remains is still a violation.
    run(&mut target, "INSERT INTO ranked VALUES (100, 100); INSERT INTO keyed VALUES (100, 'own')");
    run(&mut source, "INSERT INTO ranked VALUES (7, 100); INSERT INTO keyed VALUES (100)");
    await_error(&mut target, "keyed_pkey");
    run(&mut target, "DELETE FROM keyed WHERE pos = 100");
    await_error(&mut target, "ranked_pos_key");
    await_query_result(&mut target, "SELECT last_sqlstate FROM atoll.subscriptions", &["23505"]);
    run(&mut target, "DELETE FROM ranked WHERE id = 100");
    assert_same(&mut source, &mut target, &QUERIES);
}

#[test]
fn code_of_a_table_runs_as_its_owner() {
    const TABLES: &str = "CREATE SCHEMA closed; CREATE TABLE closed.a (id int PRIMARY KEY, v varchar);
        CREATE TABLE b (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE low PARTITION OF b DEFAULT;
        CREATE TABLE c (id int PRIMARY KEY)";
    const SEEN: &str = "SELECT DISTINCT what, who FROM seen ORDER BY 1, 2";
    let atoll = Atoll::start();
    let postgres = publisher(&atoll, TABLES);
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(&mut source, "CREATE PUBLICATION p FOR ALL TABLES; INSERT INTO closed.a VALUES (1); INSERT INTO b VALUES (1)");
    run(&mut target, include_str!("subscription_owners.sql"));
    run(&mut target, &subscription(&postgres, "p"));
    assert_same(&mut source, &mut target, &[]);
    let inserted = ["a INSERT,ann", "check,ann", "default,ann", "deferred,ann", "deferred,bob", "low INSERT,bob"];
    assert_eq!(rows(&mut target, SEEN), inserted);

    run(&mut target, "DELETE FROM seen");
    run(&mut source, "INSERT INTO closed.a VALUES (2); INSERT INTO b SELECT generate_series(2, 40)");
    assert_same(&mut source, &mut target, &[]);
    assert_eq!(rows(&mut target, SEEN), inserted);

    run(&mut target, "DELETE FROM seen");
    run(&mut source, "UPDATE closed.a SET v = 'x'; DELETE FROM closed.a WHERE id = 1");
    assert_same(&mut source, &mut target, &["SELECT id, v FROM closed.a"]);
    run(&mut source, "TRUNCATE closed.a, c");
    assert_same(&mut source, &mut target, &["SELECT id FROM closed.a"]);
    assert_eq!(
        rows(&mut target, SEEN),
        ["a DELETE,ann", "a TRUNCATE,ann", "a UPDATE,ann", "c TRUNCATE,bob", "check,ann"]
    );

    run(&mut target, "DELETE FROM seen");
    run(&mut target, "ALTER SUBSCRIPTION s SET (run_as_owner)");
    run(&mut source, "TRUNCATE c");
    assert_same(&mut source, &mut target, &[]);
    assert_eq!(rows(&mut target, SEEN), ["c TRUNCATE,atoll"]);
}

#[test]
fn replication_connections_authenticate() -> io::Result<()> {
    let atoll = Atoll::start();
    let postgres = publisher(&atoll, "CREATE TABLE t (id int PRIMARY KEY)");
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    let rules = "host all scram all scram-sha-256\nhost all hashed all md5\nhost all clear all password\n\
                 host all all all trust\nlocal all all trust\n";
    std::fs::write(rows(&mut source, "SHOW hba_file").remove(0), rules)?;
    run(
        &mut source,
        "CREATE PUBLICATION p FOR TABLE t; CREATE ROLE scram LOGIN REPLICATION PASSWORD 'secret';
         SET password_encryption = md5; CREATE ROLE hashed LOGIN REPLICATION PASSWORD 'secret';
         CREATE ROLE clear LOGIN REPLICATION PASSWORD 'secret'; SELECT pg_reload_conf()",
    );
    run(&mut target, &subscription(&postgres, "p"));
    assert_same(&mut source, &mut target, &[]);
    for (n, user) in ["scram", "hashed", "clear"].into_iter().enumerate() {
        let url = format!("postgres://{user}:secret@{}/postgres", postgres.address());
        run(&mut target, &format!("ALTER SUBSCRIPTION s CONNECTION '{url}'"));
        await_query_result(&mut source, "SELECT usename FROM pg_stat_replication", &[user]);
        run(&mut source, &format!("INSERT INTO t VALUES ({n})"));
        assert_same(&mut source, &mut target, &["SELECT id FROM t ORDER BY id"]);
    }
    Ok(())
}

#[test]
fn only_superusers_manage_subscriptions_and_nobody_sees_the_password() -> io::Result<()> {
    let atoll = Atoll::start();
    let mut postgres = publisher(&atoll, "CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut connect(&postgres), "CREATE PUBLICATION p FOR TABLE t");
    let mut target = connect(&atoll);
    let create = subscription(&postgres, "p");
    assert_eq!(expect_sql_error(&mut target, &format!("SELECT 1; {create}")).0, "25001");
    assert_eq!(expect_sql_error(&mut target, &format!("{create} WITH (copy_data = false)")).0, "0A000");
    let malformed = "CREATE SUBSCRIPTION s CONNECTION 'password=a s3cret=b' PUBLICATION p";
    assert_eq!(expect_sql_error(&mut target, malformed), ("22023".to_owned(), "invalid connection string".to_owned()));
    run(&mut target, &create);
    let activity = rows(&mut connect(&atoll), "SELECT query FROM pg_stat_activity");
    assert_eq!(expect_sql_error(&mut target, &create).0, "42710");
    await_query_result(&mut target, FOLLOWING, &["following,-"]);
    let stored = [rows(&mut target, "TABLE pg_subscription"), rows(&mut target, "TABLE atoll.sub_s")];
    let shown = format!("{activity:?} {stored:?} {}", std::fs::read_to_string(atoll.log())?);
    assert!(!shown.contains("s3cret"), "{shown}");

    run(&mut target, "CREATE ROLE app; SET ROLE app");
    for sql in [create.as_str(), "ALTER SUBSCRIPTION s DISABLE", "DROP SUBSCRIPTION s", "TABLE atoll.sub_s"] {
        assert_eq!(expect_sql_error(&mut target, sql).0, "42501", "{sql}");
    }
    assert_eq!(rows(&mut target, "SELECT subname, subconninfo FROM pg_subscription"), ["s,-"]);
    run(&mut target, "RESET ROLE");

    postgres.crash();
    assert_eq!(expect_sql_error(&mut target, "DROP SUBSCRIPTION s").0, "08006");
    // DROP notices that the slot was detached while it waited.
    let mut observer = connect(&atoll);
    let waiters = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'SUBSCRIPTION s'";
    run(&mut target, "BEGIN; ALTER SUBSCRIPTION s DISABLE");
    std::thread::scope(|scope| {
        for (sql, count) in [("ALTER SUBSCRIPTION s SET (slot_name = NONE)", "1"), ("DROP SUBSCRIPTION s", "2")] {
            let mut client = connect(&atoll);
            scope.spawn(move || run(&mut client, sql));
            await_query_result(&mut observer, waiters, &[count]);
        }
        run(&mut target, "COMMIT");
    });
    run(&mut target, "DROP SUBSCRIPTION IF EXISTS s");
    assert_eq!(rows(&mut target, "SELECT count(*) FROM pg_subscription"), ["0"]);
    Ok(())
}

/// `history` has no key, so a change that is applied twice leaves a second row.
const BANK: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance int); CREATE TABLE history (n int)";
const BANK_QUERIES: [&str; 2] = ["SELECT * FROM accounts ORDER BY id", "SELECT n FROM history ORDER BY n"];

/// Subscribes while transfers run at the publisher, and stops them after `disturb`.
fn subscribe_during_transfers(
    postgres: &PostgreSql,
    mut target: Client,
    disturb: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    /// Stops the transfers even after a panic.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let fill = "INSERT INTO accounts SELECT generate_series(0, 499), 0; CREATE PUBLICATION p FOR ALL TABLES";
    run(&mut connect(postgres), fill);
    let is_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| {
            let mut source = connect(postgres);
            for n in (0..u32::MAX).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                let transfer = format!(
                    "UPDATE accounts SET balance = balance - 1 WHERE id = 0; INSERT INTO history VALUES ({n});
                     UPDATE accounts SET balance = balance + 1 WHERE id = {n} % 500"
                );
                run(&mut source, &transfer);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        run(&mut target, &subscription(postgres, "p"));
        disturb()
    })
}

/// Waits until further transfers have arrived, and checks that none is visible in part.
fn await_transfers(target: &mut Client) {
    await_query_result(target, FOLLOWING, &["following,-"]);
    let count = rows(target, "SELECT count(*) FROM history").remove(0);
    await_query_result(target, &format!("SELECT count(*) > {count} FROM history"), &["t"]);
    assert_eq!(rows(target, "SELECT sum(balance) FROM accounts"), ["0"]);
}

#[test]
fn changes_apply_once_across_crashes_of_both_servers() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let mut postgres = publisher(&atoll, BANK);
    let first = connect(&atoll);
    subscribe_during_transfers(&postgres, first, || {
        for _ in 0..3 {
            atoll.kill();
            atoll.restart()?;
            await_transfers(&mut connect(&atoll));
        }
        Ok(())
    })?;
    // The slot returns to its position at the last checkpoint, and the server to another port.
    postgres.crash();
    postgres.start_again()?;
    let mut source = connect(&postgres);
    let mut target = connect(&atoll);
    run(&mut source, "INSERT INTO history VALUES (-1)");
    run(&mut target, &format!("ALTER SUBSCRIPTION s CONNECTION '{}'", postgres.url()));
    assert_same(&mut source, &mut target, &BANK_QUERIES);
    run(&mut target, "DROP SUBSCRIPTION s");
    await_query_result(&mut source, SLOTS, &["0"]);
    Ok(())
}

#[test]
fn changes_apply_once_across_a_failover() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    let postgres = publisher(&cluster, BANK);
    let coordinator = cluster.coordinator()?;
    let first = connect(cluster.node(coordinator % 3 + 1));
    subscribe_during_transfers(&postgres, first, || {
        await_transfers(&mut connect(&cluster));
        cluster.kill(coordinator);
        Ok(())
    })?;
    let mut source = connect(&postgres);
    run(&mut source, "INSERT INTO history VALUES (-1)");
    cluster.eventually("the last change has arrived", |client| {
        Ok(!client.query("SELECT 1 FROM history WHERE n = -1")?.rows.is_empty())
    })?;
    assert_same(&mut source, &mut connect(&cluster), &BANK_QUERIES);
    Ok(())
}
