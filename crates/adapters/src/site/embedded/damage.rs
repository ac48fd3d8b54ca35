//! Decides what a stopped node discards of a site whose tree has lost fragments.
//!
//! The tree shows which fragments belong to members of replica groups. Such a member becomes blank, and its group then
//! purges and rebuilds it. Only the catalog knows what the other fragments are: replicas of tables, outboxes, hints, or
//! the log and the rows of a member that keeps its log in a table. They are therefore all kept or all discarded.
//!
//! Invariant: a lost fragment keeps no key, unless it belongs to a blank member.
//! Test: `site_is_emptied_unless_all_that_remains_of_the_loss_belongs_to_members`.

use super::member_keys::{self, FRAGMENT_BITS};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::group::MemberId;
use atoll_storage::kv::{Fragments, StoppedSpace, repair_trees};
use std::collections::BTreeSet;
use std::path::Path;

/// A part of a store that a repair has discarded.
pub enum DiscardedPart {
    /// The rows of a member of a replica group.
    Member(MemberId),
    /// Everything in the key space of a site.
    Site(SiteId),
}

/// Removes the damage from the sites of the store in `dir`. The caller must hold the store's lock, and know that other
/// nodes have all of its data. Blocks the calling thread.
///
/// `is_suspect` chooses the files that are searched first, by their paths in `dir`. `record_loss` is called if more
/// than the rows of members may be lost. It must durably ensure that the node reports the data of all its sites as lost
/// before they serve again.
///
/// # Errors
/// If the store is still damaged, for example because the damage concerns more than its sites.
pub fn discard_damaged_parts(
    dir: &Path,
    is_suspect: &dyn Fn(&str) -> bool,
    record_loss: &dyn Fn() -> Result<()>,
) -> Result<Vec<DiscardedPart>> {
    let mut discarded = Vec::new();
    repair_trees(dir, is_suspect, &|name| site_named(name).is_ok(), &mut |space, lost| {
        let site = site_named(space.name())?;
        let extent = Extent::find(space, lost)?;
        if !matches!(extent, Extent::OnlyMembers(_)) {
            record_loss()?;
            space.discard_prepared()?;
        }
        match extent {
            Extent::OnlyMembers(groups) | Extent::MembersAndVanished(groups) => {
                discarded.extend(groups.iter().map(|group| DiscardedPart::Member(MemberId { group: *group, site })));
                member_keys::invalidate(space, &groups)
            }
            Extent::Site => {
                discarded.push(DiscardedPart::Site(site));
                space.clear()
            }
        }
    })?;
    Ok(discarded)
}

/// Fails for the spaces with the node's own data, such as the log of Raft.
fn site_named(name: &str) -> Result<SiteId> {
    let no_site = |_| Error::new(ErrorKind::NotInPrerequisiteState, format!("space \"{name}\" belongs to no site"));
    name.parse().map(SiteId).map_err(no_site)
}

/// What the loss of some fragments costs a site.
#[derive(Debug, PartialEq, Eq)]
enum Extent {
    /// The members of these groups.
    OnlyMembers(BTreeSet<SiteId>),
    /// The same, and any other fragments that have lost all of their keys.
    MembersAndVanished(BTreeSet<SiteId>),
    /// All of its data.
    Site,
}

impl Extent {
    fn find(space: &StoppedSpace<'_>, lost: &[Fragments]) -> Result<Extent> {
        let read = || Ok::<_, Error>(Extent::of(lost, &member_keys::defined_fragments(space)?, &space.fragments()?));
        match read() {
            // The tree has further damage.
            Err(error) if error.kind() == ErrorKind::DataCorrupted => Ok(Extent::Site),
            extent => extent,
        }
    }

    /// `definitions` are the fragments of members, each with its group. `stored` are the fragments that have keys.
    fn of(lost: &[Fragments], definitions: &[(u32, SiteId)], stored: &BTreeSet<u32>) -> Extent {
        // A group purges only the fragments whose definitions it finds.
        if lost.iter().any(|range| *range.end() >= FRAGMENT_BITS) {
            return Extent::Site;
        }
        let is_lost = |fragment: &u32| lost.iter().any(|range| range.contains(fragment));
        let groups: BTreeSet<SiteId> =
            definitions.iter().filter(|(fragment, _)| is_lost(fragment)).map(|(_, group)| *group).collect();
        // The log table of a member has the ID of its group, and would keep the member from becoming blank.
        if groups.iter().any(|group| stored.contains(&group.0)) {
            return Extent::Site;
        }
        let defined: BTreeSet<u32> = definitions.iter().map(|(fragment, _)| *fragment).collect();
        if lost.iter().cloned().flatten().all(|fragment| defined.contains(&fragment)) {
            return Extent::OnlyMembers(groups);
        }
        // Any other fragment may depend on one that has vanished, even if it is not lost itself.
        let has_other_data = stored.range(..FRAGMENT_BITS).any(|fragment| !defined.contains(fragment));
        if has_other_data { Extent::Site } else { Extent::MembersAndVanished(groups) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_is_emptied_unless_all_that_remains_of_the_loss_belongs_to_members() {
        let definitions = [(20, SiteId(1)), (21, SiteId(2)), (30, SiteId(2)), (31, SiteId(3))];
        let extent = |lost: Fragments, others: &[u32]| {
            let stored = [20, 21, 30, 31, FRAGMENT_BITS | 1].into_iter().chain(others.iter().copied());
            Extent::of(&[lost], &definitions, &stored.collect())
        };
        let groups = |ids: &[u32]| ids.iter().copied().map(SiteId).collect::<BTreeSet<_>>();

        assert_eq!(extent(20..=20, &[25]), Extent::OnlyMembers(groups(&[1])));
        assert_eq!(extent(20..=21, &[25]), Extent::OnlyMembers(groups(&[1, 2])));
        assert_eq!(extent(21..=30, &[]), Extent::MembersAndVanished(groups(&[2])));
        assert_eq!(extent(21..=30, &[25]), Extent::Site);
        assert_eq!(extent(21..=30, &[4]), Extent::Site, "fragment 4 may be the log of a member with fragment 25");
        assert_eq!(extent(20..=20, &[1]), Extent::Site, "the member has a log table");
        assert_eq!(extent(31..=FRAGMENT_BITS | 1, &[]), Extent::Site, "definitions may be lost");
    }
}
