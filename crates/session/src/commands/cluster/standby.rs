//! START STANDBY, PROMOTE and DEMOTE.

use super::backup::take_flag;
use super::context::ClusterContext;
use super::rejoin;
use super::restore::log_end;
use crate::backups::standby::{
    await_demotion, await_promotion, begin_demotion, begin_promotion, change, check_can_follow,
};
use atoll_backup::log::LogEnd;
use atoll_model::{Error, PromotionTarget, Result, SiteMapping, StandbyChange, StandbyOptions, StandbyPhase};
use atoll_ports::session::Notice;
use atoll_sql::syntax::tree::{Name, StandbyAction};

/// Returns the command tag, and the action that a permission error reports.
pub(super) fn describe(action: &StandbyAction) -> (&'static str, &'static str) {
    match action {
        StandbyAction::Start { .. } => ("START STANDBY", "start a standby"),
        StandbyAction::Promote { .. } => ("PROMOTE", "promote a standby"),
        StandbyAction::Demote(_) => ("DEMOTE", "demote a primary"),
    }
}

pub(super) async fn run(cx: &ClusterContext<'_>, action: &StandbyAction, notices: &mut Vec<Notice>) -> Result<()> {
    match action {
        StandbyAction::Start { repository, options } => start(cx, repository, options, notices).await,
        StandbyAction::Promote { as_of, options } => promote(cx, as_of.as_deref(), options.clone()).await,
        StandbyAction::Demote(options) => demote(cx, options.clone()).await,
    }
}

async fn start(cx: &ClusterContext<'_>, name: &str, given: &[(Name, String)], notices: &mut Vec<Notice>) -> Result<()> {
    let options = options(given, "START STANDBY")?;
    let catalog = cx.shared.cluster.catalog();
    let repository = catalog.repositories().require(name)?;
    cx.shared.check_repository(repository).await?;
    if let Some(standby) = catalog.standby().as_ref().filter(|standby| matches!(standby.phase, StandbyPhase::Fenced(_)))
    {
        check_can_follow(cx.shared).await?;
        return rejoin::run(cx.shared, standby, repository, options, notices).await;
    }
    change(cx.shared, StandbyChange::Start { repository: name.to_owned(), options }).await
}

async fn promote(cx: &ClusterContext<'_>, as_of: Option<&str>, mut given: Vec<(Name, String)>) -> Result<()> {
    let wait = take_flag(&mut given, "wait")?.unwrap_or(true);
    let is_detached = take_flag(&mut given, "detach")?.unwrap_or(false);
    if let Some((name, _)) = given.first() {
        return Err(unrecognized("PROMOTE", name));
    }
    let target = match as_of.map(|time| log_end(cx, time)).transpose()? {
        Some(LogEnd::Time(time)) => PromotionTarget::Time(time),
        None if is_detached => PromotionTarget::Applied,
        _ => PromotionTarget::Latest,
    };
    begin_promotion(cx.shared, target, is_detached).await?;
    if wait { await_promotion(cx.shared).await } else { Ok(()) }
}

async fn demote(cx: &ClusterContext<'_>, mut given: Vec<(Name, String)>) -> Result<()> {
    let wait = take_flag(&mut given, "wait")?.unwrap_or(true);
    let options = options(&given, "DEMOTE")?;
    begin_demotion(cx.shared, options).await?;
    if wait { await_demotion(cx.shared).await } else { Ok(()) }
}

fn options(given: &[(Name, String)], command: &str) -> Result<StandbyOptions> {
    let mut options = StandbyOptions::default();
    for (name, value) in given {
        match name.as_str() {
            "delay" => options.delay = StandbyOptions::parse_delay(value)?,
            "sites" => options.sites = Some(SiteMapping::parse(value).map(|_| value.clone())?),
            _ => return Err(unrecognized(command, name)),
        }
    }
    Ok(options)
}

fn unrecognized(command: &str, option: &str) -> Error {
    Error::invalid_value(format!("unrecognized {command} option \"{option}\""))
}
