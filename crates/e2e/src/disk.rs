//! A small file system for one data directory, which a test can fill up.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A tmpfs mount that is unmounted on drop. Processes that write to it must have exited by then.
#[derive(Debug)]
pub struct SmallDisk(TempDir);

impl SmallDisk {
    /// Mounts a file system of `megabytes`. Returns `None` if mounting is not permitted.
    ///
    /// # Panics
    /// If the mount point cannot be created.
    pub fn mount(megabytes: u32) -> Option<SmallDisk> {
        let directory = tempfile::Builder::new().prefix("atoll-small-").tempdir();
        let directory = directory.unwrap_or_else(|e| panic!("could not create a temporary directory: {e}"));
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"])
            .arg(directory.path())
            .stderr(Stdio::null())
            .status();
        mounted.is_ok_and(|status| status.success()).then(|| SmallDisk(directory))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Resizes the file system.
    ///
    /// # Errors
    /// If remounting fails.
    pub fn resize(&self, megabytes: u32) -> io::Result<()> {
        let size = format!("remount,size={megabytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(self.path()).status()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("could not remount: {status}"))) }
    }

    /// Writes a filler file until only `free_megabytes` are free.
    ///
    /// # Errors
    /// Any I/O error other than the expected full disk.
    pub fn fill(&self, free_megabytes: u64) -> io::Result<()> {
        // Compute the size first, so that free space never drops below `free_megabytes`, even briefly.
        let bytes = if free_megabytes == 0 {
            u64::MAX
        } else {
            self.available_megabytes()?.saturating_sub(free_megabytes) << 20
        };
        match io::copy(&mut io::repeat(1).take(bytes), &mut File::create(self.filler_path())?) {
            Err(error) if free_megabytes == 0 && error.kind() == io::ErrorKind::StorageFull => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns the free space in whole megabytes.
    fn available_megabytes(&self) -> io::Result<u64> {
        let output = Command::new("df").args(["--block-size=1M", "--output=avail"]).arg(self.path()).output()?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        stdout.split_whitespace().last().and_then(|number| number.parse().ok()).ok_or_else(|| io::Error::other(stdout))
    }

    /// Removes the filler file.
    ///
    /// # Errors
    /// If there is no filler file.
    pub fn remove_filler(&self) -> io::Result<()> {
        std::fs::remove_file(self.filler_path())
    }

    fn filler_path(&self) -> PathBuf {
        self.path().join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.path()).status();
    }
}
