//! A memory cgroup of either version for one server. The kernel counts the server's page cache against its limit.
//!
//! Invariant: only the new cgroup is changed, and never its parent.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::processes;
use crate::error::{BenchError, unexpected};

/// A cgroup. Dropping it removes it, if its processes have exited.
pub(super) struct Cgroup {
    directory: PathBuf,
}

impl Cgroup {
    /// Creates a child of `parent` with a limit in bytes.
    pub(super) fn create(parent: &Path, limit: u64) -> Result<Self, BenchError> {
        let failed = |error: io::Error| {
            unexpected(format!("could not create a cgroup with a memory limit in {}: {error}", parent.display()))
        };
        let directory = parent.join(format!("atoll-bench-{}", rand::random::<u32>()));
        fs::create_dir(&directory).map_err(failed)?;
        let cgroup = Self { directory };
        cgroup.write("memory.max", limit).or_else(|_| cgroup.write("memory.limit_in_bytes", limit)).map_err(failed)?;
        // A kernel without swap may have neither file.
        let _ = cgroup.write("memory.swap.max", 0).or_else(|_| cgroup.write("memory.swappiness", 0));
        Ok(cgroup)
    }

    /// Moves a server into the cgroup. Its later children start there.
    pub(super) fn add(&self, server: u32) -> Result<(), BenchError> {
        let moved = self.write("cgroup.procs", server.into());
        moved
            .map_err(|error| unexpected(format!("could not move a server to {}: {error}", self.directory.display())))?;
        for child in processes::tree(server).into_iter().skip(1) {
            // The child may have exited.
            let _ = self.write("cgroup.procs", child.into());
        }
        Ok(())
    }

    /// The file must exist, so that an ordinary directory cannot pass for a cgroup.
    fn write(&self, file: &str, value: u64) -> io::Result<()> {
        OpenOptions::new().write(true).open(self.directory.join(file))?.write_all(value.to_string().as_bytes())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.directory);
    }
}
