//! The reject file: CSV with the line, the SQLSTATE, the reason and the row of everything that was not loaded.
//!
//! Created with the first reject, so that a clean load leaves none; one that an earlier load left is replaced then, unless this
//! one continues it.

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
    /// Whether what an earlier load wrote is kept.
    append: bool,
    writer: Mutex<Option<csv::Writer<File>>>,
    /// The first reject, for people: where and why.
    first: OnceLock<String>,
}

impl RejectFile {
    /// Nothing is written before the first reject.
    pub fn new(path: PathBuf, append: bool) -> Self {
        Self { path, append, writer: Mutex::new(None), first: OnceLock::new() }
    }

    /// Where the rows go.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the first reject was, and why.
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

    /// Adds a row. Its reason ends with a hint if a flag would load it.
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

    /// Makes sure that the rows are in the file.
    pub fn close(&self) -> io::Result<()> {
        match &mut *self.writer.lock() {
            Some(writer) => writer.flush(),
            None => Ok(()),
        }
    }
}
