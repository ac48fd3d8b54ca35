//! Tests of the extension `pg_cron`.

use super::dumps::{output, program, restore};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;

fn start() -> (Atoll, Client) {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(
        &mut client,
        "CREATE EXTENSION pg_cron; CREATE USER ann; CREATE USER bob; GRANT USAGE ON SCHEMA cron TO ann, bob;
         CREATE TABLE runs (who text); GRANT INSERT ON runs TO PUBLIC",
    );
    (server, client)
}

fn log_in(server: &Atoll, user: &str, database: &str) -> Client {
    Client::connect(server.address(), user, database).expect("the role can log in")
}

/// Waits until the first run of the named job has ended with `expected`, which is its status and its message.
#[track_caller]
fn await_first_run(client: &mut Client, name: &str, expected: &str) {
    let query = format!(
        "SELECT status || ': ' || return_message FROM cron.job_run_details JOIN cron.job USING (jobid)
         WHERE jobname = '{name}' ORDER BY runid LIMIT 1"
    );
    await_query_result(client, &query, &[expected]);
}

#[test]
fn a_job_runs_in_a_session_of_its_role() {
    let (server, mut admin) = start();
    run(&mut admin, "CREATE DATABASE other");
    run(&mut admin, "CREATE PROCEDURE twice() LANGUAGE plpgsql AS 'BEGIN COMMIT; INSERT INTO runs VALUES (NULL); END'");
    let mut ann = log_in(&server, "ann", "atoll");
    let cases = [
        ("RESET ROLE; RESET SESSION AUTHORIZATION; INSERT INTO runs VALUES (current_user)", "succeeded: INSERT 0 1"),
        ("SELECT generate_series(1, 3)", "succeeded: 3 rows"),
        ("CALL twice()", "succeeded: CALL"),
        ("SELECT * FROM runs", "failed: ERROR:  permission denied for table runs"),
        ("INSERT INTO runs VALUES ('undone'); SELECT 1 / 0", "failed: ERROR:  division by zero"),
        ("BEGIN; INSERT INTO runs VALUES ('open')", "failed: ERROR:  the command has left a transaction open"),
    ];
    for (number, (command, _)) in cases.iter().enumerate() {
        run(&mut ann, &format!("SELECT cron.schedule('{number}', '1 second', $${command}$$)"));
    }
    run(&mut admin, "SELECT cron.schedule_in_database('there', '1 second', 'CREATE TABLE made ()', 'other')");
    for (number, (_, expected)) in cases.iter().enumerate() {
        await_first_run(&mut ann, &number.to_string(), expected);
    }
    assert_eq!(rows(&mut admin, "SELECT DISTINCT who FROM runs WHERE who IS NOT NULL"), ["ann"]);
    await_first_run(&mut admin, "there", "succeeded: CREATE TABLE");

    let mut other = log_in(&server, "atoll", "other");
    run(&mut other, "TABLE made");
    assert_eq!(expect_sql_error(&mut other, "CREATE EXTENSION pg_cron").0, "55000");
    run(&mut admin, "DROP EXTENSION pg_cron");
    await_query_result(&mut admin, "SELECT count(*) FROM atoll.jobs WHERE kind = 'cron'", &["0"]);
    run(&mut other, "CREATE EXTENSION pg_cron WITH SCHEMA pg_catalog");
}

