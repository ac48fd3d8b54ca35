//! Tests of the privileges that statements require.

use super::*;
use crate::access::Identity;
use crate::authorization::{self, check_lock};
use crate::row::bound::plan::BindOptions;
use crate::schema::Definitions;
use atoll_model::{
    BOOTSTRAP_ROLE, CatalogCommand, ErrorKind, Grant, NewColumn, NewTable, Privileges, RoleChange, SqlType,
};
use atoll_sql::syntax::parse;
use atoll_sql::syntax::tree::{Statement, TableLockMode};

/// Returns a catalog with the role `ann`, the tables `t (id, n)` and `other (b)`, and four tables with a column `id`.
fn catalog() -> Catalog {
    let column = |name: &str| NewColumn::new(name, SqlType::Int4);
    let keyed = NewTable {
        primary_key: Some((None, vec!["id".into()])),
        ..NewTable::new("t", vec![column("id"), column("n")])
    };
    let tables = ["a", "b", "c", "C"].map(|name| NewTable::new(name, vec![column("id")]));
    let tables = tables.into_iter().chain([keyed, NewTable::new("other", vec![column("b")])]);
    let role = CatalogCommand::CreateRole { name: "ann".into(), attributes: RoleChange::default() };
    let commands = tables.map(|table| CatalogCommand::CreateTable(Box::new(table))).chain([role]);
    commands.fold(Catalog::initial(), |catalog, command| catalog.apply(&command).expect("the command should apply"))
}

fn bind(sql: &str) -> Result<RowPlan> {
    let Statement::Dml(statement) = parse(sql)?.remove(0).statement else { panic!("{sql} should be DML") };
    let definitions = Arc::new(Definitions::new(Arc::new(catalog())));
    RowPlan::bind(&statement, &definitions, &Identity::of("ann"), BindOptions::default())
}

fn letters(privileges: Privileges) -> String {
    privileges.iter().map(|(_, letter, _)| letter).collect()
}

