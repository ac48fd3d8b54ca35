//! Tests that global indexes enforce their constraints and find every row, whatever happens to their tables.

use super::TestResult;
use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;

const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, email text UNIQUE, org int, v int DEFAULT 0)";
const FILL_USERS: &str = "INSERT INTO users SELECT g, 'u' || g, g % 100 FROM generate_series(1, 300) g";

/// Waits until a table has exactly these global indexes, and compares them with its rows.
#[track_caller]
fn check(client: &mut Client, table: &str, indexes: &[&str]) {
    let states =
        format!("SELECT name || ' ' || state FROM atoll.global_indexes WHERE table_name = '{table}' ORDER BY 1");
    let ready: Vec<String> = indexes.iter().map(|name| format!("{name} ready")).collect();
    await_query_result(client, &states, &ready.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), [""; 0]);
}

/// Checks that lookups find a sample of the users, alone and in a query, and that their addresses are taken.
#[track_caller]
fn check_lookups(client: &mut Client, table: &str) {
    let sample = format!("SELECT id, email FROM {table} WHERE email || '' <> '' ORDER BY id % 37, id LIMIT 6");
    for user in rows(client, &sample) {
        let (id, email) = user.split_once(',').expect("a row has two columns");
        assert_eq!(rows(client, &format!("SELECT id FROM {table} WHERE email = '{email}'")), [id]);
        assert_eq!(rows(client, &format!("SELECT max(id) FROM {table} WHERE email IN ('{email}', 'none')")), [id]);
        let duplicate = format!("INSERT INTO {table} (id, email, org) VALUES ({id} + 100000, '{email}', 1)");
        assert_eq!(expect_sql_error(client, &duplicate).0, "23505");
    }
}

/// Returns the requests of a statement, which is rolled back.
fn requests(client: &mut Client, sql: &str) -> u64 {
    let mut count = None;
    // The first run sends the definitions of the tables to the other nodes.
    for _ in 0..2 {
        run(client, "BEGIN");
        let plan = rows(client, &format!("EXPLAIN ANALYZE {sql}"));
        count = plan.iter().find_map(|line| line.strip_prefix("Requests: ")?.parse().ok());
        run(client, "ROLLBACK");
    }
    count.expect("EXPLAIN ANALYZE counts the requests")
}

/// Returns a fragment of the entry table of `users_email_key`, in the form that MOVE and SPLIT accept.
fn entry_fragment(client: &mut Client, number: usize) -> String {
    let entries = rows(client, "SELECT entry_table FROM atoll.global_indexes WHERE name = 'users_email_key'").concat();
    format!("\"{entries}_{number}\"")
}

