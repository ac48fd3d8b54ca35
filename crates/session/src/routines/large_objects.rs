//! The functions for large objects.
//!
//! Invariants:
//! - Privileges are checked when an object is opened, as in PostgreSQL.
//! - A read-only descriptor returns the contents that it was opened on, or fails.

use crate::commands::create_large_object_tables;
use crate::statement::StatementContext;
use crate::statement::descriptors::{Descriptor, Descriptors};
use crate::statement::large_objects::{LargeObject, LargeObjectStore, MAX_OBJECT_BYTES};
use atoll_model::{Error, ErrorKind, Privileges, Result};
use atoll_sql::types::Datum;

const INV_WRITE: i32 = 0x2_0000;
const INV_READ: i32 = 0x4_0000;
/// Generated IDs are random, so nodes need not agree on a counter. They fit a signed integer, as some clients require.
const GENERATED_IDS: std::ops::Range<u32> = (1 << 24)..(1 << 31);

/// Runs one of the functions. No argument is NULL.
pub(super) async fn call(cx: &StatementContext, name: &str, arguments: &[Datum]) -> Result<Datum> {
    cx.txn.require_own_node()?;
    cx.check_roles()?;
    let store = LargeObjectStore::new(cx);
    let only_reads = ["lo_open", "lo_close", "lo_get", "loread", "lo_lseek", "lo_tell"];
    if cx.view.is_read_only() && !only_reads.contains(&name.trim_end_matches("64")) {
        return Err(Error::with_sqlstate("25006", format!("cannot execute {name}() in a read-only transaction")));
    }
    Ok(match (name, arguments) {
        ("lo_creat", _) => create(store, 0).await?.id.into(),
        ("lo_create", [id]) => create(store, id.get()?).await?.id.into(),
        ("lo_from_bytea", [id, data]) => {
            let object = create(store, id.get()?).await?;
            store.write(&object, 0, data.get()?).await?;
            object.id.into()
        }
        ("lo_unlink", [id]) => {
            let object = store.lock(id.get()?).await?;
            object.check_owner(cx)?;
            with_descriptors(cx, |all| all.close_if(|descriptor| descriptor.object == object.id));
            store.delete(object.key()).await?;
            Datum::Int4(1)
        }
        ("lo_get", [id]) => get(store, id.get()?, 0, MAX_OBJECT_BYTES).await?,
        ("lo_get", [id, start, length]) => get(store, id.get()?, start.get()?, length.get()?).await?,
        ("lo_put", [id, start, data]) => {
            let object = store.lock(id.get()?).await?;
            object.check_privileges(cx, Privileges::SELECT.union(Privileges::UPDATE))?;
            store.write(&object, checked_target("seek", start.get()?)?, data.get()?).await?;
            Datum::Void
        }
        ("lo_open", [id, mode]) => open(store, id.get()?, mode.get()?).await?.into(),
        ("lo_close", [number]) => {
            with_descriptors(cx, |all| all.close(number.get()?))?;
            Datum::Int4(0)
        }
        _ => use_descriptor(store, name, arguments[0].get()?, &arguments[1..]).await?,
    })
}

fn with_descriptors<T>(cx: &StatementContext, action: impl FnOnce(&mut Descriptors) -> T) -> T {
    action(&mut cx.view.session.cursors.lock().descriptors)
}

fn checked_target(operation: &str, position: i64) -> Result<i64> {
    if (0..=MAX_OBJECT_BYTES).contains(&position) {
        return Ok(position);
    }
    Err(Error::invalid_value(format!("invalid large object {operation} target: {position}")))
}

async fn create(store: LargeObjectStore<'_>, requested: u32) -> Result<LargeObject> {
    if store.table().is_none() {
        Box::pin(create_large_object_tables(store.cx)).await?;
        store.table().ok_or_else(|| Error::internal("the tables of large objects were not created"))?;
    }
    loop {
        let id = if requested == 0 { rand::random_range(GENERATED_IDS) } else { requested };
        if let Some(object) = store.insert(id).await? {
            return Ok(object);
        }
        if requested != 0 {
            let message = "duplicate key value violates unique constraint \"pg_largeobject_metadata_oid_index\"";
            let detail = format!("Key (oid)=({id}) already exists.");
            return Err(Error::new(ErrorKind::UniqueViolation, message).detail(detail));
        }
    }
}

