//! Collects the changes of one table, and writes them.
//!
//! Invariant: a flush has the effect of the changes in their order. It loads consecutive insertions with one COPY, and
//! merges the updates of a row only if no constraint can notice that.

use super::displaced::DisplacedRows;
use super::statements::{RowMatch, Statements};
use super::writer::Writer;
use crate::services::subscriptions;
use atoll_model::{DatabaseId, Error, ErrorKind, RelationId, Result};
use atoll_ports::publisher::{Field, OldRow, SourceChange, SourceRelation, Tuple};
use atoll_query::schema::Definitions;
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
    pub(super) table: RelationId,
    pub(super) is_partition: bool,
    /// True if triggers fire for replicated changes.
    pub(super) has_triggers: bool,
    source: SourceRelation,
    statements: Statements,
    /// True if rows are found by the table's only unique constraint.
    can_merge: bool,
    /// Present if the publisher's primary key may be deferrable, and a row can be deleted and inserted unnoticed.
    displaced: Option<DisplacedRows>,
    steps: Vec<Step>,
    /// The indexes of the steps that later updates can be merged into, by key.
    mergeable: HashMap<Tuple, usize>,
}

impl Target {
    pub(super) fn new(definitions: &Definitions, database: DatabaseId, source: &SourceRelation) -> Result<Target> {
        let SourceRelation { schema, name, columns, .. } = source;
        let catalog = definitions.catalog();
        let (table, is_partition) = subscriptions::target(catalog, database, schema, name, columns)?;
        let published = |position: usize| columns.iter().position(|name| *name == table.columns[position].name);
        let primary_key: Option<Vec<usize>> = table.key_positions().into_iter().map(published).collect();
        let mut primary_key = primary_key.filter(|_| !table.has_hidden_key()).unwrap_or_default();
        primary_key.sort_unstable();
        let uses_primary_key = !primary_key.is_empty() && (source.key.is_empty() || source.key == primary_key);
        let row_match = if uses_primary_key {
            RowMatch::PrimaryKey(primary_key)
        } else if source.key.is_empty() {
            RowMatch::WholeRow
        } else {
            RowMatch::ReplicaIdentity(source.key.clone())
        };
        let typed = definitions.relation(&table.name)?;
        let type_of =
            |name: &String| typed.as_ref().and_then(|own| Some(own.columns[own.column_index(name)?].ty.clone()));
        let types: Option<Vec<_>> = columns.iter().map(type_of).collect();
        let types = types.ok_or_else(|| Error::internal("replicated column has no type"))?;

        let has_triggers = catalog.triggers().of(table.id).iter().any(|trigger| trigger.is_enabled(true));
        let has_other_keys = table.indexes.iter().any(|index| index.unique || index.constraint);
        let inputs = table.columns.iter().filter(|column| !column.hidden && column.expression.is_none());
        // A deferrable key cannot be the replica identity.
        let may_displace =
            uses_primary_key && source.key.is_empty() && !has_triggers && inputs.count() == columns.len();
        Ok(Target {
            table: table.id,
            is_partition,
            has_triggers,
            source: source.clone(),
            statements: Statements::new(source, types, row_match),
            can_merge: uses_primary_key && !has_other_keys,
            displaced: may_displace.then(DisplacedRows::default),
            steps: vec![],
            mergeable: HashMap::new(),
        })
    }

