//! Tests of roles and privileges that a single-connection script cannot cover: concurrent users, and the rules that
//! Atoll adds to PostgreSQL's.

mod world;

use atoll_defects as _;
use atoll_model::Result;
use atoll_ports::session::{Credentials, Database};
use world::{TestResult, TestServer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn privileges_are_checked_per_session() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN;
             CREATE TABLE t (id int PRIMARY KEY, n int);
             INSERT INTO t VALUES (1, 10), (2, 20);",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    let mut bob = fixture.session("bob").await?;
    // The same statement is bound separately for each of three sessions, and rejected for two of them, even though it
    // is a primary key lookup that takes the fast path.
    let keyed = "SELECT n FROM t WHERE id = 1";
    for _ in 0..2 {
        assert_eq!(atoll.run(keyed).await?, ["10"]);
        assert_eq!(ann.error_sqlstate(keyed).await, "42501");
        assert_eq!(bob.error_sqlstate(keyed).await, "42501");
    }
    atoll.run("GRANT SELECT, UPDATE ON t TO ann").await?;
    assert_eq!(ann.run(keyed).await?, ["10"]);
    assert_eq!(ann.run("UPDATE t SET n = n + 1 WHERE id = 1").await?, ["UPDATE 1"]);
    assert_eq!(ann.error_sqlstate("DELETE FROM t WHERE id = 1").await, "42501");
    assert_eq!(bob.error_sqlstate(keyed).await, "42501");
    ann.run("PREPARE p AS SELECT n FROM t WHERE id = 1; EXECUTE p").await?;
    atoll.run("REVOKE SELECT ON t FROM ann").await?;
    assert_eq!(ann.error_sqlstate("EXECUTE p").await, "42501");
    assert_eq!(ann.error_sqlstate("UPDATE t SET n = n + 1 WHERE id = 1").await, "42501");
    assert_eq!(
        ann.run("UPDATE t SET n = 0").await?,
        ["UPDATE 2"],
        "an UPDATE that reads no column does not need SELECT"
    );
    // GRANT is transactional.
    atoll.run("BEGIN; GRANT SELECT ON t TO bob").await?;
    assert_eq!(bob.error_sqlstate(keyed).await, "42501");
    atoll.run("ROLLBACK").await?;
    assert_eq!(bob.error_sqlstate(keyed).await, "42501");
    // A user cannot switch to a role that it is not a member of.
    assert_eq!(bob.error_sqlstate("SET ROLE ann").await, "42501");
    assert_eq!(bob.error_sqlstate("SET ROLE atoll").await, "42501");
    assert_eq!(bob.error_sqlstate("SET role = 'atoll'").await, "42501");
    assert_eq!(bob.error_sqlstate("SELECT set_config('role', 'atoll', false)").await, "42501");
    assert_eq!(bob.error_sqlstate("SET session_authorization = 'atoll'").await, "42501");
    assert_eq!(bob.error_sqlstate("SET SESSION AUTHORIZATION atoll").await, "42501");
    assert_eq!(bob.error_sqlstate(keyed).await, "42501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_operations_require_an_administrator() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN; CREATE ROLE boss LOGIN CREATEROLE; CREATE SITE a; CREATE SITE b;
             CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'a', fragments = 1);
             GRANT ALL ON t TO ann",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    let admin_statements = [
        "CREATE SITE c",
        "DROP SITE b",
        "ALTER SITE b OPTIONS (ADD pool_size '3')",
        "MOVE FRAGMENT t TO b",
        "VERIFY TABLE t",
        "IMPORT FOREIGN SCHEMA public FROM SERVER a",
        "SELECT atoll.resolve_transaction('x', 'commit')",
    ];
    for statement in admin_statements {
        assert_eq!(ann.error_sqlstate(statement).await, "42501", "{statement}");
    }
    // CREATEROLE does not allow becoming an administrator.
    let mut boss = fixture.session("boss").await?;
    assert_eq!(boss.error_sqlstate("CREATE ROLE atoll_admin").await, "42501");
    atoll.run("CREATE ROLE atoll_admin").await?;
    assert_eq!(boss.error_sqlstate("GRANT atoll_admin TO boss").await, "42501");
    assert_eq!(boss.error_sqlstate("DROP ROLE atoll_admin").await, "42501");
    // CREATEROLE also cannot manage roles that can become administrators. Setting such a role's password, or becoming a
    // member of it, would give the same power as the role itself.
    atoll
        .run(
            "CREATE ROLE ops LOGIN NOINHERIT; GRANT atoll_admin TO ops; CREATE ROLE deputy; GRANT atoll TO deputy;
             CREATE ROLE guest; GRANT deputy TO guest",
        )
        .await?;
    for statement in [
        "ALTER ROLE atoll_admin LOGIN PASSWORD 'x'",
        "ALTER ROLE ops PASSWORD 'x'",
        "ALTER ROLE guest LOGIN",
        "GRANT ops TO boss",
        "GRANT deputy TO boss WITH ADMIN OPTION",
        "GRANT guest TO boss",
        "CREATE ROLE mole LOGIN IN ROLE ops",
        "REVOKE atoll_admin FROM ops",
        "DROP ROLE ops",
    ] {
        assert_eq!(boss.error_sqlstate(statement).await, "42501", "{statement}");
    }
    assert_eq!(boss.error_sqlstate("SET ROLE ops").await, "42501");
    boss.run("CREATE ROLE plain; ALTER ROLE plain CREATEDB; GRANT plain TO boss; SET ROLE plain; RESET ROLE").await?;
    // As for any role, ADMIN OPTION allows granting it.
    atoll.run("GRANT ops TO boss WITH ADMIN OPTION").await?;
    boss.run("GRANT ops TO plain").await?;
    atoll.run("GRANT atoll_admin TO ann").await?;
    assert_eq!(ann.run("CREATE SITE c").await?, ["CREATE SITE"]);
    assert_eq!(ann.run("DROP SITE c").await?, ["DROP SITE"]);
    assert_ne!(ann.error_sqlstate("SELECT atoll.resolve_transaction('x', 'commit')").await, "42501");
    // Administrators are not superusers.
    assert_eq!(ann.error_sqlstate("DROP TABLE t").await, "42501");
    assert_eq!(ann.error_sqlstate("CREATE ROLE x").await, "42501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fragments_and_keys_use_their_tables_privileges() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; GRANT CREATE ON SCHEMA public TO ann;
             CREATE TABLE p (id int PRIMARY KEY); CREATE TABLE late (id int NOT NULL, n int DEFAULT 1);
             INSERT INTO late VALUES (1, 1); ALTER TABLE late OWNER TO ann; GRANT SELECT ON late TO bob;",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    let mut bob = fixture.session("bob").await?;
    ann.run(
        "CREATE TABLE f (id int PRIMARY KEY, k text) PARTITION BY LIST (k);
         CREATE TABLE f_x PARTITION OF f FOR VALUES IN ('x'); INSERT INTO f VALUES (1, 'x')",
    )
    .await?;
    assert_eq!(bob.error_sqlstate("SELECT * FROM f_x").await, "42501");
    assert_eq!(bob.error_sqlstate("CREATE TABLE f_y PARTITION OF f FOR VALUES IN ('y')").await, "42501");
    assert_eq!(bob.error_sqlstate("DROP TABLE f_x").await, "42501");
    assert_eq!(ann.error_sqlstate("GRANT SELECT ON f_x TO bob").await, "0A000");
    assert_eq!(ann.error_sqlstate("GRANT SELECT (id) ON f_x TO bob").await, "0A000");
    ann.run("GRANT SELECT ON f TO bob").await?;
    ann.run("GRANT SELECT ON f_x TO bob").await?;
    assert_eq!(ann.error_sqlstate("GRANT SELECT, DELETE ON f_x TO bob").await, "0A000");
    assert_eq!(ann.error_sqlstate("REVOKE SELECT ON f_x FROM bob").await, "0A000");
    assert_eq!(bob.run("SELECT id FROM f_x").await?, ["1"]);
    // Both colocation and a foreign key require REFERENCES on the parent table.
    assert_eq!(
        ann.error_sqlstate(
            "CREATE TABLE d (id int PRIMARY KEY, x int REFERENCES p) WITH (colocate_with = 'p', colocate_on = 'x')"
        )
        .await,
        "42501"
    );
    assert_eq!(
        ann.error_sqlstate("CREATE TABLE d (id int PRIMARY KEY, x int) WITH (colocate_with = 'p', colocate_on = 'x')")
            .await,
        "42501"
    );
    assert_eq!(ann.error_sqlstate("ALTER TABLE late ADD FOREIGN KEY (n) REFERENCES p").await, "42501");
    atoll.run("GRANT REFERENCES ON p TO ann").await?;
    ann.run("CREATE TABLE d (id int PRIMARY KEY, x int REFERENCES p) WITH (colocate_with = 'p', colocate_on = 'x')")
        .await?;
    assert_eq!(ann.error_sqlstate("TRUNCATE p CASCADE").await, "42501");
    // An unprivileged role gets the permission error instead of any other error.
    for (statement, owner_sqlstate) in [
        ("TRUNCATE p", "0A000"),
        ("ALTER TABLE p ADD COLUMN id int", "42701"),
        ("ALTER TABLE f_x ADD COLUMN n int", "0A000"),
        ("CREATE INDEX ON p (id) TABLESPACE main", "0A000"),
        ("ALTER VIEW p OWNER TO atoll", "42809"),
    ] {
        assert_eq!(bob.error_sqlstate(statement).await, "42501", "{statement}");
        assert_eq!(atoll.error_sqlstate(statement).await, owner_sqlstate, "{statement}");
    }
    atoll.run("CREATE SEQUENCE s").await?;
    assert_eq!(bob.error_sqlstate("TRUNCATE s").await, "42809");
    assert_eq!(atoll.error_sqlstate("TRUNCATE s").await, "42809");
    // Adding a primary key rewrites the table, which keeps its owner.
    assert_eq!(bob.error_sqlstate("ALTER TABLE late ADD PRIMARY KEY (id)").await, "42501");
    // The primary key's index requires the same privileges as any other index.
    atoll.run("REVOKE CREATE ON SCHEMA public FROM ann").await?;
    for statement in
        ["ALTER TABLE late ADD PRIMARY KEY (id)", "CREATE INDEX ON late (n)", "ALTER TABLE late ADD UNIQUE (n)"]
    {
        assert_eq!(ann.error_sqlstate(statement).await, "42501", "{statement}");
    }
    ann.run("ALTER TABLE late ALTER COLUMN n SET DEFAULT 2").await?;
    atoll.run("GRANT CREATE ON SCHEMA public TO ann").await?;
    ann.run("ALTER TABLE late ADD PRIMARY KEY (id)").await?;
    assert_eq!(atoll.run("SELECT tableowner FROM pg_tables WHERE tablename = 'late'").await?, ["ann"]);
    assert_eq!(bob.run("SELECT n FROM late WHERE id = 1").await?, ["1"]);
    assert_eq!(bob.error_sqlstate("INSERT INTO late VALUES (2, 2)").await, "42501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalogs_show_roles_and_no_passwords() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE staff; CREATE ROLE ann LOGIN PASSWORD 'secret' VALID UNTIL '2001-01-01' IN ROLE staff;
             CREATE ROLE bob LOGIN PASSWORD 'secret' VALID UNTIL 'infinity';
             CREATE TABLE t (id int PRIMARY KEY); GRANT SELECT ON t TO bob WITH GRANT OPTION; GRANT INSERT ON t TO PUBLIC",
        )
        .await?;
    assert!(fixture.engine.credentials("ann").is_none(), "the password has expired");
    assert!(matches!(fixture.engine.credentials("bob"), Some(Credentials::Scram(_))));
    assert_eq!(
        atoll.run("SELECT array_to_string(relacl, ' ') FROM pg_class WHERE relname = 't'").await?,
        ["atoll=arwdDxt/atoll bob=r*/atoll =a/atoll"]
    );
    // The queries that psql runs for `\du` and `\dp`.
    assert_eq!(
        atoll
            .run(
                "SELECT r.rolname, r.rolcanlogin, ARRAY(SELECT b.rolname FROM pg_catalog.pg_auth_members m
                 JOIN pg_catalog.pg_roles b ON (m.roleid = b.oid) WHERE m.member = r.oid) AS memberof
                 FROM pg_catalog.pg_roles r WHERE r.rolname !~ '^pg_' ORDER BY 1"
            )
            .await?,
        ["ann t {staff}", "atoll t {}", "bob t {}", "staff f {}"]
    );
    assert_eq!(
        atoll
            .run(
                "SELECT c.relname, pg_catalog.array_to_string(c.relacl, E'\\n'), pg_catalog.array_to_string(ARRAY(
                 SELECT attname || E':\\n  ' || pg_catalog.array_to_string(attacl, E'\\n  ')
                 FROM pg_catalog.pg_attribute a WHERE attrelid = c.oid AND NOT attisdropped AND attacl IS NOT NULL), E'\\n')
                 FROM pg_catalog.pg_class c LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 WHERE c.relkind IN ('r','v','m','S','f','p') AND n.nspname = 'public' ORDER BY 1"
            )
            .await?
            .len(),
        1
    );
    let grants = "SELECT grantee, privilege_type, is_grantable FROM information_schema.table_privileges
                  WHERE grantee IN ('bob', 'PUBLIC') ORDER BY 1";
    assert_eq!(atoll.run(grants).await?, ["PUBLIC INSERT NO", "bob SELECT YES"]);
    let mut shown = vec![];
    for view in ["pg_roles", "pg_user", "pg_auth_members", "information_schema.enabled_roles"] {
        shown.extend(atoll.run(&format!("SELECT * FROM {view}")).await?);
    }
    assert!(!shown.iter().any(|line| line.contains("SCRAM") || line.contains("secret")), "{shown:?}");
    // A role can change its own password, but no other attribute.
    let mut bob = fixture.session("bob").await?;
    bob.run("ALTER ROLE bob PASSWORD 'another'").await?;
    for statement in
        ["ALTER ROLE bob SUPERUSER", "ALTER ROLE bob CREATEROLE", "ALTER ROLE ann PASSWORD 'x'", "DROP ROLE ann"]
    {
        assert_eq!(bob.error_sqlstate(statement).await, "42501", "{statement}");
    }
    Ok(())
}

