//! Garbage collection of unreferenced blobs and of objects left by abandoned uploads. A blob consists of a row in the
//! blobs table and a stored object that holds its bytes.
//!
//! Invariants: a blob's row is deleted before its object, so the object of every row exists. A row is deleted only if
//! it is unreferenced while locked, so the delete never cascades. A blob that was uploaded or found unreferenced less
//! than a day ago is retained, because a reference may be about to be added. If no table references blobs at all, no
//! rows are deleted, because the IDs may be stored elsewhere.

use super::internal::{Parameter, compare, finish_transaction, first_rows, run, run_and_commit, time};
use super::rounds::next_round;
use crate::ddl::{public_name, table_name};
use crate::services::blobs::from_row;
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::{BLOBS_TABLE, BOOTSTRAP_ROLE, Blob, Catalog, RelationId, Result, SqlType, Value, clock};
use atoll_ports::objects::ObjectStore;
use atoll_ports::session::ObjectStoreRef;
use atoll_ports::supervisor::JobHandle;
use atoll_sql::syntax::tree::{Dml, Expr, ExprKind, Literal, LockStrength, LockWait, LockingClause, Query};
use atoll_sql::syntax::{build, parse_expression};
use futures::TryStreamExt as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// Grace period for unreferenced rows, in microseconds. Objects without a row have a longer one, because some stores
/// use the start of the upload as an object's timestamp.
const ROW_GRACE_MICROS: i64 = 86_400_000_000;
const OBJECT_GRACE_MICROS: i64 = 7 * ROW_GRACE_MICROS;

/// Rows per transaction, and objects per lookup.
const PAGE_SIZE: usize = 1000;

/// The alias of the blobs table in the statements that change it.
const BLOB: &str = "blob";

/// Runs while this node is the coordinator.
pub(super) async fn run_sweeps(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(&engine, delay).await {
        delay = job.record_round(Box::pin(sweep(&engine)).await, SWEEP_INTERVAL);
    }
}

/// Deletes unreferenced blobs and orphaned objects.
async fn sweep(engine: &Arc<EngineShared>) -> Result<()> {
    if !may_sweep(engine).await? {
        return Ok(());
    }
    let mut after_id = String::new();
    while let Some(last) = sweep_rows(engine, &after_id).await? {
        after_id = last;
    }
    remove_objects(engine).await
}

/// Returns false if a server on a copy of the data directory may be using the same object store.
async fn may_sweep(engine: &Arc<EngineShared>) -> Result<bool> {
    let catalog = engine.cluster.catalog();
    let site = catalog.services().object_store().filter(|_| catalog.table(BLOBS_TABLE).is_some());
    let (Some(site), Some(directory)) = (site, engine.cluster.data_directory()) else { return Ok(true) };
    let store = engine.objects(ObjectStoreRef::Site(Some(site)))?;
    super::blob_presence::may_sweep(&*store, directory, clock::now()).await
}

/// Returns the time before which the grace period has ended. Nothing expires just after a jump of the clock.
fn cutoff(engine: &EngineShared, grace_micros: i64) -> i64 {
    engine.clock.now().map_or(0, |now| now - grace_micros)
}

fn session(engine: &Arc<EngineShared>, blobs: RelationId) -> Result<SqlSession> {
    SqlSession::internal(engine, BOOTSTRAP_ROLE, blobs, "blobs")
}

/// Returns an SQL condition that is true for unreferenced blobs, or `None` if no table references blobs.
fn unreferenced_condition(catalog: &Catalog, blobs: RelationId) -> Option<Expr> {
    let mut conditions = vec![];
    for table in catalog.tables().values() {
        for key in table.foreign_keys.iter().filter(|key| key.parent == blobs) {
            let column = table.columns.iter().find(|column| key.columns == [column.id])?;
            let child = build::aliased_table(table_name(catalog, &table.name), "child");
            let references =
                build::binary(build::qualified_column("child", &column.name), "=", build::qualified_column(BLOB, "id"));
            conditions.push(build::not(build::exists(build::select([build::integer(1)], child, Some(references)))));
        }
    }
    (!conditions.is_empty()).then(|| build::and(conditions))
}

/// Builds a query for one column of the blobs that satisfy a condition.
fn select(column: &str, condition: Expr) -> Query {
    build::select([build::column(column)], build::table(public_name(BLOBS_TABLE)), Some(condition))
}

/// Restricts conditions to the page of IDs after `$1` and up to `$2`.
fn in_page(conditions: impl IntoIterator<Item = Expr>) -> Expr {
    build::and([compare("id", ">", 1), compare("id", "<=", 2)].into_iter().chain(conditions))
}

fn set_unused_since(value: Expr, condition: Expr) -> Dml {
    let mut update =
        build::update(public_name(BLOBS_TABLE), vec![build::assignment("unused_since", value)], Some(condition));
    update.target.alias = Some(BLOB.into());
    update.into()
}

