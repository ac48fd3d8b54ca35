//! Binds CREATE CONSUMER, ALTER CONSUMER and DROP CONSUMER.
//!
//! Invariant: a consumer's progress is stored only in its queue table and its dead-letter table. The queue lists the
//! pending events, or the offset in each partition if the topic is stored at a broker.

use crate::ddl::{Binder, BoundDdl, DdlStep, own_name, plain_name, public_name};
use atoll_model::{Catalog, CatalogCommand, ConsumerDefinition, EVENT_ID, Error, ErrorKind, RelationName, Result};
use atoll_sql::syntax::build::{self, assignment, binary, call, column, integer};
use atoll_sql::syntax::tree::{
    CommonTable, ConflictAction, ConflictTarget, ConsumerAction, CreateConsumer, Delete, DropObjects, ExprKind,
    IndexElement, Insert, ObjectKind, ObjectName, OnConflict, Position, QualifiedName, Query, QueryBody, Select,
    Statement, With,
};
use atoll_sql::syntax::{parse, split_body};

/// Binds a statement about consumers. Returns `None` for any other statement.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        // Error positions refer to the consumer's statements, not to the text that the client sent.
        Statement::CreateConsumer(create) => create_consumer(create, binder).map_err(Error::without_position)?,
        Statement::AlterConsumer { name, action } => alter_consumer(name, action, binder.catalog)?,
        Statement::Drop(DropObjects { kind: ObjectKind::Consumer, names, if_exists, .. }) => {
            drop_consumers(names, *if_exists, binder.catalog)?
        }
        _ => return Ok(None),
    }))
}

/// Returns the definition that the catalog stores for a consumer.
///
/// # Errors
/// 42601 if the body is empty or malformed, and 42P02 if it has parameters.
pub(crate) fn consumer_definition(binder: &Binder<'_>, create: &CreateConsumer) -> Result<ConsumerDefinition> {
    let statements = split_body(&create.body).map_err(Error::without_position)?;
    if statements.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "consumer must have at least one statement"));
    }
    if let Some(name) = statements.iter().find_map(|statement| statement.parameters.first()) {
        return Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter :{name}"))
            .detail("The statements of a consumer cannot have parameters."));
    }
    Ok(ConsumerDefinition {
        name: create.name.to_string(),
        topic: own_name(binder, &create.topic)?,
        body: create.body.clone(),
        statements: statements.into_iter().map(|statement| statement.sql).collect(),
    })
}

/// Binds CREATE CONSUMER. The caller has validated the consumer's statements.
fn create_consumer(create: &CreateConsumer, binder: &Binder<'_>) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let definition = Box::new(consumer_definition(binder, create)?);
    // The catalog reports a relation that is not a topic.
    let depends_on = if catalog.is_topic(&definition.topic) { dependencies(&definition, binder)? } else { vec![] };
    let is_new = catalog.consumers().named(&definition.name).is_none();
    let is_at_broker =
        catalog.table(&definition.topic).is_some_and(|topic| catalog.topics().broker_topic(topic.id).is_some());
    let backlog = (is_new && !is_at_broker).then(|| enqueue(&definition, public_name(&definition.topic)));
    let command = CatalogCommand::CreateConsumer { definition, depends_on, replace: create.or_replace };
    let mut bound = BoundDdl::single("CREATE CONSUMER", command);
    bound.steps.extend(backlog.map(|insert| DdlStep::Run(insert.into())));
    Ok(bound)
}

fn dependencies(consumer: &ConsumerDefinition, binder: &Binder<'_>) -> Result<Vec<RelationName>> {
    let mut accesses = vec![];
    for statement in &consumer.statements {
        for parsed in parse(statement)? {
            if let Statement::Dml(dml) = &parsed.statement {
                accesses.extend(binder.statement(dml)?.accesses);
            }
        }
    }
    Ok(binder.dependencies(&accesses))
}

