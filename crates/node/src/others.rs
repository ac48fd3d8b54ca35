//! What a node does otherwise where others run transactions over the same sites: see [`crate::term`].

use crate::copies::{self, Copy};
use crate::definitions::Definitions;
use crate::node::Node;
use crate::persist::{self, Purge};
use crate::term::{Guard, Question, Resource, Term};
use atoll_model::{Catalog, CatalogVersion, Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::cluster::TransactionInfo;
use atoll_ports::site::Branch;
use atoll_protocol::locks::Mode;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, RwLockReadGuard, RwLockWriteGuard};

/// The right to change the catalog, here and among the nodes.
pub(crate) struct CatalogRight {
    _here: OwnedMutexGuard<()>,
    _among_all: Option<Guard>,
}

/// A share in the copies' places, here and among the nodes: they stay as they are.
pub(crate) type Serving<'a> = (RwLockReadGuard<'a, ()>, Option<Guard>);

impl Node {
    /// Whether this node sees to what is seen to once for all: copies that are built, what was dropped, sequences.
    pub(crate) fn leads(&self) -> bool {
        self.follows().is_none()
    }

    /// The term, if another node leads it.
    pub(crate) fn follows(&self) -> Option<&Arc<Term>> {
        self.term.as_ref().filter(|term| !term.leads())
    }

    /// Makes sure that what was just read is what others had not changed without this node.
    ///
    /// # Errors
    /// `CoordinatorChanged`.
    pub(crate) fn check_term(&self) -> Result<()> {
        self.term.as_ref().map_or(Ok(()), |term| term.check())
    }

    /// Takes the right to change the catalog. What ids others have used meanwhile is known with it.
    ///
    /// # Errors
    /// `CoordinatorChanged`; `CannotConnectNow`: without a majority nobody has it.
    pub(crate) async fn catalog_right(&self) -> Result<CatalogRight> {
        self.check_majority()?;
        let here = self.ddl.clone().lock_owned().await;
        let among_all = match &self.term {
            None => None,
            Some(term) => {
                let guard = term.lock(Resource::Catalog, Mode::Exclusive, Duration::ZERO).await?;
                let next = u32::try_from(term.number(Resource::Catalog)).unwrap_or(u32::MAX);
                self.next_object.fetch_max(next, Ordering::Relaxed);
                Some(guard)
            }
        };
        Ok(CatalogRight { _here: here, _among_all: among_all })
    }