/// Sweeps the next page of rows in ID order. Returns the last ID, or `None` at the end.
async fn sweep_rows(engine: &Arc<EngineShared>, after_id: &str) -> Result<Option<String>> {
    let Some(blobs) = engine.cluster.catalog().table(BLOBS_TABLE).map(|table| table.id) else { return Ok(None) };
    let text = |text: &str| (SqlType::Text, Value::Text(text.to_owned()));
    let find = first_rows(select("id", compare("id", ">", 1)), &["id"], PAGE_SIZE);
    let mut page = run_and_commit(session(engine, blobs)?, find.into(), &[text(after_id)]).await?;
    let Some(Value::Text(last)) = page.pop().and_then(|mut row| row.pop()) else { return Ok(None) };
    let ids = [text(after_id), text(&last)];
    let unreferenced = unreferenced_condition(&engine.cluster.catalog(), blobs);
    let is_used = unreferenced.clone().map_or_else(|| build::boolean(true), build::not);
    let is_used_again = in_page([build::is_not_null(build::column("unused_since")), is_used]);
    let unmark = set_unused_since(ExprKind::Literal(Literal::Null).into(), is_used_again);
    run_and_commit(session(engine, blobs)?, unmark, &ids).await?;
    if let Some(unused) = unreferenced {
        let mark =
            set_unused_since(build::parameter(3), in_page([build::is_null(build::column("unused_since")), unused]));
        run_and_commit(session(engine, blobs)?, mark, &[ids.as_slice(), &[time(clock::now())]].concat()).await?;
    }
    let mut delete_session = session(engine, blobs)?;
    let expiry_parameters = [ids.as_slice(), &[time(cutoff(engine, ROW_GRACE_MICROS))]].concat();
    let result = remove_rows(engine, &mut delete_session, blobs, &expiry_parameters).await;
    let deleted = finish_transaction(delete_session, result).await?;
    if !deleted.is_empty() {
        // The snapshot of a running backup may still have these rows.
        drop(engine.cluster.backups().lock().await?);
    }
    for blob in deleted {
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
    expiry_parameters: &[Parameter],
) -> Result<Vec<Blob>> {
    let is_expired = in_page([compare("unused_since", "<", 3)]);
    // Skip rows that a transaction has locked in order to reference them. Locking the rest blocks new references.
    let mut lock = select("id", is_expired.clone());
    lock.locking.push(LockingClause { strength: LockStrength::Update, tables: vec![], wait: LockWait::SkipLocked });
    let locked = run(session, lock.into(), expiry_parameters).await?.rows;
    // Read the catalog after locking, so that it includes every table that can reference these rows.
    let Some(unused) = unreferenced_condition(&engine.cluster.catalog(), blobs).filter(|_| !locked.is_empty()) else {
        return Ok(vec![]);
    };
    let ids = locked.into_iter().filter_map(|mut row| row.pop()).collect();
    let ids = (SqlType::Array(Box::new(SqlType::Text)), Value::Array(ids));
    let condition = build::and([is_expired, parse_expression("id = ANY ($4)")?, unused]);
    let mut delete = build::delete(public_name(BLOBS_TABLE), Some(condition));
    delete.target.alias = Some(BLOB.into());
    delete.returning = build::targets([build::star()]);
    let deleted = run(session, delete.into(), &[expiry_parameters, &[ids]].concat()).await?;
    deleted.rows.into_iter().map(from_row).collect()
}

/// Deletes objects that have no row, both from the object store and from the local files written before the object
/// store was configured.
async fn remove_objects(engine: &Arc<EngineShared>) -> Result<()> {
    let catalog = engine.cluster.catalog();
    let Some(blobs) = catalog.table(BLOBS_TABLE).map(|table| table.id) else { return Ok(()) };
    for site in [None].into_iter().chain(catalog.services().object_store().map(Some)) {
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
    let cutoff = cutoff(engine, OBJECT_GRACE_MICROS);
    // Objects with other names were not written by Atoll.
    let is_leftover = move |name: &str, written: i64| written < cutoff && is_blob_object(name);
    let candidates = store.list("").try_filter(|entry| std::future::ready(is_leftover(&entry.name, entry.written_at)));
    let mut candidates = candidates.try_chunks(PAGE_SIZE);
    let find = select("object", parse_expression("object = ANY ($1)")?);
    while let Some(entries) = candidates.try_next().await.map_err(|error| error.1)? {
        let names = entries.iter().map(|entry| Value::Text(entry.name.clone())).collect();
        let names = (SqlType::Array(Box::new(SqlType::Text)), Value::Array(names));
        let referenced = run_and_commit(session(engine, blobs)?, find.clone().into(), &[names]).await?;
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
