//! Reads from `/proc` what a server's processes use. PostgreSQL's are the children of its first one.

use std::{fs, io};

/// What the processes of a server use, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Footprint {
    /// The resident memory that belongs to single processes.
    pub(super) private: u64,
    /// The most that one process has of shared memory and mapped files.
    pub(super) shared: u64,
    /// The total that they have read from the disk or written to files, which has passed through the page cache.
    pub(super) transferred: u64,
}

impl Footprint {
    /// Measures a server. A process that has exited counts as nothing, and its parent inherits its transfers.
    pub(super) fn of(server: u32) -> Self {
        let mut footprint = Self::default();
        for process in tree(server) {
            let status = read(process, "status").unwrap_or_default();
            let transfers = read(process, "io").unwrap_or_default();
            let private = number(&status, "RssAnon:") << 10;
            let resident = number(&status, "VmRSS:") << 10;
            footprint.private += private;
            footprint.shared = footprint.shared.max(resident.saturating_sub(private));
            footprint.transferred += number(&transfers, "read_bytes:") + number(&transfers, "write_bytes:");
        }
        footprint
    }
}

/// Fails unless the kernel shows all that a footprint needs. Otherwise the footprint would silently be too small.
pub(super) fn check_visible(server: u32) -> io::Result<()> {
    read(server, "io").and_then(|_| read(server, &children_file(server))).map(drop)
}

/// Returns a process, followed by the children of its first thread.
pub(super) fn tree(process: u32) -> Vec<u32> {
    let children = read(process, &children_file(process)).unwrap_or_default();
    std::iter::once(process).chain(children.split_whitespace().filter_map(|id| id.parse().ok())).collect()
}

/// Returns false if a process has exited, even if its parent has not noticed yet.
pub(super) fn is_running(process: u32) -> bool {
    read(process, "status").is_ok_and(|status| field(&status, "State:") != Some("Z"))
}

fn children_file(process: u32) -> String {
    format!("task/{process}/children")
}

fn read(process: u32, file: &str) -> io::Result<String> {
    let path = format!("/proc/{process}/{file}");
    fs::read_to_string(&path).map_err(|error| io::Error::other(format!("could not read {path}: {error}")))
}

fn field<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()
}

fn number(text: &str, label: &str) -> u64 {
    field(text, label).and_then(|value| value.parse().ok()).unwrap_or(0)
}
