//! The client: one logical session across all nodes.
//!
//! Invariants: all attempts of a write to a leaderless table use the same request ID. Any other write is not retried
//! once it may have been applied. The session clock, which records what the session has read from and written to
//! leaderless tables, is sent with every statement, on any node.

use crate::connection::{Attempt, Connection, Settings};
use crate::map::RoutingMap;
use crate::nodes::Nodes;
use crate::{Error, Key, statement};
use atoll_model::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Config, NoTls, Row, Socket};

/// Maximum number of cached routing maps.
const MAX_MAPS: usize = 1024;

/// Minimum interval between refreshes of a map. Without it, a statement that spans all nodes would refresh the map
/// every time, because such a statement is forwarded even when the map is current.
const MIN_MAP_TTL: Duration = Duration::from_millis(500);

/// Maximum age of a cached map. Periodic refreshes are needed to discover added replicas, because no node reports a
/// forwarded statement in that case.
const MAX_MAP_TTL: Duration = Duration::from_secs(60);

/// Delay between attempts, once every node has been tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Client configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// If true, reads are balanced across all nodes with a replica. If false, they go to the node that receives the
    /// writes. True by default.
    pub balances_reads: bool,
    /// Timeout for connecting to a node. 3 s by default.
    pub connect_timeout: Duration,
    /// Timeout for one attempt of a statement. 15 s by default.
    pub attempt_timeout: Duration,
    /// Time after which a statement is no longer retried. 30 s by default.
    pub patience: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let [connect_timeout, attempt_timeout, patience] = [3, 15, 30].map(Duration::from_secs);
        Options { balances_reads: true, connect_timeout, attempt_timeout, patience }
    }
}

/// The result of a write that was applied exactly once.
#[derive(Debug)]
#[non_exhaustive]
pub struct Written {
    /// The number of rows changed. `None` if an earlier attempt, whose response was lost, was applied or may have been
    /// applied.
    pub count: Option<u64>,
    /// The rows from RETURNING. Empty if `count` is `None`.
    pub rows: Vec<Row>,
    /// The acknowledgment counts. Present for a write to a leaderless table if `count` is known and nonzero.
    pub achieved: Option<Achieved>,
}

/// The numbers of durable acknowledgments that a write had received when it was confirmed to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Achieved {
    /// Acknowledgments from replicas.
    pub natural: u32,
    /// Acknowledgments from sites that store hints for unavailable replicas.
    pub hinted: u32,
}

impl Achieved {
    /// Parses text such as `natural=2 hinted=0`.
    fn parse(text: &str) -> Option<Achieved> {
        let number = |name| text.split(' ').find_map(|part| part.strip_prefix(name))?.parse().ok();
        Some(Achieved { natural: number("natural=")?, hinted: number("hinted=")? })
    }
}

/// Counters of a client's activity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// Successful statements per node, in the order in which the nodes were configured.
    pub answered: Vec<u64>,
    /// Statements that were sent to a node without a replica of their rows.
    pub forwarded: u64,
    /// The number of routing maps fetched.
    pub maps: u64,
    /// The number of retries.
    pub retries: u64,
}

/// A cached routing map and its expiry.
struct CachedMap {
    map: Arc<RoutingMap>,
    fetched_at: Instant,
    ttl: Duration,
}

/// A session with a cluster. Runs one statement at a time, each in its own transaction. Use one client per concurrent
/// task.
pub struct Client<T = NoTls> {
    nodes: Nodes<T>,
    options: Options,
    maps: HashMap<String, CachedMap>,
    clock: String,
    statistics: Statistics,
}

/// The retry state of one operation.
struct Attempts {
    deadline: Instant,
    retries: usize,
}

