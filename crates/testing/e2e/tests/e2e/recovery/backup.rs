//! Tests of repositories, BACKUP, VERIFY BACKUP, the schedule, and the commands `atoll backup` and `atoll restore`.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SmallDisk;
use atoll_e2e::http::request;
use atoll_e2e::objects::Bucket;
use atoll_e2e::prerequisite::MOUNTS;
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, PostgreSql, Server, atoll_command};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::path::{Path, PathBuf};
use std::{fs, io};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const LAST_JOB: &str = "SELECT state FROM atoll.backup_jobs ORDER BY id DESC LIMIT 1";

fn create_repository(client: &mut Client, directory: &Path, options: &str) {
    run(client, &format!("CREATE REPOSITORY r OPTIONS (url '{}'{options})", directory.display()));
}

fn create_table(client: &mut Client, name: &str, options: &str) {
    run(client, &format!("CREATE TABLE {name} (id int PRIMARY KEY, v text) {options}"));
    run(client, &format!("INSERT INTO {name} SELECT n, md5(n::text) FROM generate_series(1, 100) n"));
}

/// Returns the files below a path, sorted.
fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let mut all = fs::read_dir(path)?.map(|entry| files(&entry?.path())).collect::<io::Result<Vec<_>>>()?.concat();
    all.sort();
    Ok(all)
}

