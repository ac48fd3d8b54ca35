//! `atoll.moves`: the progress of replica backfills, both for fragment moves and for replicas that are catching up
//! after an outage.

use super::table::{AsyncSource, Definition, async_table, maybe, t, time};
use crate::rows::number;
use atoll_ports::cluster::MoveInfo;
use futures::FutureExt as _;

pub(super) fn table() -> Definition {
    async_table(
        "moves",
        "table_name:t fragment:t source:t target:t state:t rows_done:l rows_estimated:l rows_written:l started_at:z last_error:t",
        |AsyncSource { cluster, .. }| {
            let row = |x: MoveInfo| {
                vec![
                    t(x.table),
                    t(x.fragment),
                    maybe(x.source),
                    t(x.target),
                    t(x.state),
                    number(x.rows),
                    number(x.rows_estimated),
                    number(x.rows_written),
                    time(x.began),
                    maybe(x.last_error),
                ]
            };
            async move { cluster.views().moves().await.into_iter().map(row).collect() }.boxed()
        },
    )
}