fn alter_consumer(name: &str, action: &ConsumerAction, catalog: &Catalog) -> Result<BoundDdl> {
    let consumer = catalog
        .consumers()
        .named(name)
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("consumer {name} does not exist")))?;
    let steps = match catalog.topics().broker_topic(consumer.topic) {
        Some(_) => replay_from_broker(&consumer.definition, action),
        None => replay_from_table(&consumer.definition, action)?,
    };
    Ok(BoundDdl { steps, ..BoundDdl::empty("ALTER CONSUMER") })
}

fn replay_from_table(consumer: &ConsumerDefinition, action: &ConsumerAction) -> Result<Vec<DdlStep>> {
    let inserts = match action {
        ConsumerAction::Retry => vec![requeue_dead_letters(consumer)],
        ConsumerAction::Restart => {
            vec![requeue_dead_letters(consumer), enqueue(consumer, public_name(&consumer.topic))]
        }
        ConsumerAction::Seek(_) => {
            let message = format!("topic \"{}\" has no offsets because it is not stored at a broker", consumer.topic);
            return Err(Error::new(ErrorKind::WrongObjectType, message));
        }
    };
    Ok(inserts.into_iter().map(|insert| upsert(insert, None, ConflictAction::Nothing)).collect())
}

/// Builds `INSERT INTO queue SELECT event_id FROM source`.
fn enqueue(consumer: &ConsumerDefinition, source: QualifiedName) -> Insert {
    let events = build::select([column(EVENT_ID)], build::table(source), None);
    build::insert(public_name(&consumer.queue_table_name()), [], events)
}

/// Moves the dead letters to the queue in one statement, so that events dead-lettered concurrently are not lost.
fn requeue_dead_letters(consumer: &ConsumerDefinition) -> Insert {
    let delete = build::delete(public_name(&consumer.dead_letter_table_name()), None);
    let deleted = CommonTable {
        name: build::identifier("deleted"),
        columns: vec![],
        materialized: None,
        statement: Delete { returning: build::targets([column(EVENT_ID)]), ..delete }.into(),
        search: None,
        cycle: None,
    };
    Insert { with: Some(With { recursive: false, tables: vec![deleted] }), ..enqueue(consumer, build::name("deleted")) }
}

fn upsert(insert: Insert, target: Option<ConflictTarget>, action: ConflictAction) -> DdlStep {
    let on_conflict = Some(OnConflict { target, action, position: Position::default() });
    DdlStep::Run(Insert { on_conflict, ..insert }.into())
}

fn replay_from_broker(consumer: &ConsumerDefinition, action: &ConsumerAction) -> Vec<DdlStep> {
    let queue = public_name(&consumer.queue_table_name());
    let dead_letters = public_name(&consumer.dead_letter_table_name());
    match action {
        ConsumerAction::Retry => {
            // A record with an empty value can never be decoded, so it is not retried and retains its rejection reason.
            let has_value = binary(column("value"), "<>", build::string(""));
            let update = build::update(dead_letters, vec![assignment("retry", build::boolean(true))], Some(has_value));
            vec![DdlStep::Run(update.into())]
        }
        ConsumerAction::Restart => {
            [queue, dead_letters].map(|table| DdlStep::Run(build::delete(table, None).into())).into()
        }
        ConsumerAction::Seek(offsets) => {
            let checks = offsets.iter().map(|&(partition, _)| partition_check(&queue, partition));
            checks.chain(offsets.iter().map(|&(partition, offset)| seek(&queue, partition, offset))).collect()
        }
    }
}

/// Returns a step that checks that a partition exists. It passes if the consumer has not contacted the broker yet,
/// because its partitions are then unknown.
fn partition_check(queue: &QualifiedName, partition: u64) -> DdlStep {
    let select = Select {
        targets: build::targets([integer(1)]),
        from: vec![build::table(queue.clone())],
        having: Some(binary(call("max", [column("partition")]), "<", integer(partition))),
        ..Select::default()
    };
    let error = Error::new(ErrorKind::UndefinedObject, format!("partition {partition} does not exist"));
    DdlStep::Check {
        locked_tables: vec![],
        query: Query::from(select).into(),
        owner: None,
        error,
        subject: crate::ddl::Validated::Rows,
    }
}

