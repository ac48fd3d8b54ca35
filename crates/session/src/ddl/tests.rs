//! Tests that DDL statements bind to the expected steps, and that the catalog accepts those steps.

use super::*;
use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, CatalogCommand, ErrorKind, FragmentBounds, NewColumn, NewFragmentation, NewTable,
    RelationName, SqlType, Value,
};
use atoll_query::access::Identity;
use atoll_query::interrupt::Interrupt;
use atoll_query::schema::Definitions;
use atoll_sql::syntax::{parse, parse_expression};
use std::sync::Arc;

pub(super) fn with_binder<T>(catalog: &Catalog, sql: &str, bind: impl FnOnce(&Binder<'_>) -> T) -> T {
    let definitions = Arc::new(Definitions::new(Arc::new(catalog.clone())));
    bind(&Binder::new(&definitions, &Identity::of(BOOTSTRAP_ROLE), sql, &Interrupt::new(Arc::default())))
}

fn run(catalog: &mut Catalog, sql: &str) -> Result<Vec<DdlStep>> {
    let mut steps = vec![];
    for item in parse(sql)? {
        let bound = with_binder(catalog, sql, |binder| bind(&item.statement, binder))?;
        let bound = bound.unwrap_or_else(|| panic!("{sql} is not DDL"));
        for step in bound.steps {
            if let Some(command) = step.command() {
                *catalog = catalog.apply(command)?;
            }
            steps.push(step);
        }
    }
    Ok(steps)
}

fn rejection(catalog: &Catalog, sql: &str) -> (ErrorKind, String) {
    let error = run(&mut catalog.clone(), sql).err().unwrap_or_else(|| panic!("{sql} was accepted"));
    (error.kind(), error.message().to_string())
}

#[test]
fn binds_fragmented_schema() {
    let mut catalog = Catalog::initial();
    run(
        &mut catalog,
        "CREATE SITE beijing; CREATE SITE hongkong ENGINE embedded;
         CREATE TABLE users (uid text PRIMARY KEY, region text, age int DEFAULT 1 + 2 CHECK (age > 0)) PARTITION BY LIST (region);
         CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('Beijing', NULL) TABLESPACE beijing;
         CREATE TABLE users_hk PARTITION OF users FOR VALUES IN ('Hong Kong') TABLESPACE hongkong;
         CREATE TABLE reads (id bigserial PRIMARY KEY, uid text) WITH (colocate_with = 'users', colocate_on = 'uid');
         CREATE TABLE be_read (aid text PRIMARY KEY, n numeric(10, 2), tags text[]) WITH (sites = 'beijing, hongkong', replication = 'all');
         CREATE INDEX ON users (age); CREATE VIEW old AS SELECT uid FROM users WHERE age > 60;",
    )
    .expect("the schema is valid");
    let users = catalog.table("users").expect("users");
    assert_eq!(users.fragments[0].bounds, FragmentBounds::List(vec![Value::Text("Beijing".into()), Value::Null]));
    assert_eq!(users.checks[0].name, "users_age_check");
    assert_eq!(users.columns[2].default.as_deref(), Some("1 + 2"));
    assert_eq!(catalog.table("be_read").expect("be_read").fragments[0].replicas.len(), 2);
    assert!(catalog.sequence("reads_id_seq").is_some());
    assert_eq!(catalog.view("old").expect("the view exists").depends_on, [users.id]);
}

#[test]
fn stores_rows_under_an_initially_immediate_primary_key() {
    let mut catalog = Catalog::initial();
    let sql = "CREATE TABLE parent (id int PRIMARY KEY DEFERRABLE) PARTITION BY HASH (id) WITH (fragments = 2)";
    let statement = parse(sql).expect("valid syntax").remove(0).statement;
    let bound = with_binder(&catalog, sql, |binder| bind(&statement, binder)).expect("binds").expect("is DDL");
    assert_eq!(bound.notices.len(), 1);
    run(&mut catalog, sql).expect("the parent is valid");
    assert_eq!(catalog.table("parent").expect("parent").primary_key.as_deref(), Some("parent_pkey"));
    run(&mut catalog, "CREATE TABLE child (id int) WITH (colocate_with = 'parent', colocate_on = 'id')")
        .expect("the key supports co-location");
}

#[test]
fn guards_of_inet_ranges_follow_the_placement_of_rows() -> Result<()> {
    // Only an earlier release binds the statement that creates such a table.
    let columns = vec![NewColumn::new("address", SqlType::Inet), NewColumn::new("n", SqlType::Int4)];
    let new = NewTable {
        fragmentation: NewFragmentation::Range(vec!["address".to_owned()]),
        ..NewTable::new(RelationName::public("visit"), columns)
    };
    let mut catalog = Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(new)))?;
    run(
        &mut catalog,
        "CREATE TABLE low PARTITION OF visit FOR VALUES FROM ('1.0.0.0') TO ('5.0.0.0');
         ALTER TABLE low ADD CHECK (false);
         CREATE INDEX low_n ON low (n)",
    )?;
    let table = catalog.table("visit").expect("the table exists");
    assert_eq!(table.partition_member("low_n").map(|member| member.guards), Some(0));

    let bounds = table.partition_bounds(table.fragments.position_of("low"));
    for (address, is_inside) in [("1.0.0.0", true), ("10.0.0.1", true), ("5.0.0.0/8", false), ("6.0.0.1", false)] {
        let value = Value::Text(address.to_owned());
        assert_eq!(bounds.contains(|_| &value), is_inside, "{address}");
        let text = table.checks[0].expression.replace("address", &format!("'{address}'::inet"));
        let condition = parse_expression(&text)?;
        let passes = with_binder(&catalog, &text, |binder| binder.constant(&condition, &SqlType::Bool))?;
        assert_eq!(passes, Value::Bool(!is_inside), "{text}");
    }
    Ok(())
}

