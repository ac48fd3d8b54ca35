//! Storage for one replica of a fragment of a leaderless table. Rows and indexes are stored as for any table, alongside
//! the metadata needed to merge with other replicas.
//!
//! | after `[fragment]` | key | value |
//! |---|---|---|
//! | `FFF9` | | empty; present once the replica has been checked for [base rows](base) |
//! | `FFFA` | | the store's stale mark at the time when the replica became [trusted](trust) |
//! | `FFFB` | | the table's [`Shape`]; present once the definition has changed |
//! | `FFFC` | row key | the row's [`Version`], without the row data if there is no conflict; if absent, [`Version::initial`] |
//! | `FFFD` | row key | a tombstone, which is the version of a deleted row; not visible to row scans |
//! | `FFFE` | `[origin][position][kind][key]` | a log entry: site `origin` changed `key` at or before `position` |
//! | `FFFF` | | the replica's [`Standing`]; the last local log entry overrides its own position, if later |
//!
//! Records of requests and lost updates must survive a fragment split, so they are stored under
//! `[0: u32][kind: u16][table]`. Integers in keys are big-endian. Values are encoded with `postcard`.
//!
//! Invariants:
//! - A row, its index entries, its version and its log entry are written in one commit, under the row lock.
//! - A clock advances in the commit that writes the last of the changes that it covers.
//! - The caller must not merge, garbage-collect or clear a replica concurrently, because no lock protects the replica
//!   state record.

mod base;
mod forget;
mod merge;
mod requests;
mod send;
mod trust;
mod write;

pub use send::Transfer;

