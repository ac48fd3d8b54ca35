//! Tests of moving replicas and marking them stale.

use super::*;

pub(super) fn begin(table: &str, fragment: &str, from: Option<&str>, to: &str) -> CatalogCommand {
    CatalogCommand::BeginMove {
        table: RelationName::public(table),
        fragment: fragment.into(),
        from: from.map(Into::into),
        to: to.into(),
    }
}

pub(super) fn promote(table: &str, fragment: &str, site: &str) -> CatalogCommand {
    CatalogCommand::PromoteReplica { table: RelationName::public(table), fragment: fragment.into(), site: site.into() }
}

fn cancel(table: &str, fragment: &str) -> CatalogCommand {
    CatalogCommand::CancelMove { table: RelationName::public(table), fragment: fragment.into() }
}

pub(super) fn mark_stale_command(site: &str) -> CatalogCommand {
    CatalogCommand::MarkSiteStale { site: site.into(), lost: false }
}

pub(super) fn rejoin(site: &str) -> CatalogCommand {
    CatalogCommand::Rejoin { site: site.into() }
}

/// Formats the replicas of a fragment as `serving | joining | stale`.
pub(super) fn replicas_of(script: &Script, table: &str, position: usize) -> String {
    let name = |id: &SiteId| script.catalog.sites[id].name.clone();
    let f = &script.table(table).fragments[position];
    let show = |sites: Vec<String>| sites.join(" ");
    format!(
        "{} | {} | {}",
        show(f.replicas.iter().map(name).collect()),
        show(f.joining.keys().map(name).collect()),
        show(f.stale_replicas.keys().map(name).collect())
    )
}

/// Creates a table with two fragments, on `bj` and `hk`, and a table derived from it.
pub(super) fn co_located_pair() -> Script {
    let mut script = Script::new();
    let mut users = table("users", "id integer key");
    users.sites = vec!["bj".into(), "hk".into()];
    script.create(users);
    let mut reads = table("reads", "rid integer key, id integer");
    reads.fragmentation = NewFragmentation::Derived { parent: "users".into(), column: "id".into() };
    script.create(reads);
    script
}

/// Creates a table with replicas on `bj` and `hk`.
pub(super) fn replicated_table(policy: OnReplicaDown) -> Script {
    let mut script = Script::new();
    let mut be_read = table("be_read", "id integer key, n integer unique");
    be_read.fragmentation = NewFragmentation::Replicated;
    be_read.sites = vec!["bj".into(), "hk".into()];
    be_read.on_replica_down = policy;
    script.create(be_read);
    script
}

#[test]
fn corresponding_fragments_move_together() {
    let mut script = co_located_pair();
    script.ok(begin("reads", "reads_0", None, "sh"));
    assert_eq!(replicas_of(&script, "users", 0), "bj | sh | ");
    assert_eq!(replicas_of(&script, "reads", 0), "bj | sh | ");
    assert_eq!(replicas_of(&script, "users", 1), "hk |  | ");
    assert!(script.error_of(begin("users", "users_0", None, "hk")).starts_with("55000"));
    assert!(script.error_of(CatalogCommand::DropSite { name: "sh".into() }).starts_with("2BP01"));
    script.ok(promote("users", "users_0", "sh"));
    assert_eq!(script.fragments("reads")[0], "reads_0 [0/2] @ sh");
    assert!(script.error_of(promote("users", "users_0", "sh")).starts_with("55000"));
    script.ok(begin("users", "users_0", Some("sh"), "bj"));
    script.ok(cancel("reads", "reads_0"));
    assert_eq!(replicas_of(&script, "users", 0), "sh |  | ");
    assert!(script.error_of(cancel("users", "users_0")).starts_with("55000"));
}

#[test]
fn rejects_invalid_moves() {
    let mut script = co_located_pair();
    for (command, state) in [
        (begin("users", "users_0", None, "bj"), "55000"),
        (begin("users", "users_0", Some("hk"), "sh"), "55000"),
        (begin("users", "users_0", None, "elsewhere"), "42704"),
        (begin("users", "users_9", None, "sh"), "42P01"),
    ] {
        assert!(
            script.error_of(command.clone()).starts_with(state),
            "{command:?}: {}",
            script.error_of(command.clone())
        );
    }
    // Foreign keys do not restrict moves, because they are enforced across sites.
    let mut parent = table("parent", "id integer key");
    parent.fragmentation = NewFragmentation::Replicated;
    parent.sites = vec!["bj".into(), "hk".into()];
    script.create(parent);
    let mut child = table("child", "id integer key, p integer");
    child.sites = vec!["bj".into(), "hk".into()];
    child.foreign_keys.push(NewForeignKey::new(vec!["p".into()], "parent".into()));
    script.create(child);
    assert!(script.error_of(begin("parent", "parent", None, "sh")).starts_with("22023"));
    script.ok(begin("parent", "parent", Some("hk"), "sh"));
    script.ok(begin("child", "child_0", None, "sh"));
}

