//! Stops the commits of a primary that a standby has replaced, or may have replaced.
//!
//! Invariant: under a strict fence, a commit is admitted only before the end of the last lease. A promotion waits
//! longer than a lease after it has claimed the repository.

use atoll_model::{Catalog, Error, ErrorKind, Result, StandbyPhase};
use atoll_ports::cluster::FenceCheck;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The longest time for which a commit waits for a check of the repository.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Default)]
struct FenceState {
    last: FenceCheck,
    lease_end: Option<Instant>,
}

impl FenceState {
    fn has_lease(&self) -> bool {
        self.lease_end.is_some_and(|end| Instant::now() < end)
    }

    /// Returns true if a check that is about to end will decide about a commit.
    fn is_undecided(&self, is_strict: bool) -> bool {
        match self.last {
            FenceCheck::Starting => true,
            FenceCheck::NotPrimary | FenceCheck::Idle | FenceCheck::Clear(_) => is_strict && !self.has_lease(),
            FenceCheck::Failed | FenceCheck::Superseded(_) => false,
        }
    }
}

/// What this node knows about promotions.
pub(crate) struct Fence(watch::Sender<FenceState>);

impl Default for Fence {
    fn default() -> Self {
        Fence(watch::Sender::new(FenceState::default()))
    }
}

impl Fence {
    pub(crate) fn report(&self, check: FenceCheck) {
        self.0.send_modify(|state| {
            if matches!(state.last, FenceCheck::Superseded(_)) && check != FenceCheck::NotPrimary {
                return;
            }
            state.last = check;
            match check {
                FenceCheck::Clear(end) => state.lease_end = Some(end),
                FenceCheck::NotPrimary | FenceCheck::Idle | FenceCheck::Superseded(_) => state.lease_end = None,
                FenceCheck::Starting | FenceCheck::Failed => {}
            }
        });
    }

    /// Continues with the knowledge of the same process in the previous term.
    pub(crate) fn inherit(&self, previous: &Fence) {
        let state = *previous.0.borrow();
        self.0.send_replace(state);
    }

    /// Returns true if a commit should [wait](Fence::wait) before it is [admitted](Fence::admit).
    pub(crate) fn must_wait(&self, catalog: &Catalog) -> bool {
        let repository = catalog.repositories().logged().filter(|_| !catalog.is_standby());
        repository.is_some_and(|repository| self.0.borrow().is_undecided(repository.has_strict_fence()))
    }

    /// Waits briefly for the result of a check.
    pub(crate) async fn wait(&self, catalog: &Catalog) {
        let is_strict = catalog.repositories().logged().is_some_and(|repository| repository.has_strict_fence());
        let mut states = self.0.subscribe();
        let decided = move |state: &FenceState| !state.is_undecided(is_strict);
        let _ = timeout(CHECK_TIMEOUT, async { states.wait_for(decided).await.is_ok() }).await;
    }

    /// Checks that a commit may change the data that standbys follow.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`.
    pub(crate) fn admit(&self, catalog: &Catalog) -> Result<()> {
        catalog.check_primary("commit changes")?;
        let Some(repository) = catalog.repositories().logged() else { return Ok(()) };
        let state = *self.0.borrow();
        if let FenceCheck::Superseded(by) = state.last {
            return Err(StandbyPhase::Fenced(by).rejection("commit changes"));
        }
        if !repository.has_strict_fence() || state.has_lease() {
            return Ok(());
        }
        let message = format!("cannot commit changes while repository \"{}\" cannot be checked", repository.name);
        Err(Error::new(ErrorKind::ReadOnlyTransaction, message)
            .detail("The repository has a strict fence, and a standby may have been promoted.")
            .hint("Make the repository available. If no standby has been promoted, you can set fence to 'lenient'."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{CatalogCommand, ClusterId, OptionChange, RepositoryChange};

    fn catalog(fence: &str) -> Result<Catalog> {
        let options = [("url", "/vault"), ("log", "on"), ("fence", fence)];
        let options = options.map(|(name, value)| OptionChange::Add(name.into(), value.into())).into();
        Catalog::initial()
            .apply(&CatalogCommand::Repository(RepositoryChange::Create { name: "vault".into(), options }))
    }

    #[test]
    fn only_a_strict_fence_needs_a_lease() -> Result<()> {
        let strict = catalog("strict")?;
        let lenient = catalog("lenient")?;
        let fence = Fence::default();
        let admits = |check| {
            fence.report(check);
            (fence.admit(&strict).is_ok(), fence.admit(&lenient).is_ok())
        };
        assert_eq!(admits(FenceCheck::Failed), (false, true));
        assert_eq!(admits(FenceCheck::Clear(Instant::now() + Duration::from_secs(3600))), (true, true));
        assert_eq!(admits(FenceCheck::Failed), (true, true));
        assert_eq!(admits(FenceCheck::Superseded(ClusterId(1))), (false, false));
        assert_eq!(admits(FenceCheck::Idle), (false, false));
        assert_eq!(admits(FenceCheck::NotPrimary), (false, true));
        assert_eq!(admits(FenceCheck::Clear(Instant::now())), (false, true));
        Ok(())
    }
}
