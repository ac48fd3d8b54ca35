//! Opens repositories, and remembers this cluster's [`Claim`] to each named one.
//!
//! Invariant: a claim is recorded only under the backup lock, so nodes that see different directories under one path
//! cannot both write.

use super::save;
use super::state::{CLAIM_PREFIX, RepositoryState};
use crate::shared::EngineShared;
use atoll_backup::{Claim, Claims, ListedBackup, RepositoryStore, list_backups};
use atoll_model::{Error, ErrorKind, Repository, Result, StandbyPhase};
use atoll_ports::session::Notice;
use std::time::Duration;

/// The maximum time for which the archiver waits for the backup lock in one round.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of the directories that BACKUP has used without a repository, the latest last.
const DIRECTORIES_KEY: &str = "backup/directories";
const MAX_DIRECTORIES: usize = 64;

/// A location, and what this cluster remembers about it.
struct Location {
    store: RepositoryStore,
    claims: Claims,
    /// The key of the recorded claim, or `None` if no repository in the catalog has this location.
    key: Option<String>,
    recorded: Option<Claim>,
    /// True if the cluster has written backups there without a claim.
    has_backups: bool,
}

impl Location {
    async fn read(engine: &EngineShared, repository: &Repository) -> Result<Location> {
        let catalog = engine.cluster.catalog();
        let records = engine.cluster.job_store();
        let named = catalog.repositories().values().find(|other| other.id == repository.id);
        let named = named.or_else(|| catalog.repositories().values().find(|other| other.has_location_of(repository)));
        // While the location is empty, only the catalog knows whether it is to be encrypted.
        if let Some(named) = named
            && named.is_encrypted() != repository.is_encrypted()
        {
            let message = format!("option \"encrypted\" does not match repository \"{}\"", named.name);
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("That repository has the same location. Refer to it by its name."));
        }
        let key = named.map(|named| format!("{CLAIM_PREFIX}{}", named.id));
        let mut recorded = None;
        let mut has_backups = false;
        if let Some((named, key)) = named.zip(key.as_ref()) {
            recorded = records.get(key).await?.and_then(|json| serde_json::from_slice::<Claim>(&json).ok());
            has_backups = recorded.is_none() && RepositoryState::load(&*records, named).await?.last_backup_at.is_some();
        }
        let store = engine.repository(repository).await?;
        let claims = Box::pin(Claims::read(&store, engine.cluster.backups().cluster())).await?;
        Ok(Location { store, claims, key, recorded, has_backups })
    }

    fn check_identity(&self) -> Result<()> {
        if self.recorded.is_some() || self.has_backups { self.claims.check_identity(self.recorded) } else { Ok(()) }
    }

    fn check_writable(&self) -> Result<()> {
        self.check_identity().and_then(|()| self.claims.check_writer())
    }
}

/// Opens a repository for writing. The caller must hold the backup lock.
pub(super) async fn open_for_backup(
    engine: &EngineShared,
    repository: &Repository,
    take_over: bool,
) -> Result<RepositoryStore> {
    let catalog = engine.cluster.catalog();
    let is_demoting = catalog.standby().as_ref().is_some_and(|standby| standby.phase == StandbyPhase::Demoting);
    if !is_demoting && catalog.standby_repository().is_some_and(|shared| shared.has_location_of(repository)) {
        catalog.check_primary(format!("write to repository \"{}\"", repository.name))?;
    }
    let location = Location::read(engine, repository).await?;
    if !take_over {
        location.check_writable()?;
    }
    let Location { store, claims, key, mut recorded, .. } = location;
    // A location without a name needs no claim, because its backups show the writer.
    if take_over || (key.is_some() && recorded.is_none()) {
        let claim = Box::pin(claims.acquire(take_over)).await?;
        if let Some(key) = key {
            save(&*engine.cluster.job_store(), &key, &claim).await?;
        }
        recorded = Some(claim);
    }
    Ok(guarded(repository, store, recorded))
}

/// Opens a repository for one round of the archiver.
pub(crate) async fn open_for_log(engine: &EngineShared, repository: &Repository) -> Result<RepositoryStore> {
    let mut location = Location::read(engine, repository).await?;
    if location.recorded.is_none() && location.check_writable().is_ok() {
        let source = engine.cluster.backups();
        if let Ok(lock) = tokio::time::timeout(LOCK_TIMEOUT, source.lock()).await {
            let _lock = lock?;
            return open_for_backup(engine, repository, false).await;
        }
        // The backup that holds the lock has probably recorded the claim.
        location = Location::read(engine, repository).await?;
    }
    location.check_writable()?;
    let busy = || Error::new(ErrorKind::LockTimeout, "archiving starts when the running backup has ended");
    Ok(guarded(repository, location.store, Some(location.recorded.ok_or_else(busy)?)))
}

