//! The sizes of values, tables, sites and the database.
//!
//! Invariant: a fragment counts once, however many replicas it has. Each table and index has whole pages, because
//! clients divide its size by that of a page. A total is the sum of the sizes of its tables and indexes.

use super::context::{Call, CallContext, Code};
use super::objects::reader;
use crate::datums;
use crate::row_address::PAGE_BYTES;
use crate::system::members::{IndexEntry, TableEntry};
use atoll_model::{Column, DatabaseId, Error, ErrorKind, Fragment, Privileges, Result, Securable, Table};
use atoll_sql::types::Datum;

/// Selects the fragments that count toward a size.
type Filter<'a> = &'a (dyn Fn(&Table, &Fragment) -> bool + Sync);

pub(super) fn lookup(name: &str) -> Option<Code> {
    (name == "pg_column_size").then_some(value_size as Code)
}

/// Returns the size of the binary format, because the stored size depends on the site. As in PostgreSQL, a string has a
/// length word.
fn value_size(_: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let value = call.argument::<&Datum>(0)?;
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    let is_string = matches!(value, Datum::Text(_) | Datum::Bpchar(_) | Datum::Json(_) | Datum::Bytea(_));
    Ok(Datum::Int4(i32::try_from(bytes.len() + usize::from(is_string) * size_of::<u32>()).unwrap_or(i32::MAX)))
}

/// Returns NULL for an unknown OID.
pub(super) async fn relation_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    let (own, indexes) = if let Some(entry) = TableEntry::find(cx.catalog, oid) {
        let Some(contents) = Contents::of(cx, entry, &|_, _| true).await else { return Ok(Datum::Null) };
        (contents.table_size(), contents.indexes_size())
    } else if let Some(index) = IndexEntry::find(cx.catalog, oid) {
        let Some(contents) = Contents::of(cx, index.owner, &|_, _| true).await else { return Ok(Datum::Null) };
        (contents.index_size(&index), 0)
    } else if reader(cx).relation_by_oid(oid).is_some() {
        (0, 0)
    } else {
        return Ok(Datum::Null);
    };
    Ok(bigint(match (call.function.name, call.argument::<Option<&str>>(1)?) {
        ("pg_indexes_size", _) => indexes,
        ("pg_total_relation_size", _) => own + indexes,
        (_, None | Some("main")) => own,
        (_, Some("fsm" | "vm" | "init")) => 0,
        _ => {
            return Err(Error::new(ErrorKind::InvalidParameterValue, "invalid fork name")
                .hint("Valid fork names are \"main\", \"fsm\", \"vm\", and \"init\"."));
        }
    }))
}

pub(super) async fn database_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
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
    for catalog in [cx.catalog, &cx.session.latest_catalog()] {
        let object = Securable::Database(database.id);
        catalog.security().check_privileges(&cx.identity.current_user, object, Privileges::CONNECT)?;
    }
    Ok(total_size(cx, &|table, _| cx.catalog.schemas().database_of(table.name.schema()) == database.id).await)
}

pub(super) async fn site_size(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let argument: &Datum = call.argument(0)?;
    let site = cx.catalog.sites().values().find(|site| match argument {
        Datum::Text(name) => site.name == name.as_str(),
        oid => *oid == Datum::Oid(site.id.0),
    });
    let Some(site) = site else { return Ok(Datum::Int8(0)) };
    // Data allocated to a replica group is stored on its members.
    let is_on_site = |replica| replica == site.id || cx.catalog.sites().storage_sites(replica).contains(&site.id);
    Ok(total_size(cx, &|_, fragment| fragment.replicas.iter().copied().any(is_on_site)).await)
}

/// Returns the size of the fragments for which `includes` is true, with their indexes.
async fn total_size(cx: &CallContext<'_>, includes: Filter<'_>) -> Datum {
    let mut bytes = 0;
    let tables: Vec<_> = cx.catalog.tables().values().map(|table| TableEntry::of(cx.catalog, table)).collect();
    for entry in tables {
        let Some(contents) = Contents::of(cx, entry, includes).await else { return Datum::Null };
        bytes += contents.table_size() + contents.indexes_size();
    }
    bigint(bytes)
}

fn bigint(bytes: u64) -> Datum {
    Datum::Int8(i64::try_from(bytes).unwrap_or(i64::MAX))
}

/// The rows in some fragments of a table or partition.
struct Contents<'a> {
    entry: TableEntry<'a>,
    rows: u64,
    bytes: u64,
}

impl<'a> Contents<'a> {
    /// Returns `None` if the size of a fragment is unknown.
    async fn of(cx: &CallContext<'_>, entry: TableEntry<'a>, includes: Filter<'_>) -> Option<Self> {
        let mut rows = 0;
        let mut bytes = 0;
        for fragment in &entry.table.fragments {
            if entry.partition.is_none_or(|own| own.id == fragment.id) && includes(entry.table, fragment) {
                let size = cx.session.fragment_size(entry.table, fragment.id).await?;
                rows += size.rows;
                bytes += size.bytes;
            }
        }
        Some(Contents { entry, rows, bytes })
    }

    fn table_size(&self) -> u64 {
        self.bytes.next_multiple_of(PAGE_BYTES)
    }

    fn indexes_size(&self) -> u64 {
        self.entry.indexes().iter().map(|index| self.index_size(index)).sum()
    }

    /// Estimates the size of an index, because sites measure only rows. Each row has an entry with the indexed values
    /// and its key. The columns of variable length get equal shares of the bytes that the others leave.
    fn index_size(&self, index: &IndexEntry<'_>) -> u64 {
        let table = self.entry.table;
        // Rows are stored in the order of their key, so a primary key usually needs no entries.
        let stored = table.indexes.iter().find(|own| own.name == index.stored_name);
        let Some(stored) = stored.filter(|own| !own.columns.is_empty() || !own.hidden.is_empty()) else { return 0 };
        let fixed_bytes = |column: &Column| {
            let length = datums::type_of(&column.ty).ok()?.id.info().length;
            u64::try_from(length).ok().map(|length| length * self.rows)
        };
        let fixed: Vec<u64> = table.columns.iter().filter_map(fixed_bytes).collect();
        let share = self.bytes.saturating_sub(fixed.iter().sum()) / (table.columns.len() - fixed.len()).max(1) as u64;
        let columns = table.columns.iter().filter(|column| {
            [&table.key, &stored.columns, &index.definition.include].iter().any(|ids| ids.contains(&column.id))
                || stored.hidden.iter().any(|(id, _)| *id == column.id)
        });
        columns.map(|column| fixed_bytes(column).unwrap_or(share)).sum::<u64>().next_multiple_of(PAGE_BYTES)
    }
}
