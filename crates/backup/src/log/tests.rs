use super::*;
use crate::testing::MemoryStore;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, ColumnId, RelationId, Value};
use atoll_ports::change_log::{CapturedSegment, ChangeCapture, LogStatus, LoggedAction, LoggedChange, LoggedRows};
use atoll_ports::site::RowChange;
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

fn stamp(time: i64) -> Stamp {
    Stamp { run: 1, time: time << (PERIOD_BITS - 3) }
}

/// A database that commits one transaction at each time from 1 to `now`.
struct Database(Mutex<State>);

#[derive(Clone)]
struct State {
    status: LogStatus,
    now: i64,
    trimmed: Stamp,
    row_bytes: usize,
    /// The number of steps after which all calls fail.
    steps: usize,
}

impl State {
    fn step(&mut self) -> Result<()> {
        self.steps = self.steps.checked_sub(1).ok_or_else(|| Error::internal("crash"))?;
        Ok(())
    }
}

#[dyn_async]
impl ChangeCapture for Database {
    async fn status(&self) -> Result<Option<LogStatus>> {
        Ok(Some(self.0.lock().status.clone()))
    }

    async fn position(&self) -> Result<Option<LogPosition>> {
        Ok(None)
    }

    async fn store(&self, status: &LogStatus) -> Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        state.status = status.clone();
        state.step()
    }

    async fn read(&self, status: &LogStatus) -> Result<CapturedSegment> {
        let state = self.0.lock();
        let after = status.archived.stamp;
        let mut events = vec![];
        let span = status.pending.unwrap_or(Span { after, through: stamp(state.now), kind: SpanKind::Complete });
        for time in
            (1..=state.now).filter(|time| after.max(state.trimmed) < stamp(*time) && stamp(*time) <= span.through)
        {
            let changes = vec![RowChange::Insert(vec![Value::Text("x".repeat(state.row_bytes))])];
            let action = LoggedAction::Rows(LoggedRows { columns: vec![ColumnId(1)], is_copy: false, changes });
            let change = postcard::to_vec(&LoggedChange { table: RelationId(time as u32), action });
            let begin = LogEvent::Begin { stamp: stamp(time), catalog: stamp(0) };
            events.extend([begin, LogEvent::Change(change.expect("a change")), LogEvent::Commit].map(Ok));
        }
        let is_idle = events.is_empty();
        let events = stream::iter(events).boxed();
        let sequences = (!is_idle).then_some((RelationId(1), (state.now, true))).into_iter().collect();
        Ok(CapturedSegment { span, is_idle, catalogs: vec![stamp(0)], sequences, events })
    }

    async fn catalog(&self, _status: &LogStatus, _stamp: Stamp) -> Result<Catalog> {
        Ok(Catalog::initial())
    }

    async fn overflow(&self, _status: &LogStatus, limit: u64) -> Result<Option<Stamp>> {
        Ok((limit == 0).then(|| stamp(self.0.lock().now)))
    }

    async fn trim(&self, _status: &LogStatus, through: Stamp) -> Result<()> {
        self.0.lock().trimmed = through;
        Ok(())
    }
}

impl Database {
    fn open(row_bytes: usize) -> (Database, Arc<MemoryStore>, LogArchive) {
        let start = stamp(0);
        let (memory, _) = MemoryStore::open();
        let archived = LogPosition { log: start, stamp: start };
        let status = LogStatus { id: RelationId(1), archived, pending: None, last_gap: start, error: None };
        let state = State { status, now: 0, trimmed: start, row_bytes, steps: usize::MAX };
        (Database(Mutex::new(state)), memory.clone(), LogArchive::new(memory, start))
    }

    /// Commits three transactions, and runs a new archiver.
    async fn round(&self, archive: &LogArchive) -> Result<()> {
        self.0.lock().now += 3;
        let mut status = self.0.lock().status.clone();
        Archiver::default()
            .archive(self, &mut status, archive.store.clone(), Arc::new(|_| async { Ok(()) }.boxed()))
            .await
    }
}

/// Returns the times of the transactions in a range.
async fn times(archive: &LogArchive, after: i64, end: LogEnd) -> Result<Vec<i64>, ErrorKind> {
    let mut reader = archive.read(stamp(after), end);
    let mut times = vec![];
    while let Some(event) = reader.next().await.map_err(|error| error.kind())? {
        if let LogEvent::Change(change) = event {
            times.push(i64::from(change.table.0));
        }
    }
    assert!(reader.sequences().values().next().map(|position| position.0) >= times.last().copied());
    Ok(times)
}

/// Reads all segments and their catalogs, and returns the number of segments.
async fn verify(archive: &LogArchive, after: Stamp) -> Result<u64> {
    let (mut reader, segments) = archive.read_until_lost(after).await?;
    while reader.next().await?.is_some() {}
    archive.catalog(stamp(0)).await.map(|_| segments)
}

