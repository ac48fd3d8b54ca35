//! Automatically updatable views, through which a statement changes the relation in their FROM clause.
//!
//! Invariant: each row of such a view is computed from exactly one row of that relation.

use crate::algebra::{ColumnId, Expr, ExprKind, Relation, Subquery, SubqueryKind, Table};
use crate::bind::binder::Binder;
use crate::bind::calls::window;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, subquery};
use crate::bind::queries::from;
use crate::bind::rules;
use crate::bind::typing::{coerce, type_name};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Alias, FromItem, Position, QueryBody, TableReference};
use atoll_model::{Error, ErrorKind, Result, TriggerEvent};
use std::sync::Arc;

const SEVERAL_SOURCES: &str = "that do not select from a single table or view";

/// A view that a change passes through.
pub(crate) struct UpdatableView {
    pub view: Arc<Table>,
    /// The index of the view's entry in [`Binder::accesses`].
    pub access: usize,
    /// The relation in the view's FROM clause.
    pub base: Arc<Table>,
    pub base_access: usize,
    /// True if the view names `base` with ONLY.
    pub only: bool,
    /// For each column of the view, the column of `base` that it copies.
    pub sources: Vec<Option<usize>>,
    event: TriggerEvent,
}

/// A row of a view, as expressions over a row of its base relation.
pub(crate) struct ViewRow {
    pub filter: Option<Expr>,
    pub columns: Vec<(ColumnId, Expr)>,
}

impl UpdatableView {
    /// Analyzes the view of an access. Fails with 55000 if it is not automatically updatable.
    pub fn open(b: &mut Binder<'_>, access: usize, event: TriggerEvent) -> Result<UpdatableView> {
        let view = b.accesses[access].table.clone();
        b.accesses[access].is_barrier = rules::view_options(b, &view).is_some_and(|options| options.security_barrier);
        let (_, reference, _) = parts(&view, event)?;
        let only = reference.only;
        let (base, base_access) = within(b, &view, |b| {
            let base = b.with_system_columns(type_name::table(b.schema, &reference.name)?);
            Ok((base.clone(), b.new_access(&base)))
        })?;
        let columns = from::new_row(b, &base);
        let assignable = base.without_version(&columns);
        let mut opened = UpdatableView { view, access, base, base_access, only, sources: Vec::new(), event };
        let source = |(_, expr): &(ColumnId, Expr)| assignable.iter().position(|own| Some(*own) == expr.as_column());
        // The view's query binds over a scan, so only a system column can be missing from the row.
        let row = opened.row(b, &columns).map_err(|error| match error.kind() {
            ErrorKind::UndefinedColumn => not_updatable(&opened.view, event, "that read system columns"),
            _ => error,
        })?;
        opened.sources = row.columns.iter().map(source).collect();
        if event != TriggerEvent::Delete && opened.sources.iter().all(Option::is_none) {
            return Err(not_updatable(&opened.view, event, "that have no updatable columns"));
        }
        Ok(opened)
    }

    /// Binds the view's query over a row of its base relation.
    pub fn row(&self, b: &mut Binder<'_>, base_row: &[ColumnId]) -> Result<ViewRow> {
        let (select, _, alias) = parts(&self.view, self.event)?;
        let ids = from::new_row(b, &self.view);
        within(b, &self.view, |b| {
            let mut item = from::table_item(b, &self.base, Some(self.base_access), base_row);
            if let Some(alias) = alias {
                item.columns.iter_mut().zip(&alias.columns).for_each(|((name, _), alias)| *name = alias.clone());
                (item.name, item.table) = (Some(alias.name.clone()), None);
            }
            b.scopes.current().items.push(item);
            window::declare(b, &select.windows)?;
            let targets = clause::within(b, Clause::SelectList, |b| constructor::target_list(b, &select.targets))?;
            let scope = b.scopes.current();
            let obstacles = [
                (!scope.aggregates.is_empty(), "that return aggregate functions"),
                (!scope.windows.is_empty(), "that return window functions"),
                (scope.set_calls.uses() > 0, "that return set-returning functions"),
            ];
            reject(&obstacles, &self.view, self.event)?;
            let mut columns = Vec::new();
            for (id, mut target) in ids.into_iter().zip(targets) {
                coerce::resolve_unknown(b, &mut target.expr)?;
                columns.push((id, target.expr));
            }
            Ok(ViewRow { filter: clause::condition(b, Clause::Where, select.filter.as_ref())?, columns })
        })
    }

    /// Returns the column of the base relation to which an assignment to a column of the view goes.
    pub fn assigned_column(&self, index: usize) -> Result<usize> {
        self.sources[index].ok_or_else(|| {
            let verb = verbs(self.event).0;
            let column = &self.view.columns[index].name;
            let view = &self.view.name;
            Error::unsupported(format!("cannot {verb} column \"{column}\" of view \"{view}\""))
                .detail("View columns that are not columns of their base relation are not updatable.")
        })
    }
}

