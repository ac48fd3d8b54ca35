//! Garbage collection of unreferenced blobs and of objects left by abandoned uploads. A blob consists of a row in the
//! blobs table and a stored object that holds its bytes.
//!
//! Invariants: a blob's row is deleted before its object, so the object of every row exists. A row is deleted only if
//! it is unreferenced while locked, so the delete never cascades. A blob that was uploaded or found unreferenced less
//! than a day ago is retained, because a reference may be about to be added. If no table references blobs at all, no
//! rows are deleted, because the IDs may be stored elsewhere.

use super::batch::{finish_transaction, parse_internal, run};
use crate::clock;
use crate::ddl::quoted;
use crate::pg::functions::definitions::quote_ident;
use crate::session::{EngineShared, SqlSession};
use atoll_model::{
    BLOBS_TABLE, BOOTSTRAP_ROLE, Blob, Catalog, Error, ErrorKind, RelationId, Result, Row, SqlType, Value,
};
use atoll_ports::objects::ObjectStore;
use atoll_ports::session::ObjectStoreRef;
use atoll_ports::verify::{Finding, FindingKind};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::Arc;
use std::time::Duration;

/// Interval between sweeps.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// Grace period for unreferenced rows, in microseconds. Objects without a row have a longer one, because some stores
/// use the start of the upload as an object's timestamp.
const ROW_GRACE_MICROS: i64 = 86_400_000_000;
const OBJECT_GRACE_MICROS: i64 = 7 * ROW_GRACE_MICROS;

/// Rows per transaction, and objects per lookup.
const PAGE_SIZE: usize = 1000;

/// Deletes unreferenced blobs and orphaned objects.
pub(super) async fn sweep(engine: Arc<EngineShared>) {
    let swept = async {
        if !may_sweep(&engine).await? {
            return Ok(());
        }
        let mut after_id = String::new();
        while let Some(last) = sweep_rows(&engine, &after_id).await? {
            after_id = last;
        }
        remove_objects(&engine).await
    };
    if let Err(error) = swept.await {
        tracing::warn!(%error, "could not remove unreferenced blobs");
    }
}

/// Returns false if a server on a copy of the data directory may be using the same object store.
async fn may_sweep(engine: &Arc<EngineShared>) -> Result<bool> {
    let catalog = engine.cluster.catalog();
    let site = catalog.object_store().filter(|_| catalog.table(BLOBS_TABLE).is_some());
    let (Some(site), Some(directory)) = (site, engine.cluster.data_directory()) else { return Ok(true) };
    let store = engine.objects(ObjectStoreRef::Site(Some(site)))?;
    super::blob_presence::may_sweep(&*store, directory, clock::now()).await
}

fn session(engine: &Arc<EngineShared>, blobs: RelationId) -> Result<Box<SqlSession>> {
    engine.internal_session(BOOTSTRAP_ROLE, blobs, "blobs")
}

/// Returns an SQL condition that is true for unreferenced blobs, or `None` if no table references blobs.
fn unreferenced_condition(catalog: &Catalog, blobs: RelationId) -> Option<String> {
    let mut conditions = vec![];
    for table in catalog.tables.values() {
        for key in table.foreign_keys.iter().filter(|key| key.parent == blobs) {
            let column = table.columns.iter().find(|column| key.columns == [column.id])?;
            let (name, column) = (quoted(&table.name), quote_ident(&column.name));
            conditions.push(format!("NOT EXISTS (SELECT 1 FROM {name} AS child WHERE child.{column} = blob.id)"));
        }
    }
    (!conditions.is_empty()).then(|| conditions.join(" AND "))
}