#[test]
fn stale_replica_rejoins_and_is_promoted() {
    let mut script = replicated_table(OnReplicaDown::CatchUp);
    let serving = script.catalog.sites().named("hk").expect("hk").id;
    assert!(script.catalog.placement().can_mark_site_stale(serving, false));
    script.ok(mark_stale_command("hk"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj |  | hk");
    // The last serving replica cannot be marked stale.
    assert!(script.error_of(mark_stale_command("bj")).starts_with("55000"));
    assert!(script.error_of(mark_stale_command("hk")).starts_with("55000"));
    // While a replica is stale, the table can be dropped but not altered.
    let column = ObjectId::Column(script.table("be_read").id, ColumnId(2));
    let rename = |to: &str| CatalogCommand::Object(ObjectCommand::Rename { object: column.clone(), name: to.into() });
    assert!(script.error_of(rename("m")).starts_with("55000"));
    let truncate =
        CatalogCommand::Truncate { tables: vec!["be_read".into()], restart_identity: false, cascades: false };
    assert!(script.error_of(truncate).starts_with("55000"));
    let dropped = script.catalog.apply(&CatalogCommand::DropTable { name: "be_read".into(), cascade: false });
    assert!(dropped.is_ok());
    script.ok(rejoin("hk"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj | hk | ");
    assert!(script.error_of(rename("m")).starts_with("55000"));
    script.ok(mark_stale_command("hk"));
    script.ok(rejoin("hk"));
    let pending = script.table("be_read").fragments[0].joining[&serving];
    assert_eq!((pending.replaces, pending.stale, pending.since), (None, true, script.catalog.version));
    script.ok(promote("be_read", "be_read", "hk"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj hk |  | ");
    script.ok(rename("m"));
}

#[test]
fn marking_replica_stale_requires_catch_up_option() {
    let mut script = replicated_table(OnReplicaDown::Refuse);
    assert!(script.error_of(mark_stale_command("hk")).starts_with("55000"));
    let set =
        |policy| CatalogCommand::AlterTable { table: "be_read".into(), change: TableChange::SetOnReplicaDown(policy) };
    script.ok(set(OnReplicaDown::CatchUp));
    script.ok(mark_stale_command("hk"));
    script.ok(set(OnReplicaDown::Refuse));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj |  | hk");
}

#[test]
fn move_survives_outage_of_source_and_target() {
    let mut script = replicated_table(OnReplicaDown::CatchUp);
    script.ok(begin("be_read", "be_read", Some("hk"), "sh"));
    script.ok(mark_stale_command("sh"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj hk |  | sh");
    script.ok(rejoin("sh"));
    script.ok(mark_stale_command("hk"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj | sh | hk");
    script.ok(promote("be_read", "be_read", "sh"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj sh |  | ");
}

#[test]
fn lost_replica_is_rebuilt_on_another_site() {
    let mut script = replicated_table(OnReplicaDown::Refuse);
    assert!(script.error_of(begin("be_read", "be_read", Some("sh"), "sh")).starts_with("55000"));
    script.ok(CatalogCommand::MarkSiteStale { site: "hk".into(), lost: true });
    assert_eq!(replicas_of(&script, "be_read", 0), "bj |  | hk");
    script.ok(begin("be_read", "be_read", Some("hk"), "sh"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj | sh | hk");
    script.ok(promote("be_read", "be_read", "sh"));
    assert_eq!(replicas_of(&script, "be_read", 0), "bj sh |  | ");
    // The last serving replica cannot be marked stale.
    script.ok(CatalogCommand::MarkSiteStale { site: "sh".into(), lost: true });
    assert!(script.error_of(CatalogCommand::MarkSiteStale { site: "bj".into(), lost: true }).starts_with("55000"));
}

#[test]
fn reads_catalog_without_on_replica_down() {
    let script = co_located_pair();
    let mut stored = serde_json::to_value(&script.catalog).expect("the catalog should serialize");
    for table in stored["tables"].as_object_mut().expect("tables").values_mut() {
        table.as_object_mut().expect("a table should be a JSON object").remove("on_replica_down");
    }
    let read: Catalog = serde_json::from_value(stored).expect("the catalog should deserialize");
    assert_eq!(read, script.catalog);
}
