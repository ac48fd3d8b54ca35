//! Tests that distinguish a journal tail torn by power loss from corruption.
//!
//! A power loss can drop any page that was not synced. Recovery truncates such a tail, whatever it contains. Synced
//! data survives, so unreadable data before a later commit is corruption. In that case the store fails to open and
//! changes no files.

use atoll_defects as _;
use atoll_model::{Error, ErrorKind};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use std::fs;
use std::io::{self, Write as _};
use std::ops::{Bound, Range};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// The unit that a file system writes atomically.
const PAGE: usize = 4096;

/// The key and value of each row of a commit.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The on-disk state of a store whose process crashed.
struct CrashedStore {
    /// A copy of the store's directory without the journal, from before the last commit was synced.
    dir_without_journal: TempDir,
    /// The file `journal.end` after the last commit.
    final_end: Vec<u8>,
    journal: Vec<u8>,
    /// The end offset of each commit in the journal.
    commit_end_offsets: Vec<usize>,
    commits: Vec<Rows>,
}

fn options() -> StoreOptions {
    // Prevent background syncs and flushes during a test.
    StoreOptions { sync_interval: Duration::from_secs(3600), disk_reserve: 0, ..StoreOptions::default() }
}

/// Reads a journal without its preallocated space.
fn read_journal(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    // Whole pages are compared much faster than single bytes.
    while bytes.ends_with(&[0; PAGE]) {
        bytes.truncate(bytes.len() - PAGE);
    }
    // The last byte of a commit is never zero.
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(bytes)
}

/// Copies a directory recursively, except for the files that match `exclude`.
fn copy_dir(from: &Path, to: &Path, exclude: impl Fn(&Path) -> bool + Copy) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_dir(&path, &target, exclude)?;
        } else if !exclude(&path) {
            fs::copy(&path, target)?;
        }
    }
    Ok(())
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "jnl")
}

impl CrashedStore {
    /// Runs the commits in order, syncs the first `synced` of them, and captures the files as a crash would leave them.
    async fn after_commits(commits: Vec<Rows>, synced: usize) -> Result<CrashedStore, Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), options())?;
        let space = store.space("main")?;
        let journal = dir.path().join("lsm/0.jnl");
        let mut commit_end_offsets = vec![];
        let dir_without_journal = tempfile::tempdir()?;
        for (n, rows) in commits.iter().enumerate() {
            if n + 1 == commits.len() {
                copy_dir(dir.path(), dir_without_journal.path(), is_journal)?;
            }
            let txn = store.begin(TxnOptions { synchronous_commit: n < synced, ..TxnOptions::default() });
            for (key, value) in rows {
                txn.put(&space, key, value)?;
            }
            txn.commit().await?;
            commit_end_offsets.push(read_journal(&journal)?.len());
        }
        let final_end = fs::read(dir.path().join("journal.end"))?;
        Ok(CrashedStore {
            dir_without_journal,
            final_end,
            journal: read_journal(&journal)?,
            commit_end_offsets,
            commits,
        })
    }

    /// Returns the byte range of a commit in the journal.
    fn commit_range(&self, commit: usize) -> Range<usize> {
        let before = commit.checked_sub(1).map_or(0, |before| self.commit_end_offsets[before]);
        before..self.commit_end_offsets[commit]
    }

    /// Splits a byte range of the journal at page boundaries.
    fn pages(range: Range<usize>) -> Vec<Range<usize>> {
        let pages = range.start / PAGE..range.end.div_ceil(PAGE);
        pages.map(|page| (page * PAGE).max(range.start)..((page + 1) * PAGE).min(range.end)).collect()
    }

    /// Returns the journal with the given ranges zeroed, as if they had never been written.
    fn journal_with_zeroed<'a>(&self, parts: impl IntoIterator<Item = &'a Range<usize>>) -> Vec<u8> {
        let mut journal = self.journal.clone();
        parts.into_iter().for_each(|part| journal[part.clone()].fill(0));
        journal
    }

    /// Opens a copy of the store with `journal` and returns the number of leading commits that were recovered.
    ///
    /// # Errors
    /// Returns the error from opening the store.
    async fn recover_with(&self, journal: &[u8]) -> Result<usize, Error> {
        let dir = tempfile::tempdir().expect("could not create a temporary directory");
        copy_dir(self.dir_without_journal.path(), dir.path(), |_| false).expect("could not copy the store");
        let path = dir.path().join("lsm/0.jnl");
        fs::File::create(&path).and_then(|mut file| file.write_all(journal)).expect("could not write the journal");
        let store = Store::open(dir.path(), options()).inspect_err(|_| {
            assert!(
                fs::read(&path).is_ok_and(|current| current == journal),
                "the journal was modified although the store failed to open"
            );
        })?;
        let recovered_rows = read_all_rows(&store)?;
        let recovered =
            (0..=self.commits.len()).find(|recovered| recovered_rows == sorted_rows(&self.commits[..*recovered]));
        let recovered = recovered.unwrap_or_else(|| {
            panic!("the {} recovered rows do not match any prefix of the commits", recovered_rows.len())
        });
        Ok(recovered)
    }
}