#[test]
fn rejects_invalid_ddl() {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a int, b text)").expect("CREATE TABLE succeeds");
    let mut wrong = vec![];
    for (sql, kind) in [
        ("CREATE TABLE x (a nosuch)", ErrorKind::UndefinedObject),
        ("CREATE TABLE x (a int, a int)", ErrorKind::DuplicateColumn),
        ("CREATE TABLE x (a int CHECK (b > 0))", ErrorKind::UndefinedColumn),
        ("CREATE TABLE x (a int CHECK (a + 1))", ErrorKind::DatatypeMismatch),
        ("CREATE TABLE x (a int DEFAULT 'x')", ErrorKind::InvalidText),
        ("CREATE TABLE x (a boolean DEFAULT 1 + 1)", ErrorKind::DatatypeMismatch),
        ("CREATE TABLE x (a int) WITH (replication = 'leaderless')", ErrorKind::NotSupported),
        ("CREATE TABLE x (a int) WITH (replication = 'quorum', replicas = 1)", ErrorKind::InvalidParameterValue),
        ("CREATE SITE s ENGINE quorum", ErrorKind::InvalidParameterValue),
        ("CREATE TABLE x (a int) WITH (nosuch = 1)", ErrorKind::InvalidParameterValue),
        ("CREATE TABLE x (a int) WITH (sites = 'nowhere')", ErrorKind::UndefinedObject),
        ("CREATE TABLE x (a int PRIMARY KEY, b int PRIMARY KEY)", ErrorKind::InvalidTableDefinition),
        ("CREATE TABLE x (a numeric(50, 2))", ErrorKind::NotSupported),
        ("CREATE SITE s ENGINE postgres", ErrorKind::InvalidParameterValue),
        ("CREATE SITE s ENGINE mysql", ErrorKind::InvalidParameterValue),
        ("CREATE SITE s ENGINE oracle", ErrorKind::InvalidParameterValue),
        ("ALTER TABLE nosuch ADD COLUMN x int", ErrorKind::UndefinedTable),
        ("ALTER TABLE t ADD COLUMN a int", ErrorKind::DuplicateColumn),
        ("DROP VIEW t", ErrorKind::WrongObjectType),
        ("DROP TABLE nosuch", ErrorKind::UndefinedTable),
        ("CREATE TABLE nosuch.x (a int)", ErrorKind::InvalidSchema),
        ("COMMENT ON INDEX t IS 'x'", ErrorKind::WrongObjectType),
        ("COMMENT ON VIEW t IS 'x'", ErrorKind::WrongObjectType),
        ("COMMENT ON COLUMN t.x IS 'x'", ErrorKind::UndefinedColumn),
        ("CREATE SCHEMA public", ErrorKind::DuplicateSchema),
    ] {
        match run(&mut catalog.clone(), sql) {
            Err(error) if error.kind() == kind => {}
            other => wrong.push((sql, other.err())),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(
        run(&mut catalog, "DROP TABLE IF EXISTS nosuch; CREATE TABLE IF NOT EXISTS t (a int)")
            .expect("no-ops")
            .is_empty()
    );
}

#[test]
fn rejects_unsupported_clauses_by_name() -> Result<()> {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a serial PRIMARY KEY, b text)")?;
    let mut wrong = vec![];
    for (sql, clause) in [
        ("CREATE TABLE x (a int) INHERITS (t)", "inheritance"),
        ("CREATE TABLE x (a text COMPRESSION lz4)", "COMPRESSION"),
        ("CREATE TABLE x (a int, b int DEFAULT a)", "column reference"),
        ("CREATE VIEW v AS WITH d AS (DELETE FROM t) SELECT 1", "data-modifying"),
    ] {
        match run(&mut catalog.clone(), sql) {
            Err(error) if error.kind() == ErrorKind::NotSupported && error.message().contains(clause) => {}
            other => wrong.push((sql, other.err())),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[test]
fn warns_about_clauses_without_effect() -> Result<()> {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a serial) PARTITION BY LIST (a)")?;
    for sql in [
        "CREATE TABLE x (a int) USING columnar",
        "CREATE TABLE x (a text) PARTITION BY HASH (a COLLATE \"en_US\")",
        "CREATE TABLE x PARTITION OF t DEFAULT WITH (retention = '1 day')",
    ] {
        let statement = parse(sql)?.remove(0).statement;
        let bound = with_binder(&catalog, sql, |binder| bind(&statement, binder))?.expect("the statement is DDL");
        assert!(matches!(&bound.notices[..], [notice] if notice.severity == "WARNING"), "{sql}");
    }
    Ok(())
}

#[test]
fn views_store_the_columns_of_a_star() -> Result<()> {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a int, b text); CREATE TABLE u (a int, c text)")?;
    for (query, stored) in [
        ("SELECT x.*, 1 AS n FROM t AS x", "SELECT x.a, x.b, 1 AS n FROM t AS x"),
        ("SELECT * FROM t JOIN u AS x (n) ON true", "SELECT t.a, t.b, x.n, x.c FROM t JOIN u AS x (n) ON true"),
        ("SELECT * FROM t JOIN u USING (a)", "SELECT t.a, t.b, u.c FROM t JOIN u USING (a)"),
        (
            "WITH w AS (TABLE u) TABLE t UNION TABLE w",
            "WITH w AS (SELECT u.a, u.c FROM u) SELECT t.a, t.b FROM t UNION SELECT w.a, w.c FROM w",
        ),
    ] {
        run(&mut catalog, &format!("DROP VIEW IF EXISTS v; CREATE VIEW v AS {query}"))?;
        assert_eq!(catalog.view("v").expect("the view exists").query, stored);
    }
    Ok(())
}

#[test]
fn actions_see_earlier_actions_of_their_statement() -> Result<()> {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a int); ALTER TABLE t ADD b int, ADD CHECK (b > 0), ADD PRIMARY KEY (a)")?;
    let table = catalog.table("t").expect("the table exists");
    assert_eq!((table.position_of("b"), table.checks[0].name.as_str()), (Some(1), "t_b_check"));
    run(&mut catalog, "ALTER TABLE t DROP b, ADD IF NOT EXISTS b text, ALTER b SET DEFAULT 'x'")?;
    assert_eq!(catalog.table("t").expect("the table exists").columns[1].default.as_deref(), Some("'x'"));
    Ok(())
}

