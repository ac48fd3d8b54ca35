//! Compares the collections with those of the standard library, over files in memory.

use super::{Bytes, SortedRuns, SpillFile, SpillMap, SpillSpace, Spool};
use atoll_model::Result;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

#[derive(Default)]
struct MemorySpace(Mutex<Vec<Weak<MemoryFile>>>);

#[derive(Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl MemorySpace {
    fn open_files(&self) -> usize {
        self.0.lock().iter().filter(|file| file.strong_count() > 0).count()
    }
}

impl SpillSpace for MemorySpace {
    fn max_buffer_bytes(&self) -> usize {
        0
    }

    fn create_file(&self) -> Result<Arc<dyn SpillFile>> {
        let file = Arc::new(MemoryFile::default());
        self.0.lock().push(Arc::downgrade(&file));
        Ok(file)
    }

    fn check_interrupt(&self) -> Result<()> {
        Ok(())
    }
}

impl SpillFile for MemoryFile {
    fn write(&self, bytes: &[u8]) -> Result<u64> {
        let mut contents = self.0.lock();
        contents.extend_from_slice(bytes);
        Ok((contents.len() - bytes.len()) as u64)
    }

    fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        Ok(self.0.lock()[offset as usize..][..length].to_vec())
    }
}

fn scatter(number: usize) -> usize {
    ((number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize
}

fn item(number: usize) -> Vec<u8> {
    (number as u32).to_be_bytes().repeat(scatter(number) % 200)
}

fn read_all(spool: &Spool<Bytes>, first: usize) -> Result<Vec<Vec<u8>>> {
    let mut items = Vec::new();
    while first + items.len() < spool.len() {
        items.extend(spool.read_from(first + items.len())?);
    }
    assert!(spool.read_from(spool.len())?.is_empty());
    Ok(items)
}

#[test]
fn list_keeps_its_items_through_truncations_and_clones() -> Result<()> {
    let space = MemorySpace::default();
    let mut spool = Spool::<Bytes>::default();
    let mut expected = Vec::new();
    let mut clones = Vec::new();
    for round in 0..60 {
        for number in 0..scatter(round) % 500 {
            spool.push(item(round + number), &space)?;
            expected.push(item(round + number));
        }
        clones.extend((round % 20 == 19).then(|| (spool.clone(), expected.clone())));
        let len = if round == 30 { 3 } else { expected.len().saturating_sub(scatter(round + 100) % 300) };
        spool.truncate(len);
        expected.truncate(len);
        assert_eq!(read_all(&spool, len / 3)?, expected[len / 3..]);
    }
    assert!(spool.has_spilled());
    clones.push((spool, expected));
    for (spool, expected) in clones {
        assert_eq!(spool.into_iter().collect::<Result<Vec<_>>>()?, expected);
    }
    assert_eq!(space.open_files(), 0);
    Ok(())
}

#[test]
fn sort_merges_more_runs_than_one_pass_reads() -> Result<()> {
    let space = MemorySpace::default();
    let mut runs = SortedRuns::<Bytes>::new(&space)?;
    let mut expected = Vec::new();
    for count in [0, 10, 8000] {
        for number in 0..count {
            runs.push(item(scatter(number)), &space)?;
            expected.push(item(scatter(number)));
        }
        expected.sort();
        assert_eq!(runs.read(&space)?.collect::<Result<Vec<_>>>()?, expected);
    }
    let created_files = space.0.lock().len();
    assert_eq!((created_files, space.open_files()), (2, 1));
    Ok(())
}

#[test]
fn map_returns_the_latest_value_of_each_key() -> Result<()> {
    let space = MemorySpace::default();
    let mut map = SpillMap::<Vec<u8>, Bytes>::default();
    let mut expected = BTreeMap::new();
    let key = |number: usize| ((number % 2) as u32, (number / 2).to_string().into_bytes());
    for step in 0..8000 {
        let key = key(scatter(step) % 3000);
        assert_eq!(map.take(&key)?.as_ref(), expected.get(&key));
        map.insert(key.clone(), item(step), &space)?;
        expected.insert(key, item(step));
    }
    assert!((2..20).contains(&space.open_files()));
    map.compact(&space)?;
    assert_eq!(space.open_files(), 1);
    for key in (0..4000).map(key) {
        assert_eq!(map.get(&key)?.as_ref(), expected.get(&key));
    }
    Ok(())
}
