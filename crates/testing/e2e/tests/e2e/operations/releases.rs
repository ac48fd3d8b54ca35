//! Tests that the data directories of earlier releases in `tests/releases` open intact and return the same results.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, rows_read, run, verify_findings};
use atoll_e2e::wire::Client;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Stops the server and replaces its data directory with the contents of `archive`.
fn replace_data_directory(atoll: &mut Atoll, archive: &Path) {
    atoll.terminate().expect("server should stop cleanly");
    let data = atoll.data();
    fs::remove_dir_all(&data).expect("should remove the data directory");
    extract(archive, &data);
    // The catalog refers to this repository through the server's working directory.
    let repository = archive.with_file_name("vault.tgz");
    if repository.exists() {
        extract(&repository, &data.with_file_name("vault"));
    }
}

pub(super) fn extract(archive: &Path, directory: &Path) {
    fs::create_dir_all(directory).expect("should create the directory");
    let status = Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(directory).status();
    assert!(status.is_ok_and(|status| status.success()), "could not extract {}", archive.display());
}

/// Returns the archives with this name, of which there must be at least one.
fn archives(name: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(atoll_e2e::repository().join("tests/releases")).expect("releases");
    let archives = releases.flatten().map(|release| release.path().join(name));
    let archives: Vec<_> = archives.filter(|archive| archive.exists()).collect();
    assert!(!archives.is_empty(), "tests/releases has no {name}");
    archives
}

pub(super) fn check_answers(atoll: &dyn Server, script: &Path, answers: &Path) {
    let expected = normalize_output(&fs::read_to_string(answers).expect("should read the expected output"));
    let actual = normalize_output(&psql_output(atoll, script));
    for line in 0..actual.len().max(expected.len()) {
        assert_eq!(actual.get(line), expected.get(line), "{}:{}", answers.display(), line + 1);
    }
}

