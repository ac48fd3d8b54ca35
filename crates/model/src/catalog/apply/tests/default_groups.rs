//! Tests of cluster settings, and of the placement of tables on default groups.

use super::*;

/// Creates a cluster that replicates by default. Its nodes have the sites `n1`, `n2` and so on.
pub(super) fn cluster(nodes: u16) -> Script {
    let mut script = Script { catalog: Catalog::initial() };
    for node in 1..=nodes {
        let options = BTreeMap::from([(Site::NODE.to_owned(), node.to_string())]);
        script.ok(CatalogCommand::CreateSite { name: format!("n{node}"), engine: SiteEngine::Embedded, options });
    }
    script.ok(CatalogCommand::DropSite { name: "main".into() });
    script.ok(CatalogCommand::SetClusterSettings(ClusterSettings::NEW_CLUSTER));
    let mut members: Vec<SiteId> = script.catalog.sites.keys().copied().collect();
    for node in 1..=nodes {
        script.ok(script.catalog.placement().create_default_group(NodeId(node), &members));
        members.rotate_left(1);
    }
    script
}

fn plain(name: &str) -> NewTable {
    NewTable { fragments: Some(3), ..table(name, "id integer key") }
}

fn sites(catalog: &Catalog, table: &Table) -> String {
    let names =
        |fragment: &Fragment| Vec::from_iter(fragment.replicas.iter().map(|site| catalog.sites().name_of(*site)));
    Vec::from_iter(table.fragments.iter().map(|fragment| names(fragment).join("+"))).join(" ")
}

fn placed(script: &mut Script, new: NewTable) -> String {
    let name = new.name.to_string();
    script.create(new);
    sites(&script.catalog, script.table(&name))
}

#[test]
fn only_tables_without_placement_options_use_default_groups() {
    let script = &mut cluster(3);
    assert_eq!(placed(script, plain("a")), "default_1 default_2 default_3");
    assert_eq!(placed(script, NewTable { has_explicit_replication: true, ..plain("b") }), "n1 n2 n3");
    assert_eq!(placed(script, NewTable { replicas: 2, ..plain("c") }), "n1+n2 n2+n3 n3+n1");
    assert_eq!(placed(script, NewTable { sites: vec!["n2".into()], ..plain("d") }), "n2 n2 n2");
    let quorum = NewTable { replication: Replication::Quorum, replicas: 3, ..plain("q") };
    assert!(!cluster(2).catalog.placement().places_on_default_groups(&quorum));
    assert_eq!(placed(script, quorum), "default_1 default_2 default_3");
    script.ok(CatalogCommand::CreateResponseTable);
    script.ok(CatalogCommand::CreateBlobs);
    for system_table in [RESPONSES_TABLE, BLOBS_TABLE] {
        assert_eq!(sites(&script.catalog, script.table(system_table)), "default_1");
    }
    let drained = ClusterSettings { drained_nodes: [NodeId(2)].into(), ..ClusterSettings::NEW_CLUSTER };
    script.ok(CatalogCommand::SetClusterSettings(drained));
    assert_eq!(placed(script, plain("e")), "default_1 default_3 default_1");
}

#[test]
fn partitions_follow_the_default_that_their_table_was_created_with() {
    let script = &mut cluster(2);
    script.create(with_fragmentation(table("p", "id integer key"), NewFragmentation::List("id".into())));
    script.ok(CatalogCommand::SetClusterSettings(ClusterSettings::default()));
    script.ok(fragment("p", "one", FragmentBounds::List(vec![Value::Int4(1)]), &["n2"]));
    script.ok(fragment("p", "rest", FragmentBounds::Default, &[]));
    assert_eq!(sites(&script.catalog, script.table("p")), "n2 default_2");
    assert_eq!(placed(script, plain("t")), "n1 n2 n1");
}

