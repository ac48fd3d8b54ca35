//! The directories of databases that later runs can reuse, with `--keep`.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::BenchError;

/// The file that marks the directory of an engine as completely loaded.
pub const LOADED: &str = "loaded";

/// Returns the directory of an engine, after emptying it if its load was interrupted.
pub fn prepare(root: &Path, engine: &str) -> Result<PathBuf, BenchError> {
    let directory = root.join(engine);
    if directory.exists() && !directory.join(LOADED).exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    Ok(directory)
}
