//! Tests of outboxes and of the encoding of rows. The cluster tests cover whole plans.

use super::outbox::Outbox;
use super::wire;
use crate::read::operators::{QueryPool, batches};
use arrow::array::{ArrayRef, AsArray, Float64Array, RecordBatch};
use arrow::datatypes::Float64Type;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_ports::counters::Subject;
use atoll_ports::transport::RpcStream;
use atoll_ports::work::Position;
use datafusion_execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use futures::{FutureExt, TryStreamExt};
use std::sync::Arc;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const MEMORY_BYTES: usize = 2 << 20;

fn outbox(hash_columns: Option<&[usize]>) -> (Arc<Outbox>, RuntimeEnv) {
    let pool = Arc::new(QueryPool::new(MEMORY_BYTES));
    let runtime = RuntimeEnvBuilder::new().with_memory_pool(pool).build().expect("runtime");
    (
        Arc::new(Outbox::new(&NODES, hash_columns, &runtime, Subject::Database(atoll_model::DatabaseId::DEFAULT))),
        runtime,
    )
}

fn batch(values: Vec<f64>) -> RecordBatch {
    let rows = values.len();
    batches::unnamed(vec![Arc::new(Float64Array::from(values)) as ArrayRef], rows).expect("batch")
}

async fn read_sorted(outbox: &Arc<Outbox>, node: NodeId) -> Vec<f64> {
    let mut rows = outbox.clone().open(node).expect("open");
    let mut values = Vec::<f64>::new();
    while let Some(batch) = rows.try_next().await.expect("read") {
        values.extend_from_slice(batch.column(0).as_primitive::<Float64Type>().values());
    }
    values.sort_by(f64::total_cmp);
    values
}

#[tokio::test]
async fn late_consumer_blocks_no_other_and_gets_all_rows() {
    let (outbox, runtime) = outbox(None);
    let values: Vec<f64> = (0..300_000).map(f64::from).collect();
    let produce = async {
        for chunk in values.chunks(5000) {
            outbox.wait_for_demand().await;
            outbox.push(batch(chunk.to_vec())).await.expect("push");
            assert!(runtime.memory_pool.reserved() <= MEMORY_BYTES);
        }
        outbox.finish(Ok(()));
    };
    assert!(tokio::join!(produce, read_sorted(&outbox, NODES[0])).1 == values);
    assert!(read_sorted(&outbox, NODES[1]).await == values);
    assert!(outbox.closed().now_or_never().is_none());
    outbox.close(NODES[2]);
    assert!(outbox.closed().now_or_never().is_some());
    assert_eq!(runtime.memory_pool.reserved(), 0);
}

#[tokio::test]
async fn task_runs_only_while_a_consumer_needs_rows() {
    let (outbox, _) = outbox(None);
    let has_demand = || outbox.wait_for_demand().now_or_never().is_some();
    assert!(!has_demand());
    let mut rows = outbox.clone().open(NODES[0]).expect("open");
    assert!(has_demand());
    outbox.push(batch(vec![1.0; 100_000])).await.expect("push");
    assert!(!has_demand());
    rows.try_next().await.expect("read");
    assert!(has_demand());
    drop(rows);
    assert!(!has_demand());
}

#[tokio::test]
async fn equal_keys_of_different_tasks_meet() {
    let [(first, _), (second, _)] = [outbox(Some(&[0])), outbox(Some(&[0]))];
    for (outbox, zero) in [(&first, 0.0), (&second, -0.0)] {
        outbox.push(batch((1..900).map(f64::from).chain([zero]).collect())).await.expect("push");
        outbox.finish(Ok(()));
    }
    let mut total = 0;
    for node in NODES {
        let share = read_sorted(&first, node).await;
        assert!(share.len() > 200 && share == read_sorted(&second, node).await);
        total += share.len();
    }
    assert_eq!(total, 900);
}

#[tokio::test]
async fn failure_reaches_every_consumer() {
    let _tolerance = atoll_defects::tolerate();
    let (outbox, runtime) = outbox(None);
    let early = outbox.clone().open(NODES[0]).expect("open");
    assert!(outbox.clone().open(NODES[0]).is_err() && outbox.clone().open(NodeId(9)).is_err());
    outbox.push(batch(vec![1.0])).await.expect("push");
    outbox.finish(Err(Error::new(ErrorKind::DivisionByZero, "division by zero")));
    outbox.finish(Ok(()));
    assert_eq!(runtime.memory_pool.reserved(), 0);
    for mut rows in [early, outbox.open(NODES[1]).expect("open")] {
        assert_eq!(rows.try_next().await.expect_err("failure").kind(), ErrorKind::DivisionByZero);
    }
}

#[tokio::test]
async fn only_the_end_marker_ends_the_rows() {
    let (sender, mut receiver) = RpcStream::pair();
    let large = batch((0..300_000).map(f64::from).collect());
    for sent in [large.slice(7, 9), large, batches::unnamed(Vec::new(), 5).expect("batch")] {
        let receiving = wire::receive_batch(&mut receiver.incoming, NODES[0], Position::default());
        let both = tokio::try_join!(wire::send_batch(&sender.outgoing, sent.clone()), receiving);
        assert!(both.expect("transfer").1 == Some(sent));
    }
    wire::send_end(&sender.outgoing).await.expect("send");
    drop(sender);
    assert!(matches!(wire::receive_batch(&mut receiver.incoming, NODES[0], Position::default()).await, Ok(None)));
    let error =
        wire::receive_batch(&mut receiver.incoming, NODES[0], Position::default()).await.expect_err("closed stream");
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
}