/// Runs the binary, checks its exit code, and returns all of its output.
#[track_caller]
fn command(arguments: &[&str], code: i32) -> io::Result<String> {
    let output = atoll_command()?.args(arguments).output()?;
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn invalid_statements_and_other_roles_are_rejected() -> TestResult {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let path = directory.path().display();
    create_repository(&mut client, directory.path(), "");
    for (sql, expected) in [
        ("CREATE REPOSITORY s", "22023"),
        ("CREATE REPOSITORY s OPTIONS (url 'relative')", "22023"),
        (&format!("CREATE REPOSITORY s OPTIONS (url 'file://{path}/')"), "42710"),
        (&format!("ALTER REPOSITORY r OPTIONS (SET url '{path}/other')"), "22023"),
        ("ALTER REPOSITORY r OPTIONS (keep '-1 day')", "22023"),
        ("ALTER REPOSITORY r OPTIONS (max_log '99999999999TB')", "22023"),
        ("ALTER REPOSITORY r OPTIONS (region 'x')", "22023"),
        ("DROP REPOSITORY s", "42704"),
        ("BACKUP TO s", "42704"),
        ("BACKUP TO r WITH (ful = true)", "22023"),
        ("VERIFY BACKUP IN r", "42704"),
        ("VERIFY BACKUP ALL IN r", "42704"),
        ("BEGIN; BACKUP TO r", "25001"),
    ] {
        assert_eq!(expect_sql_error(&mut client, sql).0, expected, "{sql}");
    }
    run(&mut client, "ROLLBACK");
    assert_eq!(client.execute("BACKUP TO r", &[])?.rows.len(), 1);
    run(&mut client, "CREATE ROLE atoll_admin; SET ROLE atoll_admin");
    for sql in ["BACKUP TO r", "SHOW BACKUPS IN r", "VERIFY BACKUP IN r", "RESTORE FROM r", "DROP REPOSITORY r"] {
        assert_eq!(expect_sql_error(&mut client, sql).0, "42501", "{sql}");
    }
    for view in ["repositories", "backups", "backup_jobs"] {
        assert!(rows(&mut client, &format!("TABLE atoll.{view}")).is_empty(), "{view}");
    }
    Ok(())
}

#[test]
fn commands_report_each_damaged_object() -> TestResult {
    let directory = tempfile::tempdir()?;
    let mut atoll = Atoll::start();
    let target = Atoll::start();
    let path = &directory.path().display().to_string();
    create_table(&mut connect(&atoll), "t", "WITH (fragments = 1)");
    assert_eq!(request(atoll.http_address(), &["POST /blobs", "Content-Type: image/png"], b"content")?.status, 201);
    command(&["backup", "list", path], 1)?;
    command(&["backup", "create", "missing", "--url", &atoll.url()], 1)?;
    assert!(command(&["backup", "create", path, "--url", &atoll.url()], 0)?.contains("| 101\n"));
    atoll.kill();
    assert_eq!(command(&["backup", "list", path], 0)?.lines().count(), 2);

    let objects = files(directory.path())?;
    assert_eq!(objects.len(), 5, "{objects:?}");
    for file in objects {
        let intact = fs::read(&file)?;
        let name = file.strip_prefix(path)?.display().to_string();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        for content in [Some(&flipped[..]), Some(&intact[..intact.len() - 1]), None] {
            content.map_or_else(|| fs::remove_file(&file), |content| fs::write(&file, content))?;
            let expected = if content.is_none() && name.starts_with("backups/") { "no backups" } else { name.as_str() };
            for arguments in [&["backup", "verify", path][..], &["restore", path, "--url", &target.url()]] {
                let output = command(arguments, 1)?;
                assert!(output.contains(expected), "{name}: {output}");
            }
        }
        fs::write(&file, intact)?;
    }
    assert!(command(&["backup", "verify", path, "--all"], 0)?.contains("is intact: 5 objects, 101 rows"));
    command(&["restore", path, "--url", &target.url()], 0)?;
    assert_eq!(command(&["restore", path, "--table", "public.t", "--as", "u", "-q", "--url", &target.url()], 0)?, "");
    assert_eq!(rows(&mut connect(&target), "SELECT count(*) FROM t NATURAL JOIN u"), ["100"]);
    Ok(())
}

#[test]
fn full_disk_fails_the_backup_and_leaves_the_repository_unchanged() -> TestResult {
    let disk = require!(SmallDisk::mount(1), MOUNTS);
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    create_repository(&mut client, disk.path(), "");
    create_table(&mut client, "t", "WITH (fragments = 8)");
    run(&mut client, "BACKUP TO r");
    let before = files(disk.path())?;
    run(&mut client, "UPDATE t SET v = (SELECT string_agg(md5(v || n), '') FROM generate_series(1, 1000) n)");
    assert_eq!(expect_sql_error(&mut client, "BACKUP TO r").0, "53100");
    assert_eq!(files(disk.path())?, before);
    assert_eq!(atoll.metric("atoll_backup_failing{repository=\"r\"}"), 1.0);
    disk.resize(8)?;
    run(&mut client, "BACKUP TO r");
    assert_eq!(rows(&mut client, "VERIFY BACKUP ALL IN r").len(), 2);
    assert_eq!(atoll.metric("atoll_backup_failing{repository=\"r\"}"), 0.0);
    Ok(())
}

#[test]
fn bucket_holds_backups_and_the_log_and_expires_them() -> TestResult {
    let bucket = require!(Bucket::start()?, "SeaweedFS");
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let create = bucket.definition().replace("ENGINE s3", "CREATE REPOSITORY r");
    assert_eq!(expect_sql_error(&mut client, &create.replace("'secret'", "'wrong'")).0, "28P01");
    create_table(&mut client, "t", "");
    run(&mut client, &create);
    run(&mut client, "ALTER REPOSITORY r OPTIONS (log 'on', every '1 second', keep '1 second')");
    run(&mut client, "BACKUP TO r");
    run(&mut client, "DELETE FROM t WHERE id > 50");
    await_query_result(&mut client, "SELECT max(rows) FROM atoll.backups", &["50"]);
    run(&mut client, "ALTER REPOSITORY r OPTIONS (DROP every, DROP keep)");
    run(&mut client, "BACKUP TO r");
    run(&mut client, "DELETE FROM t WHERE id > 20");
    let now = rows(&mut client, "SELECT now()").remove(0);
    run(&mut client, &format!("RESTORE TABLE t AS u FROM r AS OF '{now}'"));
    assert_eq!(rows(&mut client, "SELECT count(*) FROM u"), ["20"]);
    run(&mut client, "VERIFY BACKUP ALL IN r");
    Ok(())
}

#[test]
fn backup_skips_exactly_the_fragments_that_have_not_changed() -> TestResult {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    // Another leader has other versions.
    run(client, "ALTER CLUSTER SET leaders_follow_clients = off");
    create_repository(client, directory.path(), "");
    create_table(client, "t", "");
    create_table(client, "idle", "");
    let back_up = |client: &mut Client| -> io::Result<u64> {
        let series = "atoll_backup_fragments_total{action=\"read\"}";
        let count = || (1..=3).map(|node| cluster.node(node).counter(series)).sum::<io::Result<u64>>();
        let before = count()?;
        run(client, "BACKUP TO r");
        Ok(count()? - before)
    };
    cluster.eventually("a backup reads no fragment", |_| Ok(back_up(client).is_ok_and(|read| read == 0)))?;
    run(client, "GRANT SELECT ON t TO PUBLIC");
    assert_eq!(back_up(client)?, 0);
    run(client, "BEGIN; DELETE FROM t WHERE id = 2; PREPARE TRANSACTION 'p'");
    back_up(client)?;
    for sql in [
        "COMMIT PREPARED 'p'",
        "UPDATE t SET v = md5(v) WHERE id = 1",
        "ALTER TABLE t ADD n int DEFAULT 7",
        "INSERT INTO t SELECT generate_series(101, 20200)",
    ] {
        run(client, sql);
        assert_eq!(back_up(client)?, 1, "{sql}");
    }
    for table in ["t", "idle"] {
        run(client, &format!("RESTORE TABLE {table} AS copy_of_{table} FROM r"));
        let contents = |name: &str| format!("SELECT md5(string_agg(x::text, '' ORDER BY id)) FROM {name} x");
        assert_eq!(rows(client, &contents(&format!("copy_of_{table}"))), rows(client, &contents(table)));
    }
    Ok(())
}

#[test]
fn scattered_updates_are_stored_as_deltas() -> TestResult {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    create_repository(client, directory.path(), "");
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int, v text)");
    run(client, "INSERT INTO t SELECT g, 0, md5(g::text) || md5((-g)::text) FROM generate_series(1, 4000) g");
    // Returns the percentage of the backup that it has written, after a test of its restore.
    let back_up = |client: &mut Client| -> Result<u32, std::num::ParseIntError> {
        run(client, "BACKUP TO r");
        run(client, "RESTORE TABLE t AS restored FROM r");
        let contents = |name: &str| format!("SELECT md5(string_agg(x::text, '' ORDER BY id)) FROM {name} x");
        assert_eq!(rows(client, &contents("restored")), rows(client, &contents("t")));
        run(client, "DROP TABLE restored");
        rows(client, "SELECT 100 * written_bytes / bytes FROM atoll.backups ORDER BY backup DESC LIMIT 1")[0].parse()
    };
    assert_eq!(back_up(client)?, 100);
    let data = directory.path().join("data");
    let base = files(&data)?.into_iter().max_by_key(|file| fs::metadata(file).map_or(0, |own| own.len()));
    let base = base.ok_or("the backup should have objects")?;

    run(client, "UPDATE t SET n = 1000 WHERE id % 400 = 0; DELETE FROM t WHERE id = 2222");
    assert!(back_up(client)? < 10);
    run(client, "UPDATE t SET v = 'new' WHERE id % 700 = 0");
    assert!(back_up(client)? < 10);
    run(client, "VERIFY BACKUP ALL IN r");

    // The fragment has not changed, but the next backup must not rely on the damaged base.
    let mut damaged = fs::read(&base)?;
    damaged[1000] ^= 1;
    fs::write(&base, damaged)?;
    assert_eq!(expect_sql_error(client, "VERIFY BACKUP IN r").0, "XX001");
    assert_eq!(back_up(client)?, 100);

    run(client, "UPDATE t SET v = md5(v) || md5(v || 'x')");
    assert_eq!(back_up(client)?, 100, "a large change should need no base");
    Ok(())
}