    /// Returns the name in SQL.
    pub(super) fn name(&self) -> &str {
        &self.statements.table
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
                if self.can_merge && self.keeps_key(&old, &new) {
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
        let mut missing_rows = 0_usize;
        for step in std::mem::take(&mut self.steps) {
            let written = self.write(writer, step).await;
            let is_found = written.map_err(|error| error.context(format!("could not change table {}", self.name())))?;
            missing_rows += usize::from(!is_found);
        }
        if missing_rows > 0 {
            tracing::warn!(table = self.name(), missing_rows, "skipped replicated changes of missing rows");
        }
        Ok(())
    }

    /// Like [`Target::flush`], but also writes the displaced rows. A key that is still taken is a violation.
    pub(super) async fn finish(mut self, writer: &mut Writer) -> Result<()> {
        self.flush(writer).await?;
        if let Some(displaced) = self.displaced.take() {
            self.steps.push(Step::Insert(displaced.into_rows()));
        }
        self.flush(writer).await
    }

    fn check_width(&self, tuple: &[Field]) -> Result<()> {
        if tuple.len() == self.source.columns.len() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::ProtocolViolation, format!("row for table {} has the wrong columns", self.name())))
    }

    fn key_of(&self, row: &[Field]) -> Tuple {
        self.statements.row_match.key().iter().map(|index| row[*index].clone()).collect()
    }

    fn keeps_key(&self, old: &[Field], new: &[Field]) -> bool {
        self.statements.row_match.key().iter().all(|index| old[*index] == new[*index])
    }

    fn key_as_old_row(&self, new: &[Field]) -> OldRow {
        let key = self.statements.row_match.key();
        let field = |index: usize| if key.contains(&index) { new[index].clone() } else { Field::Null };
        OldRow { is_complete: false, tuple: (0..new.len()).map(field).collect() }
    }

    /// Checks that an old row has the values by which it is found.
    fn identity(&self, old: OldRow) -> Result<Tuple> {
        self.check_width(&old.tuple)?;
        let key = &self.source.key;
        let has_key = !key.is_empty() && key.iter().all(|index| old.tuple[*index] != Field::Null);
        if old.is_complete || has_key {
            return Ok(old.tuple);
        }
        let message = format!("the publisher has not sent the replica identity of table {}", self.name());
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("A partitioned table and its partitions need the same replica identity."))
    }

    /// Adds an update that does not change the key.
    fn merge(&mut self, old: Tuple, new: Tuple) {
        let key = self.key_of(&new);
        let step = self.mergeable.get(&key).and_then(|position| self.steps.get_mut(*position));
        // While a key repeats, only the other values tell its rows apart.
        if let Some(Step::Update { new: earlier, .. }) = step
            && (self.displaced.is_none() || *earlier == old)
        {
            overwrite(earlier, new);
        } else {
            self.mergeable.insert(key, self.steps.len());
            self.steps.push(Step::Update { old, new });
        }
    }

    /// Returns false if the row to change does not exist.
    async fn write(&mut self, writer: &mut Writer, step: Step) -> Result<bool> {
        match step {
            Step::Insert(rows) if rows.len() >= MIN_COPY_ROWS => {
                let SourceRelation { schema, name, columns, .. } = &self.source;
                let mut copy = writer.copy(self.table, schema, name, columns).await?;
                copy.push(rows).await?;
                copy.finish().await.map(|()| true)
            }
            Step::Insert(rows) => {
                for row in rows {
                    self.insert(writer, row).await?;
                }
                Ok(true)
            }
            Step::Update { old, new } => self.update(writer, old, new).await,
            Step::Delete(old) => self.delete(writer, &old).await,
        }
    }

    async fn insert(&mut self, writer: &mut Writer, row: Tuple) -> Result<()> {
        let key = self.key_of(&row);
        let Some(displaced) = &mut self.displaced else {
            return writer.run(self.table, &self.statements.insert(), row).await.map(drop);
        };
        if writer.run(self.table, &self.statements.insert_if_free(), row.clone()).await? == 0 {
            displaced.add(key, row)?;
        }
        Ok(())
    }

    async fn update(&mut self, writer: &mut Writer, mut old: Tuple, new: Tuple) -> Result<bool> {
        if self.take_displaced(&old) {
            overwrite(&mut old, new);
            return self.insert(writer, old).await.map(|()| true);
        }
        if self.displaced.is_none() || self.keeps_key(&old, &new) {
            let Some((sql, parameters)) = self.statements.update(&old, new) else { return Ok(true) };
            return Ok(writer.run(self.table, &sql, parameters).await? > 0);
        }
        if !self.delete(writer, &old).await? {
            return Ok(false);
        }
        overwrite(&mut old, new);
        self.insert(writer, old).await.map(|()| true)
    }

    async fn delete(&mut self, writer: &mut Writer, old: &[Field]) -> Result<bool> {
        if self.take_displaced(old) {
            return Ok(true);
        }
        let (sql, parameters) = self.statements.delete(old);
        let is_found = writer.run(self.table, &sql, parameters).await? > 0;
        let key = self.key_of(old);
        if let Some(successor) = self.displaced.as_mut().and_then(|displaced| displaced.take(&key, |_| true)) {
            self.insert(writer, successor).await?;
        }
        Ok(is_found)
    }

    /// Removes a row from the displaced ones. Returns false if it is not among them.
    fn take_displaced(&mut self, row: &[Field]) -> bool {
        let key = self.key_of(row);
        self.displaced.as_mut().is_some_and(|displaced| displaced.take(&key, |other| other == row).is_some())
    }
}

/// Applies the new values of an update to a row.
fn overwrite(row: &mut [Field], new: Tuple) {
    let changed = row.iter_mut().zip(new).filter(|(_, field)| *field != Field::Unchanged);
    changed.for_each(|(earlier, field)| *earlier = field);
}