#[test]
fn a_role_has_only_its_own_jobs() {
    let (server, mut admin) = start();
    let mut ann = log_in(&server, "ann", "atoll");
    let mut bob = log_in(&server, "bob", "atoll");
    let id = rows(&mut ann, "SELECT cron.schedule('mine', '@yearly', 'SELECT 1')").concat();
    assert_eq!(rows(&mut ann, "SELECT cron.schedule('mine', '0 12 $ 2 *', 'SELECT 2')").concat(), id);
    assert_eq!(rows(&mut bob, "SELECT count(*) FROM cron.job"), ["0"]);
    assert_eq!(expect_sql_error(&mut ann, "SELECT cron.schedule('60 seconds', 'SELECT 1')").0, "22023");
    assert_eq!(expect_sql_error(&mut bob, "SELECT cron.unschedule('mine')").0, "42704");
    let insert = "INSERT INTO cron.job (jobid, schedule, command, username) VALUES (99, '@yearly', '', 'atoll')";
    for statement in [
        &format!("SELECT cron.unschedule({id})"),
        &format!("SELECT cron.alter_job({id}, active => false)"),
        "SELECT cron.add_job('x', '@yearly', '', 'atoll', 'atoll', true)",
        insert,
    ] {
        assert_eq!(expect_sql_error(&mut bob, statement).0, "42501", "{statement}");
    }

    run(&mut admin, "GRANT EXECUTE ON FUNCTION cron.alter_job, cron.schedule_in_database TO bob");
    run(&mut admin, "GRANT ALL ON cron.job TO bob; ALTER ROLE bob BYPASSRLS");
    let own = rows(&mut bob, "SELECT cron.schedule_in_database('own', '@yearly', '', 'atoll', 'bob')").concat();
    for statement in [
        "SELECT cron.schedule_in_database('x', '@yearly', '', 'atoll', 'ann')",
        &format!("SELECT cron.alter_job({own}, username => 'ann')"),
        "UPDATE cron.job SET command = 'SELECT 3' WHERE username = 'ann'",
        insert,
    ] {
        assert_eq!(expect_sql_error(&mut bob, statement).0, "42501", "{statement}");
    }
    assert_eq!(expect_sql_error(&mut bob, &format!("SELECT cron.alter_job({id}, command => '')")).0, "42704");

    // A routine schedules for its owner, not for its caller.
    run(&mut admin, "GRANT CREATE ON SCHEMA public TO ann");
    run(
        &mut ann,
        "CREATE FUNCTION plan() RETURNS int8 SECURITY DEFINER RETURN cron.schedule('planned', '@yearly', '')",
    );
    run(&mut admin, "SELECT plan()");
    let jobs = rows(&mut admin, "SELECT jobname, username, command FROM cron.job ORDER BY jobid");
    assert_eq!(jobs, ["mine,ann,SELECT 2", "own,bob,", "planned,ann,"]);

    run(&mut admin, "CREATE USER gone; SELECT cron.schedule_in_database('orphan', '1 second', '', 'atoll', 'gone')");
    run(&mut admin, "DROP ROLE gone");
    await_query_result(&mut admin, "SELECT active FROM cron.job WHERE jobname = 'orphan'", &["f"]);
}

#[test]
fn runs_and_their_history_are_bounded() {
    let (_server, mut admin) = start();
    assert_eq!(expect_sql_error(&mut admin, "SET cron.max_running_jobs = 1").0, "55P02");
    run(&mut admin, "ALTER DATABASE atoll SET cron.max_running_jobs = 1");
    run(&mut admin, "SELECT cron.schedule('long', '1 second', 'SELECT pg_sleep(3600)')");
    await_query_result(&mut admin, "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pg_cron'", &["1"]);
    run(&mut admin, "SELECT cron.schedule('short', '1 second', 'SELECT 1')");
    await_query_result(
        &mut admin,
        "SELECT count(*) FROM cron.job_claim WHERE claimed < now() - interval '3 s'",
        &["2"],
    );
    assert_eq!(rows(&mut admin, "SELECT jobid, status FROM cron.job_run_details"), ["1,running"]);

    run(&mut admin, "SELECT cron.alter_job(1, active => false)");
    await_first_run(&mut admin, "long", "failed: ERROR:  job canceled");
    await_query_result(&mut admin, "SELECT count(*) > 2 FROM cron.job_run_details WHERE jobid = 2", &["t"]);
    run(&mut admin, "ALTER DATABASE atoll SET cron.max_run_details = 2");
    run(&mut admin, "SELECT cron.unschedule('short')");
    let counts = "SELECT jobid, count(*) FROM cron.job_run_details GROUP BY 1 ORDER BY 1";
    await_query_result(&mut admin, counts, &["1,1", "2,2"]);
}

