//! Confines the damage of a stopped node's store to the members of replica groups whose rows it has hit.
//!
//! Invariant: a fragment loses keys only after its member has become blank. Its group then purges and rebuilds it.

use super::member_keys;
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::group::MemberId;
use atoll_storage::kv::{StoppedSpace, repair_tables};
use std::collections::BTreeSet;
use std::path::Path;

/// Removes the damaged blocks from the store in `dir`, and returns the members that have lost their rows. The caller
/// must hold the store's lock, and know that other nodes have all of its data. Blocks the calling thread.
///
/// `is_suspect` chooses the files that are searched first, by their paths in `dir`.
///
/// # Errors
/// If the store is still damaged, for example because the damage concerns more than the rows of members.
pub fn discard_damaged_members(dir: &Path, is_suspect: &dyn Fn(&str) -> bool) -> Result<Vec<MemberId>> {
    let mut members = Vec::new();
    let mut give_up = |space: &StoppedSpace, fragments: &BTreeSet<u32>| -> Result<()> {
        let site = SiteId(space.name().parse().map_err(|_| not_in_group())?);
        let groups = member_keys::find_groups(space, fragments)?.ok_or_else(not_in_group)?;
        member_keys::invalidate(space, &groups)?;
        members.extend(groups.into_iter().map(|group| MemberId { group, site }));
        Ok(())
    };
    repair_tables(dir, is_suspect, &mut give_up)?;
    Ok(members)
}

fn not_in_group() -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "the damaged data belongs to no replica group")
}
