//! A copy of a fragment of a leaderless table: its rows and indexes as those of any table, and beside them what it takes to merge with other copies.
//!
//! | behind `[fragment]` | key | value |
//! |---|---|---|
//! | `FFF9` | | empty: the replica was searched for [base rows](base) |
//! | `FFFA` | | the store's stale mark at the time when the replica became [trusted](trust) |
//! | `FFFB` | | the [`Shape`] of the table, once its definition has changed |
//! | `FFFC` | a row's key | its [`Version`], in which the row of a single write is left out. A row may have none: [`Version::initial`] |
//! | `FFFD` | a row's key | a tombstone: the version of a row that is deleted. Scans of rows meet none |
//! | `FFFE` | `[origin][position][kind][key]` | the log: that site has changed this, at that position or before |
//! | `FFFF` | | the copy's [`Standing`]; its own position is that of its last entry in the log, if that is later |
//!
//! Requests and lost updates outlive a fragment that is split, and lie behind `[0: u32][kind: u16][table]`. Numbers in keys are big endian, values are `postcard`'s.
//!
//! Invariants: a row, its index entries, its version and its entry in the log are written in one commit, under the row's lock; a clock is raised in the commit that
//! brings the last of the changes which it covers. Whoever merges, forgets or clears does so alone: the standing has no lock.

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
/// The last, so that a purge which is interrupted leaves it.
const STANDING: u16 = 0xFFFF;

/// Bytes of a key in the log before its position, and before its kind.
const LOG_ORIGIN: usize = 10;
const LOG_POSITION: usize = LOG_ORIGIN + 8;

/// A version whose rows are in their stored form.
type Encoded = Version<Vec<u8>>;

/// One copy.
#[derive(Clone)]
pub struct LeaderlessCopy {
    /// Where it is.
    pub store: Arc<Store>,
    /// The key space of its site.
    pub space: Arc<Space>,
    /// Its table.
    pub codec: Arc<TableCodec>,
    /// Its site.
    pub site: SiteId,
    /// Its fragment.
    pub fragment: u32,
    /// Identifies the last time that the store was found blank or rolled back; 0 if it never was.
    pub stale_mark: u64,
}

impl LeaderlessCopy {
    /// How far it is, and the timestamp of the snapshot in which that was so.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`: as for everything here.
    pub fn standing(&self) -> Result<(Standing, u64)> {
        let view = self.view();
        Ok((self.standing_in(&view)?, view.timestamp()))
    }

    /// Notes that the table has a new definition, with the transaction that gives it one: no transfer goes by the old one afterwards.
    ///
    /// # Errors
    /// Those of writing.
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
            // A replica that was restored has missed later changes. Whatever makes it whole again deletes the record.
            Some(stored) if stored != own => stored.precedes(own) && self.standing_in(view)?.role == Role::Void,
            _ => true,
        };
        if other == own && fits {
            return Ok(());
        }
        let message = format!("the definition of table \"{}\" is being changed", self.codec.table().name);
        Err(Error::new(ErrorKind::SerializationFailure, message))
    }

    /// Deletes the record of a definition that was replaced after the store's backup was taken.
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

    /// The standing without regard to the store's stale mark.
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
        // Whoever keeps a standing knows by the fragment's version whether it still holds.
        txn.count(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &self.key(STANDING, &[]), &encode(standing)?)
    }

    /// This copy as one that writes now. To be asked under the locks of the rows, as a deletion is forgotten under its row's.
    fn writer(&self, txn: &Txn) -> Result<Writer> {
        let standing = stored_standing(txn.latest(&self.space, &self.key(STANDING, &[]))?)?;
        if standing.role == Role::Void {
            return Err(self.stale_error());
        }
        Ok(Writer { site: self.site, now: wall_clock(), forgotten: standing.forgotten })
    }

    fn rules(&self) -> Result<Rules<'_>> {
        Rules::of(self.codec.table()).ok_or_else(|| Error::internal("versions of a table that is not leaderless"))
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

    /// The key of a request or a loss.
    fn record_key(&self, kind: Kind, tail: &[u8]) -> Vec<u8> {
        [&key_prefix(0, kind as u16), &self.codec.table().id.0.to_be_bytes()[..], tail].concat()
    }

    fn log_head(&self, origin: SiteId) -> [u8; LOG_ORIGIN] {
        let mut head = [0; LOG_ORIGIN];
        head.copy_from_slice(&self.key(LOG, &origin.0.to_be_bytes()));
        head
    }

    /// The entries of an origin from one position to another, both included.
    fn log(&self, view: &View, origin: SiteId, from: u64, to: u64, reverse: bool) -> Scan {
        let at = |position: u64| [&self.log_head(origin)[..], &position.to_be_bytes()].concat();
        let end = if from <= to { to.saturating_add(1) } else { from };
        view.scan(Bound::Included(&at(from)), Bound::Excluded(&at(end)), reverse)
    }

    /// Enters a change of this site's, at the position that the commit will have.
    fn log_own(&self, txn: &Txn, kind: Kind, key: &[u8]) -> Result<()> {
        // Others rely on a position once they have heard of it, so no crash may take it back.
        txn.require_durable();
        txn.count(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &stamped_key(self.log_head(self.site), &[&[kind as u8], key].concat()), &[])
    }

    /// The version of a row with all its rows, and the row that is shown. `None`: nothing is known of it.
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

    /// The newest version of a row whose lock is held, and the row.
    fn version(&self, txn: &Txn, key: &[u8]) -> Result<(Version, Option<Row>)> {
        let Some((version, row)) = self.encoded(|key| txn.latest(&self.space, key), key)? else {
            return Ok((Version::default(), None));
        };
        Ok((self.decoded(&version)?, row.map(|row| self.codec.decode(row.payload())).transpose()?))
    }

    /// Stores a version in the place of the one before. `lives`: whether a row is shown of it.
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

/// What was stored of a row before it is written.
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

/// Position, kind and key of an entry of the log.
fn log_entry(key: &[u8]) -> Result<(u64, Kind, &[u8])> {
    let damaged = || corrupt("entry of a log");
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
    postcard::from_bytes(bytes).map_err(|_| corrupt("record of a leaderless table"))
}

fn wall_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64)
}
