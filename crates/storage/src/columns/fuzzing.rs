//! Properties of column segments that must hold for any input, run like those of [`crate::rows::fuzzing`].
//!
//! The reference is the row decoder together with [`Domain::contains`]. A property fails by panicking.

use super::chunk::Chunk;
use super::decode::decode;
use super::encode::encode_chunk;
use super::selection::Selection;
use super::{ColumnCache, ColumnScan, Filter, Segment, SegmentWriter};
use crate::rows::fuzzing::{Generator, codec};
use crate::rows::{BatchBuilder, RowReader, TableCodec, encode_row};
use arrow_array::{Array as _, ArrayRef, BooleanArray, RecordBatch};
use atoll_model::{Domain, ErrorKind, Result, Row, SqlType, Table, Value};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Checks the segment format:
/// - A scan returns the rows that pass its filters, with the defaults of the reader's table definition.
/// - A search finds the position of any key.
/// - A damaged file gives the right rows or `DataCorrupted`, and a damaged chunk never causes a panic.
pub fn segment_properties_hold(data: &[u8]) {
    check_segment(&mut Generator(data)).expect("an intact segment should be written and read without errors");
}

/// The rows of a segment and the table definitions with which it is written and read.
struct Fixture {
    writer: Arc<TableCodec>,
    /// Has another column and other defaults.
    reader: Arc<TableCodec>,
    /// The values that each column takes.
    pools: Vec<Vec<Value>>,
    keys: Vec<Vec<u8>>,
    payloads: Vec<Vec<u8>>,
}

impl Fixture {
    fn new(generator: &mut Generator<'_>) -> Result<Self> {
        let stored = 3 + generator.below(4);
        let mut slots: Vec<(u16, SqlType)> = (0..=stored as u16).map(|at| (at * 2, generator.sql_type())).collect();
        slots[1].1 = SqlType::Int4;
        let mut pools: Vec<Vec<Value>> = Vec::new();
        for (column, (_, ty)) in slots.iter().enumerate() {
            pools.push((0..=generator.below(8)).map(|_| generator.value(ty, column > 1)).collect());
        }
        let step = [1, 2, 100, 100_000][generator.below(4)];
        pools[1] = (-50..150).map(|value| Value::Int4(value * step)).collect();
        let mut define = |slots: &[(u16, SqlType)]| {
            let mut table = Table::clone(codec(slots, Vec::new()).table());
            table.key = table.columns[..2].iter().map(|column| column.id).collect();
            table.columns.iter_mut().for_each(|column| column.missing = generator.value(&column.ty, true));
            TableCodec::new(Arc::new(table)).map(Arc::new)
        };
        let writer = define(&slots[..stored])?;
        let reader = define(&slots)?;
        let mut rows = BTreeMap::new();
        for _ in 0..generator.below(120) {
            let row: Row = pools[..stored].iter().map(|pool| pool[generator.below(pool.len())].clone()).collect();
            // Some rows predate the last column.
            let width = stored - usize::from(generator.below(16) == 0);
            let mut payload = Vec::new();
            encode_row(&slots[..width], &row[..width], &mut payload)?;
            rows.insert(writer.key_of(7, &row)?, payload);
        }
        let (keys, payloads) = rows.into_iter().unzip();
        Ok(Fixture { writer, reader, pools, keys, payloads })
    }

    fn batch(&self, columns: &[usize], positions: impl IntoIterator<Item = u32>) -> Result<RecordBatch> {
        let mut builder = BatchBuilder::new(&self.reader, columns, 1)?;
        positions.into_iter().try_for_each(|position| builder.push(&self.payloads[position as usize]))?;
        builder.finish()
    }

    fn value(&self, generator: &mut Generator<'_>, column: usize) -> Value {
        match generator.below(4) {
            0 => generator.value(&self.reader.slots[column].1, true),
            _ => self.pools[column][generator.below(self.pools[column].len())].clone(),
        }
    }

