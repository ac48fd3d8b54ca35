//! Tests of data loss on a site and of the recovery from it.

use super::replica_moves::{
    begin, co_located_pair, mark_stale_command, promote, rejoin, replicas_of, replicated_table,
};
use super::*;

fn lose_site_command(site: &str) -> CatalogCommand {
    CatalogCommand::MarkSiteDataLost { site: site.into() }
}

fn accept_loss_command(table: &str, fragment: &str, site: &str) -> CatalogCommand {
    CatalogCommand::AcceptLoss { table: RelationName::public(table), fragment: fragment.into(), site: site.into() }
}

fn rebuild(site: &str) -> CatalogCommand {
    CatalogCommand::RebuildReplica { table: "be_read".into(), fragment: "be_read".into(), site: site.into() }
}

fn tables_with_lost_fragments(script: &Script) -> Vec<String> {
    script.catalog.placement().lost_fragments().map(|(table, _)| table.name.to_string()).collect()
}

#[test]
fn lost_replica_catches_up_regardless_of_table_option() {
    let mut script = replicated_table(OnReplicaDown::Refuse);
    script.ok(lose_site_command("bj"));
    assert_eq!(
        (replicas_of(&script, "be_read", 0).as_str(), tables_with_lost_fragments(&script).len()),
        ("hk |  | bj", 0)
    );
    assert!(script.catalog.format < 6, "older releases can still open the catalog");
    script.ok(rejoin("bj"));
    script.ok(promote("be_read", "be_read", "bj"));
    assert_eq!(replicas_of(&script, "be_read", 0), "hk bj |  | ");
}

#[test]
fn lost_fragment_blocks_rejoin_until_loss_is_accepted() {
    let mut script = replicated_table(OnReplicaDown::CatchUp);
    script.ok(mark_stale_command("hk"));
    script.ok(rejoin("hk"));
    script.ok(lose_site_command("bj"));
    assert_eq!((replicas_of(&script, "be_read", 0).as_str(), script.catalog.format), ("bj |  | hk", 6));
    assert!(script.error_of(rejoin("hk")).starts_with("55000"));
    assert!(script.error_of(accept_loss_command("be_read", "be_read", "sh")).starts_with("55000"));
    script.ok(accept_loss_command("be_read", "be_read", "hk"));
    assert_eq!(
        (replicas_of(&script, "be_read", 0).as_str(), tables_with_lost_fragments(&script).len()),
        ("hk |  | bj", 0)
    );
    assert!(script.error_of(accept_loss_command("be_read", "be_read", "hk")).starts_with("55000"));
}

#[test]
fn co_located_fragments_are_lost_and_accepted_together() {
    let mut script = co_located_pair();
    let name = script.table("users").fragments[0].name.clone();
    script.ok(lose_site_command("bj"));
    assert_eq!(tables_with_lost_fragments(&script), ["users", "reads"]);
    assert!(script.error_of(begin("users", &name, None, "sh")).starts_with("XX001"));
    let mut child = table("likes", "lid integer key, id integer");
    child.fragmentation = NewFragmentation::Derived { parent: "users".into(), column: "id".into() };
    assert!(script.error_of(CatalogCommand::CreateTable(Box::new(child))).starts_with("XX001"));
    script.ok(accept_loss_command("users", &name, "bj"));
    assert!(tables_with_lost_fragments(&script).is_empty());
}

#[test]
fn the_target_of_an_interrupted_move_can_be_kept() {
    let mut script = co_located_pair();
    let name = script.table("users").fragments[0].name.clone();
    script.ok(begin("users", &name, None, "sh"));
    script.ok(lose_site_command("bj"));
    assert_eq!(replicas_of(&script, "reads", 0), "bj |  | sh");
    script.ok(accept_loss_command("users", &name, "sh"));
    assert_eq!(replicas_of(&script, "reads", 0), "sh |  | ");
}

#[test]
fn the_last_serving_replica_is_not_rebuilt() {
    let mut script = replicated_table(OnReplicaDown::Refuse);
    assert!(script.error_of(rebuild("sh")).starts_with("55000"));
    script.ok(rebuild("bj"));
    assert_eq!(replicas_of(&script, "be_read", 0), "hk |  | bj");
    assert!(script.error_of(rebuild("hk")).starts_with("55000"));
}
