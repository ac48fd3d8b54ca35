//! Topics at brokers: INSERT sends events there, SELECT reads what is there. Consumers are in [`crate::jobs`].
//!
//! Invariant: a broker cannot take part in an atomic commit, so a transaction that sends events changes nothing else.

mod records;
mod table;

pub(crate) use records::{event, visible};
pub(crate) use table::BrokerTable;

use atoll_model::{BrokerTopic, Catalog, CatalogCommand, Error, ErrorKind, RelationId, Result, Row, SiteEngine, Table};
use atoll_ports::broker::Broker;
use atoll_ports::cluster::Transaction;
use atoll_ports::services::Services;
use std::sync::Arc;
use std::time::Duration;

/// The process's services, if it has any. Planner states carry them.
#[derive(Clone, Default)]
pub(crate) struct Outside(pub(crate) Option<Arc<dyn Services>>);

impl Outside {
    /// # Errors
    /// `NotSupported`.
    pub(crate) fn services(&self) -> Result<&dyn Services> {
        self.0.as_deref().ok_or_else(|| Error::unsupported("blobs, brokers and caches are not supported"))
    }

    /// The broker of a topic, and what the topic is there.
    ///
    /// # Errors
    /// Those of opening it.
    pub(crate) fn broker<'c>(
        &self,
        catalog: &'c Catalog,
        topic: RelationId,
    ) -> Result<(Arc<dyn Broker>, &'c BrokerTopic)> {
        let found = catalog.at_broker(topic).and_then(|at| Some((catalog.service(&at.site)?, at)));
        let (site, at) =
            found.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "the topic was dropped meanwhile"))?;
        Ok((self.services()?.broker(site)?, at))
    }

    /// Sees to what a command, which has made this catalog, needs of services: that they can be used, and have its topic.
    ///
    /// # Errors
    /// Theirs.
    pub(crate) async fn prepare(&self, catalog: &Catalog, command: &CatalogCommand) -> Result<()> {
        match command {
            CatalogCommand::CreateSite { name, .. } | CatalogCommand::AlterSite { name, .. } => {
                match catalog.service(name) {
                    Some(site) if site.engine == SiteEngine::Kafka => self.services()?.broker(site).map(drop),
                    // No query would ever tell that it is not reached.
                    Some(site) if site.engine == SiteEngine::Redis => self.services()?.cache(site)?.check().await,
                    // ALTER SITE is not checked: it has to work while the store is down or its keys are being replaced.
                    Some(site) if matches!(command, CatalogCommand::CreateSite { .. }) => {
                        self.services()?.objects(Some(site))?.check().await
                    }
                    Some(site) => self.services()?.objects(Some(site)).map(drop),
                    None => Ok(()),
                }
            }
            CatalogCommand::CreateTopic { broker: Some(at), retention, .. } => {
                let site = catalog.service(&at.site).ok_or_else(|| Error::internal("a topic has no broker"))?;
                self.services()?.broker(site)?.create(&at.name, at.partitions, retention.map(Duration::from_secs)).await
            }
            _ => Ok(()),
        }
    }

    /// Sends events.
    ///
    /// # Errors
    /// The broker's.
    pub(crate) async fn send(&self, outgoing: Outgoing) -> Result<()> {
        let Outgoing { catalog, topic, events } = outgoing;
        let (broker, at) = self.broker(&catalog, topic.id)?;
        let records = events.into_iter().map(|event| records::record(&topic, at, &event)).collect::<Result<_>>()?;
        broker.send(&at.name, records).await
    }
}

/// The events that a transaction has for a broker.
pub(crate) struct Outgoing {
    catalog: Arc<Catalog>,
    topic: Arc<Table>,
    events: Vec<Row>,
}

impl Outgoing {
    /// Takes them from a transaction that is about to commit, if it has any. `NotSupported`: it has changed something else.
    pub(crate) fn of(txn: &dyn Transaction) -> Option<Result<Self>> {
        let (topic, events) = txn.take_outgoing()?;
        Some(if txn.has_writes() {
            let message =
                format!("a transaction that sends events to topic \"{}\" cannot change anything else", topic.name);
            Err(Error::unsupported(message)
                .detail("The topic is at a broker, which cannot commit together with rows or definitions.")
                .hint("A topic at any other site can."))
        } else {
            Ok(Outgoing { catalog: txn.catalog(), topic, events })
        })
    }
}
