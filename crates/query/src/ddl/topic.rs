//! Binds DDL for topics and their consumers.

use super::options::TableOptions;
use super::{Binder, BoundDdl, DdlStep, options, quoted};
use crate::pg::parse::{Again, CreateConsumer, CreateTable, PartitionKind, TableKind};
use atoll_model::{BrokerTopic, CatalogCommand, Consumer, EVENT_ID, Error, ErrorKind, NewTable, Result, SiteEngine};

/// Binds CREATE TOPIC for a Kafka topic. The topic's table stores no rows, so it has no primary key.
pub(super) fn create_broker_topic(table: NewTable, broker: BrokerTopic, retention: Option<u64>) -> BoundDdl {
    let table = Box::new(NewTable { primary_key: None, fragments: Some(1), ..table });
    BoundDdl::single("CREATE TOPIC", CatalogCommand::CreateTopic { table, retention, broker: Some(Box::new(broker)) })
}

impl Binder<'_> {
    /// Returns the Kafka topic definition if the new table is a topic on a Kafka site. Topics on other sites accept the
    /// same options, so that one schema file works with or without Kafka.
    pub(super) fn broker_topic_definition(
        &self,
        create: &CreateTable,
        options: &TableOptions,
    ) -> Result<Option<BrokerTopic>> {
        let invalid = |message: String| Err(Error::new(ErrorKind::InvalidParameterValue, message));
        let is_broker = |site| self.catalog.service(site).is_some_and(|site| site.engine == SiteEngine::Kafka);
        let site = match (create.kind, &options.sites[..]) {
            (TableKind::Topic, [site]) if is_broker(site) => site.clone(),
            (TableKind::Topic, _) => return Ok(None),
            _ if options.topic.is_none() && options.ignores_unknown_fields.is_none() => return Ok(None),
            _ => return invalid("options \"topic\" and \"unknown_fields\" are valid only for topics".into()),
        };
        const VALID_OPTIONS: [&str; 5] = ["fragments", "retention", "sites", "topic", "unknown_fields"];
        if let Some((other, _)) = create.options.iter().find(|(name, _)| !VALID_OPTIONS.contains(&name.as_str())) {
            return invalid(format!(
                "option \"{other}\" is not valid for a Kafka topic; valid options are {}",
                VALID_OPTIONS.join(", ")
            ));
        }
        let key = match &create.partition_by {
            Some((PartitionKind::Hash, columns)) => columns.clone(),
            Some(_) => return Err(Error::unsupported("Kafka topics support only HASH partitioning")),
            None => vec![],
        };
        let name = options.topic.clone().unwrap_or_else(|| create.name.clone());
        let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if !(1..250).contains(&name.len()) || !name.chars().all(is_legal) {
            return invalid(format!(
                "invalid Kafka topic name \"{name}\": must be 1 to 249 ASCII letters, digits, '.', '_' or '-'"
            ));
        }
        let (partitions, ignores_unknown_fields) =
            (options.fragments.unwrap_or(1), options.ignores_unknown_fields == Some(true));
        Ok(Some(BrokerTopic { site, name, partitions, key, ignores_unknown_fields }))
    }

    pub(super) fn alter_topic(&self, name: &str, changes: &[(String, String)]) -> Result<BoundDdl> {
        let mut bound = BoundDdl::empty("ALTER TOPIC");
        if let Some((option, _)) =
            changes.iter().find(|(option, _)| option != "retention" && option != "unknown_fields")
        {
            return Err(Error::new(ErrorKind::InvalidParameterValue, format!("unrecognized parameter \"{option}\""))
                .hint("ALTER TOPIC … SET accepts retention and unknown_fields. Use ALTER TABLE for other changes."));
        }
        let options = options::parse_table_options(changes, None)?;
        if let Some(retention) = options.retention {
            bound.apply(CatalogCommand::SetRetention { topic: name.to_owned(), retention });
        }
        if let Some(ignored) = options.ignores_unknown_fields {
            bound.apply(CatalogCommand::SetUnknownFields { topic: name.to_owned(), ignored });
        }
        Ok(bound)
    }

    pub(super) fn drop_topics(&self, names: &[String], if_exists: bool, cascade: bool) -> Result<BoundDdl> {
        let mut bound = BoundDdl::empty("DROP TOPIC");
        for name in names {
            if self.catalog.is_topic(name) {
                bound.apply(CatalogCommand::DropTable { name: name.clone(), cascade });
            } else if self.catalog.names.contains_key(name) {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a topic")));
            } else if if_exists {
                bound.notice("00000", format!("topic \"{name}\" does not exist, skipping"));
            } else {
                return Err(Error::new(ErrorKind::UndefinedTable, format!("topic \"{name}\" does not exist")));
            }
        }
        Ok(bound)
    }

    /// Binds CREATE CONSUMER. The caller validates the consumer's statements before applying the result.
    pub(super) fn create_consumer(&self, new: &CreateConsumer) -> Result<BoundDdl> {
        let definition = Box::new(new.definition()?);
        let depends_on = self.referenced_relations(definition.statements.iter().map(String::as_str))?;
        let is_new = self.catalog.consumer(&definition.name).is_none();
        let (queue_table, topic) = (quoted(&definition.queue_table_name()), quoted(&definition.topic));
        let broker_topic = self.catalog.table(&definition.topic).and_then(|topic| self.catalog.broker_topic(topic.id));
        let replace = new.replace;
        let mut bound =
            BoundDdl::single("CREATE CONSUMER", CatalogCommand::CreateConsumer { definition, depends_on, replace });
        if is_new && broker_topic.is_none() {
            bound.steps.push(DdlStep::Run(format!("INSERT INTO {queue_table} SELECT {EVENT_ID} FROM {topic}")));
        }
        Ok(bound)
    }

    pub(super) fn alter_consumer(&self, name: &str, replay: &Again) -> Result<BoundDdl> {
        let consumer = self.consumer(name)?;
        let definition = &consumer.definition;
        let (queue_table, dead_letter_table) =
            (quoted(&definition.queue_table_name()), quoted(&definition.dead_letter_table_name()));
        // Use one statement, so that events dead-lettered concurrently are not lost.
        let requeue_rejected = format!(
            "WITH again AS (DELETE FROM {dead_letter_table} RETURNING {EVENT_ID}) \
             INSERT INTO {queue_table} SELECT {EVENT_ID} FROM again ON CONFLICT DO NOTHING"
        );
        let mut bound = BoundDdl::empty("ALTER CONSUMER");
        let statements = match (replay, self.catalog.broker_topic(consumer.topic)) {
            (Again::Rejected, None) => vec![requeue_rejected],
            (Again::All, None) => {
                let topic = quoted(&definition.topic);
                vec![
                    requeue_rejected,
                    format!("INSERT INTO {queue_table} SELECT {EVENT_ID} FROM {topic} ON CONFLICT DO NOTHING"),
                ]
            }
            (Again::From(_), None) => {
                let message =
                    format!("topic \"{}\" has no offsets because it is not stored at a broker", definition.topic);
                return Err(Error::new(ErrorKind::WrongObjectType, message));
            }
            // A record with an empty value can never be decoded, so it is not retried and retains its rejection reason.
            (Again::Rejected, Some(_)) => {
                vec![format!("UPDATE {dead_letter_table} SET retry = true WHERE value <> ''::bytea")]
            }
            (Again::All, Some(_)) => {
                vec![format!("DELETE FROM {queue_table}"), format!("DELETE FROM {dead_letter_table}")]
            }
            (Again::From(offsets), Some(_)) => {
                // The check passes if the consumer has not contacted the broker yet, because its partitions are then
                // unknown.
                bound.steps.extend(offsets.iter().map(|(partition, _)| DdlStep::Check {
                    locked_tables: vec![],
                    sql: format!("SELECT 1 FROM {queue_table} HAVING max(partition) < {partition}"),
                    error: Error::new(ErrorKind::UndefinedObject, format!("partition {partition} does not exist")),
                }));
                // A negative end offset marks a consumer that is paused because its topic was recreated. SEEK raises
                // the end offset to zero, so the consumer resumes.
                let seek = |(partition, offset): &(u64, u64)| {
                    format!(
                        "INSERT INTO {queue_table} VALUES ({partition}, {offset}, 0, now()) ON CONFLICT (partition) \
                         DO UPDATE SET next_offset = {offset}, end_offset = greatest(end_offset, 0), since = now()"
                    )
                };
                offsets.iter().map(seek).collect()
            }
        };
        bound.steps.extend(statements.into_iter().map(DdlStep::Run));
        Ok(bound)
    }

    pub(super) fn drop_consumer(&self, name: &str, if_exists: bool) -> BoundDdl {
        if if_exists && self.catalog.consumer(name).is_none() {
            return BoundDdl::skipped("DROP CONSUMER", "00000", format!("consumer {name} does not exist, skipping"));
        }
        BoundDdl::single("DROP CONSUMER", CatalogCommand::DropConsumer { name: name.to_owned() })
    }

    fn consumer(&self, name: &str) -> Result<&Consumer> {
        let found = self.catalog.consumer(name).map(|consumer| &**consumer);
        found.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("consumer {name} does not exist")))
    }
}