#[test]
fn new_constraints_are_validated() {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a int, b text)").expect("CREATE TABLE succeeds");
    let steps = run(&mut catalog, "ALTER TABLE t ALTER COLUMN a SET NOT NULL").expect("steps");
    let DdlStep::Check { query, .. } = &steps[0] else { panic!("{steps:?}") };
    assert_eq!(query.to_string(), "SELECT 1 FROM public.t WHERE a IS NULL LIMIT 1");
    let steps = run(&mut catalog, "ALTER TABLE t ADD COLUMN c int DEFAULT 7 CHECK (c > 1)").expect("steps");
    assert!(matches!(&steps[..], [DdlStep::Apply(_), DdlStep::Apply(_), DdlStep::Check { .. }]));
    assert_eq!(
        catalog.table("t").expect("t").columns.iter().find(|c| c.name == "c").expect("c").missing,
        Value::Int4(7)
    );
    run(&mut catalog, "CREATE INDEX t_b ON t (b)").expect("CREATE INDEX succeeds");
    run(&mut catalog, "ALTER TABLE t ADD PRIMARY KEY (a)").expect("ADD PRIMARY KEY succeeds");
    let table = catalog.table("t").expect("t");
    assert_eq!((table.primary_key.as_deref(), table.indexes[0].name.as_str()), (Some("t_pkey"), "t_b"));
}

