//! Tests every table option with the example in its definition, so a new option needs no change here.

use super::dumps::{atoll_dump, restore};
use crate::services::kafka;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use atoll_model::table_options::{Alteration, Scope, TABLE_OPTIONS, TableOption};
use std::collections::BTreeSet;

/// Creates the sites and the table that the examples refer to.
fn set_up(client: &mut Client) {
    run(client, "CREATE SITE a; CREATE SITE b; CREATE SITE c; CREATE SITE d");
    run(client, "CREATE TABLE users (id int PRIMARY KEY) WITH (fragments = 2)");
}

/// Returns all options but those about regions, which `cluster/regional_tables.rs` tests.
fn standalone_options() -> impl Iterator<Item = &'static TableOption> {
    TABLE_OPTIONS.iter().filter(|option| !matches!(option.name, "region" | "region_column" | "survive"))
}

/// A relation that accepts an option.
struct Relation {
    option: &'static TableOption,
    kind: &'static str,
    name: String,
}

impl Relation {
    fn new(option: &'static TableOption) -> Relation {
        let kind = match option.scopes[0] {
            Scope::Table | Scope::LeaderlessTable | Scope::Partition => "TABLE",
            Scope::Topic | Scope::KafkaTopic => "TOPIC",
            Scope::MaterializedView => "MATERIALIZED VIEW",
        };
        Relation { option, kind, name: format!("with_{}", option.name) }
    }

    fn example(&self) -> String {
        format!("{} = {}", self.option.name, self.option.example)
    }

    /// Returns the example and the options that it needs.
    fn whole_example(&self) -> String {
        self.option.example_needs.iter().fold(self.example(), |options, other| format!("{options}, {other}"))
    }

    fn create(&self, client: &mut Client, options: &str) {
        let name = &self.name;
        let with = if options.is_empty() { String::new() } else { format!("WITH ({options})") };
        let table = format!("CREATE TABLE {name} (id int PRIMARY KEY, uid int, created date)");
        let statement = match self.option.scopes[0] {
            Scope::Table | Scope::LeaderlessTable => format!("{table} {with}"),
            Scope::Partition => {
                format!("{table} PARTITION BY LIST (id); CREATE TABLE {name}_all PARTITION OF {name} DEFAULT {with}")
            }
            Scope::Topic => format!("CREATE TOPIC {name} (n int) {with}"),
            Scope::KafkaTopic => format!("CREATE TOPIC {name} (n int) {with} TABLESPACE bus"),
            Scope::MaterializedView => format!("CREATE MATERIALIZED VIEW {name} {with} AS SELECT id FROM users"),
        };
        run(client, &statement);
    }

    fn alter(&self, action: &str) -> String {
        format!("ALTER {} {} {action}", self.kind, self.name)
    }

    fn remove(&self, client: &mut Client) {
        run(client, &format!("DROP {} {}", self.kind, self.name));
    }

    fn definition(&self, client: &mut Client) -> String {
        rows(client, &format!("SHOW CREATE {} {}", self.kind, self.name)).concat()
    }

    /// Returns true if the definition has the example, or that of one of the relation's replica groups.
    fn shows_example(&self, client: &mut Client) -> bool {
        let query = format!(
            "SELECT statement FROM atoll.definitions, atoll.replicas
             WHERE table_name = '{}' AND starts_with(statement, 'CREATE SITE IF NOT EXISTS ' || site || ' ')",
            self.name
        );
        let site_option = format!("{} {}", self.option.name, self.option.example);
        self.definition(client).contains(&self.example()) || rows(client, &query).concat().contains(&site_option)
    }
}

