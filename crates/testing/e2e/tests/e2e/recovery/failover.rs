//! Tests of the changes between primary and standby: switchover, failover and fencing.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::{http, pause_polling};
use bytes::BytesMut;
use postgres_protocol::message::{backend, frontend};
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use tempfile::TempDir;

const READ_ONLY: &str = "25006";
const IDS: &str = "SELECT id FROM t ORDER BY 1";

/// A repository that each cluster reaches through a link of its own, so that one of them can lose it.
struct Vault(TempDir);

impl Vault {
    fn new() -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("disk"))?;
        fs::create_dir(directory.path().join("empty"))?;
        Ok(Vault(directory))
    }

    /// Points the link of a cluster to the directory `disk` or `empty`.
    fn mount(&self, cluster: &str, directory: &str) -> io::Result<()> {
        symlink(directory, self.0.path().join("link"))?;
        fs::rename(self.0.path().join("link"), self.0.path().join(cluster))
    }

    fn create(&self, client: &mut Client, cluster: &str, options: &str) -> io::Result<()> {
        self.mount(cluster, "disk")?;
        let path = self.0.path().join(cluster);
        run(client, &format!("CREATE REPOSITORY vault OPTIONS (url '{}'{options})", path.display()));
        Ok(())
    }

    /// Creates the table `t` with the row 1, and archives the log.
    fn start_primary(&self, server: &dyn Server, options: &str) -> io::Result<Client> {
        let mut client = connect(server);
        run(&mut client, "CREATE TABLE t (id serial PRIMARY KEY, note text); INSERT INTO t DEFAULT VALUES");
        self.create(&mut client, "primary", &format!(", log 'on'{options}"))?;
        await_query_result(&mut client, "SELECT last_backup_at IS NOT NULL FROM atoll.repositories", &["t"]);
        Ok(client)
    }

    fn start_standby(&self, server: &dyn Server, name: &str, options: &str) -> io::Result<Client> {
        let mut client = connect(server);
        self.create(&mut client, name, "")?;
        run(&mut client, &format!("START STANDBY FROM vault {options}"));
        await_query_result(&mut client, "SELECT to_regclass('t')", &["t"]);
        Ok(client)
    }

    /// Returns the IDs that a restore finds.
    fn restore(&self, client: &mut Client, time: &str) -> Vec<String> {
        run(client, "DROP TABLE IF EXISTS t");
        run(client, &format!("RESTORE TABLE t FROM '{}' AS OF '{time}'", self.0.path().join("disk").display()));
        rows(client, IDS)
    }
}

fn now(client: &mut Client) -> String {
    rows(client, "SELECT clock_timestamp()").concat()
}

fn await_archive(client: &mut Client) {
    let query = format!("SELECT archived_until >= '{}' FROM atoll.change_log", now(client));
    await_query_result(client, &query, &["t"]);
}

fn await_recovery(client: &mut Client, expected: &str) {
    await_query_result(client, "SELECT pg_is_in_recovery()", &[expected]);
}