#[tokio::test]
async fn has_each_transaction_once_after_a_crash_at_any_step() -> Result<()> {
    let (database, _, archive) = Database::open(1);
    for steps in [0, 1, 9, 2, 1, 3, 2, 9, 9] {
        database.0.lock().steps = steps;
        assert_eq!(database.round(&archive).await.is_ok(), steps == 9);
    }
    for (after, through) in (0..=27).flat_map(|after| (after..=27).map(move |through| (after, through))) {
        for end in [LogEnd::Stamp(stamp(through)), LogEnd::Time(stamp(through).time)] {
            assert_eq!(times(&archive, after, end).await, Ok((after + 1..=through).collect()));
        }
    }
    assert_eq!(times(&archive, 0, LogEnd::Time(stamp(2).time - 1)).await, Ok(vec![1]));
    assert_eq!(times(&archive, 0, LogEnd::Time(stamp(27).time + 1)).await, Err(ErrorKind::NotInPrerequisiteState));

    remove_expired(&archive.store, &[26, 20].map(|time| LogPosition { log: stamp(0), stamp: stamp(time) })).await?;
    verify(&archive, stamp(20)).await?;
    assert_eq!(times(&archive, 0, LogEnd::Latest).await, Err(ErrorKind::DataCorrupted));
    Ok(())
}

#[tokio::test]
async fn detects_damaged_shortened_exchanged_and_missing_objects() -> Result<()> {
    // Each segment has two frames.
    let (database, memory, archive) = Database::open(300_000);
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..3 {
        database.round(&archive).await?;
    }
    assert_eq!(verify(&archive, stamp(0)).await?, 3);
    let intact = memory.objects.lock().clone();
    let last = intact.values().next_back().expect("a segment");
    for (name, bytes) in intact.iter().take(3) {
        let mut variants = vec![None, Some(last.clone()), Some(bytes.repeat(2))];
        let first_frame = 4 + usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
        variants.push(bytes.get(..first_frame).map(<[u8]>::to_vec));
        for _ in 0..40 {
            let mut flipped = bytes.clone();
            let offset = rng.random_range(0..bytes.len());
            flipped[offset] ^= rng.random_range(1..=u8::MAX);
            variants.extend([Some(flipped), Some(bytes[..offset].to_vec())]);
        }
        for variant in variants {
            let mut objects = intact.clone();
            objects.remove(name);
            objects.extend(variant.map(|bytes| (name.clone(), bytes)));
            *memory.objects.lock() = objects;
            assert_eq!(verify(&archive, stamp(0)).await.map_err(|e| e.kind()), Err(ErrorKind::DataCorrupted), "{name}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn discarded_changes_end_the_restorable_interval() -> Result<()> {
    let (database, memory, archive) = Database::open(1);
    database.round(&archive).await?;
    *memory.limit.lock() = Some((0, ErrorKind::DiskFull));
    for max_log in [1, 0] {
        let error = database.round(&archive).await.expect_err("the repository is full");
        let mut status = database.0.lock().status.clone();
        Archiver::handle_failure(&database, &mut status, &error, max_log).await?;
        assert_eq!(status.last_gap, stamp(if max_log == 0 { 9 } else { 0 }));
    }
    *memory.limit.lock() = None;
    database.round(&archive).await?;
    database.round(&archive).await?;
    let expected = [(1, 3), (5, 5), (9, 15)].map(|(from, to)| (stamp(from).time, stamp(to).time));
    assert_eq!(archive.intervals(&[1, 5, 9].map(stamp)).await?, expected);
    assert_eq!(times(&archive, 1, LogEnd::Time(stamp(12).time)).await, Err(ErrorKind::NotInPrerequisiteState));
    assert_eq!(times(&archive, 9, LogEnd::Latest).await, Ok((10..=15).collect()));
    assert_eq!(verify(&archive, stamp(1)).await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_copy_of_the_data_directory_does_not_continue_the_log() -> Result<()> {
    let (database, _, archive) = Database::open(1);
    database.round(&archive).await?;
    let copy = Database(Mutex::new(database.0.lock().clone()));
    database.round(&archive).await?;
    assert_eq!(copy.round(&archive).await.map_err(|error| error.kind()), Err(ErrorKind::NotInPrerequisiteState));
    Ok(())
}

#[tokio::test]
async fn completes_an_empty_segment_after_a_crash() -> Result<()> {
    let (database, _, archive) = Database::open(1);
    database.round(&archive).await?;
    let through = Stamp { time: stamp(3).time + 1, ..stamp(3) };
    database.0.lock().status.pending = Some(Span { after: stamp(3), through, kind: SpanKind::Complete });
    database.round(&archive).await?;
    assert_eq!(database.0.lock().status.archived.stamp, through);
    Ok(())
}

#[tokio::test]
async fn catalogs_are_deltas_that_outlive_earlier_periods() -> Result<()> {
    let (_, _, archive) = Database::open(1);
    let mut rng = StdRng::seed_from_u64(1);
    let mut writer = catalogs::CatalogWriter::default();
    let mut written = vec![];
    let mut stored = serde_json::to_value(Catalog::initial()).expect("a catalog is serializable");
    for time in 0..20 {
        for _ in 0..if time == 0 { 1000 } else { 1 } {
            let relation = rng.random::<u32>().to_string();
            let owner = rng.random::<u64>().to_string();
            stored["access"]["owners"][relation] = owner.into();
        }
        stored["version"] = serde_json::json!(time + 1);
        let catalog: Catalog = serde_json::from_str(&stored.to_string()).expect("the catalog is valid");
        writer.write(&archive, stamp(time), catalog.clone()).await?;
        let bytes = archive.find(&archive.catalog_name(stamp(time))).await?.map_or(0, |entry| entry.bytes);
        assert_eq!(bytes > 5000, time % 8 == 0, "{bytes} bytes at {time}");
        written.push((stamp(time), catalog.clone()));
    }
    assert_eq!(archive.remove_before(stamp(11)).await?, 8);
    for (stamp, expected) in &written[11..] {
        assert_eq!(archive.catalog(*stamp).await?, *expected);
    }
    Ok(())
}
