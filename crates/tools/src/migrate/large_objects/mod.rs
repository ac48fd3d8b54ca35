//! Copies large objects, which logical replication does not carry. A table in the target's marker schema records the
//! version of each copy, so that a later pass repeats only the objects that have changed. Going back has no such table,
//! and compares the contents instead.
//!
//! Invariants:
//! - The table has a row exactly for the objects that the migration has created. An incomplete copy has no version.
//! - An object's version, contents and privileges come from one snapshot of the source.
//! - Until the source has an object, this module only tests for one.
//! - No object of the target changes after the command has announced the cutover.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_cli::client::{quote_ident, quote_literal};

use super::connection::{Connection, Error, Result};
use super::messages::warn;
use super::migration::{Direction, Migration};
use super::source::State;

/// Maximum number of versions in one result.
const MAX_VERSIONS: usize = 5000;
/// The bytes of an object in one result. It is a multiple of the page size.
const CHUNK_BYTES: usize = 1 << 20;
/// The size of the statements at which a transaction of the target commits.
const MAX_PENDING_BYTES: usize = 1 << 17;
const INV_WRITE: i32 = 0x2_0000;
const VERSIONS: &str = include_str!("versions.sql");
const DIGESTS: &str = include_str!("digests.sql");
const WRITERS: &str = include_str!("writers.sql");
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const ANY_OBJECT: &str = "SELECT 1 FROM pg_largeobject_metadata LIMIT 1";
const IS_SUPERUSER: &str = "SELECT 1 FROM pg_roles WHERE rolname = current_user AND rolsuper";

/// The versions of an object in the source and in the target.
type Versions = [Option<String>; 2];

/// Returns the name of the table of versions.
pub(super) fn version_table(state: &State) -> String {
    format!("{}.large_objects", quote_ident(&state.name))
}

pub(super) async fn has_version_table(target: &mut Connection, state: &State) -> Result<bool> {
    target.has_rows(&format!("SELECT 1 WHERE to_regclass({}) IS NOT NULL", quote_literal(&version_table(state)))).await
}

impl Migration {
    /// Returns true if the source has or had large objects. No trigger can guard them, so it may get them at any time.
    pub(super) async fn detect_large_objects(&mut self) -> Result<bool> {
        if !self.moves_large_objects && self.source.has_rows(ANY_OBJECT).await? {
            if !self.source.has_rows(IS_SUPERUSER).await? {
                let hint = "Store them in bytea columns and unlink them, or use --abandon and pg_dump.";
                return Err(Error::Stopped(format!(
                    "the source now has large objects, which only a superuser can copy\nHINT:  {hint}"
                )));
            }
            let table = version_table(&self.state);
            self.target.run(&format!("CREATE TABLE {table} (id bigint PRIMARY KEY, version text)")).await?;
            self.moves_large_objects = true;
        }
        Ok(self.moves_large_objects)
    }

    /// Makes the target's large objects equal to the source's.
    pub(super) async fn copy_large_objects(&mut self) -> Result<()> {
        if !self.detect_large_objects().await? {
            return Ok(());
        }
        Pass::begin(self, Direction::Forward).await?.copy().await
    }

    /// Makes the source's large objects equal to the target's.
    pub(super) async fn return_large_objects(&mut self) -> Result<()> {
        if !self.source.has_rows(ANY_OBJECT).await? && !self.target.has_rows(ANY_OBJECT).await? {
            return Ok(());
        }
        Pass::begin(self, Direction::Back).await?.copy().await
    }

    /// Keeps the source's ordinary roles from writing large objects.
    pub(super) async fn close_large_objects(&mut self) -> Result<()> {
        if !self.moves_large_objects {
            return Ok(());
        }
        self.source.run(include_str!("close.sql")).await?;
        if self.state.is_closed {
            // The applications may already use the target.
            return Ok(());
        }
        // The gate has not stopped the transactions that write only large objects.
        let deadline = Instant::now() + self.max_pause;
        while self.source.has_rows(WRITERS).await? && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.copy_large_objects().await
    }

    /// Prints the objects that have changed in the source since they were copied. Returns true if there are none.
    pub(super) async fn verify_large_objects(&mut self) -> Result<bool> {
        if !self.moves_large_objects {
            if self.source.has_rows(ANY_OBJECT).await? {
                warn("large objects were created in the source during or after the cutover, and the target lacks them");
            }
            return Ok(true);
        }
        if self.source.has_rows(WRITERS).await? {
            warn("the source has open transactions. If they commit changes of large objects, the target lacks those.");
        }
        let mut pass = Pass::begin(self, Direction::Forward).await?;
        let mut are_equal = true;
        while let Some(differences) = pass.next_differences().await? {
            are_equal &= differences.is_empty();
            for id in differences.keys() {
                warn(format_args!("large object {id} has changed in the source after the cutover"));
            }
        }
        pass.finish().await.map(|()| are_equal)
    }
}

/// Visits all objects in the order of their IDs.
struct Pass<'a> {
    from: &'a mut Connection,
    to: &'a mut Connection,
    /// The table of versions, except when going back.
    table: Option<String>,
    /// The ID up to which the objects have been visited.
    visited: u32,
    /// The statements of the receiver's next transaction.
    pending: String,
}

