//! Binds the options and column defaults of views.
//!
//! Invariant: only a view whose own query is automatically updatable has a check option.

use super::target::Target;
use crate::ddl::clauses::expression::reject_parameters;
use crate::ddl::clauses::options::{invalid, pairs, parse_boolean, unrecognized};
use crate::ddl::clauses::stored;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, CheckOption, Error, RelationName, Result, RuleChange, ViewOptions};
use atoll_query::schema::{CatalogSchema, DEFINITION_SETTINGS};
use atoll_sql::bind::Context;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{ColumnAction, CommonTable, CreateView, Phrase, Query, TableAction, With};

/// Returns the query of a view, in which that of a recursive view is a common table.
pub(in crate::ddl) fn with_recursion(create: &CreateView) -> Query {
    let CreateView { name, columns, query, recursive: true, .. } = create else { return create.query.clone() };
    let statement = query.clone().into();
    let materialized = None;
    let search = None;
    let cycle = None;
    let table = CommonTable {
        name: build::identifier(&name.name),
        columns: columns.clone(),
        materialized,
        statement,
        search,
        cycle,
    };
    let select = build::select([build::star()], build::table(build::name(&name.name)), None);
    Query { with: Some(With { recursive: true, tables: vec![table] }), ..select }
}

/// Appends the options of CREATE VIEW to the steps that create the view. They replace those of an existing view.
pub(in crate::ddl) fn set_view_options(
    binder: &Binder<'_>,
    name: &RelationName,
    create: &CreateView,
    bound: &mut BoundDdl,
) -> Result<()> {
    let old = current_options(binder, name);
    let mut options = ViewOptions { defaults: old.defaults.clone(), ..ViewOptions::default() };
    let clause = create.check_option.map(|option| ("check_option".to_owned(), option.keywords().to_owned()));
    for (option, value) in pairs(&create.options).into_iter().chain(clause) {
        set(&mut options, &option, Some(&value))?;
    }
    if options.check_option.is_some() {
        let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(bound.tag));
        match check_updatable(&preview.after(bound)?, name) {
            // Released programs set the parameter on any view.
            Err(error) if create.check_option.is_none() => {
                options.check_option = None;
                bound.warning("01000", error.message().to_owned());
            }
            result => result?,
        }
    }
    if options != old {
        bound.apply(CatalogCommand::Rule(name.clone(), RuleChange::SetViewOptions(options)));
    }
    Ok(())
}

/// Returns the options after an action, or `None` unless it changes the options or a default of a view.
pub(super) fn alter(binder: &Binder<'_>, name: &RelationName, action: &TableAction) -> Result<Option<ViewOptions>> {
    let Some(view) = binder.catalog.view(name) else { return Ok(None) };
    let mut options = current_options(binder, name);
    match action {
        TableAction::SetOptions(list) => {
            pairs(list).iter().try_for_each(|(option, value)| set(&mut options, option, Some(value)))?;
        }
        TableAction::ResetOptions(list) => {
            pairs(list).iter().try_for_each(|(option, _)| set(&mut options, option, None))?
        }
        TableAction::AlterColumn { name: column, action, .. } => {
            let target = Target::open(binder, name, "defaults")?;
            let index = target.column_index(&column.name)?;
            let ty = &target.definition.columns[index].ty;
            match &**action {
                ColumnAction::SetDefault(expr) => {
                    reject_parameters(&binder.plan(|context| context.value(expr, ty))?)?;
                    options.defaults.insert(index, stored::expression(binder, expr, &[], Some(ty))?)
                }
                ColumnAction::DropDefault => options.defaults.remove(&index),
                _ => return Ok(None),
            };
        }
        _ => return Ok(None),
    }
    binder.check_owner(view.id, "view", name)?;
    if options.check_option.is_some() {
        check_updatable(binder, name)?;
    }
    Ok(Some(options))
}

fn current_options(binder: &Binder<'_>, name: &RelationName) -> ViewOptions {
    binder.catalog.view(name).and_then(|view| binder.catalog.view_options().get(&view.id)).cloned().unwrap_or_default()
}

/// Sets an option, or resets it if there is no value.
fn set(options: &mut ViewOptions, option: &str, value: Option<&str>) -> Result<()> {
    let flag = || value.map_or(Ok(false), |value| parse_boolean(option, value));
    match (option, value.map(str::to_lowercase).as_deref()) {
        ("security_barrier", _) => options.security_barrier = flag()?,
        ("security_invoker", _) => options.security_invoker = flag()?,
        ("check_option", None) => options.check_option = None,
        ("check_option", Some("local")) => options.check_option = Some(CheckOption::Local),
        ("check_option", Some("cascaded")) => options.check_option = Some(CheckOption::Cascaded),
        ("check_option", Some(other)) => {
            return Err(invalid(format!("invalid value for enum option \"check_option\": {other}"))
                .detail("Valid values are \"local\" and \"cascaded\"."));
        }
        (_, None) => {}
        (_, Some(_)) => return Err(unrecognized(option)),
    }
    Ok(())
}

fn check_updatable(binder: &Binder<'_>, name: &RelationName) -> Result<()> {
    let schema = CatalogSchema::stored(binder.definitions, binder.identity.database);
    let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
    context.check_updatable(&Target::open(binder, name, "options")?.definition).map_err(|reason| {
        let error = Error::unsupported("WITH CHECK OPTION is supported only on automatically updatable views");
        reason.detail_text().into_iter().fold(error, Error::hint)
    })
}