fn read_all_rows(store: &Store) -> Result<Rows, Error> {
    let txn = store.begin(TxnOptions::default());
    let rows = txn.scan(&store.space("main")?, Bound::Unbounded, Bound::Unbounded, false);
    rows.map(|row| row.map(|(key, value)| (key.to_vec(), value.payload().to_vec()))).collect()
}

fn sorted_rows(commits: &[Rows]) -> Rows {
    let mut rows = commits.concat();
    rows.sort();
    rows
}

fn random_bytes(rng: &mut StdRng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rng.fill_bytes(&mut bytes);
    bytes
}

/// Generates compressible text.
fn compressible_text(length: usize) -> Vec<u8> {
    let lines = (0..).flat_map(|n: u32| format!("line {n} of a text that compresses well\n").into_bytes());
    lines.take(length).collect()
}

/// Returns the rows of a commit with one large row between two small ones.
fn large_commit(name: &str, value: Vec<u8>) -> Rows {
    let row = |part: &str, value| (format!("{name}/{part}").into_bytes(), value);
    vec![row("a", b"small".to_vec()), row("b", value), row("c", b"small".to_vec())]
}

#[tokio::test]
async fn truncates_tail_with_unwritten_pages() -> TestResult {
    let mut rng = StdRng::seed_from_u64(1);
    for last in [random_bytes(&mut rng, 40_000), compressible_text(300_000)] {
        let commits = vec![
            large_commit("1", random_bytes(&mut rng, 10_000)),
            large_commit("2", compressible_text(10_000)),
            large_commit("3", last),
        ];
        let crashed = CrashedStore::after_commits(commits, usize::MAX).await?;
        assert_eq!(crashed.recover_with(&crashed.journal).await?, 3);
        let pages = CrashedStore::pages(crashed.commit_range(2));
        let mut cases: Vec<Vec<_>> = pages.iter().map(|page| vec![page.clone()]).collect();
        cases.extend((0..20).map(|_| pages.iter().filter(|_| rng.random()).cloned().collect()));
        cases.push(pages);
        for lost in cases.iter().filter(|lost| !lost.is_empty()) {
            let recovered =
                crashed.recover_with(&crashed.journal_with_zeroed(lost)).await.map_err(|e| format!("{lost:?}: {e}"))?;
            assert_eq!(recovered, 2, "without {lost:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn truncates_tail_torn_at_any_offset() -> TestResult {
    let mut rng = StdRng::seed_from_u64(2);
    let small =
        vec![(b"3/a".to_vec(), random_bytes(&mut rng, 30)), (b"3/b".to_vec(), vec![]), (b"3/c".to_vec(), vec![3; 9])];
    for (last, step) in [(small, 1), (large_commit("3", random_bytes(&mut rng, 9_000)), 331)] {
        let commits =
            vec![large_commit("1", random_bytes(&mut rng, 5_000)), large_commit("2", compressible_text(5_000)), last];
        let crashed = CrashedStore::after_commits(commits, usize::MAX).await?;
        for end in crashed.commit_range(2).step_by(step) {
            // The file either ends at the tear or continues with preallocated zeros.
            for zeros in [0, 2 * PAGE] {
                let torn = [&crashed.journal[..end], &vec![0; zeros][..]].concat();
                let recovered = crashed.recover_with(&torn).await.map_err(|e| format!("cut at {end}: {e}"))?;
                assert_eq!(recovered, 2, "cut at {end}");
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn rejects_corruption_before_complete_commits() -> TestResult {
    let mut rng = StdRng::seed_from_u64(4);
    let commits = vec![
        large_commit("1", random_bytes(&mut rng, 3_000)),
        large_commit("2", random_bytes(&mut rng, 20_000)),
        large_commit("3", compressible_text(300_000)),
        large_commit("4", random_bytes(&mut rng, 3_000)),
        large_commit("5", compressible_text(3_000)),
    ];
    let crashed = CrashedStore::after_commits(commits, usize::MAX).await?;
    let mut undetected = vec![];
    for commit in 0..4 {
        let range = crashed.commit_range(commit);
        let mut cases = vec![];
        // Flip single bits in the commit header, row headers, values and commit trailer.
        let head = range.start..range.start + 60;
        let tail = range.end - 60..range.end;
        // Nothing precedes the first commit, so a lower sequence number has no effect.
        for offset in head.filter(|offset| !(5..13).contains(offset)).chain(tail).chain(range.clone().step_by(611)) {
            let mut journal = crashed.journal.clone();
            journal[offset] ^= 0x10;
            cases.push((format!("commit {commit}, bit flipped in byte {offset}"), journal));
        }
        // Simulate pages lost by the disk.
        for page in CrashedStore::pages(range) {
            cases.push((format!("commit {commit}, zeros in {page:?}"), crashed.journal_with_zeroed([&page])));
        }
        for (case, journal) in cases {
            match crashed.recover_with(&journal).await {
                Err(error) => assert_eq!(error.kind(), ErrorKind::DataCorrupted, "{case}: {error}"),
                Ok(recovered) => undetected.push(format!("{case}: {recovered} of 5 commits were recovered")),
            }
        }
    }
    assert!(undetected.is_empty(), "opened without an error:\n{}", undetected.join("\n"));
    Ok(())
}

#[tokio::test]
async fn rejects_damage_to_the_last_acknowledged_commit() -> TestResult {
    let commits = ["1", "2", "3"].map(|name| large_commit(name, vec![7; 100]));
    let crashed = CrashedStore::after_commits(commits.into(), usize::MAX).await?;
    fs::write(crashed.dir_without_journal.path().join("journal.end"), &crashed.final_end)?;
    assert_eq!(crashed.recover_with(&crashed.journal).await?, 3);
    for offset in crashed.commit_range(2).chain([0]) {
        let mut flipped = crashed.journal.clone();
        flipped[offset] ^= 0x10;
        for journal in [&flipped[..], &crashed.journal[..offset]] {
            let outcome = crashed.recover_with(journal).await;
            assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted), "byte {offset}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn truncates_at_a_gap_among_unsynced_commits() -> TestResult {
    let commits = ["1", "2", "3", "4", "5"].map(|name| large_commit(name, vec![7; 100]));
    let crashed = CrashedStore::after_commits(commits.into(), 2).await?;
    let without = |first, last| {
        crashed.journal_with_zeroed([&(crashed.commit_range(first).start..crashed.commit_range(last).end)])
    };
    for lost in 2..5 {
        assert_eq!(crashed.recover_with(&without(lost, lost)).await?, lost);
    }
    for last in 1..4 {
        let outcome = crashed.recover_with(&without(1, last)).await;
        assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted), "a synced commit is missing");
    }
    Ok(())
}

/// A journal is synced before the next one is started, so the tail of an older journal cannot be torn. It is deleted
/// only when all of it is flushed.
#[tokio::test]
async fn rejects_damaged_or_missing_journal_among_several() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), StoreOptions { memtable_bytes: 1 << 20, ..options() })?;
    // The rows of `few` are not flushed yet, which prevents deletion of the older journal.
    let many = store.space("many")?;
    let few = store.space("few")?;
    let mut rng = StdRng::seed_from_u64(6);
    let older = dir.path().join("lsm/0.jnl");
    let newer = dir.path().join("lsm/1.jnl");
    let mut commits_since_rotation = 0;
    for n in 0u32.. {
        let txn = store.begin(TxnOptions::default());
        txn.put(&many, &n.to_be_bytes(), &random_bytes(&mut rng, 1 << 20))?;
        txn.put(&few, &n.to_be_bytes(), b"x")?;
        txn.commit().await?;
        commits_since_rotation += u32::from(newer.exists());
        if commits_since_rotation == 3 {
            break;
        }
        assert!(n < 500, "no second journal");
    }
    assert!(store.verify_files(&mut |_| true).is_empty());
    drop((many, few, store));
    let expect_damage = |path: &Path| {
        let error = Store::open(dir.path(), options()).err().expect("commits should not be lost silently");
        assert!(
            error.kind() == ErrorKind::DataCorrupted && error.message().contains(&*path.to_string_lossy()),
            "{error}"
        );
    };
    let aside = dir.path().join("aside");
    for journal in [&older, &newer] {
        fs::rename(journal, &aside)?;
        expect_damage(journal);
        fs::write(journal, "")?;
        expect_damage(journal);
        fs::rename(&aside, journal)?;
    }
    let intact = fs::read(&older)?;
    let mut commit_ends = (0..=intact.len()).rev().filter(|end| intact[..*end].ends_with(b"FJL\x03"));
    let last_end = commit_ends.next().ok_or("the journal should have commits")?;
    for end in [last_end - 2, commit_ends.next().ok_or("the journal should have several commits")?] {
        fs::write(&older, &intact[..end])?;
        expect_damage(&older);
    }
    fs::write(&older, &intact)?;

    // Once its last rows are flushed, the engine deletes the journal, whatever the inventory still says.
    let db = fjall::Database::builder(dir.path().join("lsm")).open()?;
    while older.exists() {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(db);
    Store::open(dir.path(), options())?;
    Ok(())
}

async fn commit_key(store: &Store, key: &[u8]) -> TestResult {
    let space = store.space("main")?;
    let txn = store.begin(TxnOptions::default());
    txn.put(&space, key, b"value")?;
    txn.commit().await?;
    Ok(())
}

/// A store appends to the journal that it has recovered, so the lost commit leaves no gap in the file.
#[tokio::test]
async fn rejects_a_journal_that_lost_a_commit_while_the_store_ran() -> TestResult {
    let dir = tempfile::tempdir()?;
    let first_run = Store::open(dir.path(), options())?;
    commit_key(&first_run, b"first").await?;
    let restarted = tempfile::tempdir()?;
    copy_dir(dir.path(), restarted.path(), |_| false)?;
    drop(first_run);

    let store = Store::open(restarted.path(), options())?;
    let journal = restarted.path().join("lsm/0.jnl");
    commit_key(&store, b"second").await?;
    let earlier = fs::read(&journal)?;
    commit_key(&store, b"lost").await?;
    assert!(store.verify_files(&mut |_| true).is_empty());
    fs::write(&journal, earlier)?;
    commit_key(&store, b"last").await?;

    let found: Vec<String> = store.verify_files(&mut |_| true).iter().map(ToString::to_string).collect();
    assert!(matches!(&found[..], [error] if error.contains("0.jnl")), "{found:?}");
    let crashed = tempfile::tempdir()?;
    copy_dir(restarted.path(), crashed.path(), |_| false)?;
    assert_eq!(Store::open(crashed.path(), options()).err().map(|error| error.kind()), Some(ErrorKind::DataCorrupted));
    Ok(())
}
