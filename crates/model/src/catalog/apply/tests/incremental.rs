//! Tests that a command visits only what it changes, and has the same result as if it checked everything.

use super::*;
use crate::catalog::apply::apply_and_check;
use crate::persistent_map::tests::{random, take_visits};

/// Applies a command, and compares the outcome and the index with those that are computed from scratch.
#[track_caller]
pub(super) fn apply_and_compare(catalog: &Catalog, command: &CatalogCommand) -> Result<Catalog> {
    let without_index = |catalog: &Catalog| Catalog { lookups: LookupCache::default(), ..catalog.clone() };
    let expected = apply_and_check(&without_index(catalog), command, &Catalog::initial());
    let outcome = catalog.apply(command);
    assert_eq!(outcome.as_ref().map_err(Error::message), expected.as_ref().map_err(Error::message), "{command:?}");
    let next = outcome?;
    let updated = next.tags().lookups();
    let rebuilt = without_index(&next).tags().lookups();
    assert_eq!(updated.tagged, rebuilt.tagged, "{command:?}");
    for id in catalog.tables.keys().chain(next.tables.keys()) {
        assert_eq!(updated.dependents(*id), rebuilt.dependents(*id), "{command:?}");
        let keys = next.tables.values().flat_map(|child| &child.foreign_keys).filter(|key| key.parent == *id);
        assert!(next.tags().references_to(*id).map(|(_, key)| key).eq(keys), "{command:?}");
    }
    Ok(next)
}

fn new_table(name: &str) -> NewTable {
    NewTable { may_start_unspread: true, ..table(name, "id integer key serial, a integer, b integer unique") }
}

fn create(table: NewTable) -> CatalogCommand {
    CatalogCommand::CreateTable(Box::new(table))
}

fn truncate(name: &str) -> CatalogCommand {
    CatalogCommand::Truncate { tables: vec![RelationName::public(name)], restart_identity: true, cascades: false }
}

fn random_command(catalog: &Catalog, below: &mut impl FnMut(u64) -> u64) -> CatalogCommand {
    let name = &format!("t{}", below(8));
    let other = &format!("t{}", below(8));
    let id_of = |name: &str| catalog.table(RelationName::public(name)).map_or(RelationId(1), |table| table.id);
    let relation = RelationName::public(name);
    let column = ["a", "b", "c"][below(3) as usize];
    let schema = catalog.schemas.keys().copied().max().filter(|id| *id != SchemaId::PUBLIC).unwrap_or(SchemaId(1));
    match below(23) {
        0..=3 => create(new_table(name)),
        4 => create(derived(table(name, "id integer key, a integer"), other, "a")),
        5 | 6 => drop(name, below(3) > 0),
        7 | 8 => alter(name, TableChange::AddForeignKey(new_foreign_key(&[column], other, &["b"]))),
        9 => alter(name, TableChange::AddColumn(column_of(column, SqlType::Int8))),
        10 => alter(name, TableChange::DropColumn { name: column.into(), cascade: true }),
        11 => alter(name, TableChange::SetType(column_of("b", SqlType::Int8))),
        12 => alter(name, TableChange::Rename(other.clone())),
        13 => truncate(name),
        14 => view(&format!("v{}", below(8)), &format!("SELECT id FROM {name}"), &[name.as_str()]),
        15 => CatalogCommand::CreateIndex { table: relation, index: index(column) },
        16 => CatalogCommand::Rule(relation, RuleChange::EnableRowSecurity(below(2) == 0)),
        17 => {
            let object = ObjectId::Column(id_of(name), ColumnId(below(4) as u16));
            CatalogCommand::Object(ObjectCommand::Comment { object, text: Some("text".into()) })
        }
        18 => {
            let ty = TypeRef::new(id_of(other).0);
            let declared = Some(DeclaredType { ty, comparison: StoredComparison::Nothing, revision: 0 });
            alter(name, TableChange::AddColumn(NewColumn { declared, ..column_of("r", SqlType::Text) }))
        }
        19 => CatalogCommand::Namespace(NamespaceCommand::CreateSchema {
            database: DatabaseId::DEFAULT,
            name: name.clone(),
            owner: "app".into(),
            temporary: (below(2) == 0).then_some(SessionKey { node: None, number: 1 }),
        }),
        20 if catalog.schemas.len() > 2 => CatalogCommand::Namespace(NamespaceCommand::DropSchema(schema)),
        21 if catalog.schemas.len() > 1 => {
            CatalogCommand::Object(ObjectCommand::SetSchema { object: ObjectId::Relation(id_of(name)), schema })
        }
        _ => CatalogCommand::SetOwner { relation, owner: "app".into() },
    }
}

#[test]
fn random_commands_agree_with_full_checks() {
    let mut accepted = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let mut script = if seed < 6 { Script::new() } else { default_groups::cluster(3) };
        script.ok(CatalogCommand::CreateRole { name: "app".into(), attributes: RoleChange::default() });
        let mut catalog = script.catalog;
        let mut below = random(seed);
        for _ in 0..200 {
            if let Ok(next) = apply_and_compare(&catalog, &random_command(&catalog, &mut below)) {
                (catalog, accepted) = (next, accepted + 1);
            }
        }
    }
    assert!(accepted > 500, "only {accepted} commands were accepted");
}

#[test]
fn commands_do_not_visit_unrelated_objects() -> Result<()> {
    for Script { mut catalog } in [Script::new(), default_groups::cluster(3)] {
        let database = NamespaceCommand::CreateDatabase {
            name: "d".into(),
            owner: BOOTSTRAP_ROLE.into(),
            allows_connections: true,
            connection_limit: None,
            locale: None,
            is_template: false,
        };
        catalog = catalog.apply(&CatalogCommand::Namespace(database))?;
        for number in 0..2000 {
            let name = format!("t{number}");
            let parent = format!("t{}", number / 2);
            catalog =
                catalog.apply(&create(with_foreign_key(new_table(&name), new_foreign_key(&["a"], &parent, &[]))))?;
            catalog = catalog.apply(&view(&format!("v{number}"), &format!("TABLE {name}"), &[name.as_str()]))?;
        }
        for command in [
            create(new_table("x")),
            alter("x", TableChange::AddColumn(column_of("c", SqlType::Text))),
            CatalogCommand::CreateIndex { table: "x".into(), index: index("c") },
            alter("x", TableChange::AddForeignKey(new_foreign_key(&["a"], "t500", &[]))),
            truncate("x"),
            drop("t700", true),
        ] {
            take_visits();
            catalog = catalog.apply(&command)?;
            // A single pass over the tables, views, sequences or names takes at least 2,000 visits.
            let visits = take_visits();
            assert!(visits < 1000, "{visits} visits for {command:?}");
        }
        assert_eq!(catalog.tags().texts_mentioning(&["T12".into()]).len(), 1);
    }
    Ok(())
}