/// Returns whether each column of a view can be assigned, if the view is automatically updatable.
pub(crate) fn columns(b: &mut Binder<'_>, view: &Arc<Table>) -> Result<Vec<bool>> {
    let opened = open_alone(b, view, TriggerEvent::Delete)?;
    let base = opened.base.view.is_some().then(|| columns(b, &opened.base)).transpose()?;
    Ok(opened.sources.iter().map(|source| source.is_some_and(|at| base.as_ref().is_none_or(|base| base[at]))).collect())
}

/// Analyzes a view outside any statement.
pub(crate) fn open_alone(b: &mut Binder<'_>, view: &Arc<Table>, event: TriggerEvent) -> Result<UpdatableView> {
    let access = b.new_access(view);
    b.in_query(|b| UpdatableView::open(b, access, event))
}

/// Returns a condition that first computes `columns`, and is then true if `condition` is.
pub(super) fn condition_over(b: &Binder<'_>, columns: Vec<(ColumnId, Expr)>, condition: Expr) -> Expr {
    if columns.is_empty() {
        return condition;
    }
    let relation = Relation::Unit.map(columns).filter(Some(condition));
    let own = relation.columns();
    let mut outer_columns = subquery::outer_columns(b, &relation);
    outer_columns.retain(|column| !own.contains(column));
    let kind = SubqueryKind::Exists;
    let value = Expr::constant(true, TypeId::BOOL);
    let subquery = Subquery { kind, relation: relation.into(), value, outer_columns, correlated: true, digest: None };
    Expr::new(ExprKind::Subquery(Box::new(subquery)), TypeId::BOOL, Position::default())
}

fn within<T>(b: &mut Binder<'_>, view: &Arc<Table>, bind: impl FnOnce(&mut Binder<'_>) -> Result<T>) -> Result<T> {
    let enclosing = b.view.replace(Arc::clone(view));
    let result = b.in_definition(bind);
    b.view = enclosing;
    result
}

/// Returns the SELECT of a view, with the name and alias of its only source.
fn parts(view: &Table, event: TriggerEvent) -> Result<(&tree::Select, &TableReference, Option<&Alias>)> {
    let (query, select) = match view.view.as_ref().map(|query| (query, &query.body)) {
        Some((query, QueryBody::Select(select))) => (query, &**select),
        Some((_, QueryBody::SetOperation { .. })) => {
            return Err(not_updatable(view, event, "containing UNION, INTERSECT, or EXCEPT"));
        }
        _ => return Err(not_updatable(view, event, SEVERAL_SOURCES)),
    };
    let obstacles = [
        (select.distinct.is_some(), "containing DISTINCT"),
        (!select.group_by.is_empty(), "containing GROUP BY"),
        (select.having.is_some(), "containing HAVING"),
        (select.qualify.is_some(), "containing QUALIFY"),
        (select.system_time.is_some(), "containing AS OF SYSTEM TIME"),
        (query.with.is_some(), "containing WITH"),
        (query.limit.is_some() || query.offset.is_some(), "containing LIMIT or OFFSET"),
    ];
    reject(&obstacles, view, event)?;
    match select.from.as_slice() {
        [FromItem::Table { table, alias, sample: None }] => Ok((select, table, alias.as_ref())),
        [FromItem::Table { .. }] => Err(not_updatable(view, event, "containing TABLESAMPLE")),
        _ => Err(not_updatable(view, event, SEVERAL_SOURCES)),
    }
}

fn reject(obstacles: &[(bool, &str)], view: &Table, event: TriggerEvent) -> Result<()> {
    obstacles
        .iter()
        .find(|(is_present, _)| *is_present)
        .map_or(Ok(()), |(_, kind)| Err(not_updatable(view, event, kind)))
}

fn not_updatable(view: &Table, event: TriggerEvent, kind: &str) -> Error {
    let (verb, gerund) = verbs(event);
    Error::new(ErrorKind::NotInPrerequisiteState, format!("cannot {verb} view \"{}\"", view.name))
        .detail(format!("Views {kind} are not automatically updatable."))
        .hint(format!("To enable {gerund} the view, provide an INSTEAD OF {} trigger.", event.name()))
}

fn verbs(event: TriggerEvent) -> (&'static str, &'static str) {
    match event {
        TriggerEvent::Insert => ("insert into", "inserting into"),
        TriggerEvent::Update => ("update", "updating"),
        TriggerEvent::Delete | TriggerEvent::Truncate => ("delete from", "deleting from"),
    }
}
