//! Installs extensions from files, and dumps and restores them. The files are in `tests/extensions`.

use super::dumps::{atoll_dump, output, program, restore};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::prerequisite::installed;
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, rows_read, run};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const VARIABLE: &str = "ATOLL_EXTENSION_DIRECTORY";

fn test_file(name: &str) -> PathBuf {
    atoll_e2e::repository().join("tests/extensions").join(name)
}

/// A directory like PostgreSQL's `share`, with the files of extensions in `extension`.
struct Share(TempDir);

impl Share {
    fn empty() -> io::Result<Share> {
        let share = Share(tempfile::tempdir()?);
        // PostgreSQL may run as another user.
        fs::set_permissions(share.0.path(), Permissions::from_mode(0o755))?;
        fs::create_dir(share.extensions())?;
        Ok(share)
    }

    /// Unpacks `files.txt`, and passes each text through `convert`.
    fn with_samples(convert: fn(&str) -> String) -> io::Result<Share> {
        let share = Share::empty()?;
        for file in fs::read_to_string(test_file("files.txt"))?.split("\n==> ").skip(1) {
            let (name, text) = file.split_once('\n').unwrap_or((file, ""));
            share.write(name, convert(text).as_bytes())?;
        }
        Ok(share)
    }

    fn extensions(&self) -> PathBuf {
        self.0.path().join("extension")
    }

    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        fs::write(self.extensions().join(name), contents)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        vec![(VARIABLE, self.extensions().display().to_string())]
    }

    fn atoll(&self) -> io::Result<Atoll> {
        let mut atoll = Atoll::start();
        atoll.restart_with(self.settings())?;
        Ok(atoll)
    }

    fn postgres(&self, programs: PathBuf) -> PostgreSql {
        PostgreSql::start_from(programs, &[&format!("extension_control_path=$system:{}", self.0.path().display())])
    }
}

/// Runs a file with psql, and returns its statements with their results and errors.
fn transcript(server: &dyn Server, script: &str) -> io::Result<String> {
    let mut log = tempfile::tempfile()?;
    let mut psql = program("psql");
    psql.arg("-XqAta").arg(server.url()).stdin(File::open(test_file(script))?);
    assert!(psql.stdout(log.try_clone()?).stderr(log.try_clone()?).status()?.success());
    let mut text = String::new();
    log.rewind()?;
    log.read_to_string(&mut text)?;
    Ok(text)
}

fn assert_same_lines(actual: &str, expected: &str) {
    let mut previous = "";
    for (actual, expected) in actual.lines().zip(expected.lines()) {
        assert_eq!(actual, expected, "after {previous}");
        previous = expected;
    }
    assert_eq!(actual.lines().count(), expected.lines().count());
}

fn check_scenario(server: &dyn Server) -> io::Result<()> {
    assert_same_lines(&transcript(server, "scenario.sql")?, &fs::read_to_string(test_file("scenario.out"))?);
    Ok(())
}

#[test]
fn scenario_has_the_results_of_postgresql_also_with_files_from_windows() -> io::Result<()> {
    let share = Share::with_samples(|text| format!("\u{feff}{}", text.replace('\n', "\r\n")))?;
    check_scenario(&share.atoll()?)
}

#[test]
#[ignore = "long tier: needs PostgreSQL 18"]
fn postgres_has_the_recorded_results() -> io::Result<()> {
    let programs = require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18");
    let share = Share::with_samples(str::to_owned)?;
    check_scenario(&share.postgres(programs))
}

#[test]
fn the_files_of_one_node_serve_the_cluster() -> io::Result<()> {
    let share = Share::with_samples(str::to_owned)?;
    let outdated = Share::empty()?;
    outdated.write("queue.control", b"default_version = '0.1'")?;
    outdated.write("queue--0.1.sql", b"")?;
    let mut cluster = Cluster::start_with(3, &|node| match node.id {
        1 => outdated.settings(),
        3 => share.settings(),
        _ => vec![],
    });
    check_scenario(cluster.node(2))?;

    run(&mut connect(cluster.node(1)), "CREATE EXTENSION queue");
    cluster.stop(3)?;
    let mut client = connect(cluster.node(2));
    await_query_result(&mut client, "SELECT queue.size()", &["1"]);
    assert_eq!(expect_sql_error(&mut client, "CREATE EXTENSION top").0, "0A000");
    assert!(client.detail_and_hint().contains("Node 3 was not searched"), "{}", client.detail_and_hint());
    run(&mut client, "DROP EXTENSION queue");
    Ok(())
}

