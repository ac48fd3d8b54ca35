//! DDL on a table with replicas on external databases is atomic: it takes effect both in those databases and in the
//! catalog, or in neither.

use crate::fixture::{
    self, derived, fully_replicated, index, insert, int, list_fragment, references, short_timeout_options, table, text,
};
use crate::rig::*;
use atoll_model::ReferentialAction::NoAction;
use atoll_model::{CatalogCommand, ErrorKind, NewColumn, OptionChange, RelationName, SqlType, TableChange};
use atoll_ports::cluster::Cluster;
use std::time::Duration;

over_engines!(
    each_engine: [
        tables_follow_their_definitions,
        a_crash_at_any_step_leaves_both_or_neither,
    ],
    mixed_pair: [
        foreign_keys_hold_between_participants,
        rows_move_between_engines,
    ],
);

/// Returns the number of tables that store replicas on a server.
fn replica_table_count(rig: &Rig, database_index: usize) -> TestResult<i64> {
    rig.control_runtime.block_on(rig.databases[database_index].replica_table_count())
}

fn add_column(name: &str) -> CatalogCommand {
    let column =
        NewColumn { missing: int(7), ..NewColumn::new(name, SqlType::parse("int").expect("int is a valid type")) };
    CatalogCommand::AlterTable { table: "accounts".into(), change: TableChange::AddColumn(column) }
}

