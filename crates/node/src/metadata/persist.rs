//! The node's durable metadata: the catalog, the fragments to purge, sequence positions, the incarnation counter, the
//! cluster ID, commit decisions and the rosters of replica groups.
//!
//! Each value consists of a magic number, a format version, a CRC-32 of the payload, and a JSON payload. A value with a
//! newer version is rejected.

use atoll_model::{
    CATALOG_FORMAT, Catalog, CatalogDelta, CatalogVersion, Error, ErrorKind, FragmentId, RelationId, Result, SiteId,
};
use atoll_ports::site::{Branch, Meta};
use atoll_protocol::TransactionId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;

pub(crate) const CATALOG: &[u8] = b"catalog";
pub(crate) const PURGES: &[u8] = b"purges";
pub(crate) const INCARNATION_COUNTER: &[u8] = b"starts";
pub(crate) const CLUSTER: &[u8] = b"cluster";
/// Key of the flag that marks a data directory as belonging to a cluster node. It is stored only locally, with the
/// embedded sites.
pub(crate) const MEMBER: &[u8] = b"member";
/// Key prefix of commit decisions.
pub(crate) const DECISIONS: &[u8] = b"decision/";

/// Key of the time from which a cluster's commits have timestamps.
pub(crate) const TIMESTAMPS_SINCE: &[u8] = b"snapshots/since";

/// Key prefix of backfill checkpoints.
pub(crate) const CHECKPOINTS: &[u8] = b"copy/";

/// Key prefix of the transaction history.
pub(crate) const HISTORY: &[u8] = b"history/";

/// Key prefix of the changes since the catalog was last stored whole.
pub(crate) const CATALOG_DELTAS: &[u8] = b"catalog/";
/// Key of a catalog version, and of the bytes of deltas that may follow it before the catalog is stored whole again.
/// Release 0.3.0 does not update it, so it counts only if it has the latest version.
const DELTA_ALLOWANCE: &[u8] = b"catalog/allowance";
const DELTA_ALLOWANCE_FORMAT: u32 = 1;
/// The deltas may be as large as the whole catalog, and at least this large.
pub(crate) const MIN_DELTA_ALLOWANCE_BYTES: usize = 128 << 10;
/// The oldest catalog format whose readers apply deltas.
const CATALOG_DELTA_FORMAT: u32 = 10;

const MAGIC: &[u8; 4] = b"ATOL";
const HEADER_BYTES: usize = 12;

/// A replica that is no longer in the catalog and must be purged.
pub(crate) type Purge = (SiteId, FragmentId);

/// Returns the key of a sequence's position.
pub(crate) fn sequence_key(id: RelationId) -> Vec<u8> {
    format!("sequence/{id}").into_bytes()
}

/// Returns the key of a backfill checkpoint.
pub(crate) fn checkpoint_key(site: SiteId, fragment: FragmentId) -> Vec<u8> {
    [CHECKPOINTS, format!("{fragment}/{site}").as_bytes()].concat()
}

/// Returns the key of the checkpoint of a repartition, which is identified by its first target.
pub(crate) fn repartition_checkpoint_key(repartition: FragmentId) -> Vec<u8> {
    [CHECKPOINTS, format!("{repartition}/repartition").as_bytes()].concat()
}

/// Returns the key of a replica group's roster, the stored record of its members and quorum configuration.
pub(crate) fn roster_key(group: SiteId) -> Vec<u8> {
    format!("group/{group}").into_bytes()
}

/// Returns the key of a commit decision.
pub(crate) fn decision_key(transaction: &TransactionId) -> Vec<u8> {
    [DECISIONS, transaction.to_string().as_bytes()].concat()
}

pub(crate) fn encode(format: u32, value: &impl Serialize) -> Result<Vec<u8>> {
    let json =
        serde_json::to_vec(value).map_err(|e| Error::internal(format!("could not encode node metadata: {e}")))?;
    Ok(with_header(format, &json))
}

fn with_header(format: u32, json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + json.len());
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&format.to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(json).to_le_bytes());
    out.extend_from_slice(json);
    out
}

pub(crate) fn decode<T: DeserializeOwned>(description: &str, format: u32, bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(payload(description, format, bytes)?).map_err(|e| damage_error(description, &e))
}

fn damage_error(description: &str, reason: &dyn Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("the stored {description} is damaged: {reason}"))
}