#[test]
fn unusable_files_are_refused_by_name() -> io::Result<()> {
    let share = Share::with_samples(str::to_owned)?;
    let comment = |bytes: usize| format!("# {}", "x".repeat(bytes)).into_bytes();
    share.write("large.control", &comment(64 << 10))?;
    share.write("unknown.control", b"include = 'base.control'")?;
    share.write("outside.control", b"directory = '../elsewhere'")?;
    share.write("invalid--large.sql", &comment(16 << 20))?;
    share.write("invalid--latin.sql", b"SELECT '\xe9'")?;
    share.write("invalid--zero.sql", b"SELECT '\0'")?;
    share.write("invalid--syntax.sql", b"SELECT 1;\nSELEC 2")?;
    fs::create_dir(share.extensions().join("invalid--folder.sql"))?;
    let atoll = share.atoll()?;
    let mut client = connect(&atoll);
    for (extension, sqlstate, text) in [
        ("invalid VERSION native", "0A000", "extension \"invalid\" needs language C"),
        ("invalid VERSION class", "0A000", "extension \"invalid\" needs language C"),
        ("invalid VERSION large", "54000", "invalid--large.sql"),
        ("invalid VERSION latin", "22021", "invalid--latin.sql"),
        ("invalid VERSION zero", "22021", "0x00"),
        ("invalid VERSION syntax", "42601", "SELEC"),
        ("invalid VERSION folder", "42809", "invalid--folder.sql"),
        ("large", "54000", "large.control"),
        ("unknown", "42601", "unknown.control"),
        ("outside", "22023", "../elsewhere"),
        ("\"..\"", "0A000", "is not available"),
        ("base SCHEMA pg_catalog", "0A000", "pg_catalog"),
    ] {
        let error = expect_sql_error(&mut client, &format!("CREATE EXTENSION {extension}"));
        assert!(error.0 == sqlstate && error.1.contains(text), "{extension}: {error:?}");
    }
    assert_eq!(rows(&mut client, "SELECT extname FROM pg_extension"), ["plpgsql"]);
    let listed = "SELECT name FROM pg_available_extensions WHERE name IN ('base', 'large', 'unknown', 'outside')";
    assert_eq!(rows(&mut client, listed), ["base"]);

    // New files need no restart.
    fs::create_dir(share.extensions().join("scripts"))?;
    share.write("latin.control", b"default_version = 1\nencoding = 'LATIN1'\ndirectory = 'extension/scripts'")?;
    share.write("scripts/latin--1.sql", b"CREATE VIEW accent AS SELECT '\xe9'::text AS letter")?;
    run(&mut client, "CREATE EXTENSION latin");
    assert_eq!(rows(&mut client, "TABLE accent"), ["é"]);
    Ok(())
}

/// Every update of pgTAP to 1.3.1 or later passes through such a script.
#[test]
fn a_script_can_do_without_an_optional_c_function() -> io::Result<()> {
    let share = Share::empty()?;
    let native = "CREATE FUNCTION answer() RETURNS int AS 'missing' LANGUAGE C";
    let fallback = "CREATE FUNCTION answer() RETURNS int RETURN 42";
    let handled = format!("DO $$ BEGIN {native}; EXCEPTION WHEN undefined_file THEN {fallback}; END $$");
    share.write("optional.control", b"default_version = handled")?;
    share.write("optional--handled.sql", handled.as_bytes())?;
    share.write("optional--unhandled.sql", format!("DO $$ BEGIN {native}; END $$").as_bytes())?;
    let atoll = share.atoll()?;
    let mut client = connect(&atoll);
    let error = expect_sql_error(&mut client, "CREATE EXTENSION optional VERSION unhandled");
    assert!(error.0 == "58P01" && error.1.contains("extension \"optional\" needs language C"), "{error:?}");
    assert_eq!(expect_sql_error(&mut client, native).0, "0A000");
    run(&mut client, "CREATE EXTENSION optional");
    assert_eq!(rows(&mut client, "SELECT answer()"), ["42"]);
    Ok(())
}

