//! The report for a load that stopped: which rows are in the table, and how to resume.

use std::fmt::Write;

use super::pipeline::{LineRange, RowsOutcome};

/// The outcome of the part of a file that was read.
#[derive(Debug, PartialEq, Eq)]
pub struct LoadReport {
    /// The line ranges in file order. Adjacent ranges are merged if they have the same outcome, unless it is unknown.
    ranges: Vec<LineRange>,
    /// The line at which the load can resume. No row at or after it was loaded.
    resume_line: Option<u64>,
    /// The unit of positions: `line`, or `object` for a JSON array.
    unit: &'static str,
}

impl LoadReport {
    /// Builds the report from ranges in any order. `resume_line` is the first line that was not attempted, or `None` if
    /// all were.
    pub fn new(mut attempted: Vec<LineRange>, mut resume_line: Option<u64>, unit: &'static str) -> Self {
        attempted.sort_by_key(|part| part.first);
        let mut ranges: Vec<LineRange> = Vec::new();
        for part in attempted {
            match ranges.last_mut() {
                Some(last) if last.outcome == part.outcome && part.outcome != RowsOutcome::Unknown => {
                    last.last = part.last
                }
                _ => ranges.push(part),
            }
        }
        if let Some(missing) = ranges.pop_if(|part| part.outcome == RowsOutcome::Missing) {
            resume_line = Some(missing.first);
        }
        Self { ranges, resume_line, unit }
    }

    /// Describes which rows are in the table, given the numbers of loaded and rejected rows.
    pub fn summary(&self, loaded: u64, rejected: u64) -> String {
        let mut out = match self.lines(RowsOutcome::Done) {
            Some(lines) if loaded > 0 => {
                format!(
                    "{lines} are in the table{}",
                    if rejected > 0 { ", except for those in the reject file" } else { "" }
                )
            }
            _ => "no row of this load is known to be in the table".into(),
        };
        if loaded == 0 && self.lines(RowsOutcome::Unknown).is_none() {
            return "no row of this load is in the table".into();
        }
        // Writing to a string cannot fail.
        if let Some(lines) = self.lines(RowsOutcome::Unknown) {
            let _ = write!(out, "; {lines} may or may not be loaded");
        }
        if let Some(lines) = self.lines(RowsOutcome::Missing) {
            let _ = write!(out, "; {lines} were not loaded");
        }
        if let Some(resume_line) = self.resume_line {
            let _ = write!(out, "; nothing from {} {resume_line} on was loaded", self.unit);
        }
        out
    }

    /// Returns the steps for loading the missing rows.
    pub fn advice(&self) -> Vec<String> {
        let mut steps = Vec::new();
        for part in &self.ranges {
            let flags = format!("--from-line {} --to-line {}", part.first, part.last);
            match part.outcome {
                RowsOutcome::Done => {}
                RowsOutcome::Unknown => steps.push(format!(
                    "check whether any row of {} is in the table (either all are or none is); if not, load them with {flags}",
                    self.span(part)
                )),
                RowsOutcome::Missing => steps.push(format!("load {} with {flags}", self.span(part))),
            }
        }
        steps.extend(self.resume_line.map(|resume_line| format!("continue with --from-line {resume_line}")));
        steps
    }

    fn lines(&self, outcome: RowsOutcome) -> Option<String> {
        let spans: Vec<String> = self.ranges.iter().filter(|p| p.outcome == outcome).map(|p| self.span(p)).collect();
        (!spans.is_empty()).then(|| spans.join(" and "))
    }

    fn span(&self, part: &LineRange) -> String {
        format!("{}s {} to {}", self.unit, part.first, part.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(first: u64, last: u64, outcome: RowsOutcome) -> LineRange {
        LineRange { first, last, outcome }
    }

    #[test]
    fn merges_adjacent_ranges() {
        let ranges =
            vec![part(21, 29, RowsOutcome::Done), part(2, 10, RowsOutcome::Done), part(12, 20, RowsOutcome::Done)];
        let report = LoadReport::new(ranges, Some(31), "line");
        assert_eq!(report.summary(20, 0), "lines 2 to 29 are in the table; nothing from line 31 on was loaded");
        assert_eq!(report.advice(), ["continue with --from-line 31"]);
        let report =
            LoadReport::new(vec![part(2, 10, RowsOutcome::Done), part(11, 20, RowsOutcome::Missing)], Some(21), "line");
        assert_eq!(
            report.summary(8, 1),
            "lines 2 to 10 are in the table, except for those in the reject file; nothing from line 11 on was loaded"
        );
        assert_eq!(report.advice(), ["continue with --from-line 11"]);
    }

    #[test]
    fn reports_unknown_and_missing_ranges() {
        let ranges = vec![
            part(1, 10, RowsOutcome::Missing),
            part(11, 20, RowsOutcome::Done),
            part(21, 30, RowsOutcome::Unknown),
            part(31, 40, RowsOutcome::Unknown),
        ];
        let report = LoadReport::new(ranges, None, "object");
        assert_eq!(
            report.summary(10, 0),
            "objects 11 to 20 are in the table; objects 21 to 30 and objects 31 to 40 may or may not be loaded; \
             objects 1 to 10 were not loaded"
        );
        let steps = report.advice();
        assert_eq!(steps.len(), 3);
        assert_eq!(steps[0], "load objects 1 to 10 with --from-line 1 --to-line 10");
        assert!(steps[1].ends_with("load them with --from-line 21 --to-line 30"), "{}", steps[1]);
    }

    #[test]
    fn reports_that_nothing_was_loaded() {
        let report = LoadReport::new(vec![part(2, 10, RowsOutcome::Missing)], None, "line");
        assert_eq!(report.summary(0, 0), "no row of this load is in the table");
        assert_eq!(report.advice(), ["continue with --from-line 2"]);
        let report = LoadReport::new(vec![part(2, 10, RowsOutcome::Unknown)], None, "line");
        assert_eq!(
            report.summary(0, 0),
            "no row of this load is known to be in the table; lines 2 to 10 may or may not be loaded"
        );
    }
}
