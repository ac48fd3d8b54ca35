//! Compares the members: before a table is adopted, and for `VERIFY`.
//!
//! Invariants: nothing is committed here; members are compared at one place of the log.

use super::driver::{Driver, State};
use super::leader::Place;
use super::member::Member;
use super::rebuild::snapshot;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::digest::Digest;
use atoll_ports::site::{Branch, Drift, KeyRange, Replica};
use atoll_ports::verify::Finding;
use atoll_protocol::group::Index;
use futures::future::{join_all, try_join_all};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a member may take to catch up, or to answer, while commits go on.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// The same while they wait.
const HELD: Duration = Duration::from_secs(2);
/// How the detail of a finding begins if the member could not be read.
const NOT_COMPARED: &str = "not compared";

/// Returns true if a finding of `VERIFY` says that this member of the group could not be read.
pub(crate) fn is_uncompared(finding: &Finding, member: &str) -> bool {
    let subject = finding.object.as_deref().and_then(|object| object.strip_prefix("member "));
    subject == Some(member) && finding.detail.starts_with(NOT_COMPARED)
}

/// Makes sure that all members have a table that is to be adopted, with the same rows.
pub(super) async fn adoption(driver: &Driver, at: &Replica) -> Result<()> {
    let members = driver.look(|state| driver.setup.listed(state).iter().map(|k| k.member.clone()).collect::<Vec<_>>());
    let committed = driver.look(|state| state.log.committed());
    let digest = async |member: &Arc<Member>| {
        let digest = async {
            // The table may have been the group's a moment ago.
            caught_up(driver, member, committed, PATIENCE).await?;
            let copy = member.copy(at);
            member.inspect(&copy).await?.digest(&copy, &KeyRange::ALL).await
        };
        digest.await.map_err(|error| member.blame(&error))
    };
    let digests = try_join_all(members.iter().map(digest)).await?;
    let Some(other) = digests.iter().position(|digest| *digest != digests[0]) else { return Ok(()) };
    let (first, second) = (&members[0].name, &members[other].name);
    Err(Error::new(
        ErrorKind::NotInPrerequisiteState,
        format!(
            "the table that is adopted as \"{}\" has other rows at member \"{second}\" than at \"{first}\"",
            at.table.name
        ),
    )
    .detail(format!("They have {} and {} rows, and different checksums.", digests[other].rows, digests[0].rows))
    .hint("Stop whatever writes to it, and copy it from one member to the others."))
}

async fn caught_up(driver: &Driver, member: &Member, index: Index, within: Duration) -> Result<()> {
    let late = |_| Err(Error::new(ErrorKind::SiteUnavailable, "it has not caught up with the log"));
    timeout(within, driver.applied(member.id(), index)).await.unwrap_or_else(late)
}

/// All members at one place of the log, the leader first.
pub(super) struct Snapshots(Vec<Snapshot>);

/// A member, and its snapshot or why there is none.
type Snapshot = (Arc<Member>, Result<Arc<dyn Branch>>);

/// No batch is made until this is dropped.
struct Hold<'a>(&'a Driver);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.holds -= 1);
    }
}

impl Snapshots {
    /// Lets members catch up, and then holds commits back for the moment that the rest takes.
    pub(super) async fn take(place: &Place) -> Snapshots {
        let driver = &*place.driver;
        let listed = |state: &State| {
            (driver.setup.listed(state).iter().map(|k| k.member.clone()).collect(), state.log.committed())
        };
        let (mut members, committed): (Vec<Arc<Member>>, _) = driver.look(listed);
        members.sort_by_key(|member| member.id() != place.member.id());
        let near = join_all(members.iter().map(|member| caught_up(driver, member, committed, PATIENCE))).await;
        let (last, _hold) = driver.change(|state| {
            state.holds += 1;
            (state.log.last(), Hold(driver))
        });
        let take = async |(member, near): (&Arc<Member>, Result<()>)| {
            near?;
            caught_up(driver, member, last, HELD).await?;
            timeout(HELD, snapshot(member)).await.unwrap_or_else(|_| Err(super::probe::silent(HELD)))
        };
        let snapshots = join_all(members.iter().zip(near).map(take)).await;
        Snapshots(members.into_iter().zip(snapshots).collect())
    }

    /// Members whose copy is otherwise than most others', or cannot be looked at.
    pub(super) async fn differences(&self, at: &Replica) -> Vec<Drift> {
        let digest = async |(member, snapshot): &Snapshot| {
            let (copy, branch) = (member.copy(at), snapshot.clone()?);
            let (before, drift) = (branch.savepoint(), branch.drift(&copy).await?);
            if let Some(Drift { object, detail, .. }) = drift.first() {
                return Err(Error::new(ErrorKind::DatatypeMismatch, format!("{object}: {detail}")));
            }
            branch.digest(&copy, &KeyRange::ALL).await.inspect_err(|_| branch.rollback_to(before))
        };
        let digests: Vec<Result<Digest>> = join_all(self.0.iter().map(digest)).await;
        let known =
            || self.0.iter().zip(&digests).filter_map(|((member, _), digest)| Some((member, *digest.as_ref().ok()?)));
        let alike = |digest: Digest| known().filter(|(_, other)| *other == digest).count();
        let commonest = known().min_by_key(|(_, digest)| std::cmp::Reverse(alike(*digest)));
        let difference = |((member, _), digest): (&Snapshot, &Result<Digest>)| {
            let detail = match (digest, commonest) {
                (Err(error), _) => format!("{NOT_COMPARED}: {}", error.message()),
                (Ok(own), Some((other, theirs))) if *own != theirs => {
                    format!("its {} rows are not the {} of member \"{}\"", own.rows, theirs.rows, other.name)
                }
                (Ok(_), _) => return None,
            };
            Some(Drift { object: format!("member {}", member.name), detail, readable: true })
        };
        self.0.iter().zip(&digests).filter_map(difference).collect()
    }
}