#[test]
fn concurrent_objects_do_not_become_members() -> io::Result<()> {
    let share = Share::empty()?;
    share.write("slow.control", b"default_version = 1")?;
    share.write("slow--1.sql", b"CREATE TABLE a (); SELECT pg_advisory_xact_lock(1); CREATE TABLE b ()")?;
    let atoll = share.atoll()?;
    let mut other = connect(&atoll);
    run(&mut other, "SELECT pg_advisory_lock(1)");
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| run(&mut connect(&atoll), "CREATE EXTENSION IF NOT EXISTS slow"));
        }
        let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        await_query_result(&mut other, waiting, &["1"]);
        run(&mut other, "CREATE TABLE independent ()");
        run(&mut other, "SELECT pg_advisory_unlock(1)");
    });
    let tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1";
    assert_eq!(rows(&mut other, tables), ["a", "b", "independent"]);
    run(&mut other, "DROP EXTENSION slow");
    assert_eq!(rows(&mut other, tables), ["independent"]);
    Ok(())
}

#[test]
fn searches_for_nearby_places_read_few_rows() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE EXTENSION earthdistance CASCADE");
    run(
        &mut client,
        "CREATE TABLE places AS SELECT i / 50 - 25.0::float8 AS lat, i % 50 - 25.0::float8 AS lng
         FROM generate_series(0, 2499) i",
    );
    run(&mut client, "ALTER TABLE places ADD spot earth GENERATED ALWAYS AS (ll_to_earth(lat, lng)) STORED");
    run(&mut client, "CREATE INDEX ON places USING gist (ll_to_earth(lat, lng))");
    run(&mut client, "CREATE INDEX ON places USING gist (spot)");
    run(&mut client, "ANALYZE places");
    for (rest, limit) in [
        ("WHERE earth_box(ll_to_earth(0.1, 0.1), 50000) @> ll_to_earth(lat, lng)", 10),
        ("ORDER BY spot <-> ll_to_earth(0.1, 0.1) LIMIT 1", 500),
    ] {
        let query = format!("SELECT lat, lng FROM places {rest}");
        assert_eq!(rows(&mut client, &query), ["0,0"]);
        assert!(rows_read(&mut client, &query) < limit, "{rest}");
    }
}

/// What must survive a copy of the database.
const STATE: &str = "SELECT extname || ' ' || extversion || ' ' || coalesce(extconfig::regclass[]::text, '')
     FROM pg_extension
     UNION ALL SELECT pg_describe_object(classid, objid, 0) FROM pg_depend WHERE deptype = 'e' AND objid >= 16384
     UNION ALL SELECT 'public: ' || has_table_privilege('public', name, 'SELECT')
     FROM unnest(ARRAY['queue.settings', 'queue.cache']) name
     UNION ALL SELECT 'size: ' || (size >= 1) FROM mine ORDER BY 1";
const SETTINGS: &str = "SELECT id, name FROM queue.settings ORDER BY id";

