//! The report for a load that stopped: which rows are in the table, and how to resume.

use std::fmt::Write;

use super::pipeline::{Fate, Part};

/// The outcome of the part of a file that was read.
#[derive(Debug, PartialEq, Eq)]
pub struct Account {
    /// The line ranges in file order. Adjacent ranges are merged if they have the same outcome, unless it is unknown.
    parts: Vec<Part>,
    /// The first line from which nothing was loaded.
    rest: Option<u64>,
    /// The unit of positions: `line`, or `object` for a JSON array.
    unit: &'static str,
}

impl Account {
    /// Builds the report from ranges in any order. `rest` is the first line that was not attempted, or `None` if all
    /// were.
    pub fn new(mut tried: Vec<Part>, mut rest: Option<u64>, unit: &'static str) -> Self {
        tried.sort_by_key(|part| part.first);
        let mut parts: Vec<Part> = Vec::new();
        for part in tried {
            match parts.last_mut() {
                Some(last) if last.fate == part.fate && part.fate != Fate::Unknown => last.last = part.last,
                _ => parts.push(part),
            }
        }
        if let Some(missing) = parts.pop_if(|part| part.fate == Fate::Missing) {
            rest = Some(missing.first);
        }
        Self { parts, rest, unit }
    }

    /// Describes which rows are in the table, given the numbers of loaded and rejected rows.
    pub fn sentence(&self, loaded: u64, rejected: u64) -> String {
        let mut out = match self.lines(Fate::Done) {
            Some(lines) if loaded > 0 => {
                format!(
                    "{lines} are in the table{}",
                    if rejected > 0 { ", except for those in the reject file" } else { "" }
                )
            }
            _ => "no row of this load is known to be in the table".into(),
        };
        if loaded == 0 && self.lines(Fate::Unknown).is_none() {
            return "no row of this load is in the table".into();
        }
        // Writing to a string cannot fail.
        if let Some(lines) = self.lines(Fate::Unknown) {
            let _ = write!(out, "; {lines} may or may not be loaded");
        }
        if let Some(lines) = self.lines(Fate::Missing) {
            let _ = write!(out, "; {lines} were not loaded");
        }
        if let Some(rest) = self.rest {
            let _ = write!(out, "; nothing from {} {rest} on was loaded", self.unit);
        }
        out
    }

    /// Returns the steps for loading the missing rows.
    pub fn advice(&self) -> Vec<String> {
        let mut steps = Vec::new();
        for part in &self.parts {
            let flags = format!("--from-line {} --to-line {}", part.first, part.last);
            match part.fate {
                Fate::Done => {}
                Fate::Unknown => steps.push(format!(
                    "check whether any row of {} is in the table (either all are or none is); if not, load them with {flags}",
                    self.span(part)
                )),
                Fate::Missing => steps.push(format!("load {} with {flags}", self.span(part))),
            }
        }
        steps.extend(self.rest.map(|rest| format!("continue with --from-line {rest}")));
        steps
    }

    fn lines(&self, fate: Fate) -> Option<String> {
        let spans: Vec<String> = self.parts.iter().filter(|p| p.fate == fate).map(|p| self.span(p)).collect();
        (!spans.is_empty()).then(|| spans.join(" and "))
    }

    fn span(&self, part: &Part) -> String {
        format!("{}s {} to {}", self.unit, part.first, part.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(first: u64, last: u64, fate: Fate) -> Part {
        Part { first, last, fate }
    }

    #[test]
    fn neighbours_are_one_part() {
        let parts = vec![part(21, 29, Fate::Done), part(2, 10, Fate::Done), part(12, 20, Fate::Done)];
        let account = Account::new(parts, Some(31), "line");
        assert_eq!(account.sentence(20, 0), "lines 2 to 29 are in the table; nothing from line 31 on was loaded");
        assert_eq!(account.advice(), ["continue with --from-line 31"]);
        let account = Account::new(vec![part(2, 10, Fate::Done), part(11, 20, Fate::Missing)], Some(21), "line");
        assert_eq!(
            account.sentence(8, 1),
            "lines 2 to 10 are in the table, except for those in the reject file; nothing from line 11 on was loaded"
        );
        assert_eq!(account.advice(), ["continue with --from-line 11"]);
    }

    #[test]
    fn what_is_unknown_or_missing_is_named() {
        let parts = vec![
            part(1, 10, Fate::Missing),
            part(11, 20, Fate::Done),
            part(21, 30, Fate::Unknown),
            part(31, 40, Fate::Unknown),
        ];
        let account = Account::new(parts, None, "object");
        assert_eq!(
            account.sentence(10, 0),
            "objects 11 to 20 are in the table; objects 21 to 30 and objects 31 to 40 may or may not be loaded; \
             objects 1 to 10 were not loaded"
        );
        let steps = account.advice();
        assert_eq!(steps.len(), 3);
        assert_eq!(steps[0], "load objects 1 to 10 with --from-line 1 --to-line 10");
        assert!(steps[1].ends_with("load them with --from-line 21 --to-line 30"), "{}", steps[1]);
    }

    #[test]
    fn nothing_loaded_is_said_so() {
        let account = Account::new(vec![part(2, 10, Fate::Missing)], None, "line");
        assert_eq!(account.sentence(0, 0), "no row of this load is in the table");
        assert_eq!(account.advice(), ["continue with --from-line 2"]);
        let account = Account::new(vec![part(2, 10, Fate::Unknown)], None, "line");
        assert_eq!(
            account.sentence(0, 0),
            "no row of this load is known to be in the table; lines 2 to 10 may or may not be loaded"
        );
    }
}
