//! Data for the system views: the state of each replica as reported by its node, and the lost updates recorded on any
//! site.

use super::Replicator;
use super::layout::Layout;
use super::wire::Question;
use atoll_model::leaderless::Role;
use atoll_model::{RelationId, Result, SiteId};
use atoll_ports::leaderless::{CopyCounts, CopyInfo, LostUpdate};
use atoll_protocol::leaderless::Place;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(5);

/// Size in bytes at which a page of lost updates is full.
const ANSWER_BYTES: usize = 8 << 20;

impl Replicator {
    /// Returns all replicas and stand-ins. For unreachable nodes, returns the last reported state.
    pub(crate) async fn copies(&self) -> Vec<CopyInfo> {
        let layout = self.layout.load_full();
        let reached = layout.links.iter().filter(|(_, link)| link.is_up());
        let answers =
            join_all(reached.map(|(node, _)| self.ask::<Vec<CopyInfo>>(*node, &Question::Copies, PATIENCE))).await;
        let told = self.own_copies(&layout).into_iter().chain(answers.into_iter().flatten().flatten());
        let mut all: BTreeMap<_, _> = told.map(|copy| ((copy.fragment, copy.site), copy)).collect();
        for (fragment, site) in
            layout.fragments.values().flat_map(|p| p.fragment().written().map(|site| (p.id(), site)))
        {
            let standing = || self.known(&layout, (fragment, site)).unwrap_or_default();
            all.entry((fragment, site)).or_insert_with(|| CopyInfo {
                fragment,
                site,
                standing: standing(),
                counts: None,
            });
        }
        all.into_values().collect()
    }

    pub(super) fn own_copies(&self, layout: &Layout) -> Vec<CopyInfo> {
        let info = |&(fragment, site): &_| {
            let (placed, local) = layout.local((fragment, site)).ok()?;
            let standing = self.standing(placed, local).ok()?;
            if placed.place(site) == Place::Outside && standing.role != Role::StandIn {
                return None;
            }
            let counts = CopyCounts {
                tombstones: self.store.tombstones(&placed.replica(site)).ok()?,
                received_rows: local.received_rows.load(Ordering::Relaxed),
                received_bytes: local.received_bytes.load(Ordering::Relaxed),
            };
            Some(CopyInfo { fragment, site, standing, counts: Some(counts) })
        };
        layout.locals.keys().filter_map(info).collect()
    }

    /// Returns a table's lost updates from all reachable sites, without duplicates. The records are replicated like
    /// rows, so only recent ones can be missing when a site is unreachable.
    pub(crate) async fn losses(&self, table: RelationId) -> Vec<LostUpdate> {
        let (layout, mut all) = (self.layout.load_full(), BTreeMap::new());
        for site in layout.sites().filter(|site| layout.is_up(*site)) {
            let mut skip = 0;
            loop {
                let some = match layout.node_of(site) {
                    Some(node) => self.ask(node, &Question::Losses(table, site, skip), PATIENCE).await,
                    None => self.own_losses(&layout, table, site, skip),
                };
                let Some(some) = some.ok().filter(|some| !some.is_empty()) else { break };
                skip += some.len();
                for lost in some {
                    let known = all.entry((lost.loss.dot, lost.loss.key.clone())).or_insert_with(|| lost.clone());
                    // The latest record has the value that finally won.
                    let earlier = if lost.noticed > known.noticed { std::mem::replace(known, lost) } else { lost };
                    known.loss.join(earlier.loss);
                }
            }
        }
        all.into_values().collect()
    }

    pub(super) fn own_losses(
        &self,
        layout: &Layout,
        table: RelationId,
        site: SiteId,
        skip: usize,
    ) -> Result<Vec<LostUpdate>> {
        let Some(placed) = layout.fragments.values().find(|placed| placed.table.id == table) else { return Ok(vec![]) };
        layout.local((placed.id(), site))?;
        let (mut some, mut bytes) = (vec![], 0);
        let mut losses = self.store.losses(&placed.replica(site))?.skip(skip);
        while bytes < ANSWER_BYTES
            && let Some((loss, noticed)) = losses.next().transpose()?
        {
            let values = loss.lost.iter().flatten().flat_map(|(name, value)| [name, value]);
            bytes += values.chain([&loss.key]).chain(&loss.kept).map(String::len).sum::<usize>();
            some.push(LostUpdate { loss, noticed });
        }
        Ok(some)
    }
}
