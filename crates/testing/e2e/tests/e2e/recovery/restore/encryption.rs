//! Tests of encrypted repositories.

use super::{Vault, await_archive};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, atoll_command};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

const VARIABLE: &str = "ATOLL_BACKUP_KEY_FILE";
const OLD_KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
const NEW_KEY: &str = "ffeeddccbbaa99887766554433221100ffeeddccbbaa99887766554433221100";

/// Atomically replaces a key file, and returns its path.
fn write_keys(directory: &Path, name: &str, keys: &[&str]) -> io::Result<String> {
    let temporary = directory.join("temporary");
    let path = directory.join(name);
    fs::write(&temporary, keys.join("\n"))?;
    fs::rename(&temporary, &path).map(|()| path.display().to_string())
}

fn start_with_keys(file: &str) -> io::Result<Atoll> {
    let mut atoll = Atoll::start();
    atoll.terminate()?;
    atoll.restart_with(vec![(VARIABLE, file.to_owned())]).map(|()| atoll)
}

/// Returns the content of each file below a path.
fn contents(path: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    if path.is_file() {
        return Ok(BTreeMap::from([(path.to_owned(), fs::read(path)?)]));
    }
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(path)? {
        all.extend(contents(&entry?.path())?);
    }
    Ok(all)
}

