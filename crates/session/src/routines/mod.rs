//! Runs functions, procedures, trigger functions and DO blocks.
//!
//! Invariants:
//! - A routine runs in the transaction of its session, or in the guest of a [shipped call](atoll_ports::calls).
//! - Its statements are authorized like a client's, as the caller or, with SECURITY DEFINER, as the owner.
//! - Recursion has a depth limit, and every loop checks for interrupts.

mod convert;
mod extensions;
mod frame;
mod large_objects;
mod plpgsql;
mod read_only;
mod results;
mod script;
mod sql_function;
mod statements;
mod timer;
mod trigger;
mod valid_plans;

pub(crate) use frame::TransactionControl;
pub(crate) use results::{client_columns, client_rows};

use crate::ddl;
use crate::settings::{AuditClass, AuditLevel};
use crate::statement::routines::{Compiled, PlanSlot, RoutineKey};
use crate::statement::{RoutineRunner, Script, SessionView, StatementContext, audit};
use atoll_model::{Error, ErrorKind, RelationId, Result, RoutineBody, RoutineKind, TypeRef, Volatility};
use atoll_ports::session::Execution;
use atoll_query::access::{InlineFunction, TriggerCall};
use atoll_query::authorization;
use atoll_query::routines::{self, Code};
use atoll_query::row::{AuthorizedPlan, ValueSpool};
use atoll_query::schema::{CatalogSchema, DEFINITION_SETTINGS};
use atoll_query::system::functions::routines as built_in;
use atoll_sql::algebra::Routine;
use atoll_sql::bind::Context;
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::stack::Recursion;
use atoll_sql::types::Datum;
use convert::Typed;
use frame::Frame;
use futures::future::BoxFuture;
use std::sync::Arc;
use timer::CallTimer;

/// The entry point for the calls within statements.
pub(crate) struct Routines;

impl RoutineRunner for Routines {
    fn function<'a>(
        &self,
        view: SessionView,
        routine: &'a Routine,
        arguments: Vec<Datum>,
    ) -> BoxFuture<'a, Result<ValueSpool>> {
        let cx = StatementContext::new(view);
        if catalog::function(routine.oid).is_some_and(built_in::uses_large_objects) {
            return Box::pin(async move {
                // The frame has the role that the statement has set so far.
                let cx = Frame::new(&cx, None)?.cx;
                let result = large_objects::call(&cx, &routine.name, &arguments).await;
                result
                    .map(|value| ValueSpool::of(vec![value]))
                    .map_err(|error| error.after_effects().without_position())
            });
        }
        if catalog::function(routine.oid).is_some_and(built_in::concerns_extensions) {
            return Box::pin(async move { extensions::call(&cx, routine, &arguments).await });
        }
        Box::pin(invoke(cx, routine, arguments, Caller::Statement))
    }

    /// Errors are left to the ordinary call that follows.
    fn inline(&self, view: SessionView, routine: &Routine) -> Option<InlineFunction> {
        let cx = StatementContext::new(view);
        let definition = cx.catalog().routines().get(&RelationId(routine.oid)).cloned()?;
        let has_own_settings = definition.security_definer || !definition.settings.is_empty();
        if has_own_settings || definition.volatility != Volatility::Immutable || cx.settings().tracks_functions(false) {
            return None;
        }
        check_execute(&cx, &definition).ok()?;
        let frame = Frame::new(&cx, None).ok()?;
        let compiled = cached(&frame.cx, routine, &definition, None).ok()?;
        let Code::Sql { statements, text, is_stored } = &compiled.code else { return None };
        let body = sql_function::Body { statements, text, is_stored: *is_stored, plans: &compiled.plans };
        sql_function::inline(&frame, routine, &body)
    }

    fn trigger<'a>(&self, view: SessionView, call: TriggerCall<'a>) -> BoxFuture<'a, Result<Option<Vec<Datum>>>> {
        let cx = StatementContext::new(view);
        Box::pin(async move {
            let routine = trigger_signature(&cx, call.function)?;
            let result = invoke(cx, &routine, Vec::new(), Caller::Trigger(&call)).await?;
            trigger::returned_row(&call, result.head().first())
        })
    }

    fn event_trigger<'a>(
        &self,
        view: SessionView,
        function: RelationId,
        variables: [&'a str; 2],
    ) -> BoxFuture<'a, Result<()>> {
        let cx = StatementContext::new(view);
        Box::pin(async move {
            let routine = trigger_signature(&cx, function)?;
            invoke(cx, &routine, Vec::new(), Caller::EventTrigger(variables)).await.map(drop)
        })
    }

    fn script<'a>(&self, view: SessionView, script: &'a Script) -> BoxFuture<'a, Result<()>> {
        let cx = StatementContext::new(view);
        Box::pin(async move { script::run(&cx, script).await })
    }
}

