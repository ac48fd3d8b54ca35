//! The sizes of values, tables, sites and the database.
//!
//! Invariant: a fragment counts once, however many replicas it has. Indexes are stored with their table's rows, so a
//! table's size includes them and their own size is 0.

use super::context::{Call, CallContext, Code};
use crate::row_address::PAGE_BYTES;
use atoll_model::{DatabaseId, Error, ErrorKind, Fragment, Privileges, Result, Securable, Table};
use atoll_sql::types::Datum;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_relation_size" | "pg_table_size" | "pg_total_relation_size" => relation_size,
        "pg_indexes_size" => |_, _| Ok(Datum::Int8(0)),
        "pg_column_size" => value_size,
        "pg_database_size" => database_size,
        "pg_tablespace_size" => site_size,
        _ => return None,
    };
    Some(code)
}

/// Returns the size of the binary format, because the stored size depends on the site. As in PostgreSQL, a string has a
/// length word.
fn value_size(_: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (value, mut bytes) = (call.argument::<&Datum>(0)?, Vec::new());
    value.encode(&mut bytes);
    let is_string = matches!(value, Datum::Text(_) | Datum::Bpchar(_) | Datum::Json(_) | Datum::Bytea(_));
    Ok(Datum::Int4(i32::try_from(bytes.len() + usize::from(is_string) * size_of::<u32>()).unwrap_or(i32::MAX)))
}

fn relation_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    Ok(total_size(cx, |table, fragment| table.id.0 == oid || fragment.oid() == oid))
}

fn database_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let argument: &Datum = call.argument(0)?;
    let missing = |name: &str| Error::new(ErrorKind::InvalidCatalog, format!("database \"{name}\" does not exist"));
    let database = match argument {
        // A connection to `postgres` reaches the default database.
        Datum::Text(name) if name.as_str() == "postgres" => {
            cx.catalog.databases().named(name).or(cx.catalog.databases().get(&DatabaseId::DEFAULT))
        }
        Datum::Text(name) => Some(cx.catalog.databases().named(name).ok_or_else(|| missing(name))?),
        oid => cx.catalog.databases().get(&DatabaseId(oid.get()?)),
    };
    let Some(database) = database else { return Ok(Datum::Null) };
    cx.catalog.security().check_privileges(
        &cx.identity.current_user,
        Securable::Database(database.id),
        Privileges::CONNECT,
    )?;
    Ok(total_size(cx, |table, _| cx.catalog.schemas().database_of(table.name.schema()) == database.id))
}

fn site_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let argument: &Datum = call.argument(0)?;
    let site = cx.catalog.sites().values().find(|site| match argument {
        Datum::Text(name) => site.name == name.as_str(),
        oid => *oid == Datum::Oid(site.id.0),
    });
    let Some(site) = site else { return Ok(Datum::Int8(0)) };
    // Data allocated to a replica group is stored on its members.
    let is_on_site = |replica| replica == site.id || cx.catalog.sites().storage_sites(replica).contains(&site.id);
    Ok(total_size(cx, |_, fragment| fragment.replicas.iter().copied().any(is_on_site)))
}

/// Returns the sum of the sizes of the fragments for which `includes` is true. Each table has whole pages, because
/// clients divide its size by that of a page.
fn total_size(cx: &CallContext<'_>, includes: impl Fn(&Table, &Fragment) -> bool) -> Datum {
    let mut bytes = 0;
    for table in cx.catalog.tables().values() {
        let fragments = table.fragments.iter().filter(|fragment| includes(table, fragment));
        bytes += fragments
            .map(|fragment| cx.session.fragment_bytes(table, fragment.id))
            .sum::<u64>()
            .next_multiple_of(PAGE_BYTES);
    }
    Datum::Int8(i64::try_from(bytes).unwrap_or(i64::MAX))
}