/// Returns a step that sets the next offset of a partition.
fn seek(queue: &QualifiedName, partition: u64, offset: u64) -> DdlStep {
    let row = vec![integer(partition), integer(offset), integer(0), call("now", [])];
    let key = IndexElement {
        expr: column("partition"),
        collation: None,
        operator_class: None,
        options: vec![],
        descending: None,
        nulls_first: None,
    };
    let assignments = vec![
        assignment("next_offset", integer(offset)),
        // A negative end offset marks a consumer that is paused because its topic was recreated. Zero resumes it.
        assignment("end_offset", ExprKind::Greatest(vec![column("end_offset"), integer(0)]).into()),
        assignment("since", call("now", [])),
    ];
    upsert(
        build::insert(queue.clone(), [], QueryBody::Values(vec![row]).into()),
        Some(ConflictTarget::Index { elements: vec![key], filter: None }),
        ConflictAction::Update { assignments, filter: None },
    )
}

fn drop_consumers(names: &[ObjectName], if_exists: bool, catalog: &Catalog) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("DROP CONSUMER");
    for name in names {
        let name = plain_name(name)?.name.to_string();
        if if_exists && catalog.consumers().named(&name).is_none() {
            bound.notice("00000", format!("consumer {name} does not exist, skipping"));
        } else {
            bound.apply(CatalogCommand::DropConsumer { name });
        }
    }
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_are_stored_as_written() -> Result<()> {
        let text = "CREATE CONSUMER \"Posts\" ON public.events AS INSERT  INTO posts SELECT * FROM events;\
                    CREATE OR REPLACE CONSUMER c ON events AS $$ DELETE FROM a; DELETE FROM b $$";
        let mut consumers = vec![];
        for item in parse(text)? {
            if let Statement::CreateConsumer(consumer) = item.statement {
                consumers.push((
                    crate::ddl::tests::with_binder(&Catalog::initial(), "", |binder| {
                        consumer_definition(binder, &consumer)
                    })?,
                    consumer.or_replace,
                ));
            }
        }
        assert_eq!(consumers.len(), 2);
        let first = &consumers[0];
        let second = &consumers[1];
        assert_eq!((first.0.name.as_str(), first.0.topic.as_str(), first.1), ("Posts", "events", false));
        assert_eq!(first.0.statements, ["INSERT  INTO posts SELECT * FROM events"]);
        assert_eq!(
            (second.0.statements.as_slice(), second.1),
            (&["DELETE FROM a".into(), "DELETE FROM b".into()][..], true)
        );
        for (wrong, kind) in [
            ("CREATE CONSUMER c ON events AS $$ $$", ErrorKind::Syntax),
            ("CREATE CONSUMER c ON events AS DELETE FROM a WHERE b = :b", ErrorKind::UndefinedParameter),
        ] {
            let parsed = parse(wrong)?.pop().map(|item| item.statement);
            let Some(Statement::CreateConsumer(consumer)) = parsed else { panic!("{wrong}: {parsed:?}") };
            assert_eq!(
                crate::ddl::tests::with_binder(&Catalog::initial(), "", |binder| consumer_definition(
                    binder, &consumer
                ))
                .map_err(|e| e.kind())
                .err(),
                Some(kind),
                "{wrong}"
            );
        }
        for wrong in ["CREATE CONSUMER c AS DELETE FROM a", "ALTER CONSUMER c PAUSE", "ALTER TOPIC t"] {
            assert_eq!(parse(wrong).map(|_| ()).map_err(|e| e.kind()), Err(ErrorKind::Syntax), "{wrong}");
        }
        Ok(())
    }
}
