//! A client: one session over all nodes.
//!
//! Invariants: all attempts at a write to a leaderless table have one request id; another write is not sent again once it may have been made. The session's clock
//! goes with every statement, to whichever node.

use crate::connection::{Attempt, Connection, Settings};
use crate::map::Map;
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

/// Tables whose maps are kept.
const MAX_MAPS: usize = 1024;

/// A map is asked for again no sooner: a statement over all nodes is forwarded with every map.
const MAP_REST: Duration = Duration::from_millis(500);

/// And no later, for copies that have come beside the known ones, of which no notice tells.
const MAP_AGE: Duration = Duration::from_secs(60);

/// Between attempts, when each node has had one.
const PAUSE: Duration = Duration::from_millis(100);

/// How a client behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// Whether reads go to all nodes that have a copy in turn, or to the one that takes the writes. On by default.
    pub balances_reads: bool,
    /// Time for a node to take a connection. 3 s by default.
    pub connect_timeout: Duration,
    /// Time for a node to answer a statement. 15 s by default.
    pub attempt_timeout: Duration,
    /// For how long new attempts at a statement are begun. 30 s by default.
    pub patience: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let [connect_timeout, attempt_timeout, patience] = [3, 15, 30].map(Duration::from_secs);
        Options { balances_reads: true, connect_timeout, attempt_timeout, patience }
    }
}

/// A write that was made, once.
#[derive(Debug)]
#[non_exhaustive]
pub struct Written {
    /// How many rows it has changed; `None`: that is not known, as an attempt whose answer was lost has changed them, or may have.
    pub count: Option<u64>,
    /// What RETURNING gives; nothing where `count` is not known.
    pub rows: Vec<Row>,
    /// Of a write to a leaderless table whose `count` is known and not 0.
    pub achieved: Option<Achieved>,
}

/// How many have had a write on disk when it was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Achieved {
    /// Copies.
    pub natural: u32,
    /// Sites that stand in for copies.
    pub hinted: u32,
}

impl Achieved {
    /// From `natural=2 hinted=0`.
    fn read(text: &str) -> Option<Achieved> {
        let number = |name| text.split(' ').find_map(|part| part.strip_prefix(name))?.parse().ok();
        Some(Achieved { natural: number("natural=")?, hinted: number("hinted=")? })
    }
}

/// What a client has met so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// Statements that each node has answered, in the order in which the nodes were given.
    pub answered: Vec<u64>,
    /// Statements that came to a node without a copy of their rows.
    pub forwarded: u64,
    /// Maps that were asked for.
    pub maps: u64,
    /// Attempts beyond the first.
    pub retries: u64,
}

/// A table's map, and when it is to be asked for again.
struct Known {
    map: Arc<Map>,
    since: Instant,
    lasts: Duration,
}

/// One session at a cluster. It runs one statement at a time, each as a transaction; work that runs side by side takes a client each.
pub struct Client<T = NoTls> {
    nodes: Nodes<T>,
    options: Options,
    maps: HashMap<String, Known>,
    clock: String,
    statistics: Statistics,
}

/// The attempts at one thing.
struct Attempts {
    until: Instant,
    made: usize,
}