/// A transaction keeps its snapshot of the data, but not of its user's privileges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoke_applies_to_open_transactions() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE eve LOGIN; CREATE ROLE ann; CREATE ROLE staff; CREATE ROLE atoll_admin;
             CREATE TABLE pub (id int PRIMARY KEY, n int); INSERT INTO pub VALUES (1, 10);
             CREATE TABLE other (id int PRIMARY KEY); INSERT INTO other VALUES (7);
             CREATE VIEW v AS SELECT n FROM pub; ALTER VIEW v OWNER TO ann; GRANT SELECT ON v TO eve; CREATE SEQUENCE s",
        )
        .await?;
    let mut eve = fixture.session("eve").await?;
    eve.run("PREPARE p AS SELECT n FROM pub WHERE id = 1").await?;
    let mut not_rejected = vec![];
    for isolation in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        for statement in [
            "SELECT n FROM pub WHERE id = 1",
            "SELECT count(*) FROM pub",
            "SELECT * FROM v",
            "EXECUTE p",
            "INSERT INTO pub VALUES (2, 20)",
            "UPDATE pub SET n = 11 WHERE id = 1",
            "UPDATE pub SET n = n + 1",
            "DELETE FROM pub",
            "DECLARE c CURSOR FOR SELECT * FROM pub",
            "COPY pub TO STDOUT",
            "LOCK TABLE pub",
            "CREATE INDEX ON pub (n)",
            "SELECT nextval('s')",
            "ALTER SEQUENCE s RESTART",
            "SET ROLE staff",
            "SELECT atoll.resolve_transaction('x', 'commit')",
        ] {
            atoll
                .run(
                    "GRANT ALL ON pub TO ann; GRANT staff, atoll_admin TO eve;
                     ALTER SEQUENCE s OWNER TO eve; ALTER TABLE pub OWNER TO eve",
                )
                .await?;
            eve.run(&format!("BEGIN ISOLATION LEVEL {isolation}")).await?;
            assert_eq!(eve.run("SELECT pub.n, v.n FROM pub, v").await?, ["10 10"]);
            atoll
                .run(
                    "ALTER TABLE pub OWNER TO atoll; ALTER SEQUENCE s OWNER TO atoll;
                     REVOKE ALL ON pub FROM eve, ann; REVOKE ALL ON s FROM eve; REVOKE staff, atoll_admin FROM eve",
                )
                .await?;
            let result = eve.run(statement).await;
            if !matches!(&result, Err(error) if error.kind().sqlstate() == "42501") {
                not_rejected.push(format!("{isolation}: {statement}: {result:?}"));
            }
            eve.run("ROLLBACK").await?;
        }
    }
    assert!(not_rejected.is_empty(), "{not_rejected:#?}");
    // A grant also applies to open transactions, and so does the loss of superuser status.
    eve.run("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
    assert_eq!(eve.run("SELECT 1").await?, ["1"]);
    atoll.run("GRANT SELECT ON other TO eve").await?;
    assert_eq!(eve.run("SELECT id FROM other; COMMIT; SELECT id FROM other").await?, ["7"]);
    atoll.run("ALTER ROLE eve SUPERUSER").await?;
    eve.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM pub").await?;
    atoll.run("ALTER ROLE eve NOSUPERUSER").await?;
    assert_eq!(eve.error_sqlstate("SELECT n FROM pub").await, "42501");
    Ok(())
}

