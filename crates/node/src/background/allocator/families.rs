//! Keeps equal values of a [family](atoll_model::Family) in one group while its fragments are split and moved.
//!
//! Invariant: only one table of a family moves for balance, and only after the others have followed its last move.

use super::default_groups::ClusterSnapshot;
use super::move_plan::MoveUnit;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, FamilyMember, FragmentId, Realignment, RepartitionOp, Table};
use atoll_ports::cluster::SiteInfo as _;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns a step that can start now, for a fragment that `is_allowed`.
pub(super) fn next_realignment<'a>(
    node: &NodeContext,
    snapshot: &'a ClusterSnapshot,
    is_allowed: impl Fn(FragmentId) -> bool,
) -> Option<Realignment<'a>> {
    let targets = snapshot.target_groups();
    let can_start = |step: &Realignment<'_>| {
        let is_move = matches!(step.operation, RepartitionOp::Move { .. });
        let is_ready = |table: &Arc<Table>| {
            !table.has_unfinished_parts() && (is_move || !snapshot.catalog.placement().fills_targets_under_lock(table))
        };
        is_allowed(step.fragment.id)
            && step.groups.iter().all(|group| targets.values().any(|target| target == group))
            && !step.fragment.all_replicas().any(|site| node.sites.is_down(site))
            && snapshot.catalog.placement().co_located_tables(step.table.id).iter().all(is_ready)
    };
    let families = snapshot.catalog.families().all().into_values();
    families.filter(|family| !family.is_changing()).flat_map(|family| family.realignments()).find(can_start)
}

/// Returns true while a table that has a family is being split, after which its family may need realignment.
pub(super) fn is_splitting(catalog: &Catalog) -> bool {
    let is_split =
        |member: &FamilyMember<'_>| member.table.target_layout().is_none() && member.table.target_fragments().len() > 1;
    catalog.families().all().values().any(|family| family.members.len() > 1 && family.members.iter().any(is_split))
}

/// Lets the units of one table stand for its whole family when the nodes are balanced.
pub(super) fn combine_units(catalog: &Catalog, units: &mut [MoveUnit]) {
    let positions: BTreeMap<FragmentId, usize> = units.iter().enumerate().map(|(at, unit)| (unit.id, at)).collect();
    for family in catalog.families().all().values().filter(|family| family.members.len() > 1) {
        let finest = family.finest();
        let is_aligned = !family.is_changing() && family.realignments().is_empty();
        for member in &family.members {
            for fragment in member.fragments {
                let Some(&position) = positions.get(&fragment.id) else { continue };
                let is_finest = member.table.id == finest.table.id;
                units[position].is_hashed &= is_finest && is_aligned;
                if is_finest {
                    continue;
                }
                let bytes = std::mem::take(&mut units[position].bytes);
                let counterpart = finest.fragments.iter().find(|own| own.bounds == fragment.bounds);
                if let Some(&counterpart) = counterpart.and_then(|own| positions.get(&own.id)) {
                    units[counterpart].bytes += bytes;
                }
            }
        }
    }
}
