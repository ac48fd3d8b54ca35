//! CREATE, ALTER and DROP CHANGEFEED.
//!
//! Invariant: only superusers may run them, because a changefeed ignores privileges and row security policies.

use super::outcome::done;
use super::steps;
use crate::ddl::services::changefeed;
use crate::privileges::check_superuser;
use crate::statement::StatementContext;
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::changefeed::{FeedPhase, FeedPosition, FeedProgress};
use atoll_ports::session::Execution;
use atoll_query::broker::feeds;
use atoll_sql::syntax::tree::ChangefeedAction;

pub(super) async fn run(cx: &StatementContext, name: &str, action: &ChangefeedAction, text: &str) -> Result<Execution> {
    check_superuser(&cx.shared.cluster.catalog(), &cx.identity().current_user, "manage changefeeds")?;
    let bound = steps::bind_with(cx, text, &|binder| changefeed::bind(binder, name, action)).await?;
    let tag = bound.tag;
    let has_steps = !bound.steps.is_empty();
    steps::execute(cx, bound).await?;
    let id = || cx.catalog().changefeeds().require(name).map(|feed| feed.id);
    let progress = match action {
        ChangefeedAction::Create(create) if has_steps => {
            start(cx, changefeed::initial(&create.options)?.unwrap_or(false), false).await?
        }
        ChangefeedAction::Create(_) | ChangefeedAction::SetTables(_) | ChangefeedAction::Drop { .. } => {
            return Ok(done(tag));
        }
        ChangefeedAction::Pause | ChangefeedAction::Resume => {
            let is_paused = *action == ChangefeedAction::Pause;
            FeedProgress { is_paused, error: None, ..feeds::lock::<FeedProgress>(&*cx.txn, id()?).await? }
        }
        ChangefeedAction::SkipGap => skip_gap(name, feeds::lock::<FeedProgress>(&*cx.txn, id()?).await?)?,
        ChangefeedAction::Restart(options) => restart(cx, id()?, changefeed::initial(options)?.unwrap_or(true)).await?,
    };
    feeds::write(&*cx.txn, id()?, &progress).await?;
    Ok(done(tag))
}

/// Returns the progress of a changefeed that starts now.
async fn start(cx: &StatementContext, has_snapshot: bool, truncates: bool) -> Result<FeedProgress> {
    let after = cx.shared.cluster.change_log().position().await?.ok_or_else(|| {
        Error::new(ErrorKind::NotInPrerequisiteState, "the change log has not started")
            .hint("Commit the statement that switches it on first.")
    })?;
    let phase = if has_snapshot { FeedPhase::Snapshot { backup: None, truncates } } else { FeedPhase::Log };
    let position = FeedPosition { phase, after, offset: 0, republication: None };
    Ok(FeedProgress { position, is_paused: false, events: 0, last_event: None, error: None })
}

async fn restart(cx: &StatementContext, id: RelationId, has_snapshot: bool) -> Result<FeedProgress> {
    let (events, last_event) = match feeds::lock::<FeedProgress>(&*cx.txn, id).await {
        Err(error) if error.kind() == ErrorKind::DataCorrupted => (0, None),
        old => old.map(|old| (old.events, old.last_event))?,
    };
    Ok(FeedProgress { events, last_event, ..start(cx, has_snapshot, true).await? })
}

fn skip_gap(name: &str, mut progress: FeedProgress) -> Result<FeedProgress> {
    if !matches!(progress.position.phase, FeedPhase::Gap(_)) {
        let message = format!("changefeed \"{name}\" has not stopped at the gap of a table");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    (progress.position.phase, progress.error) = (FeedPhase::Log, None);
    Ok(progress)
}
