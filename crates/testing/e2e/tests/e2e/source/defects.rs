//! Checks that an internal error fails every test of a crate that can create one.

use super::files::rust_files;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// `atoll-defects` depends on `model`, and the tests of `atoll` examine the binary's own observers.
const EXEMPT: [&str; 3] = ["atoll", "model", "testing"];

#[test]
fn test_programs_observe_defects() -> io::Result<()> {
    let crates = atoll_e2e::repository().join("crates");
    let mut directories = BTreeSet::new();
    for path in rust_files()? {
        let name = path.strip_prefix(&crates).ok().and_then(|path| path.iter().next());
        if let Some(name) = name.filter(|name| EXEMPT.iter().all(|exempt| exempt != name))
            && fs::read_to_string(&path)?.contains("Error::internal(")
        {
            directories.insert(crates.join(name));
        }
    }
    assert!(directories.contains(&crates.join("storage")));
    for directory in directories {
        for root in test_roots(&directory) {
            assert!(fs::read_to_string(&root)?.contains("use atoll_defects as _;"), "{}", root.display());
        }
    }
    Ok(())
}

/// Returns the root file of each test program of a crate.
fn test_roots(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory.join("tests")).into_iter().flatten().flatten().map(|entry| entry.path());
    let roots = entries.map(|path| if path.is_dir() { path.join("main.rs") } else { path });
    let roots = roots.filter(|path| path.is_file() && path.extension().is_some_and(|extension| extension == "rs"));
    roots.chain([directory.join("src/lib.rs")]).collect()
}
