//! Tests of protocol compatibility between versions.

use super::*;
use crate::site::remote::Incarnations;
use atoll_model::{Column, ColumnId, OnReplicaDown, RelationId, Row, SqlType, Timestamp};
use atoll_ports::digest::Digest;
use atoll_ports::query::{Aggregate, Arithmetic, Comparison, Output, SortKey, Source, SourceJoin, WindowFunction};
use atoll_ports::site::{
    Drift, FinishOutcome, FragmentStatistics, LockedRow, Misplaced, PlacementCheck, PreparedBranch, ReadConsistency,
};
use std::ops::Bound;

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut out = vec![];
    write(value, &mut out)?;
    Ok(out)
}

fn replica_ref() -> ReplicaRef {
    ReplicaRef { site: SiteId(3), fragment: FragmentId(400), table: 5, definition: Definition::None }
}

/// Returns one value of each kind.
fn values() -> Row {
    vec![
        Value::Null,
        Value::Bool(true),
        Value::Int2(-1),
        Value::Int4(2),
        Value::Int8(300),
        Value::Float4(0.5),
        Value::Float8(-0.5),
        Value::Numeric(-12345, 2),
        Value::Text("é".into()),
        Value::Bytea(vec![0, 1]),
        Value::Date(-3),
        Value::Time(4),
        Value::Timestamp(5),
        Value::TimestampTz(6),
        Value::Array(vec![Value::Int4(7)]),
    ]
}

/// Returns one expression of each kind.
fn expressions() -> Vec<SiteExpr> {
    let column = || SiteExpr::Column { source: 0, position: 1, ty: SqlType::Int4 };
    let one = || Box::new(column());
    let key = || SortKey { expr: column(), descending: true, nulls_first: false };
    let mut all = vec![
        column(),
        SiteExpr::Value(SqlType::Numeric(Some((9, 2))), Value::Numeric(5, 2)),
        SiteExpr::And(vec![column()]),
        SiteExpr::Or(vec![column()]),
        SiteExpr::Not(one()),
        SiteExpr::IsNull(one()),
        SiteExpr::In(one(), vec![column()]),
        SiteExpr::Like(one(), one()),
        SiteExpr::Case { branches: vec![(column(), column())], otherwise: Some(one()), ty: SqlType::Text },
        SiteExpr::Coalesce(vec![column()], SqlType::Int8),
        SiteExpr::Widen(one(), SqlType::Int8),
    ];
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let comparisons = [Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual];
    all.extend(comparisons.map(|operator| SiteExpr::Compare(operator, one(), one())));
    let operations = [Arithmetic::Add, Arithmetic::Subtract, Arithmetic::Multiply];
    all.extend(operations.map(|operator| SiteExpr::Arithmetic(operator, one(), one(), SqlType::Int4)));
    use Aggregate::{Any, Count, Every, Max, Min, Sum};
    all.extend([Count, Sum, Min, Max, Every, Any].map(|function| SiteExpr::Aggregate {
        function,
        argument: Some(one()),
        distinct: true,
        ty: SqlType::Int8,
    }));
    use WindowFunction::{DenseRank, Rank, RowNumber};
    all.extend([RowNumber, Rank, DenseRank, WindowFunction::Aggregate(Sum, Some(one()))].map(|function| {
        SiteExpr::Window { function, partition: vec![column()], order: vec![key()], ty: SqlType::Int8 }
    }));
    all
}

fn query() -> SiteQuery<ReplicaRef> {
    let expr = || SiteExpr::Column { source: 1, position: 2, ty: SqlType::Text };
    let source = |join| Source { replica: replica_ref(), extra_fragments: vec![FragmentId(401)], join };
    let joins = [SourceJoin::First, SourceJoin::Inner(vec![expr()]), SourceJoin::Left(vec![expr()])];
    SiteQuery {
        sources: joins.map(source).into(),
        filter: expressions(),
        group: Some(vec![expr()]),
        having: vec![expr()],
        outputs: vec![Output { expr: expr(), name: "n".into(), ty: SqlType::Text, nullable: true }],
        order: vec![SortKey { expr: expr(), descending: false, nulls_first: true }],
        offset: 6,
        limit: Some(7),
        batch_size: 8192,
    }
}

