//! Tests for topics stored in Kafka. The brokers are librdkafka's mock cluster, which implements the protocol over
//! sockets and retains 5 MB per partition.
//!
//! `ATOLL_KAFKA_CRASHES` sets the number of crashes in the last test. Each round sends 35,000 events.

use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use rdkafka::ClientConfig;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer as _, ThreadedProducer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use std::time::Duration;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const CONSUMER_STATE_SQL: &str = "SELECT waiting, rejected, last_error FROM atoll.consumers";

type Kafka = MockCluster<'static, DefaultProducerContext>;
type Producer = ThreadedProducer<DefaultProducerContext>;

/// Starts a broker with the topic `events`, and a server that has this broker as the site `bus`.
pub(crate) fn start(partitions: i32) -> (Kafka, Atoll, Client) {
    let kafka = MockCluster::new(1).expect("mock cluster should start");
    kafka.create_topic("events", partitions, 1).expect("should create the topic");
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", kafka.bootstrap_servers()));
    (kafka, atoll, client)
}

fn create_topic_and_consumer(client: &mut Client) {
    run(client, "CREATE TOPIC events (n int NOT NULL, note text) TABLESPACE bus");
    run(client, "CREATE TABLE done (n int CONSTRAINT positive CHECK (n > 0))");
    run(client, "CREATE CONSUMER c ON events AS INSERT INTO done SELECT n FROM events");
}

pub(crate) fn producer(kafka: &Kafka, (name, value): (&str, &str)) -> Producer {
    ClientConfig::new()
        .set("bootstrap.servers", kafka.bootstrap_servers())
        .set(name, value)
        .create()
        .expect("should create the producer")
}

pub(crate) fn send(producer: &Producer, values: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    for value in values {
        let value = value.as_ref();
        let record = BaseRecord::to("events").key(&value[..value.len().min(16)]).payload(value);
        producer.send(record).map_err(|(error, _)| error).expect("producer queue should have room");
    }
    producer.flush(FLUSH_TIMEOUT).expect("records should be delivered");
}

fn number_event(n: impl std::fmt::Display) -> String {
    format!("{{\"n\": {n}}}")
}

