//! Tests of a standby that follows the catalogs of its primary.

use super::default_groups::cluster;
use super::*;

impl Script {
    /// Follows a primary as a node does.
    #[track_caller]
    fn follow(&mut self, primary: &Script, removed: &RemovedRows) -> Vec<(String, Vec<usize>)> {
        let base = self.catalog.clone();
        let plan = Follow::new(&primary.catalog, &base, &SiteMapping::default(), removed).expect("no site is mapped");
        let command = CatalogCommand::Follow(plan.into());
        let next = base.apply(&command).and_then(|next| next.with_global_indexes(&base, &command));
        self.catalog = next.expect("the standby should follow");
        self.assert_consistent();
        let displaced = removed.displaced(&base, &self.catalog).into_iter();
        displaced.map(|(table, positions)| (table.name.to_string(), positions)).collect()
    }

    fn fragment_ids(&self, table: &str) -> Vec<FragmentId> {
        self.table(table).fragments.iter().map(|fragment| fragment.id).collect()
    }
}

fn users() -> NewTable {
    NewTable { fragments: Some(3), ..table("users", "id integer key, email text unique") }
}

#[test]
fn own_objects_give_way_to_those_of_the_primary() {
    let mut primary = Script::new();
    let mut standby = cluster(3);
    primary.create(users());
    standby.follow(&primary, &RemovedRows::default());
    let entries = standby.table("users").global_indexes[0].entries;
    let fragments = standby.fragment_ids("users");
    assert!(fragments[0].0 > primary.catalog.next_id());

    for (name, id) in [("first", fragments[0].0), ("second", entries.0)] {
        primary.catalog = primary.catalog.clone().with_next_id(id);
        primary.ok(CatalogCommand::CreateSequence(sequence(name)));
    }
    assert_eq!(standby.follow(&primary, &RemovedRows::default()), []);
    assert_eq!(standby.catalog.relation_name(entries), Some(&RelationName::public("second")));
    assert_ne!(standby.table("users").global_indexes[0].entries, entries);
    assert_eq!(standby.fragment_ids("users"), fragments);
    assert!(standby.catalog.placement().fragment_by_oid(fragments[0].0).is_none());
}

#[test]
fn both_clusters_keep_their_fragments_across_switchovers() {
    let mut primary = Script::new();
    let mut standby = cluster(3);
    primary.create(users());
    primary.create(derived(table("orders", "id integer key, buyer integer"), "users", "buyer"));
    standby.follow(&primary, &RemovedRows::default());
    for round in 0..4 {
        std::mem::swap(&mut primary, &mut standby);
        let kept = [standby.fragment_ids("users"), standby.fragment_ids("orders")];
        let name = format!("added_{round}");
        primary.create(table(&name, "id integer key"));
        assert!(primary.table(&name).id.0 >= standby.catalog.next_id());
        assert_eq!(standby.follow(&primary, &RemovedRows::default()), []);
        assert_eq!([standby.fragment_ids("users"), standby.fragment_ids("orders")], kept);

        let before = standby.catalog.clone();
        standby.follow(&primary, &RemovedRows::default());
        assert_eq!(standby.catalog.tables.changes_since(&before.tables).count(), 0);
    }
}

#[test]
fn only_removed_partitions_lose_their_rows() {
    let mut primary = Script::new();
    let mut standby = Script::new();
    primary.create(with_fragmentation(table("sales", "region text"), NewFragmentation::List("region".into())));
    primary.ok(fragment("sales", "north", list(&["n"]), &[]));
    primary.ok(fragment("sales", "south", list(&["s"]), &[]));
    primary.ok(fragment("sales", "rest", FragmentBounds::Default, &[]));
    standby.follow(&primary, &RemovedRows::default());
    let before = standby.fragment_ids("sales");

    let sales = primary.table("sales");
    let removed = RemovedRows { partitions: vec![(sales.id, sales.partition_bounds(Some(0)))], ..Default::default() };
    primary.ok(CatalogCommand::DropFragment { name: RelationName::public("north") });
    // The default partition has other bounds, so its rows move.
    assert_eq!(standby.follow(&primary, &removed), [("sales".to_owned(), vec![2])]);
    assert_eq!(standby.fragment_ids("sales")[0], before[1]);
    assert_eq!(standby.table("sales").fragments[0].oid(), primary.table("sales").fragments[0].oid());
}
