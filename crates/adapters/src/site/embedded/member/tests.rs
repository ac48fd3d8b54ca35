//! Tests of one member, with the test as its driver.

use super::*;
use crate::site::embedded::EmbeddedEngine;
use atoll_model::{CommitTime, FragmentId, ParticipantId, SiteId};
use atoll_ports::group::{
    CommitMarker, CopyRange, FragmentOutline, LogEntry, LogHeader, LogRequest, LogResponse, LoggedCommit,
    PhysicalRequest, Pieces,
};
use atoll_ports::site::{BranchOptions, PreparedName};
use atoll_storage::StoreOptions;
use atoll_storage::log::DIRECTORY;
use atoll_storage::rows::key_prefix;
use std::fs;
use std::path::Path;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const ID: MemberId = MemberId { group: SiteId(9), site: SiteId(1) };
const OTHER_SITE: SiteId = SiteId(2);
const FENCE: Fence = Fence { epoch: 5, session: 1 };
const FRAGMENT: u32 = 20;

struct Fixture(Arc<EmbeddedEngine>);

impl Fixture {
    fn open(dir: &Path) -> Result<Fixture> {
        let store = Store::open(dir, StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        EmbeddedEngine::new(Arc::new(store), ParticipantId(1), 0).map(Fixture)
    }

    async fn create(dir: &Path) -> Result<Fixture> {
        let fixture = Fixture::open(dir)?;
        fixture.state(LogRequest::Seal(FENCE)).await?;
        fixture.restart(Applied::default()).await?;
        Ok(fixture)
    }

    async fn state(&self, request: LogRequest) -> Result<LogState> {
        match self.0.members.serve_log(ID, 1, request).await? {
            LogResponse::State(state) => Ok(state),
            other => Err(Error::internal(format!("unexpected response {other:?}"))),
        }
    }

    /// Returns the applied index.
    async fn run(&self, command: LogCommand) -> Result<u64> {
        match self.0.members.serve_log(ID, 1, LogRequest::Fenced(FENCE, command)).await? {
            LogResponse::Done(applied) => Ok(applied.index),
            other => Err(Error::internal(format!("unexpected response {other:?}"))),
        }
    }

    async fn restart(&self, applied: Applied) -> Result<u64> {
        let definitions = vec![(FragmentId(FRAGMENT), "t".to_owned())];
        self.run(LogCommand::Restart { applied, definitions, metadata: vec![7].into() }).await
    }

    async fn append(&self, first: u64, batches: Vec<Blob>) -> Result<u64> {
        self.run(LogCommand::Append { first, batches, committed: 0 }).await
    }

    /// Repeats a command until the batch `index` is applied.
    async fn repeat(&self, command: LogCommand, index: u64) -> Result<()> {
        let started = std::time::Instant::now();
        while self.run(command.clone()).await? < index {
            assert!(started.elapsed() < Duration::from_secs(60), "batch {index} was not applied");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Returns the rows afterwards.
    async fn apply(&self, committed: u64) -> Result<(Vec<u8>, u64)> {
        self.repeat(LogCommand::Apply { committed, sync: false }, committed).await?;
        self.rows()
    }

    /// Returns the rows and their recorded number, which shows if an entry was applied twice.
    fn rows(&self) -> Result<(Vec<u8>, u64)> {
        let space = self.0.storage.space(ID.site)?;
        let txn = self.0.storage.store.begin(TxnOptions::default());
        let mut rows = vec![];
        for row in 0..10 {
            rows.extend(txn.get(&space, &key(row))?.map(|_| row));
        }
        Ok((rows, self.0.storage.store.fragment_size(&space, FRAGMENT).rows))
    }

    /// Returns an open transaction that inserts a row, and its piece.
    fn insert(&self, row: u8) -> Result<(Txn, Blob)> {
        let space = self.0.storage.space(ID.site)?;
        let txn = self.0.storage.store.begin(TxnOptions::default());
        txn.put(&space, &key(row), &[row])?;
        txn.record_size_change(&space, FRAGMENT, 1, 1);
        let (piece, _) = txn.export(&space, false).split_piece(usize::MAX)?;
        Ok((txn, piece.into()))
    }

    /// Returns the batch with the index `row`, which inserts that row.
    fn insert_batch(&self, row: u8, origin: SiteId) -> Result<Blob> {
        let pieces = Pieces { parts: vec![], last: self.insert(row)?.1 };
        batch(row.into(), &LogEntry::Commit(commit(row, origin), pieces))
    }

    fn insert_batches(&self, count: u8, origin: SiteId) -> Result<Vec<Blob>> {
        (1..=count).map(|row| self.insert_batch(row, origin)).collect()
    }

    /// Returns the leader's open transaction that inserts a row.
    async fn marked_insert(&self, row: u8) -> Result<Txn> {
        let (txn, _) = self.insert(row)?;
        self.0.members.member(ID)?.keys.mark(&txn, commit(row, ID.site).marker).await?;
        Ok(txn)
    }
}

fn key(row: u8) -> Vec<u8> {
    [key_prefix(FRAGMENT, 0), vec![row]].concat()
}

fn commit(number: u8, origin: SiteId) -> LoggedCommit {
    LoggedCommit { marker: CommitMarker { epoch: FENCE.epoch, number: number.into() }, origin, timestamp: None }
}

fn batch(checkpoint: u64, entry: &LogEntry) -> Result<Blob> {
    let header = LogHeader { epoch: FENCE.epoch, checkpoint, ..LogHeader::default() };
    Ok([header.encode()?, entry.encode()?].concat().into())
}

fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[tokio::test]
async fn seal_fences_earlier_sessions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::open(dir.path())?;
    assert_eq!(fixture.state(LogRequest::Inspect).await?, LogState::default());
    assert_eq!(fs::read_to_string(dir.path().join("FORMAT"))?, "atoll-storage 1\n");
    fixture.state(LogRequest::Seal(FENCE)).await?;
    assert_eq!(fs::read_to_string(dir.path().join("FORMAT"))?, "atoll-storage 2\n");
    for (epoch, kind) in [(5, ErrorKind::SiteUnavailable), (6, ErrorKind::CoordinatorChanged)] {
        fixture.state(LogRequest::Seal(Fence { epoch, session: 2 })).await?;
        assert_eq!(error_kind(fixture.append(1, vec![Blob::default()]).await), Some(kind));
        assert_eq!(error_kind(fixture.restart(Applied::default()).await), Some(kind));
        assert_eq!(error_kind(fixture.run(LogCommand::Probe).await), Some(kind));
        assert_eq!(error_kind(fixture.apply(1).await), Some(kind));
    }
    drop(fixture);
    let fixture = Fixture::open(dir.path())?;
    assert_eq!(error_kind(fixture.state(LogRequest::Seal(FENCE)).await), Some(ErrorKind::CoordinatorChanged));
    fixture.0.admit(2).await?;
    let from_old_term = fixture.state(LogRequest::Seal(Fence { epoch: 7, session: 1 })).await;
    assert_eq!(error_kind(from_old_term), Some(ErrorKind::CoordinatorChanged));
    assert_eq!(fixture.state(LogRequest::Inspect).await?, LogState { epoch: 6, ..LogState::default() });
    Ok(())
}

#[tokio::test]
async fn only_committed_batches_are_applied_and_trimmed() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let batches = fixture.insert_batches(4, OTHER_SITE)?;
    // A commit index beyond the end of the log says nothing about later batches.
    fixture.run(LogCommand::Append { first: 1, batches: batches[..2].to_vec(), committed: 9 }).await?;
    assert_eq!(error_kind(fixture.append(4, batches[3..].to_vec()).await), Some(ErrorKind::DataCorrupted));
    fixture.append(3, batches[2..].to_vec()).await?;
    fixture.repeat(LogCommand::Probe, 2).await?;
    assert_eq!(fixture.rows()?, (vec![1, 2], 2));

    let truncate = |keep| LogCommand::Update { metadata: Blob::default(), keep: Some(keep) };
    assert_eq!(error_kind(fixture.run(truncate(1)).await), Some(ErrorKind::DataCorrupted));
    fixture.run(truncate(3)).await?;
    fixture.run(LogCommand::Trim(3)).await?;
    let member = fixture.0.members.member(ID)?;
    applier::trim(&member).await?;
    assert_eq!(error_kind(member.read(2, 9)), Some(ErrorKind::DataCorrupted));
    assert_eq!(member.read(3, 9)?.into_iter().map(Blob).collect::<Vec<_>>(), batches[2..3]);
    Ok(())
}

#[tokio::test]
async fn store_that_lost_unflushed_writes_applies_them_again() -> TestResult {
    let newer = tempfile::tempdir()?;
    let older = tempfile::tempdir()?;
    for (dir, count) in [(&newer, 3), (&older, 1)] {
        let fixture = Fixture::create(dir.path()).await?;
        fixture.append(1, fixture.insert_batches(count, OTHER_SITE)?).await?;
        fixture.apply(count.into()).await?;
    }
    fs::remove_dir_all(older.path().join(DIRECTORY))?;
    fs::rename(newer.path().join(DIRECTORY), older.path().join(DIRECTORY))?;
    let fixture = Fixture::open(older.path())?;
    assert_eq!(error_kind(fixture.run(LogCommand::Probe).await), Some(ErrorKind::SiteUnavailable));
    let state = fixture.state(LogRequest::Seal(FENCE)).await?;
    assert_eq!((state.applied.map(|applied| applied.index), state.last), (Some(1), 3));
    assert_eq!(fixture.apply(3).await?, (vec![1, 2, 3], 3));

    let without_log = Fixture::open(newer.path())?.state(LogRequest::Inspect).await?;
    assert_eq!((without_log.applied.map(|applied| applied.index), without_log.last), (Some(3), 0));
    Ok(())
}

#[tokio::test]
async fn leader_skips_only_the_entries_that_it_has_committed() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let slow = fixture.marked_insert(1).await?;
    fixture.marked_insert(2).await?.rollback();
    fixture.marked_insert(3).await?.commit().await?;
    fixture.append(1, fixture.insert_batches(3, ID.site)?).await?;
    fixture.run(LogCommand::Append { first: 4, batches: vec![], committed: 3 }).await?;
    let member = fixture.0.members.member(ID)?;
    let mut receiver = member.progress.subscribe();
    let waited = receiver.wait_for(|progress| !progress.can_apply()).await?.error.clone();
    assert_eq!(waited.map(|error| error.kind()), Some(ErrorKind::LockTimeout));
    slow.commit().await?;
    assert_eq!(fixture.apply(3).await?, (vec![1, 2, 3], 3));
    assert!(member.keys.markers(&member.begin())?.is_empty());
    Ok(())
}