/// Checks that values collide, and are found, if they are equal in any sense that an index can have.
fn check_equal_values(client: &mut Client) {
    run(client, "CREATE EXTENSION IF NOT EXISTS citext");
    run(client, "CREATE COLLATION blind (provider = icu, locale = 'und-u-ks-level2', deterministic = false)");
    let cases = [
        ("numeric UNIQUE", "1.0", "1.00"),
        ("numeric(8, 3) UNIQUE", "1.5", "1.50"),
        ("float8 UNIQUE", "'0'", "'-0'"),
        ("float4 UNIQUE", "'NaN'", "'nan'"),
        ("interval UNIQUE", "'1 day'", "'24 hours'"),
        ("char(4) UNIQUE", "'a'", "'a  '"),
        ("citext UNIQUE", "'Ab'", "'aB'"),
        ("text COLLATE blind UNIQUE", "'Ab'", "'aB'"),
        ("jsonb UNIQUE", r#"'{"a": 1}'"#, r#"'{"a": 1.0}'"#),
        ("numeric[] UNIQUE", "'{1.0, NULL}'", "'{1.00, NULL}'"),
        ("float8[] UNIQUE", "'{0}'", "'{-0}'"),
        ("timestamptz UNIQUE", "'2027-01-01 12:00+00'", "'2027-01-01 13:00+01'"),
        ("int UNIQUE NULLS NOT DISTINCT", "NULL", "NULL"),
    ];
    let columns: Vec<String> = cases.iter().enumerate().map(|(n, case)| format!("c{n} {}", case.0)).collect();
    run(client, &format!("CREATE TABLE equal (id int PRIMARY KEY, {}) {SHARDED}", columns.join(", ")));
    let firsts: Vec<&str> = cases.iter().map(|case| case.1).collect();
    run(client, &format!("INSERT INTO equal VALUES (0, {})", firsts.join(", ")));
    let count = "SELECT count(*) FROM atoll.global_indexes WHERE table_name = 'equal' AND state = 'ready'";
    assert_eq!(rows(client, count), [cases.len().to_string()]);
    let last = cases.len() - 1;
    for (n, (column, _, other)) in cases.into_iter().enumerate() {
        let condition = if n == last { format!("c{n} IS NULL") } else { format!("c{n} = {other}") };
        for output in ["id", "id + 0"] {
            assert_eq!(rows(client, &format!("SELECT {output} FROM equal WHERE {condition}")), ["0"], "{column}");
        }
        let (names, values) = if n == last {
            (format!("c{n}"), other.to_owned())
        } else {
            (format!("c{n}, c{last}"), format!("{other}, 1"))
        };
        // The local index rejects only those that are meant for the fragment of the first row.
        for id in 1..=3 {
            let insert = format!("INSERT INTO equal (id, {names}) VALUES ({id}, {values})");
            assert_eq!(expect_sql_error(client, &insert).0, "23505", "{column}");
            assert_eq!(client.constraint(), Some(format!("equal_c{n}_key").as_str()));
        }
    }
    assert_eq!(verify_findings(client, "VERIFY TABLE equal"), [""; 0]);
    run(client, "DROP TABLE equal");
}

/// Checks that the actions of foreign keys find all children through a global index, and ask fewer nodes for them.
fn check_children(client: &mut Client) {
    run(client, "CREATE TABLE teams (id int PRIMARY KEY); INSERT INTO teams SELECT generate_series(1, 20)");
    run(
        client,
        &format!("CREATE TABLE players (id int PRIMARY KEY, team int REFERENCES teams ON DELETE CASCADE) {SHARDED}"),
    );
    run(client, "CREATE INDEX by_team ON players (team)");
    run(client, "INSERT INTO players SELECT g, 1 + g % 10 FROM generate_series(1, 100) g");
    let delete_childless = "DELETE FROM teams WHERE id = 20";
    let with_local_index = requests(client, delete_childless);
    run(client, "ALTER INDEX by_team SET (global = true)");
    check(client, "players", &["by_team"]);
    assert!(requests(client, delete_childless) < with_local_index);

    assert_eq!(expect_sql_error(client, "UPDATE teams SET id = 0 WHERE id = 1").0, "23503");
    run(client, "BEGIN; INSERT INTO players VALUES (200, 11); UPDATE players SET team = 12 WHERE id = 1");
    run(client, "DELETE FROM teams WHERE id IN (1, 2, 11); COMMIT");
    assert_eq!(rows(client, "SELECT count(*), min(team), max(team) FROM players"), ["81,3,12"]);
    check(client, "players", &["by_team"]);
    run(client, "DROP TABLE players, teams");
}

/// Checks that no statement changes an entry table of `users`, and that it shows no values to ordinary roles.
fn check_access(cluster: &Cluster) -> TestResult {
    let admin = &mut connect(cluster.node(1));
    let entries = rows(admin, "SELECT entry_table FROM atoll.global_indexes WHERE name = 'users_email_key'").concat();
    for sql in [
        "DELETE FROM #",
        "UPDATE # SET id = 0",
        "INSERT INTO # VALUES (0, 'forged')",
        "TRUNCATE #",
        "DROP TABLE #",
        "ALTER TABLE # ADD COLUMN extra int",
        "ALTER TABLE # SET (fragments = 1)",
        "CREATE INDEX ON # (id)",
    ] {
        expect_sql_error(admin, &sql.replace('#', &entries));
    }
    assert!(admin.copy_in(&format!("COPY {entries} FROM STDIN"), b"0\tforged\n").is_err());

    run(admin, "CREATE DATABASE other");
    run(admin, "ANALYZE; ALTER TABLE users ENABLE ROW LEVEL SECURITY");
    run(admin, "CREATE ROLE stranger; CREATE ROLE auditor IN ROLE pg_read_all_data, pg_write_all_data");
    for (role, database) in [("stranger", "atoll"), ("auditor", "atoll"), ("stranger", "other")] {
        let client = &mut Client::connect(cluster.node(2).address(), "atoll", database)?;
        run(client, &format!("SET SESSION AUTHORIZATION {role}"));
        for sql in ["TABLE #", "COPY # TO STDOUT", "BEGIN; LOCK TABLE #"] {
            let (sqlstate, message) = expect_sql_error(client, &sql.replace('#', &entries));
            assert!(["42501", "42P01"].contains(&sqlstate.as_str()), "{role}: {sql}: {message}");
        }
        run(client, "ROLLBACK");
        assert_eq!(rows(client, "SELECT attname FROM pg_stats WHERE tablename LIKE '%entries%'"), [""; 0]);
        assert_eq!(rows(client, "SELECT name FROM atoll.fragments WHERE hot_keys::text LIKE '%\"u%'"), [""; 0]);
    }

    run(admin, "ALTER TABLE users DISABLE ROW LEVEL SECURITY; GRANT INSERT ON users TO stranger; SET ROLE stranger");
    for id in 4000..4004 {
        assert_eq!(expect_sql_error(admin, &format!("INSERT INTO users VALUES ({id}, 'u160', 60)")).0, "23505");
        assert!(!admin.detail_and_hint().contains("u160"));
    }
    Ok(())
}

#[test]
fn entries_follow_every_kind_of_write() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, &format!("{USERS} {SHARDED}; {FILL_USERS}"));
    run(client, "CREATE UNIQUE INDEX by_lower ON users (lower(email)) WHERE org < 50");
    run(client, "CREATE INDEX by_org ON users (org) WITH (global = true)");
    let indexes = ["by_lower", "by_org", "users_email_key"];
    let badges =
        "badges (id int PRIMARY KEY, email text UNIQUE REFERENCES users (email) ON UPDATE CASCADE ON DELETE CASCADE)";
    run(client, &format!("CREATE TABLE {badges} {SHARDED}"));
    run(client, "INSERT INTO badges SELECT 1000 - g, 'u' || g FROM generate_series(1, 60) g");

    for sql in [
        "UPDATE users SET email = 'renamed' WHERE id = 1",
        "UPDATE users SET id = id + 1000 WHERE email = 'u2'",
        "UPDATE users SET org = 77 WHERE id = 3",
        "UPDATE users SET email = CASE id WHEN 104 THEN 'u105' ELSE 'u104' END WHERE id IN (104, 105)",
        "UPDATE users SET email = NULL, org = NULL WHERE id BETWEEN 200 AND 210",
        "DELETE FROM users WHERE id BETWEEN 10 AND 20",
        "INSERT INTO users VALUES (500, 'u10', 1), (501, NULL, 1), (502, NULL, 1)",
        "INSERT INTO users SELECT 600 + g, 'u' || g, 60 FROM generate_series(5, 25) g ON CONFLICT (email) DO UPDATE SET v = 1",
        "INSERT INTO users VALUES (700, 'u30', 60), (701, 'fresh', 60) ON CONFLICT DO NOTHING",
        "MERGE INTO users USING (VALUES ('u31'), ('merged')) s (email) ON users.email = s.email
         WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (800, s.email, 2)",
        "BEGIN; SAVEPOINT s; DELETE FROM users WHERE id = 40; ROLLBACK TO s; UPDATE users SET email = 'x' WHERE id = 41; COMMIT",
    ] {
        run(client, sql);
    }
    run(client, "BEGIN; UPDATE users SET email = 'prepared' WHERE id = 161; PREPARE TRANSACTION 'a'");
    run(client, "BEGIN; UPDATE users SET email = 'abandoned' WHERE id = 162; PREPARE TRANSACTION 'b'");
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'u161'"), ["161"]);
    run(client, "COMMIT PREPARED 'a'");
    run(client, "ROLLBACK PREPARED 'b'");
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'prepared'"), ["161"]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'abandoned'"), [""; 0]);
    client.copy_in("COPY users (id, email, org) FROM STDIN", b"900\tcopied\t5\n901\t\\N\t5\n")?;
    check(client, "users", &indexes);
    check(client, "badges", &["badges_email_key"]);
    check_lookups(client, "users");
    assert_eq!(rows(client, "SELECT count(*) FROM users WHERE v = 1"), ["11"]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'u104'"), ["105"]);
    assert_eq!(rows(client, "SELECT id FROM badges WHERE email = 'renamed'"), ["999"]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'u31'"), [""; 0]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE org = 77 ORDER BY id"), ["3", "77", "177", "277"]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE lower(email) = 'u32' AND org < 50"), ["32"]);
    assert_eq!(rows(client, "SELECT count(*) FROM users WHERE email IS NULL"), ["14"]);

    // A transaction sees its own entries, and a snapshot those of its time.
    let reader = &mut connect(cluster.node(1));
    run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM users");
    run(client, "BEGIN; UPDATE users SET email = 'later' WHERE id = 150");
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'later'"), ["150"]);
    assert_eq!(rows(client, "SELECT id FROM users WHERE email = 'u150'"), [""; 0]);
    run(client, "COMMIT");
    assert_eq!(rows(reader, "SELECT id FROM users WHERE email = 'u150'"), ["150"]);
    assert_eq!(rows(reader, "SELECT count(*) FROM users WHERE email = 'later'"), ["0"]);
    run(reader, "COMMIT");

    // Errors name the user's objects, whichever fragment the duplicate is meant for.
    run(client, "ALTER TABLE users RENAME email TO address");
    for id in 2000..2006 {
        let (_, message) = expect_sql_error(client, &format!("INSERT INTO users VALUES ({id}, 'u160', 60)"));
        assert_eq!(message, "duplicate key value violates unique constraint \"users_email_key\"");
        assert!(client.detail_and_hint().contains("Key (address)=(u160) already exists."));
        assert_eq!(expect_sql_error(client, &format!("INSERT INTO users VALUES ({id}, 'U33', 1)")).0, "23505");
        assert!(client.detail_and_hint().contains("Key (lower(address))=(u33) already exists."));
    }
    assert_eq!(expect_sql_error(client, "INSERT INTO badges VALUES (1, 'nobody')").0, "23503");
    run(client, "INSERT INTO users (id, v) VALUES (3000, 7), (3001, 7); UPDATE users SET v = -id WHERE v <> 7");
    let (_, message) = expect_sql_error(client, "CREATE UNIQUE INDEX by_v ON users (v)");
    assert_eq!(message, "could not create unique index \"by_v\"");

    check_equal_values(client);
    check_children(client);
    check_access(&cluster)?;

    // Only Atoll's own views show the entry tables.
    assert_eq!(rows(client, "SELECT relname FROM pg_class WHERE relname LIKE '%entries%'"), [""; 0]);
    let definition = "SELECT indexdef FROM pg_indexes WHERE indexname = 'by_org'";
    assert_eq!(rows(client, definition), ["CREATE INDEX by_org ON public.users USING btree (org)"]);
    assert!(rows(client, "SHOW CREATE TABLE users").concat().contains("ALTER INDEX by_org SET (global = true)"));
    run(client, "DROP TABLE badges, users");
    assert_eq!(rows(client, "SELECT name FROM atoll.tables WHERE name LIKE '%entries%'"), [""; 0]);
    Ok(())
}

