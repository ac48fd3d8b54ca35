//! Faulty disks: a small file system that a test can fill up, and flushes that it can delay.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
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

/// Delays the flushes of servers, through a preloaded library.
#[derive(Debug)]
pub struct SlowDisks(TempDir);

impl SlowDisks {
    /// Compiles the library.
    ///
    /// # Errors
    /// If the C compiler fails.
    pub fn new() -> io::Result<SlowDisks> {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("slow.c"), include_str!("slow_flush.c"))?;
        let arguments = ["-shared", "-fPIC", "-o", "slow.so", "slow.c"];
        let status = Command::new("cc").args(arguments).current_dir(&directory).status()?;
        if status.success() { Ok(SlowDisks(directory)) } else { Err(io::Error::other(format!("cc: {status}"))) }
    }

    /// Returns the environment of the server that uses the disk with this number.
    pub fn settings(&self, disk: usize) -> Vec<(&'static str, String)> {
        let path = |name: &str| self.0.path().join(name).display().to_string();
        vec![("LD_PRELOAD", path("slow.so")), ("SLOW_FLUSH_FILE", path(&disk.to_string()))]
    }

    /// Sets the delay of a disk's flushes, including those in progress.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn set_delay(&self, disk: usize, delay: Duration) -> io::Result<()> {
        let file = File::options().create(true).append(true).open(self.0.path().join(disk.to_string()))?;
        file.set_len(delay.as_millis() as u64)
    }
}
