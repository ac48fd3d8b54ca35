//! End-to-end tests for applications (directories of SQL files): starting, querying, changing, killing and removing
//! them.

use atoll_e2e::http::request;
use atoll_e2e::repository;
use atoll_e2e::server::{PostgreSql, atoll_command, free_port};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// A temporary copy of an example application that uses free ports.
struct Application {
    directory: TempDir,
    http_port: u16,
}

impl Application {
    fn new() -> Result<Application, Box<dyn std::error::Error>> {
        Application::from_example("social", &["8081", "8082", "8083", "5440"])
    }

    /// Copies `example` and replaces each of `ports` in its files with a free port. The first is the HTTP port.
    fn from_example(example: &str, ports: &[&str]) -> Result<Application, Box<dyn std::error::Error>> {
        let directory = tempfile::Builder::new().prefix("atoll-application-").tempdir()?;
        let free_ports = ports.iter().map(|_| free_port()).collect::<Result<Vec<u16>, _>>()?;
        for file in fs::read_dir(repository().join("examples").join(example))? {
            let file = file?;
            // `fs::metadata` follows symbolic links.
            if fs::metadata(file.path())?.is_file() {
                let text = fs::read_to_string(file.path())?;
                let text =
                    ports.iter().zip(&free_ports).fold(text, |text, (from, to)| text.replace(from, &to.to_string()));
                fs::write(directory.path().join(file.file_name()), text)?;
            }
        }
        Ok(Application { directory, http_port: free_ports[0] })
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Runs an `atoll` command in the application's directory. Returns whether it succeeded, and its combined output.
    fn run(&self, arguments: &[&str]) -> Result<(bool, String), Box<dyn std::error::Error>> {
        let mut command = atoll_command()?;
        command.args(arguments).current_dir(self.path()).env("XDG_STATE_HOME", self.path().join("state"));
        let output = command.output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
    }

    #[track_caller]
    fn run_ok(&self, arguments: &[&str]) -> String {
        match self.run(arguments) {
            Ok((true, text)) => text,
            other => panic!("atoll {arguments:?}: {other:?}\n{}", self.log()),
        }
    }

    #[track_caller]
    fn run_failing(&self, arguments: &[&str]) -> String {
        match self.run(arguments) {
            Ok((false, text)) => text,
            other => panic!("atoll {arguments:?}: {other:?}"),
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path().join(".atoll/log")).unwrap_or_default()
    }

    /// Replaces `from` with `to` in one of the application's files.
    fn replace_in_file(&self, file: &str, from: &str, to: &str) -> TestResult {
        let path = self.path().join(file);
        let text = fs::read_to_string(&path)?;
        assert!(text.contains(from), "{file} does not contain {from:?}");
        fs::write(path, text.replace(from, to))?;
        Ok(())
    }

    /// Sends an HTTP request and returns the response's status and body. Each line of `headers` must end in CRLF.
    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> Result<(u16, String), Box<dyn std::error::Error>> {
        let first = format!("{method} {path}");
        let head: Vec<&str> = [first.as_str()].into_iter().chain(headers.lines()).collect();
        let response = request(([127, 0, 0, 1], self.http_port).into(), &head, body.as_bytes())?;
        Ok((response.status, response.text()))
    }

    fn json(&self, method: &str, path: &str, body: &Value) -> Result<(u16, Value), Box<dyn std::error::Error>> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (status, response) = self.request(method, path, "Content-Type: application/json\r\n", &body)?;
        Ok((status, if response.is_empty() { Value::Null } else { serde_json::from_str(&response)? }))
    }

    fn sql(&self, statement: &str) -> String {
        let config = fs::read_to_string(self.path().join(".atoll/server.toml")).unwrap_or_default();
        let address = config.lines().find_map(|line| line.strip_prefix("sql_addr = ")).unwrap_or_default();
        let url = format!("postgres://atoll@{}/atoll", address.trim_matches('"'));
        self.run_ok(&["sql", "--tuples-only", "--format", "unaligned", "-c", statement, &url])
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        // Ignore errors, because the application may already be stopped.
        let _ = self.run(&["down"]);
    }
}