#[test]
fn jobs_and_expiry_survive_a_dump_and_a_backup() -> io::Result<()> {
    let (source, mut admin) = start();
    let repository = tempfile::tempdir()?;
    let url = repository.path().display();
    run(&mut admin, "CREATE TABLE old (ends date) WITH (ttl_column = 'ends')");
    run(&mut admin, "SELECT cron.schedule('note', '1 second', 'INSERT INTO runs VALUES (inet_server_port())')");
    await_first_run(&mut admin, "note", "succeeded: INSERT 0 1");
    run(&mut admin, &format!("CREATE REPOSITORY vault OPTIONS (url '{url}')"));
    run(&mut admin, "BACKUP TO vault");

    let from_dump = Atoll::start();
    run(&mut connect(&from_dump), "CREATE USER ann; CREATE USER bob");
    restore(&from_dump, &output(program("pg_dump").arg(source.url()), ""));
    let from_backup = Atoll::start();
    run(&mut connect(&from_backup), &format!("RESTORE FROM '{url}'"));
    for target in [&from_dump, &from_backup] {
        let mut client = connect(target);
        run(&mut client, "DELETE FROM runs");
        await_query_result(&mut client, "SELECT count(*) > 0 FROM runs", &["t"]);
        assert_eq!(rows(&mut client, "SELECT cron.schedule('@yearly', '') > 1"), ["t"]);
    }
    let mut client = connect(&from_backup);
    run(&mut client, "INSERT INTO old VALUES ('2000-01-01')");
    await_query_result(&mut client, "SELECT count(*) FROM old", &["0"]);
    Ok(())
}

#[test]
fn a_run_during_a_restore_takes_no_id_of_the_history() {
    let (_server, mut admin) = start();
    run(
        &mut admin,
        "INSERT INTO cron.job (jobid, schedule, command) VALUES (1, '1 second', 'INSERT INTO runs VALUES (1)')",
    );
    await_query_result(&mut admin, "SELECT count(*) > 0 FROM runs", &["t"]);
    run(&mut admin, "INSERT INTO cron.job_run_details (jobid, runid, status) VALUES (1, 1, 'succeeded')");
    run(&mut admin, "SELECT setval('cron.jobid_seq', 1), setval('cron.runid_seq', 1)");
    await_query_result(&mut admin, "SELECT count(*) > 1 FROM cron.job_run_details", &["t"]);
}

#[test]
fn each_time_runs_once_across_the_loss_of_the_coordinator() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    let mut client = connect(&cluster);
    run(&mut client, "CREATE EXTENSION pg_cron; CREATE TABLE runs (due timestamptz, node int8)");
    run(&mut client, "CREATE TABLE old (id int PRIMARY KEY, ends date) WITH (ttl_column = 'ends', fragments = 3)");
    run(
        &mut client,
        "SELECT cron.schedule('note', '1 second', 'INSERT INTO runs
             SELECT claimed, node FROM cron.job_claim JOIN cron.job USING (jobid), atoll.nodes
             WHERE jobname = ''note'' AND is_this');
         SELECT cron.schedule('long', '1 second', 'SELECT pg_sleep(3600)')",
    );
    let holds =
        |cluster: &Cluster, query: &str| cluster.eventually(query, |own| Ok(own.query(query)?.scalar() == Some("t")));
    holds(&cluster, "SELECT count(*) > 1 FROM runs")?;
    holds(&cluster, "SELECT count(*) > 0 FROM cron.job_run_details WHERE command LIKE '%pg_sleep%'")?;
    let coordinator = cluster.coordinator()?;
    cluster.kill(coordinator);

    holds(&cluster, &format!("SELECT count(*) > 1 FROM runs WHERE node <> {coordinator}"))?;
    holds(&cluster, "SELECT count(*) = count(DISTINCT due) FROM runs")?;
    holds(&cluster, "SELECT count(*) > 0 FROM cron.job_run_details WHERE return_message = 'server restarted'")?;
    holds(&cluster, "INSERT INTO old SELECT generate_series(1, 9), '2000-01-01' ON CONFLICT DO NOTHING; SELECT true")?;
    holds(&cluster, "SELECT count(*) = 0 FROM old")
}
