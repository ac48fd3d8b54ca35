//! Parses server snapshots (`pg_current_snapshot()`) and tests whether a row version is visible in one.
//!
//! Subtransactions have their own ids, which the server omits from a snapshot's list. An unlisted id between `xmin` and
//! `xmax` therefore belongs either to a finished transaction or to a subtransaction of a running one.
//!
//! Invariant: a [`Shown::Yes`] version was committed before the snapshot was taken, and a [`Shown::No`] version was
//! not.

/// A snapshot. Transactions below `xmin` have ended, those from `xmax` on have not started, and the listed ones are in
/// progress.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Snapshot {
    xmin: u64,
    xmax: u64,
    under_way: Vec<u64>,
}

/// The first normal transaction id. Rows with a lower id are visible to all transactions.
const FIRST_ORDINARY: u32 = 3;

/// A version that appears more than this many transactions newer than a snapshot is in fact from before a wraparound.
const FAR: u64 = 1 << 30;

/// The visibility of a row version in a snapshot. Unless it is visible, this includes the 64-bit id of the writing
/// transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shown {
    Yes,
    No(u64),
    Perhaps(u64),
}

impl Snapshot {
    /// Parses `xmin:xmax:xip,xip`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let (xmin, xmax) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let under_way = parts.next()?.split(',').filter(|x| !x.is_empty());
        Some(Snapshot { xmin, xmax, under_way: under_way.map(|x| x.parse().ok()).collect::<Option<_>>()? })
    }

    /// Returns the visibility of a row version with the given `xmin`. Rows have 32-bit transaction ids, and snapshots
    /// 64-bit ones.
    pub(super) fn shows(&self, version: u32) -> Shown {
        if version < FIRST_ORDINARY {
            return Shown::Yes;
        }
        let round = 1u64 << 32;
        let mut full = self.xmax / round * round + u64::from(version);
        if full > self.xmax + round / 2 {
            full = full.saturating_sub(round);
        } else if full + round / 2 < self.xmax {
            full += round;
        }
        if full < self.xmin || full > self.xmax + FAR {
            Shown::Yes
        } else if full >= self.xmax || self.under_way.contains(&full) {
            Shown::No(full)
        } else {
            Shown::Perhaps(full)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_snapshot_shows() {
        let s = Snapshot::parse("100:105:100,103").expect("the snapshot should parse");
        let yes = [2, 99].map(|version| (version, Shown::Yes));
        let no = [100, 103, 105].map(|version| (version, Shown::No(version.into())));
        let perhaps = [101, 104].map(|version| (version, Shown::Perhaps(version.into())));
        for (version, shown) in yes.into_iter().chain(no).chain(perhaps) {
            assert_eq!(s.shows(version), shown, "{version}");
        }
        assert!(Snapshot::parse("1:1:").is_some_and(|s| s.under_way.is_empty()));
        assert_eq!(Snapshot::parse("1:x:"), None);
    }

    #[test]
    fn numbers_come_round_again() {
        let round = 1u64 << 32;
        let s = Snapshot { xmin: round + 10, xmax: round + 10, under_way: vec![] };
        assert_eq!(s.shows(u32::MAX), Shown::Yes, "just before wraparound");
        assert_eq!(s.shows(12), Shown::No(round + 12), "just after the snapshot");
        // A version from two billion transactions ago.
        let s = Snapshot { xmin: round / 2 + 200, xmax: round / 2 + 200, under_way: vec![] };
        assert_eq!(s.shows(100), Shown::Yes);
    }
}
