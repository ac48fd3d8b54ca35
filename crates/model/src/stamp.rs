//! Positions in the change log.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A unique point in the order of commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// The incarnation number that the issuing node allocated when it became the coordinator, or when its clock last
    /// went back.
    pub run: u32,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub time: i64,
}

impl Stamp {
    /// Parses the text that [`fmt::Display`] produces.
    pub fn parse(text: &str) -> Option<Stamp> {
        let (run, time) = text.split_once('_')?;
        let stamp = Stamp { run: run.parse().ok()?, time: time.parse().ok()? };
        (stamp.to_string() == text).then_some(stamp)
    }
}

/// Writes a text that sorts as the stamps do.
impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}_{:016}", self.run, self.time)
    }
}

/// The state after all transactions of a log up to a stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The stamp at which the log was turned on, which identifies it.
    pub log: Stamp,
    /// The last stamp that is included.
    pub stamp: Stamp,
}
