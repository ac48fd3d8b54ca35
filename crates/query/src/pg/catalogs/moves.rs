//! `atoll.moves`: the progress of replica backfills, both for fragment moves and for replicas that are catching up
//! after an outage.

use super::table::{AsyncRowContext, SystemTableDefinition, async_table, optional_text, t, time};
use crate::rows::number;
use atoll_ports::cluster::MoveInfo;
use futures::FutureExt as _;

pub(super) fn table() -> SystemTableDefinition {
    async_table(
        "moves",
        "table_name:t fragment:t source:t target:t state:t rows_done:l rows_estimated:l rows_written:l started_at:z last_error:t",
        |AsyncRowContext { cluster, .. }| {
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
            async move { cluster.views().moves().await.into_iter().map(row).collect() }.boxed()
        },
    )
}