/// Opens the repository of a fenced primary, which may still complete its own log.
pub(crate) async fn open_for_fenced_log(engine: &EngineShared, repository: &Repository) -> Result<RepositoryStore> {
    let location = Location::read(engine, repository).await?;
    location.check_identity()?;
    Ok(guarded(repository, location.store, location.recorded))
}

/// Remembers the claim of a promotion.
pub(crate) async fn record_claim(engine: &EngineShared, repository: &Repository, claim: Claim) -> Result<()> {
    save(&*engine.cluster.job_store(), &format!("{CLAIM_PREFIX}{}", repository.id), &claim).await
}

fn guarded(repository: &Repository, store: RepositoryStore, claim: Option<Claim>) -> RepositoryStore {
    match claim {
        Some(claim) if repository.directory().is_some() => claim.guard(&store),
        _ => store,
    }
}

/// Records a backup to a directory that has no repository. Returns a warning if the earlier backups there
/// have vanished. That is no error, because scripts empty such a directory. The caller must hold the backup lock.
pub(super) async fn record_unnamed_backup(engine: &EngineShared, repository: &Repository) -> Result<Option<Notice>> {
    let records = engine.cluster.job_store();
    let path = repository.location();
    let stored = records.get(DIRECTORIES_KEY).await?;
    let mut paths: Vec<String> = stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
    let store = engine.repository(repository).await?;
    let has_lost_backups = paths.contains(&path) && list_backups(&store).await?.len() == 1;
    let warning = has_lost_backups.then(|| {
        Notice::new("WARNING", "01000", format!("the earlier backups in \"{path}\" are missing")).hint(
            "Check that the directory is mounted on this node. After CREATE REPOSITORY, such a backup fails."
                .to_owned(),
        )
    });
    paths.retain(|other| *other != path);
    paths.push(path);
    let latest = paths.split_off(paths.len().saturating_sub(MAX_DIRECTORIES));
    save(&*records, DIRECTORIES_KEY, &latest).await.map(|()| warning)
}

/// Lists the backups. A repository that is missing from its location is an error, and not an empty list.
pub(crate) async fn list(engine: &EngineShared, repository: &Repository) -> Result<Vec<ListedBackup>> {
    let backups = list_backups(&engine.repository(repository).await?).await?;
    if backups.is_empty() {
        Location::read(engine, repository).await?.check_identity()?;
    }
    Ok(backups)
}

/// Checks that a new repository matches the encryption of its location and this node's keys. Returns the notices for
/// its creator. The location need not be readable yet.
pub(crate) async fn check_new(engine: &EngineShared, repository: &Repository) -> Result<Vec<Notice>> {
    let mut notices: Vec<Notice> = unencrypted_notice(engine, repository).into_iter().collect();
    match engine.repository(repository).await {
        Ok(store) if repository.every().is_some() || repository.is_logged() => {
            notices.extend(foreign_warning(engine, &store).await);
        }
        Err(error) if matches!(error.kind(), ErrorKind::ConfigurationFile | ErrorKind::NotInPrerequisiteState) => {
            return Err(error);
        }
        _ => {}
    }
    Ok(notices)
}

/// Returns a notice for an operator who may believe that a key file alone encrypts a repository.
pub(super) fn unencrypted_notice(engine: &EngineShared, repository: &Repository) -> Option<Notice> {
    (engine.has_backup_keys() && !repository.options.contains_key("encrypted")).then(|| {
        Notice::new("NOTICE", "00000", format!("repository \"{}\" is not encrypted", repository.name))
            .hint("Only repositories with the option encrypted 'on' use backup_key_file.")
    })
}

/// Returns a warning if a repository belongs to another cluster.
async fn foreign_warning(engine: &EngineShared, store: &RepositoryStore) -> Option<Notice> {
    let error = Box::pin(Claims::read(store, engine.cluster.backups().cluster())).await.ok()?.check_writer().err()?;
    let message = format!("{}, so this cluster can only restore from it", error.message());
    Some(Notice::new("WARNING", "01000", message).hint(error.hint_text()?.to_owned()))
}
