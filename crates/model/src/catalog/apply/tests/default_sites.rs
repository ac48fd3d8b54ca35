//! Tests of default site selection in a cluster whose nodes have several sites.

use super::*;

/// Creates a cluster with sites such as `a1` and `b2`. The digit is the node that hosts the site.
fn cluster(sites: &[&str]) -> Script {
    let mut script = Script { catalog: Catalog::initial() };
    for name in sites {
        let options = BTreeMap::from([(Site::NODE.to_owned(), name[1..].to_owned())]);
        script.ok(CatalogCommand::CreateSite { name: (*name).into(), engine: SiteEngine::Embedded, options });
    }
    script.ok(CatalogCommand::DropSite { name: "main".into() });
    script
}

fn three_nodes() -> Script {
    cluster(&["a1", "b1", "c2", "d3", "e2"])
}

fn unfragmented(name: &str, replication: Replication) -> NewTable {
    NewTable { replication, ..with_fragmentation(table(name, "id integer key"), NewFragmentation::Replicated) }
}

fn hashed(name: &str, replicas: u32) -> NewTable {
    NewTable { fragments: Some(2), replicas, ..table(name, "id integer key") }
}

fn leaderless(write_quorum: u32) -> Replication {
    Replication::Leaderless(Box::new(LeaderlessOptions { write_quorum, ..LeaderlessOptions::default() }))
}

#[test]
fn replicas_are_on_different_nodes() {
    let mut script = three_nodes();
    script.create(hashed("h", 2));
    assert_eq!(script.fragments("h"), ["h_0 [0/2] @ a1 c2", "h_1 [1/2] @ c2 d3"]);
    script.create(unfragmented("w", Replication::All));
    assert_eq!(script.fragments("w"), ["w [all] @ a1 c2 d3"]);
    script.create(unfragmented("l", leaderless(2)));
    assert_eq!(script.fragments("l"), ["l [all] @ a1 c2 d3"]);
    script.create(NewTable {
        replicas: 2,
        ..with_fragmentation(table("p", "id integer key"), NewFragmentation::List("id".into()))
    });
    script.ok(fragment("p", "rest", FragmentBounds::Default, &[]));
    assert_eq!(script.fragments("p"), ["rest [default] @ a1 c2"]);
}

#[test]
fn all_sites_are_used_without_replicas_or_with_too_few_nodes() {
    let mut script = three_nodes();
    script.create(hashed("one", 1));
    assert_eq!(script.fragments("one"), ["one_0 [0/2] @ a1", "one_1 [1/2] @ b1"]);
    script.create(hashed("four", 4));
    assert_eq!(script.fragments("four")[0], "four_0 [0/2] @ a1 b1 c2 d3");
    script.create(unfragmented("l", leaderless(4)));
    assert_eq!(script.fragments("l"), ["l [all] @ a1 b1 c2 d3 e2"]);
}

#[test]
fn a_replica_group_has_one_member_per_node() -> Result<()> {
    let mut script = three_nodes();
    for new in [unfragmented("w", Replication::Quorum), NewTable { replication: Replication::Quorum, ..hashed("h", 3) }]
    {
        let mut command = CatalogCommand::CreateTable(Box::new(new));
        let groups = allocate_to_groups(&script.catalog, &mut command)?;
        groups.into_iter().chain([command]).for_each(|command| script.ok(command));
    }
    assert_eq!(script.fragments("w"), ["w [all] @ a1_c2_d3_group"]);
    assert_eq!(script.fragments("h"), ["h_0 [0/2] @ a1_c2_d3_group", "h_1 [1/2] @ a1_c2_d3_group"]);

    let mut command = CatalogCommand::CreateTable(Box::new(unfragmented("w", Replication::Quorum)));
    let error = allocate_to_groups(&cluster(&["a1", "b1", "c2"]).catalog, &mut command).expect_err("only two nodes");
    assert_eq!(error.message(), "replication = 'quorum' requires 3 sites for this table, but found 2");
    Ok(())
}
