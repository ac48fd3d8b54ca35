//! Collects the changes of one table, and turns them into statements.
//!
//! Invariant: a flush has the effect of the changes in their order. It loads consecutive insertions with one COPY, and
//! merges the updates of a row only if no constraint can notice that.

use super::writer::{Writer, quoted_columns, quoted_table};
use crate::services::subscriptions;
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Generated, RelationId, Result};
use atoll_ports::publisher::{Field, OldRow, SourceChange, SourceRelation, Tuple};
use std::collections::HashMap;

/// The number of consecutive insertions from which COPY is used.
const MIN_COPY_ROWS: usize = 16;

enum Step {
    Insert(Vec<Tuple>),
    /// `old` has at least the values that identify the row.
    Update {
        old: Tuple,
        new: Tuple,
    },
    Delete(Tuple),
}

/// A table or partition that receives changes.
pub(super) struct Target {
    /// The name in SQL.
    pub(super) name: String,
    pub(super) table: RelationId,
    pub(super) is_partition: bool,
    /// True if triggers fire for replicated changes.
    pub(super) has_triggers: bool,
    /// The names of the published columns in SQL. The indexes below refer to them.
    columns: Vec<String>,
    /// The columns by which a row is found. If there are none, all columns are compared.
    key: Vec<usize>,
    /// True if the publisher has no key, and must send the whole old row.
    needs_old_row: bool,
    /// The columns that are GENERATED ALWAYS AS IDENTITY, which UPDATE cannot set.
    identities: Vec<usize>,
    /// True if `key` is the table's only unique constraint.
    can_merge: bool,
    steps: Vec<Step>,
    /// The indexes of the steps that later updates can be merged into, by key.
    mergeable: HashMap<Tuple, usize>,
}

impl Target {
    pub(super) fn new(catalog: &Catalog, database: DatabaseId, source: &SourceRelation) -> Result<Target> {
        let SourceRelation { schema, name, columns, .. } = source;
        let (table, is_partition) = subscriptions::target(catalog, database, schema, name, columns)?;
        let published = |position: usize| columns.iter().position(|name| *name == table.columns[position].name);
        let primary_key: Option<Vec<usize>> = table.key_positions().into_iter().map(published).collect();
        let mut primary_key = primary_key.filter(|_| !table.has_hidden_key()).unwrap_or_default();
        primary_key.sort_unstable();
        let key = if source.key.is_empty() { primary_key.clone() } else { source.key.clone() };
        let is_identity = |position: &usize| matches!(table.columns[*position].generated, Some(Generated::Always(_)));
        let has_other_keys = table.indexes.iter().any(|index| index.unique || index.constraint);
        Ok(Target {
            name: quoted_table(schema, name),
            table: table.id,
            is_partition,
            has_triggers: catalog.triggers().of(table.id).iter().any(|trigger| trigger.is_enabled(true)),
            columns: quoted_columns(columns),
            needs_old_row: source.key.is_empty(),
            identities: (0..table.columns.len()).filter(is_identity).filter_map(published).collect(),
            can_merge: !key.is_empty() && key == primary_key && !has_other_keys,
            key,
            steps: vec![],
            mergeable: HashMap::new(),
        })
    }

    /// Adds a change.
    pub(super) fn push(&mut self, change: SourceChange) -> Result<()> {
        let step = match change {
            SourceChange::Insert(new) => {
                self.check_width(&new)?;
                if let Some(Step::Insert(rows)) = self.steps.last_mut() {
                    rows.push(new);
                    return Ok(());
                }
                Step::Insert(vec![new])
            }
            SourceChange::Update(old, new) => {
                self.check_width(&new)?;
                let old = self.identity(old.unwrap_or_else(|| self.key_as_old_row(&new)))?;
                if self.can_merge && self.key.iter().all(|index| old[*index] == new[*index]) {
                    self.merge(old, new);
                    return Ok(());
                }
                Step::Update { old, new }
            }
            SourceChange::Delete(old) => Step::Delete(self.identity(old)?),
        };
        self.mergeable.clear();
        self.steps.push(step);
        Ok(())
    }

    /// Writes the changes that have been added.
    pub(super) async fn flush(&mut self, writer: &mut Writer) -> Result<()> {
        self.mergeable.clear();
        let (steps, mut missing_rows) = (std::mem::take(&mut self.steps), 0_usize);
        for step in steps {
            let written = self.write(writer, step).await;
            let is_found = written.map_err(|error| error.context(format!("could not change table {}", self.name)))?;
            missing_rows += usize::from(!is_found);
        }
        if missing_rows > 0 {
            tracing::warn!(table = self.name.as_str(), missing_rows, "skipped replicated changes of missing rows");
        }
        Ok(())
    }

