//! Serialization of cached results for a cache server: a JSON header line, followed by the batches in Arrow's stream
//! format.
//!
//! Invariant: malformed data, or the result of a different query, is treated as a cache miss.

use arrow_array::RecordBatch;
use arrow_ipc::reader::StreamReader;
use arrow_ipc::writer::StreamWriter;
use arrow_schema::SchemaRef;
use atoll_model::{Catalog, RelationId, Row, SiteId};
use atoll_ports::cluster::{FragmentRef, FragmentVersion};
use std::hash::{DefaultHasher, Hasher as _};

pub(super) struct CachedResult {
    pub(super) rows: CachedRows,
    /// The fragments that were read to compute the result.
    pub(super) fragments: Vec<FragmentRef>,
    pub(super) versions: Vec<FragmentVersion>,
    /// The creation time in microseconds since the Unix epoch.
    pub(super) created_at: i64,
    pub(super) bytes: u64,
}

pub(super) enum CachedRows {
    Batches(SchemaRef, Vec<RecordBatch>),
    Values(Vec<Row>),
}

/// The entry header: the query key, the creation time, each fragment read with its version, and the rows unless batches
/// follow.
type EntryHeader = (String, i64, Vec<(RelationId, usize, SiteId, u64)>, Option<Vec<Row>>);

/// Hashes bytes. The hash is the same in every process of the same build.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

pub(super) fn encode(key: &str, result: &CachedResult) -> Option<Vec<u8>> {
    let fragment_versions = result
        .fragments
        .iter()
        .zip(&result.versions)
        .map(|(fragment, version)| (fragment.table.id, fragment.position, version.site, version.number));
    let values = if let CachedRows::Values(rows) = &result.rows { Some(rows.clone()) } else { None };
    let head: EntryHeader = (key.to_owned(), result.created_at, fragment_versions.collect(), values);
    let mut bytes = serde_json::to_vec(&head).ok()?;
    // Do not cache the result if JSON does not round-trip its floating-point values.
    serde_json::from_slice::<EntryHeader>(&bytes).ok().filter(|parsed| *parsed == head)?;
    bytes.push(b'\n');
    if let CachedRows::Batches(schema, batches) = &result.rows {
        // The format has one schema for all batches.
        let schema = batches.first().map_or(schema, RecordBatch::schema_ref);
        batches.iter().all(|batch| batch.schema_ref() == schema).then_some(())?;
        let mut writer = StreamWriter::try_new(&mut bytes, schema).ok()?;
        batches.iter().try_for_each(|batch| writer.write(batch)).and_then(|()| writer.finish()).ok()?;
    }
    bytes.extend(hash(&bytes).to_le_bytes());
    Some(bytes)
}

pub(super) fn decode(key: &str, bytes: &[u8], catalog: &Catalog) -> Option<CachedResult> {
    let (bytes, _) = bytes.split_last_chunk().filter(|(bytes, checksum)| hash(bytes).to_le_bytes() == **checksum)?;
    let (head, batches) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
    let (_, created_at, fragments, values) =
        serde_json::from_slice::<EntryHeader>(head).ok().filter(|head| head.0 == key)?;
    let fragment = |(table, fragment_index, site, number)| {
        let table = catalog.tables().get(&table).filter(|table| fragment_index < table.fragments.len())?.clone();
        Some((FragmentRef { table, position: fragment_index }, FragmentVersion { site, number }))
    };
    let (fragments, versions) = fragments.into_iter().map(fragment).collect::<Option<_>>()?;
    let rows = match values {
        Some(rows) => CachedRows::Values(rows),
        None => {
            let reader = StreamReader::try_new(batches, None).ok()?;
            CachedRows::Batches(reader.schema(), reader.collect::<Result<_, _>>().ok()?)
        }
    };
    Some(CachedResult { rows, fragments, versions, created_at, bytes: bytes.len() as u64 })
}
