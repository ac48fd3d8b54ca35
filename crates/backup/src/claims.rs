//! The identity of a repository, and the cluster that may write to it.
//!
//! A cluster *claims* a location with the empty object `claims/GENERATION_CLUSTER_TOKEN`, and remembers that name. A
//! location that lacks it is not the same repository: it is unmounted, not shared between nodes, or was emptied.
//!
//! The greatest claim names the writer, so a takeover or a race needs no object to be replaced. Until there is a claim
//! above generation 0, the clusters that have backups at the location may write.
//!
//! Invariant: a cluster becomes the writer of a location with another cluster's claim or backups only on request.

use crate::inventory::Inventory;
use crate::store::RepositoryStore;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub(crate) const PREFIX: &str = "claims/";

/// A cluster's claim to one location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// 0 for the clusters that shared the location before it had claims.
    generation: u64,
    cluster: ClusterId,
    /// A random number that distinguishes the locations of one cluster.
    token: u64,
}

impl Claim {
    fn name(self) -> String {
        format!("{PREFIX}{:x}_{:016x}_{:016x}", self.generation, self.cluster.0, self.token)
    }

    fn parse(name: &str) -> Option<Claim> {
        let mut numbers = name.strip_prefix(PREFIX)?.split('_').map(|text| u64::from_str_radix(text, 16).ok());
        Some(Claim { generation: numbers.next()??, cluster: ClusterId(numbers.next()??), token: numbers.next()?? })
    }

    /// Wraps a directory, so that a write fails if the directory is unmounted before, during or after it.
    pub fn guard(self, store: &RepositoryStore) -> RepositoryStore {
        store.with_objects(Arc::new(GuardedDirectory { store: store.clone(), claim: self }))
    }
}

/// The claims and the writers of a location.
pub struct Claims {
    store: RepositoryStore,
    claims: BTreeSet<Claim>,
    /// The clusters that may write. If there are none, any cluster may.
    writers: BTreeSet<ClusterId>,
    cluster: ClusterId,
}

impl Claims {
    /// Reads a location on behalf of `cluster`.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn read(store: &RepositoryStore, cluster: ClusterId) -> Result<Claims> {
        let claims = list(store).await?;
        let exclusive = claims.last().filter(|claim| claim.generation > 0);
        let mut writers: BTreeSet<ClusterId> = match exclusive {
            Some(claim) => BTreeSet::from([claim.cluster]),
            None => claims.iter().map(|claim| claim.cluster).collect(),
        };
        if exclusive.is_none() && !writers.contains(&cluster) {
            let mut summaries = store.summaries().await?;
            // A damaged backup must not prevent the next one.
            summaries.retain(|(_, summary)| !matches!(summary, Err(e) if e.kind() == ErrorKind::DataCorrupted));
            let inventory = Inventory::from_summaries(summaries)?;
            writers.extend(inventory.readable.iter().map(|backup| backup.cluster));
            writers.extend(inventory.locked_clusters(store).await?);
        }
        Ok(Claims { store: store.clone(), claims, writers, cluster })
    }

    /// Checks that this is the location that the cluster has used before, under `claim` or without any.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`.
    pub fn check_identity(&self, claim: Option<Claim>) -> Result<()> {
        let is_same = claim.map_or(!self.writers.is_empty(), |claim| self.claims.contains(&claim));
        if is_same { Ok(()) } else { Err(missing(&self.store)) }
    }

    /// Checks that the cluster may write.
    ///
    /// # Errors
    /// `ObjectInUse`.
    pub fn check_writer(&self) -> Result<()> {
        let Some(writer) = self.writers.first().filter(|_| !self.writers.contains(&self.cluster)) else {
            return Ok(());
        };
        let message = format!("repository \"{}\" belongs to another cluster", self.store.name());
        Err(Error::new(ErrorKind::ObjectInUse, message)
            .detail(format!("Only cluster {:016x} writes to it. A restored copy counts as a new cluster.", writer.0))
            .hint(
                "Use another location. If this cluster replaces that one, run BACKUP TO ... WITH (take_over = true).",
            ))
    }

    /// Returns the cluster's claim, and writes one if necessary. With `take_over`, it excludes all other clusters.
    ///
    /// # Errors
    /// `ObjectInUse` if another cluster is the writer, or any error from the store.
    pub async fn acquire(self, take_over: bool) -> Result<Claim> {
        if !take_over {
            self.check_writer()?;
            if let Some(own) = self.claims.iter().rfind(|claim| claim.cluster == self.cluster) {
                return Ok(*own);
            }
        }
        let generation = match self.claims.last() {
            _ if !take_over && self.writers.len() > 1 => 0,
            last => last.map_or(1, |claim| claim.generation.saturating_add(1)),
        };
        let claim = Claim { generation, cluster: self.cluster, token: rand::random() };
        self.store.write(&claim.name(), vec![]).await?;
        let written = Claims::read(&self.store, self.cluster).await?;
        written.check_identity(Some(claim))?;
        written.check_writer().map(|()| claim)
    }
}

async fn list(store: &RepositoryStore) -> Result<BTreeSet<Claim>> {
    let entries: Vec<ObjectEntry> = store.list(PREFIX).try_collect().await?;
    Ok(entries.iter().filter_map(|entry| Claim::parse(&entry.name)).collect())
}

fn missing(store: &RepositoryStore) -> Error {
    Error::new(
        ErrorKind::NotInPrerequisiteState,
        format!("repository \"{}\" is missing from its location", store.name()),
    )
    .detail("This node does not see what the cluster has written there.")
    .hint("Mount the same directory on all nodes. If it is lost, run BACKUP TO ... WITH (take_over = true).")
}

/// A directory that is written only while it has a claim.
struct GuardedDirectory {
    store: RepositoryStore,
    claim: Claim,
}

impl GuardedDirectory {
    async fn check_exists(&self, name: &str) -> Result<()> {
        match self.store.objects().read(name, 0..0).await {
            Err(error) if error.kind() == ErrorKind::NoRow => Err(missing(&self.store)),
            opened => opened.map(drop),
        }
    }
}

#[dyn_async]
impl ObjectStore for GuardedDirectory {
    async fn check(&self) -> Result<()> {
        self.check_exists(&self.claim.name()).await
    }

    async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
        self.check().await?;
        self.store.objects().write(name, bytes).await?;
        self.check().await?;
        self.check_exists(name).await
    }

    async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
        self.store.objects().read(name, range).await
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.store.remove(name).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
        // Retention and the archiver must not take an unmounted directory for an empty one.
        let this = GuardedDirectory { store: self.store.clone(), claim: self.claim };
        let confirmation =
            stream::once(async move { this.check().await.map(|()| stream::empty::<Result<ObjectEntry>>()) });
        self.store.list(prefix).chain(confirmation.try_flatten()).boxed()
    }
}