/// Repeats a statement until it has this SQLSTATE, or succeeds if that is `None`.
fn await_outcome(client: &mut Client, sql: &str, sqlstate: Option<&str>) {
    let started = Instant::now();
    loop {
        let error = client.query(sql).err();
        if error.as_ref().map(|error| error.sqlstate().unwrap_or_default()) == sqlstate {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{sql}: {error:?}");
        pause_polling(started);
    }
}

/// Runs a query, and returns the values of `in_hot_standby` that the server reports after it.
fn reported_roles(client: &mut Client) -> io::Result<Vec<String>> {
    let mut request = BytesMut::new();
    frontend::query("SELECT 1", &mut request)?;
    let mut values = vec![];
    for message in client.exchange(&request)? {
        if let backend::Message::ParameterStatus(body) = message
            && body.name()? == "in_hot_standby"
        {
            values.push(body.value()?.to_owned());
        }
    }
    Ok(values)
}

/// Inserts rows from `first` on until the server rejects one. Returns the number of those that it has acknowledged.
fn insert_until_rejected(mut client: Client, first: usize) -> usize {
    let mut count = 0;
    loop {
        match client.query(&format!("INSERT INTO t VALUES ({})", first + count)) {
            Ok(_) => thread::sleep(Duration::from_millis(2)),
            Err(error) => {
                assert_eq!(error.sqlstate(), Some(READ_ONLY), "{error:?}");
                return count;
            }
        }
        count += 1;
    }
}

#[test]
fn standby_rejects_writes_until_it_is_promoted() -> io::Result<()> {
    let vault = Vault::new()?;
    let [first, second] = [(); 2].map(|()| Atoll::start());
    run(&mut connect(&first), "CREATE ROLE ann; CREATE TOPIC clicks (page int); CREATE TABLE seen (page int)");
    run(&mut connect(&first), "CREATE CONSUMER note ON clicks AS INSERT INTO seen SELECT page FROM clicks");
    let primary = &mut vault.start_primary(&first, "")?;
    run(primary, "SELECT xmin FROM t");
    for _ in 0..20 {
        run(primary, "UPDATE t SET note = 'versioned'");
    }
    await_archive(primary);
    assert_eq!(expect_sql_error(primary, "SELECT pg_promote()").0, "55000");
    assert_eq!(expect_sql_error(primary, "START STANDBY FROM vault").0, "55000");
    let idle = &mut connect(&second);
    let standby = &mut vault.start_standby(&second, "standby", "")?;
    assert_eq!(reported_roles(idle)?, ["on"]);
    let settings = "SELECT current_setting('in_hot_standby'), current_setting('transaction_read_only')";
    assert_eq!(rows(standby, &format!("{settings}, pg_is_in_recovery()")), ["on,on,t"]);
    for sql in [
        "INSERT INTO t VALUES (2)",
        "UPDATE t SET note = 'x' WHERE id = 1",
        "DELETE FROM t",
        "TRUNCATE t",
        "INSERT INTO clicks VALUES (1)",
        "DO $$ BEGIN DELETE FROM t; END $$",
        "SELECT * FROM t FOR UPDATE",
        "SELECT nextval('t_id_seq')",
        "SELECT setval('t_id_seq', 9)",
        "SELECT lo_create(0)",
        "CREATE TABLE u (id int)",
        "CREATE TEMP TABLE u (id int)",
        "CREATE INDEX ON t (note)",
        "CREATE INDEX CONCURRENTLY ON t (note)",
        "ALTER ROLE ann LOGIN",
        "GRANT SELECT ON t TO ann",
        "DROP TABLE t",
        "NOTIFY channel",
        "LOCK t; SELECT 1",
        "SELECT pg_create_logical_replication_slot('slot', 'pgoutput')",
        "BACKUP TO vault WITH (take_over = true)",
    ] {
        assert_eq!(expect_sql_error(standby, sql).0, READ_ONLY, "{sql}");
    }
    let upload = http::request(second.http_address(), &["POST /blobs", "Content-Type: image/png"], b"content")?;
    assert!(upload.text().contains(READ_ONLY), "{}", upload.text());
    assert_eq!(expect_sql_error(standby, "DROP REPOSITORY vault").0, "55006");
    for sql in ["ACCEPT DATA LOSS FOR TABLE t", "REOPEN SITE g FROM m ACCEPT DATA LOSS"] {
        assert_eq!(expect_sql_error(standby, sql).1, "cannot accept data loss on a standby", "{sql}");
    }
    run(standby, "ALTER REPOSITORY vault OPTIONS (keep '1 day'); SET ROLE ann");
    for sql in ["PROMOTE", "SELECT pg_promote()", "DEMOTE", "START STANDBY FROM vault"] {
        assert_eq!(expect_sql_error(standby, sql).0, "42501", "{sql}");
    }
    run(standby, "RESET ROLE");

    assert_eq!(rows(standby, "SELECT pg_promote()"), ["t"]);
    assert_eq!(reported_roles(idle)?, ["off"]);
    assert_eq!(rows(standby, settings), ["off,off"]);
    assert_eq!(rows(standby, "SELECT age(xmin) BETWEEN 1 AND 100000 FROM t"), ["t"]);
    run(standby, "INSERT INTO t DEFAULT VALUES; INSERT INTO clicks VALUES (7)");
    await_query_result(standby, "TABLE seen", &["7"]);
    await_recovery(primary, "t");
    assert_eq!(expect_sql_error(primary, "DELETE FROM t").0, READ_ONLY);
    Ok(())
}

#[test]
fn switchover_and_the_way_back_lose_no_commit() -> io::Result<()> {
    let vault = Vault::new()?;
    let servers = [(); 3].map(|()| Atoll::start());
    let mut clients = [vault.start_primary(&servers[0], "")?, vault.start_standby(&servers[1], "second", "")?];
    let third = &mut vault.start_standby(&servers[2], "third", "")?;
    run(&mut clients[0], "BEGIN; INSERT INTO t VALUES (-1); PREPARE TRANSACTION 'held'");
    assert_eq!(expect_sql_error(&mut clients[0], "DEMOTE").0, "55000");
    run(&mut clients[0], "ROLLBACK PREPARED 'held'");

    let mut total = 1;
    for (old, new) in [(0, 1), (1, 0)] {
        let open = &mut connect(&servers[old]);
        run(open, "BEGIN; INSERT INTO t VALUES (-1)");
        let writer = connect(&servers[old]);
        let writer = thread::spawn(move || insert_until_rejected(writer, total + 1));
        await_query_result(&mut clients[old], &format!("SELECT count(*) > {total} + 5 FROM t"), &["t"]);
        run(&mut clients[old], "SELECT setval('t_id_seq', 500); SELECT setval('t_id_seq', 1)");
        run(&mut clients[old], "DEMOTE");
        assert_eq!(expect_sql_error(open, "COMMIT").0, READ_ONLY);
        total += writer.join().expect("the writer should end");
        run(&mut clients[new], "PROMOTE");
        assert_eq!(rows(&mut clients[new], "SELECT count(*), max(id) FROM t"), [format!("{total},{total}")]);
        total += 1;
        run(&mut clients[new], &format!("INSERT INTO t VALUES ({total}); CREATE TABLE after_{old} AS SELECT 1 AS n"));
        for follower in [&mut clients[old], &mut *third] {
            await_query_result(follower, &format!("SELECT to_regclass('after_{old}') IS NOT NULL"), &["t"]);
            assert_eq!(rows(follower, "SELECT count(*), pg_is_in_recovery() FROM t"), [format!("{total},t")]);
        }
    }
    assert_eq!(rows(&mut clients[0], "SELECT nextval('t_id_seq')"), ["2"]);
    Ok(())
}

#[test]
fn demotion_that_cannot_end_is_refused_or_canceled() -> io::Result<()> {
    let vault = Vault::new()?;
    let server = Atoll::start();
    let primary = &mut vault.start_primary(&server, "")?;
    vault.mount("primary", "empty")?;
    assert_eq!(expect_sql_error(primary, "DEMOTE").0, "55000");
    run(primary, "INSERT INTO t VALUES (2)");
    vault.mount("primary", "disk")?;
    // This promotion cancels the demotion or reverses it, depending on how far that has come.
    run(primary, "DEMOTE WITH (wait = false)");
    run(primary, "PROMOTE");
    run(primary, "INSERT INTO t VALUES (3)");
    await_archive(primary);
    assert_eq!(vault.restore(&mut connect(&Atoll::start()), "latest"), ["1", "2", "3"]);
    Ok(())
}

#[test]
fn failover_fences_a_primary_that_returns_and_restores_follow_the_fork() -> io::Result<()> {
    let vault = Vault::new()?;
    let [mut first, second, third] = [(); 3].map(|()| Atoll::start());
    let primary = &mut vault.start_primary(&first, "")?;
    let backup = rows(primary, "SELECT min(backup) FROM atoll.backups").concat();
    let standby = &mut vault.start_standby(&second, "standby", "WITH (delay = '1 day')")?;
    run(primary, "INSERT INTO t VALUES (2)");
    let before_mistake = now(primary);
    run(primary, "DELETE FROM t WHERE id = 1");
    await_archive(primary);
    run(primary, "BACKUP TO vault");
    vault.mount("primary", "empty")?;
    run(primary, "INSERT INTO t VALUES (3)");
    first.kill();

    assert_eq!(expect_sql_error(standby, "PROMOTE AS OF '2000-01-01'").0, "55000");
    assert_eq!(expect_sql_error(standby, "PROMOTE AS OF '2200-01-01'").0, "55000");
    run(standby, &format!("PROMOTE AS OF '{before_mistake}'"));
    let promoted_at = now(standby);
    run(standby, "INSERT INTO t VALUES (4)");
    assert_eq!(rows(standby, IDS), ["1", "2", "4"]);
    await_archive(standby);

    vault.mount("primary", "disk")?;
    first.restart()?;
    await_recovery(&mut connect(&first), "t");
    vault.mount("primary", "empty")?;
    first.kill();
    first.restart()?;
    let primary = &mut connect(&first);
    assert_eq!(expect_sql_error(primary, "INSERT INTO t VALUES (5)").0, READ_ONLY);
    assert_eq!(rows(primary, IDS), ["2", "3"]);
    assert_eq!(expect_sql_error(primary, "PROMOTE").0, "55000");
    assert_eq!(expect_sql_error(primary, "ALTER REPOSITORY vault OPTIONS (SET log 'off')").0, "55006");

    let reader = &mut connect(&third);
    assert_eq!(vault.restore(reader, "latest"), ["1", "2", "4"]);
    assert_eq!(vault.restore(reader, &promoted_at), ["1", "2"]);
    let disk = vault.0.path().join("disk");
    run(reader, &format!("RESTORE TABLE t AS u FROM '{}' AS OF 'latest' WITH (backup = '{backup}')", disk.display()));
    assert_eq!(rows(reader, "SELECT id FROM u ORDER BY 1"), ["1", "2", "4"]);

    run(primary, "PROMOTE WITH (detach)");
    run(primary, "INSERT INTO t VALUES (5)");
    Ok(())
}

#[test]
fn strict_fence_stops_an_isolated_primary_before_the_promotion_ends() -> io::Result<()> {
    let vault = Vault::new()?;
    let [first, second] = [(); 2].map(|()| Atoll::start());
    let primary = &mut vault.start_primary(&first, ", fence 'strict'")?;
    let standby = &mut vault.start_standby(&second, "standby", "")?;
    await_outcome(primary, "UPDATE t SET note = 'leased'", None);
    vault.mount("primary", "empty")?;
    run(standby, "PROMOTE");
    assert_eq!(expect_sql_error(primary, "UPDATE t SET note = 'late'").0, READ_ONLY);
    assert_eq!(rows(primary, "SELECT pg_is_in_recovery()"), ["f"]);
    vault.mount("primary", "disk")?;
    await_recovery(primary, "t");
    Ok(())
}

#[test]
fn open_ddl_does_not_keep_a_replaced_primary_writable() -> io::Result<()> {
    let vault = Vault::new()?;
    let cluster = Cluster::start(3);
    let server = Atoll::start();
    let primary = &mut vault.start_primary(&cluster, "")?;
    let standby = &mut vault.start_standby(&server, "standby", "")?;
    run(primary, "BEGIN; CREATE TABLE u (id int)");
    run(standby, "PROMOTE");
    for id in 1..=3 {
        await_outcome(&mut connect(cluster.node(id)), "UPDATE t SET note = 'late'", Some(READ_ONLY));
    }
    assert_eq!(expect_sql_error(primary, "COMMIT").0, READ_ONLY);
    await_recovery(primary, "t");
    Ok(())
}

#[test]
fn one_of_two_promoted_standbys_remains_the_primary() -> io::Result<()> {
    let vault = Vault::new()?;
    let servers = [(); 3].map(|()| Atoll::start());
    vault.start_primary(&servers[0], "")?;
    let mut standbys = [vault.start_standby(&servers[1], "a", "")?, vault.start_standby(&servers[2], "b", "")?];
    let promoted = thread::scope(|scope| {
        let promotions = standbys.each_mut().map(|standby| scope.spawn(move || standby.query("PROMOTE").is_ok()));
        promotions.map(|promotion| promotion.join().expect("the promotion should end"))
    });
    assert!(promoted.contains(&true));
    // If one has begun after the other's claim, it fences that one.
    let started = Instant::now();
    while standbys.each_mut().map(|standby| rows(standby, "SELECT pg_is_in_recovery()").concat()) == ["f", "f"] {
        assert!(started.elapsed() < Duration::from_secs(60), "both clusters remain primaries");
        pause_polling(started);
    }
    Ok(())
}

#[test]
fn switchover_resumes_after_crashes() -> io::Result<()> {
    let vault = Vault::new()?;
    let mut servers = [(); 2].map(|()| Atoll::start());
    vault.start_primary(&servers[0], "")?;
    vault.start_standby(&servers[1], "standby", "")?;
    let rounds: usize = if atoll_e2e::is_thorough() { 30 } else { 2 };
    for round in 0..rounds {
        run(&mut connect(&servers[round % 2]), "INSERT INTO t DEFAULT VALUES");
        for (server, statement) in [(round % 2, "DEMOTE"), (1 - round % 2, "PROMOTE")] {
            let server = &mut servers[server];
            run(&mut connect(&*server), &format!("{statement} WITH (wait = false)"));
            // The pause only chooses the step that is interrupted.
            thread::sleep(Duration::from_millis((round as u64 * 373) % 1200));
            server.kill();
            server.restart()?;
            let client = &mut connect(&*server);
            if statement == "DEMOTE" {
                await_query_result(client, "SELECT state FROM atoll.standby", &["following"]);
            } else {
                await_recovery(client, "f");
                assert_eq!(rows(client, "SELECT count(*), max(id) >= count(*) FROM t"), [format!("{},t", round + 2)]);
            }
        }
    }
    Ok(())
}

#[test]
fn switchover_stops_all_nodes_and_keeps_leaderless_writes() -> io::Result<()> {
    let vault = Vault::new()?;
    let cluster = Cluster::start(3);
    let server = Atoll::start();
    let likes = "CREATE TABLE likes (id int PRIMARY KEY) WITH (replication = 'leaderless', replicas = 3)";
    run(&mut connect(&cluster), likes);
    vault.start_primary(&cluster, "")?;
    let standby = &mut vault.start_standby(&server, "standby", "")?;
    let primary = &mut connect(cluster.node(cluster.coordinator()? % 3 + 1));
    let writers = [1, 2, 3].map(|id| {
        let client = connect(cluster.node(id));
        thread::spawn(move || insert_until_rejected(client, id * 1_000_000))
    });
    await_query_result(primary, "SELECT count(DISTINCT id / 1000000) FROM t", &["4"]);
    run(primary, "INSERT INTO likes VALUES (1)");
    run(primary, "DEMOTE");
    let total = 1 + writers.into_iter().map(|writer| writer.join().expect("the writer should end")).sum::<usize>();
    assert_eq!(expect_sql_error(primary, "INSERT INTO likes VALUES (2)").0, READ_ONLY);
    run(standby, "PROMOTE");
    assert_eq!(rows(standby, "SELECT count(*) FROM t"), [total.to_string()]);
    assert_eq!(rows(standby, "TABLE likes"), ["1"]);
    run(standby, "DELETE FROM t WHERE id > 1");
    await_query_result(primary, IDS, &["1"]);
    Ok(())
}

/// Commits statements on a primary that cannot archive them, promotes the standby, and lets the primary find that out.
fn fail_over(vault: &Vault, primary: &mut Client, standby: &mut Client, missed: &[&str]) -> io::Result<()> {
    await_archive(primary);
    vault.mount("primary", "empty")?;
    await_query_result(primary, "SELECT error IS NOT NULL FROM atoll.change_log", &["t"]);
    missed.iter().for_each(|sql| run(primary, sql));
    run(standby, "PROMOTE");
    await_archive(standby);
    vault.mount("primary", "disk")?;
    await_recovery(primary, "t");
    Ok(())
}

#[test]
fn former_primary_lists_and_reverses_its_missed_commits() -> io::Result<()> {
    let vault = Vault::new()?;
    let [first, second] = [(); 2].map(|()| Atoll::start());
    let primary = &mut vault.start_primary(&first, "")?;
    let large = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 2000) n)";
    run(primary, &format!("INSERT INTO t VALUES (2, {large}), (3, {large}); CREATE ROLE ann"));
    run(primary, "CREATE TABLE ranks (name text, rank int UNIQUE) WITH (fragments = 2)");
    run(primary, "INSERT INTO ranks VALUES ('a', 1), ('b', 2)");
    let standby = &mut vault.start_standby(&second, "standby", "")?;
    let missed = [
        "SELECT set_config('test.missed', txid_current()::text, false); INSERT INTO t VALUES (4, 'missed')",
        "DELETE FROM t WHERE id = 2; UPDATE t SET note = 'short' WHERE id = 3",
        "UPDATE ranks SET rank = 3 - rank",
        "CREATE TABLE later AS SELECT 1 AS n; GRANT SELECT ON t TO ann",
    ];
    fail_over(&vault, primary, standby, &missed)?;
    let missed_status = format!("SELECT txid_status({})", rows(primary, "SHOW test.missed").concat());
    let new_status = format!("SELECT txid_status({})", rows(standby, "SELECT txid_current()").concat());
    assert_eq!(rows(standby, &missed_status), ["-"]);
    assert_eq!(rows(primary, &missed_status), ["committed"]);
    assert_eq!(rows(standby, &new_status), ["committed"]);
    assert_eq!(rows(primary, &new_status), ["-"]);
    let list = "SELECT table_name, inserted, updated, deleted, has_ddl FROM atoll.missed_transactions()";
    let expected = ["public.t,1,0,0,f", "public.t,0,1,1,f", "public.ranks,0,2,0,f", "public.later,1,0,0,t"];
    assert_eq!(rows(primary, list), expected);
    assert_eq!(rows(standby, list), expected);
    let first_change = "SELECT operation, new_row ->> 'note'
        FROM atoll.missed_changes((SELECT min(transaction) FROM atoll.missed_transactions()))";
    assert_eq!(rows(standby, first_change), ["INSERT,missed"]);
    assert_eq!(expect_sql_error(standby, &format!("SET LOCAL ROLE ann; {list}")).0, "42501");

    run(primary, "START STANDBY FROM vault");
    assert!(primary.notices().concat().contains("4 transactions"), "{:?}", primary.notices());
    assert_eq!(rows(primary, &missed_status), ["-"]);
    let state = "SELECT (SELECT string_agg(id || ':' || md5(coalesce(note, '')), ' ' ORDER BY id) FROM t),
        (SELECT string_agg(name || rank, ' ' ORDER BY name) FROM ranks),
        to_regclass('later'), has_table_privilege('ann', 't', 'SELECT')";
    assert_eq!(rows(primary, state), rows(standby, state));
    assert_eq!(rows(primary, list), expected);

    // The new primary can undo a transaction of the old one, which then follows.
    let insertion = "SELECT transaction FROM atoll.logged_transactions('-infinity') WHERE table_name = 'public.ranks'";
    let insertion = rows(standby, insertion).concat();
    run(standby, &format!("UNDO TRANSACTION '{insertion}'; INSERT INTO t VALUES (4, 'new')"));
    await_query_result(primary, "SELECT note, (SELECT count(*) FROM ranks) FROM t WHERE id = 4", &["new,0"]);
    assert_eq!(rows(primary, state), rows(standby, state));
    Ok(())
}

#[test]
fn former_primary_needs_a_copy_after_a_missed_truncation() -> io::Result<()> {
    let vault = Vault::new()?;
    let [first, second] = [(); 2].map(|()| Atoll::start());
    let primary = &mut vault.start_primary(&first, "")?;
    let standby = &mut vault.start_standby(&second, "standby", "")?;
    fail_over(&vault, primary, standby, &["TRUNCATE t", "INSERT INTO t VALUES (2)"])?;
    let (sqlstate, message) = expect_sql_error(primary, "START STANDBY FROM vault");
    assert_eq!(sqlstate, "55000");
    assert!(message.contains("needs a full copy"), "{message}");
    assert!(primary.detail_and_hint().contains("truncated or refreshed table \"t\""), "{}", primary.detail_and_hint());
    assert_eq!(rows(primary, IDS), ["2"]);
    Ok(())
}
