//! Blob metadata rows, which the front end writes after it has stored the blob's bytes.
//!
//! Invariant: the sweeper, which deletes unreferenced blobs, retains a blob for a day after it is returned to a client.
//! This holds whether or not the blob already existed.

use super::SqlSession;
use crate::clock;
use atoll_model::{BLOBS_TABLE, Blob, CatalogCommand, Error, ErrorKind, Result, Row, Site, Table, Value};
use atoll_ports::cluster::{FragmentRef, TableLock};
use atoll_ports::site::RowChange;

/// The position of the `unused_since` column in the blobs table.
const UNUSED_SINCE: usize = 6;

impl SqlSession {
    pub(super) async fn write_blob(
        &mut self,
        blob: &Blob,
        site: Option<&Site>,
        lost_blob: Option<&Blob>,
    ) -> Result<Option<Blob>> {
        if lost_blob.is_none()
            && let Some((existing, true)) = self.lookup_blob(&blob.id).await?
        {
            // Return without locking, to avoid waiting for transactions that reference the blob.
            return Ok(Some(existing));
        }
        let txn = self.transaction()?;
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
        if blob.site.is_some() && catalog.object_store() != site {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "blob storage site changed during the upload")
                .hint("Retry the upload."));
        }
        let Some((_, old)) = txn.find_unique(table, None, &[Value::Text(blob.id.clone())]).await? else {
            txn.write(table, vec![RowChange::Insert(blob_to_row(blob))]).await?;
            return Ok(None);
        };
        let existing = blob_from_row(table, old.clone())?;
        if lost_blob.is_some_and(|lost_blob| lost_blob.object == existing.object) {
            txn.write(table, vec![RowChange::Update { old, new: blob_to_row(blob) }]).await?;
            return Ok(None);
        }
        if !old[UNUSED_SINCE].is_null() {
            let mut new = old.clone();
            new[UNUSED_SINCE] = Value::Null;
            txn.write(table, vec![RowChange::Update { old, new }]).await?;
        }
        Ok(Some(existing))
    }

    pub(super) async fn read_blob(&mut self, id: &str) -> Result<Option<Blob>> {
        Ok(self.lookup_blob(id).await?.map(|(blob, _)| blob))
    }

    /// Looks up a blob. The flag in the result is true if the sweeper has not marked the blob as unused.
    async fn lookup_blob(&mut self, id: &str) -> Result<Option<(Blob, bool)>> {
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        let catalog = txn.catalog();
        let Some(table) = catalog.table(BLOBS_TABLE) else { return Ok(None) };
        let fragment = FragmentRef { table: table.clone(), position: 0 };
        let Some(row) = txn.get(&fragment, &[Value::Text(id.to_owned())]).await? else { return Ok(None) };
        let is_used = row[UNUSED_SINCE].is_null();
        Ok(Some((blob_from_row(table, row)?, is_used)))
    }
}

fn blob_to_row(blob: &Blob) -> Row {
    vec![
        Value::Text(blob.id.clone()),
        crate::rows::number(blob.bytes),
        Value::Text(blob.media_type.clone()),
        Value::TimestampTz(clock::now()),
        Value::Text(blob.object.clone()),
        blob.site.clone().map_or(Value::Null, Value::Text),
        Value::Null,
    ]
}

fn blob_from_row(table: &Table, row: Row) -> Result<Blob> {
    let [id, bytes, media_type, _, object, site, _] = <[Value; 7]>::try_from(row).map_err(|row| {
        Error::internal(format!("row of table \"{}\" has an unexpected number of values: {}", table.name, row.len()))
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
