//! Tests of client access while the database is unavailable, or while no role has a password.

use crate::fake::{Fake, FakeDatabase};
use crate::request::request;
use atoll_front::{Availability, FrontConfig, FrontHandle, Limits, Process, Unavailable, serve};
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::Database;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

#[derive(Default)]
struct StubProcess {
    refusals: AtomicU64,
}

#[atoll_macros::dyn_async]
impl Process for StubProcess {
    async fn status(&self) -> serde_json::Value {
        serde_json::json!({ "node": 1 })
    }

    fn record_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::SeqCst);
    }
}

/// A server whose database availability the test controls.
struct TestServer {
    handle: FrontHandle,
    availability: watch::Sender<Availability>,
    fake: Arc<Fake>,
    process: Arc<StubProcess>,
}

impl TestServer {
    async fn new(access_timeout: Duration) -> TestResult<TestServer> {
        Self::bind("127.0.0.1:0", Fake::new(), access_timeout).await
    }

    async fn bind(address: &str, fake: Arc<Fake>, access_timeout: Duration) -> TestResult<TestServer> {
        let config = FrontConfig {
            sql_addr: address.parse()?,
            http_addrs: vec![address.parse()?],
            limits: Limits { access_timeout, ..Limits::default() },
            ..FrontConfig::default()
        };
        let (availability, database) = watch::channel(Ok(Arc::new(FakeDatabase(fake.clone())) as Arc<dyn Database>));
        let process = Arc::new(StubProcess::default());
        Ok(TestServer { handle: serve(config, database, process.clone()).await?, availability, fake, process })
    }

    fn make_unavailable(&self) {
        let error = Error::new(ErrorKind::CannotConnectNow, "there is no majority").hint("Wait.");
        self.availability.send_modify(|availability| *availability = Err(Unavailable::Temporary(error)));
    }

    async fn make_available_after_delay(&self) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        self.availability.send_modify(|availability| *availability = Ok(Arc::new(FakeDatabase(self.fake.clone()))));
    }

    async fn connect(&self) -> Result<Client, tokio_postgres::Error> {
        let port = self.handle.sql_addr().port();
        let config = format!("host=127.0.0.1 port={port} dbname=atoll user=atoll");
        let (client, connection) = tokio_postgres::connect(&config, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }
}

#[tokio::test]
async fn clients_wait_until_database_is_available() -> TestResult {
    let server = TestServer::new(Duration::from_secs(10)).await?;
    let existing = server.connect().await?;
    let prepared = existing.prepare("SELECT SERIES 1").await?;
    server.make_unavailable();
    let (new, rows, ()) =
        tokio::join!(server.connect(), existing.query(&prepared, &[]), server.make_available_after_delay());
    assert_eq!(rows?.len(), 1);
    let new = new?;
    new.batch_execute("INSERT").await?;
    server.make_unavailable();
    let (done, ()) = tokio::join!(existing.batch_execute("INSERT"), server.make_available_after_delay());
    done?;
    assert_eq!(server.fake.committed.load(Ordering::SeqCst), 2);
    assert_eq!(server.fake.sessions.load(Ordering::SeqCst), 2, "no client had to reconnect");
    assert_eq!(server.process.refusals.load(Ordering::SeqCst), 0);
    Ok(())
}

#[tokio::test]
async fn waiting_for_database_times_out() -> TestResult {
    let server = TestServer::new(Duration::from_millis(200)).await?;
    let existing = server.connect().await?;
    server.make_unavailable();
    for error in [server.connect().await.err(), existing.batch_execute("INSERT").await.err()] {
        let error = error.ok_or("expected an error")?;
        let error = error.as_db_error().ok_or("expected a server error")?;
        assert_eq!((error.code(), error.message()), (&SqlState::CANNOT_CONNECT_NOW, "there is no majority"));
        assert!(error.hint().is_some());
    }
    // HTTP queries fail too, but `/status` still works.
    let address = server.handle.http_addr();
    let body = r#"{"query": "SELECT 1"}"#;
    assert_eq!(request(address, "POST", "/query", &["Content-Type: application/json"], body).await.0, 503);
    assert_eq!(request(address, "GET", "/status", &[], "").await.0, 200);
    assert_eq!(request(address, "GET", "/ready", &[], "").await.0, 503);
    assert_eq!(server.process.refusals.load(Ordering::SeqCst), 3, "a probe is not a refused client");
    server.make_available_after_delay().await;
    existing.batch_execute("INSERT").await?;
    Ok(())
}

