//! A set of comparison keys that can grow beyond memory, for IN subqueries and recursive unions.
//!
//! A full hash table is written as a run that is sorted by the hashes of its keys. A search reads one small page of
//! each run.
//!
//! Invariant: each run is several times as large as the next one, so there are few.

use super::buffer::Usage;
use super::key_table::{self, KeyTable};
use super::machine::Machine;
use super::sorter::Merge;
use super::spill::{Page, PageWriter};
use atoll_model::Result;

const SEARCHED_PAGE_BYTES: usize = 8 << 10;
const RUN_GROWTH: usize = 4;

pub(super) struct KeySet {
    recent: KeyTable,
    usage: Usage,
    /// The earlier keys, each preceded by its hash.
    runs: Vec<Vec<Page>>,
}

impl KeySet {
    pub fn new(usage: Usage) -> Self {
        KeySet { recent: KeyTable::default(), usage, runs: Vec::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.recent.len() == 0 && self.runs.is_empty()
    }

    pub async fn contains(&self, key: &[u8]) -> Result<bool> {
        Ok(self.recent.find(key).is_some() || (!self.runs.is_empty() && Box::pin(self.search_runs(key)).await?))
    }

    pub async fn insert(&mut self, m: &mut Machine<'_>, key: &[u8]) -> Result<()> {
        if let (_, true) = self.recent.insert(key) {
            let counted = self.usage.add(key, &[]);
            if m.must_spill(&self.usage, counted)? {
                Box::pin(self.write_run(m)).await?;
            }
        }
        Ok(())
    }

    /// Merges all runs, for a set that is only searched from now on.
    pub async fn compact(&mut self, m: &mut Machine<'_>) -> Result<()> {
        if self.runs.len() > 1 { Box::pin(self.merge_last(m, self.runs.len())).await } else { Ok(()) }
    }

    async fn search_runs(&self, key: &[u8]) -> Result<bool> {
        let hash = key_table::hash(key);
        for run in &self.runs {
            let start = run.partition_point(|page| page.first_prefix < hash).saturating_sub(1);
            let end = run.partition_point(|page| page.first_prefix <= hash);
            for page in &run[start..end] {
                let entries = page.load().await?;
                if entries.iter().any(|(entry, _)| entry.get(size_of::<u64>()..) == Some(key)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn write_run(&mut self, m: &mut Machine<'_>) -> Result<()> {
        let keys = std::mem::take(&mut self.recent);
        let mut writer = new_writer(m).await?;
        let mut order: Vec<(u64, usize)> = (0..keys.len()).map(|at| (key_table::hash(keys.key(at)), at)).collect();
        order.sort_unstable();
        for (hash, number) in order {
            let entry = [hash.to_be_bytes().as_slice(), keys.key(number)].concat();
            writer.push(m, (entry, Vec::new())).await?;
        }
        self.runs.push(writer.finish(m).await?);
        while matches!(self.runs.as_slice(), [.., older, newer] if older.len() < RUN_GROWTH * newer.len()) {
            self.merge_last(m, 2).await?;
        }
        self.usage.clear();
        Ok(())
    }

    async fn merge_last(&mut self, m: &mut Machine<'_>, count: usize) -> Result<()> {
        let runs = self.runs.split_off(self.runs.len() - count);
        let mut merge = Merge::new(runs).await?;
        let mut writer = new_writer(m).await?;
        let mut previous = Vec::<u8>::new();
        while let Some(entry) = merge.next().await? {
            if entry.0 != previous {
                previous.clone_from(&entry.0);
                writer.push(m, entry).await?;
            }
        }
        self.runs.push(writer.finish(m).await?);
        Ok(())
    }
}

async fn new_writer(m: &mut Machine<'_>) -> Result<PageWriter> {
    Ok(PageWriter::with_page_size(m.spilling()?.create_spill_file().await?, SEARCHED_PAGE_BYTES))
}