#[tokio::test]
async fn prepared_parts_and_purges_are_applied_in_order() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let name = PreparedName::new("atoll_1")?;
    let part = [LogHeader { is_part: true, ..LogHeader::default() }.encode()?, fixture.insert(1)?.1.0.to_vec()];
    let pieces = Pieces { parts: vec![1], last: fixture.insert(2)?.1 };
    let batches = vec![
        Blob::from(part.concat()),
        batch(0, &LogEntry::Prepare { name: name.clone(), pieces, context: Blob::default(), vote: None })?,
        batch(3, &LogEntry::CommitPrepared { name, prepared_in: 2, commit: commit(1, OTHER_SITE) })?,
        fixture.insert_batch(4, OTHER_SITE)?,
        batch(5, &LogEntry::Purge(FragmentId(FRAGMENT)))?,
        fixture.insert_batch(6, OTHER_SITE)?,
    ];
    fixture.append(1, batches).await?;
    assert_eq!(fixture.apply(2).await?, (vec![], 0));
    assert_eq!(fixture.apply(3).await?, (vec![1, 2], 2));
    assert_eq!(fixture.apply(6).await?, (vec![6], 1));
    let member = fixture.0.members.member(ID)?;
    assert!(member.keys.definitions(&member.begin())?.is_empty());
    Ok(())
}