    /// Generates a filter and the domain that it accepts.
    fn filter(&self, generator: &mut Generator<'_>) -> Option<(Filter, Domain)> {
        let column = generator.below(self.pools.len());
        let bound = |generator: &mut Generator<'_>| match (self.value(generator, column), generator.below(3)) {
            (Value::Null, _) | (_, 0) => Bound::Unbounded,
            (value, 1) => Bound::Included(value),
            (value, _) => Bound::Excluded(value),
        };
        let domain = match generator.below(2) {
            0 => Domain::Values((0..generator.below(6)).map(|_| self.value(generator, column)).collect()),
            _ => Domain::Range(bound(generator), bound(generator)),
        };
        let filter = Filter::domain(column, &self.reader.slots[column].1, &domain)?;
        if generator.below(4) > 0 {
            return Some((filter, domain));
        }
        // The same condition as a predicate that rejects rows with NULL.
        let predicate = move |arrays: &[ArrayRef]| -> Result<BooleanArray> {
            Ok(filter.evaluate(arrays)?.iter().map(|passed| passed.then_some(true)).collect())
        };
        Some((Filter::predicate(vec![column], Arc::new(predicate)), domain))
    }
}

fn check_segment(generator: &mut Generator<'_>) -> Result<()> {
    let fixture = Fixture::new(generator)?;
    let directory = tempfile::tempdir().expect("a temporary directory should be available");
    let path = directory.path().join("segment");
    let cache = ColumnCache::new([0, 1 << 20][generator.below(2)]);
    let block_rows = [1, 5, 40, 128][generator.below(4)];
    let mut writer = SegmentWriter::create(path.clone(), fixture.writer.clone(), block_rows)?;
    fixture.keys.iter().zip(&fixture.payloads).try_for_each(|(key, payload)| writer.push(key, payload))?;
    let segment = Segment::open(path, writer.finish(&cache)?.checksum(), &cache)?;
    segment.verify()?;
    assert_eq!(segment.rows() as usize, fixture.keys.len());
    assert_eq!(segment.statistics()?.rows(), u64::from(segment.rows()));
    for key in &fixture.keys {
        for probe in [key.clone(), [key.as_slice(), &[0]].concat(), key[..key.len() - 1].to_vec()] {
            let expected = fixture.keys.binary_search(&probe).map(|at| at as u32).map_err(|at| at as u32);
            assert_eq!(segment.search(&probe)?, expected);
        }
    }
    check_damaged_chunks(generator, &fixture)?;
    for _ in 0..20 {
        check_scan(generator, &fixture, &segment)?;
    }
    check_damaged_file(generator, &fixture, &segment);
    drop(segment);
    assert_eq!(cache.bytes(), 0, "a dropped segment should leave the cache");
    Ok(())
}

fn check_scan(generator: &mut Generator<'_>, fixture: &Fixture, segment: &Segment) -> Result<()> {
    let columns: Vec<usize> = (0..generator.below(5)).map(|_| generator.below(fixture.pools.len())).collect();
    let (filters, domains): (Vec<_>, Vec<_>) =
        (0..generator.below(3)).filter_map(|_| fixture.filter(generator)).unzip();
    let scan = ColumnScan::new(&fixture.reader, &columns, &filters)?;
    let deleted: Vec<u32> = (u32::from(generator.byte())..segment.rows()).step_by(1 + generator.below(9)).collect();
    let skip_first = generator.below(4) == 0;
    let skip_last = generator.below(4) == 0;
    for block in (0..segment.blocks()).map(|block| segment.block_rows(block)) {
        let rows = block.start + u32::from(skip_first)..block.end - u32::from(skip_last);
        let live = || rows.clone().filter(|position| deleted.binary_search(position).is_err());
        let mut passing = Vec::new();
        for position in live() {
            let row = fixture.reader.decode(&fixture.payloads[position as usize])?;
            if filters.iter().zip(&domains).all(|(filter, domain)| domain.contains(&row[filter.columns()[0]])) {
                passing.push(position);
            }
        }
        let expected = fixture.batch(&columns, passing.iter().copied())?;
        assert_eq!(scan.apply(&fixture.batch(scan.input_columns(), live())?)?, expected, "{filters:?} {domains:?}");
        let read = segment.read(&scan, rows.clone(), &deleted)?;
        assert_eq!(read.is_none(), passing.is_empty(), "{filters:?} {domains:?}");
        if let Some(read) = read {
            assert_eq!(read.batch, expected, "{filters:?} {domains:?}");
            for position in block.start..=block.end {
                assert_eq!(read.rank(position), passing.partition_point(|passed| *passed < position));
            }
        }
    }
    Ok(())
}

