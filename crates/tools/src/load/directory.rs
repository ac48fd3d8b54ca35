//! Loads a directory that has one or more files for each table.
//!
//! Invariant: a table is loaded after the tables that its foreign keys reference.

use std::collections::BTreeMap;
use std::path::Path;

use atoll_cli::client::{Target, quote_ident};

use super::error::LoadCommandError;
use super::inputs::InputFile;

/// A query for the pairs of referencing and referenced tables.
const REFERENCES: &str = "SELECT c.relname, p.relname FROM pg_constraint k JOIN pg_class c ON c.oid = k.conrelid \
     JOIN pg_class p ON p.oid = k.confrelid WHERE k.contype = 'f' AND c.oid <> p.oid";

/// Lists a directory's files, each with its target table. `users.csv`, `users.2.csv` and `users.json.gz` all go into
/// `users`.
pub(super) async fn files(directory: &Path, target: &Target) -> Result<Vec<(String, InputFile)>, LoadCommandError> {
    let unreadable = |e| LoadCommandError::File(directory.display().to_string(), e);
    let mut files = vec![];
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Skip the reject files of earlier loads.
        if path.is_file() && !name.starts_with('.') && !name.ends_with(".rej") {
            files.push((name.split('.').next().unwrap_or_default().to_lowercase(), path));
        }
    }
    if files.is_empty() {
        return Err(LoadCommandError::Message(format!("{}: no files found", directory.display())));
    }
    let mut client = target.connect().await?;
    let references = client.query_catalog(REFERENCES).await?;
    client.close().await;
    let text = |row: &atoll_cli::client::Row, index| row.get(index).unwrap_or_default().into_owned();
    let mut parents: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for row in &references.rows {
        parents.entry(text(row, 0)).or_default().push(text(row, 1));
    }
    files.sort_by_cached_key(|(table, path)| (depth(table, &parents), table.clone(), path.clone()));
    Ok(files.into_iter().map(|(table, path)| (quote_ident(&table), InputFile::from(path))).collect())
}

/// Returns the length of the longest chain of references from a table. For a cycle, which has no valid order, the
/// length is capped.
fn depth(table: &str, parents: &BTreeMap<String, Vec<String>>) -> usize {
    let mut level = vec![table];
    for depth in 0..=parents.len() {
        level = level.iter().flat_map(|table| parents.get(*table)).flatten().map(String::as_str).collect();
        level.sort_unstable();
        level.dedup();
        if level.is_empty() {
            return depth;
        }
    }
    parents.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_come_first() {
        let pairs = [("reads", "users"), ("reads", "articles"), ("comments", "reads"), ("a", "b"), ("b", "a")];
        let mut parents: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (child, parent) in pairs {
            parents.entry(child.to_owned()).or_default().push(parent.to_owned());
        }
        let depths = ["users", "reads", "comments", "other"].map(|table| depth(table, &parents));
        assert_eq!(depths, [0, 1, 2, 0]);
        assert_eq!(depth("a", &parents), parents.len());
    }
}