#[test]
fn events_of_every_type_round_trip() {
    let (_kafka, _atoll, mut client) = start(3);
    let columns = "k text, i bigint, d numeric(30,4), f float8, b bytea, j jsonb, a text[], at timestamptz, span interval, yes bool";
    run(
        &mut client,
        &format!("CREATE TOPIC t ({columns}) PARTITION BY HASH (k) WITH (topic = 'events') TABLESPACE bus"),
    );
    run(&mut client, &format!("CREATE TABLE done ({columns}, id uuid, came timestamptz)"));
    run(&mut client, "CREATE CONSUMER c ON t AS INSERT INTO done SELECT * FROM t");
    let sent = rows(
        &mut client,
        r#"INSERT INTO t VALUES
           (E'a"\\\né', 9223372036854775807, 12345678901234567890.1234, 'NaN', '\x00ff', 'null', ARRAY['x', NULL, 'null'], '2026-07-01 12:00:00.123456+02', '1 mon 2 s', true),
           ('null', -1, 0, 0.1, '', '{"a": [1]}', '{}', NULL, NULL, false),
           (NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL) RETURNING *"#,
    );
    assert_eq!(rows(&mut client, "SELECT * FROM t ORDER BY event_id"), sent);
    await_query_result(
        &mut client,
        "SELECT * FROM done ORDER BY id",
        &sent.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    await_query_result(&mut client, CONSUMER_STATE_SQL, &["0,0,-"]);
}

#[test]
fn publishes_only_committed_events_and_rejects_mixed_transactions() {
    let (_kafka, _atoll, mut client) = start(1);
    create_topic_and_consumer(&mut client);
    run(&mut client, "SET atoll.cache_ttl = '1 min'");
    assert!(rows(&mut client, "SELECT n FROM events").is_empty());
    run(&mut client, "BEGIN; INSERT INTO events VALUES (1); ROLLBACK");
    run(
        &mut client,
        "BEGIN; INSERT INTO events VALUES (2); SAVEPOINT s; INSERT INTO events VALUES (3); ROLLBACK TO s; COMMIT",
    );
    run(&mut client, "CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann");
    for (statement, sqlstate) in [
        ("INSERT INTO events VALUES (4); INSERT INTO done VALUES (4)", "0A000"),
        ("INSERT INTO events VALUES (5), (NULL)", "23502"),
        ("INSERT INTO events VALUES (6, ''), (7, repeat('x', 1000000))", "54000"),
        ("DELETE FROM events", "42809"),
        ("UPDATE events SET n = 1", "42809"),
        ("ALTER TABLE events DROP note CASCADE", "0A000"),
        ("ALTER TABLE events RENAME note TO other", "0A000"),
        ("CREATE CONSUMER again ON events AS INSERT INTO events (n) SELECT n FROM events", "0A000"),
        ("TRUNCATE events", "0A000"),
        ("CREATE UNIQUE INDEX ON events (n)", "0A000"),
        ("CREATE TABLE t (n int) TABLESPACE bus", "42809"),
        ("CREATE TOPIC t (n int) WITH (topic = 'a b') TABLESPACE bus", "22023"),
        ("CREATE TOPIC unknown (n int) TABLESPACE bus", "42704"),
        ("SET ROLE ann; CREATE TOPIC t (n int) WITH (topic = 'events') TABLESPACE bus", "42501"),
        ("DROP SITE bus", "2BP01"),
        ("CREATE SITE other ENGINE kafka OPTIONS (url 'localhost')", "22023"),
    ] {
        assert_eq!(expect_sql_error(&mut client, statement).0, sqlstate, "{statement}");
    }
    assert_eq!(rows(&mut client, "SELECT n FROM events"), ["2"]);
    await_query_result(&mut client, "SELECT n FROM done", &["2"]);
    run(&mut client, "DROP TOPIC events CASCADE; DROP SITE bus");
}

#[test]
fn reads_external_records_with_any_compression() {
    let (kafka, _atoll, mut client) = start(2);
    create_topic_and_consumer(&mut client);
    for (n, codec) in (1..).zip(["gzip", "snappy", "lz4", "zstd"]) {
        send(&producer(&kafka, ("compression.type", codec)), [number_event(n) + &" ".repeat(1000)]);
    }
    await_query_result(&mut client, "SELECT n FROM done ORDER BY n", &["1", "2", "3", "4"]);
    assert_eq!(rows(&mut client, "SELECT count(DISTINCT event_id) FROM events"), ["4"]);
}

#[test]
fn invalid_records_are_dead_lettered_and_retried() {
    let (kafka, _atoll, mut client) = start(1);
    let values: [&[u8]; 9] = [
        b"{\"n\": 1}",
        b"{\"n\0",
        b"\xff",
        b"[]",
        b"{}",
        b"{\"n\": \"x\"}",
        b"{\"n\": 2, \"more\": 1}",
        b"{\"n\": -3}",
        b"{\"n\": 4}",
    ];
    send(&producer(&kafka, ("acks", "all")), values);
    create_topic_and_consumer(&mut client);
    await_query_result(&mut client, "SELECT n FROM done ORDER BY n", &["1", "4"]);
    let rejected = rows(&mut client, "SELECT record_offset, left(sqlstate, 2) FROM atoll.rejected_c ORDER BY 1");
    assert_eq!(rejected, ["1,22", "2,22", "3,22", "4,23", "5,22", "6,22", "7,23"]);
    assert_eq!(rows(&mut client, "SELECT count(*), count(n) FROM events"), ["9,3"]);
    run(&mut client, "ALTER TABLE events ADD more int; ALTER TABLE done DROP CONSTRAINT positive");
    run(&mut client, "ALTER CONSUMER c RETRY");
    await_query_result(&mut client, "SELECT n FROM done ORDER BY n", &["-3", "1", "2", "4"]);
    await_query_result(&mut client, CONSUMER_STATE_SQL, &["0,5,-"]);
    run(&mut client, "ALTER CONSUMER c RESTART");
    await_query_result(&mut client, "SELECT count(*) FROM done", &["8"]);
    // After a seek past the end, the error suggests the end offset, so that no record is processed again.
    run(&mut client, "ALTER CONSUMER c SEEK PARTITION 0 TO 999");
    await_query_result(&mut client, "SELECT last_error LIKE '%PARTITION 0 TO 9' FROM atoll.consumers", &["t"]);
    assert_eq!(expect_sql_error(&mut client, "ALTER CONSUMER c SEEK PARTITION 1 TO 0").0, "42704");
    run(&mut client, "DROP CONSUMER c");
    run(&mut client, "ALTER TOPIC events SET (unknown_fields = 'ignore'); ALTER TABLE events DROP more");
    assert_eq!(rows(&mut client, "SELECT count(n) FROM events"), ["4"]);
}

#[test]
fn offset_gap_stops_consumer_until_seek() {
    let (kafka, mut atoll, mut client) = start(1);
    create_topic_and_consumer(&mut client);
    run(&mut client, "INSERT INTO events VALUES (1)");
    await_query_result(&mut client, "SELECT n FROM done", &["1"]);
    atoll.kill();
    send(&producer(&kafka, ("acks", "all")), (2..=20).map(|n| number_event(n) + &" ".repeat(600_000)));
    atoll.restart().expect("server should restart");
    let mut client = connect(&atoll);
    await_query_result(&mut client, "SELECT last_error LIKE '%has lost records%' FROM atoll.consumers", &["t"]);
    assert_eq!(rows(&mut client, "SELECT n FROM done"), ["1"]);
    let suggested_statement =
        rows(&mut client, "SELECT split_part(last_error, 'to skip them, run: ', 2) FROM atoll.consumers");
    run(&mut client, &suggested_statement[0]);
    await_query_result(&mut client, "SELECT count(*), max(n) FROM done", &["9,20"]);
    await_query_result(&mut client, CONSUMER_STATE_SQL, &["0,0,-"]);
}

#[test]
fn recreated_topic_stops_consumer_and_hint_seeks_to_start() {
    let (_old_cluster, _atoll, mut client) = start(1);
    create_topic_and_consumer(&mut client);
    run(&mut client, "INSERT INTO events VALUES (1), (2), (3)");
    await_query_result(&mut client, "SELECT count(*) FROM done", &["3"]);
    // The mock cannot delete a topic, so a second cluster provides the recreated topic.
    let new_cluster: Kafka = MockCluster::new(1).expect("mock cluster should start");
    new_cluster.create_topic("events", 1, 1).expect("should create the topic");
    let producer = producer(&new_cluster, ("acks", "all"));
    send(&producer, [number_event(4)]);
    run(&mut client, &format!("ALTER SITE bus OPTIONS (SET url 'kafka://{}')", new_cluster.bootstrap_servers()));
    await_query_result(&mut client, "SELECT last_error LIKE '%recreated%' FROM atoll.consumers", &["t"]);
    // The consumer stays stopped even after the new topic grows past its offset.
    send(&producer, (5..=8).map(number_event));
    await_query_result(&mut client, "SELECT last_error LIKE '%offsets 0 to 5%' FROM atoll.consumers", &["t"]);
    let hint = rows(&mut client, "SELECT split_part(last_error, 'current records, run: ', 2) FROM atoll.consumers");
    assert_eq!(hint, ["ALTER CONSUMER c SEEK PARTITION 0 TO 0"]);
    run(&mut client, &hint[0]);
    await_query_result(&mut client, "SELECT count(*), sum(n) FROM done", &["8,36"]);
    await_query_result(&mut client, CONSUMER_STATE_SQL, &["0,0,-"]);
}

#[test]
fn record_rejected_by_broker_is_a_definite_error() {
    let (kafka, _atoll, mut client) = start(1);
    create_topic_and_consumer(&mut client);
    for code in [RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD, RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP]
    {
        kafka.request_errors(RDKafkaApiKey::Produce, &[code]);
        assert_eq!(expect_sql_error(&mut client, "INSERT INTO events VALUES (1)").0, "22023", "{code:?}");
    }
    run(&mut client, "INSERT INTO events VALUES (2)");
    assert_eq!(rows(&mut client, "SELECT n FROM events"), ["2"]);
}

#[test]
fn dead_letters_keep_their_keys() {
    let (kafka, _atoll, mut client) = start(1);
    run(&mut client, "CREATE TOPIC events (a text, b text, n int) PARTITION BY HASH (b, a) TABLESPACE bus");
    run(&mut client, "CREATE TABLE done (n int NOT NULL)");
    run(&mut client, "CREATE CONSUMER c ON events AS INSERT INTO done SELECT n FROM events");
    // The key uses the topic's column order, not the order in PARTITION BY.
    run(&mut client, "INSERT INTO events VALUES ('x', 'y', NULL)");
    let producer = producer(&kafka, ("acks", "all"));
    let tombstone = BaseRecord::<str, str>::to("events").key("gone");
    producer.send(tombstone).map_err(|(error, _)| error).expect("producer queue should have room");
    producer.flush(FLUSH_TIMEOUT).expect("record should be delivered");
    let rejected = "SELECT record_key, reason LIKE '%tombstone%\"gone\"%', retry FROM atoll.rejected_c \
                    ORDER BY record_offset";
    let expected = ["\\x782c79,f,f", "\\x676f6e65,t,f"];
    await_query_result(&mut client, rejected, &expected);
    run(&mut client, "ALTER CONSUMER c RETRY");
    await_query_result(&mut client, rejected, &expected);
}

#[test]
fn reports_unavailable_broker_and_missing_topic() {
    let (kafka, mut atoll, mut client) = start(1);
    create_topic_and_consumer(&mut client);
    kafka.broker_down(1).expect("broker should exist");
    atoll.restart().expect("server should start without its broker");
    let mut client = connect(&atoll);
    let (sqlstate, message) = expect_sql_error(&mut client, "INSERT INTO events VALUES (1)");
    assert!(sqlstate == "08006" && message.contains("\"bus\""), "{sqlstate} {message}");
    await_query_result(&mut client, "SELECT last_error LIKE '%site \"bus\"%' FROM atoll.consumers", &["t"]);
    kafka.topic_error("events", RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART).expect("topic should exist");
    kafka.broker_up(1).expect("broker should exist");
    await_query_result(
        &mut client,
        "SELECT last_error FROM atoll.consumers",
        &["site \"bus\" has no topic \"events\""],
    );
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO events VALUES (2)").0, "42704");
    kafka.topic_error("events", RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR).expect("topic should exist");
    run(&mut client, "INSERT INTO events VALUES (3)");
    await_query_result(&mut client, "SELECT n FROM done", &["3"]);
    await_query_result(&mut client, CONSUMER_STATE_SQL, &["0,0,-"]);
}

#[test]
fn publishing_resumes_as_soon_as_broker_returns() {
    let (kafka, _atoll, mut client) = start(4);
    create_topic_and_consumer(&mut client);
    for n in 1..=4 {
        run(&mut client, &format!("INSERT INTO events VALUES ({n})"));
        await_query_result(&mut client, "SELECT count(*) FROM done", &[&n.to_string()]);
        kafka.broker_down(1).and_then(|()| kafka.broker_up(1)).expect("broker should exist");
    }
}

#[test]
fn records_are_processed_exactly_once_across_crashes() {
    const EVENTS_PER_ROUND: u64 = 35_000;
    let crashes = std::env::var("ATOLL_KAFKA_CRASHES").ok().and_then(|n| n.parse().ok()).unwrap_or(6);
    let (kafka, mut atoll, mut client) = start(16);
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let database = mariadb.fresh_database().expect("should create a database");
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, &format!("CREATE SITE maria ENGINE mysql OPTIONS (url '{database}')"));
    run(&mut client, "CREATE TOPIC events (n bigint) TABLESPACE bus");
    // The table has no key, so a record that is processed twice leaves a duplicate row.
    run(
        &mut client,
        "CREATE TABLE done (n bigint) PARTITION BY HASH (n) WITH (fragments = 3, sites = 'main, pg, maria')",
    );
    run(&mut client, "CREATE CONSUMER c ON events AS INSERT INTO done SELECT n FROM events");
    let offsets = "SELECT coalesce(sum(next_offset), 0) FROM atoll.waiting_c";
    for round in 0..crashes {
        let before = rows(&mut client, offsets).remove(0);
        let producer = producer(&kafka, ("enable.idempotence", "true"));
        send(&producer, (round * EVENTS_PER_ROUND..(round + 1) * EVENTS_PER_ROUND).map(number_event));
        // Wait until the consumer is processing this round's records.
        await_query_result(&mut client, &format!("SELECT ({offsets}) > {before}"), &["t"]);
        std::thread::sleep(Duration::from_millis(round * 13 % 40));
        match round % 3 {
            0 => atoll.restart().expect("Atoll should restart"),
            1 => {
                mariadb.crash();
                mariadb.start_again().expect("MariaDB should restart");
            }
            _ => kafka.broker_down(1).and_then(|()| kafka.broker_up(1)).expect("broker should exist"),
        }
        client = connect(&atoll);
    }
    let total = crashes * EVENTS_PER_ROUND;
    await_query_result(&mut client, offsets, &[&total.to_string()]);
    await_query_result(
        &mut client,
        "SELECT count(*), count(DISTINCT n), max(n) + 1 FROM done",
        &[&format!("{total},{total},{total}")],
    );
}
