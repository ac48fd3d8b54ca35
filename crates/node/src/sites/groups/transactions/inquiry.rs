//! Finds the outcome of a commit by asking the replica groups that take part in it.
//!
//! Invariant: a dropped group counts as having aborted only if all its outcomes are accounted for at the home site.
//! Tests: `decision_outlives_its_coordinator_and_its_group`, `abort_is_not_presumed_if_the_group_is_lost`.

use crate::cluster::term::Term;
use crate::sites::groups::embedded::decisions::{self, Lookup};
use crate::sites::groups::replication::member::MemberSites;
use atoll_model::{Error, ErrorKind, ParticipantId, Result, VoteStatus};
use atoll_ports::group::{ResolveRequest, ResolveResponse};
use atoll_ports::site::Site;
use atoll_protocol::TransactionId;
use atoll_protocol::parallel::{Tally, Verdict};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between requests to a group that is still logging its vote.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The search for the outcome of one transaction.
pub(crate) struct Inquiry {
    pub(crate) sites: Arc<dyn MemberSites>,
    pub(crate) home: Arc<dyn Site>,
    pub(crate) term: Arc<Term>,
    pub(crate) transaction: TransactionId,
}

impl Inquiry {
    /// Completes a tally.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if only an operator can decide, or the error of a group whose vote is needed.
    pub(crate) async fn decide(&self, mut tally: Tally, limit: Duration) -> Result<Verdict> {
        let mut requests = FuturesUnordered::new();
        for &group in tally.missing() {
            requests.push(async move { (group, timeout(limit, self.ask(group)).await) });
        }
        let mut failure = Error::new(ErrorKind::SiteUnavailable, "a replica group has not reported its vote in time");
        while tally.verdict().is_none()
            && let Some((group, response)) = requests.next().await
        {
            match response {
                Ok(Ok(status)) => tally.record(group, status),
                Ok(Err(error)) => failure = error,
                Err(_) => {}
            }
        }
        tally.verdict().ok_or(failure)
    }

    async fn ask(&self, group: ParticipantId) -> Result<VoteStatus> {
        let site = self.sites.participant_site(group);
        if site.as_ref().is_none_or(|site| site.is_down())
            && let Some(found) = decisions::find_preserved(&self.term, &*self.home, group, self.transaction).await?
        {
            if matches!(found, Lookup::Aborted) {
                return Ok(VoteStatus::Aborted);
            }
            let message = format!("the outcome of transaction {} was lost with a dropped group", self.transaction);
            let lost = Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Use atoll.resolve_transaction.");
            return found.commit_time().map(VoteStatus::Committed).ok_or(lost);
        }
        let site = site.ok_or_else(|| Error::new(ErrorKind::SiteUnavailable, format!("site {group} is not open")))?;
        loop {
            match request_status(&*site, ResolveRequest::Inquire(self.transaction.commit_id())).await? {
                VoteStatus::Pending => sleep(POLL_INTERVAL).await,
                status => return Ok(status),
            }
        }
    }
}

/// Sends a request whose response is a status.
pub(crate) async fn request_status(group: &dyn Site, request: ResolveRequest) -> Result<VoteStatus> {
    match group.resolve(request).await? {
        ResolveResponse::Status(status) => Ok(status),
        _ => Err(Error::internal("a replica group sent an unexpected response")),
    }
}
