//! Tests of `atoll check`, and of a standalone server whose files are damaged.

use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, atoll_command};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Runs `atoll check`, and returns the exit code and the lines of its standard output.
pub(crate) fn check(data: &Path) -> io::Result<(Option<i32>, Vec<String>)> {
    let output = atoll_command()?.arg("check").arg(data).output()?;
    println!("{}", String::from_utf8_lossy(&output.stderr));
    Ok((output.status.code(), String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()))
}

/// Returns the largest file under `directory` whose path contains `word`.
pub(crate) fn largest_file(directory: &Path, word: &str) -> io::Result<PathBuf> {
    let mut files = vec![];
    let mut pending = vec![directory.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
        } else if path.strip_prefix(directory).is_ok_and(|name| name.to_string_lossy().contains(word)) {
            files.push((fs::metadata(&path)?.len(), path));
        }
    }
    files.into_iter().max().map(|(_, path)| path).ok_or_else(|| io::Error::other(format!("no file matches {word}")))
}

/// Flips a bit in the middle of a file, not counting the zeros at its end. A second call undoes the first.
pub(crate) fn flip_bit(path: &Path) -> io::Result<()> {
    let mut contents = fs::read(path)?;
    let mut length = contents.len();
    // Comparing slices is much faster than searching in an unoptimized build.
    while contents[..length].ends_with(&[0; 1024]) {
        length -= 1024;
    }
    length = contents[..length].iter().rposition(|byte| *byte != 0).unwrap_or_default();
    contents[length / 2] ^= 1;
    fs::write(path, contents)
}

#[test]
fn lists_each_damaged_file_and_changes_nothing() -> TestResult {
    let mut atoll = Atoll::start();
    let data = atoll.data();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, note text)");
    run(client, "INSERT INTO t SELECT i, 'row ' || i FROM generate_series(1, 25000) i");
    run(client, "ANALYZE t");
    assert_eq!(request(atoll.http_address(), &["POST /blobs"], b"content")?.status, 201);
    assert_eq!(check(&data)?, (Some(2), vec![]), "the server is running");
    assert_eq!(check(&data.join("lsm"))?, (Some(2), vec![]));
    atoll.terminate()?;
    assert_eq!(check(&data)?, (Some(0), vec![]));

    let mut files = vec![];
    for word in ["blobs/", "FORMAT", "INVENTORY", ".jnl", "keyspaces/1/current", "tables/", "segments/"] {
        files.push(largest_file(&data, word)?);
    }
    for damaged in [&files[..1], &files[1..]] {
        damaged.iter().try_for_each(|file| flip_bit(file))?;
        let before = tempfile::tempdir()?;
        assert!(Command::new("cp").arg("-aT").arg(&data).arg(before.path()).status()?.success());
        let (code, lines) = check(&data)?;
        assert_eq!((code, lines.len()), (Some(1), damaged.len()), "{lines:#?}");
        for file in damaged {
            assert!(lines.iter().any(|line| line.contains(&*file.to_string_lossy())), "{file:?}: {lines:#?}");
        }
        if damaged.len() > 1 {
            let error = atoll.restart().err().ok_or("the server should not start")?.to_string();
            assert!(error.contains("FORMAT") && error.contains("atoll salvage"), "{error}");
        }
        assert!(Command::new("diff").arg("-r").arg(before.path()).arg(&data).status()?.success());
        damaged.iter().try_for_each(|file| flip_bit(file))?;
    }
    atoll.restart()?;
    assert_eq!(rows(&mut connect(&atoll), "SELECT count(*) FROM t"), ["25000"]);
    Ok(())
}

#[test]
fn damaged_blob_is_never_served() -> TestResult {
    let mut atoll = Atoll::start();
    let content: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let id = request(atoll.http_address(), &["POST /blobs"], &content)?.field("id").ok_or("no blob ID")?;
    let download = format!("GET /blobs/{id}");
    let get = |atoll: &Atoll, range: &str| request(atoll.http_address(), &[&download, range], &[]);
    assert!(get(&atoll, "Range: bytes=262000-800000")?.body == content[262_000..=800_000]);
    flip_bit(&largest_file(&atoll.data(), "blobs/")?)?;
    // The server has the checksums of the chunks at first, and only the ID after a restart.
    for _ in 0..2 {
        for range in ["Range: bytes=499990-500010", "Range: bytes=0-"] {
            let response = get(&atoll, range)?;
            assert!(response.status == 500 && response.text().contains("XX001"), "{}", response.status);
        }
        atoll.kill();
        atoll.restart()?;
    }
    assert!(rows(&mut connect(&atoll), "VERIFY ALL").iter().any(|row| row.contains("is damaged")));
    request(atoll.http_address(), &["POST /blobs"], &content)?;
    assert!(get(&atoll, "Range: bytes=0-")?.body == content);
    Ok(())
}
