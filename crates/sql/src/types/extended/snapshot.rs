//! The types `pg_snapshot` and `txid_snapshot`, which list the transactions that a snapshot does not see.
//!
//! Invariant: `xmin` is at most `xmax`, and the running IDs lie between them, in order and without duplicates.

use super::input::{invalid_binary, invalid_text};
use crate::catalog::TypeId;
use atoll_model::binary::read_exactly;
use atoll_model::{Error, ErrorKind, Result};

/// A `pg_snapshot` or `txid_snapshot` value.
#[derive(Debug)]
pub struct Snapshot {
    ty: TypeId,
    xmin: u64,
    xmax: u64,
    running: Vec<u64>,
}

impl Snapshot {
    /// Returns the snapshot that sees the IDs below `xmax`, except those in `running`. They must be in order.
    pub fn new(ty: TypeId, xmax: u64, running: Vec<u64>) -> Snapshot {
        Snapshot { ty, xmin: running.first().copied().unwrap_or(xmax), xmax, running }
    }

    fn checked(ty: TypeId, xmin: u64, xmax: u64, mut running: Vec<u64>) -> Option<Snapshot> {
        let has_bounds = xmin as u32 != 0 && xmax as u32 != 0 && xmin <= xmax;
        let is_valid = has_bounds && running.is_sorted() && running.iter().all(|id| (xmin..xmax).contains(id));
        running.dedup();
        is_valid.then_some(Snapshot { ty, xmin, xmax, running })
    }

    pub(crate) fn ty(&self) -> TypeId {
        self.ty
    }

    pub(crate) fn xmin(&self) -> u64 {
        self.xmin
    }

    pub(crate) fn xmax(&self) -> u64 {
        self.xmax
    }

    pub(crate) fn running(&self) -> &[u64] {
        &self.running
    }

    /// Returns true if the transaction with this ID had ended at the time of the snapshot.
    pub(crate) fn sees(&self, id: u64) -> bool {
        id < self.xmax && self.running.binary_search(&id).is_err()
    }

    pub(super) fn parse(text: &str, ty: TypeId) -> Result<Snapshot> {
        let number = |digits: &str| digits.trim_ascii_start().parse::<u64>().ok();
        let parse = || {
            let (xmin, rest) = text.split_once(':')?;
            let (xmax, list) = rest.split_once(':')?;
            let running = list.split_terminator(',').map(number).collect::<Option<Vec<u64>>>()?;
            Snapshot::checked(ty, number(xmin)?, number(xmax)?, running)
        };
        parse().ok_or_else(|| invalid_text("pg_snapshot", text))
    }

    pub(super) fn write(&self, out: &mut String) {
        let running: Vec<String> = self.running.iter().map(u64::to_string).collect();
        out.push_str(&format!("{}:{}:{}", self.xmin, self.xmax, running.join(",")));
    }

    /// Reads the number of running IDs, `xmin`, `xmax` and those IDs.
    pub(super) fn decode(bytes: &[u8], ty: TypeId) -> Result<Snapshot> {
        let (count, rest) = bytes.split_first_chunk::<4>().ok_or_else(invalid_binary)?;
        let mut ids = Vec::new();
        for chunk in rest.chunks(size_of::<u64>()) {
            ids.push(u64::from_be_bytes(read_exactly(chunk)?));
        }
        let snapshot = match ids.as_slice() {
            [xmin, xmax, running @ ..] if running.len() == u32::from_be_bytes(*count) as usize => {
                Snapshot::checked(ty, *xmin, *xmax, running.to_vec())
            }
            _ => None,
        };
        snapshot.ok_or_else(|| Error::new(ErrorKind::InvalidBinary, "invalid external pg_snapshot data"))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((self.running.len() as u32).to_be_bytes());
        for id in [self.xmin, self.xmax].iter().chain(&self.running) {
            out.extend(id.to_be_bytes());
        }
    }
}