/// What calls a routine.
#[derive(Clone, Copy)]
enum Caller<'a> {
    Statement,
    /// A CALL that lets the procedure end the transaction.
    NonAtomic(&'a dyn TransactionControl),
    Trigger(&'a TriggerCall<'a>),
    /// An event trigger, with the values of `tg_event` and `tg_tag`.
    EventTrigger([&'a str; 2]),
}

/// Runs a client's CALL, whose plan computes the arguments.
pub(crate) async fn call(
    cx: &StatementContext,
    plan: AuthorizedPlan<'_>,
    parameters: &[Datum],
    control: Option<&dyn TransactionControl>,
) -> Result<Execution> {
    let output = statements::call(&mut Frame::new(cx, control)?, plan, parameters).await?;
    match output.columns {
        Some(columns) => client_rows(&columns, output.rows.into_iter(), &cx.identity().zone, "CALL"),
        None => Ok(Execution::Done { tag: "CALL", rows: None }),
    }
}

/// Runs DO.
pub(crate) fn run_block<'a>(
    cx: &'a StatementContext,
    language: Option<&'a str>,
    code: &'a str,
    control: Option<&'a dyn TransactionControl>,
) -> Recursion<'a, Result<()>> {
    Recursion::new(async move {
        let body @ RoutineBody::PlPgSql(_) = ddl::routine::body_in(language.unwrap_or("plpgsql"), code)? else {
            return Err(Error::unsupported("language \"sql\" does not support inline code execution"));
        };
        let void = TypeRef::new(TypeId::VOID.oid());
        let definition = atoll_model::Routine::new("inline_code_block".into(), RoutineKind::Function, void, body);
        let routine = routines::signature(&cx.definitions(), &definition)?;
        let compiled = compile(cx, &routine, &definition.body)?;
        run(Frame::new(cx, control)?, &routine, &compiled, Vec::new(), Caller::Statement).await.map(drop)
    })
}

fn definition(cx: &StatementContext, id: RelationId) -> Result<Arc<atoll_model::Routine>> {
    let missing = || Error::new(ErrorKind::UndefinedFunction, format!("function with OID {} does not exist", id.0));
    cx.catalog().routines().get(&id).cloned().or_else(|| built_in::definition(id.0)).ok_or_else(missing)
}

fn trigger_signature(cx: &StatementContext, id: RelationId) -> Result<Arc<Routine>> {
    let mut cache = cx.view.session.routine_cache.lock();
    if let Some(signature) = cache.for_catalog(&cx.catalog()).signatures.get(&id) {
        return Ok(signature.clone());
    }
    let signature = routines::signature(&cx.definitions(), &*definition(cx, id)?)?;
    cache.signatures.insert(id, signature.clone());
    Ok(signature)
}

