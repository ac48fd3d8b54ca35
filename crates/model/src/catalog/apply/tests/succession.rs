//! Tests of splits, merges and salted keys.

use super::*;

fn step(table: &str, step: SuccessionStep) -> CatalogCommand {
    CatalogCommand::Succession { table: table.into(), step }
}

fn begin(table: &str, reshape: Reshape) -> CatalogCommand {
    step(table, SuccessionStep::Begin { reshape, by_load: false, down: vec![] })
}

fn split(fragment: &str, at: Option<i32>) -> Reshape {
    Reshape::Split { fragment: fragment.into(), at: at.map(|at| vec![Value::Int4(at)]) }
}

fn merge(a: &str, b: &str) -> Reshape {
    Reshape::Merge(a.into(), b.into())
}

fn salt(key: i32, buckets: u32) -> Reshape {
    Reshape::Salt { key: vec![Value::Int4(key)], buckets }
}

impl Script {
    /// Runs a complete repartition of a table with two integer columns. Asserts that each affected row ends up in its
    /// target fragment and that no other row moves.
    #[track_caller]
    fn reshape(&mut self, name: &str, reshape: Reshape) {
        self.ok(begin(name, reshape));
        let before = self.table(name).clone();
        self.ok(step(name, SuccessionStep::Switch));
        let after = self.table(name);
        for row in (-5..40).flat_map(|k| (0..20).map(move |n| [Value::Int4(k), Value::Int4(n)])) {
            let expected = match before.place(&row) {
                Place::Fragment(at) if before.succession_of(at).is_some() => {
                    before.heir_of(&row).map(|heir| &before.heirs()[heir])
                }
                Place::Fragment(at) => Some(&before.fragments[at]),
                _ => None,
            };
            let at = expected.and_then(|fragment| after.fragment_position(fragment.id));
            assert_eq!(at.is_some(), before.place(&row) != Place::Nowhere, "{row:?}");
            assert_eq!(after.place(&row), at.map_or(Place::Nowhere, Place::Fragment), "{row:?}");
            let domain = |n: usize| (after.columns[n].id, Domain::Values(vec![row[n].clone()]));
            assert_eq!(after.reduce(&[domain(0), domain(1)]), Vec::from_iter(at), "{row:?}");
            assert!(at.is_none_or(|at| after.reduce(&[domain(0)]).contains(&at)), "{row:?}");
        }
    }
}

fn hashed() -> Script {
    let mut script = Script::new();
    let carts = with(table("carts", "k integer key, n integer key"), NewFragmentation::Hash(vec!["k".into()]));
    script.create(NewTable { fragments: Some(3), ..at(carts, &["bj", "hk"]) });
    script.create(derived(table("notes", "k integer, id integer key"), "carts", "k"));
    script
}

fn ranged() -> Script {
    let mut script = Script::new();
    script.create(with(table("t", "k integer key, n integer key"), NewFragmentation::Range(vec!["k".into()])));
    script.ok(fragment("t", "high", range(20, 30), &["hk"]));
    script.ok(fragment("t", "low", range(0, 20), &["bj"]));
    script
}

#[test]
fn hashes_are_split_and_merged_with_what_lies_with_them() {
    let mut s = hashed();
    s.reshape("carts", split("carts_2", None));
    let heirs = ["notes_0 [0/3] @ bj", "notes_1 [1/3] @ hk", "notes_2 [2/6] @ bj", "notes_5 [5/6] @ hk"];
    assert_eq!(s.fragments("notes"), heirs);
    assert_eq!(
        s.refused(begin("carts", merge("carts_1", "carts_2"))),
        "22023 fragments \"carts_1\" and \"carts_2\" cannot be merged"
    );
    s.reshape("carts", merge("carts_5", "carts_2"));
    assert_eq!(s.fragments("carts"), hashed().fragments("carts"));
}

#[test]
fn declared_ranges_keep_their_sites_and_their_heirs_are_relations() {
    let mut s = ranged();
    for outside in [0, 20] {
        assert_eq!(
            s.refused(begin("t", split("low", Some(outside)))),
            "22023 split key is out of range for fragment \"low\""
        );
    }
    s.reshape("t", split("low", Some(7)));
    assert_eq!(s.fragments("t"), ["high [range] @ hk", "low [range] @ bj", "t_2 [range] @ bj"]);
    assert!(s.refused(begin("t", merge("low", "high"))).starts_with("22023"));
    s.reshape("t", merge("high", "t_2"));
    assert_eq!(s.catalog.fragment("t_2").map(|(t, at)| &t.fragments[at].bounds), Some(&range(7, 30)));
    assert!(s.catalog.fragment("high").is_none());
}

#[test]
fn a_salted_key_has_buckets_which_outlive_splits_of_its_fragment() {
    let mut s = ranged();
    s.reshape("t", salt(9, 3));
    s.reshape("t", split("low", Some(7)));
    s.reshape("t", salt(9, 2));
    assert_eq!(
        s.fragments("t")[2..],
        ["t_bucket_0 [bucket 0/2] @ bj", "t_5 [range] @ bj", "t_bucket_1 [bucket 1/2] @ bj"]
    );
    assert_eq!(s.table("t").fragments.with_buckets(3), [2, 3, 4]);
    assert!(s.refused(CatalogCommand::DropFragment { name: "t_5".into() }).starts_with("2BP01"));
    assert_eq!(s.catalog.format, 5);
    s.reshape("t", Reshape::Unsalt(vec![Value::Int4(9)]));
    assert_eq!((s.fragments("t").len(), s.catalog.format), (3, 2));
}

#[test]
fn another_change_of_a_table_gives_its_succession_up() {
    let rename = TableChange::RenameColumn { from: "id".into(), to: "number".into() };
    for command in [
        CatalogCommand::AlterTable { table: "notes".into(), change: rename },
        CatalogCommand::Truncate { tables: vec!["carts".into()], restart_identity: false },
        CatalogCommand::CreateTable(Box::new(derived(table("more", "k integer key"), "notes", "k"))),
        CatalogCommand::CancelMove { table: "notes".into(), fragment: "notes_0".into() },
        drop("notes", false),
    ] {
        let mut s = hashed();
        s.ok(begin("carts", split("carts_0", None)));
        s.create(table("other", "id integer key"));
        assert_eq!((s.table("notes").heirs().len(), s.catalog.format), (2, 5));
        assert!(s.refused(begin("carts", split("carts_1", None))).starts_with("55000"));
        s.ok(command);
        assert!(s.catalog.tables.values().all(|table| table.splitting.is_unused()));
    }
}

#[test]
fn a_catalog_without_any_of_this_is_stored_without_it() -> serde_json::Result<()> {
    let mut s = hashed();
    assert!(!serde_json::to_string(&s.catalog)?.contains("splitting"));
    s.reshape("carts", salt(1, 2));
    s.ok(begin("carts", split("carts_0", None)));
    assert_eq!(serde_json::from_str::<Catalog>(&serde_json::to_string(&s.catalog)?)?, s.catalog);
    Ok(())
}