/// Runs `atoll backup`, checks its exit code, and returns all of its output.
#[track_caller]
fn backup_command(arguments: &[&str], code: i32) -> io::Result<String> {
    let output = atoll_command()?.arg("backup").args(arguments).output()?;
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn rows_blobs_and_the_log_are_encrypted_and_outlive_their_first_key() -> io::Result<()> {
    let keys = tempfile::tempdir()?;
    let vault = Vault::new();
    let mut original = start_with_keys(&write_keys(keys.path(), "server", &[OLD_KEY])?)?;
    let client = &mut connect(&original);
    let url = &vault.url;
    run(client, "CREATE TABLE confidential AS SELECT 1 AS id");
    let upload = request(original.http_address(), &["POST /blobs", "Content-Type: image/png"], b"confidential")?;
    let blob = upload.field("id").expect("the response has an ID");
    run(client, &format!("CREATE REPOSITORY vault OPTIONS (url {url}, encrypted 'on', log 'on')"));
    await_query_result(client, "SELECT encrypted, last_backup_at IS NOT NULL FROM atoll.repositories", &["t,t"]);
    run(client, "INSERT INTO confidential VALUES (2)");
    await_archive(client);

    let before_change = rows(client, "SELECT now()").concat();
    write_keys(keys.path(), "server", &[NEW_KEY, OLD_KEY])?;
    await_archive(client);
    run(client, "BACKUP TO vault");
    run(client, "INSERT INTO confidential VALUES (3)");
    await_archive(client);
    run(client, "VERIFY BACKUP ALL IN vault");
    original.kill();

    let log = fs::read_to_string(original.log())?;
    assert!(!log.contains(OLD_KEY) && !log.contains(NEW_KEY));
    for (file, bytes) in contents(vault.directory.path())? {
        let is_barrier = file.ends_with("19700101-000000.000-0000");
        assert!(bytes.is_empty() || bytes.starts_with(b"ATOLLENC") || is_barrier, "{}", file.display());
        assert!(!String::from_utf8_lossy(&bytes).contains("confidential"), "{}", file.display());
    }

    let path = vault.directory.path().display().to_string();
    let both = keys.path().join("server").display().to_string();
    let new = write_keys(keys.path(), "new", &[NEW_KEY])?;
    assert!(backup_command(&["list", &path], 1)?.contains("is encrypted"));
    assert!(backup_command(&["list", &path, "--key-file", &both], 0)?.contains("restorable until"));
    backup_command(&["verify", &path, "--all", "--key-file", &both], 0)?;
    assert!(backup_command(&["verify", &path, "--all", "--key-file", &new], 1)?.contains("needs key"));
    backup_command(&["verify", &path, "--key-file", &new], 0)?;
    assert!(backup_command(&["list", &path, "--key-file", &new], 0)?.contains("needs key"));

    let target = start_with_keys(&new)?;
    let client = &mut connect(&target);
    assert_eq!(expect_sql_error(client, &format!("RESTORE FROM {url}")).0, "55000");
    run(client, &format!("RESTORE FROM {url} OPTIONS (encrypted 'on') AS OF 'latest'"));
    assert_eq!(rows(client, "TABLE confidential ORDER BY 1"), ["1", "2", "3"]);
    assert_eq!(request(target.http_address(), &[&format!("GET /blobs/{blob}")], b"")?.text(), "confidential");
    let location = format!("{url} OPTIONS (encrypted 'on')");
    run(client, &format!("VERIFY BACKUP IN {location}"));
    let too_early = format!("RESTORE TABLE confidential AS early FROM {location} AS OF '{before_change}'");
    assert_eq!(expect_sql_error(client, &too_early).0, "F0000");

    // With only the old key, the older backup is no substitute for the newest one.
    write_keys(keys.path(), "new", &[OLD_KEY])?;
    for statement in ["VERIFY BACKUP IN", "RESTORE TABLE confidential AS old FROM"] {
        assert_eq!(expect_sql_error(client, &format!("{statement} {location}")).0, "F0000", "{statement}");
    }

    // A later cluster is not chosen only because the backups of the first one are unreadable.
    write_keys(keys.path(), "new", &[&"5".repeat(64), NEW_KEY])?;
    run(client, &format!("BACKUP TO {location} WITH (take_over = true)"));
    let other = start_with_keys(&write_keys(keys.path(), "third", &[&"5".repeat(64)])?)?;
    let (_, message) = expect_sql_error(&mut connect(&other), &format!("RESTORE FROM {location}"));
    assert!(message.contains("several clusters"), "{message}");
    Ok(())
}

#[test]
fn nodes_without_the_key_write_nothing() -> io::Result<()> {
    let keys = tempfile::tempdir()?;
    let vault = Vault::new();
    let files = [write_keys(keys.path(), "right", &[OLD_KEY])?, write_keys(keys.path(), "wrong", &[NEW_KEY])?];
    let cluster = Cluster::start_with(3, &|node| {
        files.get(node.id - 1).map(|file| (VARIABLE, file.clone())).into_iter().collect()
    });
    let [right, wrong, keyless] = &mut [1, 2, 3].map(|id| connect(cluster.node(id)));
    let create = format!("CREATE REPOSITORY vault OPTIONS (url {}, encrypted 'on')", vault.url);
    let unencrypted = format!("BACKUP TO {} WITH (take_over = true)", vault.url);
    run(right, "CREATE TABLE t AS SELECT 1 AS id");
    assert_eq!(expect_sql_error(keyless, &create).0, "F0000");
    run(right, &create);
    await_query_result(keyless, "SELECT name FROM atoll.repositories", &["vault"]);
    assert_eq!(expect_sql_error(keyless, "BACKUP TO vault").0, "F0000");
    assert_eq!(expect_sql_error(keyless, &unencrypted).0, "55000");
    assert!(contents(vault.directory.path())?.is_empty());

    run(right, "BACKUP TO vault");
    let before = contents(vault.directory.path())?;
    for client in [wrong, keyless] {
        for sql in ["BACKUP TO vault", "VERIFY BACKUP IN vault", "RESTORE TABLE t AS u FROM vault"] {
            assert_eq!(expect_sql_error(client, sql).0, "F0000", "{sql}");
        }
        assert_eq!(expect_sql_error(client, &unencrypted).0, "55000");
    }
    assert_eq!(contents(vault.directory.path())?, before);
    run(right, "RESTORE TABLE t AS u FROM vault");
    assert_eq!(rows(right, "TABLE u"), ["1"]);
    Ok(())
}
