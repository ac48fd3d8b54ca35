//! The classes of records, their fields, and the secrets that they must not have.

use super::{Audited, Records, summary, wait_for};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::http;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::Client;
use serde_json::json;
use std::io;

#[test]
fn changes_and_denials_have_their_role_objects_and_outcome() {
    let (audited, mut records) =
        Audited::start("role, ddl, denied, backup", "CREATE ROLE ann LOGIN; CREATE SCHEMA hidden");
    let admin = &mut connect(&audited.server);
    let ann = &mut audited.login("ann");
    records.check(admin, "CREATE TABLE t (id int PRIMARY KEY)", &["ddl CREATE TABLE ok public.t"]);
    records.check(admin, "INSERT INTO t VALUES (1); TABLE t; SELECT 1 / 0", &[]);
    records.check(admin, "CREATE TABLE t ()", &["ddl CREATE TABLE error public.t"]);
    records.check(admin, "GRANT INSERT ON t TO ann", &["role GRANT ok public.t ann"]);
    records.check(admin, "DO $$ BEGIN CREATE ROLE bob; END $$", &["role CREATE ROLE ok bob"]);
    records.check(admin, "BEGIN; DROP TABLE t; ROLLBACK", &["ddl DROP TABLE ok public.t", "misc ROLLBACK ok"]);
    let repository = audited.directory.path().join("backups");
    records.check(admin, &format!("BACKUP TO '{}'", repository.display()), &["backup BACKUP ok"]);
    let restore = format!("RESTORE TABLE t AS u FROM '{}'", repository.display());
    records.check(admin, &restore, &["backup RESTORE ok public.t public.u"]);
    records.check(ann, "TABLE t", &["read SELECT denied public.t"]);
    records.check(ann, "TABLE hidden.t", &["read SELECT denied"]);
    records.check(ann, "SET ROLE bob", &["misc_set SET denied"]);
    let caught = "DO $$ BEGIN DELETE FROM t; EXCEPTION WHEN OTHERS THEN NULL; END $$";
    records.check(ann, caught, &["write DELETE denied public.t"]);

    run(admin, "SET application_name = 'a\"b'; SET ROLE ann");
    let sql = "DROP TABLE t /* \"\\\n */ CASCADE";
    admin.query(sql).expect_err("ann does not own the table");
    let record = records.take().remove(0);
    let expected = json!({
        "user": "atoll", "role": "ann", "database": "atoll", "address": "127.0.0.1", "protocol": "sql",
        "application": "a\"b", "statement": sql, "objects": [{"type": "table", "name": "public.t"}],
        "outcome": "denied", "sqlstate": "42501",
    });
    for (name, value) in expected.as_object().into_iter().flatten() {
        assert_eq!(&record[name], value, "{record}");
    }
}

#[test]
fn scheduled_backups_are_recorded() {
    let (audited, mut records) = Audited::start("backup", "CREATE TABLE t (id int PRIMARY KEY)");
    let url = audited.directory.path().join("backups");
    run(
        &mut connect(&audited.server),
        &format!("CREATE REPOSITORY r OPTIONS (url '{}', every '1 day')", url.display()),
    );
    assert_eq!(wait_for(|| records.summaries().pop()), "backup BACKUP ok r");
}

#[test]
fn a_failed_commit_follows_the_record_of_its_changes() {
    let setup = "CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t DEFERRABLE INITIALLY DEFERRED)";
    let (audited, mut records) = Audited::start("write", setup);
    let client = &mut connect(&audited.server);
    records.check(client, "INSERT INTO t VALUES (1, 2)", &["write INSERT ok public.t", "misc COMMIT error"]);
    let partial = "BEGIN; SAVEPOINT s; INSERT INTO t VALUES (1); ROLLBACK TO s; COMMIT";
    records.check(client, partial, &["write INSERT ok public.t", "misc ROLLBACK ok s"]);
    records.check(client, "BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'", &["write INSERT ok public.t"]);
    records.check(client, "ROLLBACK PREPARED 'p'", &["misc ROLLBACK PREPARED ok"]);
}

