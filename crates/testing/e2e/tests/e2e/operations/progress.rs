//! Tests of the view `atoll.progress`, and of the commands that it offers.

use crate::transactions::schema_changes::{GATE, connect_online, while_paused};
use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use bytes::BytesMut;
use postgres_protocol::IsNull;
use postgres_protocol::message::{backend, frontend};
use std::net::TcpListener;
use std::thread;

type TestResult = Result<(), Box<dyn std::error::Error>>;

fn create_table(client: &mut Client) {
    run(client, "CREATE TABLE \"T t\" (id int PRIMARY KEY, s text)");
    run(client, "INSERT INTO \"T t\" SELECT g, repeat(md5(g::text), 12) FROM generate_series(1, 10000) g");
}

/// Waits for the only work of a kind, and runs its command.
fn cancel(client: &mut Client, kind: &str) {
    let listed = format!("FROM atoll.progress WHERE kind = '{kind}'");
    await_query_result(client, &format!("SELECT count(cancel_command) {listed}"), &["1"]);
    let command = rows(client, &format!("SELECT cancel_command {listed}")).remove(0);
    run(client, &command);
    await_query_result(client, &format!("SELECT count(*) {listed}"), &["0"]);
}

/// A function that never returns if its argument is 7. A sleep or an advisory lock would keep it from being shipped.
const PAUSE: &str = "CREATE FUNCTION pause(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql \
    AS 'BEGIN WHILE n = 7 LOOP PERFORM count(*) FROM generate_series(1, 10000); END LOOP; RETURN n; END'";

/// These queries [pause](PAUSE) in the middle of their scan, and after it.
const ROW_QUERY: &str = "SELECT sum(pause(id - 5000)) FROM \"T t\"";
const BATCH_QUERY: &str = "SELECT pause(max(length(s)) - 377) FROM \"T t\"";

const HAS_TOTAL: &str = "rows_done BETWEEN 1 AND rows_total AND rows_total BETWEEN 8000 AND 12000";

fn prepare_queries(client: &mut Client) {
    create_table(client);
    run(client, PAUSE);
    run(client, "ANALYZE \"T t\"");
}

/// Runs a query that [pauses](PAUSE), waits until its counts satisfy a condition, and cancels it.
fn check_query(admin: &mut Client, mut worker: Client, settings: &str, query: &'static str, condition: &str) {
    let pid = rows(&mut worker, "SELECT pg_backend_pid()").remove(0);
    run(&mut worker, settings);
    let statement = thread::spawn(move || expect_sql_error(&mut worker, query).0);
    cancel_when_counted(admin, &pid, condition);
    assert_eq!(statement.join().ok().as_deref(), Some("57014"));
}

fn cancel_when_counted(admin: &mut Client, pid: &str, condition: &str) {
    let listed = format!("FROM atoll.progress WHERE pid = {pid}");
    let shown = format!("SELECT kind, table_name, phase, {condition} {listed} AND rows_per_second > 0");
    await_query_result(admin, &shown, &["statement,T t,reading rows,t"]);
    run(admin, &format!("SELECT pg_cancel_backend({pid})"));
    await_query_result(admin, &format!("SELECT count(*) {listed}"), &["0"]);
}

#[test]
fn queries_count_their_rows_in_a_cluster() {
    let cluster = Cluster::start(3);
    let mut admin = connect(cluster.node(3));
    prepare_queries(&mut admin);
    // At least one of these nodes reads remotely, or ships its query.
    for node in [1, 2] {
        for (settings, query) in [
            ("SET atoll.disabled_routes = 'batches'", ROW_QUERY),
            ("SET atoll.disabled_routes = 'batches, call, follower_rows'", ROW_QUERY),
            ("SET atoll.disabled_routes = 'call, follower_rows'; SET atoll.small_plans = off", BATCH_QUERY),
        ] {
            check_query(&mut admin, connect(cluster.node(node)), settings, query, HAS_TOTAL);
        }
    }
}

#[test]
fn queries_count_their_rows_on_a_standalone_server() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    prepare_queries(&mut admin);
    check_query(&mut admin, connect(&atoll), "SET atoll.disabled_routes = 'batches'", ROW_QUERY, HAS_TOTAL);
    check_query(&mut admin, connect(&atoll), "SET atoll.small_plans = off", BATCH_QUERY, HAS_TOTAL);
}

