//! Compares the join with DataFusion's own, for every join type, in memory and on disk.

use crate::read::operators::exec::Plan;
use crate::read::operators::{QueryPool, install};
use arrow::array::{ArrayRef, Int32Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Schema};
use arrow::util::display::array_value_to_string;
use datafusion_common::{JoinType, NullEquality, Result};
use datafusion_datasource::memory::MemorySourceConfig;
use datafusion_datasource::source::DataSourceExec;
use datafusion_execution::TaskContext;
use datafusion_execution::config::SessionConfig;
use datafusion_execution::runtime_env::RuntimeEnvBuilder;
use datafusion_expr::Operator;
use datafusion_physical_expr::PhysicalSortExpr;
use datafusion_physical_expr::expressions::{binary, col};
use datafusion_physical_plan::collect_partitioned;
use datafusion_physical_plan::joins::utils::JoinFilter;
use datafusion_physical_plan::joins::{HashJoinExecBuilder, NestedLoopJoinExec, PartitionMode};
use std::sync::Arc;

const KINDS: [JoinType; 10] = {
    use JoinType::*;
    [Inner, Left, Right, Full, LeftSemi, LeftAnti, LeftMark, RightSemi, RightAnti, RightMark]
};

/// Returns rows that are sorted by `id`. Their keys repeat, include NULL, and depend on `modulus`.
fn input(rows: i32, modulus: i32, partitions: usize) -> Result<Plan> {
    let keys = || (0..rows).map(move |id| (id % 9 != 4).then_some(id * id % modulus - 3));
    let columns: [(&str, ArrayRef); 5] = [
        ("id", Arc::new(Int32Array::from_iter_values(0..rows))),
        ("dense", Arc::new(keys().collect::<Int32Array>())),
        ("sparse", Arc::new(keys().map(|key| Some(i64::from(key?) << 58)).collect::<Int64Array>())),
        ("text", Arc::new(keys().map(|key| Some(key?.to_string())).collect::<StringArray>())),
        ("sign", Arc::new(Int32Array::from_iter_values((0..rows).map(|id| -(id % 2))))),
    ];
    let all = RecordBatch::try_from_iter(columns)?;
    let mut parts = vec![Vec::new(); partitions];
    (0..rows as usize / 10).for_each(|index| parts[index % partitions].push(all.slice(index * 10, 10)));
    let order = [PhysicalSortExpr::new_default(col("id", &all.schema())?)].into();
    let source = MemorySourceConfig::try_new(&parts, all.schema(), None)?.try_with_sort_information(vec![order])?;
    Ok(DataSourceExec::from_data_source(source))
}

fn hash_join(build: &Plan, probe: &Plan, keys: &[&str], kind: JoinType) -> Result<HashJoinExecBuilder> {
    let on = keys.iter().map(|key| Ok((col(key, &build.schema())?, col(key, &probe.schema())?)));
    let join = HashJoinExecBuilder::new(build.clone(), probe.clone(), on.collect::<Result<_>>()?, kind);
    Ok(join.with_partition_mode(PartitionMode::CollectLeft))
}

/// Returns `build.id < probe.dense`.
fn condition() -> Result<JoinFilter> {
    let schema = Schema::new(["a", "b"].map(|name| Field::new(name, DataType::Int32, true)).to_vec());
    let less = binary(col("a", &schema)?, Operator::Lt, col("b", &schema)?, &schema)?;
    Ok(JoinFilter::new(less, JoinFilter::build_column_indices(vec![0], vec![1]), Arc::new(schema)))
}

/// Returns the sorted rows of a join, after checking its order and that it has released its resources.
async fn run(plan: Plan, memory: usize) -> Result<Vec<Vec<String>>> {
    let runtime = RuntimeEnvBuilder::new().with_memory_pool(Arc::new(QueryPool::new(memory))).build_arc()?;
    let config = SessionConfig::new().with_batch_size(16);
    let context = TaskContext::default().with_session_config(config).with_runtime(runtime.clone());
    let mut rows = Vec::new();
    let sorted_by = plan.schema().fields().iter().rposition(|field| field.name() == "id");
    let sorted_by = sorted_by.filter(|_| plan.properties().output_ordering().is_some());
    for partition in collect_partitioned(plan, Arc::new(context)).await? {
        let first = rows.len();
        for (batch, row) in partition.iter().flat_map(|batch| (0..batch.num_rows()).map(move |row| (batch, row))) {
            let values = batch.columns().iter().map(|column| array_value_to_string(column, row));
            rows.push(values.collect::<Result<Vec<_>, _>>()?);
        }
        assert!(sorted_by.is_none_or(|id| rows[first..].is_sorted_by_key(|row| row[id].parse::<i32>().ok())));
    }
    assert_eq!((runtime.memory_pool.reserved(), runtime.disk_manager.used_disk_space()), (0, 0));
    rows.sort();
    Ok(rows)
}

async fn check(plan: Plan) -> Result<()> {
    let description = datafusion_physical_plan::displayable(&*plan).one_line().to_string();
    let in_memory = run(install(plan.clone())?, 1 << 30).await?;
    let on_disk = run(install(plan.clone())?, 256).await?;
    let expected = run(plan, 1 << 30).await?;
    assert_eq!(in_memory, expected, "in memory: {description}");
    assert_eq!(on_disk, expected, "on disk: {description}");
    Ok(())
}

#[tokio::test]
async fn joins_with_keys() -> Result<()> {
    let build = input(30, 11, 1)?;
    let probe = input(40, 13, 2)?;
    for kind in KINDS {
        for keys in [&["id"][..], &["dense"], &["sparse"], &["dense", "sign"], &["text", "sign"]] {
            check(hash_join(&build, &probe, keys, kind)?.build_exec()?).await?;
        }
        let join = |key: &str| hash_join(&build, &probe, &[key], kind);
        check(join("sign")?.with_filter(Some(condition()?)).build_exec()?).await?;
        check(join("dense")?.with_null_equality(NullEquality::NullEqualsNull).build_exec()?).await?;
        check(join("text")?.with_projection(Some(Vec::new())).build_exec()?).await?;
    }
    Ok(())
}

#[tokio::test]
async fn joins_without_keys() -> Result<()> {
    for (build_rows, probe_rows) in [(30, 40), (0, 20), (20, 0)] {
        for kind in KINDS {
            let build = input(build_rows, 11, 1)?;
            let probe = input(probe_rows, 13, 2)?;
            check(Arc::new(NestedLoopJoinExec::try_new(build, probe, Some(condition()?), &kind, None)?)).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn not_in_respects_null_on_both_sides() -> Result<()> {
    for (probe_rows, key) in [(0, "sign"), (20, "sign"), (20, "dense")] {
        let build = input(30, 11, 1)?;
        let probe = input(probe_rows, 13, 2)?;
        let on = vec![(col("dense", &build.schema())?, col(key, &probe.schema())?)];
        check(hash_join(&build, &probe, &[], JoinType::LeftAnti)?.with_on(on).with_null_aware(true).build_exec()?)
            .await?;
    }
    Ok(())
}