#[test]
fn base_with_a_deleted_row_expires_after_its_deltas() -> TestResult {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_repository(client, directory.path(), "");
    run(client, "CREATE TABLE t (id int PRIMARY KEY, v text)");
    run(client, "INSERT INTO t SELECT g, md5(g::text) || md5((-g)::text) FROM generate_series(1, 4000) g");
    run(client, "BACKUP TO r");
    let objects = files(&directory.path().join("data"))?;
    let base = objects.iter().max_by_key(|file| fs::metadata(file).map_or(0, |own| own.len()));
    let base = base.ok_or("the backup should have objects")?;
    run(client, "DELETE FROM t WHERE id = 2222");
    run(client, "BACKUP TO r");
    run(client, "ALTER REPOSITORY r OPTIONS (keep '1 second')");

    // The first backup expires, but the second one still needs its chunk.
    run(client, "SELECT pg_sleep(1.1)");
    run(client, "BACKUP TO r");
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.backups"), ["2"]);
    assert!(base.exists());
    run(client, "VERIFY BACKUP ALL IN r");

    run(client, "SELECT pg_sleep(1.1)");
    run(client, "BACKUP TO r");
    assert!(!base.exists());
    run(client, "VERIFY BACKUP ALL IN r");
    Ok(())
}

#[test]
fn backup_reads_a_fragment_that_has_changed_before_a_crash() -> TestResult {
    let directory = tempfile::tempdir()?;
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    create_repository(client, directory.path(), "");
    create_table(client, "t", "");
    for sql in ["BACKUP TO r", "BACKUP TO r", "UPDATE t SET v = 'new' WHERE id = 1"] {
        run(client, sql);
    }
    assert_eq!(atoll.metric("atoll_backup_fragments_total{action=\"skipped\"}"), 1.0);
    atoll.kill();
    atoll.restart()?;
    let client = &mut connect(&atoll);
    run(client, "BACKUP TO r");
    run(client, "RESTORE TABLE t AS old FROM r");
    assert_eq!(rows(client, "SELECT v FROM old WHERE id = 1"), ["new"]);
    Ok(())
}