fn requests() -> Vec<Request<'static>> {
    let key = || Cow::Owned(vec![Value::Int4(1)]);
    let keys = || Cow::Owned(vec![vec![Value::Int4(1)]]);
    let name = || PreparedName::new("atoll_1").expect("the name is valid");
    let range = KeyRange { lower: Bound::Included(values()), upper: Bound::Excluded(vec![]) };
    let request = ScanRequest {
        columns: vec![0, 2],
        index: Some(IndexId(1)),
        range: KeyRange { lower: Bound::Unbounded, upper: Bound::Unbounded },
        reverse: true,
        limit: Some(9),
        batch_size: 8192,
    };
    let old = values();
    let new = vec![Value::Null];
    let changes = vec![RowChange::Insert(values()), RowChange::Update { old, new }, RowChange::Delete(vec![])];
    let site_requests = vec![
        SiteRequest::Read(vec![RowRequest {
            replica_ref: replica_ref(),
            key: key(),
            columns: ColumnMask::of([0, 70]),
        }]),
        SiteRequest::Statistics(SiteId(3), FragmentId(4)),
        SiteRequest::Purge(SiteId(3), FragmentId(4)),
        SiteRequest::Prepared(SiteId(3)),
        SiteRequest::Finish(SiteId(3), Cow::Owned(name()), true),
        SiteRequest::Outcome { server_process_id: 1, commit: 2 },
    ];
    let mut all = vec![
        Request::TakeSnapshot,
        Request::Get(replica_ref(), key()),
        Request::Scan(replica_ref(), request),
        Request::Lock(replica_ref(), keys(), LockMode::Shared, LockWait::Wait),
        Request::Lock(replica_ref(), keys(), LockMode::Exclusive, LockWait::NoWait),
        Request::Lock(replica_ref(), keys(), LockMode::Exclusive, LockWait::SkipLocked),
        Request::FindUnique(replica_ref(), Some(IndexId(1)), key(), LockMode::Shared),
        Request::Apply(replica_ref(), Cow::Owned(changes)),
        Request::UpdateRow(replica_ref(), key(), Cow::Owned(vec![(1, expressions().remove(0))])),
        Request::BuildIndex(replica_ref(), IndexId(1)),
        Request::Define(replica_ref(), Definition::None),
        Request::Misplaced(replica_ref()),
        Request::Digest(replica_ref(), Cow::Owned(range)),
        Request::Drift(replica_ref()),
        Request::Clear(replica_ref()),
        Request::Commit(5),
        Request::Prepare(Cow::Owned(name())),
        Request::Query(Box::new(query())),
        Request::Version(replica_ref()),
    ];
    all.extend(site_requests.into_iter().map(Request::Site));
    all
}

fn responses() -> Result<Vec<Vec<u8>>> {
    let error = Error::new(ErrorKind::LockTimeout, "late").detail("d").hint("h").position(3).constraint("c").table("t");
    let misplaced = Misplaced { rows: 1, key: vec![Value::Int4(1)], fragmentation_key: vec![] };
    let prepared_at = Some(5);
    Ok(vec![
        encode(&BranchStatus { writes: true, locks: false })?,
        encode(&Notification::Greeting(Greeting { process_id: 1, owner: 2 }))?,
        encode(&Notification::Blocked(vec![3]))?,
        encode(&[ScanFrameKind::Batch, ScanFrameKind::End])?,
        encode(&Ok::<_, Error>(Some(values())))?,
        encode(&Err::<(), _>(error.indeterminate().before_any_effect()))?,
        encode(&LockedRow { locked: true, row: Some(vec![]), changed: false })?,
        encode(&[PlacementCheck::AllPlaced, PlacementCheck::SomeMisplaced(misplaced), PlacementCheck::Unknown])?,
        encode(&Digest { rows: 1, sum: 1 << 70 })?,
        encode(&Drift { object: "o".into(), detail: "d".into(), readable: true })?,
        encode(&FragmentStatistics { rows: 1, bytes: 2, change_version: 3 })?,
        encode(&PreparedBranch { name: PreparedName::new("atoll_1")?, prepared_at })?,
        encode(&[FinishOutcome::Resolved, FinishOutcome::Missing])?,
        encode(&[Outcome::Completed(Ok(Timestamp(9))), Outcome::NotReceived, Outcome::Unknown])?,
    ])
}

