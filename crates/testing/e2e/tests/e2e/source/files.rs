//! Lists the source files of all crates.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Returns the paths of all Rust files, including those of tests.
pub(super) fn rust_files() -> io::Result<Vec<PathBuf>> {
    let mut files = vec![];
    collect(&atoll_e2e::repository().join("crates"), &mut files)?;
    assert!(!files.is_empty());
    Ok(files)
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), files));
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        files.push(path.to_owned());
    }
    Ok(())
}
