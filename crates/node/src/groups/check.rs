//! Looks at all members: before a group is made or changed, before a table is adopted, and for `VERIFY`.
//!
//! Invariants: nothing is committed here; members are compared at one place of the log.

use super::driver::{Driver, State};
use super::leader::Place;
use super::member::Member;
use super::rebuild::snapshot;
use super::store::shared_with;
use crate::persist::Purge;
use crate::sites::Sites;
use atoll_model::{Catalog, ClusterId, Error, ErrorKind, FragmentId, Result, Site as Definition, SiteId};
use atoll_ports::digest::Digest;
use atoll_ports::site::{Branch, BranchOptions, Drift, KeyRange, Replica};
use atoll_protocol::group::{Index, Rule, Standing};
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a member may take to catch up, or to answer, while commits go on.
const PATIENCE: Duration = Duration::from_secs(10);
/// The same while they wait.
const HELD: Duration = Duration::from_secs(2);

/// Makes sure that a group could serve as it is defined. `stored`: its rule, if it has begun. `kept`: all copies that sites have.
///
/// # Errors
/// What is wrong with which member.
pub(crate) async fn check_definition(
    sites: &Sites,
    cluster: ClusterId,
    catalog: &Catalog,
    group: &Definition,
    stored: Option<&Rule>,
    kept: &BTreeSet<Purge>,
) -> Result<()> {
    let open = |id: &SiteId| {
        let definition = catalog.sites.get(id).ok_or_else(|| Error::internal(format!("there is no site {id}")))?;
        Member::open(cluster, group, definition, |definition| sites.open_by(definition))
    };
    if let Some(rule) = stored {
        let members = rule.members.iter().map(open).collect::<Result<Vec<_>>>()?;
        let answers = join_all(members.iter().map(|member| timeout(PATIENCE, member.store.exists()))).await;
        let there = answers.iter().filter(|answer| matches!(answer, Ok(Ok(true)))).count();
        let needed = rule.seal_quorum().max(rule.commit_quorum());
        if there < needed {
            let message =
                format!("replica group \"{}\" changes when {needed} of its members answer, and {there} do", group.name);
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Bring members back first."));
        }
    }
    let new = catalog.stored_at(group.id).into_iter().filter(|id| stored.is_none_or(|rule| !rule.members.contains(id)));
    let new = new.map(|id| open(&id)).collect::<Result<Vec<_>>>()?;
    try_join_all(new.iter().map(|member| member.site.check_member())).await?;
    // Each is tried while the others' transactions are open: two that are the same database meet.
    let mut trials = vec![];
    for member in &new {
        let trial = async {
            let mut own: BTreeSet<FragmentId> =
                kept.iter().filter(|(site, _)| *site == group.id).map(|(_, f)| *f).collect();
            if member.store.exists().await? {
                // It was a member before, and will be emptied of what it had then.
                own.extend(member.store.definitions(&*member.store.read().await?).await?.into_iter().map(|(f, _)| f));
            } else {
                trials.push(member.store.create(0, Standing::Blank).await?);
            }
            // A site keeps a fragment under its id, for whomever.
            let is_other = |site: &SiteId| *site != group.id && catalog.stored_at(*site).contains(&member.id());
            if kept.iter().any(|(site, fragment)| own.contains(fragment) && is_other(site)) {
                let error = Error::new(ErrorKind::ObjectInUse, "it has another copy of one of the group's fragments");
                return Err(error.hint("If that was moved or dropped, try again when older transactions have ended."));
            }
            let adopted = || catalog.tables.values().flat_map(|table| &table.fragments).flat_map(|f| &f.adopted);
            let is_ours = |table: &String| adopted().any(|(site, ours)| *site == group.id && ours == table);
            if let Some((_, table)) = adopted().find(|(site, table)| is_other(site) && is_ours(table)) {
                return Err(Error::new(ErrorKind::ObjectInUse, format!("its table {table} is adopted already")));
            }
            Ok(())
        };
        trial.await.map_err(|error: Error| match error.kind() {
            ErrorKind::LockTimeout => member.blame(&shared_with("another member")),
            _ => member.blame(&error),
        })?;
    }
    Ok(())
}

/// Makes sure that all members have a table that is to be adopted, with the same rows.
pub(super) async fn adoption(driver: &Driver, at: &Replica) -> Result<()> {
    let members = driver.look(|state| driver.setup.listed(state).iter().map(|k| k.member.clone()).collect::<Vec<_>>());
    let committed = driver.look(|state| state.log.committed());
    let digest = async |member: &Arc<Member>| {
        let digest = async {
            // The table may have been the group's a moment ago.
            caught_up(driver, member, committed, PATIENCE).await?;
            let (copy, branch) = (member.copy(at), member.site.begin(BranchOptions::default()).await?);
            branch.define(&copy, None).await?;
            member.site.check_member_table(&copy).await?;
            branch.digest(&copy, &KeyRange::ALL).await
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
                (Err(error), _) => format!("not compared: {}", error.message()),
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