#[tokio::test]
async fn rebuilt_member_skips_the_entries_in_its_copy() -> TestResult {
    let donor_dir = tempfile::tempdir()?;
    let dir = tempfile::tempdir()?;
    let donor = Fixture::create(donor_dir.path()).await?;
    let fixture = Fixture::create(dir.path()).await?;
    donor.insert(1)?.0.commit().await?;
    donor.marked_insert(3).await?.commit().await?;
    let source = donor.0.members.member(ID)?;
    let (copy, _) = source.keys.copy(&source.begin())?.split_piece(usize::MAX)?;

    fixture.append(1, vec![batch(1, &LogEntry::Abort(PreparedName::new("atoll_1")?))?]).await?;
    fixture.apply(1).await?;
    fixture.run(LogCommand::Invalidate).await?;
    assert_eq!(fixture.state(LogRequest::Inspect).await?.applied, None);
    fixture.run(LogCommand::Load(copy.into())).await?;
    fixture.restart(Applied { index: 1, epoch: FENCE.epoch, checkpoint: 0 }).await?;
    fixture.append(1, fixture.insert_batches(3, OTHER_SITE)?).await?;
    assert_eq!(fixture.apply(3).await?, (vec![1, 2, 3], 3));
    Ok(())
}

#[tokio::test]
async fn interrupted_copy_keeps_only_what_its_checkpoint_covers() -> TestResult {
    let donor_dir = tempfile::tempdir()?;
    let dir = tempfile::tempdir()?;
    let donor = Fixture::create(donor_dir.path()).await?;
    let source = donor.0.members.member(ID)?;
    let batches = donor.insert_batches(3, OTHER_SITE)?;
    donor.append(1, batches.clone()).await?;
    let piece_from = |row: u8| {
        let range = CopyRange { fragments: vec![FragmentId(FRAGMENT)], next_key: key(row).into() };
        source.copy(FENCE, range).map(|copied| LogCommand::Stage(copied.piece))
    };
    donor.apply(1).await?;
    let (start, fragments) = source.outline(FENCE, Duration::ZERO).await?;
    let fenced = source.outline(Fence { session: 2, ..FENCE }, Duration::ZERO).await;
    assert_eq!(error_kind(fenced), Some(ErrorKind::SiteUnavailable));

    let fixture = Fixture::open(dir.path())?;
    let member = fixture.0.members.member(ID)?;
    let checkpoint = |number: u8| Blob::from(vec![number]);
    fixture.state(LogRequest::Seal(FENCE)).await?;
    fixture.run(LogCommand::BeginCopy { fragments, checkpoint: checkpoint(0) }).await?;
    fixture.run(piece_from(0)?).await?;
    fixture.run(LogCommand::SaveCopy(checkpoint(1))).await?;
    donor.apply(3).await?;
    fixture.run(piece_from(2)?).await?;
    fixture.state(LogRequest::Seal(FENCE)).await?;
    assert_eq!(member.copy_checkpoint()?, Some(checkpoint(1)));

    // The copy has already passed the second row, so only the log supplies it.
    fixture.run(piece_from(3)?).await?;
    fixture.run(LogCommand::SaveCopy(checkpoint(2))).await?;
    assert_eq!(fixture.rows()?.0, [1, 3]);
    fixture.restart(start).await?;
    fixture.append(2, batches[1..].to_vec()).await?;
    assert_eq!(fixture.state(LogRequest::Inspect).await?.applied, None);
    fixture.run(LogCommand::EndCopy).await?;
    assert_eq!(fixture.state(LogRequest::Inspect).await?.applied, Some(start));
    assert_eq!(fixture.apply(3).await?, (vec![1, 2, 3], 3));

    // Release 0.5.0 does not know the checkpoint, and leaves it in place until it has purged the rows.
    fixture.run(LogCommand::SaveCopy(checkpoint(3))).await?;
    fixture.run(LogCommand::Invalidate).await?;
    assert!(member.keys.copy_checkpoint(&member.begin())?.is_some());
    assert_eq!(member.copy_checkpoint()?, None);
    Ok(())
}