const NO_BATCHES: &str = "SET atoll.disabled_routes = 'batches'";

#[test]
fn changes_and_locking_queries_count_the_rows_that_they_read() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    prepare_queries(&mut admin);
    for statement in [
        "DELETE FROM \"T t\" WHERE pause(id - 5000) = 0",
        "UPDATE \"T t\" SET s = '' WHERE pause(id - 5000) = 0",
        "INSERT INTO \"T t\" SELECT -id, s FROM \"T t\" WHERE pause(id - 5000) = 0",
        // The locks read these rows again, which would disprove the total.
        "SELECT id FROM \"T t\" WHERE pause(id - 9000) < 9000 FOR UPDATE",
    ] {
        check_query(&mut admin, connect(&atoll), NO_BATCHES, statement, HAS_TOTAL);
    }
    let merge = "MERGE INTO \"T t\" USING (VALUES (0)) v (n) ON pause(id - 5000) = n WHEN MATCHED THEN DELETE";
    check_query(&mut admin, connect(&atoll), NO_BATCHES, merge, "rows_done > 0");
}

#[test]
fn nested_statement_is_shown_unless_its_caller_has_counts() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    prepare_queries(&mut admin);
    let functions = "CREATE TABLE other AS SELECT * FROM \"T t\";
        CREATE FUNCTION read_other(n int) RETURNS bigint VOLATILE LANGUAGE plpgsql
            AS 'BEGIN RETURN (SELECT sum(pause(id + n) + length(s)) FROM other); END';
        CREATE PROCEDURE remove() LANGUAGE plpgsql AS 'BEGIN DELETE FROM \"T t\" WHERE pause(id - 5000) = 0; END'";
    run(&mut admin, functions);
    for statement in [
        "DO 'BEGIN PERFORM sum(pause(id - 5000)) FROM \"T t\"; END'",
        "CALL remove()",
        // Two calls read all of the other table, and the third pauses in it.
        "SELECT read_other(CASE WHEN id < 3 THEN 7 ELSE -5000 END) FROM \"T t\"",
    ] {
        check_query(&mut admin, connect(&atoll), NO_BATCHES, statement, HAS_TOTAL);
    }
}

#[test]
fn cursors_and_suspended_portals_count_their_rows() -> TestResult {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    prepare_queries(&mut admin);
    let query = "SELECT pause(id - 5000) FROM \"T t\"";
    for locking in ["", "FOR UPDATE"] {
        let declaration = format!("{NO_BATCHES}; BEGIN; DECLARE c CURSOR FOR {query} {locking}");
        check_query(&mut admin, connect(&atoll), &declaration, "FETCH 9000 FROM c", HAS_TOTAL);
    }

    let mut worker = connect(&atoll);
    let pid = rows(&mut worker, "SELECT pg_backend_pid()").remove(0);
    run(&mut worker, &format!("{NO_BATCHES}; BEGIN"));
    let mut request = BytesMut::new();
    frontend::parse("", query, [], &mut request)?;
    frontend::bind("p", "", [], [(); 0], |(), _: &mut BytesMut| Ok(IsNull::Yes), [], &mut request)
        .map_err(|_| "could not encode the message")?;
    frontend::execute("p", 1, &mut request)?;
    frontend::sync(&mut request);
    assert!(matches!(worker.exchange(&request)?.last(), Some(backend::Message::PortalSuspended)));
    request.clear();
    frontend::execute("p", 0, &mut request)?;
    frontend::sync(&mut request);
    let resumed = thread::spawn(move || worker.exchange(&request));
    cancel_when_counted(&mut admin, &pid, HAS_TOTAL);
    let responses = resumed.join().map_err(|_| "the session panicked")??;
    assert!(matches!(responses.last(), Some(backend::Message::ErrorResponse(_))));
    Ok(())
}

