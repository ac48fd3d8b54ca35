//! Storage for one replica of a fragment of a leaderless table. Rows and indexes are stored as for any table, alongside
//! the metadata needed to merge with other replicas.
//!
//! Each replica keeps a log of changes. A *position* in that log is a commit timestamp of the site where the change
//! originated, and the replica's *clock* holds the position that it has reached for each origin.
//!
//! The metadata uses these reserved index numbers, which follow `[fragment]` in the key:
//!
//! - `FFF7` and an ID: an empty value for each [batch](batches) of the log.
//! - `FFF8`, such an ID and a row key: an empty value for each row of the batch.
//! - `FFF9`: an empty value, present once the replica has been checked for [base rows](base).
//! - `FFFA`: the store's `stale_mark` at the time when the replica became [trusted](trust).
//! - `FFFB`: the table's [`SchemaFingerprint`], present once the definition has changed.
//! - `FFFC` and a row key: the row's [`Version`], without the row data if there is no conflict. If absent, the version
//!   is [`Version::initial`].
//! - `FFFD` and a row key: a tombstone, which is the version of a deleted row. It is not visible to row scans.
//! - `FFFE` and `[origin][position][kind][key]`: a log entry, stating that site `origin` changed `key` at or before
//!   `position`.
//! - `FFFF`: the replica's [`ReplicaProgress`]. If the last local log entry has a later position than this record has
//!   for the local site, the log entry's position applies.
//!
//! Records of requests and lost updates must survive a fragment split, so they are stored under
//! `[0: u32][kind: u16][table]`. Integers in keys are big-endian. Values are encoded with `postcard`.
//!
//! Invariants:
//! - A row, its index entries, its version and its log entry are written in one commit, under the row lock.
//!   Tests: `replicas_converge_and_report_every_lost_update`, `statements_respect_in_flight_changes`.
//! - A clock advances in the commit that writes the last of the changes that it covers.
//!   Test: `replicas_converge_and_report_every_lost_update`.
//! - The caller must not merge, garbage-collect or clear a replica concurrently, because no lock protects the replica
//!   state record.

mod base;
mod batches;
mod gc;
mod merge;
mod pending;
mod requests;
mod send;
mod trust;
mod write;

pub use pending::PendingLog;
pub use send::Transfer;