    /// Has copies stay in their places until the answer is dropped.
    ///
    /// # Errors
    /// `LockTimeout`, `CoordinatorChanged`.
    pub(crate) async fn share_serving(&self, timeout: Duration) -> Result<Serving<'_>> {
        let among_all = self.lock_serving(Mode::Shared, timeout).await?;
        Ok((self.copies.serving.read().await, among_all))
    }

    /// Waits until nobody minds that copies change their places.
    ///
    /// # Errors
    /// The same.
    pub(crate) async fn change_serving(&self) -> Result<(RwLockWriteGuard<'_, ()>, Option<Guard>)> {
        let among_all = self.lock_serving(Mode::Exclusive, Duration::from_secs(30)).await?;
        Ok((self.copies.serving.write().await, among_all))
    }

    async fn lock_serving(&self, mode: Mode, timeout: Duration) -> Result<Option<Guard>> {
        let Some(term) = &self.term else { return Ok(None) };
        term.lock(Resource::Serving, mode, timeout).await.map(Some)
    }

    /// Tells the other nodes of a catalog that is committed, and returns when it is in force everywhere.
    pub(crate) async fn tell_catalog(&self, definitions: &Definitions, dropped: Vec<Purge>) {
        let Some(term) = &self.term else { return };
        match persist::encode(definitions.catalog.written_format(), &*definitions.catalog) {
            Ok(stored) => term.tell_all(&Question::Catalog { stored, dropped }).await,
            // Another term begins with what is stored.
            Err(error) => {
                tracing::error!(%error, "a catalog that was stored cannot be written again");
                term.end();
            }
        }
    }

    /// Another node has changed the catalog.
    pub(crate) fn follow(&self, catalog: Catalog, dropped: Vec<Purge>) {
        let before = self.definitions.load_full();
        if catalog.version <= before.version {
            return;
        }
        for gone in before.sequences.keys().filter(|id| !catalog.sequences.contains_key(id)) {
            self.sequences.forget(*gone);
        }
        for site in catalog.sites.values() {
            if let Err(error) = self.sites.ensure(site) {
                tracing::error!(site = site.name, %error, "a site that another node has made could not be opened");
            }
        }
        self.publish(Definitions::following(&before, catalog), dropped);
    }

    pub(crate) fn forget_purged(&self, done: &[Purge]) {
        self.purges.lock().retain(|pending| !done.contains(&pending.purge));
    }

    /// The oldest catalog that an open transaction sees.
    pub(crate) fn oldest_catalog(&self) -> CatalogVersion {
        let newest = self.definitions.load().version;
        // One that has only just been registered may see any.
        if self.active.all().len() < self.active.count() {
            return CatalogVersion(0);
        }
        self.active.all().iter().map(|txn| txn.catalog_version()).min().unwrap_or(newest).min(newest)
    }

    /// A site whose copies can be set aside was found to be down.
    pub(crate) fn report_down(&self, site: SiteId) {
        match self.follows().cloned() {
            None => self.copies.report_down(site),
            Some(term) => drop(tokio::spawn(async move {
                // If nobody hears it, the next who finds it down says so.
                let _ = term.ask_lead::<()>(&Question::SetAside(site)).await;
            })),
        }
    }

    /// Takes the replicas of a node that has lost its store out of service: see [`CatalogCommand::LoseSite`].
    ///
    /// # Errors
    /// Those of changing the catalog. The call can be repeated.
    ///
    /// [`CatalogCommand::LoseSite`]: atoll_model::CatalogCommand::LoseSite
    pub async fn report_lost_node(self: &Arc<Self>, lost: NodeId) -> Result<()> {
        let definitions = self.definitions.load_full();
        for site in definitions.sites.values().filter(|site| site.node() == Some(lost)) {
            copies::report_lost_site(self, site.id).await?;
        }
        Ok(())
    }

    /// Why a copy is not built any further, if so.
    ///
    /// # Errors
    /// Those of asking the node that builds it.
    pub(crate) async fn held_up(&self, copy: Copy) -> Result<Option<Error>> {
        match self.follows() {
            None => Ok(copies::held_up(self, copy)),
            Some(term) => term.ask_lead(&Question::HeldUp(copy.0, copy.1)).await,
        }
    }

    /// How many transactions run at this node.
    pub fn open_transactions(&self) -> usize {
        self.active.count()
    }

    /// Transactions that run at this node.
    pub(crate) fn own_transactions(&self) -> Vec<TransactionInfo> {
        let mut all = self.coordinator.running();
        let committing: Vec<u64> = all.iter().filter_map(|t| t.id).collect();
        all.extend(self.active.all().iter().filter(|t| !committing.contains(&t.number())).map(|t| t.info()));
        all
    }

    /// What all nodes answer to a question, those that do not answer left out.
    pub(crate) async fn with_others<T: DeserializeOwned>(&self, mut own: Vec<T>, question: &Question) -> Vec<T> {
        if let Some(term) = &self.term {
            let asked = term.others().into_iter().map(|who| term.ask::<Vec<T>>(who.node, question));
            for answer in futures::future::join_all(asked).await {
                own.extend(answer.unwrap_or_default());
            }
        }
        own
    }

    /// The number of a node's run that is about to take part, durable before it is used. They are drawn one after the other.
    ///
    /// # Errors
    /// Those of writing.
    pub(crate) async fn next_run(&self) -> Result<u32> {
        let branch = self.home_branch().await?;
        let run = draw_run(&*branch)?;
        branch.commit().await?;
        Ok(run)
    }
}

/// The number of the next run, which is written into a branch.
///
/// # Errors
/// `ProgramLimit`: there are no more; those of reading.
pub(crate) fn draw_run(branch: &dyn Branch) -> Result<u32> {
    let before: u64 = persist::read(branch, "count of starts", persist::STARTS, 1)?.unwrap_or(0);
    persist::write(branch, persist::STARTS, 1, &(before + 1))?;
    u32::try_from(before + 1).map_err(|_| Error::new(ErrorKind::ProgramLimit, "the node was started too often"))
}
