//! Destroys a majority, and recovers with the commands in `docs/operate/data-loss.md`.

use crate::commands::check::{check, flip_bit, largest_file};
use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, atoll_command};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../../../../docs/operate/data-loss.md");

/// Returns the command of the manual that starts with `start`, for another repository.
fn from_manual(start: &str, repository: &TempDir) -> String {
    let line = MANUAL.lines().map(str::trim).find(|line| line.starts_with(start)).expect("the manual should have it");
    line.replace("/mnt/salvage", &repository.path().to_string_lossy())
}

/// Runs `atoll salvage`, and returns the repository, the exit code and the output.
pub(crate) fn salvage(data: &Path) -> (TempDir, Option<i32>, String) {
    salvage_all(&[data])
}

pub(crate) fn salvage_all(directories: &[&Path]) -> (TempDir, Option<i32>, String) {
    let data = directories.iter().map(|data| data.to_string_lossy()).collect::<Vec<_>>().join(" --data ");
    let repository = TempDir::new().expect("should create a directory");
    let line = from_manual("atoll salvage", &repository).replace("/var/lib/atoll", &data);
    let output = atoll_command().and_then(|mut command| command.args(line.split(' ').skip(1)).output());
    let output = output.expect("the command should start");
    (repository, output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn the_rows_of_one_of_three_nodes_come_back() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = connect(cluster.node(1));
    let sites = rows(&mut client, "SELECT name FROM atoll.sites ORDER BY node");
    let layouts = [
        ("gone", format!("TABLESPACE {}", sites[0])),
        ("single", format!("TABLESPACE {}", sites[2])),
        ("everywhere", "WITH (fragments = 4, replicas = 3)".to_owned()),
        ("leaderless", "WITH (replication = 'leaderless', replicas = 3, write_quorum = 3)".to_owned()),
        ("quorum", "WITH (replication = 'quorum')".to_owned()),
    ];
    for (table, layout) in &layouts {
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, note text) {layout}"));
        run(&mut client, &format!("INSERT INTO {table} SELECT i, md5(i::text) FROM generate_series(1, 300) i"));
    }
    run(&mut client, "CREATE TABLE numbered (id serial, note text) WITH (replicas = 3)");
    run(&mut client, "INSERT INTO numbered (note) VALUES ('a'), ('b')");
    let (_, code, output) = salvage(&cluster.node(3).data());
    assert!(code == Some(1) && output.contains("in use"), "{output}");

    // From now on, node 3 is part of every quorum. It has no time to apply the last commits.
    cluster.stop(2)?;
    let tables = ["single", "everywhere", "leaderless", "numbered"];
    let contents = |client: &mut _| tables.map(|table| rows(client, &format!("SELECT * FROM {table} ORDER BY id")));
    await_query_result(&mut client, "SELECT count(*) FROM atoll.group_members WHERE role = 'down'", &["1"]);
    let expected = contents(&mut client);
    run(&mut client, "CREATE VIEW latest AS SELECT count(*), max(id) FROM quorum");
    run(&mut client, "DELETE FROM quorum WHERE id > 100");
    run(&mut client, "INSERT INTO quorum VALUES (1000)");
    [3, 1].into_iter().for_each(|id| cluster.kill(id));
    (1..=2).try_for_each(|id| cluster.replace_disk(id, None))?;

    let before = cluster.copy_disk(3)?;
    let (repository, code, output) = salvage(&cluster.node(3).data());
    assert!(code == Some(3) && output.contains("table \"gone\" is missing"), "{output}");
    assert!(Command::new("diff").arg("-r").arg(before.path()).arg(cluster.node(3).data()).status()?.success());

    let target = Atoll::start();
    let mut client = connect(&target);
    let (_, message) = expect_sql_error(&mut client, &format!("RESTORE FROM '{}'", repository.path().display()));
    assert!(message.contains("salvage"), "{message}");
    run(&mut client, &from_manual("RESTORE", &repository));
    assert_eq!(verify_findings(&mut client, &from_manual("VERIFY", &repository)), [""; 0]);
    assert_eq!(contents(&mut client), expected);
    assert_eq!(rows(&mut client, "TABLE latest"), ["101,1000"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM gone"), ["0"]);
    assert_eq!(rows(&mut client, "INSERT INTO numbered (note) VALUES ('c') RETURNING id > 2"), ["t"]);
    Ok(())
}

/// A commit over several groups is acknowledged before any of them has logged its outcome.
#[test]
fn one_of_three_nodes_has_the_last_commit_over_all_groups() -> std::io::Result<()> {
    let mut cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(1));
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, n int) {SHARDED}"));
    run(client, "INSERT INTO t SELECT generate_series(1, 30), 0");
    cluster.stop(2)?;
    (0..5).for_each(|_| run(client, "UPDATE t SET n = n + 1"));
    [3, 1].into_iter().for_each(|id| cluster.kill(id));

    let (repository, _, output) = salvage(&cluster.node(3).data());
    let target = Atoll::start();
    let client = &mut connect(&target);
    run(client, &from_manual("RESTORE", &repository));
    assert_eq!(rows(client, "SELECT n, count(*) FROM t GROUP BY n"), ["5,30"], "{output}");
    Ok(())
}