/// Checks the header of a value, and returns its JSON.
fn payload<'a>(description: &str, format: u32, bytes: &'a [u8]) -> Result<&'a [u8]> {
    let damaged = |reason: &str| damage_error(description, &reason);
    let (Some(header), Some(json)) = (bytes.get(..HEADER_BYTES), bytes.get(HEADER_BYTES..)) else {
        return Err(damaged("it is too short"));
    };
    let word = |offset: usize| {
        u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
    };
    if &header[..4] != MAGIC {
        return Err(damaged("it has an invalid magic number"));
    }
    let stored_format = word(4);
    if stored_format > format {
        return Err(Error::new(
            ErrorKind::NotSupported,
            format!("the stored {description} has format {stored_format}, but this version of Atoll reads formats up to {format}"),
        )
        .hint("Start the version of Atoll that wrote this data directory, or a newer one."));
    }
    if word(8) != crc32fast::hash(json) {
        return Err(damaged("its checksum does not match"));
    }
    Ok(json)
}

/// Reads a metadata value.
pub(crate) fn read<T: DeserializeOwned>(
    branch: &dyn Branch,
    description: &str,
    key: &[u8],
    format: u32,
) -> Result<Option<T>> {
    meta(branch)?.get(key)?.map(|bytes| decode(description, format, &bytes)).transpose()
}

/// Reads the catalog, if one is stored.
pub(crate) fn catalog(branch: &dyn Branch) -> Result<Option<Catalog>> {
    assemble_catalog(&|key| meta(branch)?.get(key))
}

/// Looks up a stored value by its key.
type Lookup<'a> = &'a dyn Fn(&[u8]) -> Result<Option<Vec<u8>>>;

/// Reads the whole catalog and applies its deltas. The lookups need not come from one snapshot.
pub(crate) fn assemble_catalog(get: Lookup<'_>) -> Result<Option<Catalog>> {
    let mismatch = || Error::new(ErrorKind::DataCorrupted, "a stored catalog change does not match the catalog");
    while let Some(whole) = get(CATALOG)? {
        let mut catalog: Catalog = decode("catalog", CATALOG_FORMAT, &whole)?;
        while let Some(delta) = get(&catalog_delta_key(catalog.version()))? {
            catalog = decode_catalog_delta(&delta)?.apply(catalog).ok_or_else(mismatch)?;
        }
        // If the catalog was stored whole in the meantime, the remaining deltas were deleted before they were read.
        if get(CATALOG)? == Some(whole) {
            return Ok(Some(catalog));
        }
    }
    Ok(None)
}

/// Stores the successor of `base` in `target`. `base` must be the latest stored catalog, which `stored` shows.
/// Returns the encoded delta.
///
/// The whole catalog is written only after deltas of the same size, so the average cost does not depend on that size.
pub(crate) fn write_catalog_change(
    stored: &dyn Meta,
    target: &dyn Meta,
    base: &Catalog,
    next: &Catalog,
) -> Result<Vec<u8>> {
    let delta = encode_catalog_delta(base, next)?;
    let allowance: Option<(CatalogVersion, usize)> = stored
        .get(DELTA_ALLOWANCE)?
        .map(|bytes| decode("catalog change allowance", DELTA_ALLOWANCE_FORMAT, &bytes))
        .transpose()?;
    let remaining = match allowance {
        Some((version, bytes)) if version == base.version() && delta.len() <= bytes => {
            let remaining = bytes - delta.len();
            target.put(&catalog_delta_key(base.version()), Some(delta.clone()));
            remaining
        }
        // An older release must reject the whole catalog, because it would ignore the deltas.
        _ => write_whole_catalog(stored, target, next, CATALOG_DELTA_FORMAT)?.max(MIN_DELTA_ALLOWANCE_BYTES),
    };
    target.put(DELTA_ALLOWANCE, Some(encode(DELTA_ALLOWANCE_FORMAT, &(next.version(), remaining))?));
    Ok(delta)
}

/// Stores the catalog without deltas, in the oldest possible format. The caller must hold the catalog lock.
pub(crate) fn compact_catalog(store: &dyn Meta) -> Result<()> {
    if store.get(DELTA_ALLOWANCE)?.is_some()
        && let Some(catalog) = assemble_catalog(&|key| store.get(key))?
    {
        write_whole_catalog(store, store, &catalog, 0)?;
    }
    Ok(())
}

/// Replaces the stored catalog and its deltas. Returns the number of bytes written.
fn write_whole_catalog(stored: &dyn Meta, target: &dyn Meta, catalog: &Catalog, min_format: u32) -> Result<usize> {
    for (key, _) in stored.list(CATALOG_DELTAS)? {
        target.put(&key, None);
    }
    let whole = encode(catalog.written_format().max(min_format), catalog)?;
    let size = whole.len();
    target.put(CATALOG, Some(whole));
    Ok(size)
}