/// Runs a routine of the catalog, and returns one value for each row of its result.
fn invoke<'a>(
    cx: StatementContext,
    routine: &'a Routine,
    arguments: Vec<Datum>,
    caller: Caller<'a>,
) -> Recursion<'a, Result<ValueSpool>> {
    Recursion::new(async move {
        let definition = definition(&cx, RelationId(routine.oid))?;
        let has_own_settings = definition.security_definer || !definition.settings.is_empty();
        let (control, trigger) = match caller {
            Caller::Statement | Caller::EventTrigger(_) => (None, None),
            Caller::NonAtomic(control) => ((!has_own_settings).then_some(control), None),
            Caller::Trigger(call) => (None, Some(call)),
        };
        // CREATE TRIGGER has checked the privilege for a trigger function. Built-in functions need none.
        let is_triggered = matches!(caller, Caller::Trigger(_) | Caller::EventTrigger(_));
        if !is_triggered && built_in::definition(routine.oid).is_none() {
            check_execute(&cx, &definition)?;
        }
        if cx.settings().audit().covers(AuditClass::Function, AuditLevel::Routine)
            && built_in::definition(routine.oid).is_none()
        {
            audit::record_call(&cx.view, &definition)?;
        }
        let mut frame = Frame::new(&cx, control)?;
        frame.is_volatile = definition.volatility == Volatility::Volatile;
        frame.run.transition_tables = trigger.map(|call| call.transition_tables.clone()).unwrap_or_default();
        let pending = &cx.view.session.pending_settings;
        let before = has_own_settings.then(|| (pending.lock().clone(), cx.txn.options().lock_timeout));
        if has_own_settings {
            frame.adopt_settings_of(&definition)?;
        }
        let compiled = cached(&frame.cx, routine, &definition, trigger)?;
        let timer = CallTimer::start(&frame.cx, &definition);
        let result = run(frame, routine, &compiled, arguments, caller).await;
        if let Some(timer) = timer.filter(|_| result.is_ok()) {
            timer.finish(&cx);
        }
        if let Some((before, lock_timeout)) = before {
            cx.txn.set_lock_timeout(lock_timeout);
            definition.settings.iter().for_each(|(name, _)| pending.lock().restore_local(&before, name));
        }
        result
    })
}

fn check_execute(cx: &StatementContext, routine: &atoll_model::Routine) -> Result<()> {
    let auth = cx.authorization();
    cx.view.session.roles.check(auth.current().roles(), cx.settings())?;
    authorization::check_execute(&auth, &cx.identity().current_user, routine)
}

fn cached(
    cx: &StatementContext,
    routine: &Routine,
    definition: &atoll_model::Routine,
    trigger: Option<&TriggerCall<'_>>,
) -> Result<Arc<Compiled>> {
    let parameter_types = routine.parameters.iter().map(|parameter| parameter.ty.oid()).collect();
    let collation = routine.collation.as_ref().map(|collation| atoll_query::collations::oid(&collation.reference));
    let trigger = trigger.map(|call| (call.trigger.id, call.row_type.oid()));
    let key = RoutineKey { routine: definition.id, parameter_types, collation, trigger };
    let mut cache = cx.view.session.routine_cache.lock();
    if let Some(compiled) = cache.for_catalog(&cx.catalog()).routines.get(&key) {
        return Ok(compiled.clone());
    }
    let compiled = Arc::new(compile(cx, routine, &definition.body)?);
    cache.routines.insert(key, compiled.clone());
    Ok(compiled)
}

fn compile(cx: &StatementContext, routine: &Routine, body: &RoutineBody) -> Result<Compiled> {
    let definitions = cx.definitions();
    let schema = CatalogSchema::new(&definitions, cx.identity());
    let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
    let code = Code::new(context, routine, body).map_err(Error::without_position)?;
    Ok(Compiled { plans: (0..code.sql_count()).map(|_| PlanSlot::default()).collect(), code })
}

async fn run<'a>(
    frame: Frame<'a>,
    routine: &'a Routine,
    compiled: &'a Compiled,
    arguments: Vec<Datum>,
    caller: Caller<'_>,
) -> Result<ValueSpool> {
    let is_volatile = frame.is_volatile;
    let plans = compiled.plans.as_slice();
    let event = match caller {
        Caller::Trigger(call) => trigger::variables(call)?,
        Caller::EventTrigger(variables) => {
            variables.map(|text| Typed { value: text.into(), ty: TypeId::TEXT.into() }).into()
        }
        Caller::Statement | Caller::NonAtomic(_) => Vec::new(),
    };
    let nesting = frame.run.nesting.clone();
    let scope = is_volatile.then(|| nesting.routine_scope());
    let mut result = match &compiled.code {
        Code::Sql { statements, text, is_stored } => {
            let body = sql_function::Body { statements, text, is_stored: *is_stored, plans };
            sql_function::run(frame, routine, body, arguments).await
        }
        Code::PlPgSql(program, types, collations) => {
            plpgsql::run(frame, routine, plpgsql::Body { program, types, collations, plans }, arguments, event).await
        }
    };
    if let Some(scope) = scope {
        result = scope.finish(result).await;
    }
    // A position would refer to the body, and not to the client's statement.
    result.map_err(|error| if is_volatile { error.after_effects() } else { error }.without_position())
}
