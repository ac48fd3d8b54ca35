//! Tests of who can change the limits of a role, and of admission on an overloaded thread.

use crate::world::{Client, TestResult, TestServer};
use atoll_model::Result;
use atoll_ports::session::Startup;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

fn startup(user: &str, process_id: i32) -> Startup {
    Startup { user: user.into(), database: "atoll".into(), process_id, ..Startup::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn role_cannot_change_its_limits() -> TestResult {
    let server = TestServer::new().await?;
    let mut admin = server.session("atoll").await?;
    admin.run("CREATE ROLE free; CREATE ROLE ann LOGIN CREATEROLE CREATEDB IN ROLE free").await?;
    admin.run("GRANT CREATE ON SCHEMA public TO ann; CREATE DATABASE shop OWNER ann").await?;
    let mut ann = server.connect(startup("ann", 2)).await?;
    admin.run("ALTER ROLE ann SET atoll.memory_limit = 2048").await?;
    for sql in [
        "SET atoll.memory_limit = '1GB'",
        "RESET atoll.memory_limit",
        "SELECT set_config('ATOLL.MEMORY_LIMIT', '1GB', true)",
        "DO $$ BEGIN SET atoll.memory_limit = '1GB'; END $$",
        "ALTER ROLE ann SET atoll.memory_limit = '1GB'",
        "ALTER ROLE ann RESET atoll.memory_limit",
        "ALTER ROLE ann IN DATABASE atoll SET atoll.memory_limit = '1GB'",
        "ALTER DATABASE shop SET atoll.memory_limit = '1GB'",
        "CREATE FUNCTION f() RETURNS int SET atoll.memory_limit = '1GB' RETURN 1",
    ] {
        assert_eq!(ann.error_sqlstate(sql).await, "42501", "{sql}");
    }
    let settings = vec![("atoll.memory_limit".to_owned(), "1GB".to_owned())];
    let rejected = server.connect(Startup { settings, ..startup("ann", 3) }).await.err();
    assert_eq!(rejected.map(|error| error.kind().sqlstate()), Some("42501"));
    assert_eq!(admin.error_sqlstate("SET atoll.memory_limit = '1GB'").await, "55P02");
    assert_eq!(admin.error_sqlstate("ALTER DATABASE shop SET atoll.memory_limit = '1GB'").await, "0A000");
    assert_eq!(admin.error_sqlstate("ALTER ROLE ann SET atoll.memory_limit = 'plenty'").await, "22023");

    ann.run("ALTER ROLE ann RESET ALL; RESET ALL; SET ROLE free").await?;
    admin.run("ALTER ROLE ann RENAME TO anne").await?;
    let large = "SELECT cardinality(ARRAY(SELECT md5(g::text) FROM generate_series(1, 200000) g))";
    assert_eq!(ann.run("SHOW atoll.memory_limit").await?, ["2MB"]);
    assert_eq!(ann.error_sqlstate(large).await, "53200");
    admin.run("ALTER ROLE anne RESET atoll.memory_limit").await?;
    assert_eq!(ann.run(large).await?, ["200000"]);
    assert_eq!(ann.run("SELECT current_setting('atoll.memory_limit')").await?, ["-1"]);
    Ok(())
}

/// Runs the transactions of all clients on this thread, each of which keeps it busy for a while.
fn overload(clients: Vec<Client>, is_over: Arc<AtomicBool>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime should start");
    runtime.block_on(async {
        let mut tasks = JoinSet::<Result<()>>::new();
        for mut client in clients {
            let is_over = is_over.clone();
            tasks.spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    client.run("SELECT id FROM t WHERE id = 1").await?;
                    std::thread::sleep(Duration::from_millis(2));
                    tokio::task::yield_now().await;
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn new_transactions_queue_visibly_on_an_overloaded_thread() -> TestResult {
    let server = TestServer::new().await?;
    let mut admin = server.session("atoll").await?;
    admin.run("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)").await?;
    let mut clients = vec![];
    for process_id in 2..42 {
        clients.push(server.connect(startup("atoll", process_id)).await?);
    }
    let is_over = Arc::new(AtomicBool::new(false));
    let flag = is_over.clone();
    let load = tokio::task::spawn_blocking(move || overload(clients, flag));
    let queued = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'Admission'";
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut has_queued = false;
    while !has_queued && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
        has_queued = admin.run(queued).await.is_ok_and(|rows| rows.len() > 10);
    }
    is_over.store(true, Ordering::Relaxed);
    load.await??;
    assert!(has_queued);
    Ok(())
}