#[test]
fn waiting_backup_can_be_canceled() -> TestResult {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    let mut blocker = connect(&atoll);
    create_repository(&mut client, directory.path(), "");
    run(&mut blocker, "BEGIN; CREATE SITE other; CREATE TABLE t (id int) TABLESPACE main");
    run(&mut client, "SET statement_timeout = '300ms'");
    assert_eq!(expect_sql_error(&mut client, "BACKUP TO r").0, "57014");
    let mut client = connect(&atoll);
    await_query_result(&mut client, LAST_JOB, &["failed"]);
    run(&mut client, "BACKUP TO r WITH (wait = false)");
    await_query_result(&mut client, LAST_JOB, &["running"]);
    run(&mut blocker, "COMMIT");
    await_query_result(&mut client, "SELECT tables FROM atoll.backups", &["1"]);
    Ok(())
}

#[test]
fn columns_altered_at_an_external_site_restart_the_backup() -> TestResult {
    let directory = tempfile::tempdir()?;
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut client = connect(&atoll);
    let mut site = connect(&postgres);
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    create_repository(&mut client, directory.path(), "");
    ["copied", "blocked", "pending"].iter().for_each(|name| create_table(&mut client, name, "TABLESPACE pg"));
    let fragment = rows(&mut client, "SELECT fragment_id FROM atoll.fragments WHERE table_name = 'blocked'").remove(0);
    run(&mut site, &format!("BEGIN; LOCK atoll.f{fragment}"));
    run(&mut client, "BACKUP TO r WITH (wait = false)");
    await_query_result(&mut site, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", &["t"]);
    await_query_result(&mut client, "SELECT phase FROM atoll.backup_jobs", &["copying blocked"]);
    // The backup no longer locks a table that it has read.
    run(&mut client, "ALTER TABLE copied ADD n int");
    run(&mut client, "ALTER TABLE pending DROP v; ALTER TABLE pending ADD v text; UPDATE pending SET v = 'new'");
    run(&mut site, "COMMIT");
    await_query_result(&mut client, LAST_JOB, &["done"]);
    run(&mut client, "RESTORE TABLE pending AS restored FROM r");
    assert_eq!(rows(&mut client, "SELECT v, count(*) FROM restored GROUP BY v"), ["new,100"]);
    Ok(())
}

#[test]
fn copy_of_a_data_directory_cannot_use_the_same_repository() -> TestResult {
    let directory = tempfile::tempdir()?;
    let mut original = Atoll::start();
    let mut copy = Atoll::start();
    create_repository(&mut connect(&original), directory.path(), "");
    run(&mut connect(&original), "BACKUP TO r");
    original.terminate()?;
    copy.kill();
    fs::remove_dir_all(copy.data())?;
    assert!(std::process::Command::new("cp").arg("-r").args([original.data(), copy.data()]).status()?.success());
    original.restart()?;
    copy.restart()?;
    run(&mut connect(&original), "BACKUP TO r");
    assert_eq!(expect_sql_error(&mut connect(&copy), "BACKUP TO r").0, "55006");
    Ok(())
}

#[test]
fn schedule_and_retention_continue_after_the_coordinator_is_killed() -> TestResult {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(3);
    let coordinator = cluster.coordinator()?;
    let survivor = coordinator % 3 + 1;
    let mut client = connect(cluster.node(survivor));
    await_query_result(&mut client, "SELECT count(DISTINCT node) FROM atoll.sites", &["3"]);
    for replication in ["all", "quorum", "leaderless"] {
        let options = format!("WITH (replicas = 3, replication = '{replication}')");
        create_table(&mut client, &format!("t_{replication}"), &options);
    }
    create_repository(&mut client, directory.path(), ", every '1 second', keep '1 second'");
    run(&mut client, "BACKUP TO r");
    let now = rows(&mut client, "SELECT now()").remove(0);
    cluster.kill(coordinator);
    let replaced = format!("SELECT min(taken_at) > '{now}' AND min(rows) = 300 FROM atoll.backups");
    cluster.eventually("new backups replace the old", |client| Ok(client.query(&replaced)?.scalar() == Some("t")))?;
    let mut client = connect(cluster.node(survivor));
    run(&mut client, "ALTER REPOSITORY r OPTIONS (DROP every, DROP keep)");
    run(&mut client, "BACKUP TO r");
    run(&mut client, "VERIFY BACKUP ALL IN r");
    assert_eq!(rows(&mut client, "SELECT sum(written_bytes) FROM atoll.backups"), ["0"]);
    Ok(())
}

#[test]
fn systemd_unit_permits_and_keeps_the_backups_of_the_manual() -> TestResult {
    let root = atoll_e2e::repository();
    let unit = fs::read_to_string(root.join("deploy/debian/atoll.service"))?;
    assert!(!unit.lines().any(|line| line.starts_with("PrivateTmp=")));
    let lists = unit.lines().filter_map(|line| line.strip_prefix("ReadWritePaths="));
    let writable: Vec<&str> = lists.flat_map(str::split_whitespace).map(|path| path.trim_start_matches('-')).collect();
    for page in files(&root.join("docs"))?.iter().filter(|file| file.extension().is_some_and(|name| name == "md")) {
        let text = fs::read_to_string(page)?;
        let statements = text.lines().filter(|line| line.starts_with("BACKUP TO") || line.starts_with("CREATE REPO"));
        for path in statements.filter_map(|line| line.split('\'').nth(1)).filter(|url| url.starts_with('/')) {
            assert!(writable.iter().any(|directory| Path::new(path).starts_with(directory)), "{path}");
        }
    }
    Ok(())
}

#[test]
fn alerts_cover_the_lag_and_the_gaps_of_the_change_log() -> TestResult {
    let alerts = fs::read_to_string(atoll_e2e::repository().join("monitoring/alerts.yml"))?;
    for metric in ["atoll_change_log_lag_seconds", "atoll_change_log_gaps_total"] {
        assert!(alerts.lines().any(|line| line.contains("expr:") && line.contains(metric)), "{metric}");
    }
    Ok(())
}