#[test]
fn global_indexes_survive_changes_of_their_table() -> TestResult {
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(3));
    let email = ["users_email_key"];
    run(client, &format!("{USERS}; {FILL_USERS}"));
    check(client, "users", &[]);
    run(client, "ALTER TABLE users SET (fragments = 12)");
    check(client, "users", &email);

    // With two other nodes, only the local index needs more than two requests.
    let read = "SELECT id FROM users WHERE email = 'u7'";
    let insert = "INSERT INTO users VALUES (5000, 'new', 1)";
    assert!(requests(client, read) <= 2 && requests(client, insert) <= 2);
    assert!(rows(client, &format!("EXPLAIN {read}")).concat().contains("narrowed by global index users_email_key"));
    let scan = "SELECT count(*) FROM users WHERE email = 'u7'";
    let scanned =
        |client: &mut Client| rows(client, &format!("EXPLAIN ANALYZE {scan}")).concat().matches("Site ").count();
    assert_eq!(scanned(client), 1);
    run(client, "ALTER INDEX users_email_key SET (global = false)");
    check(client, "users", &[]);
    assert_eq!(scanned(client), 3);
    run(client, "ALTER INDEX users_email_key SET (global = true)");
    check(client, "users", &email);

    let directory = tempfile::tempdir()?;
    let repository = format!("'{}'", directory.path().display());
    let changes = [
        format!("SPLIT FRAGMENT {}", entry_fragment(client, 0)),
        format!("MOVE FRAGMENT {} TO default_3", entry_fragment(client, 1)),
        "SPLIT FRAGMENT users_0".to_owned(),
        "ALTER TABLE users ALTER id TYPE bigint".to_owned(),
        format!("TRUNCATE users; {FILL_USERS}"),
        format!("BACKUP TO {repository}"),
    ];
    for sql in changes {
        run(client, &sql);
        check_lookups(client, "users");
        check(client, "users", &email);
    }
    run(client, &format!("RESTORE TABLE users AS restored FROM {repository}"));
    check(client, "restored", &["restored_email_key"]);
    check_lookups(client, "restored");

    run(client, "DRAIN NODE 1");
    check(client, "users", &email);
    check_lookups(client, "users");

    // A primary key that lacks the shard key is global too.
    run(client, "ALTER TABLE users PARTITION BY HASH (org)");
    check(client, "users", &["users_email_key", "users_pkey"]);
    assert_eq!(rows(client, "UPDATE users SET org = org + 1 WHERE id = 9 RETURNING org"), ["10"]);
    assert_eq!(rows(client, "SELECT email FROM users WHERE id = 9"), ["u9"]);
    assert_eq!(expect_sql_error(client, "INSERT INTO users VALUES (9, 'other', 11)").0, "23505");

    // The rows of a dropped partition free their values.
    run(
        client,
        "CREATE TABLE events (day int, code int UNIQUE WITH (global = true)) PARTITION BY LIST (day);
         CREATE TABLE day_1 PARTITION OF events FOR VALUES IN (1); CREATE TABLE day_2 PARTITION OF events FOR VALUES IN (2);
         CREATE TABLE day_3 PARTITION OF events FOR VALUES IN (3); INSERT INTO events VALUES (1, 10), (2, 20)",
    );
    check(client, "events", &["events_code_key"]);
    run(client, "DROP TABLE day_1; INSERT INTO events VALUES (3, 10)");
    check(client, "events", &["events_code_key"]);
    assert_eq!(rows(client, "SELECT day FROM events WHERE code = 10"), ["3"]);
    Ok(())
}