/// Decodes damaged chunks without the protection of their checksums.
fn check_damaged_chunks(generator: &mut Generator<'_>, fixture: &Fixture) -> Result<()> {
    for column in &fixture.writer.table().columns {
        let cells = fixture.payloads.iter().map(|payload| RowReader::new(payload)?.cell(column.id.0));
        let cells = cells.collect::<Result<Vec<_>>>()?;
        let mut bytes = encode_chunk(&cells, &column.ty).bytes;
        generator.mutate(&mut bytes);
        let rows = Selection::Range(0..cells.len().saturating_sub(generator.below(2)));
        match Chunk::parse(bytes, cells.len()).and_then(|chunk| decode(Some(&chunk), column, &rows)) {
            Ok(array) => assert_eq!((array.len(), array.data_type()), (rows.len(), &column.ty.arrow())),
            Err(error) => assert!(crate::rows::fuzzing::is_decoding_error(error.kind())),
        }
    }
    Ok(())
}

fn check_damaged_file(generator: &mut Generator<'_>, fixture: &Fixture, segment: &Segment) {
    let original = std::fs::read(segment.path()).expect("the segment should be readable");
    let mut damaged = original.clone();
    generator.mutate(&mut damaged);
    std::fs::write(segment.path(), &damaged).expect("the segment should be writable");
    if damaged.len() == original.len() {
        assert_eq!(segment.verify().is_ok(), damaged == original);
    }
    let reopened = Segment::open(segment.path().to_path_buf(), segment.checksum(), &ColumnCache::new(0));
    if let Err(error) = reopened.and_then(|segment| check_scan(generator, fixture, &segment)) {
        assert_eq!(error.kind(), ErrorKind::DataCorrupted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::columns::BLOCK_ROWS;
    use proptest::prelude::{any, prop, proptest};
    use rand::{Rng as _, SeedableRng as _};

    proptest! {
        #[test]
        fn properties_hold(data in prop::collection::vec(any::<u8>(), 4000)) {
            segment_properties_hold(&data);
        }
    }

    /// Full blocks have dictionaries with two-byte codes, which the generated tables are too small for.
    #[test]
    fn full_blocks_are_compact_and_match_their_rows() -> Result<()> {
        let slots = [(0, SqlType::Int8), (1, SqlType::Text), (2, SqlType::Text), (3, SqlType::Text)];
        let row = |key: i64| {
            let texts = [(key % 3).to_string(), format!("category {}", key % 700), format!("the comment of row {key}")];
            std::iter::once(Value::Int8(key)).chain(texts.map(Value::Text)).collect::<Row>()
        };
        let table = Arc::new(codec(&slots, Vec::new()));
        let directory = tempfile::tempdir().expect("a directory");
        let mut writer = SegmentWriter::create(directory.path().join("segment"), table.clone(), BLOCK_ROWS)?;
        let mut keys = Vec::new();
        let mut payloads = Vec::new();
        for row in (0..10_000).map(row) {
            let key = table.key_of(1, &row)?;
            let mut payload = Vec::new();
            encode_row(&slots, &row, &mut payload)?;
            writer.push(&key, &payload)?;
            keys.push(key);
            payloads.push(payload);
        }
        let row_bytes = writer.row_bytes();
        let segment = writer.finish(&ColumnCache::new(1 << 20))?;
        assert!(segment.file_bytes() < row_bytes / 3, "{} of {row_bytes} bytes", segment.file_bytes());

        let wider = Arc::new(codec(&[(0, SqlType::Int8), (4, SqlType::Text)], Vec::new()));
        assert!(segment.covers(&ColumnScan::new(&wider, &[1], &[])?));
        let mut partial = SegmentWriter::create(directory.path().join("partial"), wider, BLOCK_ROWS)?;
        partial.push(&keys[0], &payloads[0])?;
        assert!(!partial.finish(&ColumnCache::new(0))?.covers(&ColumnScan::new(&table, &[3], &[])?));

        let pools = (0..4).map(|column| (0..100).map(|at| row(at * 97).swap_remove(column)).collect()).collect();
        let fixture = Fixture { writer: table.clone(), reader: table, pools, keys, payloads };
        let mut data = [0; 2000];
        rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut data);
        let mut generator = Generator(&data);
        (0..20).try_for_each(|_| check_scan(&mut generator, &fixture, &segment))
    }
}