use super::key::{after_prefix, key_prefix};
use super::row::{corrupt, encode_row};
use super::{TableCodec, WriteContext};
use crate::kv::{LockWait, Scan, Space, Store, StoredValue, Txn, TxnOptions, View, stamped_key};
use atoll_model::leaderless::{
    ReplicaProgress, ReplicaRole, Rules, SchemaFingerprint, TransferItemKind, Version, Writer,
};
use atoll_model::{Conflict, Error, ErrorKind, Result, Row, SiteId, Table, clock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Bound;
use std::sync::Arc;

const ROWS: u16 = 0;
const BATCHES: u16 = 0xFFF7;
const BATCH_ROWS: u16 = 0xFFF8;
const BASE_CHECKED: u16 = 0xFFF9;
const TRUST: u16 = 0xFFFA;
const SCHEMA_FINGERPRINT: u16 = 0xFFFB;
const VERSIONS: u16 = 0xFFFC;
const TOMBSTONES: u16 = 0xFFFD;
const LOG: u16 = 0xFFFE;
/// Only large values follow it, so an interrupted purge leaves the replica state in place while there are rows.
const REPLICA_STATE: u16 = 0xFFFF;

/// Offsets of the position (`LOG_POSITION_OFFSET`) and the kind (`LOG_KIND_OFFSET`) in a log key.
const LOG_POSITION_OFFSET: usize = 10;
const LOG_KIND_OFFSET: usize = LOG_POSITION_OFFSET + 8;

/// A version whose rows are in the storage encoding.
type EncodedVersion = Version<Vec<u8>>;

/// One replica of a fragment of a leaderless table.
#[derive(Clone)]
pub struct LeaderlessReplica {
    /// The store that holds the replica.
    pub store: Arc<Store>,
    /// The key space of the replica's site.
    pub space: Arc<Space>,
    /// The codec of the table.
    pub codec: Arc<TableCodec>,
    /// The site that holds the replica.
    pub site: SiteId,
    /// The fragment ID.
    pub fragment: u32,
    /// Identifies the last time that the store was found blank or rolled back; 0 if it never was.
    pub stale_mark: u64,
}

impl LeaderlessReplica {
    /// Returns the replica state and the timestamp of the snapshot that it was read from.
    ///
    /// # Errors
    /// Returns `DataCorrupted` or `Io` if the read fails, as do all methods of this type.
    pub fn replica_state(&self) -> Result<(ReplicaProgress, u64)> {
        let view = self.view();
        Ok((self.replica_state_in(&view)?, view.timestamp()))
    }

    /// Records a new table definition in the transaction that changes it. Afterwards, transfers that use the old
    /// definition are rejected.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn record_schema_change(&self, txn: &Txn, wait: LockWait, old_table: &Table) -> Result<()> {
        let table = self.codec.table();
        let has_siblings = table.leaderless().is_some_and(|options| options.conflict == Conflict::Vector);
        let names = |table: &Table| table.columns.iter().map(|c| (c.id, c.name.clone())).collect::<Vec<_>>();
        if has_siblings && names(table) != names(old_table) {
            self.rewrite_sibling_rows(txn, wait).await?;
        }
        txn.put(&self.space, &self.key(SCHEMA_FINGERPRINT, &[]), &encode(&SchemaFingerprint::of(table))?)
    }

    fn check_schema_fingerprint(&self, view: &View, other: SchemaFingerprint) -> Result<()> {
        let local = SchemaFingerprint::of(self.codec.table());
        let stored = view
            .get(&self.key(SCHEMA_FINGERPRINT, &[]))?
            .map(|stored| decode::<SchemaFingerprint>(stored.payload()))
            .transpose()?;
        let matches_stored = match stored {
            // A replica restored from a backup has missed later schema changes. Recovery deletes its outdated
            // fingerprint.
            Some(stored) if stored != local => {
                stored.precedes(local) && self.replica_state_in(view)?.role == ReplicaRole::Invalid
            }
            _ => true,
        };
        if other == local && matches_stored {
            return Ok(());
        }
        let message = format!("the definition of table \"{}\" is being changed", self.codec.table().name);
        Err(Error::new(ErrorKind::SerializationFailure, message))
    }

    /// Deletes the stored schema fingerprint if the table definition changed after the store's backup was taken.
    fn delete_outdated_fingerprint(&self, txn: &Txn) -> Result<()> {
        let key = self.key(SCHEMA_FINGERPRINT, &[]);
        let stored =
            txn.latest(&self.space, &key)?.map(|stored| decode::<SchemaFingerprint>(stored.payload())).transpose()?;
        if stored.is_some_and(|stored| stored.precedes(SchemaFingerprint::of(self.codec.table()))) {
            txn.delete(&self.space, &key)?;
        }
        Ok(())
    }

    fn replica_state_in(&self, view: &View) -> Result<ReplicaProgress> {
        let mut state = self.read_stored_state(view)?;
        if !self.is_trusted(|key| view.get(key))? && !self.is_unallocated() {
            state.role = ReplicaRole::Invalid;
        }
        Ok(state)
    }

    /// Reads the stored replica state, without checking whether the store has since been found blank or rolled back.
    fn read_stored_state(&self, view: &View) -> Result<ReplicaProgress> {
        let mut state = decode_replica_state(view.get(&self.key(REPLICA_STATE, &[]))?)?;
        let mut newer_entries = self.scan_log(view, self.site, state.clock.get(self.site) + 1, u64::MAX, true);
        if let Some((key, _)) = newer_entries.next().transpose()? {
            state.clock.raise(self.site, log_position(&key)?);
        }
        state.horizon.join(&state.clock);
        Ok(state)
    }

    fn put_replica_state(&self, txn: &Txn, state: &ReplicaProgress) -> Result<()> {
        // After the loss of a disk, the wall clock can be behind this site's old positions. Other replicas would ignore
        // writes below them.
        self.store.advance_clock(state.clock.get(self.site).max(state.horizon.get(self.site)));
        // Record a size change of zero to advance the fragment version, which invalidates the cached replica state.
        txn.record_size_change(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &self.key(REPLICA_STATE, &[]), &encode(state)?)
    }

    /// Returns the context for a local write at the current time. The caller must hold the row locks, because a
    /// tombstone is purged under its row's lock.
    fn writer(&self, txn: &Txn) -> Result<Writer> {
        let state = decode_replica_state(txn.latest(&self.space, &self.key(REPLICA_STATE, &[]))?)?;
        if state.role == ReplicaRole::Invalid {
            return Err(self.stale_error());
        }
        Ok(Writer { site: self.site, now: wall_clock(), purged_stamp: state.max_purged_stamp })
    }

    fn rules(&self) -> Result<Rules<'_>> {
        Rules::of(self.codec.table())
            .ok_or_else(|| Error::internal("row versions requested for a table that is not leaderless"))
    }

    fn view(&self) -> View {
        self.store.begin(TxnOptions { read_only: true, ..TxnOptions::default() }).view(&self.space)
    }

    fn write_context<'a>(&'a self, txn: &'a Txn, wait: LockWait) -> WriteContext<'a> {
        WriteContext { txn, space: &self.space, fragment: self.fragment, wait }
    }

    fn key(&self, index: u16, tail: &[u8]) -> Vec<u8> {
        let mut key = key_prefix(self.fragment, index);
        key.extend_from_slice(tail);
        key
    }

    /// Returns the storage key of a request record or a lost-update record.
    fn record_key(&self, kind: TransferItemKind, tail: &[u8]) -> Vec<u8> {
        [&key_prefix(0, kind as u16), &self.codec.table().id.0.to_be_bytes()[..], tail].concat()
    }

    fn log_prefix(&self, origin: SiteId) -> [u8; LOG_POSITION_OFFSET] {
        let mut prefix = [0; LOG_POSITION_OFFSET];
        prefix.copy_from_slice(&self.key(LOG, &origin.0.to_be_bytes()));
        prefix
    }

    /// Scans the log entries of `origin` with positions in `from..=to`.
    fn scan_log(&self, view: &View, origin: SiteId, from: u64, to: u64, reverse: bool) -> Scan {
        let log_key = |position: u64| [&self.log_prefix(origin)[..], &position.to_be_bytes()].concat();
        let end = if from <= to { to.saturating_add(1) } else { from };
        view.scan(Bound::Included(&log_key(from)), Bound::Excluded(&log_key(end)), reverse)
    }

    /// Appends a local change to the log. From then on, the transaction's writes cannot spill.
    fn log_local_change(&self, txn: &Txn, kind: TransferItemKind, key: &[u8]) -> Result<()> {
        self.note_local_change(txn);
        self.put_local_entry(txn, kind as u8, key)
    }

    /// Declares that the commit will advance the replica's clock.
    fn note_local_change(&self, txn: &Txn) {
        // Other replicas rely on a position once they have received it, so it must survive a crash.
        txn.require_durable();
        txn.record_size_change(&self.space, self.fragment, 0, 0);
    }

    /// Writes a log entry, whose position is assigned at commit.
    fn put_local_entry(&self, txn: &Txn, kind: u8, key: &[u8]) -> Result<()> {
        txn.put(&self.space, &stamped_key(self.log_prefix(self.site), &[&[kind], key].concat()), &[])
    }

    /// Reads a row's version, including the data of all siblings, and the visible row. Returns `None` if there is
    /// neither a row nor a tombstone.
    fn read_encoded_version(
        &self,
        get: impl Fn(&[u8]) -> Result<Option<StoredValue>>,
        key: &[u8],
    ) -> Result<Option<(EncodedVersion, Option<StoredValue>)>> {
        let Some(row) = get(&self.key(ROWS, key))? else {
            return get(&self.key(TOMBSTONES, key))?.map(|stored| Ok((decode(stored.payload())?, None))).transpose();
        };
        // A base row is written like that of any table, so its large values may be stored apart.
        let row = self.codec.whole_row(row, &mut |chunk| get(&chunk))?;
        let version = match get(&self.key(VERSIONS, key))? {
            Some(stored) => decode::<EncodedVersion>(stored.payload())?,
            None => Version::initial(vec![]),
        };
        let version = version
            .map(|stored_row| Ok(if stored_row.is_empty() { row.payload().to_vec() } else { stored_row.clone() }))?;
        Ok(Some((version, Some(row))))
    }

    fn decode_version(&self, version: &EncodedVersion) -> Result<Version> {
        Ok(version.map(|row| self.codec.decode(row))?.with_initial_crdt_state(self.rules()?))
    }

    /// Reads the latest version of a row and the visible row. The caller must hold the row lock.
    fn latest_version(&self, txn: &Txn, key: &[u8]) -> Result<(Version, Option<Row>)> {
        let Some((version, row)) = self.read_encoded_version(|key| txn.latest(&self.space, key), key)? else {
            return Ok((Version::default(), None));
        };
        Ok((self.decode_version(&version)?, row.map(|row| self.codec.decode(row.payload())).transpose()?))
    }

    /// Replaces the stored version of a row. `is_live` is true if the version has a visible row, and false for a
    /// tombstone.
    fn put_version(
        &self,
        txn: &Txn,
        key: &[u8],
        prior_state: PriorRowState,
        version: &Version,
        is_live: bool,
    ) -> Result<()> {
        if !is_live {
            // With an earlier timestamp, the tombstone could be purged before all replicas have it.
            txn.require_commit_timestamp();
        }
        self.put_pending_version(txn, key, prior_state, version, is_live)
    }

    /// Like [`LeaderlessReplica::put_version`], for a row whose tombstone a [`PendingLog`] protects.
    fn put_pending_version(
        &self,
        txn: &Txn,
        key: &[u8],
        prior_state: PriorRowState,
        version: &Version,
        is_live: bool,
    ) -> Result<()> {
        let encoded = version.map(|row| {
            let mut encoded = vec![];
            if version.has_conflict() {
                encode_row(&self.codec.slots, row, &mut encoded)?;
            }
            Ok(encoded)
        });
        let encoded = encode(&encoded?)?;
        match (prior_state, is_live) {
            (PriorRowState::Row, false) => txn.delete(&self.space, &self.key(VERSIONS, key))?,
            (PriorRowState::Tombstone, true) => txn.delete(&self.space, &self.key(TOMBSTONES, key))?,
            (PriorRowState::Absent, true) => return txn.put_new(&self.space, &self.key(VERSIONS, key), &encoded),
            _ => {}
        }
        txn.put(&self.space, &self.key(if is_live { VERSIONS } else { TOMBSTONES }, key), &encoded)
    }
}

