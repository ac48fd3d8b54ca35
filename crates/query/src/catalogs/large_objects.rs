//! `pg_largeobject` and `pg_largeobject_metadata`.
//!
//! Invariant: only superusers can read the pages. Owners and privileges are public, as in PostgreSQL.

use super::table::{Context, Declaration, RowGenerator};
use crate::system::acl;
use atoll_model::{Error, ErrorKind, LargeObjectAccess, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};

/// The class of a large object in `pg_description`.
pub(super) const CLASS: u32 = 2613;
/// Maximum number of rows that a statement generates without the contents of pages, and with them.
const MAX_ROWS: usize = 1 << 22;
const MAX_PAGES: usize = 1 << 17;
/// Maximum number of comments that are read one by one.
const MAX_LOOKUPS: usize = 4;
const DATA_COLUMN: usize = 2;

pub(super) fn pages() -> Declaration {
    let rows = RowGenerator::Fallible(|cx| Box::pin(page_rows(cx)));
    Declaration { name: "pg_largeobject", columns: "loid:oid pageno:int4 data:bytea", rows }
}

pub(super) fn metadata() -> Declaration {
    let rows = RowGenerator::Fallible(|cx| Box::pin(metadata_rows(cx)));
    Declaration { name: "pg_largeobject_metadata", columns: "oid:oid lomowner:oid lomacl:aclitem[]", rows }
}

async fn page_rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    if !cx.rights.roles().is_superuser(cx.user) {
        return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied for table pg_largeobject"));
    }
    if cx.read.contains(&DATA_COLUMN) {
        read(cx, "SELECT id::pg_catalog.oid, page::integer, data FROM @pages LIMIT $1", MAX_PAGES).await
    } else {
        read(cx, "SELECT id::pg_catalog.oid, page::integer, NULL FROM @pages LIMIT $1", MAX_ROWS).await
    }
}

async fn metadata_rows(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let mut rows = Vec::new();
    for (oid, access) in access_lists(cx).await? {
        let items = access.list.map(|list| list.iter().map(acl::format_entry).map(Datum::from).collect::<Vec<_>>());
        let list = items.map(|items| Array::from_elements(TypeId::ACLITEM, items));
        rows.push(vec![Datum::Oid(oid), Datum::Oid(cx.role(&access.owner)), list.into()]);
    }
    Ok(rows)
}

/// Returns the OID, the owner and the privileges of each object.
pub(super) async fn access_lists(cx: Context<'_>) -> Result<Vec<(u32, LargeObjectAccess)>> {
    let mut objects = Vec::new();
    for row in read(cx, "SELECT id::pg_catalog.oid, access FROM @objects LIMIT $1", MAX_ROWS).await? {
        let access: LargeObjectAccess =
            serde_json::from_str(row[1].get()?).map_err(|error| Error::internal(error.to_string()))?;
        objects.push((row[0].get::<u32>()?, access));
    }
    Ok(objects)
}

/// Returns the rows that large objects have in `pg_description`.
pub(super) async fn comments(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let mut rows = Vec::new();
    if let Some(oids) = cx.scope.oids().filter(|oids| oids.len() <= MAX_LOOKUPS) {
        for oid in oids {
            let query = "SELECT id::pg_catalog.oid, 0, comment FROM @comments WHERE id = $1";
            rows.extend(cx.session.query_large_objects(query, i64::from(*oid)).await?);
        }
    } else {
        rows = read(cx, "SELECT id::pg_catalog.oid, 0, comment FROM @comments LIMIT $1", MAX_ROWS).await?;
    }
    rows.iter_mut().for_each(|row| row.insert(1, Datum::Oid(CLASS)));
    Ok(rows)
}

async fn read(cx: Context<'_>, query: &'static str, limit: usize) -> Result<Vec<Vec<Datum>>> {
    let rows = cx.session.query_large_objects(query, limit as i64 + 1).await?;
    if rows.len() > limit {
        let message = format!("a system catalog cannot show more than {limit} rows about large objects");
        return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Read the objects with lo_get()."));
    }
    Ok(rows)
}
