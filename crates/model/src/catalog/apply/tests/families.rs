//! Tests of the shard keys that Atoll may choose, and of the families that keep their values together.

use super::default_groups::cluster;
use super::*;

fn unspread(name: &str, columns: &str) -> NewTable {
    NewTable { may_start_unspread: true, ..table(name, columns) }
}

/// Formats the pairs of related candidates of two tables.
fn related_keys(a: NewTable, b: NewTable) -> Vec<String> {
    let mut script = cluster(3);
    let names = [a.name.to_string(), b.name.to_string()];
    script.create(a);
    script.create(b);
    let [left, right] = names.map(|name| script.catalog.shard_keys().candidates(script.table(&name)));
    let columns = |key: ShardKey<'_>| key.table.column_names(key.columns).join(" ");
    let mut related = vec![];
    for a in left {
        for b in right.iter().copied() {
            assert_eq!(a.is_related_to(b), b.is_related_to(a));
            related.extend(a.is_related_to(b).then(|| format!("{} = {}", columns(a), columns(b))));
        }
    }
    related
}

#[test]
fn keys_are_related_by_their_names() {
    let cases: [(&str, &str, &[&str]); 9] = [
        ("id integer key", "company_id bigint key, id integer key", &["id = company_id"]),
        ("id integer key", "person_id integer key, id integer key", &[]),
        ("id integer key", "company_id text key, id integer key", &[]),
        ("code text key", "code text key", &[]),
        ("w_id integer key", "d_w_id integer key, d_id integer key", &["w_id = d_w_id"]),
        ("i_id integer key", "s_w_id integer key, s_i_id integer key", &[]),
        ("tenant integer key, id integer key", "tenant integer key, id integer key", &["tenant = tenant"]),
        (
            "t_org integer key, id integer key",
            "u_org integer key, company_id integer key, n integer key",
            &["t_org = u_org", "t_org id = u_org company_id"],
        ),
        ("day date key, id integer key", "day date key, n integer key", &[]),
    ];
    for (a, b, expected) in cases {
        assert_eq!(related_keys(unspread("companies", a), unspread("other", b)), expected, "{a}; {b}");
    }
}

#[test]
fn foreign_key_relates_a_prefix_of_the_primary_key_or_a_table_without_one() {
    let cases: [(&str, &[&str]); 3] = [
        ("owner integer key, n integer key", &["id = owner"]),
        ("n integer key, owner integer", &[]),
        ("n integer, owner integer", &["id = owner"]),
    ];
    for (columns, expected) in cases {
        let child = with_foreign_key(unspread("child", columns), new_foreign_key(&["owner"], "parent", &[]));
        assert_eq!(related_keys(unspread("parent", "id integer key"), child), expected, "{columns}");
    }
    let pinned = table("pinned", "tenant integer key, id integer key");
    assert!(related_keys(pinned, unspread("other", "tenant integer key, id integer key")).is_empty());
}

const MEMBERS: [&str; 3] = ["a", "b", "c"];

/// Returns a cluster with a family that is sharded by `tenant`, in four fragments.
fn family() -> Result<Script> {
    let mut script = cluster(3);
    let groups = script.catalog.placement().groups_for_new_fragments()?;
    let bounds = (0..4).map(|remainder| hash(4, remainder));
    let fragments: Vec<_> = bounds.zip(groups.into_iter().cycle()).collect();
    for name in MEMBERS {
        script.create(unspread(name, "tenant integer key, id integer key"));
        let key = script.table(name).key[..1].to_vec();
        let plan = Some(SpreadPlan { key, family: script.table("a").id, fragments: fragments.clone() });
        let request = LayoutRequest { plan, ..LayoutRequest::spreading(SpreadCause::Automatic) };
        script.ok(CatalogCommand::Layout { table: name.into(), step: LayoutStep::Begin(Box::new(request)) });
        script.ok(CatalogCommand::Repartition { table: name.into(), step: RepartitionStep::Switch });
    }
    Ok(script)
}

fn run(script: &mut Script, table: &str, operation: RepartitionOp) {
    for step in [RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] }, RepartitionStep::Switch] {
        script.ok(CatalogCommand::Repartition { table: RelationName::public(table), step });
    }
}

/// Returns the groups of a hundred tenants.
fn groups_of_tenants(script: &Script, table: &str) -> Vec<SiteId> {
    let table = script.table(table);
    let positions = (0..100).filter_map(|tenant| table.place_key(&[&Value::Int4(tenant)]));
    positions.map(|position| table.fragments[position].replicas[0]).collect()
}

/// Runs the realignments until there is none, and returns their number.
fn realign(script: &mut Script) -> usize {
    for steps in 0..50 {
        let next = script.catalog.families().all().into_values().flat_map(|family| family.realignments()).next();
        let Some((table, operation)) = next.map(|step| (step.table.name.to_string(), step.operation)) else {
            return steps;
        };
        run(script, &table, operation);
    }
    panic!("the family does not settle");
}

#[test]
fn family_follows_the_moves_splits_and_merges_of_any_table() -> Result<()> {
    let script = &mut family()?;
    assert_eq!(realign(script), 0);
    let split = |fragment: &str| RepartitionOp::Split { fragment: fragment.into(), at: None };
    for (table, operation) in [
        ("a", RepartitionOp::Move { fragment: "a_1".into(), to: "default_3".into() }),
        ("b", split("b_0")),
        ("c", split("c_4")),
        ("a", RepartitionOp::Merge("a_4".into(), "a_12".into())),
        ("b", RepartitionOp::Move { fragment: "b_2".into(), to: "default_2".into() }),
    ] {
        run(script, table, operation.clone());
        let expected = groups_of_tenants(script, table);
        assert_eq!((expected.len(), realign(script)), (100, 2), "{operation:?}");
        assert_eq!(MEMBERS.map(|name| groups_of_tenants(script, name) == expected), [true; 3], "{operation:?}");
    }

    // A table that has fallen behind by several steps still ends up with the others.
    for fragment in ["a_3", "a_7", "a_3"] {
        run(script, "a", split(fragment));
    }
    realign(script);
    let expected = groups_of_tenants(script, "a");
    assert_eq!(MEMBERS.map(|name| groups_of_tenants(script, name) == expected), [true; 3]);
    Ok(())
}

#[test]
fn table_leaves_its_family_when_a_statement_chooses_its_layout() -> Result<()> {
    let script = &mut family()?;
    let request = LayoutRequest { fragments: Some(2), ..LayoutRequest::default() };
    script.ok(CatalogCommand::Layout { table: "b".into(), step: LayoutStep::Begin(Box::new(request)) });
    script.ok(CatalogCommand::Repartition { table: "b".into(), step: RepartitionStep::Switch });
    assert_eq!(MEMBERS.map(|name| script.catalog.families().member(script.table(name)).is_some()), [true, false, true]);
    assert_eq!(realign(script), 0);
    Ok(())
}
