//! Tests of the creation and invalidation of entry tables.

use super::default_groups::cluster;
use super::*;

impl Script {
    /// Applies a command as a node does.
    #[track_caller]
    fn run_at_node(&mut self, command: CatalogCommand) {
        let base = self.catalog.clone();
        self.ok(command.clone());
        self.catalog = self.catalog.clone().with_global_indexes(&base, &command).expect("few tables");
        self.assert_consistent();
        let entry_tables = self.catalog.tables.values().filter(|table| table.is_entry_table()).count();
        assert_eq!(entry_tables, self.catalog.global_index_states.len());
        assert_eq!(entry_tables, self.catalog.global_indexes().all().len());
    }

    /// Formats each global index as `name (columns) state`.
    fn global_indexes(&self) -> Vec<String> {
        let show = |entries: &EntryTable| {
            let columns: Vec<&str> = entries.stored.columns.iter().map(|column| column.name.as_str()).collect();
            let state = if entries.state.is_complete { "ready" } else { "building" };
            format!("{} ({}) {state}", entries.name(), columns.join(", "))
        };
        self.catalog.global_indexes().all().iter().map(show).collect()
    }
}

fn users() -> NewTable {
    NewTable { fragments: Some(3), ..table("users", "id integer key, email text unique, org integer, note text") }
}

fn create(table: NewTable) -> CatalogCommand {
    CatalogCommand::CreateTable(Box::new(table))
}

fn alter(change: TableChange) -> CatalogCommand {
    CatalogCommand::AlterTable { table: "users".into(), change }
}

fn set_global(index: &str, value: bool) -> CatalogCommand {
    let parameters = vec![(GLOBAL_PARAMETER.to_owned(), value.to_string())];
    alter(TableChange::SetIndexParameters { index: index.to_owned(), parameters })
}

#[test]
fn entry_tables_avoid_the_names_of_misnamed_indexes() {
    let first = &mut cluster(3);
    first.run_at_node(create(users()));
    let name = first.catalog.tables[&first.table("users").global_indexes[0].entries].name.clone();

    let mut table = users();
    table.uniques[0].name = Some(name.to_string());
    let script = &mut cluster(3);
    script.run_at_node(create(table));
    assert!(script.catalog.is_misnamed_part(&name));
    assert_eq!(script.global_indexes(), [format!("{name} (id, email) ready")]);
}

#[test]
fn unique_constraints_without_the_shard_key_become_global() {
    let by_org = with_fragmentation(users(), NewFragmentation::Hash(vec!["org".into()]));
    let cases = [
        (users(), vec!["users_email_key (id, email) ready"]),
        (by_org, vec!["users_pkey (id, org) ready", "users_email_key (id, email, org) ready"]),
        (NewTable { fragments: Some(1), ..users() }, vec![]),
        (on_sites(users(), &["n1", "n2"]), vec![]),
    ];
    for (table, expected) in cases {
        let script = &mut cluster(3);
        script.run_at_node(create(table));
        assert_eq!(script.global_indexes(), expected);
    }
}

#[test]
fn older_tables_get_global_indexes_only_on_request() {
    let script = &mut cluster(3);
    // Release 0.4.0 applied the command alone.
    script.ok(create(users()));
    script.run_at_node(alter(TableChange::SetAutoSplit(true)));
    script.run_at_node(CatalogCommand::Truncate {
        tables: vec!["users".into()],
        restart_identity: false,
        cascades: false,
    });
    assert!(script.global_indexes().is_empty());
    script.run_at_node(set_global("users_email_key", true));
    assert_eq!(script.global_indexes(), ["users_email_key (id, email) building"]);
    assert!(script.catalog.tags().tables(Tag::Format(12)).any(|table| table.name.as_str() == "users"));
    script.run_at_node(set_global("users_email_key", false));
    assert!(script.global_indexes().is_empty());
}

#[test]
fn entry_tables_are_replaced_when_rows_vanish_without_writes() {
    let script = &mut cluster(3);
    script.run_at_node(create(users()));
    let entry_table = |script: &Script| script.table("users").global_indexes[0].entries;
    let first = entry_table(script);
    script.run_at_node(alter(TableChange::DropColumn { name: "note".into(), cascade: false }));
    assert_eq!(entry_table(script), first);

    let table = script.catalog.tables[&first].name.clone();
    let fragment = format!("{table}_0");
    let options = BTreeMap::from([(Site::NODE.to_owned(), "4".to_owned())]);
    script.ok(CatalogCommand::CreateSite { name: "n4".into(), engine: SiteEngine::Embedded, options });
    let error = script.error_of(CatalogCommand::BeginMove { table, fragment, from: None, to: "n4".into() });
    assert!(error.starts_with("0A000 cannot store"), "{error}");

    script.run_at_node(CatalogCommand::Truncate {
        tables: vec!["users".into()],
        restart_identity: false,
        cascades: false,
    });
    assert_ne!(entry_table(script), first);
    assert_eq!(script.global_indexes(), ["users_email_key (id, email) ready"]);
    script.run_at_node(alter(TableChange::RebuildGlobalIndex(Some(IndexId(1)))));
    assert_eq!(script.global_indexes(), ["users_email_key (id, email) building"]);

    script.run_at_node(CatalogCommand::DropTable { name: "users".into(), cascade: false });
    assert!(script.catalog.tables.is_empty());
}