#[tokio::test]
async fn outline_waits_until_its_sizes_belong_to_its_position() -> TestResult {
    let dir = tempfile::tempdir()?;
    let leader = Fixture::create(dir.path()).await?;
    let member = leader.0.members.member(ID)?;
    leader.append(1, leader.insert_batches(1, ID.site)?).await?;
    leader.marked_insert(1).await?.commit().await?;
    let summary = |(applied, fragments): (Applied, Vec<FragmentOutline>)| (applied.index, fragments[0].rows);
    // A copy from this outline would count the row twice.
    assert_eq!(summary(member.outline(FENCE, Duration::ZERO).await?), (0, 1));

    let apply = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        leader.apply(1).await
    };
    let (outline, applied) = futures::future::join(member.outline(FENCE, Duration::from_secs(60)), apply).await;
    assert_eq!(applied?, (vec![1], 1));
    assert_eq!(summary(outline?), (1, 1));
    Ok(())
}

#[tokio::test]
async fn only_a_purge_of_the_group_removes_the_member() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let site = fixture.0.site(ID.site)?;
    let before = fixture.state(LogRequest::Inspect).await?;
    for fragment in [FRAGMENT, (1 << 31) | ID.group.0] {
        site.purge(FragmentId(fragment)).await?;
    }
    fixture.run(LogCommand::DropTable).await?;
    assert_eq!(fixture.state(LogRequest::Inspect).await?, before);
    site.purge(FragmentId(ID.group.0)).await?;
    assert!(fixture.0.members.open.lock().is_empty());
    assert_eq!(fixture.state(LogRequest::Inspect).await?, LogState::default());
    assert_eq!(error_kind(fixture.append(1, vec![Blob::default()]).await), Some(ErrorKind::SiteUnavailable));
    Ok(())
}

