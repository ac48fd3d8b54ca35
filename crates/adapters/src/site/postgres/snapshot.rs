//! Parses server snapshots (`pg_current_snapshot()`) and tests whether a row version is visible in one.
//!
//! Subtransactions have their own ids, which the server omits from a snapshot's list. An unlisted id between `xmin` and
//! `xmax` therefore belongs either to a finished transaction or to a subtransaction of a running one.
//!
//! Invariant: a [`Visibility::Visible`] version was committed before the snapshot was taken, and a
//! [`Visibility::Invisible`] version was not.

/// A snapshot. Transactions below `xmin` have ended, those from `xmax` on have not started, and the listed ones are in
/// progress.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Snapshot {
    xmin: u64,
    xmax: u64,
    in_progress: Vec<u64>,
}

/// The first normal transaction id. Rows with a lower id are visible to all transactions.
const FIRST_NORMAL_XID: u32 = 3;

/// A version that appears more than this many transactions newer than a snapshot is in fact from before a wraparound.
const MAX_XID_LEAD: u64 = 1 << 30;

/// The visibility of a row version in a snapshot. Unless it is visible, this includes the 64-bit id of the writing
/// transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Visibility {
    Visible,
    Invisible(u64),
    Uncertain(u64),
}

impl Snapshot {
    /// Parses `xmin:xmax:xip,xip`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let xmin = parts.next()?.parse().ok()?;
        let xmax = parts.next()?.parse().ok()?;
        let in_progress = parts.next()?.split(',').filter(|x| !x.is_empty());
        Some(Snapshot { xmin, xmax, in_progress: in_progress.map(|x| x.parse().ok()).collect::<Option<_>>()? })
    }

    /// Returns the visibility of a row version with the given `xmin`. Rows have 32-bit transaction ids, and snapshots
    /// 64-bit ones.
    pub(super) fn visibility(&self, version: u32) -> Visibility {
        if version < FIRST_NORMAL_XID {
            return Visibility::Visible;
        }
        let epoch_size = 1u64 << 32;
        let mut full_xid = self.xmax / epoch_size * epoch_size + u64::from(version);
        if full_xid > self.xmax + epoch_size / 2 {
            full_xid = full_xid.saturating_sub(epoch_size);
        } else if full_xid + epoch_size / 2 < self.xmax {
            full_xid += epoch_size;
        }
        if full_xid < self.xmin || full_xid > self.xmax + MAX_XID_LEAD {
            Visibility::Visible
        } else if full_xid >= self.xmax || self.in_progress.contains(&full_xid) {
            Visibility::Invisible(full_xid)
        } else {
            Visibility::Uncertain(full_xid)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_row_versions() {
        let s = Snapshot::parse("100:105:100,103").expect("the snapshot should parse");
        let visible = [2, 99].map(|version| (version, Visibility::Visible));
        let invisible = [100, 103, 105].map(|version| (version, Visibility::Invisible(version.into())));
        let uncertain = [101, 104].map(|version| (version, Visibility::Uncertain(version.into())));
        for (version, expected) in visible.into_iter().chain(invisible).chain(uncertain) {
            assert_eq!(s.visibility(version), expected, "{version}");
        }
        assert!(Snapshot::parse("1:1:").is_some_and(|s| s.in_progress.is_empty()));
        assert_eq!(Snapshot::parse("1:x:"), None);
    }

    #[test]
    fn handles_xid_wraparound() {
        let epoch_size = 1u64 << 32;
        let s = Snapshot { xmin: epoch_size + 10, xmax: epoch_size + 10, in_progress: vec![] };
        assert_eq!(s.visibility(u32::MAX), Visibility::Visible, "just before wraparound");
        assert_eq!(s.visibility(12), Visibility::Invisible(epoch_size + 12), "just after the snapshot");
        // A version from two billion transactions ago.
        let s = Snapshot { xmin: epoch_size / 2 + 200, xmax: epoch_size / 2 + 200, in_progress: vec![] };
        assert_eq!(s.visibility(100), Visibility::Visible);
    }
}
