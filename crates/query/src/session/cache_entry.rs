//! Serialization of cached results for a cache server: a JSON header line, followed by the batches in Arrow's stream
//! format.
//!
//! Invariant: malformed data, or the result of a different query, is treated as a cache miss.

use super::cache::{Answer, Rows};
use atoll_model::{Catalog, RelationId, Row, SiteId};
use atoll_ports::cluster::{FragmentRef, Version};
use datafusion::arrow::ipc::reader::StreamReader;
use datafusion::arrow::ipc::writer::StreamWriter;
use std::hash::{DefaultHasher, Hasher as _};

/// The entry header: the query key, the creation time, each fragment read with its version, and the rows unless batches
/// follow.
type Head = (String, i64, Vec<(RelationId, usize, SiteId, u64)>, Option<Vec<Row>>);

/// Hashes bytes. The hash is the same in every process of the same build.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

pub(super) fn encode(question: &str, answer: &Answer) -> Option<Vec<u8>> {
    let read = answer
        .read
        .iter()
        .zip(&answer.versions)
        .map(|(of, version)| (of.table.id, of.at, version.site, version.number));
    let values = if let Rows::Values(rows) = &answer.rows { Some(rows.clone()) } else { None };
    let head: Head = (question.to_owned(), answer.made, read.collect(), values);
    let mut bytes = serde_json::to_vec(&head).ok()?;
    // Do not cache the result if JSON does not round-trip its floating-point values.
    serde_json::from_slice::<Head>(&bytes).ok().filter(|again| *again == head)?;
    bytes.push(b'\n');
    if let Rows::Batches(schema, batches) = &answer.rows {
        let mut writer = StreamWriter::try_new(&mut bytes, schema).ok()?;
        batches.iter().try_for_each(|batch| writer.write(batch)).and_then(|()| writer.finish()).ok()?;
    }
    bytes.extend(hash(&bytes).to_le_bytes());
    Some(bytes)
}

pub(super) fn decode(question: &str, bytes: &[u8], catalog: &Catalog) -> Option<Answer> {
    let (bytes, _) = bytes.split_last_chunk().filter(|(bytes, sum)| hash(bytes).to_le_bytes() == **sum)?;
    let (head, batches) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
    let (_, made, read, values) = serde_json::from_slice::<Head>(head).ok().filter(|head| head.0 == question)?;
    let fragment = |(table, at, site, number)| {
        let table = catalog.tables.get(&table).filter(|table| at < table.fragments.len())?.clone();
        Some((FragmentRef { table, at }, Version { site, number }))
    };
    let (read, versions) = read.into_iter().map(fragment).collect::<Option<_>>()?;
    let rows = match values {
        Some(rows) => Rows::Values(rows),
        None => {
            let reader = StreamReader::try_new(batches, None).ok()?;
            Rows::Batches(reader.schema(), reader.collect::<Result<_, _>>().ok()?)
        }
    };
    Some(Answer { rows, read, versions, made, bytes: bytes.len() as u64 })
}