#[test]
fn type_changes_rewrite_at_most_once() -> Result<()> {
    let mut catalog = Catalog::initial();
    run(&mut catalog, "CREATE TABLE t (a int PRIMARY KEY, b varchar(5), c numeric(5, 2))")?;
    let id = catalog.table("t").map(|table| table.id);
    for (actions, copies) in [
        ("ALTER b TYPE varchar(9), ALTER c TYPE numeric(9, 2), ALTER a TYPE int", 0),
        ("ALTER b TYPE text USING b::text", 0),
        ("ALTER b TYPE text USING upper(b)", 1),
        ("ALTER a TYPE bigint, ALTER c TYPE numeric(9, 3)", 1),
    ] {
        let steps = run(&mut catalog, &format!("ALTER TABLE t {actions}"))?;
        assert_eq!(steps.iter().filter(|step| matches!(step, DdlStep::Copy { .. })).count(), copies, "{actions}");
        assert_eq!((catalog.table("t").map(|table| table.id), catalog.tables().len()), (id, 1));
    }
    Ok(())
}

#[test]
fn cluster_tables_default_to_many_fragments() {
    let mut catalog = Catalog::initial();
    let fragments =
        |catalog: &Catalog, table: &str| catalog.table(RelationName::public(table)).map(|t| t.fragments.len());
    run(&mut catalog, "CREATE TABLE alone (a int PRIMARY KEY)").expect("CREATE TABLE succeeds");
    assert_eq!(fragments(&catalog, "alone"), Some(1));
    run(
        &mut catalog,
        "CREATE SITE n1 ENGINE embedded OPTIONS (node '1'); CREATE SITE n2 ENGINE embedded OPTIONS (node '2')",
    )
    .expect("sites");
    run(
        &mut catalog,
        "CREATE TABLE open (a int PRIMARY KEY); CREATE TABLE two (a int PRIMARY KEY) WITH (fragments = 2);
         CREATE TABLE here (a int PRIMARY KEY) WITH (sites = 'n1'); CREATE TABLE copied (a int) WITH (replication = 'all')",
    )
    .expect("tables");
    let all = ["open", "two", "here", "copied"].map(|table| fragments(&catalog, table));
    assert_eq!(all, [Some(12), Some(2), Some(1), Some(1)]);
}

const SITE: &str = "CREATE SITE pg ENGINE postgres OPTIONS (url 'postgres://app@h/d');";

