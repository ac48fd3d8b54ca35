//! The column segments that members of replica groups on other nodes were last known to have.
//!
//! A follower builds segments only if it is scanned. It keeps those that it has, because its store tracks the applied
//! entries like any other commit. A member that leads for the first time therefore has none, and must already know what
//! a crashed leader had. This knowledge only decides what is built, so it may be stale or missing.

use atoll_model::{Catalog, FragmentId, SiteId, Tag, probes};
use atoll_ports::site::{Replica, Site};
use atoll_ports::statistics::SegmentUsage;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// A smaller fragment is scanned quickly without segments.
const MIN_ROWS: u64 = 20_000;

/// The number of rows in segments, by site and fragment. The catalog bounds both.
#[derive(Default)]
pub(crate) struct MemberSegments(Mutex<BTreeMap<SiteId, BTreeMap<FragmentId, u64>>>);

impl MemberSegments {
    /// Replaces what is known about a site. Returns true if that has changed.
    pub(crate) fn replace(&self, site: SiteId, replicas: &[SegmentUsage]) -> bool {
        let rows: BTreeMap<FragmentId, u64> = replicas.iter().map(|usage| (usage.fragment, usage.rows)).collect();
        let mut sites = self.0.lock();
        let known = sites.entry(site).or_default();
        let has_changed = *known != rows;
        *known = rows;
        has_changed
    }

    /// Forgets all other sites.
    pub(crate) fn retain(&self, sites: &BTreeSet<SiteId>) {
        self.0.lock().retain(|site, _| sites.contains(site));
    }

    /// Returns the most rows of a fragment that any site had in segments.
    pub(crate) fn covered_rows(&self, fragment: FragmentId) -> u64 {
        self.0.lock().values().filter_map(|rows| rows.get(&fragment).copied()).max().unwrap_or(0)
    }
}

/// Returns the replicas of a group that are large enough to need segments, according to one of its members.
pub(crate) fn large_replicas(catalog: &Catalog, group: SiteId, member: &dyn Site) -> Vec<Replica> {
    let min_rows = probes::threshold("groups: rows for which a new leader builds segments", 1, MIN_ROWS);
    let mut replicas = vec![];
    for table in catalog.tags().tables(Tag::ServedBy(group)) {
        for fragment in table.fragments.iter().filter(|fragment| fragment.replicas.contains(&group)) {
            if member.statistics(table.stored_id(fragment.id, group)).rows >= min_rows {
                replicas.push(Replica::new(group, fragment.id, table.clone()));
            }
        }
    }
    replicas
}
