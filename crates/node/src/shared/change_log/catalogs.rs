//! The catalogs that wait on the home site for the archiver. They form *chains*: a whole catalog, followed by deltas
//! of at most the same total size.
//!
//! Invariant: a chain is kept as long as a record refers to it. Checked in `records::trim`.
//! Test: `stores_only_the_changes_of_the_catalog`.

use super::keys::{FORMAT, key};
use crate::metadata::persist::{self, MIN_DELTA_ALLOWANCE_BYTES};
use atoll_model::{CATALOG_FORMAT, Catalog, CatalogVersion, Error, ErrorKind, RelationId, Result, costly_invariant};
use atoll_ports::change_log::Stamp;
use atoll_ports::site::Branch;
use serde::{Deserialize, Serialize};

/// The place of a catalog in its chain.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ChainPosition {
    /// The stamp of the chain's whole catalog.
    pub(super) chain: Stamp,
    pub(super) version: CatalogVersion,
    /// The bytes of deltas that may follow.
    allowance: usize,
}

fn whole_key(log: RelationId, chain: Stamp) -> Vec<u8> {
    key(log, format_args!("catalog/{chain}"))
}

fn delta_key(log: RelationId, chain: Stamp, base: CatalogVersion) -> Vec<u8> {
    key(log, format_args!("delta/{chain}/{}", base.0))
}

/// Returns the position of the catalog that was stored last, if that is `latest`. Release 0.3.0 does not update it.
pub(super) fn head(branch: &dyn Branch, log: RelationId, latest: &Catalog) -> Result<Option<ChainPosition>> {
    let head: Option<ChainPosition> = persist::read(branch, "last logged catalog", &key(log, "head"), FORMAT)?;
    Ok(head.filter(|head| head.version == latest.version()))
}

/// Stores a catalog, if possible as a delta after `base`. Returns its position and the number of bytes.
pub(super) fn write(
    branch: &dyn Branch,
    log: RelationId,
    stamp: Stamp,
    base: Option<(ChainPosition, &Catalog)>,
    next: &Catalog,
) -> Result<(ChainPosition, u64)> {
    let version = next.version();
    let next = next.without_secrets();
    let delta = base.map(|(_, base)| persist::encode_catalog_delta(&base.without_secrets(), &next)).transpose()?;
    let (position, name, bytes) = match base.zip(delta) {
        Some(((head, _), delta)) if delta.len() <= head.allowance && head.version < version => {
            let position = ChainPosition { version, allowance: head.allowance - delta.len(), ..head };
            (position, delta_key(log, head.chain, head.version), delta)
        }
        _ => {
            let whole = persist::encode(next.written_format(), &next)?;
            let allowance = whole.len().max(MIN_DELTA_ALLOWANCE_BYTES);
            (ChainPosition { chain: stamp, version, allowance }, whole_key(log, stamp), whole)
        }
    };
    let size = bytes.len() as u64;
    persist::meta(branch)?.put(&name, Some(bytes));
    persist::write(branch, &key(log, "head"), FORMAT, &position).map(|()| (position, size))
}

/// Reads the catalog of the record with a stamp. `last` holds the catalog that was read before, with its chain.
///
/// # Errors
/// `DataCorrupted` if it is missing. Before a reader reports that, it must check that it still holds its slot or is
/// still the coordinator, because the catalogs are kept only for such readers.
pub(super) fn read(
    branch: &dyn Branch,
    log: RelationId,
    stamp: Stamp,
    position: Option<ChainPosition>,
    last: &mut Option<(Stamp, Catalog)>,
) -> Result<Catalog> {
    let missing = || Error::new(ErrorKind::DataCorrupted, format!("the change log has no catalog with stamp {stamp}"));
    let (chain, version) = position.map_or((stamp, CatalogVersion(0)), |own| (own.chain, own.version));
    let mut catalog: Catalog = match last.take() {
        Some((own, catalog)) if own == chain && catalog.version() <= version => catalog,
        _ => persist::read(branch, "logged catalog", &whole_key(log, chain), CATALOG_FORMAT)?.ok_or_else(missing)?,
    };
    while catalog.version() < version {
        let delta = persist::meta(branch)?.get(&delta_key(log, chain, catalog.version()))?.ok_or_else(missing)?;
        catalog = persist::decode_catalog_delta(&delta)?.apply(catalog).ok_or_else(missing)?;
    }
    costly_invariant!(position.is_none() || catalog.version() == version, "the deltas lead to the record's catalog");
    // Copies then share the catalog's lookup tables, instead of building them again.
    let _ = catalog.written_format();
    *last = Some((chain, catalog.clone()));
    Ok(catalog)
}

pub(super) fn remove_chain(branch: &dyn Branch, log: RelationId, chain: Stamp) -> Result<()> {
    let deltas = persist::keys(branch, &key(log, format_args!("delta/{chain}/")))?;
    deltas.iter().try_for_each(|name| persist::remove(branch, name))?;
    persist::remove(branch, &whole_key(log, chain))
}