fn catalog_delta_key(base: CatalogVersion) -> Vec<u8> {
    [CATALOG_DELTAS, base.0.to_string().as_bytes()].concat()
}

pub(crate) fn encode_catalog_delta(base: &Catalog, next: &Catalog) -> Result<Vec<u8>> {
    encode(next.written_format().max(CATALOG_DELTA_FORMAT), &CatalogDelta::between(base, next))
}

pub(crate) fn decode_catalog_delta(bytes: &[u8]) -> Result<CatalogDelta> {
    decode("catalog change", CATALOG_FORMAT, bytes)
}

/// The format version of the list of replicas to purge.
pub(crate) const PURGES_FORMAT: u32 = 1;

/// Reads the list of dropped replicas whose rows are still stored.
pub(crate) fn purges(branch: &dyn Branch) -> Result<Vec<Purge>> {
    Ok(read(branch, "list of dropped fragments", PURGES, PURGES_FORMAT)?.unwrap_or_default())
}

/// Reads all values whose keys start with `prefix`.
pub(crate) fn list<T: DeserializeOwned>(
    branch: &dyn Branch,
    description: &str,
    prefix: &[u8],
    format: u32,
) -> Result<Vec<T>> {
    meta(branch)?.list(prefix)?.iter().map(|(_, bytes)| decode(description, format, bytes)).collect()
}

/// Returns all keys and their encoded values.
pub(crate) fn all(branch: &dyn Branch) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    meta(branch)?.list(b"")
}

/// Returns all keys that start with `prefix`.
pub(crate) fn keys(branch: &dyn Branch, prefix: &[u8]) -> Result<Vec<Vec<u8>>> {
    Ok(meta(branch)?.list(prefix)?.into_iter().map(|(key, _)| key).collect())
}

/// Makes the branch's commit wait for the flush to disk.
pub(crate) fn require_durable(branch: &dyn Branch) -> Result<()> {
    meta(branch)?.require_durable();
    Ok(())
}

/// Writes a metadata value.
pub(crate) fn write(branch: &dyn Branch, key: &[u8], format: u32, value: &impl Serialize) -> Result<()> {
    meta(branch)?.put(key, Some(encode(format, value)?));
    Ok(())
}

/// Deletes a metadata value.
pub(crate) fn remove(branch: &dyn Branch, key: &[u8]) -> Result<()> {
    meta(branch)?.put(key, None);
    Ok(())
}

/// The prefix of the keys of the job store.
pub(crate) const JOB_PREFIX: &str = "job/";

pub(crate) fn job_key(key: &str) -> Vec<u8> {
    format!("{JOB_PREFIX}{key}").into_bytes()
}