/// Compares a sample of each message with its recorded encoding. Add samples but never change them, because nodes that
/// are not yet upgraded depend on these encodings.
#[test]
fn message_encodings_are_stable() -> Result<()> {
    let options = BranchOptions { read_consistency: ReadConsistency::Site, ..BranchOptions::default() };
    let mut encoded = vec![
        encode(&(
            SenderHeader { version: MIN_VERSION, epoch: 300, incarnation: 4 },
            StreamHeader { site: SiteId(3), options },
        ))?,
        encode(&Command::BeginStatement)?,
        encode(&Command::Savepoint)?,
        encode(&Command::RollbackTo(1))?,
        encode(&Command::Cancel(2))?,
        encode(&Command::Credit(3, 4))?,
    ];
    for request in requests() {
        encoded.push(encode(&Command::Request(300, request))?);
    }
    encoded.extend(responses()?);
    encoded.push(encode(&Incarnations::new(4, [1, 3]))?);
    let hex = |message: Vec<u8>| message.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let encoded: Vec<String> = encoded.into_iter().map(hex).collect();
    assert_eq!(encoded.join("\n"), include_str!("samples.hex").trim_end());
    Ok(())
}

fn table() -> Table {
    let column = Column {
        not_null: true,
        missing: Value::Float8(f64::INFINITY),
        ..Column::new(ColumnId(1), "id", SqlType::Float8)
    };
    Table {
        next_column: 2,
        key: vec![ColumnId(1)],
        primary_key: Some("t_pkey".into()),
        on_replica_down: OnReplicaDown::Refuse,
        ..Table::new(RelationId(7), "t".into(), vec![column])
    }
}

#[test]
fn definitions_are_compatible_across_versions() -> Result<()> {
    let table = table();
    let encoded = encode(&Definition::new(&table))?;
    let decoded: Definition = read(&mut &encoded[..])?;
    assert_eq!(decoded.table().as_deref(), Some(&table));
    // A field from a later version is ignored, and a field that an earlier version lacks gets its default.
    let mut json = serde_json::to_value(&table).map_err(|e| malformed_message(&e))?;
    json["of_a_later_version"] = 1.into();
    let removed = json.as_object_mut().and_then(|fields| fields.remove("on_replica_down"));
    assert!(removed.is_some());
    let decoded: Definition = read(&mut &encode(&(2_u8, json.to_string()))?[..])?;
    assert_eq!(decoded.table().as_deref(), Some(&table));
    Ok(())
}

#[test]
fn retired_variants_keep_their_positions() -> Result<()> {
    assert!(read::<Definition>(&mut &[1_u8, 0, 0][..]).is_err());
    assert_eq!(encode(&Definition::Unparsed(String::new()))?, [3, 0]);
    assert_eq!(encode(&Definition::Projected(ColumnMask::of([0, 2]), None))?, [4, 5, 0]);
    assert!(read::<SiteRequest<'_>>(&mut &[6_u8, 3, 0, 0][..]).is_err());
    assert_eq!(encode(&SiteRequest::SegmentUsage(SiteId(3)))?, [9, 3]);
    Ok(())
}

#[test]
fn lock_modes_keep_their_encoding() -> Result<()> {
    let modes = [LockMode::Shared, LockMode::Exclusive, LockMode::KeyShared, LockMode::NoKeyExclusive];
    assert_eq!(encode(&modes)?, [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn plan_of_release_0_5_is_read_and_declined() -> Result<()> {
    #[derive(Debug, PartialEq, Deserialize)]
    enum PlanOutcome {
        Declined,
        UnknownPlan,
    }

    // The variant, one replica, the ID, the plan, the arguments and NOWAIT.
    let parts: [&[u8]; 6] = [&[22], &[1, 3, 0x90, 3, 5, 0], &[9; 16], &[1, 2, 7, 8], &[1, 6], &[1, 1]];
    let request = parts.concat();
    let mut rest = request.as_slice();
    let Request::RunPlan(tables, plan) = read::<Request<'static>>(&mut rest)? else { panic!("wrong variant") };
    assert!(rest.is_empty());
    assert_eq!(encode(&tables)?, encode(&vec![replica_ref()])?);
    assert_eq!(plan.lock_wait, Some(LockWait::NoWait));

    // The outcome is followed by the reads, the locks and the counts.
    let response = encode(&DECLINED_PLAN)?;
    let mut rest = response.as_slice();
    let result: (PlanOutcome, Vec<u8>, Vec<u8>, Vec<u8>) = read(&mut rest)?;
    assert_eq!(result, (PlanOutcome::Declined, vec![], vec![], vec![]));
    assert!(rest.is_empty());
    Ok(())
}
