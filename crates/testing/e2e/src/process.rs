//! Runs a server as a child process, and waits until it is ready.

use std::io;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use crate::wire::{Client, Error};

/// A process that is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn of(child: Child) -> Self {
        Process(child)
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn exit_status(&mut self) -> io::Result<Option<std::process::ExitStatus>> {
        self.0.try_wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reconnects until the server responds to a query, its process exits, or a minute has passed.
pub(crate) fn wait_until_ready(
    process: &mut Process,
    log: &Path,
    connect: impl Fn() -> Result<Client, Error>,
) -> io::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let error = match connect().and_then(|mut c| c.query("SELECT 1")) {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        if let Some(status) = process.0.try_wait()? {
            return Err(io::Error::other(format!("the server exited: {status}\n{}", tail(log))));
        }
        if Instant::now() > deadline {
            return Err(io::Error::other(format!("the server did not respond: {error}\n{}", tail(log))));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the last lines of a log file.
pub(crate) fn tail(log: &Path) -> String {
    let text = std::fs::read(log).map(|b| String::from_utf8_lossy(&b).into_owned()).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n")
}

/// Returns the user and group to run a database server as, if the current user is root. PostgreSQL does not run as
/// root, so `postgres` or `nobody` is used.
///
/// # Errors
/// If the accounts cannot be read.
pub fn server_account() -> io::Result<Option<(u32, u32)>> {
    use std::os::unix::fs::MetadataExt;
    if std::fs::metadata("/proc/self")?.uid() != 0 {
        return Ok(None);
    }
    let accounts = std::fs::read_to_string("/etc/passwd")?;
    let find = |name: &str| {
        accounts.lines().find_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            (fields.len() > 3 && fields[0] == name).then(|| Some((fields[2].parse().ok()?, fields[3].parse().ok()?)))?
        })
    };
    Ok(Some(find("postgres").or_else(|| find("nobody")).unwrap_or((65534, 65534))))
}
