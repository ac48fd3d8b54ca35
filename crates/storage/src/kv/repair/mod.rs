//! Repairs the damaged trees of a stopped store whose data also exists elsewhere.
//!
//! Damage *loses* a range of fragments: those of the keys that the unreadable part may have had, or all in the tree if
//! they are unknown. The lost entries may have hidden older versions of their keys, so nothing in those fragments can
//! be trusted afterwards. All other fragments keep their keys.
//!
//! 1. The inventory marks the trees as under repair. If the repair ends early, the next one loses all their fragments.
//! 2. Each damaged table gets a [`Replacement`]. A tree that loses all fragments is created anew.
//! 3. The engine replays the journal, and interrupted large commits are undone. Both can write to lost fragments.
//! 4. The caller gives up whatever depends on the lost fragments, in a [`StoppedSpace`].
//! 5. The marks are removed.
//!
//! Invariant: a tree counts as damaged until the caller has given up its lost fragments.
//! Test: `interrupted_repair_loses_the_tree`.

mod engine;
mod replacement;
mod stopped_space;
#[cfg(test)]
mod tests;

pub use self::stopped_space::StoppedSpace;

use self::engine::Engine;
use self::replacement::Replacement;
use super::error::lsm_error;
use super::inventory::TreeState;
use super::keys::ANCHOR_KEY;
use super::salvage::{ALL_FRAGMENTS, Fragments, fragment_of};
use super::space::SITE_PREFIX;
use super::survey::{OPENING_TABLE_BYTES, Survey, Tree};
use super::tree_files::{LSM_DIRECTORY, TableFile, raise_version, tree_path};
use crate::paced_reader::PacedReader;
use crate::{log, page_cache};
use atoll_model::{Error, ErrorKind, Result};
use lsm_tree::SequenceNumberCounter;
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Repairs the damaged trees of a store whose lock the caller holds. Blocks the calling thread.
///
/// `is_suspect` gets the path of each table in `dir`. A large store is read in full only if no suspect is damaged.
/// `is_dispensable` gets the name of each damaged space. `give_up` gets the space with its lost fragments, and must
/// make sure that they are not used until they have been purged.
///
/// # Errors
/// `NotInPrerequisiteState` if no tree is damaged, or if the damage is not confined to dispensable spaces. The error of
/// any other damaged file, or of `give_up`. `DiskFull`, `Io`. The store then remains damaged.
pub fn repair_trees(
    dir: &Path,
    is_suspect: &dyn Fn(&str) -> bool,
    is_dispensable: &dyn Fn(&str) -> bool,
    give_up: &mut dyn FnMut(&StoppedSpace<'_>, &[Fragments]) -> Result<()>,
) -> Result<()> {
    // After a failed flush, Linux keeps pages that the disk lacks. The repair's batches must not follow them.
    page_cache::evict_directory(&dir.join(LSM_DIRECTORY), 0);
    let survey = find_damage(dir, is_suspect)?;
    let mut repairs = Vec::new();
    for (id, tree) in survey.trees.iter().filter(|(_, tree)| !tree.is_intact()) {
        let space = tree.name.strip_prefix(SITE_PREFIX).filter(|space| is_dispensable(space));
        let space = space.ok_or_else(|| refusal("the node's own records are damaged"))?;
        repairs.push(TreeRepair { id: *id, space, replacements: replace_tables(tree) });
    }
    survey.prepare_directory()?;

    let mut inventory = survey.inventory.clone();
    inventory.trees.extend(repairs.iter().map(|repair| (repair.id, TreeState::UNDER_REPAIR)));
    inventory.write(dir)?;

    repairs.iter().try_for_each(|repair| repair.make_readable(&survey))?;
    let engine = Engine::recover(&dir.join(LSM_DIRECTORY))?;
    for repair in &repairs {
        let space = StoppedSpace::open(&engine, repair.space)?;
        let lost = repair.lost_fragments();
        give_up(&space, &lost)?;
        space.reset_sizes_of_empty(&lost)?;
    }
    drop(engine);

    inventory.trees.retain(|_, state| *state != TreeState::UNDER_REPAIR);
    inventory.write(dir)
}

/// Returns a survey in which some trees are damaged, and no other files.
fn find_damage(dir: &Path, is_suspect: &dyn Fn(&str) -> bool) -> Result<Survey> {
    if let Some(error) = log::verify_stopped(&dir.join(log::DIRECTORY)).pop() {
        return Err(error);
    }
    let mut survey = Survey::of_stopped(dir, OPENING_TABLE_BYTES)?;
    verify_tables(&mut survey, &|path| path.strip_prefix(dir).ok().and_then(Path::to_str).is_some_and(is_suspect));
    if survey.errors().next().is_none() {
        verify_tables(&mut survey, &|_| true);
    }
    if let Some(error) = survey.errors().find(|error| error.kind() != ErrorKind::DataCorrupted) {
        return Err(error.clone());
    }
    let tree_errors = survey.trees.values().flat_map(Tree::errors).count();
    if tree_errors == 0 || survey.errors().count() > tree_errors {
        return Err(refusal("the damage is not confined to trees"));
    }
    Ok(survey)
}

fn verify_tables(survey: &mut Survey, is_chosen: &dyn Fn(&Path) -> bool) {
    for tree in survey.trees.values_mut() {
        let chosen = tree.tables().filter(|table| is_chosen(&table.path()));
        let verify = |table: &TableFile| Some((table.id, table.verify(&mut PacedReader::default()).err()?));
        let errors: Vec<(u64, Error)> = chosen.filter_map(verify).collect();
        tree.table_errors.extend(errors);
    }
}

fn refusal(reason: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, reason.to_owned())
}