#[tokio::test]
async fn late_purge_spares_a_member_that_was_rebuilt() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    fixture.insert(1)?.0.commit().await?;
    let purges = [LogCommand::Purge(FragmentId(FRAGMENT)), LogCommand::Remove];
    for purge in purges.clone() {
        fixture.run(purge).await?;
    }
    assert_eq!(fixture.rows()?, (vec![], 0));
    assert_eq!(fixture.state(LogRequest::Inspect).await?, LogState::default());

    let rebuilt = fixture.state(LogRequest::Seal(Fence { session: 2, ..FENCE })).await?;
    fixture.insert(2)?.0.commit().await?;
    for purge in purges {
        assert_eq!(error_kind(fixture.run(purge).await), Some(ErrorKind::SiteUnavailable));
    }
    assert_eq!(fixture.rows()?, (vec![2], 1));
    assert_eq!(fixture.state(LogRequest::Inspect).await?, rebuilt);
    Ok(())
}

#[tokio::test]
async fn commits_of_one_batch_keep_their_own_times() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let header = LogHeader { epoch: FENCE.epoch, ..LogHeader::default() };
    let entry = |row: u8, parts: Vec<u64>| {
        let commit = LoggedCommit { timestamp: Some(CommitTime::at(row.into())), ..commit(row, OTHER_SITE) };
        LogEntry::Commit(commit, Pieces { parts, last: fixture.insert(row)?.1 }).encode()
    };
    let batches = [
        [header.encode()?, entry(2, vec![])?, entry(1, vec![])?].concat(),
        [LogHeader { is_part: true, ..header }.encode()?, fixture.insert(0)?.1.0.to_vec()].concat(),
        [header.encode()?, entry(3, vec![])?, entry(4, vec![2])?, entry(5, vec![])?].concat(),
    ];
    fixture.append(1, batches.into_iter().map(Blob::from).collect()).await?;
    assert_eq!(fixture.apply(3).await?, (vec![0, 1, 2, 3, 4, 5], 6));
    let member = fixture.0.members.member(ID)?;
    let txn = fixture.0.storage.store.begin(TxnOptions::default());
    assert!(member.keys.markers(&txn)?.is_empty());
    for time in 0..=5 {
        txn.read_at(CommitTime::at(time));
        let view = txn.past_view(&member.keys.space, FRAGMENT).ok_or("no time is set")?.open().await?;
        for (row, written) in [(0, 4), (1, 1), (2, 2), (3, 3), (4, 4), (5, 5)] {
            assert_eq!(view.get(&key(row))?.is_some(), written <= time, "row {row} at {time}");
        }
    }
    Ok(())
}