/// Covers the statement forms that could read a table without a privilege check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn privilege_checks_cannot_be_bypassed() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE bob LOGIN; GRANT CREATE ON SCHEMA public TO bob; CREATE TABLE secret (id int PRIMARY KEY, v text);
             INSERT INTO secret VALUES (1, 'x'); CREATE TABLE own (id int PRIMARY KEY, v text);
             CREATE SEQUENCE s; ALTER TABLE own OWNER TO bob; INSERT INTO own VALUES (1, 'o')",
        )
        .await?;
    let mut bob = fixture.session("bob").await?;
    let mut bypasses = vec![];
    for statement in [
        "TABLE secret",
        "SELECT * FROM (TABLE secret) x",
        "SELECT * FROM \"secret\"",
        "SELECT * FROM SECRET",
        "SELECT * FROM atoll.public.secret",
        "SELECT v FROM own UNION ALL SELECT v FROM secret",
        "SELECT * FROM own o, LATERAL (SELECT v FROM secret s WHERE s.id = o.id) x",
        "SELECT (SELECT max(v) FROM secret)",
        "SELECT ARRAY(SELECT v FROM secret)",
        "SELECT * FROM own ORDER BY (SELECT max(id) FROM secret)",
        "SELECT * FROM own LIMIT (SELECT max(id) FROM secret)",
        "SELECT count(*) FILTER (WHERE id IN (SELECT id FROM secret)) FROM own",
        "VALUES ((SELECT max(v) FROM secret))",
        "WITH secret AS (SELECT * FROM secret) SELECT * FROM secret",
        "WITH x AS (UPDATE own SET v = (SELECT max(v) FROM secret) RETURNING v) SELECT * FROM x",
        "WITH x AS (DELETE FROM secret RETURNING v) SELECT * FROM x",
        "INSERT INTO own SELECT id + 100, v FROM secret",
        "INSERT INTO own VALUES (9, (SELECT max(v) FROM secret))",
        "INSERT INTO own VALUES (1, 'x') ON CONFLICT (id) DO UPDATE SET v = (SELECT max(v) FROM secret)",
        "UPDATE own SET v = secret.v FROM secret WHERE secret.id = own.id",
        "DELETE FROM own USING secret WHERE secret.id = own.id",
        "DELETE FROM own WHERE EXISTS (SELECT 1 FROM secret)",
        "CREATE TABLE copied AS SELECT * FROM secret",
        "CREATE TABLE copied (LIKE secret INCLUDING ALL)",
        "EXPLAIN ANALYZE SELECT * FROM secret",
        "EXPLAIN UPDATE secret SET v = ''",
        "COPY secret TO STDOUT",
        "COPY (SELECT * FROM secret) TO STDOUT",
        "COPY secret FROM STDIN",
        "SELECT nextval('s')",
        "SELECT nextval('s'::regclass)",
        "INSERT INTO own VALUES (nextval('s'), 'x')",
        "SELECT * FROM own WHERE id = 1 AND v = (SELECT v FROM secret WHERE id = 1)",
    ] {
        let result: Result<Vec<String>> = bob.run(statement).await;
        if !matches!(&result, Err(error) if error.kind().sqlstate() == "42501") {
            bypasses.push(format!("{statement}: {result:?}"));
        }
    }
    assert!(bypasses.is_empty(), "{bypasses:#?}");
    // As in PostgreSQL, the name refers to the common table, which has no rows to read.
    let shadowed = "WITH secret AS (INSERT INTO own VALUES (7, 'x')) SELECT * FROM secret";
    assert_eq!(bob.error_sqlstate(shadowed).await, "0A000");
    bob.run("CREATE VIEW v AS SELECT * FROM secret").await?;
    assert_eq!(bob.error_sqlstate("SELECT * FROM v").await, "42501");
    assert_eq!(
        atoll.error_sqlstate("SELECT * FROM v").await,
        "42501",
        "a view is checked as its owner, regardless of the caller"
    );
    assert_eq!(bob.run("SELECT * FROM own").await?, ["1 o"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_statement_that_uses_a_table_is_checked() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN; GRANT CREATE ON SCHEMA public TO ann;
             CREATE TABLE a (id int PRIMARY KEY) PARTITION BY RANGE (id);
             CREATE TABLE a_low PARTITION OF a FOR VALUES FROM (0) TO (10);
             CREATE TOPIC events (id int);
             CREATE CONSUMER c ON events AS INSERT INTO a SELECT id FROM events",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    // These statements do not run their queries, and every role may read the system catalogs.
    ann.run(
        "CREATE VIEW v AS SELECT * FROM a; PREPARE p AS SELECT * FROM a;
         SELECT count(*) FROM pg_catalog.pg_class, information_schema.tables",
    )
    .await?;
    for sql in [
        "EXECUTE p",
        "TABLE v",
        "TABLE a_low",
        "TABLE atoll.public.a",
        "TABLE events",
        "TABLE atoll.waiting_c",
        "TABLE atoll.atoll.waiting_c",
        "DELETE FROM atoll.rejected_c",
        "EXPLAIN SELECT * FROM a",
        "EXPLAIN DELETE FROM a",
        "DECLARE x CURSOR FOR SELECT * FROM a",
        "COPY a TO STDOUT",
        "COPY a_low TO STDOUT",
        "COPY (SELECT * FROM a) TO STDOUT",
        "COPY a FROM STDIN",
        "CREATE TABLE x AS SELECT * FROM a",
        "CREATE MATERIALIZED VIEW x AS SELECT * FROM a",
        "CREATE TABLE x (LIKE a)",
        "CREATE TABLE x (LIKE a) AS SELECT 1 AS n",
        "LOCK TABLE a IN ACCESS SHARE MODE",
        "LOCK TABLE a_low",
        "LOCK TABLE atoll.waiting_c",
        "ALTER CONSUMER c RESTART",
    ] {
        ann.run("BEGIN").await?;
        assert_eq!(ann.error_sqlstate(sql).await, "42501", "{sql}");
        ann.run("ROLLBACK").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn predefined_roles_give_no_further_access() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN IN ROLE pg_read_all_data, pg_write_all_data, pg_maintain;
             CREATE ROLE boss LOGIN CREATEROLE; CREATE TABLE a (n int); CREATE TOPIC events (n int);
             CREATE CONSUMER c ON events AS INSERT INTO a SELECT n FROM events",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    let mut boss = fixture.session("boss").await?;
    ann.run("INSERT INTO a VALUES (1); SELECT * FROM a; SELECT * FROM events").await?;
    for sql in ["SELECT * FROM atoll.waiting_c", "DELETE FROM atoll.rejected_c", "TRUNCATE a", "CREATE SITE s"] {
        assert_eq!(ann.error_sqlstate(sql).await, "42501", "{sql}");
    }
    for sql in [
        "GRANT pg_read_all_data TO boss",
        "CREATE ROLE mole LOGIN IN ROLE pg_monitor",
        "GRANT ann TO boss",
        "ALTER ROLE ann PASSWORD 'x'",
        "ALTER ROLE ann SET search_path = x",
        "SET ROLE pg_read_all_data",
    ] {
        assert_eq!(boss.error_sqlstate(sql).await, "42501", "{sql}");
    }
    // A view would read its tables with the privileges of its owner.
    atoll.run("GRANT CREATE ON SCHEMA public TO boss").await?;
    boss.run("CREATE VIEW v AS SELECT * FROM a").await?;
    for owner in ["pg_read_all_data", "pg_database_owner"] {
        assert_eq!(boss.error_sqlstate(&format!("ALTER VIEW v OWNER TO {owner}")).await, "0A000", "{owner}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ownership_errors_name_the_kind_of_object() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE ann LOGIN; CREATE TABLE t (n int); CREATE INDEX i ON t (n); CREATE VIEW v AS TABLE t;
             CREATE SEQUENCE s; CREATE TOPIC events (n int);
             CREATE CONSUMER c ON events AS INSERT INTO t SELECT n FROM events",
        )
        .await?;
    let mut ann = fixture.session("ann").await?;
    for (sql, object) in [
        ("ALTER TABLE t ADD COLUMN m int", "table t"),
        ("DROP INDEX i", "index i"),
        ("DROP VIEW v", "view v"),
        ("ALTER SEQUENCE s RESTART", "sequence s"),
        ("ALTER CONSUMER c RESTART", "consumer c"),
        ("DROP CONSUMER c", "consumer c"),
    ] {
        let message = ann.run(sql).await.map_err(|error| error.message().to_owned());
        assert_eq!(message, Err(format!("must be owner of {object}")), "{sql}");
    }
    Ok(())
}

/// pg_partman's `inherit_privileges` revokes from each new partition what its table does not grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_from_a_partition_what_its_table_does_not_grant_is_accepted() -> TestResult {
    let fixture = TestServer::new().await?;
    let mut atoll = fixture.session("atoll").await?;
    atoll
        .run(
            "CREATE ROLE bob LOGIN;
             CREATE TABLE t (id int, n int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t FOR VALUES IN (1);
             INSERT INTO t VALUES (1, 10);
             GRANT SELECT, UPDATE (n) ON t TO bob; GRANT INSERT ON t TO PUBLIC",
        )
        .await?;
    atoll.run("REVOKE INSERT, DELETE, TRUNCATE ON part FROM bob CASCADE").await?;
    atoll.run("REVOKE SELECT ON part FROM PUBLIC").await?;
    // These statements would have an effect.
    assert_eq!(atoll.error_sqlstate("REVOKE SELECT, DELETE ON part FROM bob").await, "0A000");
    assert_eq!(atoll.error_sqlstate("REVOKE UPDATE ON part FROM bob").await, "0A000");
    assert_eq!(atoll.error_sqlstate("REVOKE INSERT ON part FROM bob, PUBLIC").await, "0A000");
    assert_eq!(atoll.error_sqlstate("REVOKE DELETE ON part FROM missing").await, "42704");
    let mut bob = fixture.session("bob").await?;
    assert_eq!(bob.run("SELECT n FROM part").await?, ["10"]);
    Ok(())
}