/// Sweeps the next page of rows in ID order. Returns the last ID, or `None` at the end.
async fn sweep_rows(engine: &Arc<EngineShared>, after_id: &str) -> Result<Option<String>> {
    let Some(blobs) = engine.cluster.catalog().table(BLOBS_TABLE).map(|table| table.id) else { return Ok(None) };
    let table = quoted(BLOBS_TABLE);
    let text = |text: &str| (SqlType::Text, Value::Text(text.to_owned()));
    let time = |time| (SqlType::TimestampTz(None), Value::TimestampTz(time));
    let find = format!("SELECT id FROM {table} WHERE id > $1 ORDER BY id LIMIT {PAGE_SIZE}");
    let mut lookup_session = session(engine, blobs)?;
    let page = run(&mut *lookup_session, parse_internal(&find)?, &[text(after_id)]).await;
    let Some(last) =
        finish_transaction(lookup_session, page).await?.rows.into_iter().next_back().map(|row| blob_from_row(row).id)
    else {
        return Ok(None);
    };
    let id_range_condition = "id > $1 AND id <= $2";
    let ids = [text(after_id), text(&last)];
    let unreferenced = unreferenced_condition(&engine.cluster.catalog(), blobs);
    let is_used = unreferenced.as_ref().map_or_else(|| "TRUE".to_owned(), |unused| format!("NOT ({unused})"));
    let mut updates = vec![(
        format!(
            "UPDATE {table} AS blob SET unused_since = NULL WHERE {id_range_condition} AND unused_since IS NOT NULL AND {is_used}"
        ),
        ids.to_vec(),
    )];
    if let Some(unused) = &unreferenced {
        updates.push((
            format!(
                "UPDATE {table} AS blob SET unused_since = $3 WHERE {id_range_condition} AND unused_since IS NULL AND {unused}"
            ),
            [ids.as_slice(), &[time(clock::now())]].concat(),
        ));
    }
    for (statement, parameters) in updates {
        let mut mark_session = session(engine, blobs)?;
        let result = run(&mut *mark_session, parse_internal(&statement)?, &parameters).await;
        finish_transaction(mark_session, result.map(drop)).await?;
    }
    let mut delete_session = session(engine, blobs)?;
    let expiry_parameters = [ids.as_slice(), &[time(clock::now() - ROW_GRACE_MICROS)]].concat();
    let result = remove_rows(engine, &mut delete_session, blobs, id_range_condition, &expiry_parameters).await;
    for blob in finish_transaction(delete_session, result).await?.into_iter().map(blob_from_row) {
        let removed = async { engine.objects(ObjectStoreRef::Blob(&blob))?.remove(&blob.object).await };
        if let Err(error) = removed.await {
            // A later sweep removes the object as an orphan.
            tracing::warn!(object = blob.object, %error, "could not remove unreferenced object");
        }
    }
    Ok(Some(last))
}

/// Deletes the rows in a page whose grace period has expired and that are still unreferenced.
async fn remove_rows(
    engine: &Arc<EngineShared>,
    session: &mut SqlSession,
    blobs: RelationId,
    id_range_condition: &str,
    expiry_parameters: &[(SqlType, Value)],
) -> Result<Vec<Row>> {
    let table = quoted(BLOBS_TABLE);
    let expired_condition = format!("{id_range_condition} AND unused_since < $3");
    // Skip rows that a transaction has locked in order to reference them. Locking the rest blocks new references.
    let lock = format!("SELECT id FROM {table} WHERE {expired_condition} FOR UPDATE SKIP LOCKED");
    let locked = run(session, parse_internal(&lock)?, expiry_parameters).await?.rows;
    // Read the catalog after locking, so that it includes every table that can reference these rows.
    let Some(unused) = unreferenced_condition(&engine.cluster.catalog(), blobs).filter(|_| !locked.is_empty()) else {
        return Ok(vec![]);
    };
    let ids = locked.into_iter().filter_map(|mut row| row.pop()).collect();
    let ids = (SqlType::Array(Box::new(SqlType::Text)), Value::Array(ids));
    let delete = format!(
        "DELETE FROM {table} AS blob WHERE {expired_condition} AND id = ANY ($4) AND {unused} RETURNING id, object, site, bytes"
    );
    Ok(run(session, parse_internal(&delete)?, &[expiry_parameters, &[ids]].concat()).await?.rows)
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
    let Some(blobs) = engine.cluster.catalog().table(BLOBS_TABLE).map(|table| table.id) else { return Ok(None) };
    let statement = format!(
        "SELECT id, object, site, bytes FROM {} WHERE id > $1 ORDER BY id LIMIT {PAGE_SIZE}",
        quoted(BLOBS_TABLE)
    );
    let mut lookup_session = session(engine, blobs)?;
    let result =
        run(&mut *lookup_session, parse_internal(&statement)?, &[(SqlType::Text, Value::Text(after_id))]).await;
    let rows: Vec<Blob> =
        finish_transaction(lookup_session, result).await?.rows.into_iter().map(blob_from_row).collect();
    let Some(last) = rows.last().map(|blob| blob.id.clone()) else { return Ok(None) };
    let mut findings = vec![];
    for blob in rows {
        let (kind, detail) = match read_last_byte(engine, &blob).await {
            Ok(()) => continue,
            Err(error) if error.kind() == ErrorKind::NoRow => {
                (FindingKind::Missing, format!("object {} does not exist", blob.object))
            }
            Err(error) if error.kind() == ErrorKind::Io => (FindingKind::Unreadable, error.to_string()),
            Err(error) => return Err(error),
        };
        let object = Some(format!("(id)=({})", blob.id));
        let (table, site) = (Some(BLOBS_TABLE.to_owned()), blob.site.unwrap_or_default());
        findings.push(Finding { table, fragment: None, site, kind, object, rows: Some(1), detail });
    }
    Ok(Some((findings, last)))
}