#[test]
fn query_that_reads_a_part_of_its_table_has_no_total() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    prepare_queries(&mut admin);
    let has_no_total = "rows_done > 0 AND rows_total IS NULL AND remaining_seconds IS NULL";
    for query in
        ["SELECT sum(pause(id - 5000)) FROM \"T t\" WHERE id > 4000", "SELECT pause(id - 500) FROM \"T t\" LIMIT 600"]
    {
        check_query(&mut admin, connect(&atoll), "SET atoll.disabled_routes = 'batches'", query, has_no_total);
    }
}

#[test]
fn concurrent_index_build_counts_the_rows_of_each_phase() {
    let cluster = Cluster::start(3);
    let mut admin = connect(cluster.node(1));
    create_table(&mut admin);
    run(&mut admin, GATE);
    run(&mut admin, "ANALYZE \"T t\"");
    // The validation evaluates the predicate again for the rows that have no entry.
    let predicate = "CREATE FUNCTION is_first(n int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        IF n = 9000 THEN
            RETURN gate(count(*)::int + 6) = 1 FROM atoll.progress WHERE phase = 'validating index';
        END IF;
        RETURN n = 1; END $$";
    run(&mut admin, predicate);
    let counted = "SELECT table_name, phase FROM atoll.progress WHERE kind = 'schema change' \
        AND rows_done BETWEEN 1 AND 9999 AND rows_total > 4000";
    let node = cluster.node(2);
    let mut client = connect(node);
    // A node fetches the sizes of remote fragments in the background.
    await_query_result(&mut client, "SELECT reltuples > 4000 FROM pg_class WHERE relname = 'T t'", &["t"]);
    for (index, expected) in
        [("(gate(id - 5000))", "T t,computing index values"), ("(id) WHERE is_first(id)", "T t,validating index")]
    {
        let sql = format!("CREATE INDEX CONCURRENTLY ON \"T t\" {index}");
        let result = while_paused(node, &mut client, &sql, || await_query_result(&mut admin, counted, &[expected]));
        assert!(result.is_ok(), "{sql} should succeed");
    }
}

#[test]
fn background_build_of_a_global_index_counts_its_rows() {
    let cluster = Cluster::start(3);
    let mut holder = connect(cluster.node(1));
    run(&mut holder, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) {SHARDED}; CREATE INDEX by_n ON t (n)"));
    run(&mut holder, "INSERT INTO t SELECT g, g FROM generate_series(1, 10000) g");
    run(&mut holder, "ANALYZE t");
    let mut observers = [1, 2, 3].map(|node| connect(cluster.node(node)));
    // A node fetches the sizes of remote fragments in the background.
    for observer in &mut observers {
        await_query_result(observer, "SELECT reltuples > 4000 FROM pg_class WHERE relname = 't'", &["t"]);
    }
    run(&mut holder, "ALTER INDEX by_n SET (global = true)");
    // These rows are in all fragments, so the build waits for one even if it has already begun.
    run(&mut holder, "BEGIN; SELECT id FROM t WHERE id % 50 = 0 FOR UPDATE");
    let shown = "SELECT table_name, description, phase, rows_done BETWEEN 1 AND 9999, rows_total > 4000, \
        rows_per_second > 0, cancel_command IS NULL FROM atoll.progress WHERE kind = 'index build'";
    for observer in &mut observers {
        await_query_result(observer, shown, &["t,global index \"by_n\",building index,t,t,t,t"]);
    }
    run(&mut holder, "COMMIT");
    await_query_result(&mut holder, "SELECT state FROM atoll.global_indexes", &["ready"]);
    await_query_result(&mut holder, shown, &[]);
}

