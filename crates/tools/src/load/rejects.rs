//! The reject file: a CSV file with the line, SQLSTATE, reason and content of each row that was not loaded.
//!
//! The file is created on the first rejected row, so a clean load leaves none. An existing file is then replaced,
//! unless this load resumes an earlier one.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::pipeline::Reject;
use super::values;

/// Collects rejected rows of one file.
pub struct RejectFile {
    path: PathBuf,
    /// True if an existing file is appended to.
    append: bool,
    writer: Mutex<Option<csv::Writer<File>>>,
    /// The line and reason of the first rejected row, for display.
    first: OnceLock<String>,
}

impl RejectFile {
    /// Creates the collector. Nothing is written until a row is rejected.
    pub fn new(path: PathBuf, append: bool) -> Self {
        Self { path, append, writer: Mutex::new(None), first: OnceLock::new() }
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the line and reason of the first rejected row.
    pub fn first(&self) -> Option<&str> {
        self.first.get().map(String::as_str)
    }

    fn create(&self) -> io::Result<csv::Writer<File>> {
        let file =
            OpenOptions::new().create(true).write(true).append(self.append).truncate(!self.append).open(&self.path)?;
        let is_new = file.metadata()?.len() == 0;
        let mut writer = csv::Writer::from_writer(file);
        if is_new {
            writer.write_record(["line", "sqlstate", "reason", "row"]).map_err(io::Error::other)?;
        }
        Ok(writer)
    }

    /// Writes a rejected row. The reason includes a hint if a flag would make the row load.
    pub fn write(&self, reject: &Reject<'_>) -> io::Result<()> {
        let mut writer = self.writer.lock();
        let writer = match &mut *writer {
            Some(writer) => writer,
            none => none.insert(self.create()?),
        };
        let reason = match values::hint(reject.reason) {
            Some(hint) => format!("{}; {hint}", reject.reason),
            None => reject.reason.to_owned(),
        };
        self.first.get_or_init(|| format!("{}: {reason}", reject.line));
        let row = reject.row.strip_suffix(b"\n").unwrap_or(reject.row);
        writer
            .write_record([reject.line.to_string().as_bytes(), reject.sqlstate.as_bytes(), reason.as_bytes(), row])
            .map_err(io::Error::other)
    }

    /// Flushes the file.
    pub fn close(&self) -> io::Result<()> {
        match &mut *self.writer.lock() {
            Some(writer) => writer.flush(),
            None => Ok(()),
        }
    }
}