/// Writes the replacements of a tree's damaged tables. Returns `None` if the tree loses all fragments.
fn replace_tables(tree: &Tree) -> Option<Vec<Replacement>> {
    let manifest = tree.manifest.as_ref()?;
    let mut replacements = Vec::new();
    for (position, table) in manifest.tables.iter().enumerate() {
        if !tree.table_errors.contains_key(&table.id) {
            continue;
        }
        match Replacement::write(manifest, position) {
            Ok(replacement) => replacements.push(replacement),
            Err(error) => {
                tracing::info!(%error, "cannot keep a part of a damaged tree");
                return None;
            }
        }
    }
    // Without the anchor, the journal could restore purged keys of any fragment.
    let mut lost = replacements.iter().flat_map(|replacement| &replacement.lost);
    let loses_anchor = lost.any(|fragments| fragments.contains(&fragment_of(ANCHOR_KEY)));
    (!loses_anchor).then_some(replacements)
}

/// The repair of one space's tree.
struct TreeRepair<'a> {
    id: u64,
    space: &'a str,
    /// `None` if the tree loses all fragments.
    replacements: Option<Vec<Replacement>>,
}

impl TreeRepair<'_> {
    fn lost_fragments(&self) -> Vec<Fragments> {
        match &self.replacements {
            Some(replacements) => replacements.iter().flat_map(|replacement| replacement.lost.clone()).collect(),
            None => vec![ALL_FRAGMENTS],
        }
    }

    /// Removes the damage from the tree's files.
    fn make_readable(&self, survey: &Survey) -> Result<()> {
        if let Some(replacements) = &self.replacements {
            return replacements.iter().try_for_each(Replacement::install);
        }
        let path = tree_path(&survey.dir.join(LSM_DIRECTORY), self.id);
        recreate_tree(&path, survey.loaded_version(self.id))
            .map_err(|error| lsm_error("writing", &path, &fjall::Error::from(error)))
    }
}

/// Replaces whatever is left of a closed tree by an empty one that has at least `min_version`.
fn recreate_tree(path: &Path, min_version: u64) -> lsm_tree::Result<()> {
    if let Err(error) = fs::remove_dir_all(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error.into());
    }
    drop(lsm_tree::Config::new(path, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open()?);
    raise_version(path, min_version)?;
    // The old directory must not return after a power failure, when the inventory no longer shows that it is outdated.
    Ok(File::open(path.with_file_name("."))?.sync_all()?)
}