#[test]
fn work_of_other_nodes_is_listed_and_cancelled() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut admin = connect(cluster.node(1));
    let mut worker = connect(cluster.node(2));
    create_table(&mut admin);
    run(&mut admin, "CREATE ROLE ann");
    let mut other = connect(cluster.node(3));
    run(&mut other, "SET ROLE ann");

    let statement = thread::spawn(move || (expect_sql_error(&mut worker, "SELECT pg_sleep(60)").0, worker));
    let shown = "SELECT node, description, started_at IS NULL, cancel_command IS NULL FROM atoll.progress \
        WHERE pid <> pg_backend_pid() AND node = 2";
    await_query_result(&mut admin, shown, &["2,SELECT pg_sleep(60),f,f"]);
    assert_eq!(rows(&mut other, shown), ["2,<insufficient privilege>,t,t"]);
    let command = rows(&mut admin, "SELECT cancel_command FROM atoll.progress WHERE node = 2").remove(0);
    assert_eq!(expect_sql_error(&mut other, &command).0, "42501");
    run(&mut admin, &command);
    let (sqlstate, mut worker) = statement.join().map_err(|_| "the session panicked")?;
    assert_eq!(sqlstate, "57014");

    run(&mut admin, "ALTER CLUSTER SET copy_rate_limit = '1MB'");
    let change = thread::spawn(move || worker.query("ALTER TABLE \"T t\" SET (fragments = 3)").is_ok());
    let counted = |kind: &str| {
        format!(
            "SELECT phase FROM atoll.progress WHERE kind = '{kind}' AND rows_done BETWEEN 1 AND rows_total \
             AND rows_per_second > 0 AND remaining_seconds > 0 AND rows_total > 9000"
        )
    };
    await_query_result(&mut admin, &counted("layout change"), &["copying"]);
    assert_eq!(rows(&mut other, "SELECT count(cancel_command) FROM atoll.progress WHERE pid IS NULL"), ["0"]);
    cancel(&mut admin, "layout change");
    assert_eq!(change.join().ok(), Some(false));

    // The rebuild must still be running when it is cancelled. These rows extend it from 3 to about 15 seconds.
    run(&mut admin, "INSERT INTO \"T t\" SELECT -g, repeat(md5(g::text), 50) FROM generate_series(1, 8000) g");
    cluster.stop(3)?;
    cluster.replace_disk(3, None)?;
    cluster.launch(3)?;
    cluster.eventually("a rebuild is listed", |client| Ok(client.query(&counted("rebuild"))?.rows.len() == 1))?;
    let listed = "FROM atoll.progress WHERE kind = 'rebuild' AND rows_total > 9000";
    let command = rows(&mut admin, &format!("SELECT cancel_command {listed}")).remove(0);
    run(&mut admin, "SET ROLE ann");
    assert_eq!(expect_sql_error(&mut admin, &command).0, "42501");
    run(&mut admin, "RESET ROLE");
    assert_eq!(rows(&mut admin, &command), ["t"]);
    await_query_result(&mut admin, &format!("SELECT count(*) {listed}"), &["0"]);
    let cancelled = "SELECT count(*) FROM atoll.group_members WHERE problem LIKE '%rebuild was cancelled%'";
    await_query_result(&mut admin, cancelled, &["1"]);
    run(&mut admin, "DELETE FROM \"T t\" WHERE id = 1");
    run(&mut admin, "ALTER CLUSTER RESET copy_rate_limit");
    assert_eq!(rows(&mut admin, &command.replace("cancel_rebuild", "resume_rebuild")), ["t"]);
    await_query_result(&mut admin, "SELECT count(*) FROM atoll.under_replicated", &["0"]);
    Ok(())
}

#[test]
fn validations_and_rewrites_count_their_rows() {
    let cluster = Cluster::start(3);
    let mut admin = connect(cluster.node(1));
    create_table(&mut admin);
    run(&mut admin, GATE);
    run(&mut admin, "ANALYZE \"T t\"");
    let counted = "SELECT table_name, phase FROM atoll.progress WHERE kind = 'schema change' \
        AND rows_done BETWEEN 1 AND rows_total AND rows_total > 4000";
    let node = cluster.node(2);
    for (mut client, change, expected) in [
        (connect_online(node), "ADD CHECK (gate(id - 5000) < 9000)", "T t,validating rows"),
        (connect(node), "ADD CHECK (gate(id - 5000) < 9001)", "T t,validating rows"),
        (connect(node), "ALTER s TYPE int USING gate(id - 5000)", "T t,copying rows"),
    ] {
        let sql = format!("ALTER TABLE \"T t\" {change}");
        let result = while_paused(node, &mut client, &sql, || await_query_result(&mut admin, counted, &[expected]));
        assert!(result.is_ok(), "{change} should succeed");
    }
}

