//! Tests that staging, exports and imports repeat a transaction in another store.

use super::{TestResult, WAIT, full_scan_plan, open, options, read_number, write_context};
use atoll_model::{ErrorKind, Result};
use atoll_storage::{Isolation, LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::Arc;

const PIECE_BYTES: usize = 4096;

fn pieces(txn: &Txn, space: &Space) -> Result<Vec<Vec<u8>>> {
    let mut pieces = vec![];
    let mut rest = Some(txn.export(space, true));
    while let Some(export) = rest {
        let piece;
        (piece, rest) = export.split_piece(PIECE_BYTES)?;
        assert!(piece.len() < PIECE_BYTES + 1024);
        pieces.push(piece);
    }
    Ok(pieces)
}

fn write_randomly(txn: &Txn, space: &Arc<Space>, rng: &mut StdRng) -> Result<()> {
    for _ in 0..rng.random_range(0..60) {
        let key = rng.random_range(0..200_u32).to_be_bytes();
        let payload = rng.random::<u64>().to_le_bytes();
        match (txn.get(space, &key)?.is_some(), rng.random::<bool>()) {
            (true, true) => txn.put(space, &key, &payload)?,
            (true, false) => txn.delete(space, &key)?,
            (false, true) => txn.put_new(space, &key, &payload)?,
            (false, false) => txn.writer(space)?.append(&key, &payload)?,
        }
        txn.record_size_change(space, 1, 1, 8);
    }
    Ok(())
}

#[tokio::test]
async fn imports_reproduce_random_transactions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let rng = &mut StdRng::seed_from_u64(1);
    let leader = Store::open(dir.path().join("a"), StoreOptions { bulk_keys: 10, ..options() })?;
    // The follower's memory is too small for most of the transactions, and makes it spill.
    let follower = Store::open(dir.path().join("b"), StoreOptions { transaction_bytes: 1000, ..options() })?;
    let from = leader.space("from")?;
    let to = follower.space("to")?;
    let contents = |store: &Store, space: &Arc<Space>| {
        let size = store.fragment_size(space, 1);
        (full_scan_plan(&store.begin(TxnOptions::default()), space, false), size.rows, size.bytes)
    };
    for transactions in [1, 3, 2, 5, 1] {
        let applier = follower.begin(TxnOptions::default());
        for _ in 0..transactions {
            let txn = leader.begin(TxnOptions::default());
            write_randomly(&txn, &from, rng)?;
            let savepoint = txn.savepoint();
            write_randomly(&txn, &from, rng)?;
            txn.rollback_to(savepoint);
            write_randomly(&txn, &from, rng)?;
            pieces(&txn, &from)?.iter().try_for_each(|piece| applier.import(&to, piece))?;
            txn.commit().await?;
        }
        applier.put(&follower.space("other")?, b"position", &[0; 2000])?;
        applier.commit().await?;
        assert_eq!(contents(&follower, &to), contents(&leader, &from));
    }
    Ok(())
}

#[tokio::test]
async fn spilled_load_is_imported_with_its_locks() -> TestResult {
    let dir = tempfile::tempdir()?;
    let open =
        |name: &str| Store::open(dir.path().join(name), StoreOptions { transaction_bytes: 1 << 20, ..options() });
    let old = open("a")?;
    let new = open("b")?;
    let from = old.space("from")?;
    let to = new.space("to")?;
    let txn = old.begin(TxnOptions::default());
    let recreated = new.begin(TxnOptions::default());
    txn.lock(2, b"parent", LockMode::KeyShared, WAIT).await?;
    // Most of these locks spill.
    let keys: Vec<[u8; 4]> = (0..20_000_u32).map(u32::to_be_bytes).collect();
    for chunk in keys.chunks(500) {
        let chunk: Vec<&[u8]> = chunk.iter().map(|key| key.as_slice()).collect();
        txn.lock_run(1, &chunk, WAIT).await?;
        chunk.iter().try_for_each(|key| txn.put_new(&from, key, &[7; 50]))?;
    }
    for piece in pieces(&txn, &from)? {
        recreated.import(&to, &piece)?;
        recreated.import_locks(&piece)?;
    }
    let other = new.begin(TxnOptions::default());
    for key in keys.iter().step_by(999) {
        assert!(!other.lock(1, key, LockMode::KeyShared, LockWait::Never).await?, "{key:?}");
    }
    assert!(!other.lock(2, b"parent", LockMode::Exclusive, LockWait::Never).await?);
    assert!(other.lock(2, b"parent", LockMode::NoKeyExclusive, LockWait::Never).await?);
    other.rollback();
    recreated.commit().await?;
    assert_eq!(new.locked_keys(), 0);
    assert!(full_scan_plan(&new.begin(TxnOptions::default()), &to, false) == full_scan_plan(&txn, &from, false));
    Ok(())
}

#[tokio::test]
async fn staged_transaction_protects_its_reads() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let stage = async |isolation: Isolation, read: &str, written: &str| -> Result<Txn> {
        let txn = store.begin(write_context(isolation));
        read_number(&txn, &space, read.as_bytes())?;
        txn.put(&space, written.as_bytes(), &[])?;
        txn.stage().await?;
        Ok(txn)
    };
    for commits in [true, false] {
        let staged = stage(Isolation::Serializable, "a", "b").await?;
        for (read, written) in [("c", "a"), ("b", "c")] {
            let error = stage(Isolation::Serializable, read, written).await.err();
            assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::SerializationFailure));
        }
        stage(Isolation::ReadCommitted, "c", "a").await?.commit().await?;
        if commits {
            staged.commit().await?;
        } else {
            staged.rollback();
        }
        stage(Isolation::Serializable, "b", "a").await?.commit().await?;
    }
    let outdated = store.begin(write_context(Isolation::Serializable));
    read_number(&outdated, &space, b"a")?;
    stage(Isolation::Serializable, "a", "a").await?.commit().await?;
    assert_eq!(outdated.stage().await.map_err(|error| error.kind()), Err(ErrorKind::SerializationFailure));
    Ok(())
}
