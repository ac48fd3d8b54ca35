//! Tests of spill files.

use super::{Spill, SpillCursor, SpillDirectory, SpillWriter};
use std::io;
use std::ops::Bound;
use std::sync::Arc;

const ROWS: u32 = 30_000;

/// The keys belong to three indexes, and fill several partitions.
fn key(row: u32) -> Vec<u8> {
    [&[0, 0, 0, 1, 0, (3 * row / ROWS) as u8][..], &row.to_be_bytes()[..]].concat()
}

fn write_even_rows(directory: &Arc<SpillDirectory>) -> io::Result<Arc<Spill>> {
    let mut writer = SpillWriter::new(directory, 0, false)?;
    for row in (0..ROWS).step_by(2) {
        writer.push(&key(row), &key(row).repeat(10))?;
    }
    writer.finish().map(Arc::new)
}

#[test]
fn spill_is_anonymous_and_rarely_read_for_absent_keys() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let spill = write_even_rows(&SpillDirectory::new(dir.path().to_owned(), 1 << 20))?;
    assert_eq!(dir.path().read_dir()?.count(), 0);
    for row in (1..ROWS).step_by(2) {
        assert!(spill.get(&key(row))?.is_none());
    }
    // From here on, every read fails.
    spill.file().set_len(0)?;
    let reads = |first: u32| (first..ROWS).step_by(2).filter(|row| spill.get(&key(*row)).is_err()).count();
    assert!(reads(0) > 14_900, "{} reads", reads(0));
    assert!(reads(1) < 300, "{} reads", reads(1));
    Ok(())
}

#[test]
fn spill_behaves_as_a_map_with_any_cache() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    for cache_bytes in [0, 10 << 10, 1 << 20] {
        let directory = SpillDirectory::new(dir.path().to_owned(), cache_bytes);
        let spill = write_even_rows(&directory)?;
        assert!(spill.partitions.len() > 2 && (spill.bytes() as u64) < spill.file_bytes() / 1000);
        assert_eq!(spill.bounds().count(), 3);
        for row in (0..ROWS).step_by(7) {
            let expected = row.is_multiple_of(2).then(|| key(row).repeat(10));
            assert_eq!(spill.get(&key(row))?.map(|value| value.to_vec()), expected);
        }
        for (first, last, reverse) in [(0, ROWS, false), (0, ROWS, true), (101, 20_000, true), (9998, 10_000, false)] {
            let lower = key(first);
            let upper = key(last);
            let cursor = SpillCursor::new(&spill, Bound::Excluded(&lower[..]), Bound::Included(&upper[..]), reverse);
            let mut cursor = cursor.expect("the range has keys");
            let mut keys = Vec::new();
            while cursor.advance()? {
                assert_eq!(cursor.value(), cursor.key().repeat(10));
                keys.push(cursor.key().to_vec());
            }
            if reverse {
                keys.reverse();
            }
            let rows = (0..ROWS).step_by(2).filter(|row| first < *row && *row <= last);
            assert!(keys.into_iter().eq(rows.map(key)), "{first} to {last}");
        }
        assert!(directory.cache.used() <= cache_bytes && (directory.cache.used() > 0) == (cache_bytes > 0));
        drop(spill);
        assert_eq!(directory.cache.used(), 0);
    }
    Ok(())
}
