//! Tests that a restore that fails, is cancelled or crashes leaves nothing behind.

use super::{Vault, await_archive, create_objects, state};
use atoll_e2e::http::request;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::fs;
use std::path::{Path, PathBuf};

/// Counts the objects that a restore may create on the way.
const LEFTOVERS: &str = "SELECT (SELECT count(*) FROM atoll.replicas) + (SELECT count(*) FROM atoll.groups)
    + (SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'pg_temp%')";

fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flatten().flat_map(|entry| files(&entry.path())).collect()
}

#[test]
fn failed_restore_changes_nothing() {
    let original = Atoll::start();
    let target = Atoll::start();
    let vault = Vault::new();
    let source = &mut create_objects(&original);
    let client = &mut connect(&target);
    run(source, &format!("BACKUP TO {}", vault.url));
    run(client, "CREATE SITE s1 ENGINE embedded; CREATE SITE s2 ENGINE embedded; CREATE SITE s3 ENGINE embedded");
    let restore = format!("RESTORE FROM {}", vault.url);
    let empty = state(client);
    assert_eq!(expect_sql_error(source, &restore).0, "55000");
    for (suffix, sqlstate) in [
        ("AS OF 'latest'", "55000"),
        ("AS OF 'noon?'", "22007"),
        ("WITH (sites = 's1')", "22023"),
        ("WITH (sites = 's1 = nowhere')", "42704"),
        ("WITH (sites = 'nowhere = s1')", "42704"),
        ("WITH (force = true)", "22023"),
    ] {
        assert_eq!(expect_sql_error(client, &format!("{restore} {suffix}")).0, sqlstate, "{suffix}");
    }
    for (number, file) in files(&vault.directory.path().join("data")).iter().take(6).enumerate() {
        let content = fs::read(file).expect("should read the object");
        let mut flipped = content.clone();
        flipped[content.len() / 2] ^= 1;
        match number % 3 {
            0 => fs::write(file, flipped),
            1 => fs::write(file, &content[..content.len() - 1]),
            _ => fs::remove_file(file),
        }
        .expect("should damage the object");
        assert_eq!(expect_sql_error(client, &restore).0, "XX001");
        assert_eq!((rows(client, LEFTOVERS).concat().as_str(), &state(client)), ("0", &empty));
        fs::write(file, content).expect("should repair the object");
    }
    run(client, &restore);
    assert_eq!(state(client), state(source));
}

#[test]
fn interrupted_restore_is_invisible_and_can_be_repeated() {
    let original = Atoll::start();
    let mut target = Atoll::start();
    let vault = Vault::new();
    let source = &mut connect(&original);
    run(source, "CREATE TABLE t (id int PRIMARY KEY, v text UNIQUE)");
    run(source, "INSERT INTO t SELECT g, md5(g::text) FROM generate_series(1, 100000) g");
    run(source, &format!("BACKUP TO {}", vault.url));
    let restore = format!("RESTORE FROM {}", vault.url);
    for crashes in [false, true] {
        let mut restorer = connect(&target);
        let mut observer = connect(&target);
        let cancel = restorer.cancel_handle().expect("the server sends a cancel key");
        std::thread::scope(|scope| {
            let running = scope.spawn(|| restorer.query(&restore));
            // An open catalog change keeps the restore from committing.
            while rows(&mut observer, &format!("ROLLBACK; BEGIN; CREATE ROLE blocker; {LEFTOVERS}")) == ["0"] {
                assert!(!running.is_finished(), "the restore has failed");
            }
            assert_eq!(expect_sql_error(&mut connect(&target), "TABLE t").0, "42P01");
            if crashes {
                target.kill()
            } else {
                cancel().expect("should cancel")
            }
            let error = running.join().expect("no panic").expect_err("the restore should fail");
            assert_eq!(error.sqlstate(), (!crashes).then_some("57014"));
        });
        drop(observer);
        if crashes {
            target.restart().expect("server should start");
        }
        await_query_result(&mut connect(&target), LEFTOVERS, &["0"]);
    }
    let client = &mut connect(&target);
    let summary = "SELECT count(*), sum(id), max(v) FROM t";
    run(client, &restore);
    assert_eq!(rows(client, summary), rows(source, summary));
}

#[test]
fn verification_rejects_what_a_restore_rejects() -> std::io::Result<()> {
    let mut original = Atoll::start();
    let target = Atoll::start();
    let vault = Vault::new();
    let source = &mut connect(&original);
    let client = &mut connect(&target);
    vault.start_log(source);
    run(source, "BACKUP TO vault");
    assert_eq!(request(original.http_address(), &["POST /blobs", "Content-Type: image/png"], b"content")?.status, 201);
    await_archive(source);
    original.kill();
    let statements = [format!("VERIFY BACKUP IN {}", vault.url), format!("RESTORE FROM {} AS OF 'latest'", vault.url)];
    // Only the log refers to the blob, and the summary is that of an older backup.
    for directory in ["blobs", "backups"] {
        let file = files(&vault.directory.path().join(directory)).into_iter().min().expect("an object");
        let content = fs::read(&file)?;
        fs::write(&file, "damaged")?;
        for sql in &statements {
            assert_eq!(expect_sql_error(client, sql).0, "XX001", "{directory}: {sql}");
        }
        fs::write(&file, content)?;
    }
    statements.iter().for_each(|sql| run(client, sql));
    Ok(())
}
