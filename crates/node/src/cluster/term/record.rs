//! The durable record of a term, from which a new coordinator takes over.
//!
//! Invariants: only the current coordinator changes the record. A member is recorded before any view includes it, is
//! marked as lost before it is fenced, and stays recorded until its locks have been released.

use crate::metadata::persist;
use atoll_model::{Result, SiteId};
use atoll_ports::site::Branch;
use atoll_protocol::Incarnation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const KEY: &[u8] = b"term";
const FORMAT: u32 = 1;

/// Maximum size of [`TermRecord::unfenced`]. The oldest incarnations are dropped first.
const MAX_UNFENCED: usize = 4096;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TermRecord {
    /// The incarnation number of the node that began the term.
    pub(crate) first_number: u32,
    pub(crate) coordinator: Option<Incarnation>,
    pub(crate) members: Vec<MemberRecord>,
    /// The numbers of ended incarnations, with the external databases at which they may still commit.
    pub(crate) unfenced: BTreeSet<(u32, SiteId)>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    pub(crate) incarnation: Incarnation,
    /// The ID under which the member commits to the replicated metadata.
    pub(crate) writer: u64,
    pub(crate) is_lost: bool,
}

impl TermRecord {
    pub(crate) fn read(branch: &dyn Branch) -> Result<TermRecord> {
        Ok(persist::read(branch, "term", KEY, FORMAT)?.unwrap_or_default())
    }

    pub(crate) fn write(&self, branch: &dyn Branch) -> Result<()> {
        persist::write(branch, KEY, FORMAT, self)
    }

    /// Records the databases at which an incarnation could not be fenced.
    pub(crate) fn add_unfenced(&mut self, incarnation: Incarnation, databases: &[SiteId]) {
        self.unfenced.extend(databases.iter().map(|site| (incarnation.number, *site)));
        while self.unfenced.len() > MAX_UNFENCED {
            self.unfenced.pop_first();
        }
    }
}
