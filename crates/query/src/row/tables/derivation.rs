//! Computes the hidden values of an index for a site, which has neither a catalog nor a session.
//!
//! Invariant: the values are those that a statement stores, and errors depend only on the row.

use super::index_keys::{hidden_value, read_columns};
use crate::datums;
use crate::schema::{DEFINITION_SETTINGS, bind_index};
use atoll_model::datetime::XmlInput;
use atoll_model::derived_values::Derivation;
use atoll_model::{Column, Error, ErrorKind, Index, Result, Table, Value};
use atoll_sql::algebra::{ComputedIndex, Expr};
use atoll_sql::eval::{evaluate_row, is_true_for_row};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Datum, Settings, TimestampTz, Type};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

/// The number of times that the expressions may check for an interrupt in one row. Nothing can cancel a site's read.
const MAX_INTERRUPT_CHECKS: u32 = 1 << 20;

/// The expressions compute new values.
static SETTINGS: LazyLock<Settings> =
    LazyLock::new(|| Settings { xml_input: XmlInput::Content, ..DEFINITION_SETTINGS.clone() });

struct IndexDerivation {
    index: Index,
    bound: ComputedIndex,
    positions: Vec<usize>,
    inputs: Vec<Input>,
}

/// A column that the expressions read.
struct Input {
    /// Its number among the visible columns.
    number: usize,
    column: Column,
    ty: Type,
}

/// Implements [`BindDerivation`](atoll_model::derived_values::BindDerivation).
///
/// # Errors
/// Those of the binder, if the index needs an object of the catalog.
pub fn bind_derivation(table: &Table, index: &Index) -> Result<Arc<dyn Derivation>> {
    let (row, bound) = bind_index(table, index, &DEFINITION_SETTINGS)?;
    let visible = datums::visible_positions(table);
    let mut positions = Vec::new();
    let mut inputs = Vec::new();
    for number in read_columns(&bound) {
        positions.push(visible[number]);
        inputs.push(Input {
            number,
            column: table.columns[visible[number]].clone(),
            ty: row.columns[number].ty.clone(),
        });
    }
    Ok(Arc::new(IndexDerivation { index: index.clone(), bound, positions, inputs }))
}

impl Derivation for IndexDerivation {
    fn inputs(&self) -> &[usize] {
        &self.positions
    }

    fn derive(&self, values: Vec<Value>) -> Result<Vec<Value>> {
        let mut row = vec![Datum::Null; self.inputs.last().map_or(0, |input| input.number + 1)];
        for (input, value) in self.inputs.iter().zip(values) {
            row[input.number] = datums::from_column(value, &input.column, &input.ty)?;
        }
        let environment = BoundedEnvironment::default();
        // A guard is NULL for a row whose partition key is NULL. The partition's own condition must not see that row.
        if let Some(predicate) = &self.bound.predicate
            && !is_true_for_row(predicate, &row, &environment)?
        {
            return Ok(vec![Value::Null; self.index.hidden.len()]);
        }
        let evaluate = |expr: &Expr| evaluate_row(expr, &row, &environment);
        let keys = self.bound.keys.iter().map(|key| evaluate(key.collation_key.as_ref().unwrap_or(&key.expr)));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        self.index.hidden.iter().map(|(_, content)| hidden_value(&self.index, &self.bound, *content, &keys)).collect()
    }
}

/// The environment of immutable functions. It limits their work instead of their time.
#[derive(Default)]
struct BoundedEnvironment {
    interrupt_checks: AtomicU32,
}

impl Environment for BoundedEnvironment {
    fn settings(&self) -> &Settings {
        &SETTINGS
    }

    fn statement_time(&self) -> TimestampTz {
        SETTINGS.now
    }

    fn clock_time(&self) -> TimestampTz {
        SETTINGS.now
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn set_seed(&self, _: u64) {}

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.interrupt_checks.fetch_add(1, Ordering::Relaxed) < MAX_INTERRUPT_CHECKS {
            return Ok(());
        }
        Err(Error::new(ErrorKind::ProgramLimit, "the expression of an index takes too long for one row"))
    }
}