fn tables_follow_their_definitions(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    assert_eq!((replica_table_count(&rig, 0)?, replica_table_count(&rig, 1)?), (1, 1));
    rig.ddl(CatalogCommand::CreateIndex { table: "accounts".into(), index: index(&["n", "region"], true) })?;
    rig.ddl(add_column("extra"))?;
    let node = rig.node();
    rig.incarnation().block_on(async {
        let txn = node.begin(short_timeout_options());
        let row = |id: i32| [account(id, id), vec![int(8)]].concat();
        insert(&*txn, "accounts", vec![row(3), row(4), row(5)]).await?;
        txn.commit().await?;
        let rows = fixture::rows(&*node.begin(short_timeout_options()), "accounts").await?;
        assert_eq!(rows.len(), 6);
        assert!(rows.iter().any(|row| row == "accounts_pa: 1 pa 1000 7"), "{rows:?}");
        assert!(rows.iter().any(|row| row == "accounts_pb: 5 pb 5 8"), "{rows:?}");
        // DDL and rows are rolled back together on all participants.
        let txn = node.begin(short_timeout_options());
        txn.apply(add_column("more")).await?;
        insert(&*txn, "accounts", vec![[row(7), vec![int(1)]].concat()]).await?;
        txn.rollback();
        Ok::<_, atoll_model::Error>(())
    })?;
    assert_eq!(node.catalog().table("accounts").map(|t| t.columns.len()), Some(4));
    assert_eq!(rig.balances()?.len(), 6);

    rig.ddl(CatalogCommand::Truncate { tables: vec!["accounts".into()], restart_identity: false, cascades: false })?;
    assert_eq!(rig.balances()?.len(), 0);
    rig.ddl(CatalogCommand::DropTable { name: "accounts".into(), cascade: false })?;
    for _ in 0..600 {
        if replica_table_count(&rig, 0)? + replica_table_count(&rig, 1)? == 0 {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Err("the tables of dropped fragments were not purged".into())
}

fn a_crash_at_any_step_leaves_both_or_neither(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    let mut created_count = 0;
    for step in 0.. {
        let name = format!("t{step}");
        let incarnation = rig.incarnation();
        incarnation.faults.crash_at(step);
        let node = incarnation.node.clone();
        let faults = incarnation.faults.clone();
        let table = name.clone();
        let acknowledged = incarnation.block_on(async move {
            let txn = node.begin(long_lock_timeout());
            let pending_ddl = async {
                txn.apply(CatalogCommand::CreateTable(Box::new(accounts(&table)))).await?;
                for site in ["pa", "pb"] {
                    txn.apply(list_fragment(&table, &format!("{table}_{site}"), &[site], site)).await?;
                }
                insert(&*txn, &table, vec![account(1, 1), account(2, 2)]).await?;
                txn.commit().await
            };
            tokio::select! {
                outcome = pending_ddl => outcome.map(|_| true),
                () = faults.reached() => Ok(false),
            }
        })?;
        let completed = acknowledged && incarnation.faults.steps().len() <= step;
        rig.restart_node()?;
        rig.wait_until_resolved()?;
        let exists = rig.node().catalog().table(RelationName::public(&name)).is_some();
        assert!(exists || !acknowledged, "{name}");
        if exists {
            created_count += 1;
            let node = rig.node();
            let rows = rig
                .incarnation()
                .block_on(async { fixture::rows(&*node.begin(short_timeout_options()), &name).await })?;
            assert_eq!(rows, [format!("{name}_pa: 1 pa 1"), format!("{name}_pb: 2 pb 2")]);
        }
        assert_eq!(
            (replica_table_count(&rig, 0)?, replica_table_count(&rig, 1)?),
            (created_count, created_count),
            "after step {step}"
        );
        if completed {
            assert!(step >= 8 && created_count >= 2);
            return Ok(());
        }
    }
    Ok(())
}

/// With a foreign key across participants, a concurrent child insert and parent delete cannot both commit.
fn foreign_keys_hold_between_participants(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    let mut parents = fully_replicated(table("parents", "id int key"));
    parents.sites = vec!["home".into(), "pa".into()];
    rig.ddl(CatalogCommand::CreateTable(Box::new(parents)))?;
    let children = table("children", "id int key, parent int");
    let mut children = fully_replicated(references(children, "parent", "parents", NoAction, NoAction));
    children.sites = vec!["pa".into()];
    rig.ddl(CatalogCommand::CreateTable(Box::new(children)))?;
    let node = rig.node();
    rig.incarnation().block_on(async {
        for id in 0..30 {
            let txn = node.begin(long_lock_timeout());
            insert(&*txn, "parents", vec![vec![int(id)]]).await?;
            txn.commit().await?;
            let adder = node.begin(long_lock_timeout());
            let remover = node.begin(long_lock_timeout());
            let add = async {
                insert(&*adder, "children", vec![vec![int(id), int(id)]]).await?;
                adder.commit().await
            };
            let remove = async {
                fixture::delete(&*remover, "parents", vec![vec![int(id)]]).await?;
                remover.commit().await
            };
            let (added, removed) = tokio::join!(add, remove);
            assert!(added.is_ok() != removed.is_ok(), "{id}: {added:?} {removed:?}");
            let failure_kind = added.err().or(removed.err()).map(|e| e.kind());
            assert_eq!(failure_kind, Some(ErrorKind::ForeignKeyViolation));
        }
        Ok::<_, atoll_model::Error>(())
    })?;
    rig.wait_until_resolved()
}

/// A co-located row is stored with its parent row and moves with it, on any engine.
fn rows_move_between_engines(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    let users = fixture::by_list(table("users", "uid text key, region text"), "region");
    let users = atoll_model::NewTable { sites: vec!["home".into()], ..users };
    rig.ddl(CatalogCommand::CreateTable(Box::new(users)))?;
    rig.ddl(list_fragment("users", "users_h", &["h"], "home"))?;
    rig.ddl(list_fragment("users", "users_a", &["a"], "pa"))?;
    rig.ddl(CatalogCommand::CreateTable(Box::new(derived(table("reads", "rid int key, uid text"), "users", "uid"))))?;
    let node = rig.node();
    rig.incarnation().block_on(async {
        let txn = node.begin(short_timeout_options());
        insert(&*txn, "users", vec![vec![text("x"), text("h")], vec![text("y"), text("a")]]).await?;
        insert(&*txn, "reads", vec![vec![int(1), text("x")], vec![int(2), text("y")]]).await?;
        txn.commit().await?;
        let txn = node.begin(short_timeout_options());
        fixture::update(&*txn, "users", vec![text("x"), text("h")], vec![text("x"), text("a")]).await?;
        txn.commit().await?;
        let rows = fixture::rows(&*node.begin(short_timeout_options()), "reads").await?;
        assert_eq!(rows, ["reads_a: 1 x", "reads_a: 2 y"]);
        let duplicate_insert = async {
            let txn = node.begin(short_timeout_options());
            insert(&*txn, "users", vec![vec![text("y"), text("h")]]).await
        };
        assert_eq!(
            duplicate_insert.await.err().map(|e| e.kind()),
            Some(ErrorKind::UniqueViolation),
            "uniqueness holds across engines"
        );
        Ok::<_, atoll_model::Error>(())
    })?;
    rig.wait_until_resolved()
}

fn alter(site: &str, changes: Vec<OptionChange>) -> CatalogCommand {
    CatalogCommand::AlterSite { name: site.into(), changes }
}

fn set(option: &str, value: String) -> OptionChange {
    OptionChange::Set(option.into(), value)
}

/// New site options are validated first. They then apply to new connections, also after a restart.
#[test]
fn alter_site_validates_and_applies_options() -> TestResult {
    let mut rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    rig.create_accounts()?;
    let url = rig.databases[0].url();
    let other_url = rig.databases[1].url();
    let expect_rejection = |changes: Vec<OptionChange>| -> TestResult<atoll_model::Error> {
        let error = rig.ddl(alter("pa", changes)).err().ok_or("the command was accepted")?;
        Ok(*error.downcast::<atoll_model::Error>()?)
    };
    let add = |option: &str, value: &str| OptionChange::Add(option.into(), value.into());
    for (changes, kind, expected) in [
        (vec![set("pool_size", "4".into())], ErrorKind::UndefinedObject, "option \"pool_size\" not found"),
        (vec![add("url", "x")], ErrorKind::DuplicateObject, "option \"url\" provided more than once"),
        (vec![OptionChange::Drop("url".into())], ErrorKind::InvalidParameterValue, "option \"url\" is required"),
        (vec![add("colour", "red")], ErrorKind::InvalidParameterValue, "\"colour\""),
        (vec![set("url", format!("{url}nowhere"))], ErrorKind::SiteUnavailable, "does not exist"),
        (vec![set("url", other_url)], ErrorKind::UndefinedTable, "site \"pa\" does not have fragment \"accounts_pa\""),
        (vec![add("schema", "other")], ErrorKind::UndefinedTable, "does not have fragment"),
    ] {
        let error = expect_rejection(changes)?;
        assert!(error.kind() == kind && error.message().contains(expected), "{error:?}");
    }
    let url_with_application_name = format!("{url}?application_name=altered");
    rig.ddl(alter("pa", vec![set("url", url_with_application_name), add("pool_size", "3")]))?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE; 3]);
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'altered'";
    let count_altered_connections =
        |rig: &Rig| rig.control_runtime.block_on(rig.databases[0].query_number(connections));
    assert!(count_altered_connections(&rig)? > 0);
    rig.restart_node()?;
    assert_eq!(rig.balances()?, [INITIAL_BALANCE; 3]);
    assert!(count_altered_connections(&rig)? > 0);
    let site = rig.node().catalog().sites().named("pa").map(|site| format!("{site:?}")).unwrap_or_default();
    assert!(site.contains("url") && !site.contains("altered"), "{site}");
    Ok(())
}