async fn get(store: LargeObjectStore<'_>, id: u32, start: i64, length: i64) -> Result<Datum> {
    // Otherwise any role could have the pages read, and learn the size from an error.
    let found = store.find(id).await?;
    store.authorize(&found, Privileges::SELECT).await?;
    if length < 0 {
        return Err(Error::invalid_value("requested length cannot be negative"));
    }
    let (object, bytes) = store.read(id, checked_target("seek", start)?, length).await?;
    // The object may have been replaced in the meantime.
    if object.access != found.access {
        store.authorize(&object, Privileges::SELECT).await?;
    }
    Ok(bytes.into())
}

async fn open(store: LargeObjectStore<'_>, id: u32, mode: i32) -> Result<i32> {
    if mode & (INV_READ | INV_WRITE) == 0 {
        return Err(Error::invalid_value(format!("invalid flags for opening a large object: {mode}")));
    }
    let object = store.find(id).await?;
    let writes = mode & INV_WRITE != 0;
    let required = if writes { Privileges::SELECT.union(Privileges::UPDATE) } else { Privileges::SELECT };
    store.authorize(&object, required).await?;
    let version = (!writes).then_some(object.version);
    let savepoint_depth = store.cx.view.savepoints;
    with_descriptors(store.cx, |all| all.open(Descriptor { object: id, position: 0, version, savepoint_depth }))
}

async fn use_descriptor(store: LargeObjectStore<'_>, name: &str, number: i32, arguments: &[Datum]) -> Result<Datum> {
    let descriptor = with_descriptors(store.cx, |all| all.get(number).copied())?;
    let Descriptor { object: id, position, version, .. } = descriptor;
    let offset = |position: i64| match i32::try_from(position) {
        _ if name.ends_with("64") => Ok((position, Datum::Int8(position))),
        Ok(narrow) => Ok((position, Datum::Int4(narrow))),
        Err(_) => {
            let message = format!("{name} result out of range for large-object descriptor {number}");
            Err(Error::new(ErrorKind::NumericOutOfRange, message))
        }
    };
    let (position, result) = match (name.trim_end_matches("64"), arguments) {
        ("lo_tell", _) => offset(position)?,
        ("lo_lseek", [distance, whence]) => offset(seek(store, descriptor, distance.get()?, whence.get()?).await?)?,
        ("loread", [length]) => {
            let (object, bytes) = store.read(id, position, length.get::<i64>()?.max(0)).await?;
            check_unchanged(descriptor, &object)?;
            (position + bytes.len() as i64, Datum::from(bytes))
        }
        _ if version.is_some() => {
            let message = format!("large object descriptor {number} was not opened for writing");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        ("lowrite", [Datum::Bytea(data)]) => {
            store.write(&store.lock(id).await?, position, data).await?;
            (position + data.len() as i64, Datum::Int4(data.len() as i32))
        }
        ("lo_truncate", [size]) => {
            store.truncate(&store.lock(id).await?, checked_target("truncation", size.get()?)?).await?;
            (position, Datum::Int4(0))
        }
        _ => return Err(Error::internal(format!("function {name} has no code"))),
    };
    with_descriptors(store.cx, |all| all.get(number).map(|own| own.position = position))?;
    Ok(result)
}

async fn seek(store: LargeObjectStore<'_>, descriptor: Descriptor, distance: i64, whence: i32) -> Result<i64> {
    let origin = match whence {
        0 => 0,
        1 => descriptor.position,
        2 => {
            let object = store.find(descriptor.object).await?;
            check_unchanged(descriptor, &object)?;
            object.size
        }
        _ => return Err(Error::invalid_value(format!("invalid whence setting: {whence}"))),
    };
    checked_target("seek", origin.saturating_add(distance))
}

fn check_unchanged(descriptor: Descriptor, object: &LargeObject) -> Result<()> {
    if descriptor.version.is_none_or(|version| version == object.version) {
        return Ok(());
    }
    let message = format!("large object {} has changed since it was opened for reading", object.id);
    Err(Error::new(ErrorKind::SerializationFailure, message)
        .hint("Open it again. At isolation level REPEATABLE READ, the changes of other transactions do not interfere."))
}