#[test]
fn logins_and_their_failures_are_recorded() -> io::Result<()> {
    let setup = "
        CREATE ROLE ann LOGIN;
        CREATE ROLE bob LOGIN;
        CREATE ENDPOINT GET '/one' AS SELECT 1;
        ALTER ROLE ann SET log_connections = on;
        ALTER ROLE ann SET log_disconnections = on";
    let (audited, mut records) = Audited::start("denied", setup);
    let _unrecorded = audited.login("bob");
    drop(audited.login("ann"));
    let mut found = Vec::new();
    wait_for(|| {
        found.extend(records.take());
        (found.len() >= 2).then_some(())
    });
    assert_eq!(found.iter().map(summary).collect::<Vec<_>>(), ["login LOGIN ok", "logout LOGOUT ok"]);
    assert_eq!((&found[0]["user"], &found[0]["port"]), (&json!("ann"), &found[1]["port"]));

    assert!(Client::connect(audited.server.address(), "bob", "missing").is_err());
    assert_eq!(records.summaries(), ["login LOGIN error"]);
    let address = audited.server.http_address();
    // nobody:hunter2
    assert_eq!(http::request(address, &["GET /one", "Authorization: Basic bm9ib2R5Omh1bnRlcjI="], b"")?.status, 401);
    let record = records.take().remove(0);
    assert_eq!((summary(&record).as_str(), &record["user"]), ("login LOGIN denied", &json!("nobody")));
    assert!(!record.to_string().contains("hunter2"), "{record}");
    // bob, without a password
    assert_eq!(http::request(address, &["GET /one", "Authorization: Basic Ym9iOg=="], b"")?.status, 403);
    assert_eq!(records.summaries(), ["denied GET /one denied"]);
    Ok(())
}