impl<T> Client<T>
where
    T: MakeTlsConnect<Socket> + Clone,
    T::Stream: Send + 'static,
{
    /// Connects to nodes of one cluster, each given by a configuration of its own. Those that do not answer are tried again later.
    ///
    /// # Errors
    /// That of the first node, if none answers.
    pub async fn connect(nodes: impl IntoIterator<Item = Config>, tls: T, options: Options) -> Result<Self, Error> {
        let nodes = Nodes::connect(nodes.into_iter().collect(), tls, options.connect_timeout).await?;
        let statistics = Statistics { answered: vec![0; nodes.count()], ..Statistics::default() };
        Ok(Client { nodes, options, maps: HashMap::new(), clock: String::new(), statistics })
    }

    /// Runs a query, in a transaction that cannot write, at a node that has the key's rows.
    ///
    /// # Errors
    /// Those of the query; the last one that was met, when the [patience](Options::patience) is over.
    pub async fn read(&mut self, key: &Key, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Error> {
        Ok(self.run(key, sql, params, true).await?.rows)
    }

    /// Runs an INSERT, UPDATE or DELETE of the key's table, at a node that has the key's rows.
    ///
    /// # Errors
    /// As [`Client::read`]; [`Error::Unknown`] if it may have been made all the same.
    pub async fn write(&mut self, key: &Key, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Written, Error> {
        self.run(key, sql, params, false).await
    }

    /// The numbers of the nodes that have all rows of a key, the one that takes its writes first. None: no node has them all, or that is not known.
    ///
    /// # Errors
    /// Those of asking for the map; [`Error::Misuse`] for a key that does not fit its table.
    pub async fn owners(&mut self, key: &Key) -> Result<Vec<u16>, Error> {
        let map = self.map(&key.table, &mut self.attempts()).await?;
        Ok(map.owners(key)?.into_iter().map(|node| node.0).collect())
    }

    /// What this session has written and seen of leaderless tables, as `SHOW atoll.session_clock` tells it.
    pub fn session_clock(&self) -> &str {
        &self.clock
    }

    /// From now on this session sees all that another one had seen, by its clock.
    ///
    /// # Errors
    /// 22023 for what is no clock.
    pub async fn follow(&mut self, clock: &str) -> Result<(), Error> {
        let (mut attempts, own) = (self.attempts(), self.clock.clone());
        self.clock = loop {
            let at = self.nodes.choose(&[], true);
            match self.at(at, async |connection| connection.add_clocks([&own, clock]).await).await {
                Ok(sum) => break sum,
                Err(error) => self.again(&mut attempts, error).await?,
            }
        };
        Ok(())
    }

    /// What it has met so far.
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
        // Whether an attempt may have been made.
        let mut is_in_doubt = false;
        loop {
            let at = self.nodes.choose(&owners, read_only && self.options.balances_reads);
            let settings = Settings { read_only, request_id: request_id.clone(), clock: self.clock.clone() };
            let (mut is_sent, mut left, mut is_forwarded) = (false, None, false);
            let attempt = async |connection: &mut Connection| {
                let statement = connection.prepare(sql).await?;
                is_sent = true;
                let Attempt { result, left: told } = connection.run(&statement, params, &settings).await;
                (left, is_forwarded) = (told, connection.take_forwarded());
                result
            };
            let result = self.at(at, attempt).await;
            let [clock, last_write] = left.unwrap_or([settings.clock, String::new()]);
            self.clock = clock;
            self.statistics.forwarded += u64::from(is_forwarded);
            // A table that refuses the request id may have replaced the one of the map.
            if is_forwarded || request_id.is_some() && result.as_ref().is_err_and(Error::is_unsupported) {
                self.maps.entry(key.table.clone()).and_modify(|known| known.lasts = MAP_REST);
            }
            let made_before = Written { count: None, rows: vec![], achieved: None };
            let error = match result {
                // It finds nothing left to do, and so meets no request id.
                Ok((_, 0)) if is_in_doubt => return Ok(made_before),
                Ok((rows, count)) => {
                    self.statistics.answered[at] += 1;
                    let achieved = Achieved::read(&last_write).filter(|_| count > 0 && request_id.is_some());
                    return Ok(Written { count: Some(count), rows, achieved });
                }
                Err(error) if error.is_done_before() => return Ok(made_before),
                Err(error) => error,
            };
            is_in_doubt |= is_sent && !read_only && error.leaves_doubt();
            let next =
                if is_in_doubt && request_id.is_none() { Err(error) } else { self.again(&mut attempts, error).await };
            next.map_err(|error| if is_in_doubt { Error::Unknown(error.into()) } else { error })?;
        }
    }

    /// The map of a table, which is asked for if it is not known or old.
    async fn map(&mut self, table: &str, attempts: &mut Attempts) -> Result<Arc<Map>, Error> {
        if let Some(known) = self.maps.get(table).filter(|known| known.since.elapsed() < known.lasts) {
            return Ok(known.map.clone());
        }
        let map = loop {
            let at = self.nodes.choose(&[], true);
            match self.at(at, async |connection| Map::ask(connection, table).await).await {
                Ok(map) => break Arc::new(map),
                Err(error) => self.again(attempts, error).await?,
            }
        };
        self.statistics.maps += 1;
        if self.maps.len() >= MAX_MAPS {
            self.maps.clear();
        }
        let lasts = if map.has_table() { MAP_AGE } else { MAP_REST };
        self.maps.insert(table.to_owned(), Known { map: map.clone(), since: Instant::now(), lasts });
        Ok(map)
    }

    /// Does something at a node, in the time of an attempt.
    async fn at<R>(
        &mut self,
        at: usize,
        work: impl AsyncFnOnce(&mut Connection) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut connection = self.nodes.take(at).await.inspect_err(|_| self.nodes.has_failed(at))?;
        let time = self.options.attempt_timeout;
        let done = timeout(time, work(&mut connection)).await.unwrap_or(Err(Error::Timeout(time)));
        if done.as_ref().is_err_and(Error::is_of_node) {
            self.nodes.has_failed(at);
        }
        if !done.as_ref().is_err_and(Error::is_loss) {
            self.nodes.put_back(at, connection);
        }
        done
    }

    fn attempts(&self) -> Attempts {
        Attempts { until: Instant::now() + self.options.patience, made: 0 }
    }

    /// Returns when it is time for another attempt.
    ///
    /// # Errors
    /// That of the last one, if there is to be none.
    async fn again(&mut self, attempts: &mut Attempts, error: Error) -> Result<(), Error> {
        if !error.may_pass() || Instant::now() >= attempts.until {
            return Err(error);
        }
        attempts.made += 1;
        self.statistics.retries += 1;
        if attempts.made >= self.nodes.count() {
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