/// The table descriptions that a PostgreSQL site returns contain everything needed to adopt the tables.
#[test]
fn describes_tables_of_a_site() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    let sql = "CREATE SCHEMA shop; \
        CREATE TABLE shop.customers (id serial PRIMARY KEY, email varchar(80) NOT NULL UNIQUE, \
            since date DEFAULT CURRENT_DATE, place point, code text UNIQUE); \
        CREATE UNIQUE INDEX ON shop.customers (code) WHERE since IS NULL; \
        INSERT INTO shop.customers (email) VALUES ('a'), ('b'); \
        CREATE TABLE shop.orders (at timestamptz, n bigint GENERATED ALWAYS AS IDENTITY) PARTITION BY RANGE (at); \
        CREATE TABLE shop.orders_1 PARTITION OF shop.orders DEFAULT; \
        CREATE VIEW shop.shown AS SELECT 1 AS one";
    rig.control_runtime.block_on(rig.databases[0].run(sql))?;
    let node = rig.node();
    let site = node.catalog().sites().named("pa").map(|s| s.id).ok_or("no site")?;
    let (tables, missing, reserved) = rig.incarnation().block_on(async {
        (
            node.sites().site_tables(site, "shop").await,
            node.sites().site_tables(site, "none").await,
            node.sites().site_tables(site, "atoll").await,
        )
    });
    for rejected in [missing, reserved] {
        assert_eq!(rejected.err().map(|e| e.kind()), Some(ErrorKind::InvalidSchema));
    }
    let tables = tables?;
    assert_eq!(tables.iter().map(|t| t.name.as_str()).collect::<Vec<_>>(), ["customers", "orders"]);
    let customers = &tables[0];
    assert_eq!(customers.key, Some(vec!["id".to_owned()]));
    assert_eq!(customers.unique, [["email"], ["code"]]);
    let column = |name: &str| customers.columns.iter().find(|c| c.name == name).ok_or("no such column");
    assert_eq!(column("id")?.sequence.as_ref().map(|s| s.start), Some(3));
    assert_eq!((column("id")?.default.as_ref(), column("since")?.default.as_deref()), (None, Some("CURRENT_DATE")));
    assert_eq!((column("email")?.ty.clone(), column("email")?.not_null), (Some(SqlType::Varchar(Some(80))), true));
    assert_eq!((column("place")?.ty.clone(), column("place")?.declared_type.as_str()), (None, "point"));
    assert!(
        tables[1].key.is_none() && tables[1].columns[1].problem.is_some_and(|problem| problem.contains("generates"))
    );
    Ok(())
}