/// A load balancer can check readiness immediately and without credentials. Liveness is reported separately.
#[tokio::test]
async fn readiness_check_responds_immediately() -> TestResult {
    let server = TestServer::new(Duration::from_secs(600)).await?;
    let address = server.handle.http_addr();
    let get = async |path| request(address, "GET", path, &["Host: anything"], "").await;
    let ok = (200, r#"{"status":"ok"}"#.to_owned());
    assert_eq!((get("/ready").await, get("/health").await), (ok.clone(), ok.clone()));
    server.make_unavailable();
    let (status, body) = tokio::time::timeout(Duration::from_secs(60), get("/ready")).await?;
    let body: serde_json::Value = serde_json::from_str(&body)?;
    assert_eq!((status, &body["sqlstate"], &body["message"]), (503, &"57P03".into(), &"there is no majority".into()));
    assert_eq!(get("/health").await, ok);
    server.make_available_after_delay().await;
    assert_eq!(get("/ready").await, ok);
    Ok(())
}

#[tokio::test]
async fn fails_immediately_when_unavailable_long_term() -> TestResult {
    let server = TestServer::new(Duration::from_secs(600)).await?;
    let existing = server.connect().await?;
    let error = Error::new(ErrorKind::CannotConnectNow, "it was removed");
    server.availability.send_modify(|availability| *availability = Err(Unavailable::Indefinite(error)));
    let errors = async { [server.connect().await.err(), existing.batch_execute("INSERT").await.err()] };
    for error in tokio::time::timeout(Duration::from_secs(60), errors).await? {
        let error = error.ok_or("expected an error")?;
        assert_eq!(error.as_db_error().map(|error| error.message()), Some("it was removed"));
    }
    assert_eq!(server.process.refusals.load(Ordering::SeqCst), 2);
    Ok(())
}

#[tokio::test]
async fn no_client_logs_in_before_the_first_password_is_set() -> TestResult {
    let fake = Fake::new();
    let password = std::mem::take(&mut *fake.alice.lock());
    let (pending, password_pending) = watch::channel(true);
    let config = FrontConfig {
        sql_addr: "127.0.0.1:0".parse()?,
        http_addrs: vec!["127.0.0.1:0".parse()?],
        password_pending,
        ..FrontConfig::default()
    };
    // As on a standalone server, the database's availability channel is closed.
    let database = atoll_front::always_available(Arc::new(FakeDatabase(fake.clone())));
    let handle = serve(config, database, Arc::new(StubProcess::default())).await?;
    let (status, body) = request(handle.http_addr(), "GET", "/ready", &[], "").await;
    assert!(status == 503 && body.contains("first password"), "{body}");

    let url = format!("host=127.0.0.1 port={} dbname=atoll user=atoll", handle.sql_addr().port());
    let mut login = std::pin::pin!(tokio_postgres::connect(&url, NoTls));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut login).await.is_err(), "the login must block");
    *fake.alice.lock() = password;
    pending.send_replace(false);
    drop(login.await?);

    // Removing the password later does not lock clients out.
    fake.alice.lock().clear();
    assert_eq!(request(handle.http_addr(), "GET", "/ready", &[], "").await.0, 200);
    Ok(())
}

#[tokio::test]
async fn listens_on_loopback_only_until_a_role_has_a_password() -> TestResult {
    let fake = Fake::new();
    let password = std::mem::take(&mut *fake.alice.lock());
    let server = TestServer::bind("0.0.0.0:0", fake, Duration::from_secs(10)).await?;
    let ports = [server.handle.sql_addr().port(), server.handle.http_addr().port()];
    // This address is served by a wildcard listener, but not by one on 127.0.0.1.
    let other_loopback = Ipv4Addr::new(127, 0, 0, 2);
    let client = server.connect().await?;
    for port in ports {
        let refused =
            TcpStream::connect((other_loopback, port)).await.err().ok_or("expected the connection to be refused")?;
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    }
    // Another socket temporarily holds the port on one local address, so the wildcard bind fails at first.
    let other = TcpListener::bind((Ipv4Addr::new(127, 0, 0, 3), ports[0])).await?;
    *server.fake.alice.lock() = password;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    server.connect().await?.batch_execute("INSERT").await?;
    drop(other);
    for port in ports {
        let connected = async {
            while TcpStream::connect((other_loopback, port)).await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), connected).await?;
    }
    client.batch_execute("INSERT").await?;
    server.connect().await?.batch_execute("INSERT").await?;
    Ok(())
}