#[test]
fn application_can_be_started_changed_killed_and_removed() -> TestResult {
    let application = Application::new()?;
    assert!(application.run_failing(&["down", "nowhere"]).contains("no application"));
    let text = application.run_ok(&["up"]);
    assert!(text.contains("is up") && text.contains(&application.http_port.to_string()), "{text}");
    let text = application.run_ok(&["test"]);
    assert!(text.contains("12 passed, 0 failed") && text.contains("query: the last posts"), "{text}");
    let text = application.run_ok(&["test", "query"]);
    assert!(text.contains("5 passed") && !text.contains("ingestion"), "{text}");
    assert!(application.run_ok(&["up"]).contains("with no changes to apply"));

    // A changed endpoint is replaced, and an endpoint removed from its file is dropped.
    application.replace_in_file("api.sql", "coalesce(:limit, 20)", "1")?;
    assert!(application.run_ok(&["up"]).contains("1 replaced"));
    let (_, posts) = application.json("GET", "/api/posts", &Value::Null)?;
    assert_eq!(posts.as_array().map(Vec::len), Some(1));
    application.replace_in_file(
        "api.sql",
        "CREATE ENDPOINT GET '/api/users/{user_id}/stats'",
        "-- CREATE\nCREATE ENDPOINT GET '/api/numbers/{user_id}'",
    )?;
    application.run_ok(&["up"]);
    assert_eq!(application.json("GET", "/api/users/ann/stats", &Value::Null)?.0, 404);
    assert_eq!(application.json("GET", "/api/numbers/ann", &Value::Null)?.0, 200);

    // An endpoint can move to another file or change its path. Its grants are reapplied when it is recreated.
    application.sql("CREATE ROLE ann LOGIN");
    let api = fs::read_to_string(application.path().join("api.sql"))?;
    let last = api.rfind("-- CREATE").ok_or("could not find the last endpoint")?;
    let grant = "GRANT EXECUTE ON ENDPOINT GET '/api/numbers/{user_id}' TO ann;\n";
    let schema = fs::read_to_string(application.path().join("schema.sql"))?;
    fs::write(application.path().join("api.sql"), &api[..last])?;
    fs::write(application.path().join("schema.sql"), format!("{schema}{}{grant}", &api[last..]))?;
    assert!(application.run_ok(&["up"]).contains("with 1 new"));
    let ann_headers = "Authorization: Basic YW5uOg==\r\n";
    assert_eq!(application.request("GET", "/api/numbers/ann", ann_headers, "")?.0, 200);
    fs::write(application.path().join("schema.sql"), &schema)?;
    assert!(application.run_ok(&["up"]).contains("1 dropped"));
    fs::write(application.path().join("schema.sql"), format!("{schema}{}{grant}", &api[last..]))?;
    application.run_ok(&["up"]);
    assert_eq!(application.request("GET", "/api/numbers/ann", ann_headers, "")?.0, 200);
    let renamed = format!("{schema}{}{grant}", &api[last..]).replace("user_id}", "user}").replace(":user_id", ":user");
    fs::write(application.path().join("schema.sql"), renamed)?;
    application.run_ok(&["up"]);
    assert_eq!(application.request("GET", "/api/numbers/ann", ann_headers, "")?.0, 200);
    fs::write(application.path().join("schema.sql"), &schema)?;
    application.run_ok(&["up"]);

    // A changed table is not replaced, because that would delete its rows.
    application.replace_in_file(
        "schema.sql",
        "content text NOT NULL,\n    created_at",
        "content text,\n    created_at",
    )?;
    let text = application.run_failing(&["up"]);
    assert!(text.contains("schema.sql:12") && text.contains("table posts"), "{text}");
    assert!(text.contains("ALTER TABLE posts ALTER COLUMN content DROP NOT NULL;"), "{text}");
    application.replace_in_file(
        "schema.sql",
        "content text,\n    created_at",
        "content text NOT NULL,\n    created_at",
    )?;
    fs::write(
        application.path().join("schema.sql"),
        fs::read_to_string(application.path().join("schema.sql"))?
            + "ALTER TABLE posts ADD COLUMN mood text;\nSELECT nonsense;\n",
    )?;
    let text = application.run_failing(&["up"]);
    assert!(text.contains("nonsense"), "{text}");
    assert_eq!(
        application.sql("SELECT count(*) FROM information_schema.columns WHERE column_name = 'mood'").trim(),
        "1"
    );
    application.replace_in_file("schema.sql", "SELECT nonsense;\n", "")?;
    application.run_ok(&["up"]);

    // A dropped topic is recreated together with its consumer.
    application.sql("DROP TOPIC events CASCADE");
    application.run_ok(&["up"]);
    assert_eq!(application.sql("SELECT DISTINCT topic FROM atoll.consumers").trim(), "events");

    // Acknowledged writes survive killing the process.
    let before = application.sql("SELECT count(*) FROM posts");
    let process = fs::read_to_string(application.path().join(".atoll/process"))?;
    assert!(Command::new("kill").args(["-KILL", &process]).status()?.success());
    application.run_ok(&["up"]);
    assert_eq!(application.sql("SELECT count(*) FROM posts"), before);
    assert!(application.run_ok(&["logs", "ready"]).lines().count() >= 2);
    assert!(application.run_ok(&["restart"]).contains("is up"));
    application.run_ok(&["clean"]);
    assert!(!application.path().join(".atoll").exists());
    Ok(())
}

