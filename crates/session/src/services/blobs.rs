//! Blob metadata rows, which the front end writes after it has stored the blob's bytes.
//!
//! Invariant: the sweeper, which deletes unreferenced blobs, retains a blob for a day after it is returned to a client.
//! This holds whether or not the blob already existed.

use crate::shared::EngineShared;
use atoll_model::{BLOBS_TABLE, Blob, CatalogCommand, ColumnMask, Error, ErrorKind, Result, Row, Site, Value, clock};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction, WriteMode};
use atoll_ports::session::ObjectStoreRef;
use atoll_ports::site::{BranchOptions, KeyRange, RowChange};
use atoll_ports::verify::{Finding, FindingKind};
use atoll_query::broker::queue::scan_rows;
use atoll_query::rows;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use std::ops::Bound;
use std::sync::Arc;

/// Number of rows that VERIFY reads per transaction.
const VERIFY_PAGE_SIZE: usize = 1000;

/// The position of the `unused_since` column in the blobs table.
const UNUSED_SINCE: usize = 6;

/// Adds the row of an uploaded blob, or replaces that of `lost_blob`. Returns the existing blob if it has the same ID.
pub(crate) async fn write(
    txn: &Arc<dyn Transaction>,
    blob: &Blob,
    site: Option<&Site>,
    lost_blob: Option<&Blob>,
) -> Result<Option<Blob>> {
    if lost_blob.is_none()
        && let Some((existing, true)) = lookup(txn, &blob.id).await?
    {
        // Return without locking, to avoid waiting for transactions that reference the blob.
        return Ok(Some(existing));
    }
    if txn.catalog().table(BLOBS_TABLE).is_none() {
        txn.apply(CatalogCommand::CreateBlobs).await?;
    }
    let no_table = || Error::internal("table for blobs does not exist");
    txn.lock_table(txn.catalog().table(BLOBS_TABLE).ok_or_else(no_table)?, TableLock::Write).await?;
    // The table lock keeps the object store's site from being dropped, because dropping that site checks this
    // table's rows.
    txn.begin_statement().await?;
    let catalog = txn.catalog();
    let table = catalog.table(BLOBS_TABLE).ok_or_else(no_table)?;
    if blob.site.is_some() && catalog.services().object_store() != site {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "blob storage site changed during the upload")
            .hint("Retry the upload."));
    }
    let Some((_, old)) = txn.find_unique(table, None, &[Value::Text(blob.id.clone())]).await? else {
        txn.write(table, vec![RowChange::Insert(to_row(blob))], WriteMode::Plain).await?;
        return Ok(None);
    };
    let existing = from_row(old.clone())?;
    if lost_blob.is_some_and(|lost_blob| lost_blob.object == existing.object) {
        txn.write(table, vec![RowChange::Update { old, new: to_row(blob) }], WriteMode::Plain).await?;
        return Ok(None);
    }
    if !old[UNUSED_SINCE].is_null() {
        let mut new = old.clone();
        new[UNUSED_SINCE] = Value::Null;
        txn.write(table, vec![RowChange::Update { old, new }], WriteMode::Plain).await?;
    }
    Ok(Some(existing))
}

/// Returns the blob with the given ID.
pub(crate) async fn read(txn: &Arc<dyn Transaction>, id: &str) -> Result<Option<Blob>> {
    Ok(lookup(txn, id).await?.map(|(blob, _)| blob))
}

/// Looks up a blob. The flag in the result is true if the sweeper has not marked the blob as unused.
async fn lookup(txn: &Arc<dyn Transaction>, id: &str) -> Result<Option<(Blob, bool)>> {
    txn.begin_statement().await?;
    let catalog = txn.catalog();
    let Some(table) = catalog.table(BLOBS_TABLE) else { return Ok(None) };
    let fragment = FragmentRef { table: table.clone(), position: 0 };
    let key = [Value::Text(id.to_owned())];
    let Some(row) = txn.get(&fragment, &key, ColumnMask::ALL, ColumnMask::ALL).await? else { return Ok(None) };
    let is_used = row[UNUSED_SINCE].is_null();
    Ok(Some((from_row(row)?, is_used)))
}