/// Appends a part with row 1 as the first batch. Returns the pieces of its transaction, which also inserts row 2.
async fn append_part(fixture: &Fixture) -> Result<Pieces> {
    let header = LogHeader { epoch: FENCE.epoch, is_part: true, ..LogHeader::default() };
    let part = [header.encode()?, fixture.insert(1)?.1.0.to_vec()].concat();
    fixture.append(1, vec![part.into()]).await?;
    Ok(Pieces { parts: vec![1], last: fixture.insert(2)?.1 })
}

#[tokio::test]
async fn later_entries_overtake_a_build() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let pieces = append_part(&fixture).await?;
    let build = LogCommand::Build(pieces.clone());
    assert_eq!(error_kind(fixture.run(build.clone()).await), Some(ErrorKind::NotInPrerequisiteState));
    fixture.apply(1).await?;
    fixture.run(build).await?;

    let small = LogEntry::Commit(commit(3, OTHER_SITE), Pieces { parts: vec![], last: fixture.insert(3)?.1 });
    let large = LogEntry::Commit(commit(1, OTHER_SITE), pieces);
    fixture.append(2, vec![batch(0, &small)?, batch(0, &large)?]).await?;
    let member = fixture.0.members.member(ID)?;
    assert_eq!(fixture.apply(2).await?, (vec![3], 1));
    assert_eq!(member.builds.lock().len(), 1);
    assert_eq!(fixture.apply(3).await?, (vec![1, 2, 3], 3));
    assert!(member.builds.lock().is_empty());
    assert!(member.keys.markers(&member.begin())?.is_empty());
    Ok(())
}

#[tokio::test]
async fn build_of_the_parts_is_completed_with_the_last_piece() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let member = fixture.0.members.member(ID)?;
    let pieces = append_part(&fixture).await?;
    let build = LogCommand::Build(Pieces { parts: pieces.parts.clone(), ..Pieces::default() });
    fixture.apply(1).await?;
    fixture.run(build.clone()).await?;
    let missing = member.take_build(&pieces).await.map(|(_, missing)| missing);
    assert!(missing == Some(Pieces { parts: vec![], last: pieces.last.clone() }));

    fixture.run(build).await?;
    fixture.append(2, vec![batch(0, &LogEntry::Commit(commit(1, OTHER_SITE), pieces))?]).await?;
    assert_eq!(fixture.apply(2).await?, (vec![1, 2], 2));
    assert!(member.builds.lock().is_empty());
    Ok(())
}

#[tokio::test]
async fn build_ends_with_its_transaction_or_with_the_rows() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let member = fixture.0.members.member(ID)?;
    let pieces = append_part(&fixture).await?;
    let build = LogCommand::Build(pieces.clone());
    fixture.apply(1).await?;
    fixture.run(build.clone()).await?;
    assert!(member.take_build(&Pieces { last: fixture.insert(3)?.1, ..pieces }).await.is_none());

    fixture.run(build.clone()).await?;
    fixture.restart(Applied::default()).await?;
    assert!(member.builds.lock().is_empty());

    append_part(&fixture).await?;
    fixture.apply(1).await?;
    fixture.run(build.clone()).await?;
    // The checkpoint of this batch passes the part, so its transaction has aborted.
    fixture.append(2, vec![batch(2, &LogEntry::Outcomes(vec![]))?]).await?;
    assert_eq!(fixture.apply(2).await?, (vec![], 0));
    let discarded = async {
        while !member.builds.lock().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), discarded).await?;
    assert_eq!(error_kind(fixture.run(build).await), Some(ErrorKind::NotInPrerequisiteState));
    Ok(())
}

#[tokio::test]
async fn new_leader_discards_its_builds_before_it_inherits_a_prepare() -> TestResult {
    let dir = tempfile::tempdir()?;
    let fixture = Fixture::create(dir.path()).await?;
    let member = fixture.0.members.member(ID)?;
    let pieces = append_part(&fixture).await?;
    fixture.apply(1).await?;
    fixture.run(LogCommand::Build(pieces.clone())).await?;
    assert_eq!(member.builds.lock().len(), 1);

    let branch = fixture.0.begin(BranchOptions::default(), 0);
    branch.physical(ID, PhysicalRequest::Import(pieces.last)).await?;
    assert!(member.builds.lock().is_empty());
    Ok(())
}
