//! Tests of splits, merges and salted keys.

use super::*;

fn step(table: &str, step: RepartitionStep) -> CatalogCommand {
    CatalogCommand::Repartition { table: RelationName::public(table), step }
}

fn begin(table: &str, operation: RepartitionOp) -> CatalogCommand {
    step(table, RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] })
}

fn split(fragment: &str, split_key: Option<i32>) -> RepartitionOp {
    RepartitionOp::Split { fragment: fragment.into(), at: split_key.map(|split_key| vec![Value::Int4(split_key)]) }
}

fn merge(a: &str, b: &str) -> RepartitionOp {
    RepartitionOp::Merge(a.into(), b.into())
}

fn salt(key: i32, buckets: u32) -> RepartitionOp {
    RepartitionOp::Salt { key: vec![Value::Int4(key)], buckets }
}

impl Script {
    /// Runs a complete repartition of a table with two integer columns. Asserts that each affected row ends up in its
    /// target fragment and that no other row moves.
    #[track_caller]
    fn repartition(&mut self, name: &str, operation: RepartitionOp) {
        self.ok(begin(name, operation));
        let before = self.table(name).clone();
        self.ok(step(name, RepartitionStep::Switch));
        let after = self.table(name);
        for row in (-5..40).flat_map(|k| (0..20).map(move |n| [Value::Int4(k), Value::Int4(n)])) {
            let expected = match before.place(&row) {
                RowPlacement::Fragment(position) if before.repartition_of(position).is_some() => {
                    before.target_of(&row).map(|target_index| &before.target_fragments()[target_index])
                }
                RowPlacement::Fragment(position) => Some(&before.fragments[position]),
                _ => None,
            };
            let position = expected.and_then(|fragment| after.fragment_position(fragment.id));
            assert_eq!(position.is_some(), before.place(&row) != RowPlacement::Nowhere, "{row:?}");
            assert_eq!(after.place(&row), position.map_or(RowPlacement::Nowhere, RowPlacement::Fragment), "{row:?}");
            let domain = |n: usize| (after.columns[n].id, Domain::Values(vec![row[n].clone()]));
            assert_eq!(after.reduce(&[domain(0), domain(1)]), Vec::from_iter(position), "{row:?}");
            assert!(position.is_none_or(|position| after.reduce(&[domain(0)]).contains(&position)), "{row:?}");
        }
    }
}

fn hash_partitioned() -> Script {
    let mut script = Script::new();
    let carts =
        with_fragmentation(table("carts", "k integer key, n integer key"), NewFragmentation::Hash(vec!["k".into()]));
    script.create(NewTable { fragments: Some(3), ..on_sites(carts, &["bj", "hk"]) });
    script.create(derived(table("notes", "k integer, id integer key"), "carts", "k"));
    script
}

fn range_partitioned() -> Script {
    let mut script = Script::new();
    script.create(with_fragmentation(
        table("t", "k integer key, n integer key"),
        NewFragmentation::Range(vec!["k".into()]),
    ));
    script.ok(fragment("t", "high", range(20, 30), &["hk"]));
    script.ok(fragment("t", "low", range(0, 20), &["bj"]));
    script
}

#[test]
fn hash_split_and_merge_include_co_located_tables() {
    let mut s = hash_partitioned();
    s.repartition("carts", split("carts_2", None));
    let expected_fragments = ["notes_0 [0/3] @ bj", "notes_1 [1/3] @ hk", "notes_2 [2/6] @ bj", "notes_5 [5/6] @ hk"];
    assert_eq!(s.fragments("notes"), expected_fragments);
    assert_eq!(
        s.error_of(begin("carts", merge("carts_1", "carts_2"))),
        "22023 fragments \"carts_1\" and \"carts_2\" cannot be merged"
    );
    s.repartition("carts", merge("carts_5", "carts_2"));
    assert_eq!(s.fragments("carts"), hash_partitioned().fragments("carts"));
}

#[test]
fn split_of_declared_range_keeps_sites_and_registers_names() {
    let mut s = range_partitioned();
    for outside in [0, 20] {
        assert_eq!(
            s.error_of(begin("t", split("low", Some(outside)))),
            "22023 split key is out of range for fragment \"low\""
        );
    }
    s.repartition("t", split("low", Some(7)));
    assert_eq!(s.fragments("t"), ["high [range] @ hk", "low [range] @ bj", "t_2 [range] @ bj"]);
    assert!(s.error_of(begin("t", merge("low", "high"))).starts_with("22023"));
    s.repartition("t", merge("high", "t_2"));
    assert_eq!(s.catalog.fragment("t_2").map(|(t, position)| &t.fragments[position].bounds), Some(&range(7, 30)));
    assert!(s.catalog.fragment("high").is_none());
}

#[test]
fn salt_buckets_survive_split_of_their_fragment() {
    let mut s = range_partitioned();
    s.repartition("t", salt(9, 3));
    s.repartition("t", split("low", Some(7)));
    s.repartition("t", salt(9, 2));
    assert_eq!(
        s.fragments("t")[2..],
        ["t_bucket_0 [bucket 0/2] @ bj", "t_5 [range] @ bj", "t_bucket_1 [bucket 1/2] @ bj"]
    );
    assert_eq!(s.table("t").fragments.with_buckets(3), [2, 3, 4]);
    assert!(s.error_of(CatalogCommand::DropFragment { name: "t_5".into() }).starts_with("2BP01"));
    assert_eq!(s.catalog.format, 5);
    s.repartition("t", RepartitionOp::Unsalt(vec![Value::Int4(9)]));
    assert_eq!((s.fragments("t").len(), s.catalog.format), (3, 2));
}

#[test]
fn other_ddl_aborts_repartition() {
    let change = TableChange::SetDefault { column: "id".into(), default: Some("1".into()) };
    for command in [
        CatalogCommand::AlterTable { table: "notes".into(), change },
        CatalogCommand::Truncate { tables: vec!["carts".into()], restart_identity: false, cascades: false },
        CatalogCommand::CreateTable(Box::new(derived(table("more", "k integer key"), "notes", "k"))),
        CatalogCommand::CancelMove { table: "notes".into(), fragment: "notes_0".into() },
        drop("notes", false),
    ] {
        let mut s = hash_partitioned();
        s.ok(begin("carts", split("carts_0", None)));
        s.create(table("other", "id integer key"));
        assert_eq!((s.table("notes").target_fragments().len(), s.catalog.format), (2, 5));
        assert!(s.error_of(begin("carts", split("carts_1", None))).starts_with("55000"));
        s.ok(command);
        assert!(s.catalog.tables.values().all(|table| table.repartitioning.is_unused()));
    }
}

#[test]
fn repartition_state_is_serialized_only_when_used() -> serde_json::Result<()> {
    let mut s = hash_partitioned();
    assert!(!serde_json::to_string(&s.catalog)?.contains("splitting"));
    s.repartition("carts", salt(1, 2));
    s.ok(begin("carts", split("carts_0", None)));
    assert_eq!(serde_json::from_str::<Catalog>(&serde_json::to_string(&s.catalog)?)?, s.catalog);
    Ok(())
}
