//! Checks in tests that a range of an outbox never gains a commit after it has been read. Such a commit would be
//! missing from the archive or from the change stream.

use crate::metadata::outbox::{CommitRecord, Outbox};
use atoll_model::{FragmentId, invariant, runs_costly_checks};
use atoll_ports::change_log::Stamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A range of stamps, and the commits that a consumer has found in it.
struct ReadRange {
    after: Stamp,
    through: Stamp,
    found: Vec<Stamp>,
}

/// The ranges that have been read from each outbox. It stays empty unless costly checks run.
#[derive(Default)]
pub(super) struct ReadAudit(Mutex<BTreeMap<FragmentId, Vec<ReadRange>>>);

impl ReadAudit {
    /// Records that `page` has all commit records of a range.
    pub(super) fn record_read(&self, outbox: &Outbox, after: Stamp, through: Stamp, page: &[CommitRecord]) {
        if !runs_costly_checks() {
            return;
        }
        let mut outboxes = self.0.lock();
        let ranges = outboxes.entry(outbox.replica.fragment).or_default();
        check_page(ranges, page);
        ranges.push(ReadRange { after, through, found: page.iter().map(|record| record.stamp).collect() });
    }

    /// Records that `page` has the last commit records up to `through`, which are about to be deleted.
    pub(super) fn record_trim(&self, outbox: &Outbox, through: Stamp, page: &[CommitRecord]) {
        if let Some(ranges) = self.0.lock().get_mut(&outbox.replica.fragment) {
            check_page(ranges, page);
            ranges.retain(|range| range.through > through);
        }
    }
}

fn check_page(ranges: &[ReadRange], page: &[CommitRecord]) {
    // A seal may be written at any time.
    for CommitRecord { stamp, .. } in page.iter().filter(|record| record.bytes() > 0) {
        let mut covering = ranges.iter().filter(|range| range.after < *stamp && *stamp <= range.through);
        invariant!(
            covering.all(|range| range.found.contains(stamp)),
            "the commit with stamp {stamp} was in its outbox when that range was read"
        );
    }
}
