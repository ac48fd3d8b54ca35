//! Tests of the node log against a model, with torn writes and damaged files.

use super::file::{NEW_FILE, file_path};
use super::format::{FILE_HEADER_BYTES, FRAME_HEADER_BYTES, Frame, read_frame_number, read_salt};
use super::*;
use crate::log::index::LogIndex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const A: LogId = LogId { group: 1, member: 7 };
const B: LogId = LogId { group: 2, member: 7 };

/// The directory of a log, in a temporary data directory.
struct LogDir {
    _data: tempfile::TempDir,
    path: PathBuf,
}

impl LogDir {
    fn new() -> std::io::Result<LogDir> {
        let data = tempfile::tempdir()?;
        Ok(LogDir { path: data.path().join(DIRECTORY), _data: data })
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn record(&self) -> PathBuf {
        self.path.with_extension("end")
    }
}

fn open(dir: &Path, file_bytes: u64) -> Result<NodeLog> {
    NodeLog::open(dir.into(), LogOptions { file_bytes, disk_reserve: 0 })
}

fn set(trimmed: u64, last: u64) -> LogChange {
    LogChange::Set(StoredLog { trimmed, last, ..StoredLog::default() })
}

fn append(byte: u8, length: usize) -> LogChange {
    LogChange::Append(vec![Bytes::from(vec![byte; length])])
}

async fn write(log: &NodeLog, id: LogId, changes: impl IntoIterator<Item = LogChange>) -> Result<()> {
    for change in changes {
        log.write(id, move |_| Ok(change)).await?;
    }
    Ok(())
}

fn batches(log: &NodeLog, id: LogId) -> Result<Vec<Bytes>> {
    log.read(id, log.state(id).map_or(0, |state| state.trimmed) + 1, u64::MAX, usize::MAX)
}

fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Returns a random valid change, and applies it to the model of a log.
fn random_change(rng: &mut StdRng, model: &mut Option<(StoredLog, Vec<Bytes>)>) -> LogChange {
    match (rng.random_range(0..30_u32), model.as_mut()) {
        (0, _) => {
            *model = None;
            LogChange::Remove
        }
        (1, _) | (_, None) => {
            let index = rng.random_range(0..20_u64);
            *model = Some((StoredLog { trimmed: index, last: index, ..StoredLog::default() }, vec![]));
            set(index, index)
        }
        (2..10, Some((state, batches))) => {
            batches.truncate(rng.random_range(batches.len() / 2..=batches.len()));
            let trimmed = rng.random_range(0..=batches.len());
            batches.drain(..trimmed);
            state.trimmed += trimmed as u64;
            state.last = state.trimmed + batches.len() as u64;
            state.metadata = vec![rng.random::<u8>(); 3].into();
            LogChange::Set(state.clone())
        }
        (choice, Some((state, batches))) => {
            let batch = |_| Bytes::from(vec![rng.random::<u8>(); rng.random_range(0..200_usize)]);
            let new: Vec<Bytes> = (0..choice % 4).map(batch).collect();
            state.last += new.len() as u64;
            batches.extend(new.iter().cloned());
            LogChange::Append(new)
        }
    }
}

#[tokio::test]
async fn random_changes_match_a_model() -> TestResult {
    for seed in 0..4 {
        let dir = LogDir::new()?;
        let mut rng = StdRng::seed_from_u64(seed);
        let mut log = open(dir.path(), 1000)?;
        let mut models = BTreeMap::new();
        for step in 0..100 {
            let mut writes = vec![];
            for _ in 0..4 {
                // B changes rarely, so its batches are copied.
                let id = if rng.random_ratio(1, 12) { B } else { A };
                let change = random_change(&mut rng, models.entry(id).or_insert(None));
                writes.push(log.write(id, move |_| Ok(change)));
            }
            for pending in writes {
                pending.await?;
            }
            if rng.random_ratio(1, 10) {
                drop(log);
                log = open(dir.path(), 1000)?;
            }
            for (id, model) in &models {
                assert_eq!(log.state(*id).zip(Some(batches(&log, *id)?)), *model, "seed {seed}, step {step}");
                assert_eq!(log.unsure(*id), None);
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn waiting_writes_share_a_round_and_see_each_other() -> TestResult {
    let _tolerance = atoll_defects::tolerate();
    let dir = LogDir::new()?;
    let log = open(dir.path(), 1 << 20)?;
    let (resume, paused) = mpsc::channel::<()>();
    drop(log.write(A, move |_| paused.recv().map(|()| set(4, 4)).map_err(|_| closed_error())));
    drop(log.write(B, |_| Ok(set(0, 0))));
    let rejected = log.write(A, |_| Ok(set(3, 4)));
    let appended = log.write(A, |state| Ok(append(state.map_or(0, |state| state.last as u8), 1)));
    assert_eq!(log.state(A), None);
    resume.send(())?;
    assert_eq!(error_kind(rejected.await), Some(ErrorKind::Internal));
    assert_eq!(appended.await?.map(|state| state.last), Some(5));
    assert_eq!(batches(&log, A)?, [Bytes::from_static(&[4])]);
    write(&log, B, [LogChange::Append(vec![])]).await?;
    log.close();
    assert_eq!(error_kind(write(&log, A, [append(1, 1)]).await), Some(ErrorKind::AdminShutdown));
    assert!(fs::metadata(file_path(dir.path(), 1))?.len() < 20_000, "preallocation starts small");
    let next_frame = recovery::recover(dir.path())?.active.map(|active| active.position.frame);
    assert_eq!(next_frame, Some(3), "the file has its first frame and one round");
    Ok(())
}

#[tokio::test]
async fn power_loss_keeps_all_or_none_of_the_last_round() -> TestResult {
    const SECTOR: usize = 64;
    let dir = LogDir::new()?;
    let path = file_path(dir.path(), 1);
    write(&open(dir.path(), 1 << 20)?, A, [set(0, 0), append(1, 50)]).await?;
    let before = fs::read(&path)?;
    let log = open(dir.path(), 1 << 20)?;
    let start = log.disk_bytes() as usize;
    let record = fs::read(dir.record())?;
    // Stored data that contains a later frame of another file does not count as one.
    let foreign = Bytes::copy_from_slice(Frame::new().finish(9, 0));
    write(&log, A, [LogChange::Append(vec![foreign, Bytes::from(vec![2_u8; 150])])]).await?;
    let end = log.disk_bytes() as usize;
    let after = fs::read(&path)?[..end + FRAME_HEADER_BYTES].to_vec();
    drop(log);

    let first_sector = start / SECTOR;
    let with_sectors = |written: u32| -> Vec<u8> {
        let is_written = |offset: usize| offset < start || (written >> (offset / SECTOR - first_sector)) & 1 == 1;
        (0..after.len()).map(|offset| if is_written(offset) { after[offset] } else { before[offset] }).collect()
    };
    let subsets = (0..1_u32 << (after.len().div_ceil(SECTOR) - first_sector)).map(with_sectors);
    for torn in subsets.chain((start..after.len()).step_by(7).map(|end| after[..end].to_vec())) {
        fs::write(&path, &torn)?;
        fs::write(dir.record(), &record)?;
        write(&open(dir.path(), 1 << 20)?, A, [append(3, 1)]).await?;
        let log = open(dir.path(), 1 << 20)?;
        let lengths: Vec<usize> = batches(&log, A)?.iter().map(Bytes::len).collect();
        let has_frame = torn.starts_with(&after[..end]);
        assert_eq!(lengths, if has_frame { vec![50, FRAME_HEADER_BYTES, 150, 1] } else { vec![50, 1] });
        let has_marker = torn == after || torn.starts_with(&before[..start + FRAME_HEADER_BYTES]);
        assert_eq!(log.unsure(A), (!has_marker).then_some(Unsure { last_lost: 0 }));
    }
    Ok(())
}

#[tokio::test]
async fn damage_to_any_acknowledged_byte_is_detected() -> TestResult {
    let dir = LogDir::new()?;
    let log = open(dir.path(), 200)?;
    write(&log, A, [set(0, 0), append(1, 100), append(2, 20)]).await?;
    let before_last_frame = log.disk_bytes();
    write(&log, A, [append(3, 20)]).await?;
    log.close();
    let record = fs::read(dir.record())?;
    let first_size = log.shared.index.lock().oldest_file().ok_or("the log has one file")?.1.total;
    let files = file::list(dir.path())?;
    for (number, range) in files.into_iter().zip([0..first_size, first_size..log.disk_bytes()]) {
        let path = file_path(dir.path(), number);
        let intact = fs::read(&path)?[..(range.end - range.start) as usize + FRAME_HEADER_BYTES].to_vec();
        for (offset, position) in range.enumerate() {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1 << (offset % 8);
            fs::write(&path, &damaged)?;
            if position >= before_last_frame {
                assert_eq!(open(dir.path(), 200)?.unsure(A), Some(Unsure { last_lost: 3 }), "damage at {offset}");
                fs::write(dir.record(), &record)?;
                fs::write(&path, &damaged)?;
                continue;
            }
            let error = open(dir.path(), 200).err().ok_or_else(|| format!("damage at {offset} was not detected"))?;
            assert_eq!(error.kind(), ErrorKind::DataCorrupted);
            assert!(error.message().contains(&path.display().to_string()), "{error}");
            assert_eq!(fs::read(&path)?, damaged);
            assert_eq!(fs::read(dir.record())?, record);
        }
        assert_eq!(error_kind(batches(&log, A)), Some(ErrorKind::DataCorrupted), "an open log detects it too");
        fs::write(&path, intact)?;
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Loss {
    Zeroed,
    Truncated,
    RolledBack,
    Deleted,
}

#[tokio::test]
async fn lost_tail_leaves_logs_unsure_until_they_are_confirmed() -> TestResult {
    // After a power failure, the record is older than the log.
    let cases = [
        (Loss::Zeroed, false),
        (Loss::Zeroed, true),
        (Loss::Truncated, false),
        (Loss::Truncated, true),
        (Loss::RolledBack, false),
        (Loss::Deleted, false),
    ];
    for (loss, is_record_older) in cases {
        let dir = LogDir::new()?;
        let log = open(dir.path(), if matches!(loss, Loss::Deleted) { 200 } else { 1 << 20 })?;
        write(&log, B, [set(0, 0)]).await?;
        write(&log, A, [set(0, 0), append(1, 200)]).await?;
        let end = log.disk_bytes() as usize;
        let older_file = fs::read(file_path(dir.path(), 1))?;
        let older_record = fs::read(dir.record())?;
        write(&log, A, [append(2, 20), append(3, 20)]).await?;
        drop(log);

        let newest = file_path(dir.path(), *file::list(dir.path())?.last().ok_or("the log has no file")?);
        match loss {
            Loss::Zeroed => fs::write(&newest, [&older_file[..end], &[0; 1000][..]].concat())?,
            Loss::Truncated => fs::write(&newest, &older_file[..end])?,
            Loss::RolledBack => fs::write(&newest, &older_file)?,
            Loss::Deleted => fs::remove_file(&newest)?,
        }
        if is_record_older {
            fs::write(dir.record(), older_record)?;
        }
        // The first opening truncates the evidence.
        write(&open(dir.path(), 1 << 20)?, A, [append(4, 20)]).await?;
        let log = open(dir.path(), 1 << 20)?;
        assert_eq!(log.unsure(A), Some(Unsure { last_lost: if is_record_older { 0 } else { 3 } }), "{loss:?}");
        write(&log, A, [LogChange::Confirm]).await?;
        drop(log);
        let log = open(dir.path(), 1 << 20)?;
        assert_eq!([log.unsure(A), log.unsure(B)], [None, Some(Unsure { last_lost: 0 })], "{loss:?}");
        write(&log, B, [LogChange::Remove, set(0, 0)]).await?;
        assert_eq!(log.unsure(B), None);
    }
    Ok(())
}

#[tokio::test]
async fn log_without_its_record_is_sure_only_if_the_last_release_wrote_it() -> TestResult {
    let dir = LogDir::new()?;
    let path = file_path(dir.path(), 1);
    let log = open(dir.path(), 1 << 20)?;
    write(&log, A, [set(0, 0), append(1, 50)]).await?;
    let end = log.disk_bytes() as usize;
    drop(log);
    let written = fs::read(&path)?;
    let salt = read_salt(&written).ok_or("the file has no header")?;
    assert_eq!(read_frame_number(&written[FILE_HEADER_BYTES..], salt), Some(1));
    assert_eq!(read_frame_number(&written[end..], salt), None, "the last release must take a marker for a torn write");

    let when_idle = Frame::new().finish(4, salt).to_vec();
    for (tail, is_sure) in [(&when_idle[..], true), (&[0; 100][..], true), (&[7][..], false), (&written[end..], false)]
    {
        fs::write(&path, [&written[..end], tail].concat())?;
        fs::remove_file(dir.record())?;
        for _ in 0..2 {
            let log = open(dir.path(), 1 << 20)?;
            assert_eq!(log.unsure(A).is_none(), is_sure);
            assert_eq!(batches(&log, A)?.len(), 1);
        }
    }
    Ok(())
}

#[tokio::test]
async fn missing_file_is_an_error_but_unfinished_file_is_not() -> TestResult {
    let dir = LogDir::new()?;
    write(&open(dir.path(), 200)?, A, [set(0, 0), append(1, 200), append(2, 200), append(3, 200)]).await?;
    let unfinished = dir.path().join(NEW_FILE);
    for number in &file::list(dir.path())?[..2] {
        fs::rename(file_path(dir.path(), *number), &unfinished)?;
        assert_eq!(error_kind(open(dir.path(), 200)), Some(ErrorKind::DataCorrupted));
        fs::copy(&unfinished, file_path(dir.path(), *number))?;
    }
    write(&open(dir.path(), 200)?, A, [append(4, 200)]).await?;
    let log = open(dir.path(), 200)?;
    for (first, last, max_bytes, count) in [(1, 9, 9999, 4), (2, 3, 9999, 2), (1, 4, 0, 1), (0, 4, 9, 0), (5, 9, 9, 0)]
    {
        assert_eq!(log.read(A, first, last, max_bytes)?.len(), count);
    }
    Ok(())
}

#[tokio::test]
async fn untrimmed_log_does_not_pin_the_garbage_of_others() -> TestResult {
    let dir = LogDir::new()?;
    let log = open(dir.path(), 10_000)?;
    write(&log, A, [set(0, 0)]).await?;
    for byte in 0..60 {
        write(&log, A, [append(byte, 10)]).await?;
        write(&log, B, [set(0, 0), append(byte, 5000)]).await?;
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while file::list(dir.path())?.len() > 4 {
        assert!(Instant::now() < deadline, "the log still has {} bytes", log.disk_bytes());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop(log);
    let expected: Vec<Bytes> = (0..60_u8).map(|byte| Bytes::from(vec![byte; 10])).collect();
    assert_eq!(batches(&open(dir.path(), 10_000)?, A)?, expected);
    Ok(())
}

#[tokio::test]
async fn damaged_batch_that_cannot_be_copied_forward_is_reported() -> TestResult {
    let dir = LogDir::new()?;
    let log = open(dir.path(), 10_000)?;
    write(&log, A, [set(0, 0), append(1, 10)]).await?;
    let location = log.shared.index.lock().locate(A, 1, 1, usize::MAX).remove(0);
    let file = fs::File::options().write(true).open(file_path(dir.path(), location.file))?;
    std::os::unix::fs::FileExt::write_all_at(&file, &[2], location.offset)?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while log.damage().is_none() {
        assert!(Instant::now() < deadline, "the log has grown to {} bytes", log.disk_bytes());
        write(&log, B, [set(0, 0), append(3, 5000)]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn full_disk_rejects_appends_but_allows_trimming() -> TestResult {
    let dir = LogDir::new()?;
    write(&open(dir.path(), 1 << 20)?, A, [set(0, 0), append(1, 10)]).await?;
    let log = NodeLog::open(dir.path().into(), LogOptions::new(u64::MAX))?;
    assert_eq!(error_kind(write(&log, A, [append(2, 10)]).await), Some(ErrorKind::DiskFull));
    write(&log, A, [set(1, 1)]).await?;
    assert!(log.write_error().is_none());
    Ok(())
}

#[tokio::test]
async fn only_failure_with_unknown_effect_disables_writes() -> TestResult {
    let dir = LogDir::new()?;
    // Each round starts a file, so the third file starts with frame 5.
    let log = open(dir.path(), 1)?;
    write(&log, A, [set(0, 0)]).await?;
    for (obstacle, disables_writes) in [(dir.path().join(NEW_FILE), false), (file_path(dir.path(), 5), true)] {
        fs::create_dir(&obstacle)?;
        assert_eq!(error_kind(write(&log, A, [append(1, 100)]).await), Some(ErrorKind::Io));
        fs::remove_dir(&obstacle)?;
        assert_eq!(write(&log, A, [append(2, 100)]).await.is_err(), disables_writes);
        assert_eq!(log.write_error().is_some(), disables_writes);
        assert_eq!(batches(&log, A)?, [Bytes::from(vec![2_u8; 100])]);
    }
    Ok(())
}

#[test]
fn arbitrary_payloads_are_read_or_rejected() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let mut frame = Frame::new();
        let start = if rng.random() { 0 } else { u64::MAX - 2 };
        frame.push_state(A, Some(StoredLog { trimmed: start, last: start, metadata: vec![1_u8, 2].into() }));
        frame.push_batch(A, start + 1, b"one");
        frame.push_batch(A, start + 2, b"two");
        frame.push_state(B, None);
        for _ in 0..rng.random_range(1..4_u32) {
            let offset = rng.random_range(FRAME_HEADER_BYTES..frame.0.len());
            frame.0[offset] = if rng.random() { rng.random() } else { rng.random_range(0..4) };
        }
        let mut index = LogIndex::default();
        if index.apply(1, 0, frame.payload()).is_some() && index.is_complete() {
            let locations = index.batches_in(1, usize::MAX).1;
            assert!(locations.iter().all(|location| location.offset as usize + location.length <= frame.0.len()));
            assert_eq!(index.usage().live, locations.iter().map(|location| location.stored_bytes()).sum::<u64>());
        }
    }
}

#[tokio::test]
async fn small_write_after_a_large_one_preallocates_little() -> TestResult {
    let dir = LogDir::new()?;
    let log = open(dir.path(), u64::MAX)?;
    write(&log, A, [set(0, 0), append(1, 1_000_000), append(2, 10)]).await?;
    assert!(fs::metadata(file_path(dir.path(), 1))?.len() < 1_020_000);
    Ok(())
}
