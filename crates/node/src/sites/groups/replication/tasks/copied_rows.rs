//! Estimates the rows that a [transfer](super::transfer) has copied, for `atoll.progress`.
//!
//! Pieces are opaque, so their rows are derived from their size. The rows of a fragment precede its index entries.

use atoll_model::FragmentId;
use atoll_ports::group::{CopyRange, FragmentOutline};
use atoll_ports::progress::Progress;
use std::collections::VecDeque;

/// The usual size of a row's key and lengths in a piece, which the size of a fragment omits.
const ROW_OVERHEAD_BYTES: u64 = 12;

struct FragmentSize {
    id: FragmentId,
    rows: u64,
    row_bytes: u64,
}

pub(super) struct CopiedRows {
    progress: Progress,
    /// The fragments that are not finished, in ascending order.
    remaining: VecDeque<FragmentSize>,
    /// The rows of the others.
    finished_rows: u64,
    /// The bytes that have been copied of the first.
    current_bytes: u64,
}

impl CopiedRows {
    /// Starts to report a copy of the fragments from `first` on, or of all.
    pub(super) fn start(progress: &Progress, fragments: &[FragmentOutline], first: Option<FragmentId>) -> Self {
        let size = |own: &FragmentOutline| FragmentSize {
            id: own.id,
            rows: own.rows,
            row_bytes: own.bytes / own.rows.max(1) + ROW_OVERHEAD_BYTES,
        };
        let remaining: VecDeque<FragmentSize> =
            fragments.iter().filter(|own| Some(own.id) >= first).map(size).collect();
        progress.begin_phase("copying", remaining.iter().map(|own| own.rows).sum());
        CopiedRows { progress: progress.clone(), remaining, finished_rows: 0, current_bytes: 0 }
    }

    /// Counts a piece, after which the keys of `rest` remain.
    pub(super) fn add_piece(&mut self, bytes: u64, rest: Option<&CopyRange>) {
        let next = rest.and_then(|range| range.fragments.first().copied());
        self.current_bytes += bytes;
        while let Some(own) = self.remaining.front().filter(|own| next.is_none_or(|next| own.id < next)) {
            self.finished_rows += own.rows;
            self.current_bytes = 0;
            self.remaining.pop_front();
        }
        let current_rows = self.remaining.front().map_or(0, |own| own.rows.min(self.current_bytes / own.row_bytes));
        self.progress.update(|state| state.rows = self.finished_rows + current_rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::group::Blob;
    use atoll_ports::progress::{RunningTasks, TaskKind};

    #[test]
    fn estimate_stays_within_the_current_fragment() {
        let tasks = RunningTasks::default();
        let progress = tasks.start(TaskKind::Rebuild { group: String::new(), member: String::new() });
        let outline = |id| FragmentOutline { id: FragmentId(id), definition: String::new(), rows: 100, bytes: 8800 };
        let mut rows = CopiedRows::start(&progress, &[1, 2, 3].map(outline), Some(FragmentId(2)));
        for (bytes, next, expected) in [(3000, Some(2), 30), (90_000, Some(2), 100), (10, Some(3), 100), (1, None, 200)]
        {
            let rest = next.map(|id| CopyRange { fragments: vec![FragmentId(id)], next_key: Blob::default() });
            rows.add_piece(bytes, rest.as_ref());
            let phase = tasks.report().remove(0).phase;
            assert_eq!((phase.rows, phase.total_rows), (expected, 200));
        }
    }
}
