//! `atoll.global_indexes`: the indexes that have an entry table.

use super::table::{Declaration, t, table};
use atoll_model::EntryTable;

pub(super) fn definition() -> Declaration {
    table("global_indexes", "table_name:text name:text state:text entry_table:text", |cx| {
        let row = |entries: &EntryTable| {
            vec![
                t(cx.catalog.display_name(&entries.indexed.name)),
                t(entries.name()),
                t(if entries.state.is_complete { "ready" } else { "building" }),
                t(cx.catalog.display_name(&entries.stored.name)),
            ]
        };
        cx.catalog.global_indexes().all().iter().map(row).collect()
    })
}