#[test]
fn member_is_rebuilt_without_waiting_and_shows_no_earlier_error() -> TestResult {
    let cluster = Cluster::start(3);
    let mut admin = connect(cluster.node(1));
    create_table(&mut admin);
    await_query_result(&mut admin, "SELECT count(*) FROM atoll.under_replicated", &["0"]);
    let replica = rows(&mut admin, "SELECT fragment, site FROM atoll.replicas WHERE table_name LIKE '%T t%'").remove(0);
    let (fragment, group) = replica.split_once(',').ok_or("expected two columns")?;
    let members = format!("FROM atoll.group_members WHERE group_name = '{group}'");
    await_query_result(&mut admin, &format!("SELECT count(*) {members} AND role = 'follower'"), &["2"]);
    let member = rows(&mut admin, &format!("SELECT min(member) {members} AND role = 'follower'")).remove(0);
    let state = format!("SELECT role, problem IS NULL {members} AND member = '{member}'");

    // The copy takes half a minute, and the test does not wait for its end.
    run(&mut admin, "INSERT INTO \"T t\" SELECT -g, repeat(md5(g::text), 50) FROM generate_series(1, 16000) g");
    run(&mut admin, "ALTER CLUSTER SET copy_rate_limit = '1MB'");
    run(&mut admin, &format!("REBUILD FRAGMENT \"{fragment}\" AT {member} WITH (wait = false)"));
    assert_eq!(rows(&mut admin, &state), ["rebuilding,t"]);

    assert_eq!(rows(&mut admin, &format!("SELECT atoll.cancel_rebuild('{group}', '{member}')")), ["t"]);
    await_query_result(&mut admin, &state, &["down,f"]);
    assert_eq!(rows(&mut admin, &format!("SELECT atoll.resume_rebuild('{group}', '{member}')")), ["t"]);
    await_query_result(&mut admin, &state, &["rebuilding,t"]);
    Ok(())
}

#[test]
fn index_build_and_backup_are_listed_and_cancelled() -> TestResult {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let mut admin = atoll.connect()?;
    let mut holder = atoll.connect()?;
    create_table(&mut admin);
    let setup = "CREATE FUNCTION pause() RETURNS event_trigger LANGUAGE plpgsql
          AS 'BEGIN PERFORM pg_advisory_xact_lock(1); END';
        CREATE ROLE ann;
        CREATE EVENT TRIGGER pause ON ddl_command_end WHEN TAG IN ('CREATE INDEX') EXECUTE FUNCTION pause()";
    run(&mut admin, setup);
    run(&mut admin, &format!("CREATE REPOSITORY r OPTIONS (url '{}')", directory.path().display()));

    // The build has written its entries, and has not committed them.
    run(&mut holder, "SELECT pg_advisory_lock(1)");
    let mut builder = atoll.connect()?;
    let build = thread::spawn(move || expect_sql_error(&mut builder, "CREATE INDEX ON \"T t\" (s)").0);
    let counts = "SELECT tuples_done, tuples_total FROM pg_stat_progress_create_index";
    await_query_result(&mut admin, counts, &["10000,10000"]);
    let shown = "SELECT table_name, phase, rows_done FROM atoll.progress WHERE kind = 'schema change'";
    await_query_result(&mut admin, shown, &["T t,committing,10000"]);

    // This server never responds.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let bucket = format!("'http://{}/bucket' OPTIONS (access_key 'a', secret_key 'b')", listener.local_addr()?);
    run(&mut admin, &format!("BACKUP TO {bucket} WITH (wait = false)"));
    run(&mut holder, "SET ROLE ann");
    assert_eq!(rows(&mut holder, "SELECT count(*) FROM atoll.progress WHERE kind = 'backup'"), ["0"]);
    assert_eq!(expect_sql_error(&mut holder, "SELECT atoll.cancel_backup_job('x')").0, "42501");
    assert_eq!(rows(&mut admin, "SELECT atoll.cancel_backup_job('x')"), ["f"]);
    cancel(&mut admin, "backup");
    assert_eq!(
        rows(&mut admin, "SELECT state, error FROM atoll.backup_jobs"),
        ["failed,canceling job due to user request"]
    );

    cancel(&mut admin, "schema change");
    assert_eq!(build.join().ok().as_deref(), Some("57014"));
    assert!(rows(&mut admin, counts).is_empty());
    run(&mut admin, "BACKUP TO r");
    Ok(())
}