#[test]
fn endpoints_handle_http_requests() -> TestResult {
    let application = Application::new()?;
    application.run_ok(&["up"]);
    application.sql(
        "CREATE TABLE things (id int PRIMARY KEY, name text, facts jsonb, price numeric(30,20)); \
         CREATE ENDPOINT PUT '/things/{id}' RETURNS ROW AS \
         INSERT INTO things VALUES (:id, :name, :facts, :price) ON CONFLICT (id) DO UPDATE SET name = excluded.name RETURNING *; \
         CREATE ENDPOINT GET '/things' AS SELECT id FROM things WHERE id = ANY(:id::int[]) ORDER BY id; \
         CREATE ENDPOINT DELETE '/things/{id}' RETURNS ROW AS DELETE FROM things WHERE id = :id; \
         CREATE ENDPOINT DELETE '/things' RETURNS ROW AS DELETE FROM things RETURNING id; \
         CREATE ENDPOINT POST '/things' STATUS 202 AS $$ \
            INSERT INTO things (id, name) SELECT (e ->> 'id')::int, e ->> 'name' FROM jsonb_array_elements(:request_body) AS t(e); \
            SELECT count(*) AS things, session_user::text AS caller, current_user::text AS owner FROM things $$",
    );
    let null = &Value::Null;
    // Numbers keep their full precision, and a JSON string stays a string in a `jsonb` column.
    let thing = r#"{"name": "it's \"one\"", "facts": "plain", "price": 0.12345678901234567890}"#;
    let (status, response) = application.request("PUT", "/things/1", "Content-Type: application/json\r\n", thing)?;
    assert_eq!(
        (status, response.as_str()),
        (200, r#"{"id":1,"name":"it's \"one\"","facts":"plain","price":0.12345678901234567890}"#)
    );
    let two_things = json!([{ "id": 2, "name": "two" }, { "id": 3, "name": "three" }]);
    let expected_summary = json!([{ "things": 3, "caller": "atoll", "owner": "atoll" }]);
    assert_eq!(application.json("POST", "/things", &two_things)?, (202, expected_summary));
    assert_eq!(application.json("GET", "/things?id=1&id=3", null)?, (200, json!([{ "id": 1 }, { "id": 3 }])));
    // A request is one transaction, so the first element is rolled back when the second fails.
    let duplicate_ids = json!([{ "id": 4 }, { "id": 4 }]);
    assert_eq!(application.json("POST", "/things", &duplicate_ids)?.0, 409);
    // A `RETURNS ROW` endpoint that produces several rows fails and deletes nothing.
    assert_eq!(application.json("DELETE", "/things", null)?.1["sqlstate"], "21000");
    assert_eq!(application.sql("SELECT count(*) FROM things").trim(), "3");
    assert_eq!(application.json("DELETE", "/things/3", null)?, (204, Value::Null));
    assert_eq!(application.json("DELETE", "/things/3", null)?.0, 404);
    // A `RETURNS ROW` request is rolled back if it produces no row.
    application.sql(
        "CREATE ENDPOINT POST '/things/{thingId}/names' RETURNS ROW AS $$ \
            INSERT INTO things (id, name) VALUES (100, 'kept?'); \
            UPDATE things SET name = :newName WHERE id = :thingId RETURNING id $$; \
         CREATE ENDPOINT POST '/notes/{id}' AS INSERT INTO things (id, name, facts) VALUES (:id, :name, :request_body)",
    );
    assert_eq!(application.json("POST", "/things/99/names", &json!({ "newName": "x" }))?.0, 404);
    assert_eq!(application.json("POST", "/things/1/names", &json!({ "newName": "x" }))?.0, 200);
    assert_eq!(application.sql("DELETE FROM things WHERE id = 100 RETURNING name").lines().next(), Some("kept?"));
    // An endpoint can use `:request_body` together with individual body fields.
    assert_eq!(application.json("POST", "/notes/200", &json!({ "name": "n", "more": 1 }))?.0, 204);
    let note = application.sql("DELETE FROM things WHERE id >= 200 RETURNING name, facts ->> 'more' AS more");
    assert!(note.starts_with("n|1"), "{note}");

    for (method, path, body, status, text) in [
        ("GET", "/things?ids=1", null.clone(), 400, "unrecognized parameter \"ids\""),
        ("GET", "/things?id=x", null.clone(), 400, "x"),
        ("PUT", "/things/x", json!({}), 400, "\"x\""),
        ("PUT", "/things/1", json!({ "nme": 1 }), 400, "unrecognized parameter \"nme\""),
        ("PUT", "/things/1", json!([]), 400, "JSON object"),
        ("PATCH", "/things/1", null.clone(), 405, "PATCH"),
        ("GET", "/thing", null.clone(), 404, "/thing"),
        ("GET", "/things/%ff", null.clone(), 400, "UTF-8"),
    ] {
        let (actual_status, response) = application.json(method, path, &body)?;
        let message = response["message"].as_str().unwrap_or_default();
        assert!(actual_status == status && message.contains(text), "{method} {path}: {actual_status} {response}");
    }
    // CSRF protection: a page from another origin cannot make a browser modify data.
    let origin_header = "Origin: http://example.com\r\n";
    assert_eq!(application.request("POST", "/things", origin_header, "")?.0, 415);
    assert_eq!(
        application.request("POST", "/things", &format!("{origin_header}Content-Type: text/plain\r\n"), "[]")?.0,
        415
    );

    // Another user needs EXECUTE on the endpoint, but no privileges on the tables.
    application.sql("CREATE ROLE ann LOGIN; GRANT EXECUTE ON ENDPOINT POST '/things' TO ann");
    let ann_headers = "Authorization: Basic YW5uOg==\r\nContent-Type: application/json\r\n";
    let (status, response) = application.request("POST", "/things", ann_headers, "[]")?;
    assert_eq!(
        (status, serde_json::from_str(&response)?),
        (202, json!([{ "things": 2, "caller": "ann", "owner": "atoll" }]))
    );
    assert_eq!(application.request("GET", "/things", ann_headers, "")?.0, 403);
    let (_, openapi) = application.request("GET", "/openapi.json", ann_headers, "")?;
    let openapi: Value = serde_json::from_str(&openapi)?;
    assert_eq!(
        openapi["paths"]["/things"].as_object().map(serde_json::Map::len),
        Some(1),
        "only endpoints that the user may execute should be listed"
    );
    let (_, openapi) = application.json("GET", "/openapi.json", null)?;
    let price = &openapi["paths"]["/things/{id}"]["put"]["requestBody"]["content"]["application/json"]["schema"]["properties"]
        ["price"];
    assert_eq!(price["type"][0], "number");

    // Endpoints and the objects they depend on survive a restart.
    application.run_ok(&["restart"]);
    assert_eq!(application.json("GET", "/things?id=1", null)?, (200, json!([{ "id": 1 }])));
    Ok(())
}

#[test]
fn application_runs_on_external_database() -> TestResult {
    let mut postgres = PostgreSql::start();
    postgres.fresh_database();
    let application = Application::new()?;
    let site = format!("shard1={}", postgres.url());
    application.run_ok(&["up", "--site", &site]);
    assert!(application.run_ok(&["test"]).contains("12 passed, 0 failed"));
    assert_eq!(application.sql("SELECT engine FROM atoll.sites WHERE name = 'shard1'").trim(), "postgres");
    let other_site = format!("shard0={}", postgres.url());
    assert!(
        application.run_failing(&["up", "--site", &other_site]).contains("MOVE FRAGMENT"),
        "a site that stores rows cannot be redirected"
    );
    application.run_ok(&["up", "--site", &site]);
    assert!(
        application.run_failing(&["up", "--site", "shard9=postgres://localhost/x"]).contains("shard0, shard1, shard2")
    );
    // The site URL can come from a variable in an untracked `.env` file.
    application.run_ok(&["clean"]);
    postgres.fresh_database();
    fs::write(application.path().join(".env"), format!("SHARD = '{}'\n", postgres.url()))?;
    application.replace_in_file("atoll.toml", "[server]", "[sites]\nshard1 = \"${SHARD}\"\n\n[server]")?;
    application.run_ok(&["up"]);
    assert_eq!(application.sql("SELECT engine FROM atoll.sites WHERE name = 'shard1'").trim(), "postgres");
    Ok(())
}

#[test]
fn application_runs_on_kafka_broker() -> TestResult {
    let kafka = rdkafka::mocking::MockCluster::new(1)?;
    kafka.create_topic("events", 3, 1)?;
    let application = Application::new()?;
    application.run_ok(&["up", "--site", &format!("bus=kafka://{}", kafka.bootstrap_servers())]);
    assert!(application.run_ok(&["test"]).contains("12 passed, 0 failed"));
    assert_eq!(
        application.sql("SELECT count(*) FROM events").trim(),
        "3",
        "the duplicate like should be published only once"
    );

    // An idempotency key is released if its events could not be published.
    let post = || {
        application.request(
            "POST",
            "/api/posts",
            "Idempotency-Key: k\r\nContent-Type: application/json\r\n",
            r#"{"user_id": "ann", "content": "x"}"#,
        )
    };
    kafka.broker_down(1)?;
    application.run_ok(&["restart"]);
    assert_eq!(post()?.0, 503);
    kafka.broker_up(1)?;
    application.run_ok(&["restart"]);
    assert_eq!((post()?.0, post()?.0), (201, 201));
    assert_eq!(application.sql("SELECT count(*) FROM events").trim(), "4");
    Ok(())
}

#[test]
fn news_example_passes_its_checks() -> TestResult {
    let application = Application::from_example("news", &["8084", "5441"])?;
    application.run_ok(&["up"]);
    let text = application.run_ok(&["test"]);
    assert!(text.contains("11 passed, 0 failed"), "{text}");
    // Repeating the same requests changes nothing.
    assert!(application.run_ok(&["test"]).contains("11 passed, 0 failed"));
    assert_eq!(application.sql("SELECT count(*) FROM reads").trim(), "2");
    application.sql("REFRESH MATERIALIZED VIEW be_read; REFRESH MATERIALIZED VIEW popular_rank");
    let (status, ranks) = application.json("GET", "/api/popular/weekly", &Value::Null)?;
    assert_eq!((status, &ranks[0]["title"], &ranks[0]["read_num"]), (200, &json!("Measuring tides"), &json!(2)));
    Ok(())
}

#[test]
fn news_example_loads_generated_data() -> TestResult {
    let application = Application::from_example("news", &["8084", "5441"])?;
    for directory in ["data", "again"] {
        let mut generate = Command::new("python3");
        generate.args(["generate.py", directory, "--scale", "0.001"]).current_dir(application.path());
        let output = generate.output()?;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    for file in ["users.csv", "articles.csv", "reads.csv", "media/image_a0.png"] {
        let read = |directory: &str| fs::read(application.path().join(directory).join(file));
        assert!(read("data")? == read("again")?, "{file} differs between two runs");
    }

    let up_output = application.run_ok(&["up"]);
    let url = up_output
        .split_whitespace()
        .find(|word| word.starts_with("postgres://"))
        .ok_or("output contains no SQL address")?;
    let http_url = format!("http://127.0.0.1:{}", application.http_port);
    application.run_ok(&["load", "--dir", "data", "--url", url]);
    application.run_ok(&["load", "media", "--blobs", "data/media", "--url", url, "--http-url", &http_url]);
    let join_sql = "SELECT count(*) FROM reads JOIN users USING (uid) JOIN articles USING (aid)";
    assert_eq!(application.sql(join_sql).trim(), "1000");
    // Each of the ten articles has a text and an image, and one also has a video.
    let media_sql = "SELECT count(*) FROM articles a, media m WHERE m.name IN (a.text, a.image, a.video)";
    assert_eq!(application.sql(media_sql).trim(), "21");

    application.sql("REFRESH MATERIALIZED VIEW popular_rank");
    let (status, ranks) = application.json("GET", "/api/popular/monthly", &Value::Null)?;
    assert_eq!((status, &ranks[0]["aid"]), (200, &json!("a0")));
    let text = fs::read_to_string(application.path().join("data/media/text_a0.txt"))?;
    assert_eq!(application.request("GET", "/api/media/text_a0.txt", "", "")?, (200, text));
    // The generated data does not use the keys that `checks.http` writes.
    application.run_ok(&["test"]);
    Ok(())
}
