//! Undoes the counter increment of a request that two replicas of a leaderless table have both executed.
//!
//! A counter consists of *shares*: the total that each site has added. An undo is a write that reduces its own site's
//! share. It also adds an *undo record* to the write's `removed` list, in the form of a share under a site ID that no
//! real site has. In a record, `first_write` identifies the undone write, `stamp` identifies the undo, and `sum` is the
//! amount. Older releases propagate these records but otherwise ignore them.
//!
//! Invariant: an undo alone never wins over a DELETE, and an increment that a DELETE has removed is not subtracted a
//! second time.

use super::version::{ColumnResolution, Share, Write, counter_value, seen_by};
use super::{Dot, Increment, Rules, Version, Writer};
use crate::{Merge, Result, SiteId};

/// The bit that is set in the site ID of an undo record.
const RECORD_BIT: u32 = 1 << 31;

fn record_site(site: SiteId) -> SiteId {
    SiteId(site.0 | RECORD_BIT)
}

impl Share {
    /// Returns true if this is an undo record rather than a counter share.
    pub(super) fn is_record(&self) -> bool {
        self.first_write.site.0 & RECORD_BIT != 0
    }

    /// Returns true if `self` is the undo record of an increment that is included in `deleted`, a share that a
    /// concurrent DELETE has removed.
    pub(super) fn undoes_part_of(&self, deleted: &Share) -> bool {
        !deleted.is_record()
            && self.column == deleted.column
            && self.first_write.site == record_site(deleted.first_write.site)
            && (self.first_write.stamp..self.stamp).contains(&deleted.stamp)
    }
}

impl Write {
    pub(super) fn is_undo(&self) -> bool {
        let site = record_site(self.dot.site);
        self.removed.iter().any(|record| record.first_write.site == site && record.stamp == self.dot.stamp)
    }
}

impl Version {
    /// Undoes an increment made by the writer's site. Returns false if the increment no longer contributes to the
    /// counter.
    ///
    /// # Errors
    /// As for [`Version::write`].
    pub fn undo(&mut self, rules: Rules<'_>, writer: Writer, increment: &Increment) -> Result<bool> {
        let Some(row) = self.row_without(rules, increment) else { return Ok(false) };
        // Keep concurrent DELETEs. They take effect if only the duplicate execution kept the row alive.
        let (deletions, replaced): (Vec<Write>, Vec<Write>) =
            self.0.iter().cloned().partition(|write| write.row.is_none() && write.dot.site != writer.site);
        let (dot, _) = self.write(rules, writer, Some(row))?;
        let first_write = Dot { stamp: increment.stamp, site: record_site(writer.site) };
        let undo = &mut self.0[0];
        undo.saw = seen_by(&replaced, writer.site);
        undo.removed.push(Share { column: increment.column, first_write, stamp: dot.stamp, sum: increment.delta });
        self.0.extend(deletions);
        self.0.sort_by_key(|write| write.dot);
        Ok(true)
    }

    /// Returns true if the write `dot` was a duplicate execution of a request and has been undone.
    pub(super) fn is_undone(&self, dot: Dot) -> bool {
        let first_write = Dot { stamp: dot.stamp, site: record_site(dot.site) };
        self.0.iter().flat_map(|write| &write.removed).any(|record| record.first_write == first_write)
    }

    /// Returns true if the row stays deleted although undos are concurrent with its DELETEs. This is the case if every
    /// value in the undos was either seen by a DELETE or written by a duplicate execution of a request.
    pub(super) fn stays_deleted(&self, rules: Rules<'_>) -> bool {
        let deletions = || self.0.iter().filter(|write| write.row.is_none());
        let is_removed = |dot: Dot| self.is_undone(dot) || deletions().any(|deletion| deletion.saw(dot));
        let is_empty_undo = |write: &Write| {
            write.is_undo()
                && is_removed(write.insert_dot)
                && rules.columns_with(ColumnResolution::Replaced).all(|(_, column)| is_removed(write.cell(column)))
                && write.elements.iter().all(|element| is_removed(element.dot))
        };
        if deletions().next().is_none() || !self.0.iter().all(|write| write.row.is_none() || is_empty_undo(write)) {
            return false;
        }
        let added = self.shares(|write| &write.added);
        let removed = self.shares(|write| &write.removed);
        rules
            .columns_with(ColumnResolution::Merged(Merge::Counter))
            .all(|(_, column)| counter_value(column, &added, &removed) == 0)
    }
}
