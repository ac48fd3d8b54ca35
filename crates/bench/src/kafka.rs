//! Benchmarks a consumer that reads a Kafka topic into a PostgreSQL table, against a hand-written one that uses
//! librdkafka and COPY.
//!
//! Invariant: both read the same prefilled topic on librdkafka's mock cluster, in batches of the same size, and commit
//! their offsets together with their rows.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use atoll_cli::client::Client;
use atoll_cli::term;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};

use super::events::query_number;
use super::pgbench::Options;
use super::report::{Table, median};
use super::servers::{Server, process_cpu_seconds};
use crate::comparison::Comparison;
use crate::error::BenchError;
use crate::ratio::INTERVAL;

const EVENTS: u64 = 1_000_000;

/// Number of partitions. The mock cluster retains 5 MB of each.
const PARTITIONS: i32 = 8;

const BATCH_SIZE: u64 = 10_000;

const COLUMNS: &str = "(n bigint PRIMARY KEY, author text, content text)";

#[derive(serde::Deserialize)]
struct Event<'a> {
    n: u64,
    author: &'a str,
    content: &'a str,
}

impl From<KafkaError> for BenchError {
    fn from(error: KafkaError) -> Self {
        BenchError::Unexpected(error.to_string())
    }
}

/// Runs the benchmark.
pub async fn run(options: &Options<'_>) -> Result<Table, BenchError> {
    let kafka = MockCluster::new(1)?;
    kafka.create_topic("posts", PARTITIONS, 1)?;
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", kafka.bootstrap_servers());
    fill(&config)?;
    let atoll = Server::atoll().await?;
    let postgres = options.baseline.start(&["max_prepared_transactions=16"]).await?;
    let mut atoll_client = atoll.target.connect().await?;
    let mut postgres_client = postgres.target.connect().await?;
    atoll_client
        .query(&format!("CREATE SITE bus ENGINE kafka OPTIONS (url 'kafka://{}')", kafka.bootstrap_servers()))
        .await?;
    atoll_client.query(&format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url("postgres"))).await?;
    atoll_client.query("CREATE TOPIC posts (n bigint, author text, content text) TABLESPACE bus").await?;
    let mut rates = Comparison::new("kafka", options.rule, 2, &[1]);
    let mut cpu_seconds = [vec![], vec![]];
    while let Some(order) = rates.next_round() {
        for variant in order {
            let process = [atoll.process(), Some(std::process::id())][variant];
            postgres_client.query("CHECKPOINT").await?;
            let client = if variant == 0 { &mut atoll_client } else { &mut postgres_client };
            let started_at = Instant::now();
            let cpu_used = process_cpu_seconds(process);
            if variant == 0 {
                consume_with_atoll(client).await?
            } else {
                consume_by_hand(&config, client).await?
            }
            rates.record(variant, EVENTS as f64 / started_at.elapsed().as_secs_f64());
            cpu_seconds[variant].push(process_cpu_seconds(process) - cpu_used);
            if query_number(client, "SELECT count(*) FROM done").await? != EVENTS {
                return Err(BenchError::Unexpected("events are missing".into()));
            }
            client.query("DROP TABLE IF EXISTS done, offsets CASCADE").await?;
        }
    }
    let title = format!("Kafka: a backlog of {} events into a PostgreSQL table", term::thousands(EVENTS));
    let mut table = Table::new(title, &["consumer", "events/s", "ratio", "consumer CPU seconds", INTERVAL]);
    for (variant, name) in ["Atoll", "hand-written: librdkafka and COPY"].into_iter().enumerate() {
        let cpu_used = format!("{:.2}", median(&cpu_seconds[variant]));
        let rate = term::thousands(rates.mean(variant) as u64);
        table.row([name.to_owned(), rate, rates.ratio(variant, 1).cell(), cpu_used, rates.interval_cell(variant, 1)]);
    }
    table.note(
        "Geometric means of alternating rounds. The broker is librdkafka's mock cluster, which runs in the \
hand-written consumer's process.",
    );
    Ok(table)
}

fn fill(config: &ClientConfig) -> Result<(), KafkaError> {
    let producer: BaseProducer = config.clone().set("compression.type", "lz4").create()?;
    for n in 0..EVENTS {
        let event = format!(r#"{{"n":{n},"author":"user {}","content":"Hello World, for the {n}th time!"}}"#, n % 1000);
        let record = BaseRecord::<(), _>::to("posts").partition(n as i32 % PARTITIONS).payload(&event);
        producer.send(record).map_err(|(error, _)| error)?;
        if (n + 1) % (5 * BATCH_SIZE) == 0 {
            producer.flush(Duration::from_secs(60))?;
        }
    }
    Ok(())
}

async fn consume_with_atoll(client: &mut Client) -> Result<(), BenchError> {
    client.query(&format!("CREATE TABLE done {COLUMNS} WITH (fragments = 1) TABLESPACE pg")).await?;
    client.query("CREATE CONSUMER done ON posts AS INSERT INTO done SELECT n, author, content FROM posts").await?;
    while query_number(client, "SELECT coalesce(sum(next_offset), 0) FROM atoll.waiting_done").await? < EVENTS {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn consume_by_hand(config: &ClientConfig, client: &mut Client) -> Result<(), BenchError> {
    client
        .query(&format!("CREATE TABLE done {COLUMNS}; CREATE TABLE offsets AS SELECT '{{}}'::bigint[] AS next"))
        .await?;
    let mut config = config.clone();
    config.set("group.id", "bench").set("enable.auto.commit", "false").set("fetch.queue.backoff.ms", "10");
    let consumer: BaseConsumer = config.create()?;
    let mut partitions = TopicPartitionList::new();
    (0..PARTITIONS).try_for_each(|partition| partitions.add_partition_offset("posts", partition, Offset::Offset(0)))?;
    consumer.assign(&partitions)?;
    let mut offsets = [0; PARTITIONS as usize];
    let mut lines = String::new();
    for _ in 0..EVENTS / BATCH_SIZE {
        lines.clear();
        for message in consumer.iter().take(BATCH_SIZE as usize) {
            let message = message?;
            let event = serde_json::from_slice(message.payload().unwrap_or_default());
            let Event { n, author, content } = event.map_err(|error| BenchError::Unexpected(error.to_string()))?;
            // Writing to a string cannot fail.
            let _ = writeln!(lines, "{n}\t{author}\t{content}");
            offsets[message.partition() as usize] = message.offset() + 1;
        }
        client.query("BEGIN").await?;
        client.copy_start("COPY done FROM STDIN").await?;
        client.copy_data(lines.as_bytes()).await?;
        client.copy_end().await?;
        client.query(&format!("UPDATE offsets SET next = ARRAY{offsets:?}; COMMIT")).await?;
    }
    Ok(())
}
