//! Tests of columns with exact types beside columns with the base types.

use super::*;
use crate::ExactType;

const NUMERIC: SqlType = SqlType::Exact(ExactType::Numeric(None));

fn keyed(name: &str, ty: SqlType) -> NewTable {
    NewTable {
        primary_key: Some((None, vec!["id".into()])),
        ..NewTable::new(RelationName::public(name), vec![column_of("id", ty)])
    }
}

#[test]
fn exact_column_needs_format_7_until_it_is_dropped() {
    let mut script = Script::new();
    script.create(keyed("t", SqlType::Exact(ExactType::Interval)));
    assert_eq!(script.catalog.format, 7);
    script.ok(drop("t", false));
    assert_eq!(script.catalog.format, 2);
}

#[test]
fn foreign_key_connects_an_exact_type_only_with_the_same_kind_of_type() {
    let mut script = Script::new();
    script.create(keyed("parent", NUMERIC));
    let child = |ty| with_foreign_key(keyed("child", ty), new_foreign_key(&["id"], "parent", &["id"]));
    for ty in [SqlType::Text, SqlType::Exact(ExactType::Jsonb)] {
        let result = script.catalog.apply(&CatalogCommand::CreateTable(Box::new(child(ty))));
        assert_eq!(result.err().map(|error| error.kind()), Some(ErrorKind::DatatypeMismatch));
    }
    script.create(child(SqlType::Numeric(Some((6, 3)))));
}

#[test]
fn derived_table_stores_its_column_as_the_parent_does() {
    for (parent, child) in [(NUMERIC, SqlType::Numeric(None)), (SqlType::Numeric(None), NUMERIC)] {
        let mut script = Script::new();
        script.create(keyed("parent", parent.clone()));
        script.create(derived(keyed("child", child), "parent", "id"));
        assert_eq!(script.table("child").columns[0].ty, parent);
    }
}
