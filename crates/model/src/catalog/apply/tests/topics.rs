//! Tests of creating and dropping topics, consumers and materialized views.

use super::*;

fn topic(name: &str) -> CatalogCommand {
    let table = with_fragmentation(
        table(name, "user_id text, event_id uuid key"),
        NewFragmentation::Hash(vec!["user_id".into()]),
    );
    CatalogCommand::CreateTopic {
        table: Box::new(NewTable { fragments: Some(2), ..table }),
        retention: Some(60),
        broker: None,
    }
}

fn consumer(name: &str, topic: &str, needs: &[&str], replace: bool) -> CatalogCommand {
    let definition = ConsumerDefinition {
        name: name.into(),
        topic: RelationName::public(topic),
        body: format!("INSERT INTO done SELECT user_id FROM {topic}"),
        statements: vec![],
    };
    let depends_on = needs.iter().map(|name| RelationName::public(name)).collect();
    CatalogCommand::CreateConsumer { definition: Box::new(definition), depends_on, replace }
}

fn drop_table(name: &str, cascade: bool) -> CatalogCommand {
    CatalogCommand::DropTable { name: RelationName::public(name), cascade }
}

#[test]
fn consumer_tables_are_co_located_with_topic_and_dropped_with_consumer() {
    let mut s = Script::new();
    s.ok(topic("events"));
    s.create(table("done", "user_id text"));
    let tables = s.catalog.tables.len();
    s.ok(consumer("c", "events", &["done"], false));
    assert_eq!(s.fragments("atoll.waiting_c").len(), 2);
    assert!(s.fragments("atoll.rejected_c")[1].contains("with events"), "{:?}", s.fragments("atoll.rejected_c"));
    let events = s.table("events").id;
    assert_eq!(s.catalog.topics[&events].queue_tables, [s.table("atoll.waiting_c").id]);

    assert_eq!(s.error_of(consumer("c", "events", &[], false)), "42710 consumer c already exists");
    assert_eq!(s.error_of(consumer("x", "done", &[], false)), "42809 \"done\" is not a topic");
    assert_eq!(s.error_of(consumer("x", "events", &["nowhere"], false)), "42P01 relation \"nowhere\" does not exist");
    assert!(s.error_of(consumer(&"x".repeat(41), "events", &[], false)).starts_with("54000"));
    let before = s.table("atoll.waiting_c").clone();
    s.ok(consumer("c", "events", &[], true));
    assert_eq!(*s.table("atoll.waiting_c"), before, "pending events must be preserved");

    s.ok(consumer("c", "events", &["done"], true));
    assert!(s.error_of(drop_table("done", false)).starts_with("2BP01"));
    assert!(s.error_of(drop_table("events", false)).contains("cannot drop topic events"));
    s.ok(CatalogCommand::DropConsumer { name: "c".into() });
    assert_eq!(s.catalog.tables.len(), tables);
    assert!(s.catalog.topics[&events].queue_tables.is_empty());
    s.ok(consumer("c", "events", &["done"], false));
    s.ok(drop_table("events", true));
    assert!(s.catalog.consumers.is_empty() && s.catalog.topics.is_empty());
    assert_eq!((s.catalog.tables.len(), s.catalog.written_format()), (tables - 1, 2));
}

#[test]
fn refresh_truncates_view_and_rejects_older_timestamp() {
    let mut s = Script::new();
    s.create(table("t", "n integer"));
    s.ok(CatalogCommand::CreateMaterialized {
        table: Box::new(table("v", "n integer")),
        query: "SELECT n FROM t".into(),
        depends_on: vec!["t".into()],
        refresh: None,
        as_of: None,
        settings: None,
    });
    let refresh = |name: &str, as_of| CatalogCommand::Refresh { name: RelationName::public(name), as_of };
    let before = s.table("v").fragments[0].id;
    s.ok(refresh("v", Some(5)));
    assert_ne!(s.table("v").fragments[0].id, before);
    assert!(s.error_of(refresh("v", Some(4))).starts_with("40001"));
    s.ok(refresh("v", None));
    assert_eq!(s.error_of(refresh("t", Some(9))), "42809 \"t\" is not a materialized view");
    assert!(s.error_of(drop_table("t", false)).starts_with("2BP01"));
    s.ok(drop_table("t", true));
    assert!(s.catalog.tables.is_empty() && s.catalog.materialized.is_empty());
}