#[test]
fn a_login_has_the_method_that_was_used() -> io::Result<()> {
    let (audited, mut records) = Audited::start("login", "CREATE ROLE ann LOGIN PASSWORD 'pw'; CREATE ROLE bob LOGIN");
    let mut logins = || {
        let describe = |record: &serde_json::Value| format!("{} {}", record["outcome"], record["method"]);
        records.take().iter().map(describe).collect::<Vec<_>>()
    };
    let address = audited.server.http_address();
    // ann:pw
    let response = http::request(address, &["POST /tokens", "Authorization: Basic YW5uOnB3"], b"")?;
    let token = response.field("token").expect("the response should have a token");
    http::request(address, &["GET /openapi.json", &format!("Authorization: Bearer {token}")], b"")?;
    assert_eq!(logins(), [r#""ok" "password""#, r#""ok" "token""#]);
    let parameters = [("user", "bob"), ("database", "atoll"), ("replication", "database")];
    assert!(Client::open(audited.server.address(), &parameters).is_err());
    assert_eq!(logins(), [r#""ok" "trust""#, r#""denied" null"#]);
    Ok(())
}

#[test]
fn elections_are_recorded() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |id: usize| directory.path().join(id.to_string());
    let cluster = Cluster::start_with(3, &|node| {
        vec![("ATOLL_AUDIT_FILE", path(node.id).display().to_string()), ("ATOLL_AUDIT_LOG", "ddl".to_owned())]
    });
    cluster.wait_for_default_groups()?;
    let mut records = Records::new(cluster.node(1), path(1));
    let elect = |body: &[u8]| {
        http::request(cluster.node(1).http_address(), &["POST /elect-leader", "Content-Type: application/json"], body)
    };
    assert_eq!(elect(br#"{"group": "missing"}"#)?.status, 404);
    assert_eq!(records.summaries(), ["ddl POST /elect-leader error missing"]);
    let body = br#"{"group": "default_1", "policy": "member:node2"}"#;
    wait_for(|| elect(body).ok().filter(|response| response.status == 200));
    let record = records.take().pop().expect("the election should be recorded");
    assert_eq!(summary(&record), "ddl POST /elect-leader ok default_1");
    assert_eq!((&record["user"], &record["policy"]), (&json!("atoll"), &json!("member:node2")));
    Ok(())
}

#[test]
fn no_record_has_a_secret() {
    let setup = "
        CREATE EXTENSION pgcrypto;
        CREATE ROLE ann;
        CREATE PROCEDURE renew(name text, value text) LANGUAGE plpgsql AS
          $$ BEGIN EXECUTE format('ALTER ROLE %I PASSWORD %L', name, value); END $$;
        CREATE FUNCTION run(text, text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN EXECUTE $1 || $2; RETURN 1; END $$;
        ALTER ROLE atoll SET pgaudit.log_parameter = on";
    let (audited, mut records) = Audited::start("all", setup);
    let client = &mut connect(&audited.server);
    for sql in [
        "CREATE ROLE bob PASSWORD 'hunter2'",
        "CREATE ROLE bob PASSWORD $x$hunter2$x$",
        "ALTER ROLE ann PASSWORD hunter2",
        "ALTER ROLE ann PASWORD 'hunter2'",
        "ALTER ROLE ann PASSWORD 'hunter2",
        "CRAETE ROLE x 'hunter2'",
        "DO $$ DECLARE p text := 'hunter2'; BEGIN EXECUTE format('ALTER ROLE ann PASSWORD %L', p); END $$",
        "DO $$ BEGIN ALTER ROLE ann PASSWORD 'hunter2'; RAISE 'hunter2'; END $$",
        "DO $$ BEGIN ALTER ROLE ann PASWORD hunter2; END $$",
        "CALL renew('ann', 'hunter2')",
        "SELECT run('ALTER ROLE ann PASWORD ', '''hunter2''')",
        "SELECT run('ALTER ROLE ann PASS', 'WORD ''hunter2''')",
        "SELECT run('ALTER ROLE ann PASS', 'WORD hunter2 hunter2')",
        "CREATE SITE s ENGINE unknown OPTIONS (url 'postgres://a:hunter2@h/d', secret_key 'hunter2')",
        "CREATE REPOSITORY r OPTIONS (unknown 'hunter2')",
        "ALTER SUBSCRIPTION missing CONNECTION 'user=a password=hunter2'",
        "ALTER CLUSTER SET host_rules = 'invalid ldapbindpasswd=hunter2'",
        "SELECT crypt('hunter2', gen_salt('bf', 4))",
        "PREPARE p AS SELECT $1::text AS password; EXECUTE p('hunter2')",
    ] {
        _ = client.query(sql);
        let found = records.take();
        assert!(found.iter().any(|record| record["statement"].is_string()), "{sql} has no record");
        assert!(!json!(found).to_string().contains("hunter2"), "{sql}: {found:#?}");
    }
    client.execute("CALL renew($1, $2)", &[Some("ann"), Some("hunter2")]).expect("the call should succeed");
    client.execute("SELECT $1::text, $2::text, $3::text", &[Some("a"), None, Some("x://a:hunter2@h")]).expect("a row");
    let parameters: Vec<_> = records.take().iter().filter_map(|record| record.get("parameters").cloned()).collect();
    assert_eq!(parameters, [json!(["…", "…"]), json!(["a", null, "…"])]);
}

#[test]
fn a_login_beyond_the_connection_limit_is_recorded_as_failed() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("audit.log");
    let mut server = Atoll::start();
    run(&mut connect(&server), "CREATE ROLE ann LOGIN");
    // The connection that waits for the server to start may still count, so the limit leaves room for it.
    let settings = vec![("ATOLL_AUDIT_FILE", path.display().to_string()), ("ATOLL_LIMITS_CONNECTIONS", "4".to_owned())];
    server.restart_with(settings).expect("the server should start");
    let mut records = Records::new(&server, path);
    let attempts = [(); 6].map(|()| Client::connect(server.address(), "ann", "atoll"));
    let refused = attempts.iter().filter(|attempt| attempt.is_err()).count();
    assert!(refused >= 3, "{refused} of six logins were refused");
    let failures = records.take().into_iter().filter(|record| record["sqlstate"] == "53300");
    let users: Vec<_> = failures.map(|record| record["user"].clone()).collect();
    assert_eq!(users, vec![json!("ann"); refused]);
    Ok(())
}
