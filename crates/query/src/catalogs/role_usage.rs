//! The view `atoll.role_usage`.
//!
//! Invariant: a role's row is shown only to roles that may see its activity.

use super::table::{Context, Declaration, async_table, optional_node, t};
use crate::rows::number;
use atoll_model::Row;
use futures::FutureExt as _;

const COLUMNS: &str = "node:int8 user_name:text bulk_running:int8 bulk_waiting:int8 memory_bytes:int8 spill_bytes:int8";

pub(super) fn definition() -> Declaration {
    async_table("role_usage", COLUMNS, |cx| rows(cx).boxed())
}

async fn rows(cx: Context<'_>) -> Vec<Row> {
    let catalog = cx.cluster.catalog();
    let mut rows = vec![];
    for (node, usages) in cx.cluster.monitor().role_usage().await {
        for usage in usages {
            let user = catalog.roles().name_of(&usage.key);
            if cx.session.sees_activity_of(user) {
                let numbers = [usage.running, usage.waiting, usage.memory_bytes, usage.spill_bytes];
                rows.push([optional_node(node), t(user)].into_iter().chain(numbers.map(number)).collect());
            }
        }
    }
    rows
}
