//! Datasets in the layout of Hive, Spark, pyarrow and DuckDB: folders named `key=value` hold the values of columns that
//! their files omit. `COPY` and `atoll load` share these rules.
//!
//! A dataset's root is the last ordinary folder that the user has spelled out. For `/tmp/run=5/sales/year=2024/*/*`,
//! that is `sales`, so `year` is a key and `run` is not.

use atoll_model::{Error, Result};

/// The folders in which Delta Lake and Hudi record which files still belong to a table.
const TRANSACTION_LOGS: [&str; 2] = ["_delta_log", ".hoodie"];
/// The endings of the loader's reject files, and of Hadoop's markers for folders in an object store.
const AUXILIARY_SUFFIXES: [&str; 2] = [".rej", "_$folder$"];

/// The files that one name of a file, a folder or a pattern stands for. All paths are separated by `/`.
pub struct Dataset {
    /// The number of parts at the start of the name that have no wildcard.
    fixed_parts: usize,
}

impl Dataset {
    /// Describes a name in which the characters `wildcards` are special.
    pub fn new(name: &str, wildcards: &[char]) -> Self {
        Dataset { fixed_parts: parts(name).take_while(|part| !part.contains(wildcards)).count() }
    }

    /// Returns the `key=value` folders between the root and a file, from the outermost to the innermost.
    pub fn partition_folders<'a>(&self, file: &'a str) -> Vec<&'a str> {
        let mut folders: Vec<&str> = parts(file).collect();
        folders.pop();
        let fixed = &folders[..self.fixed_parts.min(folders.len())];
        let below_root = fixed.iter().rposition(|folder| !is_partition(folder)).map_or(0, |root| root + 1);
        folders.into_iter().skip(below_root).filter(|folder| is_partition(folder)).collect()
    }

    /// Returns false for markers, checksums and temporary files, unless the user has spelled out their names.
    ///
    /// # Errors
    /// 0A000 for a transaction log, because such a table keeps the files of deleted rows.
    pub fn is_data(&self, file: &str) -> Result<bool> {
        let found = || parts(file).skip(self.fixed_parts);
        if let Some(log) = found().find(|part| TRANSACTION_LOGS.contains(part)) {
            return Err(Error::unsupported(format!("tables with a transaction log in \"{log}\" are not supported"))
                .hint("Export the table's current rows to plain Parquet files."));
        }
        Ok(!found().any(is_hidden))
    }
}

fn parts(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|part| !matches!(*part, "" | "."))
}

fn is_partition(folder: &str) -> bool {
    folder.split_once('=').is_some_and(|(key, _)| !key.is_empty())
}

fn is_hidden(part: &str) -> bool {
    part.starts_with('.')
        || (part.starts_with('_') && !is_partition(part))
        || AUXILIARY_SUFFIXES.iter().any(|suffix| part.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::Dataset;

    #[test]
    fn keys_start_below_the_last_ordinary_folder_of_the_name() {
        for (name, file, expected) in [
            ("/run=5/sales/*/*", "/run=5/sales/year=1/a=b.csv", "year=1"),
            ("./sales/year=1/", "sales/year=1/batch/day=2/x", "year=1 day=2"),
            ("run=5/sales/year=1/x", "run=5/sales/year=1/x", "year=1"),
            ("year=1/sales/x", "year=1/sales/x", ""),
            ("*/sales/x", "year=1/sales/x", "year=1"),
        ] {
            assert_eq!(Dataset::new(name, &['*']).partition_folders(file).join(" "), expected, "{name}");
        }
    }
}