#[test]
fn dumps_backups_and_templates_keep_extensions() -> io::Result<()> {
    let share = Share::with_samples(str::to_owned)?;
    let repository = tempfile::tempdir()?;
    let url = repository.path().display();
    let source = share.atoll()?;
    let mut client = connect(&source);
    run(
        &mut client,
        "CREATE EXTENSION queue; CREATE EXTENSION top CASCADE; CREATE EXTENSION earthdistance CASCADE;
         CREATE VIEW mine AS SELECT queue.size(), twice(1), ll_to_earth(1, 2);
         INSERT INTO queue.settings (name) VALUES ('own'); INSERT INTO queue.cache VALUES (1);
         REVOKE SELECT ON queue.cache FROM PUBLIC",
    );
    let state = rows(&mut client, STATE);
    let settings = rows(&mut client, SETTINGS);
    assert!(state.iter().any(|line| line == "table queue.events_1") && settings.len() == 2, "{state:?}");
    assert!(rows(&mut client, "SHOW CREATE TABLE queue.cache").concat().contains("CREATE TABLE queue.cache"));

    let target = share.atoll()?;
    restore(&target, &output(program("pg_dump").arg(source.url()), ""));
    let mut restored = connect(&target);
    assert_eq!(rows(&mut restored, STATE), state);
    assert_eq!(rows(&mut restored, SETTINGS), settings);
    assert_eq!(rows(&mut restored, "SELECT count(*) FROM queue.cache"), ["0"]);
    assert_eq!(rows(&mut restored, "SELECT nextval('queue.settings_id_seq')"), ["3"]);

    let target = share.atoll()?;
    restore(&target, &atoll_dump(&source));
    assert_eq!(rows(&mut connect(&target), STATE), state);

    // Neither a backup nor a template needs the files.
    run(&mut client, &format!("CREATE REPOSITORY vault OPTIONS (url '{url}')"));
    run(&mut client, "BACKUP TO vault");
    let target = Atoll::start();
    let mut restored = connect(&target);
    run(&mut restored, &format!("RESTORE FROM '{url}'"));
    run(&mut restored, "CREATE DATABASE copy TEMPLATE atoll");
    let copy = atoll_e2e::wire::Client::connect(target.address(), "atoll", "copy").map_err(io::Error::other)?;
    for mut client in [copy, restored] {
        assert_eq!(rows(&mut client, STATE), state);
        assert_eq!(rows(&mut client, SETTINGS), settings);
        assert_eq!(expect_sql_error(&mut client, "DROP EXTENSION base").0, "2BP01");
        run(&mut client, "DROP EXTENSION queue, base, cube CASCADE");
        assert_eq!(rows(&mut client, "SELECT tablename FROM pg_tables WHERE schemaname = 'queue'"), [""; 0]);
    }
    run(&mut connect(&target), "DROP DATABASE copy");
    Ok(())
}

#[test]
fn show_create_and_dumps_keep_dependencies_on_extensions() {
    let source = Atoll::start();
    let mut client = connect(&source);
    run(
        &mut client,
        "CREATE EXTENSION hstore;
         CREATE TABLE t (id int, n int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t FOR VALUES IN (1);
         CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE INDEX i ON t (n); CREATE TRIGGER g BEFORE INSERT ON part FOR EACH ROW EXECUTE FUNCTION pass();
         CREATE MATERIALIZED VIEW m AS SELECT 1 AS a;
         ALTER INDEX i DEPENDS ON EXTENSION hstore; ALTER TRIGGER g ON part DEPENDS ON EXTENSION hstore;
         ALTER FUNCTION pass DEPENDS ON EXTENSION hstore; ALTER MATERIALIZED VIEW m DEPENDS ON EXTENSION hstore",
    );
    let definition = rows(&mut client, "SHOW CREATE TABLE t").concat();
    for object in ["INDEX public.i", "TRIGGER g ON public.part"] {
        assert!(definition.contains(&format!("ALTER {object} DEPENDS ON EXTENSION hstore")), "{definition}");
    }

    let target = Atoll::start();
    restore(&target, &atoll_dump(&source));
    let dependents = "SELECT pg_describe_object(classid, objid, 0) FROM pg_depend WHERE deptype = 'x' ORDER BY 1";
    assert_eq!(
        rows(&mut connect(&target), dependents),
        ["function pass()", "index i", "materialized view m", "trigger g on table part"]
    );
}

#[test]
#[ignore = "long tier: needs PostgreSQL 18, pgTAP and pg_partman"]
fn published_extensions_behave_as_on_postgresql() -> io::Result<()> {
    let programs = require!(installed("ATOLL_TEST_POSTGRES18"), "PostgreSQL 18");
    let packaged = Path::new("/usr/share/postgresql/15/extension");
    let has_files = ["pgtap.control", "pg_partman.control"].iter().all(|file| packaged.join(file).exists());
    let packaged = require!(has_files.then_some(packaged), "pgTAP and pg_partman");
    let share = Share::empty()?;
    for entry in fs::read_dir(packaged)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("pgtap") || name.starts_with("pg_partman") {
            share.write(&name, &fs::read(packaged.join(&name))?)?;
        }
    }
    let expected = transcript(&share.postgres(programs), "published.sql")?;
    assert!(!expected.contains("ERROR"), "{expected}");
    assert_same_lines(&transcript(&share.atoll()?, "published.sql")?, &expected);
    Ok(())
}