/// Salvage reads a group's rows with the definitions in its log, to which adding a column writes nothing.
#[test]
fn columns_are_defined_with_the_next_write() -> std::io::Result<()> {
    let mut cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(1));
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, dropped int) {SHARDED}"));
    run(client, "INSERT INTO t SELECT generate_series(1, 30), 0");
    cluster.stop(2)?;
    run(client, "UPDATE t SET dropped = 1");
    run(client, "ALTER TABLE t ADD a int, DROP dropped");
    run(client, "UPDATE t SET a = 2");
    run(client, "BEGIN; UPDATE t SET a = a + 1; ALTER TABLE t ADD b int; UPDATE t SET b = 4; COMMIT");
    run(client, "UPDATE t SET a = a + 1");
    // The groups need no names or new constraints, but must learn that a column may be NULL.
    run(client, "ALTER TABLE t RENAME b TO c; ALTER TABLE t ADD CHECK (a > 0), ALTER a SET NOT NULL");
    run(client, "ALTER TABLE t ADD required int NOT NULL DEFAULT 0; UPDATE t SET required = 1");
    run(client, "ALTER TABLE t ALTER required DROP NOT NULL; UPDATE t SET required = NULL");
    run(client, "ALTER TABLE t RENAME c TO b");
    run(client, "ALTER TABLE t ADD never_written int DEFAULT 5");
    // Node 3 has applied the last catalog once it has committed a later change.
    run(&mut connect(cluster.node(3)), "CREATE SCHEMA later");
    run(&mut connect(cluster.node(3)), "DROP SCHEMA later");
    [3, 1].into_iter().for_each(|id| cluster.kill(id));

    let (repository, _, output) = salvage(&cluster.node(3).data());
    let query = "SELECT a, b, never_written, count(*) FROM t WHERE required IS NULL GROUP BY 1, 2, 3";
    assert_eq!(query_restored(&repository, query), ["4,4,5,30"], "{output}");
    Ok(())
}

/// Restores a salvaged backup into a new server, and runs a query there.
pub(crate) fn query_restored(repository: &TempDir, query: &str) -> Vec<String> {
    let target = Atoll::start();
    let client = &mut connect(&target);
    run(client, &from_manual("RESTORE", repository));
    rows(client, query)
}

#[test]
fn a_damaged_node_is_used_only_where_no_other_survives() -> std::io::Result<()> {
    let mut cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(1));
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY) {SHARDED}"));
    // From now on, both survivors are part of every quorum.
    cluster.stop(3)?;
    run(client, "INSERT INTO t SELECT generate_series(1, 300)");
    [2, 1].into_iter().for_each(|id| cluster.kill(id));
    let intact = cluster.node(1).data();
    assert_eq!(check(&intact)?, (Some(0), vec![]));

    for word in ["wal/", ".jnl", "keyspaces/0/current"] {
        let copy = cluster.copy_disk(2)?;
        let file = largest_file(copy.path(), word)?;
        flip_bit(&file)?;
        let name = file.to_string_lossy();
        let (code, lines) = check(copy.path())?;
        assert!(code == Some(1) && matches!(&lines[..], [line] if line.contains(&*name)), "{lines:?}");

        let (repository, _, output) = salvage_all(&[copy.path(), &intact]);
        assert!(output.contains(&*name), "{output}");
        assert_eq!(query_restored(&repository, "SELECT count(*) FROM t"), ["300"], "{output}");
        let (_, code, output) = salvage(copy.path());
        // A journal is read only up to the damage, which may precede the creation of the table.
        let lacks_table = output.contains("catalog may be outdated") && output.contains("(tables: 0,");
        let lacks_rows = output.contains("of table \"t\"");
        assert!(code == Some(3) && (lacks_table || lacks_rows), "{word}: {output}");
    }
    Ok(())
}

#[test]
fn the_readable_rows_of_the_only_copy_come_back() -> std::io::Result<()> {
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE loaded (id int PRIMARY KEY); CREATE TABLE small (id int PRIMARY KEY, note text)");
    run(client, "INSERT INTO loaded SELECT generate_series(1, 25000)");
    for id in 0..20 {
        run(client, &format!("INSERT INTO small VALUES ({id}, 'note number {id}')"));
    }
    for content in ["intact", "will be damaged"] {
        assert_eq!(request(atoll.http_address(), &["POST /blobs"], content.as_bytes())?.status, 201);
    }
    atoll.terminate()?;
    let counts = "SELECT (SELECT count(*) BETWEEN 24000 AND 24999 FROM loaded), (SELECT count(*) FROM small), \
        (SELECT count(*) FROM atoll.blobs)";

    flip_bit(&largest_file(&atoll.data(), "tables/")?)?;
    flip_bit(&largest_file(&atoll.data(), "blobs/")?)?;
    let (repository, code, output) = salvage(&atoll.data());
    assert!(code == Some(3) && output.contains("table \"loaded\"") && output.contains("is left out"), "{output}");
    assert!(!output.contains("table \"small\""), "{output}");
    assert_eq!(query_restored(&repository, counts), ["t,20,1"], "{output}");

    let journal = largest_file(&atoll.data(), ".jnl")?;
    let mut contents = fs::read(&journal)?;
    let offset = contents.windows(13).position(|bytes| bytes == b"note number 7").expect("the row should be there");
    contents[offset] ^= 1;
    fs::write(&journal, contents)?;
    let (repository, code, output) = salvage(&atoll.data());
    assert!(code == Some(3) && output.contains("table \"small\"") && output.contains(".jnl"), "{output}");
    assert_eq!(query_restored(&repository, counts), ["t,19,1"], "{output}");
    Ok(())
}
