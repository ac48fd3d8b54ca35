//! Tests of replica groups: options, members, placement and implicit creation for quorum tables.

use super::*;
use std::time::Duration;

fn options(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn site(name: &str, engine: SiteEngine, pairs: &[(&str, &str)]) -> CatalogCommand {
    CatalogCommand::CreateSite { name: name.into(), engine, options: options(pairs) }
}

fn group(name: &str, members: &str) -> CatalogCommand {
    site(name, SiteEngine::Quorum, &[("members", members)])
}

fn set_members(group: &str, members: &str) -> CatalogCommand {
    CatalogCommand::AlterSite { name: group.into(), changes: vec![OptionChange::Set("members".into(), members.into())] }
}

fn drop_site(name: &str) -> CatalogCommand {
    CatalogCommand::DropSite { name: name.into() }
}

fn begin_move(table: &str, to: &str) -> CatalogCommand {
    CatalogCommand::BeginMove { table: RelationName::public(table), fragment: table.into(), from: None, to: to.into() }
}

/// Builds an unfragmented table with a replica on each of `sites`.
fn unfragmented(name: &str, sites: &[&str]) -> NewTable {
    on_sites(with_fragmentation(table(name, "id integer key"), NewFragmentation::Replicated), sites)
}

fn quorum(table: NewTable) -> NewTable {
    NewTable { replication: Replication::Quorum, ..table }
}

/// Creates the embedded sites `main`, `bj`, `hk` and `sh`, the MySQL sites `m1` to `m4`, and a group `g` of `m1` to
/// `m3`.
fn script_with_mysql_group() -> Script {
    let mut script = Script::new();
    for name in ["m1", "m2", "m3", "m4"] {
        script.ok(site(name, SiteEngine::Mysql, &[("url", &format!("mysql://app@{name}/shop"))]));
    }
    script.ok(group("g", "m1, m2, m3"));
    script
}

impl Script {
    /// Creates the groups that a command needs and then applies it, as a node does. Returns the number of groups
    /// created.
    #[track_caller]
    fn with_groups(&mut self, mut command: CatalogCommand) -> usize {
        let groups = allocate_to_groups(&self.catalog, &mut command).unwrap_or_else(|e| panic!("{e}"));
        let created = groups.len();
        groups.into_iter().chain([command]).for_each(|command| self.ok(command));
        created
    }

    #[track_caller]
    fn create_with_groups(&mut self, table: NewTable) -> usize {
        self.with_groups(CatalogCommand::CreateTable(Box::new(table)))
    }

    #[track_caller]
    fn group_allocation_error(&self, table: NewTable) -> String {
        match allocate_to_groups(&self.catalog, &mut CatalogCommand::CreateTable(Box::new(table))) {
            Ok(groups) => panic!("accepted: {groups:?}"),
            Err(e) => format!("{} {}", e.kind().sqlstate(), e.message()),
        }
    }
}

#[test]
fn options_have_defaults_and_units() -> Result<()> {
    let defaults = GroupOptions::parse(&options(&[("members", r#"A, "B", c"#)]))?;
    let members = vec!["a".into(), "B".into(), "c".into()];
    let failure_timeout = Duration::from_millis(600);
    let max_log = 1 << 30;
    assert_eq!(
        defaults,
        GroupOptions {
            members,
            quorum: Quorum::Majority,
            election: "seer".into(),
            failure_timeout,
            max_log,
            default_for: None
        }
    );
    assert_eq!(GroupOptions::format_members(defaults.members.iter().map(String::as_str)), r#"a, "B", c"#);

    let five = ("members", "a, b, c, d, e");
    let all = [five, ("failures", "2"), ("election", "Bully"), ("patience", "2 s"), ("max_log", "16MB")];
    let all = GroupOptions::parse(&options(&all))?;
    assert_eq!((all.quorum, all.election.as_str()), (Quorum::Cabinet { failures: 2 }, "bully"));
    assert_eq!((all.failure_timeout, all.max_log), (Duration::from_secs(2), 16 << 20));
    assert_eq!([Quorum::Majority, Quorum::Cabinet { failures: 1 }].map(|rule| rule.size(4)), [3, 2]);
    Ok(())
}

#[test]
fn rejects_invalid_group_options() {
    let script = Script::new();
    let four = ("members", "main, bj, hk, sh");
    for (pairs, expected) in [
        (&[][..], "option \"members\" is required"),
        (&[("members", "bj, hk")], "3 to 15 members, not 2"),
        (&[("members", "bj, hk, BJ")], "site \"bj\" is named more than once"),
        (&[("members", "bj, hk, ")], "option \"members\""),
        (&[four, ("url", "mysql://h/d")], "unrecognized site option \"url\""),
        (&[four, ("quorum", "all")], "option \"quorum\""),
        (&[four, ("quorum", "majority"), ("failures", "1")], "only valid with quorum 'cabinet'"),
        (&[four, ("failures", "0")], "option \"failures\""),
        (&[four, ("failures", "2")], "option \"failures\""),
        (&[four, ("election", "dice")], "option \"election\""),
        (&[four, ("patience", "600")], "option \"patience\""),
        (&[four, ("patience", "1ms")], "option \"patience\""),
        (&[four, ("max_log", "18446744073709551615GB")], "option \"max_log\""),
    ] {
        let error = script.error_of(site("g", SiteEngine::Quorum, pairs));
        assert!(error.starts_with("22023") && error.contains(expected), "{pairs:?}: {error}");
    }
}

#[test]
fn members_must_share_an_engine_and_be_on_different_nodes() {
    let mut script = script_with_mysql_group();
    assert!(script.error_of(group("h", "m1, m2, nowhere")).starts_with("42704"));
    assert_eq!(script.error_of(group("h", "m1, m2, bj")), "22023 members \"m1\" and \"bj\" use different engines");
    let nested = "22023 site \"g\" is a replica group and cannot be a member of another";
    assert_eq!(script.error_of(group("h", "g, m2, m3")), nested);
    assert_eq!(script.error_of(set_members("g", "m1, m2, g")), nested);
    for (name, node) in [("n1", "1"), ("n2", "2"), ("n2b", "2")] {
        script.ok(site(name, SiteEngine::Embedded, &[("node", node)]));
    }
    assert_eq!(script.error_of(group("h", "n1, n2, n2b")), "22023 members \"n2\" and \"n2b\" are on the same node");
    script.ok(site("n3", SiteEngine::Embedded, &[("node", "3")]));
    script.ok(group("h", "n1, n2, n3"));
    for (name, members) in [("g", "n1, n2, n3"), ("h", "m1, m2, m3")] {
        let expected = format!("22023 replica group \"{name}\" cannot change between embedded and external members");
        assert_eq!(script.error_of(set_members(name, members)), expected);
    }
}

#[test]
fn member_can_be_dropped_only_after_replacement() {
    let mut script = script_with_mysql_group();
    let member_error = "2BP01 cannot drop site \"m3\" because it is a member of replica group \"g\"";
    assert_eq!(script.error_of(drop_site("m3")), member_error);
    script.ok(set_members("g", "m1, m2, m4"));
    script.ok(drop_site("m3"));
    script.create(unfragmented("t", &["g"]));
    assert!(script.error_of(drop_site("g")).starts_with("2BP01"));
}

#[test]
fn move_between_overlapping_groups_replaces_fragment_id() {
    let step = |step| CatalogCommand::Repartition { table: RelationName::public("t"), step };
    let begin = |to: &str| {
        let operation = RepartitionOp::Move { fragment: "t".into(), to: to.into() };
        step(RepartitionStep::Begin { operation, by_load: false, down_sites: vec![] })
    };
    let mut script = script_with_mysql_group();
    script.ok(group("h", "m2, m3, m4"));
    script.create(unfragmented("t", &["g"]));
    let old = script.table("t").fragments[0].clone();
    assert_eq!(script.error_of(begin("g")), "55000 fragment \"t\" already has a replica on site \"g\"");
    script.ok(begin("h"));
    script.ok(step(RepartitionStep::Switch));
    let new = script.table("t").fragments[0].clone();
    assert!(new.id != old.id && new.name == old.name && new.bounds == old.bounds);
    assert_eq!(script.catalog.sites().name_of(new.replicas[0]), "h");

    script.ok(begin("g"));
    script.ok(drop_site("g"));
    assert!(script.table("t").target_fragments().is_empty(), "dropping the target site aborts the move");
}

#[test]
fn no_site_stores_a_fragment_twice() {
    let mut script = script_with_mysql_group();
    script.ok(group("h", "m2, m3, m4"));
    assert_eq!(
        script.create_error(unfragmented("t", &["g", "m1"])),
        "22023 site \"m1\" would store fragment \"t\" twice"
    );
    script.create(unfragmented("t", &["g"]));
    for to in ["m2", "h"] {
        assert_eq!(script.error_of(begin_move("t", to)), "22023 site \"m2\" would store fragment \"t\" twice");
    }
    script.ok(begin_move("t", "m4"));
    assert_eq!(script.error_of(set_members("g", "m1, m2, m4")), "22023 site \"m4\" would store fragment \"t\" twice");
}

#[test]
fn quorum_table_moves_only_between_groups() {
    let mut script = script_with_mysql_group();
    script.ok(group("h", "bj, hk, sh"));
    assert_eq!(script.create_with_groups(quorum(unfragmented("t", &["g"]))), 0);
    let error = "22023 table \"t\" has replication = 'quorum', but site \"main\" is not a replica group";
    assert_eq!(script.error_of(begin_move("t", "main")), error);
    script.ok(begin_move("t", "h"));
}

#[test]
fn table_on_group_members_can_be_adopted_only_once() {
    let mut script = script_with_mysql_group();
    script.ok(group("h", "bj, hk, sh"));
    let adopting = |name, site| NewTable { adopted: Some("shop.users".into()), ..unfragmented(name, &[site]) };
    assert!(script.create_error(adopting("users", "h")).starts_with("22023"));
    script.create(adopting("users", "g"));
    assert!(script.create_error(adopting("again", "m2")).starts_with("42P07"));
    script.create(adopting("other", "m4"));
}

#[test]
fn groups_are_created_round_robin_and_reused() {
    let mut script = Script::new();
    assert_eq!(script.create_with_groups(quorum(table("a", "id integer key"))), 4);
    assert_eq!(
        script.fragments("a"),
        [
            "a_0 [0/4] @ main_bj_hk_group",
            "a_1 [1/4] @ bj_hk_sh_group",
            "a_2 [2/4] @ hk_sh_main_group",
            "a_3 [3/4] @ sh_main_bj_group"
        ]
    );
    assert_eq!(script.create_with_groups(quorum(unfragmented("b", &["sh", "hk", "bj"]))), 0);
    assert_eq!(script.fragments("b"), ["b [all] @ bj_hk_sh_group"]);
    let bully = NewTable { group: options(&[("election", "bully")]), ..quorum(unfragmented("c", &["bj", "hk", "sh"])) };
    assert_eq!(script.create_with_groups(bully), 1);
    assert_eq!(script.fragments("c"), ["c [all] @ bj_hk_sh_group1"]);
    let derived = NewFragmentation::Derived { parent: "a".into(), column: "id".into() };
    assert_eq!(script.create_with_groups(quorum(with_fragmentation(table("d", "id integer key"), derived))), 0);
}

#[test]
fn the_sites_of_a_declared_fragment_become_a_group() {
    let mut script = script_with_mysql_group();
    script.create_with_groups(quorum(on_sites(
        with_fragmentation(table("t", "id integer key"), NewFragmentation::List("id".into())),
        &["g"],
    )));
    let fragment = |name: &str, bounds, sites: &[&str]| {
        let sites = sites.iter().map(|site| (*site).into()).collect();
        let fragment = NewFragment::new(name, bounds, sites);
        CatalogCommand::CreateFragment { table: "t".into(), fragment }
    };
    assert_eq!(script.with_groups(fragment("one", FragmentBounds::List(vec![Value::Int4(1)]), &[])), 0);
    assert_eq!(script.with_groups(fragment("rest", FragmentBounds::Default, &["bj", "hk", "sh"])), 1);
    assert_eq!(script.fragments("t"), ["one [list of 1] @ g", "rest [default] @ bj_hk_sh_group"]);
}

#[test]
fn rejects_invalid_group_allocation() {
    let script = script_with_mysql_group();
    let too_few = "22023 replication = 'quorum' requires 3 sites for this table, but found 2";
    assert_eq!(script.group_allocation_error(quorum(unfragmented("t", &["bj", "hk"]))), too_few);
    let unused_option_error =
        "22023 option \"failures\" only applies when replication = 'quorum' creates new replica groups";
    for table in [unfragmented("t", &["bj", "hk", "sh"]), quorum(unfragmented("t", &["g"]))] {
        assert_eq!(
            script.group_allocation_error(NewTable { group: options(&[("failures", "1")]), ..table }),
            unused_option_error
        );
    }
}

#[test]
fn format_4_is_written_only_while_there_is_a_group() {
    let mut script = Script::new();
    let before = script.catalog.format;
    script.ok(group("g", "bj, hk, sh"));
    assert!(before < 4 && script.catalog.format == 4);
    script.ok(drop_site("g"));
    assert_eq!(script.catalog.format, before);
}