/// Reads the last byte of a blob, which shows that the object is complete.
async fn read_last_byte(engine: &Arc<EngineShared>, blob: &Blob) -> Result<()> {
    let store = engine.objects(ObjectStoreRef::Blob(blob))?;
    store.read(&blob.object, blob.bytes.saturating_sub(1)..blob.bytes).await?.try_for_each(|_| async { Ok(()) }).await
}

/// Builds a [`Blob`] from a row of ID, object, site and size. Trailing columns may be omitted.
fn blob_from_row(row: Row) -> Blob {
    let mut values = row.into_iter();
    let mut text = || match values.next() {
        Some(Value::Text(text)) => Some(text),
        _ => None,
    };
    let (id, object, site) = (text().unwrap_or_default(), text().unwrap_or_default(), text());
    let bytes = values.next().and_then(|bytes| u64::try_from(bytes.as_i64()?).ok()).unwrap_or_default();
    Blob { id, bytes, media_type: String::new(), object, site }
}

/// Deletes objects that have no row, both from the object store and from the local files written before the object
/// store was configured.
async fn remove_objects(engine: &Arc<EngineShared>) -> Result<()> {
    let catalog = engine.cluster.catalog();
    let Some(blobs) = catalog.table(BLOBS_TABLE).map(|table| table.id) else { return Ok(()) };
    for site in [None].into_iter().chain(catalog.object_store().map(Some)) {
        if site.is_some() || engine.cluster.nodes().is_empty() {
            remove_orphaned_objects_in(engine, blobs, &*engine.objects(ObjectStoreRef::Site(site))?).await?;
        }
    }
    Ok(())
}

async fn remove_orphaned_objects_in(
    engine: &Arc<EngineShared>,
    blobs: RelationId,
    store: &dyn ObjectStore,
) -> Result<()> {
    let cutoff = clock::now() - OBJECT_GRACE_MICROS;
    // Objects with other names were not written by Atoll.
    let is_leftover = move |name: &str, written: i64| written < cutoff && is_blob_object(name);
    let candidates = store.list().try_filter(|entry| std::future::ready(is_leftover(&entry.name, entry.written_at)));
    let mut candidates = candidates.try_chunks(PAGE_SIZE);
    let statement = format!("SELECT object FROM {} WHERE object = ANY ($1)", quoted(BLOBS_TABLE));
    while let Some(entries) = candidates.try_next().await.map_err(|error| error.1)? {
        let names = entries.iter().map(|entry| Value::Text(entry.name.clone())).collect();
        let names = (SqlType::Array(Box::new(SqlType::Text)), Value::Array(names));
        let mut lookup_session = session(engine, blobs)?;
        let result = run(&mut *lookup_session, parse_internal(&statement)?, &[names]).await;
        let referenced = finish_transaction(lookup_session, result).await?.rows;
        for entry in entries {
            if !referenced.iter().any(|row| row.first() == Some(&Value::Text(entry.name.clone()))) {
                store.remove(&entry.name).await?;
            }
        }
    }
    Ok(())
}

/// Returns true if `name` has the form of a complete or partial blob upload.
fn is_blob_object(name: &str) -> bool {
    let name = name.strip_suffix(".part").unwrap_or(name);
    name.len() == 32 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_only_blob_object_names() {
        let blob_name = "5825e78b855ab2837bead3f6338996ec";
        assert!(is_blob_object(blob_name) && is_blob_object(&format!("{blob_name}.part")));
        for other in ["holiday.jpg", "5825E78B855AB2837BEAD3F6338996EC", &blob_name[1..], ""] {
            assert!(!is_blob_object(other), "{other}");
        }
    }
}
