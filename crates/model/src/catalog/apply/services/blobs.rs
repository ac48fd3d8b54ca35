//! Creates the table that stores blob metadata.

use crate::catalog::apply::tables::create;
use crate::{BLOBS_TABLE, Catalog, NewColumn, NewTable, Result, SqlType};

pub(crate) fn create_blobs(catalog: &mut Catalog) -> Result<()> {
    if catalog.table(BLOBS_TABLE).is_some() {
        return Ok(());
    }
    let optional = |name, ty| NewColumn { not_null: false, ..NewColumn::required(name, ty) };
    let columns = vec![
        NewColumn::required("id", SqlType::Text),
        NewColumn::required("bytes", SqlType::Int8),
        NewColumn::required("media_type", SqlType::Text),
        NewColumn::required("created_at", SqlType::TimestampTz(None)),
        NewColumn::required("object", SqlType::Text),
        optional("site", SqlType::Text),
        optional("unused_since", SqlType::TimestampTz(None)),
    ];
    create::create_table(
        catalog,
        &NewTable { fragments: Some(1), ..NewTable::system_table(BLOBS_TABLE.into(), columns, &["id"]) },
    )
}