#[test]
fn table_is_rejected_rather_than_unreplicated_without_default_groups() {
    let mut script = cluster(1);
    let second = script.catalog.placement().create_default_group(NodeId(1), &script.catalog.sites().embedded());
    assert_eq!(script.error_of(second), "42710 node 1 already has default replica group \"default_1\"");
    script.ok(CatalogCommand::DropSite { name: "default_1".into() });
    assert_eq!(script.create_error(plain("t")), "55000 there is no default replica group");
    assert_eq!(script.catalog.format, 12);
    let together = ClusterSettings { default_layout: DefaultLayout::Together, ..ClusterSettings::default() };
    script.ok(CatalogCommand::SetClusterSettings(together));
    assert_eq!(script.catalog.format, 11);
    let replicated = ClusterSettings { default_replication: DefaultReplication::Quorum, ..ClusterSettings::default() };
    script.ok(CatalogCommand::SetClusterSettings(replicated));
    assert_eq!(script.catalog.format, CLUSTER_SETTINGS_FORMAT);
    script.ok(CatalogCommand::SetClusterSettings(ClusterSettings::default()));
    assert_eq!(script.catalog.format, 2);
}

#[test]
fn layout_changes_keep_the_default_unless_they_contradict_it() -> Result<()> {
    let none = LayoutRequest::default;
    let spread = "default_1 default_2 default_3";
    let election = BTreeMap::from([("election".to_owned(), "raft".to_owned())]);
    for (name, request, expected) in [
        ("t", LayoutRequest { fragments: Some(2), ..none() }, "default_1 default_2"),
        ("t", LayoutRequest { replicas: Some(3), replication: Some(Replication::Quorum), ..none() }, spread),
        ("t", LayoutRequest { replicas: Some(1), ..none() }, "n1 n2 n3"),
        ("t", LayoutRequest { sites: vec!["n3".into()], ..none() }, "n3 n3 n3"),
        ("t", LayoutRequest { replication: Some(Replication::All), ..none() }, "n1+n2+n3 n2+n3+n1 n3+n1+n2"),
        ("t", LayoutRequest { fragments: Some(1), group: election, ..none() }, "n1_n2_n3_group"),
        ("pinned", LayoutRequest { on_default_groups: true, ..none() }, spread),
    ] {
        let mut script = cluster(3);
        script.create(plain("t"));
        script.create(NewTable { sites: vec!["n1".into()], ..plain("pinned") });
        let mut command = CatalogCommand::Layout { table: name.into(), step: LayoutStep::Begin(Box::new(request)) };
        let groups = allocate_to_groups(&script.catalog, &mut command)?;
        groups.into_iter().chain([command]).for_each(|command| script.ok(command));
        let table = script.table(name);
        assert_eq!(sites(&script.catalog, &table.with_target_layout()), expected);
        let is_default = table.target_layout().is_some_and(|layout| layout.allocation.on_default_groups);
        assert_eq!(is_default, expected.starts_with("default"), "{expected}");
    }
    Ok(())
}

fn without_options(name: &str) -> NewTable {
    NewTable { may_start_unspread: true, ..plain(name) }
}

#[test]
fn new_tables_join_the_unspread_tables_of_their_database() {
    let script = &mut cluster(3);
    let drained = ClusterSettings { drained_nodes: [NodeId(1)].into(), ..ClusterSettings::NEW_CLUSTER };
    script.ok(CatalogCommand::SetClusterSettings(drained));
    assert_eq!(placed(script, without_options("a")), "default_2");
    script.ok(CatalogCommand::SetClusterSettings(ClusterSettings::NEW_CLUSTER));
    assert_eq!(placed(script, without_options("b")), "default_2");
    for (fragment, expected) in [("a_0", true), ("a_11", true), ("a_12", false), ("a_01", false), ("a", false)] {
        assert_eq!(script.catalog.placement().unspread_table_of(None, fragment).is_some(), expected, "{fragment}");
    }
}

