//! Tests that only the owner can read the data directory, which contains password verifiers and all users' rows.

use atoll_e2e::require;
use atoll_e2e::server::{Atoll, Server};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// Returns the permission bits of `path` and of everything under it.
fn permissions(path: &Path) -> Vec<(PathBuf, u32)> {
    // Skip files that are deleted during the scan.
    let Ok(metadata) = fs::symlink_metadata(path) else { return vec![] };
    let mut entries = vec![(path.to_owned(), metadata.permissions().mode() & 0o777)];
    if metadata.is_dir() {
        entries.extend(fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| permissions(&entry.path())));
    }
    entries
}

/// Returns true if the current umask makes new files world-readable. If it does not, the test of file permissions would
/// pass trivially.
fn umask_allows_world_read() -> bool {
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let default_directory = directory.path().join("usual");
    fs::create_dir(&default_directory).expect("should create a directory");
    permissions(&default_directory).iter().any(|(_, mode)| mode & 0o005 == 0o005)
}

/// Returns the server's log warnings that mention its data directory.
fn warnings(atoll: &Atoll) -> Vec<String> {
    let log = fs::read_to_string(atoll.log()).expect("should read the log");
    let data = atoll.data().display().to_string();
    log.lines().filter(|line| line.contains("WARN") && line.contains(&data)).map(str::to_owned).collect()
}

#[test]
fn only_owner_can_read_server_files() {
    require!(umask_allows_world_read().then_some(()), "a umask that lets other users read new files");
    let mut atoll = Atoll::start();
    // Insert enough rows for the load to be written directly to SSTables.
    let statements = [
        "CREATE ROLE somebody LOGIN PASSWORD 'secret'",
        "CREATE TABLE many (id int PRIMARY KEY, t text)",
        "INSERT INTO many SELECT g, 'row ' || g FROM generate_series(1, 50000) g",
    ];
    for restart in [false, true] {
        if restart {
            atoll.terminate().and_then(|()| atoll.restart()).expect("server should restart");
        } else {
            let mut client = atoll.connect().expect("should connect");
            statements.iter().for_each(|sql| drop(client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"))));
        }
        let entries = permissions(&atoll.data());
        assert!(entries.len() > 10, "{entries:?}");
        let expected_mode = |path: &Path| if path.is_dir() { 0o700 } else { 0o600 };
        let exposed: Vec<_> = entries.iter().filter(|(path, mode)| *mode != expected_mode(path)).collect();
        let lines: Vec<_> = exposed.iter().map(|(path, mode)| format!("{mode:o} {}", path.display())).collect();
        assert!(
            exposed.is_empty(),
            "{} of {} files are readable by other users:\n{}",
            exposed.len(),
            entries.len(),
            lines.join("\n")
        );
        assert_eq!(warnings(&atoll), [""; 0], "expected no warnings");
    }
}

#[test]
fn warns_if_data_directory_is_readable_by_others() {
    let mut atoll = Atoll::start();
    atoll.terminate().expect("server should stop on SIGTERM");
    fs::set_permissions(atoll.data(), fs::Permissions::from_mode(0o755)).expect("should change the permissions");
    let before = warnings(&atoll).len();
    atoll.restart().expect("server should still start");
    assert!(warnings(&atoll).len() > before, "no warning names the directory:\n{}", atoll.log_tail());
    assert!(atoll.connect().and_then(|mut c| c.query("SELECT 1")).is_ok(), "server should accept queries");
}
