//! The roster of a group, among the node's own values: the rule by which a driver seals, and who has left and may still have the group's tables.
//!
//! It is first stored when every member has an empty log; so a member without a log that is found later has lost it.
//!
//! Invariants: a driver touches no site but those of the roster and of the definition; the next one reads the roster after the last one has stored it.

use super::driver::{Driver, State, to_its_end};
use super::rebuild;
use super::supervise::{Setup, Supervised};
use crate::persist;
use atoll_model::{Result, SiteId};
use atoll_ports::site::Branch;
use atoll_protocol::group::{Epoch, Rule, Standing};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const FORMAT: u32 = 1;
/// Before a roster that could not be stored is tried again.
const PAUSE: Duration = Duration::from_millis(100);

/// The roster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) rule: Rule,
    /// They are yet to be emptied.
    pub(crate) left: BTreeSet<SiteId>,
}

impl Roster {
    /// That of a group that has begun.
    pub(crate) fn read(home: &dyn Branch, group: SiteId) -> Result<Option<Roster>> {
        persist::read(home, "roster of a replica group", &persist::group(group), FORMAT)
    }

    /// The sites that are leaving, or have left and are not emptied yet, where these are to be the members.
    pub(crate) fn leaving(&self, members: &[SiteId]) -> BTreeSet<SiteId> {
        self.rule.members.union(&self.left).copied().filter(|site| !members.contains(site)).collect()
    }
}

/// The roster that a driver begins with. The members of a new group are given empty logs.
pub(super) async fn load(group: &Supervised, setup: &Arc<Setup>, epoch: Epoch) -> Result<Roster> {
    let stored = {
        let _turn = group.roster.lock().await;
        Roster::read(&*setup.home().await?, setup.group.id)?
    };
    if let Some(stored) = stored {
        return Ok(stored);
    }
    let begin = async |id: &SiteId| {
        let member = setup.open(*id)?;
        let begun = async {
            if !member.store.exists().await? {
                member.store.create(epoch, Standing::Voter).await?.commit().await?;
            }
            Ok(())
        };
        begun.await.map_err(|error| member.blame(&error))
    };
    try_join_all(setup.members.iter().map(begin)).await?;
    store(group, setup, |_| ()).await
}

/// Sees a change of the rule through.
pub(super) async fn change_rule(group: Arc<Supervised>, driver: Arc<Driver>) -> Result<()> {
    let due = |state: &State| match state.log.rule_to_store() {
        Some(rule) => Some(Some(rule.clone())),
        None => (state.log.wants_batch() && state.log.committed() > 0).then_some(None),
    };
    let rule = loop {
        match driver.until(due).await {
            Some(rule) => break rule,
            None => driver.barrier().await?,
        };
    };
    let change = move |roster: &mut Roster| {
        let members: Vec<SiteId> = rule.members.iter().copied().collect();
        *roster = Roster { left: roster.leaving(&members), rule: rule.clone() };
    };
    store(&group, &driver.setup, change).await?;
    driver.change(|state| state.log.rule_stored());
    tracing::info!(group = driver.name(), "the members and the quorum of a replica group are as it is defined");
    Ok(())
}

/// Empties a member that has left, if it can be reached, and forgets it.
pub(super) async fn dismiss(group: Arc<Supervised>, driver: Arc<Driver>, id: SiteId) -> Result<()> {
    // Its site may have been dropped.
    if let Ok(member) = driver.setup.open(id) {
        rebuild::retire(&driver, &member).await;
    }
    store(&group, &driver.setup, move |roster| roster.left.retain(|site| *site != id)).await.map(drop)
}

/// Changes the roster, which at first has the rule of the definition. That goes on until it is certain, or the group is stopped.
async fn store(
    group: &Supervised,
    setup: &Arc<Setup>,
    change: impl Fn(&mut Roster) + Send + Sync + 'static,
) -> Result<Roster> {
    let (turn, stopped, setup) = (group.roster.clone().lock_owned().await, group.stopped.clone(), setup.clone());
    to_its_end(async move {
        let _turn = turn;
        loop {
            match store_once(&setup, &change).await {
                Err(_) if !stopped.is_cancelled() => tokio::time::sleep(PAUSE).await,
                stored => return stored,
            }
        }
    })
    .await
}

async fn store_once(setup: &Setup, change: &(impl Fn(&mut Roster) + Sync)) -> Result<Roster> {
    let (home, group) = (setup.home().await?, setup.group.id);
    let mut roster =
        Roster::read(&*home, group)?.unwrap_or_else(|| Roster { rule: setup.rule(), left: BTreeSet::new() });
    change(&mut roster);
    persist::write(&*home, &persist::group(group), FORMAT, &roster)?;
    home.commit().await.map(|_| roster)
}
