//! Decides what the next segment covers. No I/O.
//!
//! Invariant: a change is in the outbox of every serving replica of its row. A segment is therefore complete if, under
//! each of its catalogs, every logged fragment had a replica on a site that is read and has not lost its outbox since.
//! Tests: `a_site_is_skipped_only_if_other_sites_have_always_had_its_changes`,
//! `skips_a_dead_node_only_if_other_replicas_have_its_changes`.

use super::records::CatalogRecord;
use atoll_model::{SiteId, probes};
use atoll_ports::change_log::{Span, SpanKind, Stamp};
use std::time::Duration;

/// The longest time from a segment's first transaction to its end.
const MAX_SEGMENT_TIME: Duration = Duration::from_secs(30);

/// Whether the readable sites have all changes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Complete,
    /// Some changes may be only on this unreadable site.
    Needs(SiteId),
    /// Some changes may have been only on sites that have lost them.
    Lost,
}

/// Checks the coverage from the first record up to `through`.
pub(super) fn coverage(records: &[CatalogRecord], through: Stamp, is_readable: impl Fn(SiteId) -> bool) -> Coverage {
    let mut coverage = Coverage::Complete;
    let mut lost_later = Vec::<SiteId>::new();
    for record in records.iter().rev() {
        for sites in record.placements.iter().filter(|_| record.stamp <= through) {
            let mut intact = sites.iter().copied().filter(|site| !lost_later.contains(site)).peekable();
            let Some(first) = intact.peek().copied() else { return Coverage::Lost };
            if !intact.any(&is_readable) {
                coverage = Coverage::Needs(first);
            }
        }
        lost_later.extend(&record.effects.lost_sites);
    }
    coverage
}

/// Returns true if some changes from the first record on may be only at `sites`.
pub(super) fn depends_on(records: &[CatalogRecord], sites: &[SiteId]) -> bool {
    let mut lost_later = Vec::<SiteId>::new();
    for record in records.iter().rev() {
        for placement in &record.placements {
            let mut intact = placement.iter().filter(|site| !lost_later.contains(site)).peekable();
            if intact.peek().is_some() && intact.all(|site| sites.contains(site)) {
                return true;
            }
        }
        lost_later.extend(&record.effects.lost_sites);
    }
    false
}

/// Returns the span that follows `after` and ends at `limit` or earlier. `first` is its first transaction.
pub(super) fn next_span(records: &[CatalogRecord], after: Stamp, first: Option<Stamp>, limit: Stamp) -> Span {
    // A segment must span more than a round of the archiver, which would otherwise never catch up.
    let longest = probes::threshold("capture: time of a segment", Duration::from_secs(3), MAX_SEGMENT_TIME);
    let through =
        first.map_or(limit, |first| limit.min(Stamp { time: first.time + longest.as_micros() as i64, ..first }));
    // A span must not end at a time that its coordinator may never have reached.
    let through = if through.run == limit.run { through } else { limit };
    match records.iter().find(|record| after < record.stamp && record.stamp <= through && record.has_gap()) {
        Some(record) => Span { after, through: record.stamp, kind: SpanKind::TableGap },
        None => Span { after, through, kind: SpanKind::Complete },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(time: i64, placements: &[&[u32]], lost: &[u32]) -> CatalogRecord {
        let sites = |ids: &[u32]| ids.iter().copied().map(SiteId).collect::<Vec<_>>();
        let mut record = CatalogRecord { stamp: Stamp { run: 1, time }, ..CatalogRecord::default() };
        record.placements.extend(placements.iter().map(|ids| sites(ids)));
        record.effects.lost_sites = sites(lost);
        record
    }

    #[test]
    fn a_site_is_skipped_only_if_other_sites_have_always_had_its_changes() {
        let without = |down: u32, records: &[CatalogRecord]| {
            coverage(records, Stamp { run: 1, time: 9 }, |site| site != SiteId(down))
        };
        let needs = |site| Coverage::Needs(SiteId(site));
        assert_eq!(without(1, &[record(1, &[&[1, 2], &[3]], &[])]), Coverage::Complete);
        assert_eq!(without(3, &[record(1, &[&[1, 2], &[3]], &[])]), needs(3));
        assert_eq!(without(1, &[record(1, &[&[1]], &[]), record(2, &[&[1, 2]], &[])]), needs(1));
        assert_eq!(without(1, &[record(1, &[&[2]], &[]), record(10, &[&[1]], &[])]), Coverage::Complete);
        assert_eq!(without(2, &[record(1, &[&[1, 2]], &[]), record(10, &[], &[1])]), needs(2));
        assert_eq!(without(0, &[record(1, &[&[1]], &[]), record(10, &[], &[1])]), Coverage::Lost);
        assert_eq!(without(0, &[record(1, &[&[2]], &[1]), record(2, &[&[1]], &[])]), Coverage::Complete);
    }

    #[test]
    fn log_depends_on_a_site_that_has_been_the_only_intact_replica() {
        let depends = |site: u32, records: &[CatalogRecord]| depends_on(records, &[SiteId(site)]);
        let backfilled = [record(1, &[&[2]], &[]), record(2, &[&[1, 2]], &[])];
        assert!(depends(2, &backfilled));
        assert!(!depends(1, &backfilled));
        assert!(!depends(2, &backfilled[1..]));
        // One consumer may have passed the loss of site 3, and still need site 2.
        let after_loss = [record(1, &[&[3], &[2, 3]], &[]), record(2, &[&[1]], &[3])];
        assert!(depends(2, &after_loss));
        assert!(!depends(3, &after_loss));
    }
}
