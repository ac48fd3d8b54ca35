//! The columns whose values come from the `key=value` folders in a file's path.
//!
//! Invariant: a column that the path of one file of a dataset supplies never gets its default in another file.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::inputs::InputFile;
use super::layout::{TableColumn, find_column};

/// The values that the path of one file gives to the columns of a table.
pub struct PathColumns<'a> {
    table: &'a [TableColumn],
    /// The values by the position of their column. `None` is NULL.
    values: BTreeMap<usize, Option<Arc<str>>>,
    /// The columns that only the paths of other files supply.
    missing: Vec<usize>,
    /// The keys that are not columns.
    unused_keys: Vec<&'a str>,
}

impl<'a> PathColumns<'a> {
    /// Matches the keys to the columns like the names in a header. If a key is repeated, the innermost folder counts.
    pub fn new(file: &'a InputFile, table: &'a [TableColumn]) -> Self {
        let mut values = BTreeMap::new();
        let mut unused_keys = Vec::new();
        for partition in &file.partitions {
            match find_column(table, &partition.key) {
                Some(position) => _ = values.insert(position, partition.value.clone()),
                None => unused_keys.push(partition.key.as_str()),
            }
        }
        let missing = file.missing_keys.iter().filter_map(|key| find_column(table, key));
        let missing = missing.filter(|position| !values.contains_key(position)).collect();
        PathColumns { table, values, missing, unused_keys }
    }

    /// Leaves out the columns that the file itself has.
    ///
    /// # Errors
    /// Fails if neither the file nor its path has a partition column of the dataset.
    pub fn exclude(&mut self, own: &[TableColumn]) -> Result<(), String> {
        let table = self.table;
        self.values.retain(|position, _| !own.contains(&table[*position]));
        match self.missing.iter().map(|position| &table[*position]).find(|column| !own.contains(column)) {
            Some(TableColumn { name, .. }) => Err(format!(
                "column \"{name}\" is neither in this file nor in its path, but other files are in folders {name}=VALUE"
            )),
            None => Ok(()),
        }
    }

    /// Returns the columns that the path supplies.
    pub fn columns(&self) -> impl Iterator<Item = &TableColumn> {
        self.values.keys().map(|position| &self.table[*position])
    }

    /// Returns the other columns of the table.
    pub fn other_columns(&self) -> Vec<TableColumn> {
        let others = self.table.iter().enumerate().filter(|(position, _)| !self.values.contains_key(position));
        others.map(|(_, column)| column.clone()).collect()
    }

    /// Returns the value of each column of the table, if the path has one that is not NULL.
    pub fn by_position(&self) -> Vec<Option<Arc<str>>> {
        (0..self.table.len()).map(|position| self.values.get(&position).cloned().flatten()).collect()
    }

    /// Returns the end of each row in CSV format.
    pub fn csv_fields(&self, delimiter: char, null: &str) -> String {
        self.fields(delimiter, null, |value| format!("\"{}\"", value.replace('"', "\"\"")))
    }

    /// Returns the end of each row in the text format of COPY.
    pub fn text_fields(&self) -> String {
        let escape =
            |value: &str| value.replace('\\', "\\\\").replace('\t', "\\t").replace('\n', "\\n").replace('\r', "\\r");
        self.fields('\t', "\\N", escape)
    }

    fn fields(&self, delimiter: char, null: &str, escape: impl Fn(&str) -> String) -> String {
        let mut fields = String::new();
        for value in self.values.values() {
            fields.push(delimiter);
            fields.push_str(&value.as_deref().map_or_else(|| null.to_owned(), &escape));
        }
        fields
    }

    /// Returns a warning about the keys that are not columns.
    pub fn warning(&self) -> Option<String> {
        let keys: Vec<String> = self.unused_keys.iter().map(|key| format!("\"{key}\"")).collect();
        (!keys.is_empty()).then(|| format!("skipped partition keys that are not columns: {}", keys.join(", ")))
    }
}