#[test]
fn unspread_table_ends_a_layout_change_as_a_spread_one_would() {
    let none = LayoutRequest::default;
    for (request, fragments, may_spread) in [
        (LayoutRequest::spreading(SpreadCause::Automatic), 12, false),
        (LayoutRequest { replicas: Some(1), ..none() }, 12, false),
        (LayoutRequest { fragmentation: Some(NewFragmentation::Hash(vec!["id".into()])), ..none() }, 12, false),
        (LayoutRequest { fragments: Some(1), ..none() }, 1, false),
        (LayoutRequest { on_default_groups: true, ..none() }, 1, true),
    ] {
        let mut script = cluster(3);
        script.create(without_options("t"));
        script.ok(CatalogCommand::Layout { table: "t".into(), step: LayoutStep::Begin(Box::new(request)) });
        let table = script.table("t");
        assert_eq!(table.with_target_layout().fragments.len(), fragments);
        assert_eq!(table.target_layout().map(|layout| layout.allocation.may_spread), Some(may_spread));
    }
}

#[test]
fn restore_uses_the_default_groups_of_the_target() -> Result<()> {
    let mut source = cluster(3);
    source.create(plain("t"));
    let targets = [(cluster(2).catalog, "default_1 default_2 default_1"), (Catalog::initial(), "main main main")];
    for (target, expected) in targets {
        let plan = RestorePlan::new(source.catalog.clone(), RestoreScope::Cluster, &target, &SiteMapping::default())?;
        assert_eq!(Vec::from_iter(plan.tables().map(|table| sites(&target, table))), [expected]);
    }
    Ok(())
}

#[test]
fn size_spreads_tables_on_three_nodes_only_if_it_is_stored() -> serde_json::Result<()> {
    let default = Some(SpreadThreshold::DEFAULT_BYTES);
    // All forms but the first are also those of release 0.4.0.
    for (stored, on_three_nodes, on_four_nodes) in [
        (r#"{"spread_threshold":"auto"}"#, None, default),
        ("{}", default, default),
        (r#"{"spread_threshold":500}"#, Some(500), Some(500)),
        (r#"{"spread_threshold":null}"#, None, None),
    ] {
        let settings: ClusterSettings = serde_json::from_str(stored)?;
        assert_eq!([3, 4].map(|nodes| settings.spread_size(nodes)), [on_three_nodes, on_four_nodes], "{stored}");
        let original: serde_json::Value = serde_json::from_str(stored)?;
        assert_eq!(serde_json::to_value(&settings)?.get("spread_threshold"), original.get("spread_threshold"));
    }
    assert_eq!([3, 4].map(|nodes| cluster(nodes).catalog.placement().spread_size()), [None, default]);
    Ok(())
}

#[test]
fn changed_split_threshold_or_copy_rate_limit_needs_format_13() {
    let script = &mut cluster(3);
    for (settings, format) in [
        (ClusterSettings { split_threshold: None, ..ClusterSettings::NEW_CLUSTER }, 13),
        (ClusterSettings { copy_rate_limit: None, ..ClusterSettings::NEW_CLUSTER }, 13),
        (ClusterSettings::NEW_CLUSTER, 12),
    ] {
        script.ok(CatalogCommand::SetClusterSettings(settings));
        assert_eq!(script.catalog.format, format);
    }
}

#[test]
fn settings_accept_their_own_text_and_reject_invalid_values() -> Result<()> {
    let unusual = ClusterSettings {
        default_replicas: 5,
        spread_threshold: SpreadThreshold::Size(1536 << 10),
        replace_after: Some(std::time::Duration::from_millis(1500)),
        max_concurrent_repairs: 7,
        split_threshold: None,
        copy_rate_limit: None,
        drained_nodes: [NodeId(2), NodeId(5)].into(),
        primary_region: Some("eu-west".to_owned()),
        ..ClusterSettings::default()
    };
    let mut settings = ClusterSettings::default();
    for expected in [unusual, ClusterSettings::NEW_CLUSTER, ClusterSettings::default()] {
        for setting in ClusterSetting::ALL {
            setting.set(&mut settings, &setting.get(&expected))?;
            for invalid in ["-1", "very many", "1,,2"] {
                assert!(setting.set(&mut settings, invalid).is_err(), "{} = {invalid}", setting.name);
            }
        }
        assert_eq!(settings, expected);
    }
    Ok(())
}
