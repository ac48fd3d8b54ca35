//! Tests of exports, imports and copies between two members in one store.

use super::*;
use crate::site::embedded::EmbeddedEngine;
use atoll_model::{
    Column, ColumnId, FragmentId, ParticipantId, RelationId, RelationName, SiteId, SqlType, Table, Value,
};
use atoll_ports::group::{Applied, Blob, CommitMarker};
use atoll_ports::site::{Branch, BranchOptions, LockMode, LockWait, Replica, RowChange};
use atoll_storage::{Store, StoreOptions, TxnOptions};
use futures::FutureExt as _;
use std::pin::pin;
use std::sync::Arc;
use tempfile::TempDir;

const LEADER: MemberId = MemberId { group: SiteId(9), site: SiteId(1) };
const FOLLOWER: MemberId = MemberId { site: SiteId(2), ..LEADER };
const FRAGMENT: FragmentId = FragmentId(20);
const MARKER: CommitMarker = CommitMarker { epoch: 3, number: 4 };

fn open() -> Result<(TempDir, Arc<EmbeddedEngine>)> {
    let dir = tempfile::tempdir().expect("should create a directory");
    let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
    Ok((dir, EmbeddedEngine::new(Arc::new(store), ParticipantId(1), 0)?))
}

fn replica(member: MemberId) -> Replica {
    let id = Column { not_null: true, ..Column::new(ColumnId(1), "id", SqlType::Int8) };
    let columns = vec![id, Column::new(ColumnId(2), "body", SqlType::Bytea)];
    let table = Table::new(RelationId(7), RelationName::public("t"), columns);
    let table = Table { key: [ColumnId(1)].into(), primary_key: Some("t_pkey".to_owned()), ..table };
    Replica::new(member.site, FRAGMENT, Arc::new(table))
}

async fn pieces(branch: &dyn Branch, mut request: PhysicalRequest, next: PhysicalRequest) -> Result<Vec<Blob>> {
    let mut pieces = vec![];
    while let PhysicalResponse::Piece { piece, is_last } = branch.physical(LEADER, request).await? {
        pieces.push(piece);
        if is_last {
            break;
        }
        request = next.clone();
    }
    assert!(pieces.len() > 1);
    let _tolerance = atoll_defects::tolerate();
    assert!(branch.physical(LEADER, next).await.is_err(), "the export has ended");
    Ok(pieces)
}

/// Inserts three rows on the leader, and exports them.
async fn export(engine: &Arc<EmbeddedEngine>) -> Result<(Arc<dyn Branch>, Vec<Blob>)> {
    let branch = engine.begin(BranchOptions::default(), 0);
    let insert = |id| RowChange::Insert(vec![Value::Int8(id), Value::Bytea(vec![1; PIECE_BYTES / 2])]);
    branch.apply(&replica(LEADER), (0..3).map(insert).collect()).await?;
    let request =
        PhysicalRequest::Export { marker: MARKER, definitions: vec![(FRAGMENT, "t".into())], with_locks: true };
    let pieces = pieces(&*branch, request, PhysicalRequest::ExportNext).await?;
    Ok((branch, pieces))
}

async fn import(engine: &Arc<EmbeddedEngine>, pieces: Vec<Blob>) -> Result<Arc<dyn Branch>> {
    let branch = engine.begin(BranchOptions::default(), 0);
    for piece in pieces {
        branch.physical(FOLLOWER, PhysicalRequest::Import(piece)).await?;
    }
    Ok(branch)
}

async fn check_follower(engine: &Arc<EmbeddedEngine>, markers: &[CommitMarker]) -> Result<()> {
    let keys = MemberKeys::new(&engine.storage, FOLLOWER)?;
    let txn = engine.storage.store.begin(TxnOptions::default());
    assert_eq!(keys.definitions(&txn)?, [(FRAGMENT, "t".to_owned())]);
    assert_eq!(keys.markers(&txn)?, markers);
    assert_eq!(keys.applied(&txn)?, None);
    assert_eq!(engine.storage.statistics(FOLLOWER.site, FRAGMENT).rows, 3);
    assert!(engine.site(FOLLOWER.site)?.read(&replica(FOLLOWER), &[Value::Int8(2)], &[0]).await?.is_some());
    Ok(())
}

#[tokio::test]
async fn import_recreates_rows_and_locks_without_the_marker() -> Result<()> {
    let _tolerance = atoll_defects::tolerate();
    let (_dir, engine) = open()?;
    let (original, pieces) = export(&engine).await?;
    original.rollback();
    assert!(original.physical(LEADER, PhysicalRequest::Mark(MARKER)).await.is_err());
    let recreated = import(&engine, pieces).await?;
    let other = engine.begin(BranchOptions::default(), 0);
    let rows = other.lock(&replica(FOLLOWER), &[vec![Value::Int8(2)]], LockMode::Shared, LockWait::SkipLocked).await?;
    assert!(!rows[0].locked);
    recreated.commit().await?;
    check_follower(&engine, &[]).await
}

#[tokio::test]
async fn copy_has_the_markers_but_not_the_position() -> Result<()> {
    let (_dir, engine) = open()?;
    export(&engine).await?.0.commit().await?;
    let txn = engine.storage.store.begin(TxnOptions::default());
    MemberKeys::new(&engine.storage, LEADER)?.set_applied(&txn, Some(Applied::default()))?;
    txn.commit().await?;
    let snapshot = engine.begin(BranchOptions::default(), 0);
    let pieces = pieces(&*snapshot, PhysicalRequest::Copy, PhysicalRequest::Copy).await?;
    import(&engine, pieces).await?.commit().await?;
    check_follower(&engine, &[MARKER]).await
}

#[tokio::test]
async fn taking_a_marker_waits_for_its_branch() -> Result<()> {
    let (_dir, engine) = open()?;
    let keys = MemberKeys::new(&engine.storage, LEADER)?;
    for commits in [false, true] {
        let branch = export(&engine).await?.0;
        let applier = engine.storage.store.begin(TxnOptions::default());
        let mut taking = pin!(keys.take_marker(&applier, MARKER));
        assert!(taking.as_mut().now_or_never().is_none());
        if commits {
            branch.commit().await?;
        }
        branch.rollback();
        assert_eq!(taking.await?, commits);
        applier.commit().await?;
        assert!(keys.markers(&engine.storage.store.begin(TxnOptions::default()))?.is_empty());
    }
    Ok(())
}
