//! The state of a replica group on its host, which outlives the group's drivers.

use std::sync::Arc;

use atoll_model::{Catalog, Error, ErrorKind, FragmentId, Result, Site as Definition, SiteId, probes};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::sites::groups::errors::unavailable;
use crate::sites::groups::replication::driver::Driver;
use crate::sites::groups::replication::epochs::Epochs;
use crate::sites::groups::replication::setup::DriverSetup;
use crate::sites::groups::transactions::leader::LeaderSlot;

/// State shared by a group's site and its supervisor.
pub(crate) struct SupervisedGroup {
    /// The current configuration.
    pub(crate) setup: watch::Sender<Option<Arc<DriverSetup>>>,
    /// The driver, or the reason why there is none.
    pub(crate) driver: Mutex<Result<Arc<Driver>>>,
    /// The member requested as the next leader.
    pub(crate) requested_leader: Mutex<Option<SiteId>>,
    /// Shared while a branch begins, and held exclusively by a `drain`.
    pub(crate) gate: tokio::sync::RwLock<()>,
    pub(crate) stopped: CancellationToken,
    /// Held while the roster is read or stored.
    pub(crate) roster_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) epochs: Arc<Epochs>,
    pub(crate) leader_slot: Arc<LeaderSlot>,
    /// The latest committed catalog. A [`DriverSetup`] holds the catalog in which the group's definition last changed.
    pub(crate) latest_catalog: Mutex<Arc<Catalog>>,
    /// An operator's acceptance of data loss, which the next driver applies.
    pub(crate) recovery: Mutex<Option<LossRecovery>>,
    /// The reason why the group must not serve although its members are reachable.
    pub(crate) blocked: Mutex<Option<Error>>,
}

impl SupervisedGroup {
    pub(crate) fn current_setup(&self) -> Option<Arc<DriverSetup>> {
        self.setup.borrow().clone()
    }

    pub(crate) fn current_driver(&self) -> Result<Arc<Driver>> {
        self.driver.lock().clone()
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.latest_catalog.lock().clone()
    }

    /// Checks that the catalog has no replica of a fragment in the group. The request for a purge can be delayed until
    /// the fragment has moved back.
    pub(crate) fn check_dropped(&self, group: SiteId, fragment: FragmentId) -> Result<()> {
        let catalog = self.catalog();
        let owner = catalog.placement().fragment_by_id(fragment);
        if owner.is_some_and(|(table, position)| table.fragments[position].all_replicas().any(|site| site == group)) {
            probes::rare("purge: a group rejects a late request");
            let message = format!("cannot purge fragment {fragment} because its replica group still stores it");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        Ok(())
    }

    pub(crate) fn blocking_error(&self) -> Option<Error> {
        self.blocked.lock().clone()
    }

    /// Makes statements fail with `error`, and logs it once.
    pub(crate) fn block(&self, error: Error) {
        let before = self.blocked.lock().replace(error.clone());
        if before.is_none_or(|before| before.message() != error.message()) {
            tracing::error!(%error, hint = error.hint_text(), "a replica group is stopped");
        }
    }

    pub(crate) fn unblock(&self) {
        *self.blocked.lock() = None;
    }

    /// Returns the error for a group that needs an operator's decision. The hint is `remedy`, followed by the statement
    /// to run.
    pub(crate) fn loss_error(&self, group: &Definition, cause: &str, remedy: &str) -> Error {
        let catalog = self.catalog();
        let mut fragments = catalog.tables().values().flat_map(|table| &table.fragments);
        let fragment = fragments.find(|fragment| fragment.replicas.contains(&group.id));
        unavailable(&group.name, cause).hint(match fragment {
            Some(fragment) => format!("{remedy} with ACCEPT DATA LOSS FOR FRAGMENT {}.", fragment.name),
            None => format!("The catalog has no table in this group. Use DROP SITE {} to remove it.", group.name),
        })
    }

    /// Returns the error for a group whose log is missing commits that `member` has.
    pub(crate) fn conflict_error(&self, group: &Definition, member: SiteId) -> Error {
        let name = self.catalog().sites().name_of(member);
        let cause = format!(
            "member \"{name}\" has committed transactions that the other members lost, and the group continued \
             without them"
        );
        let remedy = format!(
            "Back up the members. To keep the data of \"{name}\" instead of the newest data, empty the other members. \
Then continue"
        );
        self.loss_error(group, &cause, &remedy)
    }
}

/// An operator's acceptance of data loss, which the next driver applies.
pub(crate) struct LossRecovery {
    pub(crate) resumption: Resumption,
    pub(crate) result_sender: oneshot::Sender<Result<()>>,
}

/// The state from which a group continues after data loss.
#[derive(Clone, Copy)]
pub(crate) enum Resumption {
    /// The log is intact, and only the definitions disagree with the catalog.
    IntactLog,
    /// The log of one member. Commits resume when enough other members are rebuilt from it.
    From(SiteId),
    /// The log of one member, which commits by itself until the others are rebuilt.
    Alone(SiteId),
}