/// The table descriptions that a MariaDB site returns contain everything needed to adopt the tables.
#[test]
fn describes_tables_of_mariadb_site() -> TestResult {
    let rig = Rig::with_engines([Engine::Maria, Engine::Postgres])?;
    let sql = "CREATE DATABASE shop CHARACTER SET utf8mb4; \
        CREATE TABLE shop.customers (id int AUTO_INCREMENT PRIMARY KEY, email varchar(80) NOT NULL UNIQUE, \
            here tinyint(1) NOT NULL DEFAULT 1, place point, code varchar(20) DEFAULT 'it''s', \
            twice int AS (id * 2), UNIQUE (code(3))); \
        INSERT INTO shop.customers (email, code) VALUES ('a', 'a'), ('b', 'b'); \
        CREATE TABLE shop.old (a int) ENGINE=MyISAM; \
        CREATE VIEW shop.shown AS SELECT 1 AS one";
    rig.control_runtime.block_on(rig.databases[0].run(sql))?;
    let node = rig.node();
    let site = node.catalog().sites().named("pa").map(|s| s.id).ok_or("no site")?;
    let (tables, missing, reserved) = rig.incarnation().block_on(async {
        (
            node.sites().site_tables(site, "shop").await,
            node.sites().site_tables(site, "none").await,
            node.sites().site_tables(site, "mysql").await,
        )
    });
    for rejected in [missing, reserved] {
        assert_eq!(rejected.err().map(|e| e.kind()), Some(ErrorKind::InvalidSchema));
    }
    let tables = tables?;
    assert_eq!(tables.iter().map(|t| t.name.as_str()).collect::<Vec<_>>(), ["customers", "old", "shown"]);
    assert_eq!(tables[1].problem.as_deref(), Some("its storage engine is MyISAM, not InnoDB"));
    assert_eq!(tables[2].problem.as_deref(), Some("its type is VIEW, not BASE TABLE"));
    let customers = &tables[0];
    assert_eq!(customers.key, Some(vec!["id".to_owned()]));
    assert_eq!(customers.unique, [["email"]]);
    let column = |name: &str| customers.columns.iter().find(|c| c.name == name).ok_or(format!("no column {name}"));
    assert_eq!(column("id")?.sequence.as_ref().map(|s| (s.start, s.max)), Some((3, i64::from(i32::MAX))));
    assert_eq!((&column("email")?.ty, column("email")?.not_null), (&Some(SqlType::Varchar(Some(80))), true));
    assert_eq!((&column("here")?.ty, column("here")?.default.as_deref()), (&Some(SqlType::Bool), Some("true")));
    assert_eq!((column("code")?.default.as_deref(), column("email")?.default.as_deref()), (Some("'it''s'"), None));
    assert_eq!((&column("place")?.ty, column("place")?.problem), (&None, None));
    assert!(column("twice")?.problem.is_some());
    Ok(())
}
