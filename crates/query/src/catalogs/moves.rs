//! `atoll.moves`: the progress of replica backfills, both for fragment moves and for replicas that are catching up
//! after an outage. `atoll.layout_changes`: the progress of changes to the layout of whole tables.

use super::table::{Context, Declaration, async_table, optional_text, t, time};
use crate::rows::number;
use atoll_ports::cluster::MoveInfo;
use futures::FutureExt as _;
use std::collections::HashSet;

pub(super) fn table() -> Declaration {
    async_table(
        "moves",
        "table_name:text fragment:text source:text target:text state:text rows_done:int8 rows_estimated:int8 \
         rows_written:int8 started_at:timestamptz last_error:text",
        |cx| {
            let row = |x: MoveInfo| {
                vec![
                    t(x.table),
                    t(x.fragment),
                    optional_text(x.source),
                    t(x.target),
                    t(x.state),
                    number(x.rows),
                    number(x.rows_estimated),
                    number(x.rows_written),
                    time(x.started_at),
                    optional_text(x.last_error),
                ]
            };
            async move { visible_moves(cx).await.into_iter().filter(|x| !x.fragment.is_empty()).map(row).collect() }
                .boxed()
        },
    )
}

pub(super) fn layout_changes() -> Declaration {
    async_table(
        "layout_changes",
        "table_name:text layout:text state:text rows_done:int8 rows_estimated:int8 started_at:timestamptz \
         last_error:text",
        |cx| {
            let row = |x: MoveInfo| {
                vec![
                    t(x.table),
                    t(x.target),
                    t(x.state),
                    number(x.rows),
                    number(x.rows_estimated),
                    time(x.started_at),
                    optional_text(x.last_error),
                ]
            };
            async move { visible_moves(cx).await.into_iter().filter(|x| x.fragment.is_empty()).map(row).collect() }
                .boxed()
        },
    )
}

/// Returns the moves of the tables that the role may see. Superusers also see those of renamed and dropped tables.
pub(super) async fn visible_moves(cx: Context<'_>) -> Vec<MoveInfo> {
    let mut moves = cx.cluster.views().moves().await;
    if !cx.rights.roles().is_superuser(cx.user) {
        let names: HashSet<_> =
            cx.catalog.tables().values().map(|table| cx.catalog.display_name(&table.name)).collect();
        moves.retain(|info| names.contains(&info.table));
    }
    moves
}
