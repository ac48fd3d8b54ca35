//! Who may read the data directory: its owner alone, as passwords' verifiers and everybody's rows lie there.

use atoll_e2e::server::{Atoll, Server};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// A directory with all that is in it, and the permissions of each.
fn permissions(path: &Path) -> Vec<(PathBuf, u32)> {
    // What is deleted meanwhile needs none.
    let Ok(metadata) = fs::symlink_metadata(path) else { return vec![] };
    let mut found = vec![(path.to_owned(), metadata.permissions().mode() & 0o777)];
    if metadata.is_dir() {
        found.extend(fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| permissions(&entry.path())));
    }
    found
}

/// Whether a process that says nothing about it makes files for everybody here.
fn is_tested() -> bool {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let usual = directory.path().join("usual");
    fs::create_dir(&usual).expect("a directory");
    let readable = permissions(&usual).iter().any(|(_, mode)| mode & 0o005 == 0o005);
    if !readable {
        println!("not tested: the umask keeps others out already");
    }
    readable
}

/// The warnings of the server about its data directory.
fn warnings(atoll: &Atoll) -> Vec<String> {
    let log = fs::read_to_string(atoll.log()).expect("its log");
    let data = atoll.data().display().to_string();
    log.lines().filter(|line| line.contains("WARN") && line.contains(&data)).map(str::to_owned).collect()
}

#[test]
fn only_the_owner_can_read_what_the_server_writes() {
    if !is_tested() {
        return;
    }
    let mut atoll = Atoll::start();
    // Enough rows to be written to tables at once.
    let statements = [
        "CREATE ROLE somebody LOGIN PASSWORD 'secret'",
        "CREATE TABLE many (id int PRIMARY KEY, t text)",
        "INSERT INTO many SELECT g, 'row ' || g FROM generate_series(1, 50000) g",
    ];
    for again in [false, true] {
        if again {
            atoll.terminate().and_then(|()| atoll.restart()).expect("it starts again");
        } else {
            let mut client = atoll.connect().expect("a connection");
            statements.iter().for_each(|sql| drop(client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"))));
        }
        let all = permissions(&atoll.data());
        assert!(all.len() > 10, "{all:?}");
        let wanted = |path: &Path| if path.is_dir() { 0o700 } else { 0o600 };
        let others: Vec<_> = all.iter().filter(|(path, mode)| *mode != wanted(path)).collect();
        let shown: Vec<_> = others.iter().map(|(path, mode)| format!("{mode:o} {}", path.display())).collect();
        assert!(others.is_empty(), "{} of {} can be read by others:\n{}", others.len(), all.len(), shown.join("\n"));
        assert_eq!(warnings(&atoll), [""; 0], "there is nothing to warn of");
    }
}

#[test]
fn a_data_directory_that_others_can_read_is_warned_of() {
    let mut atoll = Atoll::start();
    atoll.terminate().expect("SIGTERM ends it");
    fs::set_permissions(atoll.data(), fs::Permissions::from_mode(0o755)).expect("it is ours");
    let before = warnings(&atoll).len();
    atoll.restart().expect("it starts all the same");
    assert!(warnings(&atoll).len() > before, "no warning names the directory:\n{}", atoll.log_tail());
    assert!(atoll.connect().and_then(|mut c| c.query("SELECT 1")).is_ok(), "it works");
}
