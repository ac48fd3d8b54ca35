//! Adoption of existing tables in external databases as fragment replicas: validation, use, truncation, and their
//! survival after DROP.

use crate::fixture::{
    self, by_list, fully_replicated, insert, int, list_fragment, references, short_timeout_options, table, text,
};
use crate::rig::*;
use atoll_model::{CatalogCommand, Error, ErrorKind, FragmentBounds, NewFragment, NewTable, RangeBound, Value};
use atoll_ports::cluster::Cluster;

const USERS: &str = "CREATE TABLE users (region varchar NOT NULL, uid text COLLATE \"C\" PRIMARY KEY, n int); \
    INSERT INTO users SELECT 'hk', 'u' || n, n FROM generate_series(1, 1000) n";

fn execute_on_site(rig: &Rig, database_index: usize, sql: &str) -> TestResult {
    rig.control_runtime.block_on(rig.databases[database_index].run(sql))
}

fn query_number(rig: &Rig, database_index: usize, sql: &str) -> TestResult<i64> {
    rig.control_runtime.block_on(rig.databases[database_index].query_number(sql))
}

fn expect_rejection(rig: &Rig, command: CatalogCommand) -> TestResult<(ErrorKind, String, String)> {
    match rig.ddl(command) {
        Ok(()) => Err("the command was accepted".into()),
        Err(error) => {
            let error = error.downcast::<Error>()?;
            Ok((error.kind(), error.message().to_owned(), error.detail_text().unwrap_or_default().to_owned()))
        }
    }
}

fn adopt(name: &str, bounds: FragmentBounds, site: &str, adopted: &str) -> CatalogCommand {
    let fragment = NewFragment {
        name: name.into(),
        bounds,
        sites: vec![site.into()],
        adopted: Some(adopted.into()),
        parent: None,
        key: None,
        regions: Default::default(),
    };
    CatalogCommand::CreateFragment { table: "users".into(), fragment }
}

fn list_bounds(values: &[&str]) -> FragmentBounds {
    FragmentBounds::List(values.iter().map(|v| text(v)).collect())
}

fn users() -> NewTable {
    let mut users = by_list(table("users", "uid text key, region text, n int"), "region");
    users.sites = vec!["home".into()];
    users
}

fn create(table: NewTable) -> CatalogCommand {
    CatalogCommand::CreateTable(Box::new(table))
}

/// Adoption works on a site with prepared transactions disabled, because validation needs none.
#[test]
fn adopted_table_serves_as_fragment_and_survives_drop() -> TestResult {
    let mut rig = Rig::with_postgres_settings(&["max_prepared_transactions=0"], &["max_prepared_transactions=0"])?;
    execute_on_site(&rig, 0, USERS)?;
    rig.ddl(create(users()))?;
    rig.ddl(adopt("users_hk", list_bounds(&["hk"]), "pa", "public.users"))?;
    assert_eq!(
        query_number(
            &rig,
            0,
            "SELECT count(*) FROM pg_class WHERE relname LIKE 'f%' AND relkind = 'r'
                               AND relnamespace = to_regnamespace('atoll')"
        )?,
        0
    );
    let rejection = expect_rejection(&rig, adopt("users_again", list_bounds(&["x"]), "pa", "users"))?;
    assert_eq!(
        (rejection.0, rejection.1.contains("already adopted by \"users_hk\"")),
        (ErrorKind::DuplicateTable, true)
    );

    let node = rig.node().clone();
    rig.incarnation().block_on(async {
        let rows = fixture::rows(&*node.begin(short_timeout_options()), "users").await?;
        assert_eq!((rows.len(), rows.iter().any(|r| r == "users_hk: u7 hk 7")), (1000, true));
        let txn = node.begin(short_timeout_options());
        insert(&*txn, "users", vec![vec![text("new"), text("hk"), Value::Null]]).await?;
        txn.commit().await?;
        let txn = node.begin(short_timeout_options());
        let duplicate = insert(&*txn, "users", vec![vec![text("u1"), text("hk"), int(1)]]).await;
        assert_eq!(duplicate.err().map(|e| e.kind()), Some(ErrorKind::UniqueViolation));
        Ok::<_, Error>(())
    })?;
    assert_eq!(query_number(&rig, 0, "SELECT count(*) FROM users WHERE uid = 'new' AND n IS NULL")?, 1);
    drop(node);
    rig.restart_node()?;
    rig.ddl(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false })
        .expect_err("TRUNCATE needs a prepared transaction on the site");
    rig.ddl(CatalogCommand::DropTable { name: "users".into(), cascade: false })?;
    std::thread::sleep(std::time::Duration::from_millis(1500));
    assert_eq!(query_number(&rig, 0, "SELECT count(*) FROM users")?, 1001);
    rig.ddl(create(users()))?;
    rig.ddl(adopt("users_hk", list_bounds(&["hk"]), "pa", "users"))
}

