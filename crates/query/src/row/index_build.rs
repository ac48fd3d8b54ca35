//! Computes the hidden columns of a new index for the existing rows. Writing them adds the index's entries.
//!
//! Invariant: the table is locked against writers, and the transaction sees its latest rows.

use super::RunContext;
use super::computed::Computer;
use super::plan::{BindOptions, RowPlan};
use crate::access::Identity;
use crate::rows;
use crate::schema::Definitions;
use atoll_model::{Error, ErrorKind, Index, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::site::{KeyRange, LockMode, LockWait, RowChange, ScanRequest};
use atoll_sql::syntax::tree::{Query, Select};
use futures::TryStreamExt;
use std::ops::Bound;
use std::sync::Arc;

const CHUNK_ROWS: usize = 1024;

/// Brings the hidden columns of an index up to date.
///
/// # Errors
/// Those of the index's expressions, a violation of its constraint, and 40001 if the snapshot lacks committed rows.
pub async fn build_index(
    cx: &RunContext,
    definitions: &Arc<Definitions>,
    identity: &Identity,
    table: &Arc<Table>,
    index: &Index,
) -> Result<()> {
    cx.txn.lock_definitions(std::slice::from_ref(table)).await?;
    cx.txn.check_sees_all_rows(table).await?;
    let plan = RowPlan::bind(&Query::from(Select::default()).into(), definitions, identity, BindOptions::default())?;
    let computer = Computer::new(&plan, cx, table)?;
    for position in 0..table.fragments.len() {
        let mut chunks = Chunks { fragment: FragmentRef { table: table.clone(), position }, after: None };
        while let Some(old) = chunks.next(&*cx.txn).await? {
            let mut new = old.clone();
            computer.fill(std::slice::from_ref(index), &mut new).await?;
            let changed = old.into_iter().zip(&new).filter(|(old, new)| old != *new);
            let (keys, changes): (Vec<_>, Vec<_>) =
                changed.map(|(old, new)| (table.key_of(new), RowChange::Update { old, new: new.clone() })).unzip();
            if keys.is_empty() {
                continue;
            }
            cx.txn.lock(&chunks.fragment, &keys, LockMode::NoKeyExclusive, LockWait::Wait).await?;
            if let Err(error) = cx.txn.write(table, changes).await {
                return Err(creation_error(computer.with_declared_key(error, &new).await, table, index));
            }
        }
    }
    Ok(())
}

/// Reads a fragment with one scan for each chunk, so that no scan is open during a write.
struct Chunks {
    fragment: FragmentRef,
    after: Option<Vec<Value>>,
}

impl Chunks {
    async fn next(&mut self, txn: &dyn Transaction) -> Result<Option<Vec<Row>>> {
        let table = &self.fragment.table;
        let request = ScanRequest {
            columns: (0..table.columns.len()).collect(),
            index: None,
            range: KeyRange { lower: self.after.take().map_or(Bound::Unbounded, Bound::Excluded), ..KeyRange::ALL },
            reverse: false,
            limit: Some(CHUNK_ROWS),
            batch_size: CHUNK_ROWS,
        };
        let types: Vec<SqlType> = table.columns.iter().map(|column| column.ty.clone()).collect();
        let (mut batches, mut chunk) = (txn.scan(&self.fragment, request)?.1, Vec::new());
        while let Some(batch) = batches.try_next().await? {
            chunk.extend(rows::from_batch(&batch, &types)?);
        }
        self.after = chunk.last().map(|row| table.key_of(row));
        Ok(self.after.is_some().then_some(chunk))
    }
}

/// Words a violation as PostgreSQL does while it builds an index.
fn creation_error(error: Error, table: &Table, index: &Index) -> Error {
    let (object, written, built) = match error.kind() {
        ErrorKind::UniqueViolation => ("unique index", ") already exists.", ") is duplicated."),
        ErrorKind::ExclusionViolation => ("exclusion constraint", " with existing key", " with key"),
        _ => return error,
    };
    let renamed = Error::new(error.kind(), format!("could not create {object} \"{}\"", index.name));
    let renamed = renamed.constraint(&index.name).table(table.name.as_str());
    error.detail_text().into_iter().fold(renamed, |error, detail| error.detail(detail.replace(written, built)))
}