impl<'a> Pass<'a> {
    async fn begin(migration: &'a mut Migration, direction: Direction) -> Result<Self> {
        let table = matches!(direction, Direction::Forward).then(|| version_table(&migration.state));
        let (from, to) = migration.ends(direction);
        from.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL jit = off").await?;
        Ok(Pass { from, to, table, visited: 0, pending: String::new() })
    }

    async fn copy(mut self) -> Result<()> {
        while let Some(differences) = self.next_differences().await? {
            for (id, versions) in differences {
                self.replace(id, versions).await?;
            }
        }
        self.finish().await
    }

    /// Returns the objects that differ within the next range of IDs, or `None` after the last range.
    async fn next_differences(&mut self) -> Result<Option<BTreeMap<u32, Versions>>> {
        if self.visited == u32::MAX {
            return Ok(None);
        }
        let range = format!("> '{}' ORDER BY 1 LIMIT {MAX_VERSIONS}", self.visited);
        let read = |query: &str| format!("{query} WHERE oid {range}");
        let [old, new] = match &self.table {
            Some(table) => [read(VERSIONS), format!("SELECT id, version FROM {table} WHERE id {range}")],
            None => [read(DIGESTS), read(DIGESTS)],
        };
        let old = self.from.rows::<2>(&old).await?;
        let new = self.to.rows::<2>(&new).await?;
        let (differences, end) = differences([old, new], MAX_VERSIONS)?;
        self.visited = end;
        Ok(Some(differences))
    }

    async fn replace(&mut self, id: u32, [version, copied]: Versions) -> Result<()> {
        let table = self.table.clone();
        if copied.is_some() {
            let forget = table.as_ref().map(|table| format!("DELETE FROM {table} WHERE id = {id};"));
            self.send(&format!("SELECT lo_unlink('{id}'); {}", forget.unwrap_or_default())).await?;
        }
        let Some(version) = version else { return Ok(()) };
        let record = table.as_ref().map(|table| format!("INSERT INTO {table} VALUES ({id});"));
        self.send(&format!("SELECT lo_create('{id}'); {}", record.unwrap_or_default())).await?;
        let access = self.from.column(&include_str!("access.sql").replace(":id", &id.to_string())).await?;
        self.send(&access.concat()).await?;
        self.copy_contents(id).await?;
        let Some(table) = table else { return Ok(()) };
        self.send(&format!("UPDATE {table} SET version = '{version}' WHERE id = {id};")).await
    }

    async fn copy_contents(&mut self, id: u32) -> Result<()> {
        let sql =
            include_str!("chunk.sql").replace(":id", &id.to_string()).replace(":length", &CHUNK_BYTES.to_string());
        let mut start = 0_u64;
        while let Some([position, hex]) = self.from.rows::<2>(&sql.replace(":start", &start.to_string())).await?.pop() {
            start = number(&position)?;
            // An object that `lo_truncate` has extended can end with an empty page.
            let write = if hex.is_empty() {
                format!("SELECT lo_truncate64(fd, {start}), lo_close(fd) FROM lo_open('{id}', {INV_WRITE}) fd;")
            } else {
                format!("SELECT lo_put('{id}', {start}, '\\x{hex}');")
            };
            self.send(&write).await?;
            if hex.len() < 2 * CHUNK_BYTES {
                break;
            }
            start += CHUNK_BYTES as u64;
        }
        Ok(())
    }

    /// Queues statements that must commit together.
    async fn send(&mut self, sql: &str) -> Result<()> {
        self.pending.push_str(sql);
        if self.pending.len() < MAX_PENDING_BYTES { Ok(()) } else { self.flush().await }
    }

    async fn flush(&mut self) -> Result<()> {
        if self.pending.is_empty() { Ok(()) } else { self.to.run(&std::mem::take(&mut self.pending)).await }
    }

    async fn finish(mut self) -> Result<()> {
        self.flush().await?;
        self.from.run("ROLLBACK").await
    }
}

/// Compares two sorted lists of IDs and versions, which are cut off after `limit` rows. Also returns the last ID that
/// both lists cover.
fn differences(lists: [Vec<[String; 2]>; 2], limit: usize) -> Result<(BTreeMap<u32, Versions>, u32)> {
    let mut objects = BTreeMap::<u32, Versions>::new();
    let mut end = u32::MAX;
    for (side, list) in lists.into_iter().enumerate() {
        if let Some([id, _]) = list.get(limit - 1) {
            end = end.min(number(id)?);
        }
        for [id, version] in list {
            objects.entry(number(&id)?).or_default()[side] = Some(version);
        }
    }
    objects.retain(|id, [old, new]| *id <= end && old != new);
    Ok((objects, end))
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| Error::Stopped(format!("invalid number \"{text}\" for a large object")))
}

#[cfg(test)]
mod tests {
    use super::differences;

    #[test]
    fn objects_beyond_a_full_list_wait_for_the_next_range() {
        let list = |ids: [u32; 3]| ids.map(|id| [id.to_string(), "v".to_owned()]).to_vec();
        for (limit, ids, end) in [(3, vec![2, 3, 4], 4), (4, vec![2, 3, 4, 9], u32::MAX)] {
            let found = differences([list([1, 2, 9]), list([1, 3, 4])], limit).expect("the IDs are valid");
            assert_eq!((found.0.into_keys().collect::<Vec<_>>(), found.1), (ids, end));
        }
    }
}