#[test]
fn truncate_empties_adopted_table() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    execute_on_site(&rig, 0, USERS)?;
    rig.ddl(create(users()))?;
    rig.ddl(adopt("users_hk", list_bounds(&["hk"]), "pa", "public.users"))?;
    rig.ddl(list_fragment("users", "users_home", &["home"], "home"))?;
    let node = rig.node().clone();
    rig.incarnation().block_on(async {
        let txn = node.begin(short_timeout_options());
        insert(&*txn, "users", vec![vec![text("h"), text("home"), Value::Null]]).await?;
        txn.commit().await?;
        let txn = node.begin(short_timeout_options());
        txn.apply(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false })
            .await?;
        assert_eq!(fixture::rows(&*txn, "users").await?, Vec::<String>::new());
        txn.rollback();
        Ok::<_, Error>(())
    })?;
    assert_eq!(query_number(&rig, 0, "SELECT count(*) FROM users")?, 1000);
    rig.ddl(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false })?;
    assert_eq!(query_number(&rig, 0, "SELECT count(*) FROM users")?, 0);
    let rows =
        rig.incarnation().block_on(async { fixture::rows(&*node.begin(short_timeout_options()), "users").await })?;
    assert_eq!(rows, Vec::<String>::new());
    rig.wait_until_resolved()
}

#[test]
fn rejects_adoption_of_rows_outside_fragment_bounds() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    execute_on_site(&rig, 0, USERS)?;
    execute_on_site(
        &rig,
        0,
        "UPDATE users SET region = 'bj' WHERE n IN (17, 18, 19); UPDATE users SET region = 'HK' WHERE n = 20",
    )?;
    rig.ddl(create(users()))?;
    let (kind, message, detail) = expect_rejection(&rig, adopt("users_hk", list_bounds(&["hk", "HK"]), "pa", "users"))?;
    assert_eq!(kind, ErrorKind::CheckViolation);
    assert_eq!(message, "3 rows of the adopted table do not belong to fragment \"users_hk\"");
    assert!(
        detail.starts_with("One such row has key (uid)=(u1") && detail.ends_with(" and (region)=(bj)."),
        "{detail}"
    );
    assert!(rig.node().catalog().fragment("users_hk").is_none());

    // Adopting as the default fragment rejects rows that belong to another fragment.
    rig.ddl(list_fragment("users", "users_bj", &["bj"], "home"))?;
    let (_, message, _) = expect_rejection(&rig, adopt("users_rest", FragmentBounds::Default, "pa", "users"))?;
    assert_eq!(message, "3 rows of the adopted table do not belong to fragment \"users_rest\"");
    execute_on_site(&rig, 0, "DELETE FROM users WHERE region = 'bj'")?;
    rig.ddl(adopt("users_rest", FragmentBounds::Default, "pa", "users"))?;
    // A new fragment cannot cover rows of the adopted default fragment.
    let (kind, ..) = expect_rejection(&rig, list_fragment("users", "users_hk", &["hk"], "home"))?;
    assert_eq!(kind, ErrorKind::CheckViolation);
    Ok(())
}

#[test]
fn checks_range_and_hash_bounds_on_adoption() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    execute_on_site(
        &rig,
        0,
        "CREATE TABLE visits (a int, b text, PRIMARY KEY (a, b)); \
                      INSERT INTO visits SELECT n / 10, chr(97 + n % 10) FROM generate_series(0, 99) n",
    )?;
    let mut visits = table("users", "a int key, b text key");
    visits.sites = vec!["home".into()];
    visits.fragmentation = atoll_model::NewFragmentation::Range(vec!["a".into(), "b".into()]);
    rig.ddl(create(visits.clone()))?;
    let bound = |a: i32, b: &str| vec![RangeBound::Value(int(a)), RangeBound::Value(text(b))];
    let range = |from, to| FragmentBounds::Range { from, to };
    // Rows (0, a) to (1, b) are below the range, and (9, j) is above it.
    let (_, message, _) = expect_rejection(&rig, adopt("v", range(bound(1, "c"), bound(9, "j")), "pa", "visits"))?;
    assert_eq!(message, "13 rows of the adopted table do not belong to fragment \"v\"");
    let upper_bound = vec![RangeBound::Value(int(9)), RangeBound::Max];
    rig.ddl(adopt("v", range(vec![RangeBound::Min, RangeBound::Min], upper_bound), "pa", "visits"))?;
    rig.ddl(CatalogCommand::DropTable { name: "users".into(), cascade: false })?;

    visits.fragmentation = atoll_model::NewFragmentation::Hash(vec!["a".into()]);
    rig.ddl(create(visits))?;
    let hash = |remainder| FragmentBounds::Hash { modulus: 2, remainder };
    let mut rejected_rows = 0;
    for remainder in 0..2 {
        let (kind, message, _) = expect_rejection(&rig, adopt("v", hash(remainder), "pa", "visits"))?;
        assert_eq!(kind, ErrorKind::CheckViolation);
        rejected_rows += message.split(' ').next().and_then(|n| n.parse::<i32>().ok()).unwrap_or_default();
    }
    assert_eq!(rejected_rows, 100);
    Ok(())
}