use super::key::{after_prefix, key_prefix};
use super::row::{corrupt, encode_row};
use super::{At, TableCodec};
use crate::kv::{LockWait, Scan, Space, Store, Stored, Txn, TxnOptions, View, stamped_key};
use atoll_model::leaderless::{Kind, Role, Rules, Shape, Standing, Version, Writer};
use atoll_model::{Conflict, Error, ErrorKind, Result, Row, SiteId, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

const ROWS: u16 = 0;
const BASE_CHECKED: u16 = 0xFFF9;
const TRUST: u16 = 0xFFFA;
const SHAPE: u16 = 0xFFFB;
const VERSIONS: u16 = 0xFFFC;
const TOMBSTONES: u16 = 0xFFFD;
const LOG: u16 = 0xFFFE;
/// Sorts last, so that an interrupted purge leaves the replica state in place.
const STANDING: u16 = 0xFFFF;

/// Offsets of the position (`LOG_POSITION_OFFSET`) and the kind (`LOG_KIND_OFFSET`) in a log key.
const LOG_ORIGIN: usize = 10;
const LOG_POSITION: usize = LOG_ORIGIN + 8;

/// A version whose rows are in the storage encoding.
type Encoded = Version<Vec<u8>>;

/// One replica of a fragment of a leaderless table.
#[derive(Clone)]
pub struct LeaderlessCopy {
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

impl LeaderlessCopy {
    /// Returns the replica state and the timestamp of the snapshot that it was read from.
    ///
    /// # Errors
    /// Returns `DataCorrupted` or `Io` if the read fails, as do all methods of this type.
    pub fn standing(&self) -> Result<(Standing, u64)> {
        let view = self.view();
        Ok((self.standing_in(&view)?, view.timestamp()))
    }

    /// Records a new table definition in the transaction that changes it. Afterwards, transfers that use the old
    /// definition are rejected.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn redefine(&self, txn: &Txn, wait: LockWait, before: &Table) -> Result<()> {
        let table = self.codec.table();
        let has_siblings = table.leaderless().is_some_and(|options| options.conflict == Conflict::Vector);
        let names = |table: &Table| table.columns.iter().map(|c| (c.id, c.name.clone())).collect::<Vec<_>>();
        if has_siblings && names(table) != names(before) {
            self.renew_siblings(txn, wait).await?;
        }
        txn.put(&self.space, &self.key(SHAPE, &[]), &encode(&Shape::of(table))?)
    }

    fn check_shape(&self, view: &View, other: Shape) -> Result<()> {
        let own = Shape::of(self.codec.table());
        let stored = view.get(&self.key(SHAPE, &[]))?.map(|stored| decode::<Shape>(stored.payload())).transpose()?;
        let fits = match stored {
            // A replica restored from a backup has missed later schema changes. Recovering the replica deletes the
            // outdated record.
            Some(stored) if stored != own => stored.precedes(own) && self.standing_in(view)?.role == Role::Void,
            _ => true,
        };
        if other == own && fits {
            return Ok(());
        }
        let message = format!("the definition of table \"{}\" is being changed", self.codec.table().name);
        Err(Error::new(ErrorKind::SerializationFailure, message))
    }

    /// Deletes the shape record if the table definition changed after the store's backup was taken.
    fn forget_old_shape(&self, txn: &Txn) -> Result<()> {
        let key = self.key(SHAPE, &[]);
        let stored = txn.latest(&self.space, &key)?.map(|stored| decode::<Shape>(stored.payload())).transpose()?;
        if stored.is_some_and(|stored| stored.precedes(Shape::of(self.codec.table()))) {
            txn.delete(&self.space, &key)?;
        }
        Ok(())
    }

    fn standing_in(&self, view: &View) -> Result<Standing> {
        let mut standing = self.recorded_standing(view)?;
        if !self.is_trusted(|key| view.get(key))? && !self.is_outside() {
            standing.role = Role::Void;
        }
        Ok(standing)
    }

    /// Reads the stored replica state, ignoring the store's stale mark.
    fn recorded_standing(&self, view: &View) -> Result<Standing> {
        let mut standing = stored_standing(view.get(&self.key(STANDING, &[]))?)?;
        let mut later = self.log(view, self.site, standing.clock.get(self.site) + 1, u64::MAX, true);
        if let Some((key, _)) = later.next().transpose()? {
            standing.clock.raise(self.site, log_entry(&key)?.0);
        }
        standing.horizon.join(&standing.clock);
        Ok(standing)
    }

    fn put_standing(&self, txn: &Txn, standing: &Standing) -> Result<()> {
        // Advance the fragment version, which invalidates cached copies of the replica state.
        txn.count(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &self.key(STANDING, &[]), &encode(standing)?)
    }

    /// Returns the context for a local write at the current time. The caller must hold the row locks, because a
    /// tombstone is purged under its row's lock.
    fn writer(&self, txn: &Txn) -> Result<Writer> {
        let standing = stored_standing(txn.latest(&self.space, &self.key(STANDING, &[]))?)?;
        if standing.role == Role::Void {
            return Err(self.stale_error());
        }
        Ok(Writer { site: self.site, now: wall_clock(), forgotten: standing.forgotten })
    }

    fn rules(&self) -> Result<Rules<'_>> {
        Rules::of(self.codec.table())
            .ok_or_else(|| Error::internal("row versions requested for a table that is not leaderless"))
    }

    fn view(&self) -> View {
        self.store.begin(TxnOptions { read_only: true, ..TxnOptions::default() }).view(&self.space)
    }

    fn at<'a>(&'a self, txn: &'a Txn, wait: LockWait) -> At<'a> {
        At { txn, space: &self.space, fragment: self.fragment, wait }
    }

    fn key(&self, order: u16, tail: &[u8]) -> Vec<u8> {
        let mut key = key_prefix(self.fragment, order);
        key.extend_from_slice(tail);
        key
    }

    /// Returns the storage key of a request record or a lost-update record.
    fn record_key(&self, kind: Kind, tail: &[u8]) -> Vec<u8> {
        [&key_prefix(0, kind as u16), &self.codec.table().id.0.to_be_bytes()[..], tail].concat()
    }

    fn log_head(&self, origin: SiteId) -> [u8; LOG_ORIGIN] {
        let mut head = [0; LOG_ORIGIN];
        head.copy_from_slice(&self.key(LOG, &origin.0.to_be_bytes()));
        head
    }

    /// Scans the log entries of `origin` with positions in `from..=to`.
    fn log(&self, view: &View, origin: SiteId, from: u64, to: u64, reverse: bool) -> Scan {
        let at = |position: u64| [&self.log_head(origin)[..], &position.to_be_bytes()].concat();
        let end = if from <= to { to.saturating_add(1) } else { from };
        view.scan(Bound::Included(&at(from)), Bound::Excluded(&at(end)), reverse)
    }

    /// Appends a local change to the log. The position is assigned at commit.
    fn log_own(&self, txn: &Txn, kind: Kind, key: &[u8]) -> Result<()> {
        // Other replicas rely on a position once they have received it, so it must survive a crash.
        txn.require_durable();
        txn.count(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &stamped_key(self.log_head(self.site), &[&[kind as u8], key].concat()), &[])
    }

    /// Reads a row's version, including the data of all siblings, and the visible row. Returns `None` if there is
    /// neither a row nor a tombstone.
    fn encoded(
        &self,
        get: impl Fn(&[u8]) -> Result<Option<Stored>>,
        key: &[u8],
    ) -> Result<Option<(Encoded, Option<Stored>)>> {
        let Some(row) = get(&self.key(ROWS, key))? else {
            return get(&self.key(TOMBSTONES, key))?.map(|stored| Ok((decode(stored.payload())?, None))).transpose();
        };
        let version = match get(&self.key(VERSIONS, key))? {
            Some(stored) => decode::<Encoded>(stored.payload())?,
            None => Version::initial(vec![]),
        };
        let version = version.map(|own| Ok(if own.is_empty() { row.payload().to_vec() } else { own.clone() }))?;
        Ok(Some((version, Some(row))))
    }

    fn decoded(&self, version: &Encoded) -> Result<Version> {
        Ok(version.map(|row| self.codec.decode(row))?.completed(self.rules()?))
    }

    /// Reads the latest version of a row and the visible row. The caller must hold the row lock.
    fn version(&self, txn: &Txn, key: &[u8]) -> Result<(Version, Option<Row>)> {
        let Some((version, row)) = self.encoded(|key| txn.latest(&self.space, key), key)? else {
            return Ok((Version::default(), None));
        };
        Ok((self.decoded(&version)?, row.map(|row| self.codec.decode(row.payload())).transpose()?))
    }

    /// Replaces the stored version of a row. `is_live` is true if the version has a visible row, and false for a
    /// tombstone.
    fn put_version(&self, txn: &Txn, key: &[u8], before: Before, version: &Version, lives: bool) -> Result<()> {
        let encoded = version.map(|row| {
            let mut encoded = vec![];
            if version.has_conflict() {
                encode_row(&self.codec.slots, row, &mut encoded)?;
            }
            Ok(encoded)
        });
        let encoded = encode(&encoded?)?;
        match (before, lives) {
            (Before::Row, false) => txn.delete(&self.space, &self.key(VERSIONS, key))?,
            (Before::Tombstone, true) => txn.delete(&self.space, &self.key(TOMBSTONES, key))?,
            (Before::Nothing, true) => return txn.put_new(&self.space, &self.key(VERSIONS, key), &encoded),
            _ => {}
        }
        txn.put(&self.space, &self.key(if lives { VERSIONS } else { TOMBSTONES }, key), &encoded)
    }
}

