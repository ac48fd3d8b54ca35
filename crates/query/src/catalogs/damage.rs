//! The views `atoll.damage` and `atoll.scrubs`.
//!
//! Invariant: only superusers see findings, because they name files and the tables of all databases.

use super::table::{Context, Declaration, async_table, optional_node, optional_text, t, time};
use atoll_model::Row;
use atoll_ports::scrub::{Damage, ScrubInfo};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    let damage_columns = "found_at:timestamptz node:int8 site:text fragment:text state:text detail:text";
    let scrub_columns = "kind:text node:int8 group_name:text finished_at:timestamptz";
    vec![
        async_table("damage", damage_columns, |context| damage(context).boxed()),
        async_table("scrubs", scrub_columns, |context| scrubs(context).boxed()),
    ]
}

async fn damage(context: Context<'_>) -> Vec<Row> {
    if !context.cluster.catalog().roles().is_superuser(context.user) {
        return vec![];
    }
    let row = |Damage { found_at, node, site, fragment, state, detail }| {
        vec![
            time(Some(found_at)),
            optional_node(node),
            optional_text(site),
            optional_text(fragment),
            t(state.name()),
            t(detail),
        ]
    };
    context.cluster.views().damage().await.into_iter().map(row).collect()
}

async fn scrubs(context: Context<'_>) -> Vec<Row> {
    let row = |ScrubInfo { kind, node, group, finished_at }| {
        vec![t(kind), optional_node(node), optional_text(group), time(finished_at)]
    };
    context.cluster.views().scrubs().await.into_iter().map(row).collect()
}