#[test]
fn rejects_adoption_with_unique_value_in_another_fragment() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    execute_on_site(&rig, 0, USERS)?;
    execute_on_site(
        &rig,
        1,
        "CREATE TABLE users (region text NOT NULL, uid text PRIMARY KEY, n int); \
                      INSERT INTO users SELECT 'b', 'v' || n, n FROM generate_series(1, 500) n; \
                      INSERT INTO users VALUES ('b', 'u777', 1)",
    )?;
    rig.ddl(create(users()))?;
    rig.ddl(adopt("users_a", list_bounds(&["hk"]), "pa", "users"))?;
    let (kind, _, detail) = expect_rejection(&rig, adopt("users_b", list_bounds(&["b"]), "pb", "users"))?;
    assert_eq!(kind, ErrorKind::UniqueViolation);
    assert_eq!(detail, "Key (uid)=(u777) already exists in fragment \"users_a\".");
    execute_on_site(&rig, 1, "DELETE FROM users WHERE uid = 'u777'")?;
    rig.ddl(adopt("users_b", list_bounds(&["b"]), "pb", "users"))
}

#[test]
fn adopts_whole_table_and_rejects_unsuitable_ones() -> TestResult {
    let rig = Rig::with_engines([Engine::Postgres, Engine::Postgres])?;
    execute_on_site(&rig, 0, USERS)?;
    execute_on_site(
        &rig,
        0,
        "CREATE VIEW shown AS SELECT * FROM users; \
                      CREATE TABLE loose (uid text PRIMARY KEY, region text, n int); \
                      CREATE TABLE made (uid text PRIMARY KEY, region text NOT NULL, n int GENERATED ALWAYS AS (1) STORED); \
                      CREATE COLLATION blind (provider = icu, locale = 'und-u-ks-level2', deterministic = false); \
                      CREATE TABLE blinded (uid text COLLATE blind PRIMARY KEY, region text NOT NULL, n int)",
    )?;
    let whole_table = |name: &str, site: &str, adopted: &str| {
        let mut new_table = fully_replicated(table(name, "uid text key, region text, n int"));
        (new_table.sites, new_table.adopted) = (vec![site.into()], Some(adopted.into()));
        new_table.columns[1].not_null = true;
        new_table
    };
    rig.ddl(create(whole_table("people", "pa", "users")))?;
    let node = rig.node().clone();
    assert_eq!(
        rig.incarnation()
            .block_on(async { fixture::rows(&*node.begin(short_timeout_options()), "people").await })?
            .len(),
        1000
    );
    let mut keyless = whole_table("keyless", "pa", "loose");
    keyless.primary_key = None;
    let children = references(
        whole_table("children", "pa", "loose"),
        "region",
        "people",
        atoll_model::ReferentialAction::NoAction,
        atoll_model::ReferentialAction::NoAction,
    );
    for (table, kind, expected) in [
        (whole_table("t", "home", "users"), ErrorKind::InvalidParameterValue, "from embedded site"),
        (whole_table("t", "pa", "nothing"), ErrorKind::DatatypeMismatch, "There is no such table."),
        (
            whole_table("t", "pa", "shown"),
            ErrorKind::WrongObjectType,
            "Only ordinary and partitioned tables that are not temporary can be adopted.",
        ),
        (whole_table("t", "pa", "loose"), ErrorKind::DatatypeMismatch, "Its column \"region\" may be NULL."),
        (
            whole_table("t", "pa", "made"),
            ErrorKind::DatatypeMismatch,
            "Its column \"n\" is generated by the site and cannot be written.",
        ),
        (
            whole_table("t", "pa", "blinded"),
            ErrorKind::DatatypeMismatch,
            "Its column \"uid\" has a nondeterministic collation.",
        ),
        (
            whole_table("t", "pa", "atoll.f1"),
            ErrorKind::WrongObjectType,
            "Its schema is reserved for the tables that Atoll creates.",
        ),
        (keyless, ErrorKind::InvalidTableDefinition, "must have a primary key"),
        (children, ErrorKind::NotSupported, "has foreign keys"),
    ] {
        let (actual_kind, message, detail) = expect_rejection(&rig, create(table))?;
        assert!(
            actual_kind == kind && (detail == expected || message.contains(expected)),
            "{actual_kind:?} {message} {detail}: {expected}"
        );
    }
    Ok(())
}