fn required_privileges(sql: &str) -> Vec<String> {
    let plan = bind(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    let accesses = plan.accesses().iter();
    accesses
        .map(|access| format!("{} {}", access.table.name, letters(authorization::required_privileges(access))))
        .collect()
}

#[test]
fn finds_every_relation_that_is_read() {
    for (sql, expected) in [
        ("SELECT 1", vec![]),
        ("SELECT * FROM a JOIN public.b USING (id), LATERAL (SELECT * FROM \"C\") x", vec!["a r", "b r", "C r"]),
        ("SELECT (SELECT 1 FROM a) WHERE EXISTS (TABLE b)", vec!["a r", "b r"]),
        ("SELECT * FROM a UNION SELECT b.id FROM (b CROSS JOIN c)", vec!["a r", "b r", "c r"]),
        ("SELECT * FROM a WHERE id IN (SELECT id FROM b) ORDER BY (SELECT 1 FROM c)", vec!["a r", "b r", "c r"]),
    ] {
        assert_eq!(required_privileges(sql), expected, "{sql}");
    }
}

#[test]
fn cte_name_shadows_table_only_when_unambiguous() {
    for (sql, expected) in [
        ("WITH a AS (SELECT 1) SELECT * FROM a", vec![]),
        ("WITH a AS (SELECT * FROM a) SELECT * FROM a", vec!["a r"]),
        ("WITH x AS (SELECT * FROM a), a AS (SELECT 1) SELECT * FROM a, x", vec!["a r"]),
        ("WITH a AS (SELECT 1), x AS (SELECT * FROM a) SELECT * FROM x", vec![]),
        ("SELECT * FROM (WITH a AS (SELECT 1) SELECT * FROM a) x, a", vec!["a r"]),
        ("WITH a AS (SELECT 1) SELECT * FROM public.a", vec!["a r"]),
        ("WITH a AS (SELECT 1) SELECT (SELECT 1 FROM a) FROM a", vec![]),
        ("WITH a AS (WITH b AS (SELECT 1) SELECT * FROM b) SELECT * FROM a, b", vec!["b r"]),
        ("WITH a AS (DELETE FROM b RETURNING 1) SELECT * FROM a", vec!["b d"]),
    ] {
        assert_eq!(required_privileges(sql), expected, "{sql}");
    }
    // These names refer to the common table, which cannot be read there. They never resolve to the stored table.
    assert!(bind("WITH RECURSIVE a AS (SELECT * FROM a) SELECT * FROM a").is_err());
    assert!(bind("WITH a AS (DELETE FROM b) SELECT * FROM a").is_err());
}

#[test]
fn dml_requires_select_when_it_reads_columns() {
    for (sql, expected) in [
        ("INSERT INTO t SELECT * FROM other", vec!["t a", "other r"]),
        ("INSERT INTO t DEFAULT VALUES RETURNING 1", vec!["t a"]),
        ("INSERT INTO t VALUES (1) RETURNING *", vec!["t ar"]),
        ("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING", vec!["t a"]),
        ("INSERT INTO t VALUES (1) ON CONFLICT (id) DO NOTHING", vec!["t ar"]),
        ("INSERT INTO t VALUES (1) ON CONFLICT (id) DO UPDATE SET n = excluded.n", vec!["t arw"]),
        ("UPDATE t SET n = 1", vec!["t w"]),
        ("UPDATE t SET n = n + 1", vec!["t rw"]),
        ("UPDATE t x SET n = 1 WHERE x.id = 2", vec!["t rw"]),
        ("UPDATE t SET n = 1 FROM other o WHERE o.b > 0", vec!["t w", "other r"]),
        ("UPDATE t SET n = 1 FROM other o WHERE t.id = o.b", vec!["t rw", "other r"]),
        ("UPDATE t SET n = (SELECT max(b) FROM other)", vec!["t w", "other r"]),
        ("DELETE FROM t", vec!["t d"]),
        ("DELETE FROM t WHERE id = 1", vec!["t rd"]),
        ("DELETE FROM t USING other WHERE t.id = b", vec!["t rd", "other r"]),
        ("DELETE FROM t RETURNING t", vec!["t rd"]),
        ("DELETE FROM t WHERE EXISTS (SELECT 1 FROM t)", vec!["t d", "t r"]),
        ("SELECT * FROM t, other FOR UPDATE OF other", vec!["t r", "other rw"]),
        ("SELECT * FROM t FOR SHARE", vec!["t rw"]),
        ("SELECT * FROM (SELECT * FROM t) x FOR UPDATE", vec!["t rw"]),
        ("MERGE INTO t USING other ON id = b WHEN MATCHED THEN DELETE", vec!["t rd", "other r"]),
    ] {
        assert_eq!(required_privileges(sql), expected, "{sql}");
    }
}

#[test]
fn lock_modes_require_a_matching_privilege() -> Result<()> {
    for (mode, expected) in [
        (TableLockMode::AccessShare, "arwdD"),
        (TableLockMode::RowExclusive, "awdD"),
        (TableLockMode::AccessExclusive, "wdD"),
    ] {
        let mut sufficient = Privileges::NONE;
        for (privileges, ..) in Privileges::TABLE.iter() {
            let object = atoll_model::GrantObject::Named("a".into());
            let grantees = vec![Some("ann".into())];
            let grant = Grant { object, privileges, grantees, grantor: BOOTSTRAP_ROLE.into(), grantable: false };
            let catalog = Arc::new(catalog().apply(&CatalogCommand::Grant(grant))?);
            if check_lock(&AuthorizationContext::new(catalog.clone(), catalog), "ann", &"a".into(), mode).is_ok() {
                sufficient = sufficient.union(privileges);
            }
        }
        assert_eq!(letters(sufficient), expected, "{mode:?}");
    }
    Ok(())
}

struct Running {
    role: Arc<str>,
    context: AuthorizationContext,
}

impl CurrentRole for Running {
    fn role(&self) -> &Arc<str> {
        &self.role
    }

    fn authorization(&self) -> AuthorizationContext {
        self.context.clone()
    }

    fn check_names(&self, _: &Catalog) -> Result<()> {
        Ok(())
    }
}

#[test]
fn passed_check_holds_only_for_its_role_and_catalogs() -> Result<()> {
    let plan = Arc::new(bind("SELECT * FROM a")?);
    let denying = plan.definitions.catalog();
    let grant = Grant {
        object: atoll_model::GrantObject::Named("a".into()),
        privileges: Privileges::SELECT,
        grantees: vec![Some("ann".into())],
        grantor: BOOTSTRAP_ROLE.into(),
        grantable: false,
    };
    let allowing = &Arc::new(denying.apply(&CatalogCommand::Grant(grant))?);
    let denied = Some(ErrorKind::InsufficientPrivilege);
    for (role, catalog, expected) in
        [(BOOTSTRAP_ROLE, denying, None), ("ann", denying, denied), ("ann", allowing, None), ("ann", denying, denied)]
    {
        let context = AuthorizationContext::new(catalog.clone(), catalog.clone());
        let running = Running { role: role.into(), context };
        let superuser_cache = &mut SuperuserCache::default();
        let client = Principal::Client { role: &running.role, context: &running.context, superuser_cache };
        for principal in [Principal::Role(&running), client] {
            assert_eq!(authorize(&plan, principal).err().map(|error| error.kind()), expected, "{role}");
        }
    }
    Ok(())
}
