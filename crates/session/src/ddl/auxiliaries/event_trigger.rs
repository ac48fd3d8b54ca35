//! Binds CREATE EVENT TRIGGER and ALTER EVENT TRIGGER.
//!
//! Invariant: only a superuser creates or owns an event trigger, because its function runs with the privileges of the
//! role that runs the DDL.

use super::common::{define, owned};
use crate::ddl::clauses::firing;
use crate::ddl::{Binder, BoundDdl, routine, tags};
use atoll_model::{
    Auxiliary, AuxiliaryDefinition, DdlEvent, Error, ErrorKind, EventTrigger, RelationId, Result, TriggerFiring,
};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{CreateEventTrigger, FiringMode, FunctionSignature, ObjectKind, QualifiedName};

pub(super) fn create(binder: &Binder<'_>, create: &CreateEventTrigger) -> Result<BoundDdl> {
    let name = create.name.to_string();
    if !binder.catalog.roles().is_superuser(&binder.identity.current_user) {
        let message = format!("permission denied to create event trigger \"{name}\"");
        return Err(
            Error::new(ErrorKind::InsufficientPrivilege, message).hint("Must be superuser to create an event trigger.")
        );
    }
    let event = match DdlEvent::ALL.into_iter().find(|event| event.name() == create.event.as_str()) {
        Some(event) => event,
        None if create.event == "login" => return Err(Error::unsupported("event triggers on login are not supported")),
        None => return Err(Error::new(ErrorKind::Syntax, format!("unrecognized event name \"{}\"", create.event))),
    };
    let tags = filter_tags(create, event)?;
    let signature = FunctionSignature { name: create.function.clone(), parameters: Some(Vec::new()) };
    let function = routine::find(binder, ObjectKind::Function, &signature)?;
    if function.result.oid != TypeId::EVENT_TRIGGER.oid() {
        let message = format!("function {} must return type event_trigger", create.function);
        return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
    }
    if binder.catalog.schemas().is_temporary(function.name.schema()) {
        return Err(Error::unsupported("an event trigger cannot call a temporary function"));
    }
    let trigger = EventTrigger { event, function: function.id, tags, firing: TriggerFiring::Origin };
    let definition = AuxiliaryDefinition::EventTrigger(trigger);
    let database = binder.identity.database;
    Ok(define("CREATE EVENT TRIGGER", Auxiliary { id: RelationId(0), database, schema: None, name, definition }))
}

fn filter_tags(create: &CreateEventTrigger, event: DdlEvent) -> Result<Vec<String>> {
    let syntax = |message: String| Err(Error::new(ErrorKind::Syntax, message));
    if let Some((variable, _)) = create.filters.iter().find(|(variable, _)| variable != "tag") {
        return syntax(format!("unrecognized filter variable \"{variable}\""));
    }
    if create.filters.len() > 1 {
        return syntax("filter variable \"tag\" specified more than once".to_owned());
    }
    let mut all = vec![];
    for written in create.filters.iter().flat_map(|(_, values)| values) {
        let tag = written.to_ascii_uppercase();
        if !tags::can_fire(&tag, event) {
            if event == DdlEvent::TableRewrite || tags::is_known(&tag) {
                return Err(Error::unsupported(format!("event triggers are not supported for {written}")));
            }
            return syntax(format!("filter value \"{written}\" not recognized for filter variable \"tag\""));
        }
        all.push(tag);
    }
    Ok(all)
}

pub(super) fn set_firing(binder: &Binder<'_>, name: &QualifiedName, mode: FiringMode) -> Result<BoundDdl> {
    let mut object = owned(binder, ObjectKind::EventTrigger, name)?;
    if let AuxiliaryDefinition::EventTrigger(trigger) = &mut object.definition {
        trigger.firing = firing::bind(mode);
    }
    Ok(define("ALTER EVENT TRIGGER", object))
}