/// The stored state of a row before a write.
#[derive(Clone, Copy)]
enum PriorRowState {
    Absent,
    Row,
    Tombstone,
}

impl PriorRowState {
    fn of(version: &Version, row: Option<&Row>) -> PriorRowState {
        match row {
            Some(_) => PriorRowState::Row,
            None if *version == Version::default() => PriorRowState::Absent,
            None => PriorRowState::Tombstone,
        }
    }
}

fn decode_replica_state(stored: Option<StoredValue>) -> Result<ReplicaProgress> {
    stored.map_or_else(|| Ok(ReplicaProgress::default()), |stored| decode(stored.payload()))
}

fn log_position(key: &[u8]) -> Result<u64> {
    let position = key.get(LOG_POSITION_OFFSET..).and_then(<[u8]>::first_chunk::<8>);
    position.copied().map(u64::from_be_bytes).ok_or_else(|| corrupt("invalid log entry"))
}

fn scan_prefix(view: &View, prefix: &[u8]) -> Scan {
    let end = after_prefix(prefix.to_vec());
    view.scan(Bound::Included(prefix), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded), false)
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(48);
    postcard::to_extend(value, &mut bytes).map_err(|error| Error::internal(error.to_string()))?;
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(|_| corrupt("invalid leaderless table metadata"))
}

fn wall_clock() -> u64 {
    clock::now().cast_unsigned()
}
