//! The identity of a repository, and the cluster that may write to it.
//!
//! A cluster *claims* a location with the empty object `claims/GENERATION_CLUSTER_TOKEN`, and remembers that name. A
//! location that lacks it is not the same repository: it is unmounted, not shared between nodes, or was emptied.
//!
//! The greatest claim names the writer, so a takeover or a race needs no object to be replaced. Until there is a claim
//! above generation 0, the clusters that have backups at the location may write.
//!
//! A takeover first announces its claim with an *intent*, and writes the claim only if it then finds no rival for that
//! generation. Of two rivals, at least one finds the other. A promotion is a takeover whose claim has a suffix, and
//! which therefore also stops the commits of the previous writer.
//!
//! Invariants:
//! - A cluster becomes the writer of a location with another cluster's claim or backups only on request.
//! - At most one cluster takes over in each generation.

use crate::inventory::Inventory;
use crate::store::RepositoryStore;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, Result, clock};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const PREFIX: &str = "claims/";
const INTENT_PREFIX: &str = "claims/intent_";
const PROMOTION_SUFFIX: &str = "_promotion";

/// The age in microseconds from which an intent counts as abandoned. Its generation is then skipped.
const INTENT_TIMEOUT_MICROS: i64 = 30_000_000;

/// Rivals that have found each other both withdraw, and try again after a random delay.
const MAX_CONTENDED_ATTEMPTS: u32 = 8;
const MAX_CONTENDED_DELAY_MILLIS: u64 = 400;

/// A cluster's claim to one location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// 0 for the clusters that shared the location before it had claims.
    generation: u64,
    cluster: ClusterId,
    /// A random number that distinguishes the locations of one cluster.
    token: u64,
    /// True if the cluster was a standby.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_promotion: bool,
}

impl Claim {
    fn name(self) -> String {
        self.name_below(PREFIX)
    }

    fn name_below(self, prefix: &str) -> String {
        let suffix = if self.is_promotion { PROMOTION_SUFFIX } else { "" };
        format!("{prefix}{:x}_{:016x}_{:016x}{suffix}", self.generation, self.cluster.0, self.token)
    }

    fn parse(name: &str, prefix: &str) -> Option<Claim> {
        let name = name.strip_prefix(prefix)?;
        let unmarked = name.strip_suffix(PROMOTION_SUFFIX);
        let mut numbers = unmarked.unwrap_or(name).split('_').map(|text| u64::from_str_radix(text, 16).ok());
        let generation = numbers.next()??;
        let cluster = ClusterId(numbers.next()??);
        let claim = Claim { generation, cluster, token: numbers.next()??, is_promotion: unmarked.is_some() };
        numbers.next().is_none().then_some(claim)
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
            _ if take_over => generation_after(&self.store, &self.claims).await?,
            _ if self.writers.len() > 1 => 0,
            last => last.map_or(1, |claim| claim.generation.saturating_add(1)),
        };
        let claim = Claim { generation, cluster: self.cluster, token: rand::random(), is_promotion: false };
        if take_over {
            contend(&self.store, claim).await?;
        } else {
            self.store.write(&claim.name(), vec![]).await?;
        }
        let written = Claims::read(&self.store, self.cluster).await?;
        written.check_identity(Some(claim))?;
        written.check_writer().map(|()| claim)
    }
}

/// What the claims of a location say about a cluster that considers itself the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The location has no claim of the cluster. It is new, unmounted or another cluster's.
    Unclaimed,
    /// No standby has been promoted since the cluster's last claim.
    Current,
    /// This other cluster has been promoted since.
    Superseded(ClusterId),
}

impl Standing {
    /// Reads the standing of a cluster.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn read(store: &RepositoryStore, cluster: ClusterId) -> Result<Standing> {
        let claims = list(store).await?;
        let Some(own) = claims.iter().rfind(|claim| claim.cluster == cluster) else { return Ok(Standing::Unclaimed) };
        let promoted = claims.iter().rfind(|claim| claim.is_promotion && *claim > own);
        Ok(promoted.map_or(Standing::Current, |claim| Standing::Superseded(claim.cluster)))
    }
}

/// Returns the generation for a takeover that begins now.
///
/// # Errors
/// Any error from the store.
pub async fn next_generation(store: &RepositoryStore) -> Result<u64> {
    generation_after(store, &list(store).await?).await
}

async fn generation_after(store: &RepositoryStore, claims: &BTreeSet<Claim>) -> Result<u64> {
    let announced = intents(store).await?;
    let abandoned_before = clock::now() - INTENT_TIMEOUT_MICROS;
    let abandoned = announced.iter().filter(|(_, written_at)| *written_at < abandoned_before);
    let generations = abandoned.map(|(intent, _)| intent).chain(claims).map(|claim| claim.generation);
    Ok(generations.max().unwrap_or(0).saturating_add(1))
}

/// Claims a location for a standby, unless that has been done. Checks that the claim is still the greatest.
///
/// # Errors
/// `ObjectInUse` if another cluster has claimed this generation or a later one, or any error from the store.
pub async fn claim_for_promotion(store: &RepositoryStore, cluster: ClusterId, generation: u64) -> Result<Claim> {
    let is_own = |claim: &Claim| (claim.cluster, claim.generation, claim.is_promotion) == (cluster, generation, true);
    let mut claims = list(store).await?;
    if claims.is_empty() {
        return Err(missing(store));
    }
    if !claims.iter().any(is_own) {
        contend(store, Claim { generation, cluster, token: rand::random(), is_promotion: true }).await?;
        claims = list(store).await?;
    }
    claims.last().copied().filter(is_own).ok_or_else(|| overtaken(store))
}

