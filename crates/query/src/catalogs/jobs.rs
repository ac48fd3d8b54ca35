//! The view `atoll.jobs`.
//!
//! Invariant: only superusers see rows, because an error may quote a row or the address of a site.

use super::table::{Context, Declaration, async_table, optional_node, optional_text, t};
use crate::subscriptions;
use atoll_model::{Catalog, RelationId, Row, Value};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    let columns = "node:int8 kind:text object:text failures:int8 panics:int8 last_error:text";
    vec![async_table("jobs", columns, |context| rows(context).boxed())]
}

async fn rows(context: Context<'_>) -> Vec<Row> {
    let catalog = context.cluster.catalog();
    let mut rows = vec![];
    if catalog.roles().is_superuser(context.user) {
        for (node, jobs) in context.cluster.monitor().jobs().await {
            rows.extend(jobs.into_iter().map(|job| {
                let object = optional_text(job.id.object.and_then(|id| object_name(&catalog, id)));
                let [failures, panics] = [job.failures, job.panics].map(|count| Value::Int8(count.into()));
                vec![optional_node(node), t(job.id.kind), object, failures, panics, optional_text(job.error)]
            }));
        }
    }
    rows
}

fn object_name(catalog: &Catalog, id: RelationId) -> Option<String> {
    // A changefeed has the same ID as its progress table.
    let feed = catalog.changefeeds().get(&id).map(|feed| feed.name.clone());
    feed.or_else(|| Some(catalog.consumers().get(&id)?.definition.name.clone()))
        .or_else(|| subscriptions::name_of(catalog.tables().get(&id)?).map(str::to_owned))
        .or_else(|| Some(catalog.display_name(&catalog.tables().get(&id)?.name)))
        .or_else(|| Some(catalog.extensions().get(&id)?.name.as_str().to_owned()))
}