/// Reports blobs whose bytes are missing or unreadable, for VERIFY.
pub(crate) fn find_missing(engine: Arc<EngineShared>) -> BoxStream<'static, Result<Finding>> {
    let pages = stream::try_unfold((engine, String::new()), |(engine, after_id)| async move {
        let page = find_missing_after(&engine, after_id).await?;
        Ok::<_, Error>(page.map(|(findings, last)| (stream::iter(findings.into_iter().map(Ok)), (engine, last))))
    });
    pages.try_flatten().boxed()
}

/// Verifies the next page of rows. Returns the findings and the last ID that was checked.
async fn find_missing_after(engine: &Arc<EngineShared>, after_id: String) -> Result<Option<(Vec<Finding>, String)>> {
    let rows = read_page(engine, after_id).await?;
    let Some(last) = rows.last().map(|blob| blob.id.clone()) else { return Ok(None) };
    let mut findings = vec![];
    for blob in rows {
        let (kind, detail) = match read_for_verification(engine, &blob).await {
            Ok(()) => continue,
            Err(error) if error.kind() == ErrorKind::NoRow => {
                (FindingKind::Missing, format!("object {} does not exist", blob.object))
            }
            Err(error) if matches!(error.kind(), ErrorKind::Io | ErrorKind::DataCorrupted) => {
                (FindingKind::Unreadable, error.to_string())
            }
            Err(error) => return Err(error),
        };
        let object = Some(format!("(id)=({})", blob.id));
        let table = Some(BLOBS_TABLE.to_owned());
        let site = blob.site.unwrap_or_default();
        findings.push(Finding { table, fragment: None, site, kind, object, rows: Some(1), detail });
    }
    Ok(Some((findings, last)))
}

/// Reads the next blobs in ID order, in a transaction of its own.
async fn read_page(engine: &EngineShared, after_id: String) -> Result<Vec<Blob>> {
    if engine.cluster.catalog().table(BLOBS_TABLE).is_none() {
        return Ok(vec![]);
    }
    let txn = engine.cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await?;
    let Some(table) = txn.catalog().table(BLOBS_TABLE).cloned() else { return Ok(vec![]) };
    let range = KeyRange { lower: Bound::Excluded(vec![Value::Text(after_id)]), upper: Bound::Unbounded };
    let rows = scan_rows(&txn, &table, 0, range, Some(VERIFY_PAGE_SIZE)).await?;
    rows.into_iter().map(from_row).collect()
}

/// Reads all of a blob in a local file. A bucket has its own checksums, so there the last byte suffices to show that the
/// object is complete.
async fn read_for_verification(engine: &Arc<EngineShared>, blob: &Blob) -> Result<()> {
    let store = engine.objects(ObjectStoreRef::Blob(blob))?;
    let start = if blob.site.is_none() { 0 } else { blob.bytes.saturating_sub(1) };
    store.read(&blob.object, start..blob.bytes).await?.try_for_each(|_| async { Ok(()) }).await
}

fn to_row(blob: &Blob) -> Row {
    vec![
        Value::Text(blob.id.clone()),
        rows::number(blob.bytes),
        Value::Text(blob.media_type.clone()),
        Value::TimestampTz(clock::now()),
        Value::Text(blob.object.clone()),
        blob.site.clone().map_or(Value::Null, Value::Text),
        Value::Null,
    ]
}

/// Decodes a row of the blobs table.
pub(crate) fn from_row(row: Row) -> Result<Blob> {
    let [id, bytes, media_type, _, object, site, _] = <[Value; 7]>::try_from(row).map_err(|row| {
        Error::internal(format!("row of table \"{BLOBS_TABLE}\" has an unexpected number of values: {}", row.len()))
    })?;
    let text = |value: Value| match value {
        Value::Text(text) => Some(text),
        _ => None,
    };
    let (Some(id), Some(media_type), Some(object)) = (text(id), text(media_type), text(object)) else {
        return Err(Error::internal("blob row has a NULL in a required column"));
    };
    let bytes = bytes.as_i64().and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or_default();
    Ok(Blob { id, bytes, media_type, object, site: text(site) })
}
