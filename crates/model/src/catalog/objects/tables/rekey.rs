//! A *rekey* prepares a rewrite that changes the key or the fragments of a table's rows, while writes continue. It is a
//! [repartition](crate::Repartition) whose targets have the definition that the table will have.
//!
//! Invariant: the table enforces every unique key of that definition, so no two of its rows become one.

use crate::{ColumnId, Error, ErrorKind, Result, Row, Table, Value};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The rekey of a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rekey {
    /// The definition of the target fragments. It has an ID of its own, which separates its locks from the table's.
    pub target: Arc<Table>,
    /// The origin of each of its columns.
    pub sources: Vec<ColumnSource>,
    /// True between [`RekeyStep::Seal`] and [`RekeyStep::Finish`], and so in no committed catalog.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sealed: bool,
}

/// The origin of a column's values in the targets of a rekey.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ColumnSource {
    /// A column of the table, which may be a hidden one or a narrower integer.
    Column(ColumnId),
    /// The same value for all rows.
    Constant(Value),
}

/// A change of a table's [`Rekey`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RekeyStep {
    /// Creates empty targets. The table's preparation must have the part [`Targets`](crate::PreparedPart::Targets).
    Begin {
        /// The table as the statement would leave it.
        result: Box<Table>,
        /// See [`Rekey::sources`].
        sources: Vec<ColumnSource>,
    },
    /// Ends the preparation and empties the table, so that the statement's own commands read no rows. The targets must
    /// have all rows, and outlast these commands.
    Seal,
    /// Makes the targets the fragments of the table, whose definition must [fit them](Rekey::fits).
    Finish,
}

impl Rekey {
    /// Returns true if the targets can serve as the fragments of a table, once that has their collated orders.
    pub fn fits(&self, table: &Table) -> bool {
        let target = &*self.target;
        let mut columns = table.columns.iter().zip(&target.columns);
        let mut fragments = table.fragments.iter().zip(target.fragments.iter());
        table.key == target.key
            && table.has_hidden_key() == target.has_hidden_key()
            && table.fragmentation == target.fragmentation
            && table.columns.len() == target.columns.len()
            && table.fragments.len() == target.fragments.len()
            && columns.all(|(own, stored)| {
                (own.id, &own.ty, own.declared, &own.collation, &own.widened_from, own.not_null)
                    == (
                        stored.id,
                        &stored.ty,
                        stored.declared,
                        &stored.collation,
                        &stored.widened_from,
                        stored.not_null,
                    )
            })
            && fragments.all(|(own, stored)| own.bounds == stored.bounds && own.replicas == stored.replicas)
            && table.indexes.iter().eq(target.indexes.iter().filter(|index| index.collated.is_none()))
    }
}

/// Turns the rows of a table into those of its targets.
pub struct RekeyProjection<'a> {
    /// The definition of the resulting rows.
    pub target: &'a Arc<Table>,
    sources: Vec<ResolvedSource<'a>>,
    /// The position of the [flag of outdated rows](crate::Shadows::outdated).
    outdated: Option<usize>,
}

enum ResolvedSource<'a> {
    Position(usize),
    Constant(&'a Value),
}

impl RekeyProjection<'_> {
    /// Returns `None` for an outdated row. The targets lack it until the statement has filled its shadow columns.
    ///
    /// # Errors
    /// `NotNullViolation`.
    pub fn project(&self, row: &[Value]) -> Result<Option<Row>> {
        if self.outdated.is_some_and(|position| !row[position].is_null()) {
            return Ok(None);
        }
        let mut projected = Vec::with_capacity(self.sources.len());
        for (source, column) in self.sources.iter().zip(&self.target.columns) {
            let mut value = match source {
                ResolvedSource::Position(position) => row[*position].clone(),
                ResolvedSource::Constant(value) => Value::clone(value),
            };
            if column.not_null && value.is_null() {
                let table = &self.target.name;
                let message = format!(
                    "null value in column \"{}\" of relation \"{table}\" violates not-null constraint",
                    column.name
                );
                return Err(Error::new(ErrorKind::NotNullViolation, message).table(table).column(&column.name));
            }
            value.widen_to(&column.ty);
            projected.push(value);
        }
        Ok(Some(projected))
    }
}

impl Table {
    /// Returns the rekey in progress.
    pub fn rekey(&self) -> Option<&Rekey> {
        self.repartitioning.in_progress.as_ref()?.rekey.as_deref()
    }

    /// Returns true if the table has been [emptied](RekeyStep::Seal) for the commands of a statement.
    pub fn has_sealed_rekey(&self) -> bool {
        self.rekey().is_some_and(|rekey| rekey.is_sealed)
    }

    /// Returns `None` unless a rekey is in progress.
    ///
    /// # Errors
    /// `Internal` if the table lacks one of the sources.
    pub fn rekey_projection(&self) -> Result<Option<RekeyProjection<'_>>> {
        let Some(rekey) = self.rekey() else { return Ok(None) };
        let missing = || Error::internal(format!("table \"{}\" lacks a column that its targets need", self.name));
        let mut sources = Vec::with_capacity(rekey.sources.len());
        for source in &rekey.sources {
            sources.push(match source {
                ColumnSource::Column(id) => ResolvedSource::Position(self.position(*id).ok_or_else(missing)?),
                ColumnSource::Constant(value) => ResolvedSource::Constant(value),
            });
        }
        let outdated = self.shadows.as_deref().and_then(|shadows| self.position(shadows.outdated));
        Ok(Some(RekeyProjection { target: &rekey.target, sources, outdated }))
    }
}