impl<T> Client<T>
where
    T: MakeTlsConnect<Socket> + Clone,
    T::Stream: Send + 'static,
{
    /// Connects to the nodes of one cluster, with one configuration per node. Unreachable nodes are retried later.
    ///
    /// # Errors
    /// The first node's error, if no node is reachable.
    pub async fn connect(nodes: impl IntoIterator<Item = Config>, tls: T, options: Options) -> Result<Self, Error> {
        let nodes = Nodes::connect(nodes.into_iter().collect(), tls, options.connect_timeout).await?;
        let statistics = Statistics { answered: vec![0; nodes.count()], ..Statistics::default() };
        Ok(Client { nodes, options, maps: HashMap::new(), clock: String::new(), statistics })
    }

    /// Runs a query in a read-only transaction on a node that stores the rows of `key`.
    ///
    /// # Errors
    /// The query's error, or the last transient error once the [retry timeout](Options::patience) has expired.
    pub async fn read(&mut self, key: &Key, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Error> {
        Ok(self.run(key, sql, params, true).await?.rows)
    }

    /// Runs an INSERT, UPDATE or DELETE on the table of `key`, on a node that stores its rows.
    ///
    /// # Errors
    /// See [`Client::read`]. Returns [`Error::Unknown`] if the write may have been applied.
    pub async fn write(&mut self, key: &Key, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Written, Error> {
        self.run(key, sql, params, false).await
    }

    /// Returns the numbers of the nodes that store all rows of `key`, starting with the node that receives its writes.
    /// The list is empty if no node stores them all, or if the placement is unknown.
    ///
    /// # Errors
    /// An error from fetching the map, or [`Error::Misuse`] if the key does not match its table.
    pub async fn owners(&mut self, key: &Key) -> Result<Vec<u16>, Error> {
        let map = self.map(&key.table, &mut self.attempts()).await?;
        Ok(map.owners(key)?.into_iter().map(|node| node.0).collect())
    }

    /// Returns the session clock, as `SHOW atoll.session_clock` reports it. It records what this session has written to
    /// and read from leaderless tables.
    pub fn session_clock(&self) -> &str {
        &self.clock
    }

    /// Merges another session's clock into this one, so that this session sees everything that the other has seen.
    ///
    /// # Errors
    /// 22023 for an invalid clock.
    pub async fn follow(&mut self, clock: &str) -> Result<(), Error> {
        let mut attempts = self.attempts();
        let own_clock = self.clock.clone();
        self.clock = loop {
            let node_index = self.nodes.choose(&[], true);
            match self.with_node(node_index, async |connection| connection.add_clocks([&own_clock, clock]).await).await
            {
                Ok(merged) => break merged,
                Err(error) => self.wait_before_retry(&mut attempts, error).await?,
            }
        };
        Ok(())
    }

    /// Returns the client's counters.
    pub fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    async fn run(
        &mut self,
        key: &Key,
        sql: &str,
        params: &[&(dyn ToSql + Sync)],
        read_only: bool,
    ) -> Result<Written, Error> {
        statement::check(sql)?;
        let mut attempts = self.attempts();
        let map = self.map(&key.table, &mut attempts).await?;
        let owners: Vec<NodeId> = map.owners(key)?;
        let request_id = (!read_only && map.is_leaderless()).then(|| uuid::Uuid::new_v4().to_string());
        // True once any attempt may have been applied.
        let mut is_in_doubt = false;
        loop {
            let node_index = self.nodes.choose(&owners, read_only && self.options.balances_reads);
            let settings = Settings { read_only, request_id: request_id.clone(), clock: self.clock.clone() };
            let mut is_sent = false;
            let mut final_settings = None;
            let mut is_forwarded = false;
            let attempt = async |connection: &mut Connection| {
                let statement = connection.prepare(sql).await?;
                is_sent = true;
                let Attempt { result, left: reported } = connection.run(&statement, params, &settings).await;
                (final_settings, is_forwarded) = (reported, connection.take_forwarded());
                result
            };
            let result = self.with_node(node_index, attempt).await;
            let [clock, last_write] = final_settings.unwrap_or([settings.clock, String::new()]);
            self.clock = clock;
            self.statistics.forwarded += u64::from(is_forwarded);
            // Refresh the map soon. If the request ID was rejected, the table may have been replaced since the map was
            // fetched.
            if is_forwarded || request_id.is_some() && result.as_ref().is_err_and(Error::is_unsupported) {
                self.maps.entry(key.table.clone()).and_modify(|cached| cached.ttl = MIN_MAP_TTL);
            }
            let already_applied = Written { count: None, rows: vec![], achieved: None };
            let error = match result {
                // The node does not check the request ID if the statement changes no rows. A retry that changes none
                // may therefore follow an earlier attempt that succeeded.
                Ok((_, 0)) if is_in_doubt => return Ok(already_applied),
                Ok((rows, count)) => {
                    self.statistics.answered[node_index] += 1;
                    let achieved = Achieved::parse(&last_write).filter(|_| count > 0 && request_id.is_some());
                    return Ok(Written { count: Some(count), rows, achieved });
                }
                Err(error) if error.is_duplicate_request() => return Ok(already_applied),
                Err(error) => error,
            };
            is_in_doubt |= is_sent && !read_only && error.is_indeterminate();
            let next = if is_in_doubt && request_id.is_none() {
                Err(error)
            } else {
                self.wait_before_retry(&mut attempts, error).await
            };
            next.map_err(|error| if is_in_doubt { Error::Unknown(error.into()) } else { error })?;
        }
    }

    /// Returns the routing map of a table, fetching it if it is missing or expired.
    async fn map(&mut self, table: &str, attempts: &mut Attempts) -> Result<Arc<RoutingMap>, Error> {
        if let Some(cached) = self.maps.get(table).filter(|cached| cached.fetched_at.elapsed() < cached.ttl) {
            return Ok(cached.map.clone());
        }
        let map = loop {
            let node_index = self.nodes.choose(&[], true);
            match self.with_node(node_index, async |connection| RoutingMap::fetch(connection, table).await).await {
                Ok(map) => break Arc::new(map),
                Err(error) => self.wait_before_retry(attempts, error).await?,
            }
        };
        self.statistics.maps += 1;
        if self.maps.len() >= MAX_MAPS {
            self.maps.clear();
        }
        let ttl = if map.has_table() { MAX_MAP_TTL } else { MIN_MAP_TTL };
        self.maps.insert(table.to_owned(), CachedMap { map: map.clone(), fetched_at: Instant::now(), ttl });
        Ok(map)
    }

    /// Runs `work` on a node's connection, subject to the attempt timeout.
    async fn with_node<R>(
        &mut self,
        node_index: usize,
        work: impl AsyncFnOnce(&mut Connection) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut connection = self.nodes.take(node_index).await.inspect_err(|_| self.nodes.mark_failed(node_index))?;
        let attempt_timeout = self.options.attempt_timeout;
        let result =
            timeout(attempt_timeout, work(&mut connection)).await.unwrap_or(Err(Error::Timeout(attempt_timeout)));
        if result.as_ref().is_err_and(Error::is_node_failure) {
            self.nodes.mark_failed(node_index);
        }
        if !result.as_ref().is_err_and(Error::is_connection_lost) {
            self.nodes.put_back(node_index, connection);
        }
        result
    }

    fn attempts(&self) -> Attempts {
        Attempts { deadline: Instant::now() + self.options.patience, retries: 0 }
    }

    /// Waits until the next attempt should start.
    ///
    /// # Errors
    /// Returns `error` if it is not retryable or the deadline has passed.
    async fn wait_before_retry(&mut self, attempts: &mut Attempts, error: Error) -> Result<(), Error> {
        if !error.is_retryable() || Instant::now() >= attempts.deadline {
            return Err(error);
        }
        attempts.retries += 1;
        self.statistics.retries += 1;
        if attempts.retries >= self.nodes.count() {
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}