#[test]
fn binds_adopted_tables() {
    let mut catalog = Catalog::initial();
    run(&mut catalog, SITE).expect("CREATE SITE succeeds");
    let steps = run(
        &mut catalog,
        "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (n > 0)) TABLESPACE pg OPTIONS (table 'shop.t');
         CREATE TABLE p (id int, region text, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
         CREATE TABLE p_hk PARTITION OF p FOR VALUES IN ('hk') TABLESPACE pg OPTIONS (table 'p');",
    )
    .expect("tables");
    // The existing rows must satisfy the CHECK.
    let DdlStep::Check { query, .. } = &steps[1] else { panic!("{steps:?}") };
    assert_eq!(query.to_string(), "SELECT 1 FROM public.t WHERE NOT n > 0 LIMIT 1");
    let adopted = |table: &str| {
        let fragments = &catalog.table(RelationName::public(table)).expect("the table exists").fragments;
        fragments.iter().flat_map(|f| f.adopted.values().cloned()).collect::<Vec<_>>()
    };
    assert_eq!((adopted("t"), adopted("p")), (vec!["shop.t".into()], vec!["public.p".into()]));
    for (sql, kind) in [
        ("CREATE TABLE x (id int) TABLESPACE pg OPTIONS (table 'x')", ErrorKind::InvalidTableDefinition),
        ("CREATE TABLE x (id int PRIMARY KEY) OPTIONS (table 'x')", ErrorKind::InvalidParameterValue),
        (
            "CREATE TABLE x (id int PRIMARY KEY) WITH (fragments = 2, sites = 'pg') OPTIONS (table 'x')",
            ErrorKind::InvalidTableDefinition,
        ),
        (
            "CREATE TABLE x (id int PRIMARY KEY) PARTITION BY HASH (id) TABLESPACE pg OPTIONS (table 'x')",
            ErrorKind::InvalidTableDefinition,
        ),
    ] {
        assert_eq!(rejection(&catalog, sql).0, kind, "{sql}");
    }
}

#[test]
fn imports_foreign_schema() {
    use atoll_model::NewSequence;
    use atoll_ports::site::{SiteColumn, SiteTable};

    let mut catalog = Catalog::initial();
    run(&mut catalog, SITE).expect("CREATE SITE succeeds");
    let column = |name: &str, ty: Option<SqlType>, not_null: bool, default: Option<&str>| SiteColumn {
        name: name.into(),
        ty,
        declared_type: "point".into(),
        not_null,
        default: default.map(str::to_owned),
        sequence: None,
        problem: None,
    };
    let mut id = column("id", Some(SqlType::Int4), true, None);
    id.sequence = Some(NewSequence {
        name: "".into(),
        start: 8,
        increment: 1,
        min: 1,
        max: 100,
        cycle: false,
        traits: Default::default(),
    });
    let table = |name: &str, columns: Vec<SiteColumn>, key: Option<&str>, unique: &[&str]| SiteTable {
        name: name.into(),
        columns,
        key: key.map(|key| vec![key.to_owned()]),
        unique: unique.iter().map(|name| vec![(*name).to_owned()]).collect(),
        problem: None,
    };
    let text = || Some(SqlType::Text);
    let tables = [
        table("a", vec![id, column("t", text(), false, Some("'x'"))], Some("id"), &["t"]),
        table("b", vec![column("t", text(), true, None), column("u", text(), false, None)], None, &["u", "t"]),
        table("c", vec![column("t", text(), true, None), column("p", None, false, None)], Some("t"), &[]),
        table("d", vec![column("t", text(), false, None)], None, &["t"]),
        table("e", vec![column("t", text(), true, Some("unheard_of(1)"))], Some("t"), &[]),
        SiteTable { problem: Some("it uses MyISAM".into()), ..table("f", vec![], None, &[]) },
    ];
    let import = |catalog: &Catalog, selection: &str| {
        let site = catalog.sites().named("pg").expect("the site exists").clone();
        let sql = format!("IMPORT FOREIGN SCHEMA shop {selection} FROM SERVER pg");
        let Statement::ImportForeignSchema(import) = parse(&sql)?.remove(0).statement else { panic!("{sql}") };
        with_binder(catalog, &sql, |binder| import_schema(binder, &site, &import, &tables))
    };
    let error = import(&catalog, "").expect_err("some tables cannot be imported");
    let detail = error.detail_text().unwrap_or_default();
    let reasons: Vec<&str> = detail.lines().collect();
    assert_eq!(
        reasons[..2],
        ["c: column \"p\" has unsupported type point", "d: no primary key or unique index on NOT NULL columns",]
    );
    assert!(reasons[2].starts_with("e: column \"t\" has unsupported default unheard_of(1): "), "{detail}");
    assert_eq!(error.hint_text(), Some("Use EXCEPT (\"c\", \"d\", \"e\") to skip them."));
    let named = import(&catalog, "LIMIT TO (a, f)").expect_err("table f is skipped only if it is not named");
    assert_eq!(named.detail_text(), Some("f: it uses MyISAM"));
    let missing = import(&catalog, "LIMIT TO (a, z)").expect_err("table z does not exist");
    assert_eq!(missing.kind(), ErrorKind::UndefinedTable);

    let bound = import(&catalog, "EXCEPT (c, d, e)").expect("the remaining tables can be imported");
    for step in bound.steps {
        let DdlStep::Apply(command) = step else { panic!("{step:?}") };
        catalog = catalog.apply(&command).expect("the catalog accepts the command");
    }
    let a = catalog.table("a").expect("a");
    let b = catalog.table("b").expect("b");
    assert_eq!(a.fragments[0].adopted.values().collect::<Vec<_>>(), ["shop.a"]);
    assert_eq!(catalog.sequence("a_id_seq").map(|s| (s.start, s.max)), Some((8, 100)));
    assert!(a.columns[1].default.is_some() && a.indexes[0].unique);
    assert_eq!((b.key.len(), b.columns[0].id == b.key[0], b.indexes.len()), (1, true, 1));
}