/// Runs a script with psql and returns its output, with errors interleaved.
fn psql_output(atoll: &dyn Server, script: &Path) -> String {
    let address = atoll.address();
    let output = Command::new("sh")
        .args(["-c", "exec psql -XqAt -h \"$0\" -p \"$1\" -U atoll atoll 2>&1"])
        .args([address.ip().to_string(), address.port().to_string()])
        .env("PGTZ", "UTC")
        .current_dir(script.parent().expect("a script is in a folder"))
        .stdin(File::open(script).expect("should open the script"))
        .stderr(Stdio::inherit())
        .output()
        .expect("psql is installed");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Returns the lines of psql's output. A `VERIFY` summary is reduced to the table and the number of findings, because
/// the amount compared depends on the release.
fn normalize_output(output: &str) -> Vec<String> {
    let line = |line: &str| match (line.split_once("|||summary|"), line.rsplit_once(", ")) {
        (Some((table, _)), Some((_, findings))) => format!("{table}: {findings}"),
        _ => line.to_owned(),
    };
    output.lines().map(without_position).map(line).collect()
}

/// Removes the prefix `psql:FILE:LINE: ` from an error in an included script.
fn without_position(line: &str) -> &str {
    line.strip_prefix("psql:").and_then(|rest| rest.split_once(": ")).map_or(line, |(_, message)| message)
}

#[test]
fn opens_data_directory_of_every_release() {
    let releases = fs::read_dir(atoll_e2e::repository().join("tests/releases")).expect("releases");
    let mut opened = vec![];
    for release in releases.flatten().filter(|entry| entry.path().is_dir()) {
        for archive in
            fs::read_dir(release.path()).expect("should list the release directory").flatten().map(|entry| entry.path())
        {
            if archive.extension().is_none_or(|extension| extension != "gz") {
                continue;
            }
            // Archives are named `NAME.tar.gz`.
            let base_path = archive.with_extension("");
            let mut atoll = Atoll::start();
            replace_data_directory(&mut atoll, &archive);
            atoll.restart().unwrap_or_else(|e| panic!("{}: {e}", archive.display()));
            check_answers(&atoll, &base_path.with_extension("sql"), &base_path.with_extension("txt"));
            opened.push(release.file_name());
        }
    }
    for release in ["0175601", "bc3b3e3", "e23eae3", "3787b99", "70a309e"] {
        assert!(opened.iter().any(|name| name == release), "tests/releases has no data directory for {release}");
    }
}

/// That release stored random values.
#[test]
fn transaction_ids_exceed_the_xmin_of_an_earlier_release() -> std::io::Result<()> {
    let mut atoll = Atoll::start();
    let release = atoll_e2e::repository().join("tests/releases/3787b99");
    replace_data_directory(&mut atoll, &release.join("data.tar.gz"));
    atoll.restart()?;
    let directory = tempfile::tempdir()?;
    let script = directory.path().join("xmin.sql");
    let commands = "\\connect sorted
        SELECT sum(xmin::text::bigint) AS stored FROM people \\gset
        SELECT count(*), sum(xmin::text::bigint) = :stored FROM people WHERE xmin::text::bigint < txid_current();";
    fs::write(&script, commands)?;
    assert_eq!(psql_output(&atoll, &script), "200|t\n");
    Ok(())
}

#[test]
fn opens_cluster_directory_of_every_release() -> std::io::Result<()> {
    for archive in archives("cluster.tgz") {
        let mut cluster = Cluster::unstarted(1)?;
        extract(&archive, &cluster.node(1).data());
        cluster.restart(1)?;
        cluster.wait_for_default_groups()?;
        check_answers(&cluster, &archive.with_extension("sql"), &archive.with_extension("txt"));
    }
    Ok(())
}

#[test]
fn opens_cluster_of_three_nodes_of_every_release() -> std::io::Result<()> {
    for archive in archives("nodes.tgz") {
        let directory = tempfile::tempdir()?;
        extract(&archive, directory.path());
        let mut cluster = Cluster::start_archived(directory.path())?;
        wait_until_whole(&cluster)?;
        let is_upgraded = |id| cluster.node(id).log_output().contains("older releases can no longer be used");
        cluster.eventually("the upgrade is complete", |_| Ok((1..=3).any(is_upgraded)))?;
        check_answers(&cluster, &archive.with_extension("sql"), &archive.with_extension("txt"));
        let script = archive.with_file_name("restarted.sql");
        if script.exists() {
            (1..=3).for_each(|id| cluster.kill(id));
            (1..=3).try_for_each(|id| cluster.launch(id))?;
            wait_until_whole(&cluster)?;
            check_answers(cluster.node(3), &script, &script.with_extension("txt"));
        }
    }
    Ok(())
}

/// Waits until the three nodes and their replicas are ready.
pub(super) fn wait_until_whole(cluster: &Cluster) -> std::io::Result<()> {
    for node in (1..=3).map(|id| cluster.node(id)) {
        cluster.eventually("the node is ready and sees the others", |_| {
            let alive = node.connect()?.query("SELECT node FROM atoll.nodes WHERE state = 'alive'")?;
            Ok(alive.rows.len() == 3 && node.get("/ready?require=majority")?.0 == 200)
        })?;
    }
    let default_groups = rows(&mut connect(cluster), "SELECT name FROM atoll.groups WHERE name LIKE 'default%'");
    if default_groups.is_empty() { Ok(()) } else { cluster.wait_for_default_groups() }
}

/// Verifies and restores a repository on a new server that has `sites`, and checks the result with `script`.
fn check_restore(archive: &Path, sites: &[&str], script: &str) {
    let atoll = Atoll::start();
    let directory = tempfile::tempdir().expect("should create a directory");
    extract(archive, directory.path());
    let client = &mut connect(&atoll);
    let url = directory.path().display();
    sites.iter().for_each(|site| run(client, &format!("CREATE SITE {site} ENGINE embedded")));
    run(client, &format!("VERIFY BACKUP ALL IN '{url}'"));
    run(client, &format!("RESTORE FROM '{url}' AS OF 'latest'"));
    check_answers(&atoll, &archive.with_file_name(script), &archive.with_extension("txt"));
}

#[test]
fn restores_repository_of_every_release() {
    archives("repository.tar").iter().for_each(|archive| check_restore(archive, &[], "repository.sql"));
    archives("vault.tgz").iter().for_each(|archive| check_restore(archive, &["beijing", "hongkong"], "data.sql"));
}

#[test]
fn reindex_upgrades_the_indexes_of_a_release() {
    const OUTDATED: &str = "SELECT name, reason, is_upgradable FROM atoll.outdated_indexes
        WHERE table_name = 'sorted.public.people' ORDER BY 1";
    const DEFINITIONS: &str = "SELECT indexdef, obj_description(indexname::text::regclass, 'pg_class') FROM pg_indexes
        WHERE tablename = 'people' ORDER BY 1";
    const QUERIES: [&str; 5] = [
        "SELECT id FROM people ORDER BY e <-> '[50.2,1,1]' LIMIT 3",
        "SELECT name FROM people WHERE name > 'zebra9' ORDER BY name LIMIT 5",
        "SELECT code FROM people ORDER BY code DESC LIMIT 5",
        "SELECT id FROM people WHERE name = 'Anna2'",
        "SELECT id FROM people WHERE area && box '(7,7),(8,8)' ORDER BY id",
    ];
    for reindex in ["REINDEX DATABASE sorted", "REINDEX SCHEMA CONCURRENTLY public"] {
        let mut atoll = Atoll::start();
        replace_data_directory(&mut atoll, &atoll_e2e::repository().join("tests/releases/3787b99/data.tar.gz"));
        atoll.restart().expect("server should start");
        let client = &mut Client::connect(atoll.address(), "atoll", "sorted").expect("should connect");
        let outdated = [
            "people_area,only recorded,t",
            "people_code_key,byte order,t",
            "people_name,byte order,t",
            "people_near,only recorded,t",
            "people_sorted,earlier layout,t",
        ];
        assert_eq!(rows(&mut connect(&atoll), OUTDATED), outdated);
        run(client, "COMMENT ON INDEX people_sorted IS 'kept'; INSERT INTO people VALUES (0, 'Zebra91', 'Ä')");
        let results = QUERIES.map(|query| rows(client, query));
        let definitions = rows(client, DEFINITIONS);
        run(client, "BEGIN; SET LOCAL enable_seqscan = off");
        assert!(rows_read(client, QUERIES[0]) >= 200, "a vector index of that release should stay exact");
        run(client, "COMMIT");
        run(client, "BEGIN; REINDEX INDEX people_code_key");
        assert_eq!(rows(client, OUTDATED).len(), outdated.len() - 1);
        run(client, "REINDEX TABLE people; ROLLBACK");
        assert_eq!(rows(client, OUTDATED), outdated);

        run(client, reindex);
        assert_eq!(rows(client, OUTDATED), [""; 0]);
        assert_eq!(rows(client, DEFINITIONS), definitions);
        run(client, "SET enable_seqscan = off");
        for (query, expected) in QUERIES.iter().zip(results) {
            assert_eq!(rows(client, query), expected, "{query}");
            assert!(rows_read(client, query) < 100, "{query}");
        }
        assert_eq!(verify_findings(client, "VERIFY TABLE people"), [""; 0]);
    }
}

/// The `numeric` and `jsonb` columns of this release are not exact, unlike those of new tables.
#[test]
fn exact_columns_work_beside_those_of_a_release() {
    let mut atoll = Atoll::start();
    replace_data_directory(&mut atoll, &atoll_e2e::repository().join("tests/releases/bc3b3e3/data-bc3b3e3.tar.gz"));
    atoll.restart().expect("server should start");
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE fresh (n numeric PRIMARY KEY REFERENCES by_number ON DELETE CASCADE,
                             jb jsonb REFERENCES more_types (jb));
         CREATE TABLE beside (n numeric PRIMARY KEY) WITH (colocate_with = 'by_number', colocate_on = 'n');
         INSERT INTO fresh SELECT n * 1.00, '{\"a\": 1.0}' FROM by_number",
    );
    assert_eq!(expect_sql_error(client, "INSERT INTO fresh VALUES (0.50000000000001)").0, "23503");
    assert_eq!(expect_sql_error(client, "INSERT INTO by_number VALUES (0.50000000000001)").0, "22003");
    run(client, "DELETE FROM by_number WHERE n > 2");
    assert_eq!(rows(client, "SELECT count(*) FROM fresh"), ["4"]);
    assert_eq!(rows(client, "SELECT sum(fresh.n) FROM fresh JOIN by_number USING (n)"), ["5.000"]);
    run(client, "INSERT INTO beside SELECT n FROM fresh");
    assert_eq!(rows(client, "SELECT count(*) FROM beside JOIN by_number USING (n)"), ["4"]);

    run(client, "CREATE TABLE upgraded (LIKE by_number INCLUDING ALL); INSERT INTO upgraded TABLE fresh");
    run(client, "ALTER TABLE by_number ADD FOREIGN KEY (n) REFERENCES upgraded, ADD extra numeric DEFAULT 1.10");
    assert_eq!(expect_sql_error(client, "DELETE FROM upgraded WHERE n = 1").0, "23503");
    let query = "SELECT b.n, u.n, extra FROM by_number b JOIN upgraded u USING (n) WHERE n = 1";
    assert_eq!(rows(client, query), ["1,1.00,1.10"]);
}
