//! The view `atoll.changefeeds`.
//!
//! Invariant: only superusers see rows, because an error may quote a row or the location of a repository.

use super::table::{Context, Declaration, async_table, optional_text, t, time};
use crate::broker::feeds;
use crate::rows;
use atoll_model::{Changefeed, RelationId, Row, Value, clock};
use atoll_ports::changefeed::{FeedPhase, FeedProgress};
use atoll_ports::supervisor::{JobId, JobStatus};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    let columns = "name:text tables:text topic:text state:text events:int8 published_until:timestamptz \
                   lag_seconds:float8 last_error:text";
    vec![async_table("changefeeds", columns, |context| {
        async move {
            let catalog = context.cluster.catalog();
            let mut all = vec![];
            if catalog.roles().is_superuser(context.user) && !catalog.changefeeds().is_empty() {
                let jobs = context.cluster.monitor().coordinator_jobs().await;
                for feed in catalog.changefeeds().values() {
                    all.push(row(&context, feed, &jobs).await);
                }
            }
            all
        }
        .boxed()
    })]
}

async fn row(context: &Context<'_>, feed: &Changefeed, jobs: &[JobStatus]) -> Row {
    let catalog = context.cluster.catalog();
    let progress = feeds::read::<FeedProgress>(&**context.cluster, feed.id).await;
    let name = |id: &RelationId| Some(catalog.display_name(catalog.relation_name(*id)?));
    let tables: Vec<String> = feed.tables.iter().filter_map(name).collect();
    let mut row = vec![t(&feed.name), t(tables.join(", ")), optional_text(name(&feed.topic))];
    row.extend(match progress {
        Ok(FeedProgress { position, is_paused, events, error, .. }) => {
            let is_snapshot = matches!(position.phase, FeedPhase::Snapshot { .. }) || position.republication.is_some();
            // The error is stored only in the coordinator's memory while the progress table cannot be written.
            let error = error.or_else(|| JobId::of(JobId::CHANGEFEED, feed.id).error_in(jobs).map(str::to_owned));
            let until = position.after.stamp.time;
            let state = match () {
                () if is_paused => "paused",
                () if error.is_some() => "failing",
                () if is_snapshot => "snapshot",
                () => "running",
            };
            let lag = Value::Float8(clock::seconds_since(until));
            [t(state), rows::number(events), time((!is_snapshot).then_some(until)), lag, optional_text(error)]
        }
        Err(error) => [t("failing"), Value::Null, Value::Null, Value::Null, t(error.message())],
    });
    row
}
