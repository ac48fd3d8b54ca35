//! Rebuilds the replicas that the scrub has found faulty.
//!
//! A rebuild copies all fragments of a group, or all co-located fragments, from any other replica. If a second replica
//! were faulty in one of them, the copy could give that fault a majority. Such faults are left to an operator.

use super::compare::Difference;
use crate::background::replicas::{self, ReplicaManager};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, SiteId, clock};
use atoll_ports::repair::Repair;
use atoll_ports::scrub::{Damage, DamageState};
use std::collections::BTreeMap;

/// The fragments that one rebuild copies.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RebuildUnit {
    Group(SiteId),
    /// The fragments at one position of a table and of the tables that are co-located with it.
    CoLocated(RelationId, usize),
}

impl RebuildUnit {
    fn of(catalog: &Catalog, difference: &Difference) -> RebuildUnit {
        match difference.group {
            Some(group) => RebuildUnit::Group(group),
            None => RebuildUnit::CoLocated(catalog.tables().root_of(&difference.table).id, difference.position),
        }
    }
}

/// Repairs what can be repaired safely, and returns a finding for each difference.
pub(super) async fn repair(node: &NodeContext, manager: &ReplicaManager, differences: &[Difference]) -> Vec<Damage> {
    let catalog = node.catalog.latest();
    let mut units: BTreeMap<RebuildUnit, Vec<&Difference>> = BTreeMap::new();
    for difference in differences {
        units.entry(RebuildUnit::of(&catalog, difference)).or_default().push(difference);
    }
    let mut findings = vec![];
    for differences in units.values() {
        let result = rebuild(node, &catalog, manager, differences).await;
        findings.extend(differences.iter().map(|difference| report(&catalog, difference, &result)));
    }
    findings
}

async fn rebuild(
    node: &NodeContext,
    catalog: &Catalog,
    manager: &ReplicaManager,
    differences: &[&Difference],
) -> Result<()> {
    let first = differences[0];
    let is_only_culprit = |site: &SiteId| differences.iter().all(|difference| difference.fault.site == Some(*site));
    let Some(site) = first.fault.site.filter(is_only_culprit) else {
        let message = "more than one replica may be faulty; run VERIFY to compare them";
        return Err(Error::new(ErrorKind::DataCorrupted, message));
    };
    // The site may be a member of several groups that have a copy of a global table.
    if let Some(group) = first.group {
        return node.sites.hosts.rebuild_member(group, site, true).await;
    }
    let command = Repair::Rebuild {
        table: Some(first.table.name.clone()),
        fragment: first.fragment().name.clone(),
        site: catalog.sites().name_of(site),
        wait: true,
    };
    replicas::repair(manager, command).await.map(drop)
}

fn report(catalog: &Catalog, difference: &Difference, repair: &Result<()>) -> Damage {
    let definition = difference.fault.site.and_then(|site| catalog.sites().get(&site));
    let site = definition.map(|site| site.name.clone());
    let fragment = difference.fragment().name.clone();
    let mut detail = format!("table {}: {}", catalog.display_name(&difference.table.name), difference.fault.detail);
    let state = match repair {
        Ok(()) => {
            tracing::warn!(site, fragment, detail, "the scrub has rebuilt a faulty replica");
            DamageState::Repaired
        }
        Err(error) => {
            detail = format!("{detail}; not repaired: {}", error.message());
            tracing::error!(site, fragment, detail, "the scrub could not repair a faulty replica");
            DamageState::Damaged
        }
    };
    let node = definition.and_then(|site| site.node());
    Damage { found_at: clock::now(), node, site, fragment: Some(fragment), state, detail }
}