/// Writes a claim, unless another cluster has or wants its generation.
async fn contend(store: &RepositoryStore, claim: Claim) -> Result<()> {
    let intent = claim.name_below(INTENT_PREFIX);
    for _ in 0..MAX_CONTENDED_ATTEMPTS {
        store.write(&intent, vec![]).await?;
        // A winner writes its claim before it removes its intent, so the intents are listed first.
        let announced = intents(store).await?;
        let is_taken = list(store).await?.last().is_some_and(|last| last.generation >= claim.generation);
        let is_rival = |other: &Claim| other.generation == claim.generation && other.cluster != claim.cluster;
        if !is_taken && !announced.iter().any(|(other, _)| is_rival(other)) {
            store.write(&claim.name(), vec![]).await?;
            for (obsolete, _) in announced.into_iter().filter(|(other, _)| other.generation <= claim.generation) {
                store.remove(&obsolete.name_below(INTENT_PREFIX)).await?;
            }
            return Ok(());
        }
        store.remove(&intent).await?;
        if is_taken {
            break;
        }
        tokio::time::sleep(Duration::from_millis(rand::random::<u64>() % MAX_CONTENDED_DELAY_MILLIS)).await;
    }
    Err(overtaken(store))
}

fn overtaken(store: &RepositoryStore) -> Error {
    let message = format!("another cluster has taken over repository \"{}\" at the same time", store.name());
    Error::new(ErrorKind::ObjectInUse, message)
}

/// Returns the intents, with the times at which they were written.
async fn intents(store: &RepositoryStore) -> Result<Vec<(Claim, i64)>> {
    let entries: Vec<ObjectEntry> = store.list(INTENT_PREFIX).try_collect().await?;
    Ok(entries.iter().filter_map(|entry| Some((Claim::parse(&entry.name, INTENT_PREFIX)?, entry.written_at))).collect())
}

async fn list(store: &RepositoryStore) -> Result<BTreeSet<Claim>> {
    let entries: Vec<ObjectEntry> = store.list(PREFIX).try_collect().await?;
    Ok(entries.iter().filter_map(|entry| Claim::parse(&entry.name, PREFIX)).collect())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryStore;
    use futures::future::join;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    /// Lets other futures run for a random number of steps before each request.
    struct Interleaving(Arc<MemoryStore>, parking_lot::Mutex<StdRng>);

    impl Interleaving {
        fn open(seed: u64) -> RepositoryStore {
            let random = parking_lot::Mutex::new(StdRng::seed_from_u64(seed));
            RepositoryStore::new("memory", Arc::new(Interleaving(Arc::default(), random)))
        }

        fn pause(&self) -> impl Future<Output = ()> + Send + use<> {
            let steps: u32 = self.1.lock().random_range(0..12);
            async move {
                for _ in 0..steps {
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    #[dyn_async]
    impl ObjectStore for Interleaving {
        async fn check(&self) -> Result<()> {
            Ok(())
        }

        async fn write(&self, name: &str, bytes: ObjectBytes) -> Result<()> {
            self.pause().await;
            self.0.write(name, bytes).await
        }

        async fn read(&self, name: &str, range: Range<u64>) -> Result<ObjectBytes> {
            self.0.read(name, range).await
        }

        async fn remove(&self, name: &str) -> Result<()> {
            self.pause().await;
            self.0.remove(name).await
        }

        fn list(&self, prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
            let store = self.0.clone();
            let prefix = prefix.to_owned();
            let entries = stream::once(self.pause()).flat_map(move |()| store.list(&prefix));
            entries.map_ok(|entry| ObjectEntry { written_at: clock::now(), ..entry }).boxed()
        }
    }

    #[tokio::test]
    async fn two_simultaneous_takeovers_do_not_both_succeed() -> Result<()> {
        let race = async |seed: u64| -> Result<usize> {
            let store = Interleaving::open(seed);
            Claims::read(&store, ClusterId(1)).await?.acquire(false).await?;
            let first = Claims::read(&store, ClusterId(2)).await?;
            let second = Claims::read(&store, ClusterId(3)).await?;
            let (first, second) = join(first.acquire(true), second.acquire(true)).await;
            assert_eq!(Standing::read(&store, ClusterId(1)).await?, Standing::Current);
            Ok(usize::from(first.is_ok()) + usize::from(second.is_ok()))
        };
        let winners = futures::future::try_join_all((0..300).map(race)).await?;
        assert_eq!(winners.into_iter().max(), Some(1));
        Ok(())
    }

    #[tokio::test]
    async fn promotion_can_be_repeated_until_it_is_superseded() -> Result<()> {
        let store = Interleaving::open(0);
        let [primary, standby, other] = [1, 2, 3].map(ClusterId);
        Claims::read(&store, primary).await?.acquire(false).await?;
        let generation = next_generation(&store).await?;
        let claim = claim_for_promotion(&store, standby, generation).await?;
        assert_eq!(claim_for_promotion(&store, standby, generation).await?, claim);
        assert_eq!(Standing::read(&store, primary).await?, Standing::Superseded(standby));
        assert_eq!(Standing::read(&store, other).await?, Standing::Unclaimed);
        let kind = |result: Result<Claim>| result.err().map(|error| error.kind());
        assert_eq!(kind(claim_for_promotion(&store, other, generation).await), Some(ErrorKind::ObjectInUse));
        claim_for_promotion(&store, other, generation + 1).await?;
        assert_eq!(kind(claim_for_promotion(&store, standby, generation).await), Some(ErrorKind::ObjectInUse));
        Ok(())
    }
}