#[test]
#[ignore = "long tier: five nodes lose commits"]
fn global_index_is_rebuilt_after_a_group_has_lost_commits() -> TestResult {
    let mut cluster = Cluster::start(5);
    let client = &mut connect(cluster.node(1));
    run(client, &format!("{USERS} WITH (fragments = 20)"));
    let members = "SELECT s.node, s.name FROM atoll.group_members m JOIN atoll.sites s ON s.name = m.member
                   WHERE group_name = 'default_1' ORDER BY 1";
    let members: Vec<(usize, String)> = rows(client, members)
        .iter()
        .filter_map(|row| row.split_once(',').and_then(|(node, site)| Some((node.parse().ok()?, site.to_owned()))))
        .collect();
    let [(first, _), (second, _), (survivor, site)] = members.as_slice() else { panic!("members: {members:?}") };

    // The survivor misses all rows of its group, whose entries are mostly in others.
    cluster.stop(*survivor)?;
    let fill = format!("{FILL_USERS} ON CONFLICT DO NOTHING");
    cluster.eventually("the rows are written", |client| client.query(&fill).map(|_| true))?;
    cluster.signal_together(&[*first, *second], "-KILL")?;
    cluster.kill(*first);
    cluster.kill(*second);
    cluster.restart(*survivor)?;
    let reopen = format!("REOPEN SITE default_1 FROM {site} ACCEPT DATA LOSS");
    cluster.eventually("the group is reopened", |client| client.query(&reopen).map(|_| true))?;
    cluster.launch(*first)?;
    cluster.restart(*second)?;

    let has_lost_rows =
        |client: &mut Client| Ok(client.query("SELECT count(*) < 300 FROM users")?.scalar() == Some("t"));
    cluster.eventually("the table serves", has_lost_rows)?;
    cluster.wait_for_default_groups()?;
    let client = &mut connect(cluster.node(*survivor));
    check(client, "users", &["users_email_key"]);
    check_lookups(client, "users");
    run(
        client,
        "INSERT INTO users SELECT 1000 + g, 'u' || g FROM generate_series(1, 300) g ON CONFLICT (email) DO NOTHING",
    );
    assert_eq!(rows(client, "SELECT count(*), count(DISTINCT email) FROM users"), ["300,300"]);
    Ok(())
}
