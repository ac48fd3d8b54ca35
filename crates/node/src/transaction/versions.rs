//! What a statement has read, and in which states: by that, answers are kept and uses are counted.

use super::Txn;
use atoll_model::{Fragment, FragmentId, Outcome, Result, SiteEngine, SiteId};
use atoll_ports::cluster::{FragmentRef, Use, Version};
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Txn {
    pub(super) fn begin_noting(&self) {
        self.state.lock().noted.clear();
        self.notes.store(true, Ordering::Relaxed);
    }

    pub(super) fn uses(&self, fragment: FragmentId, site: SiteId, writes: bool) {
        let (new, mut uses) = (Use { fragment, site, writes }, self.uses.lock());
        if let Err(at) = uses.binary_search(&new) {
            uses.insert(at, new);
        }
    }

    pub(super) fn note(&self, fragment: &FragmentRef) {
        if let Some(site) = self.choose(&fragment.table, fragment.at) {
            self.uses(fragment.table.fragments[fragment.at].id, site, false);
        }
        if self.notes.load(Ordering::Relaxed) {
            let is_same = |noted: &FragmentRef| Arc::ptr_eq(&noted.table, &fragment.table) && noted.at == fragment.at;
            let noted = &mut self.state.lock().noted;
            if !noted.iter().any(is_same) {
                noted.push(fragment.clone());
            }
        }
    }

    pub(super) async fn versions_of(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<Version>>> {
        for fragment in fragments {
            if let Some(site) = self.choose(&fragment.table, fragment.at) {
                self.announce(site);
            }
        }
        Ok(try_join_all(fragments.iter().map(|fragment| self.version_of(fragment))).await?.into_iter().collect())
    }

    async fn version_of(&self, fragment: &FragmentRef) -> Result<Option<Version>> {
        let replica = self.replica_for_read(fragment)?;
        let site = replica.site;
        let number = if self.node.sites.get(site)?.site.engine() == SiteEngine::Embedded {
            let branch = self.branch_for_read(site).await?;
            self.check_serves(&fragment.table, fragment.at, site)?;
            self.noting_loss(site, branch.version(&replica).await)?
        } else if self.node.term.is_none() {
            let since = self.state.lock().since;
            self.node.changes.version(replica.fragment, since)
        } else {
            // Other nodes write there as well.
            None
        };
        Ok(number.map(|number| Version { site, number }))
    }

    /// Whether a commit was made is not always known: of what it would have changed, no version is known any more then.
    pub(super) fn settled<T>(&self, outcome: &Result<T>) {
        if outcome.as_ref().is_err_and(|error| error.outcome() == Outcome::Indeterminate) {
            self.changing.lock().clear();
        }
    }

    /// The transaction is about to change a fragment. Of those at databases that is counted here.
    pub(super) fn changes(&self, fragment: &Fragment) {
        fragment.replicas.iter().chain(fragment.joining.keys()).for_each(|site| self.uses(fragment.id, *site, true));
        if self.node.coordinator.is_alone() || self.node.term.is_some() {
            return;
        }
        let is_database =
            |site: &SiteId| self.node.sites.get(*site).is_ok_and(|open| open.site.engine() != SiteEngine::Embedded);
        if fragment.replicas.iter().any(is_database) {
            let mut changing = self.changing.lock();
            if !changing.contains(&fragment.id) {
                self.node.changes.begin(fragment.id);
                changing.push(fragment.id);
            }
        }
    }
}