    fn check_width(&self, tuple: &[Field]) -> Result<()> {
        if tuple.len() == self.columns.len() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::ProtocolViolation, format!("row for table {} has the wrong columns", self.name)))
    }

    fn key_as_old_row(&self, new: &[Field]) -> OldRow {
        let field = |index: usize| if self.key.contains(&index) { new[index].clone() } else { Field::Null };
        OldRow { is_complete: false, tuple: (0..new.len()).map(field).collect() }
    }

    /// Checks that an old row has the values by which it is found.
    fn identity(&self, old: OldRow) -> Result<Tuple> {
        self.check_width(&old.tuple)?;
        let has_key = !self.needs_old_row && self.key.iter().all(|index| old.tuple[*index] != Field::Null);
        if old.is_complete || has_key {
            return Ok(old.tuple);
        }
        let message = format!("the publisher has not sent the replica identity of table {}", self.name);
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("A partitioned table and its partitions need the same replica identity."))
    }

    /// Adds an update that does not change the key.
    fn merge(&mut self, old: Tuple, new: Tuple) {
        let key: Tuple = self.key.iter().map(|index| new[*index].clone()).collect();
        let position = *self.mergeable.entry(key).or_insert(self.steps.len());
        if let Some(Step::Update { new: earlier, .. }) = self.steps.get_mut(position) {
            let changed = earlier.iter_mut().zip(new).filter(|(_, field)| *field != Field::Unchanged);
            changed.for_each(|(earlier, field)| *earlier = field);
        } else {
            self.steps.push(Step::Update { old, new });
        }
    }

    /// Returns false if the row to change does not exist.
    async fn write(&self, writer: &mut Writer, step: Step) -> Result<bool> {
        match step {
            Step::Insert(rows) if rows.len() >= MIN_COPY_ROWS => {
                let mut copy = writer.copy(&self.name, &self.columns).await?;
                copy.push(rows).await?;
                copy.finish().await.map(|()| true)
            }
            Step::Insert(rows) => {
                let sql = self.insertion();
                for row in rows {
                    writer.run(&sql, row).await?;
                }
                Ok(true)
            }
            Step::Update { old, new } => self.update(writer, old, new).await,
            Step::Delete(old) => {
                let mut parameters = vec![];
                let sql = format!("DELETE FROM {} WHERE {}", self.name, self.filter(&old, &mut parameters));
                Ok(writer.run(&sql, parameters).await? > 0)
            }
        }
    }

    async fn update(&self, writer: &mut Writer, old: Tuple, new: Tuple) -> Result<bool> {
        let (mut assignments, mut parameters) = (vec![], vec![]);
        for (index, field) in new.into_iter().enumerate() {
            let is_compared = self.key.is_empty() || self.key.contains(&index);
            if field == Field::Unchanged || (is_compared && field == old[index]) {
                continue;
            }
            if self.identities.contains(&index) {
                self.check_identity(writer, &old, index, field).await?;
            } else {
                assignments.push(format!("{} = {}", self.columns[index], bind(&mut parameters, field)));
            }
        }
        if assignments.is_empty() {
            return Ok(true);
        }
        let filter = self.filter(&old, &mut parameters);
        let sql = format!("UPDATE {} SET {} WHERE {filter}", self.name, assignments.join(", "));
        Ok(writer.run(&sql, parameters).await? > 0)
    }

    /// Checks that an identity column already has its new value.
    async fn check_identity(&self, writer: &mut Writer, old: &[Field], index: usize, new: Field) -> Result<()> {
        let (column, mut parameters) = (&self.columns[index], vec![new]);
        let filter = self.filter(old, &mut parameters);
        let sql = format!("SELECT 1 FROM {} WHERE {column} IS DISTINCT FROM $1 AND {filter}", self.name);
        if writer.run(&sql, parameters).await? == 0 {
            return Ok(());
        }
        Err(Error::new(ErrorKind::GeneratedAlways, format!("the publisher has changed identity column {column}"))
            .hint("Use ALTER TABLE ... ALTER COLUMN ... SET GENERATED BY DEFAULT."))
    }

    fn insertion(&self) -> String {
        let values: Vec<String> = (1..=self.columns.len()).map(|number| format!("${number}")).collect();
        let (columns, values) = (self.columns.join(", "), values.join(", "));
        format!("INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE VALUES ({values})", self.name)
    }

    /// Returns the condition that selects an old row, and appends its parameters.
    fn filter(&self, old: &[Field], parameters: &mut Vec<Field>) -> String {
        if !self.key.is_empty() {
            let equal = |index: &usize| format!("{} = {}", self.columns[*index], bind(parameters, old[*index].clone()));
            return self.key.iter().map(equal).collect::<Vec<_>>().join(" AND ");
        }
        // Some types have no equality, and others have equal values that differ, so the texts are compared. CASE gives
        // the parameter the column's type. Only one of several identical rows has changed.
        let same = |(column, field): (&String, &Field)| {
            let parameter = bind(parameters, field.clone());
            format!("{column}::text IS NOT DISTINCT FROM (CASE WHEN false THEN {column} ELSE {parameter} END)::text")
        };
        let conditions: Vec<String> = self.columns.iter().zip(old).map(same).collect();
        format!("ctid = (SELECT ctid FROM {} WHERE {} LIMIT 1)", self.name, conditions.join(" AND "))
    }
}

/// Appends a parameter, and returns its name in SQL.
fn bind(parameters: &mut Vec<Field>, field: Field) -> String {
    parameters.push(field);
    format!("${}", parameters.len())
}
