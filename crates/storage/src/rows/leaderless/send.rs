//! The sending side of a transfer between replicas.
//!
//! Invariant: a transfer is read from one snapshot. It contains the state of every item that the snapshot's clock
//! covers and the receiver's clock does not. A row that changed many times is sent once.

use super::{LeaderlessCopy, ROWS, TOMBSTONES, encode, log_entry, prefixed, requests};
use crate::kv::View;
use atoll_model::leaderless::{Asked, Clock, Head, Item, Kind, Piece, Role, Shape};
use atoll_model::{Error, ErrorKind, Result, SiteId};
use std::collections::BTreeMap;

/// Limits on the bytes and on the number of items in one chunk.
const PIECE_BYTES: usize = 1 << 20;
const PIECE_ITEMS: usize = 2000;

/// Memory limit for the keys that are buffered from the log for deduplication. Beyond this limit, a row may be sent
/// more than once.
const GATHERED_BYTES: usize = 16 << 20;

/// Estimated memory overhead per buffered key, in bytes.
const KEY_OVERHEAD: usize = 96;

/// An iterator over changed items: their kind, key and, if known, origin site.
type Keys = Box<dyn Iterator<Item = Result<(Kind, Vec<u8>, Option<SiteId>)>> + Send>;

/// An iterator over the chunks of an outgoing transfer.
pub struct Transfer {
    copy: LeaderlessCopy,
    view: View,
    keys: Keys,
    gathered: BTreeMap<(Kind, Vec<u8>), Vec<SiteId>>,
    is_over: bool,
}

impl LeaderlessCopy {
    /// Returns true if `remote_clock` includes a commit of this site that the site no longer has, which means that its
    /// disk was rolled back.
    ///
    /// Comparing positions is not enough, because one new write puts the local position ahead again.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn has_lost(&self, theirs: &Clock) -> Result<bool> {
        let (view, position) = (self.view(), theirs.get(self.site));
        if position <= self.standing_in(&view)?.logged_since.get(self.site) {
            return Ok(false);
        }
        Ok(self.log(&view, self.site, position, position, false).next().transpose()?.is_none())
    }

    /// Starts a transfer. Returns `None` if the receiver lacks deletions whose tombstones were purged here. Such a
    /// receiver has been rolled back and must be rebuilt.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if this replica lacks the requested data, and `SerializationFailure` while the table
    /// definition is changing.
    pub fn send(&self, asked: &Asked) -> Result<Option<(Head, Transfer)>> {
        let (view, shape) = (self.view(), Shape::of(self.codec.table()));
        self.check_shape(&view, shape)?;
        let standing = self.standing_in(&view)?;
        let since = match asked {
            Asked::Since(clock) if !clock.covers(&standing.floor) => return Ok(None),
            Asked::Since(clock) => Some(clock).filter(|clock| clock.covers(&standing.logged_since)),
            Asked::Log => Some(&standing.logged_since),
            Asked::Everything => None,
        };
        if standing.role == Role::Void || (standing.role == Role::StandIn && since.is_none()) {
            let message = format!("replica of table \"{}\" is incomplete", self.codec.table().name);
            return Err(Error::new(ErrorKind::SiteUnavailable, message));
        }
        let keys = match since {
            Some(since) => self.logged(&view, since, &standing.clock),
            None => self.everything(&view),
        };
        let head = Head { is_whole: since.is_none(), standing, shape };
        Ok(Some((head, Transfer { copy: self.clone(), view, keys, gathered: BTreeMap::new(), is_over: false })))
    }

    /// Starts a transfer of all rows, even if the replica is void. Used when a fragment has no valid replica left.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn send_stale(&self) -> Result<(Head, Transfer)> {
        let (view, shape) = (self.view(), Shape::of(self.codec.table()));
        let head = Head { is_whole: true, standing: self.standing_in(&view)?, shape };
        let keys = self.everything(&view);
        Ok((head, Transfer { copy: self.clone(), view, keys, gathered: BTreeMap::new(), is_over: false }))
    }

    fn logged(&self, view: &View, since: &Clock, until: &Clock) -> Keys {
        let of = |(origin, until): (SiteId, u64)| {
            self.log(view, origin, since.get(origin) + 1, until, false).map(move |entry| {
                let (key, _) = entry?;
                log_entry(&key).map(|(_, kind, key)| (kind, key.to_vec(), Some(origin)))
            })
        };
        let behind = until.iter().filter(|(origin, until)| since.get(*origin) < *until);
        Box::new(behind.map(of).collect::<Vec<_>>().into_iter().flatten())
    }

    fn everything(&self, view: &View) -> Keys {
        let all = |kind: Kind, prefix: Vec<u8>| {
            prefixed(view, &prefix).map(move |entry| entry.map(|(key, _)| (kind, key[prefix.len()..].to_vec(), None)))
        };
        let rows = all(Kind::Row, self.key(ROWS, &[])).chain(all(Kind::Row, self.key(TOMBSTONES, &[])));
        let fragment = Some(self.fragment);
        let requests = all(Kind::Request, self.record_key(Kind::Request, &[]))
            .filter(move |entry| entry.as_ref().map_or(true, |(_, key, _)| requests::fragment_of(key) == fragment));
        Box::new(rows.chain(requests).chain(all(Kind::Loss, self.record_key(Kind::Loss, &[]))))
    }
}

impl Transfer {
    fn gather(&mut self) -> Result<()> {
        let mut bytes = 0;
        while bytes < GATHERED_BYTES
            && let Some((kind, key, origin)) = self.keys.next().transpose()?
        {
            let size = key.len() + KEY_OVERHEAD;
            let origins = self.gathered.entry((kind, key)).or_insert_with(|| {
                bytes += size;
                vec![]
            });
            // The log is read one origin at a time, so duplicate origins are adjacent.
            origins.extend(origin.filter(|origin| origins.last() != Some(origin)));
        }
        Ok(())
    }

    /// Returns the encoded state of an item. Returns `None` if the item was purged, which implies that all replicas
    /// have it.
    fn state(&self, kind: Kind, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if kind != Kind::Row {
            return Ok(self.view.get(&self.copy.record_key(kind, key))?.map(|stored| stored.payload().to_vec()));
        }
        self.copy.encoded(|key| self.view.get(key), key)?.map(|(version, _)| encode(&version)).transpose()
    }

    fn piece(&mut self) -> Result<Piece> {
        let (mut piece, mut bytes) = (Piece::default(), 0);
        while bytes < PIECE_BYTES && piece.items.len() < PIECE_ITEMS {
            if self.gathered.is_empty() {
                self.gather()?;
            }
            let Some(((kind, key), origins)) = self.gathered.pop_first() else {
                piece.is_last = true;
                break;
            };
            if let Some(state) = self.state(kind, &key)? {
                bytes += key.len() + state.len();
                piece.items.push(Item { kind, key, origins, state });
            }
        }
        Ok(piece)
    }
}

impl Iterator for Transfer {
    type Item = Result<Piece>;

    fn next(&mut self) -> Option<Result<Piece>> {
        let piece = (!self.is_over).then(|| self.piece())?;
        self.is_over = piece.as_ref().map_or(true, |piece| piece.is_last);
        Some(piece)
    }
}
