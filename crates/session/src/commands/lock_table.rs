//! LOCK, which maps PostgreSQL's eight modes to [`TableLock`], [`SharedLock`] and the locks of readers.
//!
//! Invariants:
//! - Two modes that conflict in PostgreSQL conflict here.
//! - Nothing is locked until the role's privileges on all relations have been checked.

use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{
    DdlLock, Error, ErrorKind, Footprint, NamedObject, RelationId, RelationName, Result, SYSTEM_SCHEMA, Table,
};
use atoll_ports::cluster::{SharedLock, TableLock, Transaction};
use atoll_ports::monitor::LockTarget;
use atoll_ports::site::Isolation;
use atoll_query::authorization::check_lock;
use atoll_query::row::BindOptions;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Dml, QualifiedName, TableLockMode, TableReference};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of times that the names are resolved again because a locked table has changed.
const MAX_ATTEMPTS: u32 = 10;

/// The time that NOWAIT allows for a lock that no session holds. It may have to be recalled from other nodes.
const NO_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A table or view to lock.
struct Target {
    id: RelationId,
    name: RelationName,
    /// `None` for a view.
    table: Option<Arc<Table>>,
    is_temporary: bool,
}

/// Restores a transaction's lock timeout on drop.
struct TimeoutGuard<'a>(&'a dyn Transaction, Duration);

impl Drop for TimeoutGuard<'_> {
    fn drop(&mut self) {
        self.0.set_lock_timeout(self.1);
    }
}

