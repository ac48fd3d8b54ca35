//! Topics (event streams) stored at external message brokers. INSERT produces events, and SELECT reads the retained
//! ones. Consumers store their progress in ordinary tables.
//!
//! Invariant: a broker cannot take part in an atomic commit, so a transaction that sends events cannot change anything
//! else.

pub mod feeds;
pub mod offsets;
pub mod queue;
mod records;
mod scan;

pub use records::{decode_event, visible_columns};
pub use scan::scan;

use atoll_model::{BrokerTopic, Catalog, CatalogCommand, Error, ErrorKind, RelationId, Result, Row, SiteEngine, Table};
use atoll_ports::broker::Broker;
use atoll_ports::cluster::Transaction;
use atoll_ports::services::Services;
use std::sync::Arc;
use std::time::Duration;

/// The object that tests whether a new repository is writable.
const PROBE_OBJECT: &str = "atoll-check";

/// A handle to the process's brokers, caches and object stores, if it has any.
#[derive(Clone, Default)]
pub struct ExternalServices(pub Option<Arc<dyn Services>>);

impl ExternalServices {
    /// Returns the services.
    ///
    /// # Errors
    /// `NotSupported` if the process has none.
    pub fn services(&self) -> Result<&dyn Services> {
        self.0.as_deref().ok_or_else(|| Error::unsupported("blobs, brokers and caches are not supported"))
    }

    /// Returns the broker that stores a topic, and the topic's definition there.
    ///
    /// # Errors
    /// Fails if the topic was dropped or the broker cannot be opened.
    pub fn broker<'c>(&self, catalog: &'c Catalog, topic: RelationId) -> Result<(Arc<dyn Broker>, &'c BrokerTopic)> {
        let found = catalog
            .topics()
            .broker_topic(topic)
            .and_then(|broker_topic| Some((catalog.services().named(&broker_topic.site)?, broker_topic)));
        let (site, broker_topic) =
            found.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "topic was dropped concurrently"))?;
        Ok((self.services()?.broker(site)?, broker_topic))
    }

    /// Prepares external services for `command`: checks that a new or altered site is usable, or creates a topic at its
    /// broker. `catalog` is the result of applying the command.
    ///
    /// # Errors
    /// Any error from the service.
    pub async fn prepare(&self, catalog: &Catalog, command: &CatalogCommand) -> Result<()> {
        match command {
            CatalogCommand::CreateSite { name, .. } | CatalogCommand::AlterSite { name, .. } => {
                match catalog.services().named(name) {
                    Some(site) if site.engine == SiteEngine::Kafka => self.services()?.broker(site).map(drop),
                    // Check the connection now, because queries that later find the cache unreachable do not report an
                    // error.
                    Some(site) if site.engine == SiteEngine::Redis => self.services()?.cache(site)?.check().await,
                    // Only CREATE SITE checks the object store. ALTER SITE has to work while the store is down or its
                    // access keys are being replaced.
                    Some(site) if matches!(command, CatalogCommand::CreateSite { .. }) => {
                        self.services()?.objects(Some(site))?.check().await
                    }
                    Some(site) => self.services()?.objects(Some(site)).map(drop),
                    None => Ok(()),
                }
            }
            CatalogCommand::Repository(atoll_model::RepositoryChange::Create { name, .. }) => {
                let repository = catalog.repositories().require(name)?;
                let store = self.services()?.repository(repository)?;
                store.check().await?;
                // A repository that is only used for restores may be read-only.
                if repository.every().is_some() || repository.is_logged() {
                    store.write(PROBE_OBJECT, Box::pin(futures::stream::empty())).await?;
                    // The permission to delete is only needed for retention.
                    let _ = store.remove(PROBE_OBJECT).await;
                }
                Ok(())
            }
            CatalogCommand::Repository(atoll_model::RepositoryChange::Alter { name, .. }) => {
                self.services()?.repository(catalog.repositories().require(name)?).map(drop)
            }
            CatalogCommand::CreateTopic { broker: Some(broker_topic), retention, .. } => {
                let site = catalog
                    .services()
                    .named(&broker_topic.site)
                    .ok_or_else(|| Error::internal("broker site of topic is missing from the catalog"))?;
                self.services()?
                    .broker(site)?
                    .create(&broker_topic.name, broker_topic.partitions, retention.map(Duration::from_secs))
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Sends events to their broker.
    ///
    /// # Errors
    /// Any error from the broker.
    pub async fn send(&self, outgoing: OutgoingEvents) -> Result<()> {
        let OutgoingEvents { catalog, topic, events } = outgoing;
        let (broker, broker_topic) = self.broker(&catalog, topic.id)?;
        let records = events.into_iter().map(|event| records::encode_event(&topic, broker_topic, &event)).collect();
        broker.send(&broker_topic.name, records).await
    }
}

/// The events that a transaction sends to a broker on commit.
pub struct OutgoingEvents {
    catalog: Arc<Catalog>,
    topic: Arc<Table>,
    events: Vec<Row>,
}

impl OutgoingEvents {
    /// Takes the events, if any, from a transaction that is about to commit. Fails with `NotSupported` if the
    /// transaction has also made other changes.
    pub fn take_from(txn: &dyn Transaction) -> Option<Result<Self>> {
        let (topic, events) = txn.take_broker_rows()?;
        Some(if txn.has_writes() {
            let message =
                format!("a transaction that sends events to topic \"{}\" cannot change anything else", topic.name);
            Err(Error::unsupported(message)
                .detail("The topic is stored at a broker, which cannot commit atomically with row or schema changes.")
                .hint("Store the topic at a site that is not a broker."))
        } else {
            Ok(OutgoingEvents { catalog: txn.catalog(), topic, events })
        })
    }
}