#[test]
fn every_option_survives_show_create_and_a_dump() {
    let (broker, source, mut client) = kafka::start(1);
    set_up(&mut client);
    let relations: Vec<Relation> = standalone_options().map(Relation::new).collect();
    for relation in &relations {
        relation.create(&mut client, &relation.whole_example());
        let definition = relation.definition(&mut client);
        assert!(relation.shows_example(&mut client), "{definition}");

        relation.remove(&mut client);
        run(&mut client, &definition);
        assert_eq!(relation.definition(&mut client), definition);
    }

    let target = Atoll::start();
    let mut restored = connect(&target);
    run(&mut restored, &format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", broker.bootstrap_servers()));
    restore(&target, &atoll_dump(&source));
    for relation in &relations {
        assert_eq!(relation.definition(&mut restored), relation.definition(&mut client));
        assert!(relation.shows_example(&mut restored), "{}", relation.name);
    }
}

#[test]
fn every_option_is_altered_as_its_definition_says() {
    let (_broker, _server, mut client) = kafka::start(1);
    set_up(&mut client);
    for option in standalone_options() {
        let relation = Relation::new(option);
        if option.is_valid_in_layout_change() {
            relation.create(&mut client, "");
            assert!(!relation.shows_example(&mut client), "the example of {} is the default", option.name);
            run(&mut client, &relation.alter(&format!("SET ({})", relation.whole_example())));
            assert!(relation.shows_example(&mut client), "a layout change has not set {}", option.name);
            relation.remove(&mut client);
        }
        let set = relation.alter(&format!("SET ({})", relation.example()));
        match option.alteration {
            Alteration::Layout => continue,
            Alteration::Never => {
                relation.create(&mut client, &relation.whole_example());
                let (sqlstate, _) = expect_sql_error(&mut client, &set);
                assert!(["0A000", "22023"].contains(&sqlstate.as_str()), "{set}: {sqlstate}");
            }
            Alteration::InPlace { .. } | Alteration::Topic => {
                relation.create(&mut client, &option.example_needs.join(", "));
                assert!(!relation.shows_example(&mut client), "the example of {} is the default", option.name);
                run(&mut client, &set);
                assert!(relation.shows_example(&mut client), "{set}");
            }
        }
        if let Alteration::InPlace { reset: Some(_), .. } = option.alteration {
            run(&mut client, &relation.alter(&format!("RESET ({})", option.name)));
            assert!(!relation.shows_example(&mut client), "RESET has kept {}", option.name);
        }
        relation.remove(&mut client);
    }
}

#[test]
fn the_hint_for_an_unknown_option_lists_those_of_the_relation() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id)");
    for (statement, listed, unlisted) in [
        ("CREATE TABLE x (n int) WITH (nosuch = 1)", "cache_ttl", "retention"),
        ("CREATE TOPIC x (n int) WITH (nosuch = 1)", "retention", "refresh"),
        ("CREATE MATERIALIZED VIEW x WITH (nosuch = 1) AS SELECT 1 AS n", "refresh", "retention"),
        ("CREATE TABLE x PARTITION OF t DEFAULT WITH (nosuch = 1)", "column_order", "cache_ttl"),
        ("ALTER TABLE t SET (nosuch = 1)", "conflict", "read_balance"),
    ] {
        expect_sql_error(&mut client, statement);
        let hint = client.detail_and_hint();
        assert!(hint.contains(listed) && !hint.contains(unlisted), "{statement}: {hint}");
    }
}

#[test]
fn options_of_one_type_read_their_values_alike() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TOPIC t (n int) WITH (unknown_fields = 'IGNORE', read_balance = 'NEAREST')");
    for option in ["auto_split", "sloppy_quorum"] {
        let statement = format!("CREATE TABLE x (id int PRIMARY KEY) WITH (replication = leaderless, {option} = 2)");
        let message = format!("invalid value for boolean option \"{option}\": \"2\"");
        assert_eq!(expect_sql_error(&mut client, &statement), ("22023".to_owned(), message));
    }
}

/// SHOW CREATE prints the number of fragments that a table has after its splits.
#[test]
fn the_option_fragments_has_the_limit_of_a_table() {
    let server = Atoll::start();
    let mut client = connect(&server);
    assert_eq!(expect_sql_error(&mut client, "CREATE TABLE t (id int) WITH (fragments = 4097)").0, "22023");
    assert_eq!(client.detail_and_hint(), "Valid values are integers between 1 and 4096.\n");
}

#[test]
fn the_manual_lists_exactly_the_defined_options() -> std::io::Result<()> {
    let page = std::fs::read_to_string(atoll_e2e::repository().join("docs/reference/sql.md"))?;
    let section = page.lines().skip_while(|line| *line != "### Table options").skip(1);
    let table = section.take_while(|line| !line.starts_with('#')).filter(|line| line.starts_with("| `"));
    let names = table.filter_map(|row| row.split('|').nth(1)).flat_map(|cell| cell.split(','));
    let listed: BTreeSet<&str> = names.map(|name| name.trim_matches([' ', '`'])).collect();
    let defined: BTreeSet<&str> = TABLE_OPTIONS.iter().map(|option| option.name).collect();
    assert_eq!(listed, defined);
    Ok(())
}