/// Executes LOCK. A lock always covers a table with all its partitions, so ONLY makes no difference.
pub(super) async fn run(
    cx: &StatementContext,
    tables: &[TableReference],
    mode: TableLockMode,
    no_wait: bool,
) -> Result<()> {
    let options = cx.txn.options();
    let lock = match mode {
        // A dump holds this mode for hours, during which a table lock would keep its tables from being split or moved.
        TableLockMode::AccessShare if options.read_only => None,
        TableLockMode::AccessShare | TableLockMode::RowShare | TableLockMode::RowExclusive => Some(TableLock::Write),
        _ => Some(TableLock::Exclusive),
    };
    if matches!(lock, Some(TableLock::Exclusive)) {
        cx.shared.cluster.catalog().check_primary("take a lock stronger than ROW EXCLUSIVE")?;
    }
    let _guard = TimeoutGuard(&*cx.txn, options.lock_timeout);
    if no_wait {
        cx.txn.set_lock_timeout(NO_WAIT_TIMEOUT);
    }
    let can_restart = options.isolation == Isolation::ReadCommitted;
    let mut attempts = 0;
    loop {
        let targets = resolve(cx, tables, mode)?;
        if no_wait && let Some(lock) = lock {
            check_no_holder(cx, &targets, if shared_lock(mode).is_some() { TableLock::Write } else { lock }).await?;
        }
        match lock_all(cx, &targets, mode, lock, no_wait).await {
            Ok(false) if cx.txn.latest_catalog().version() == cx.catalog().version() => return Ok(()),
            // The holder of a lock may have revoked a privilege, or renamed a relation.
            Ok(false) => {
                if can_restart {
                    cx.txn.begin_statement().await?;
                }
                let current = resolve(cx, tables, mode)?;
                if current.iter().map(|target| target.id).eq(targets.iter().map(|target| target.id)) {
                    return Ok(());
                }
            }
            Ok(true) => {}
            Err(error) if can_restart && error.is_before_any_effect() && attempts < MAX_ATTEMPTS => {
                attempts += 1;
                cx.txn.begin_statement().await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns true if the transaction has switched to a newer catalog, in which the names must be resolved again.
async fn lock_all(
    cx: &StatementContext,
    targets: &[Target],
    mode: TableLockMode,
    lock: Option<TableLock>,
    no_wait: bool,
) -> Result<bool> {
    for target in targets {
        let locked = lock_one(cx, target, mode, lock, no_wait).await;
        match locked {
            Ok(false) => {}
            Err(error) if no_wait && error.kind() == ErrorKind::LockTimeout => return Err(not_available(target)),
            other => return other,
        }
    }
    Ok(false)
}

async fn lock_one(
    cx: &StatementContext,
    target: &Target,
    mode: TableLockMode,
    lock: Option<TableLock>,
    no_wait: bool,
) -> Result<bool> {
    // The table lock comes last, so that a reader for which this transaction waits can still write.
    if matches!(mode, TableLockMode::AccessExclusive) && !target.is_temporary {
        cx.txn.exclude_readers(target.id, no_wait).await?;
    } else {
        cx.txn.lock_for_reading(target.id).await?;
    }
    let Some(lock) = lock else { return Ok(false) };
    match &target.table {
        Some(table) => match shared_lock(mode) {
            Some(shared) => cx.txn.lock_table_shared(table, shared, no_wait).await.map(|()| false),
            None if lock == TableLock::Exclusive => cx.txn.queue_for_table(table).await.map(|()| false),
            None => {
                cx.txn.lock_table(table, lock).await?;
                // Unlike a writer's lock, this one also excludes TRUNCATE of a partition.
                if cx.catalog().placement().has_declared_fragments(table) {
                    cx.txn.lock_table_shared(table, SharedLock::RowShare, no_wait).await?;
                }
                Ok(false)
            }
        },
        None if target.is_temporary => Ok(false),
        // A view has no table lock, only the lock that DDL takes.
        None => {
            let mut footprint = Footprint::default();
            footprint.lock(DdlLock::Object(target.id), lock == TableLock::Exclusive);
            cx.txn.lock_footprint(&footprint).await
        }
    }
}

fn shared_lock(mode: TableLockMode) -> Option<SharedLock> {
    match mode {
        TableLockMode::AccessShare | TableLockMode::RowShare => Some(SharedLock::RowShare),
        TableLockMode::ShareUpdateExclusive => Some(SharedLock::ShareUpdateExclusive),
        TableLockMode::Share => Some(SharedLock::Share),
        _ => None,
    }
}

/// Fails if another session holds a conflicting table lock. A request for an exclusive lock would block new writers
/// until it is granted, even after it has timed out.
async fn check_no_holder(cx: &StatementContext, targets: &[Target], lock: TableLock) -> Result<()> {
    let sessions = cx.shared.cluster.monitor().sessions().await;
    let others = sessions.iter().filter(|session| session.process_id != cx.view.session.process_id);
    let conflicting: Vec<LockTarget> = others
        .flat_map(|session| &session.locks)
        .filter(|held| held.is_granted && (held.is_exclusive || lock == TableLock::Exclusive))
        .map(|held| held.target)
        .collect();
    let held = targets.iter().find(|own| !own.is_temporary && conflicting.contains(&LockTarget::Table(own.id)));
    held.map_or(Ok(()), |target| Err(not_available(target)))
}

fn not_available(target: &Target) -> Error {
    Error::new(ErrorKind::LockTimeout, format!("could not obtain lock on relation \"{}\"", target.name))
}

/// Returns the named relations and those that their views read, after checking the privileges on each.
fn resolve(cx: &StatementContext, tables: &[TableReference], mode: TableLockMode) -> Result<Vec<Target>> {
    let catalog = cx.catalog();
    let auth = cx.authorization();
    let role = &*cx.identity().current_user;
    let target = |id: RelationId, name: &RelationName, role: &str| -> Result<Target> {
        check_lock(&auth, role, name, mode)?;
        let table = catalog.tables().get(&id).cloned();
        let is_temporary = catalog.schemas().is_temporary(name.schema());
        Ok(Target { id, name: name.clone(), table, is_temporary })
    };
    let mut targets = Vec::new();
    for reference in tables {
        let name = catalog_name(cx, &reference.name)?;
        let id = match catalog.names().get(&name) {
            Some(NamedObject::Table(id) | NamedObject::Fragment(id) | NamedObject::View(id)) => *id,
            Some(_) => {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot lock relation \"{name}\""))
                    .detail("This operation is supported only for tables and views."));
            }
            None => return Err(ddl::undefined_table(&name)),
        };
        targets.push(target(id, &name, role)?);
        if !catalog.views().contains_key(&id) {
            continue;
        }
        // An internal statement has no policies, whose tables would count as accessed.
        let query = Dml::from(build::select([build::star()], build::table(reference.name.clone()), None));
        let options = BindOptions { is_internal: true, ..BindOptions::default() };
        for access in cx.bind(&query, options).map_err(Error::without_position)?.accesses() {
            let (id, Some(view)) = (RelationId(access.table.oid), &access.view) else { continue };
            let is_lockable = !catalog.materialized().contains_key(&id) && !catalog.sequences().contains_key(&id);
            let Some(name) = catalog.relation_name(id).filter(|_| is_lockable) else { continue };
            let view = RelationId(view.oid);
            let is_invoker = catalog.view_options().get(&view).is_some_and(|options| options.security_invoker);
            targets.push(target(
                id,
                name,
                if is_invoker { role } else { auth.catalog_for(view).security().owner_of(view) },
            )?);
        }
    }
    Ok(targets)
}

/// Returns the catalog's name for a table of a user schema or of `atoll`.
fn catalog_name(cx: &StatementContext, name: &QualifiedName) -> Result<RelationName> {
    match name.qualifiers.as_slice() {
        [schema] if schema == "atoll" => Ok(RelationName::public(&format!("{SYSTEM_SCHEMA}{}", name.name))),
        _ => cx.with_binder(|binder| binder.relation_name(name)),
    }
}