#[test]
fn adopts_mariadb_tables() -> TestResult {
    let rig = Rig::with_engines([Engine::Maria, Engine::Postgres])?;
    let binary_collation = "CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin";
    let users = format!(
        "CREATE TABLE users (region varchar(20) {binary_collation} NOT NULL, uid varchar(20) {binary_collation} PRIMARY KEY, n int); \
         INSERT INTO users SELECT 'hk', CONCAT('u', seq), seq FROM seq_1_to_1000; \
         UPDATE users SET region = 'bj' WHERE n IN (17, 18, 19); UPDATE users SET region = 'HK' WHERE n = 20; \
         CREATE TABLE visits (a int PRIMARY KEY, b int); INSERT INTO visits SELECT seq, seq FROM seq_0_to_99; \
         CREATE VIEW shown AS SELECT * FROM visits"
    );
    execute_on_site(&rig, 0, &users)?;
    let mut new_table = by_list(table("users", "uid varchar(20) key, region varchar(20), n int"), "region");
    new_table.sites = vec!["home".into()];
    rig.ddl(create(new_table))?;
    // The site may compare text differently, so each row is checked individually.
    let (kind, message, _) = expect_rejection(&rig, adopt("users_hk", list_bounds(&["hk"]), "pa", "users"))?;
    assert_eq!(kind, ErrorKind::CheckViolation);
    assert_eq!(message, "4 rows of the adopted table do not belong to fragment \"users_hk\"");
    execute_on_site(&rig, 0, "UPDATE users SET region = 'hk'")?;
    rig.ddl(adopt("users_hk", list_bounds(&["hk"]), "pa", "users"))?;
    let node = rig.node().clone();
    rig.incarnation().block_on(async {
        let rows = fixture::rows(&*node.begin(short_timeout_options()), "users").await?;
        assert_eq!((rows.len(), rows.iter().any(|r| r == "users_hk: u7 hk 7")), (1000, true));
        let txn = node.begin(short_timeout_options());
        insert(&*txn, "users", vec![vec![text("new"), text("hk"), Value::Null]]).await?;
        txn.commit().await?;
        let txn = node.begin(short_timeout_options());
        let duplicate = insert(&*txn, "users", vec![vec![text("u1"), text("hk"), int(1)]]).await;
        assert_eq!(duplicate.err().map(|e| e.kind()), Some(ErrorKind::UniqueViolation));
        txn.rollback();
        let txn = node.begin(short_timeout_options());
        txn.apply(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false })
            .await?;
        txn.rollback();
        Ok::<_, Error>(())
    })?;
    assert_eq!(query_number(&rig, 0, "SELECT COUNT(*) FROM users")?, 1001);
    rig.ddl(CatalogCommand::Truncate { tables: vec!["users".into()], restart_identity: false, cascades: false })?;
    assert_eq!(query_number(&rig, 0, "SELECT COUNT(*) FROM users")?, 0);
    rig.ddl(CatalogCommand::DropTable { name: "users".into(), cascade: false })?;

    // The site compares numbers as Atoll does, so it can check the bounds itself.
    let mut visits = table("users", "a int key, b int");
    visits.sites = vec!["home".into()];
    visits.fragmentation = atoll_model::NewFragmentation::Range(vec!["a".into()]);
    rig.ddl(create(visits))?;
    let range = |from: i32, to: i32| FragmentBounds::Range {
        from: vec![RangeBound::Value(int(from))],
        to: vec![RangeBound::Value(int(to))],
    };
    let (_, message, detail) = expect_rejection(&rig, adopt("v", range(10, 97), "pa", "visits"))?;
    assert_eq!(message, "13 rows of the adopted table do not belong to fragment \"v\"");
    assert!(detail.starts_with("One such row has key (a)="), "{detail}");
    for unsuitable_table in ["shown", "atoll_parts"] {
        assert_eq!(
            expect_rejection(&rig, adopt("v", range(0, 100), "pa", unsuitable_table))?.0,
            ErrorKind::WrongObjectType,
            "{unsuitable_table}"
        );
    }
    rig.ddl(adopt("v", range(0, 100), "pa", "visits"))
}