/// The stored state of a row before a write.
#[derive(Clone, Copy)]
enum Before {
    Nothing,
    Row,
    Tombstone,
}

impl Before {
    fn of(version: &Version, row: Option<&Row>) -> Before {
        match row {
            Some(_) => Before::Row,
            None if *version == Version::default() => Before::Nothing,
            None => Before::Tombstone,
        }
    }
}

fn stored_standing(stored: Option<Stored>) -> Result<Standing> {
    stored.map_or_else(|| Ok(Standing::default()), |stored| decode(stored.payload()))
}

/// Parses a log key into its position, kind and item key.
fn log_entry(key: &[u8]) -> Result<(u64, Kind, &[u8])> {
    let damaged = || corrupt("log entry");
    let position = key.get(LOG_ORIGIN..LOG_POSITION).and_then(|bytes| bytes.try_into().ok()).ok_or_else(damaged)?;
    let (kind, key) = key[LOG_POSITION..].split_first().ok_or_else(damaged)?;
    let kind = [Kind::Row, Kind::Request, Kind::Loss].into_iter().find(|known| *known as u8 == *kind);
    Ok((u64::from_be_bytes(position), kind.ok_or_else(damaged)?, key))
}

fn prefixed(view: &View, prefix: &[u8]) -> Scan {
    let end = after_prefix(prefix.to_vec());
    view.scan(Bound::Included(prefix), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded), false)
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_extend(value, Vec::with_capacity(48)).map_err(|error| Error::internal(error.to_string()))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(|_| corrupt("leaderless table metadata"))
}

fn wall_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64)
}
