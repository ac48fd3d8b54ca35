//! REOPEN SITE, which continues a replica group from one member after its quorum was lost for good.
//!
//! The survivor becomes the only member of the stored quorum configuration. The group returns to the configuration of
//! its definition through an ordinary membership change, once the other members have been rebuilt.
//!
//! Invariant: nothing changes unless the operator accepts the loss, the group cannot commit, and the survivor has a
//! complete set of rows. Test: `survivor_on_postgresql`.

use super::repair;
use crate::sites::groups::errors::unavailable;
use crate::sites::groups::host::supervised::Resumption;
use crate::sites::groups::log::log_store::Inspection;
use crate::sites::groups::replication::rollback::RollbackDetector;
use crate::sites::groups::replication::roster::Roster;
use crate::sites::groups::site::GroupSite;
use atoll_model::{Catalog, Error, ErrorKind, Result, SiteId};
use atoll_protocol::group::{Index, MemberRole};

/// The maximum number of tables that the description of the loss names.
const MAX_LISTED_TABLES: usize = 20;

/// Reopens a group from `survivor`, and returns the notices for the operator.
///
/// # Errors
/// `NotInPrerequisiteState` if the invariant forbids it. Without `accepts_loss`, the detail says what may be lost.
pub(crate) async fn reopen(site: &GroupSite, survivor: SiteId, accepts_loss: bool) -> Result<Vec<String>> {
    let supervised = site.supervised();
    let setup = supervised.current_setup().ok_or_else(|| Error::internal("a committed group has no setup"))?;
    let catalog = supervised.catalog();
    let group = &setup.group.name;
    let name = catalog.sites().name_of(survivor);
    let roster = Roster::read(&*setup.begin_home_branch().await?, setup.group.id)?;
    let roster = roster.ok_or_else(|| unavailable(group, "it has never started"))?;
    let config = &roster.quorum_config;
    let members = config.members.iter().chain(&setup.members).copied().collect();
    let reachable = repair::inspect_members(&setup, &members).await;

    let refusal = |detail: &'static str| {
        let message = format!("cannot reopen replica group \"{group}\" from site \"{name}\"");
        Error::new(ErrorKind::NotInPrerequisiteState, message).detail(detail)
    };
    let kept = match reachable.iter().find(|(id, _)| *id == survivor) {
        Some((_, kept)) if kept.log.role != MemberRole::Blank => kept,
        Some(_) => return Err(refusal("The member is empty or only partly rebuilt.")),
        None if members.contains(&survivor) => return Err(refusal("The member does not respond.")),
        None => return Err(refusal("The site is not a member of the group.")),
    };
    let driver = supervised.current_driver().ok();
    let watermarks = driver.as_ref().map(|driver| driver.update_watermarks()).unwrap_or_default();
    let recorded = watermarks.values().chain(roster.watermarks.values()).map(|position| position.index).max();
    let (can_commit, committed) =
        driver.map_or((false, 0), |driver| driver.with_state(|state| (state.log.has_quorum(), state.log.committed())));
    let detector = RollbackDetector::new(&roster, watermarks, None);
    let is_intact = |(id, found): &&(SiteId, Inspection)| config.members.contains(id) && detector.is_intact(*id, found);
    let will_open = reachable.iter().filter(is_intact).count() >= config.seal_quorum().max(config.commit_quorum());
    if roster.conflict.is_none() && (can_commit || will_open) {
        return Err(refusal("The group has a quorum.").hint("Use ALTER SITE to replace a member."));
    }

    // A stale member's batches need not be those of the group's log, even if there are as many.
    let is_exact = committed > 0 && detector.is_intact(survivor, kept);
    let mut lines = describe_loss(&name, kept.last_index(), committed.max(recorded.unwrap_or(0)), is_exact);
    for (id, _) in reachable.iter().filter(|(_, other)| other.advancement() > kept.advancement()) {
        lines.push(format!("Member \"{}\" responds and has a newer log.", catalog.sites().name_of(*id)));
    }
    lines.push(format!("The other members are overwritten with the rows of \"{name}\" as soon as they respond."));
    lines.extend(describe_tables(&catalog, setup.group.id));
    if !accepts_loss {
        let message = format!("reopening replica group \"{group}\" from member \"{name}\" needs confirmation");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).detail(lines.join("\n")).hint(
            "Nothing was changed. If the other members still have their data, start them instead. Otherwise add \
             ACCEPT DATA LOSS to the statement.",
        ));
    }
    reachable.iter().for_each(|(id, found)| supervised.epochs.advance_past(*id, found.epoch));
    repair::resume(supervised, &setup, Resumption::Alone(survivor)).await?;
    lines.push(format!(
        "Commits wait only for \"{name}\" until all members are rebuilt. Replace the lost ones with ALTER SITE."
    ));
    Ok(lines)
}

/// Compares the survivor's last batch with the last committed one, which is only a lower bound unless `is_exact`.
fn describe_loss(name: &str, stored: Index, committed: Index, is_exact: bool) -> Vec<String> {
    let loss = match committed.saturating_sub(stored) {
        0 if is_exact => return vec![format!("Member \"{name}\" has every acknowledged commit.")],
        0 => format!("Member \"{name}\" may lack the commits of the last seconds in which the group had a quorum."),
        missing => format!("Member \"{name}\" lacks at least {missing} of the {committed} batches of commits."),
    };
    vec![loss, "These commits are lost in this group, but their changes at other sites remain.".to_owned()]
}

fn describe_tables(catalog: &Catalog, group: SiteId) -> Option<String> {
    let stored = catalog.tables().values().filter(|table| table.fragments.iter().any(|f| f.replicas.contains(&group)));
    let mut names: Vec<String> = stored.map(|table| catalog.display_name(&table.name).to_string()).collect();
    if names.len() > MAX_LISTED_TABLES {
        let unlisted = names.drain(MAX_LISTED_TABLES..).count();
        names.push(format!("and {unlisted} more"));
    }
    (!names.is_empty()).then(|| format!("Affected tables: {}.", names.join(", ")))
}
