//! The functions with which subscribers and tools find the tables of publications.

use super::context::{Call, CallContext, Code};
use super::objects;
use crate::system::members::TableEntry;
use crate::system::publications::PublishedEntry;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_get_publication_tables" => tables,
        "pg_relation_is_publishable" => is_publishable,
        _ => return None,
    };
    Some(code)
}

fn tables(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name: &str = call.argument(0)?;
    let missing = || Error::new(ErrorKind::UndefinedObject, format!("publication \"{name}\" does not exist"));
    let publication = cx.catalog.publications().named(cx.identity.database, name).ok_or_else(missing)?;
    let reader = objects::reader(cx);
    let row = |entry: &PublishedEntry<'_>| {
        let vector = |numbers: Vec<i16>| Array::vector(TypeId::INT2, numbers.into_iter().map(Datum::Int2).collect());
        let columns = entry.column_numbers().map_or(Datum::Null, |numbers| vector(numbers).into());
        vec![Datum::Oid(entry.relation.oid()), columns, entry.filter(&reader).into()]
    };
    Ok(call.records(PublishedEntry::all(&reader, publication).iter().map(row).collect()))
}

fn is_publishable(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid = call.argument(0)?;
    Ok(match TableEntry::find(cx.catalog, oid) {
        Some(entry) => cx.catalog.publishing().obstacle(entry.table).is_none().into(),
        None => objects::reader(cx).relation_by_oid(oid).map(|_| false).into(),
    })
}