pub(crate) fn meta(branch: &dyn Branch) -> Result<&dyn Meta> {
    branch.meta().ok_or_else(|| Error::internal("node metadata is accessible only through a branch on the home site"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{CatalogCommand, Column, NewColumn, NewTable, RelationName, SqlType};
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    /// A store that counts the bytes that are read and written.
    #[derive(Default)]
    struct CountingStore {
        values: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
        bytes: Cell<usize>,
    }

    impl CountingStore {
        fn counted(&self, value: Vec<u8>) -> Vec<u8> {
            self.bytes.set(self.bytes.get() + value.len());
            value
        }
    }

    impl Meta for CountingStore {
        fn put(&self, key: &[u8], value: Option<Vec<u8>>) {
            match value {
                Some(value) => self.values.borrow_mut().insert(key.to_vec(), self.counted(value)),
                None => self.values.borrow_mut().remove(key),
            };
        }

        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
            Ok(self.values.borrow().get(key).map(|value| self.counted(value.clone())))
        }

        fn list(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
            let matching = self.values.borrow().clone().into_iter().filter(|(key, _)| key.starts_with(prefix));
            Ok(matching.map(|(key, value)| (key, self.counted(value))).collect())
        }

        fn require_durable(&self) {}
    }

    fn with_new_table(catalog: &Catalog) -> Result<Catalog> {
        let name = RelationName::public(&format!("t{}", catalog.version()));
        let table = NewTable::new(name, vec![NewColumn::new("a", SqlType::Int4)]);
        catalog.apply(&CatalogCommand::CreateTable(Box::new(table)))
    }

    #[test]
    fn storing_a_change_costs_a_few_times_its_size() -> Result<()> {
        let store = CountingStore::default();
        let mut latest = Catalog::initial();
        let mut changed_bytes = 0;
        for _ in 0..2000 {
            let next = with_new_table(&latest)?;
            changed_bytes += encode_catalog_delta(&latest, &next)?.len();
            write_catalog_change(&store, &store, &latest, &next)?;
            latest = next;
        }
        assert!(store.bytes.get() < 5 * changed_bytes, "{} bytes for {changed_bytes}", store.bytes.get());
        assert!(store.list(CATALOG_DELTAS)?.len() < 1100);
        assert!(assemble_catalog(&|key| store.get(key))? == Some(latest));
        Ok(())
    }

    #[test]
    fn a_release_without_deltas_opens_only_a_compacted_catalog() -> Result<()> {
        let store = CountingStore::default();
        let mut latest = Catalog::initial();
        let open_as_format_2 = || decode::<Catalog>("catalog", 2, &store.get(CATALOG)?.unwrap_or_default());
        for changes in [3, 1] {
            for _ in 0..changes {
                let next = with_new_table(&latest)?;
                write_catalog_change(&store, &store, &latest, &next)?;
                latest = next;
            }
            assert_eq!(open_as_format_2().map_err(|error| error.kind()), Err(ErrorKind::NotSupported));
            compact_catalog(&store)?;
            assert_eq!(open_as_format_2()?, latest);
            assert!(store.list(CATALOG_DELTAS)?.is_empty());
        }
        Ok(())
    }

    /// Checks that a catalog from before time types had a precision can be read, and that a column without a precision
    /// is written in the old form.
    #[test]
    fn time_columns_without_precision_keep_old_format() -> Result<()> {
        let column_json = |ty: serde_json::Value| {
            serde_json::json!({
                "id": 2, "name": "at", "ty": ty, "not_null": true, "default": null, "missing": "Null", "generated": null,
                "hidden": false,
            })
        };
        for (ty, read) in [
            (serde_json::json!("Timestamp"), SqlType::Timestamp(None)),
            (serde_json::json!("TimestampTz"), SqlType::TimestampTz(None)),
            (serde_json::json!({ "Array": "Time" }), SqlType::Array(Box::new(SqlType::Time(None)))),
        ] {
            let old = encode(CATALOG_FORMAT, &column_json(ty))?;
            let column: Column = decode("catalog", CATALOG_FORMAT, &old)?;
            assert_eq!(column.ty, read);
            let reencoded: serde_json::Value = decode("catalog", CATALOG_FORMAT, &encode(CATALOG_FORMAT, &column)?)?;
            assert_eq!(reencoded, decode::<serde_json::Value>("catalog", CATALOG_FORMAT, &old)?);
        }
        Ok(())
    }

    #[test]
    fn catalog_is_current_although_its_deltas_are_deleted_during_the_read() -> Result<()> {
        let version = |number| Catalog::initial().with_version(CatalogVersion(number));
        let mut before = vec![(CATALOG.to_vec(), encode(CATALOG_FORMAT, &version(0))?)];
        for (base, next) in [(version(0), version(2)), (version(2), version(3))] {
            before.push((catalog_delta_key(base.version()), encode_catalog_delta(&base, &next)?));
        }
        let after = vec![(CATALOG.to_vec(), encode(CATALOG_FORMAT, &version(4))?)];
        for (lookups_before, expected) in [(1, 4), (2, 4), (100, 3)] {
            let lookups = Cell::new(0);
            let catalog = assemble_catalog(&|key| {
                let values = if lookups.replace(lookups.get() + 1) < lookups_before { &before } else { &after };
                Ok(values.iter().find(|entry| entry.0 == key).map(|entry| entry.1.clone()))
            })?;
            assert_eq!(catalog, Some(version(expected)));
        }
        Ok(())
    }

    #[test]
    fn values_are_checked_when_read() -> Result<()> {
        let bytes = encode(1, &vec![1, 2, 3])?;
        assert_eq!(decode::<Vec<i32>>("list", 1, &bytes)?, vec![1, 2, 3]);
        let newer = encode(2, &vec![1])?;
        assert_eq!(decode::<Vec<i32>>("list", 1, &newer).map_err(|e| e.kind()), Err(ErrorKind::NotSupported));
        for offset in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[offset] ^= 0x40;
            assert!(decode::<Vec<i32>>("list", 1, &damaged).is_err(), "byte {offset}");
        }
        assert!(decode::<Vec<i32>>("list", 1, &bytes[..5]).is_err());
        Ok(())
    }
}
