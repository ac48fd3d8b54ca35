//! Inlines the set-returning SQL functions in FROM, so that the statement's conditions and joins reach their indexes.
//!
//! A call becomes a common table that is read once, which [`Plan::optimize`] merges into the statement.
//!
//! Invariant: an inlined query is bound with the role and the search path of a call, and has no effects. The plan gets
//! its accesses, so privileges and policies still apply.

use super::renumbering::Renumbering;
use crate::access::Identity;
use crate::routines::{self, Code};
use crate::schema::{Caller, CatalogSchema, Definitions};
use atoll_model::{RelationId, RoutineBody};
use atoll_sql::algebra::{
    ColumnId, CommonTable, CommonTableId, Conversion, Expr, ExprKind, Plan, Relation, Routine, TableFunction,
    VariableUse,
};
use atoll_sql::bind::Context;
use atoll_sql::catalog::{TypeId, Volatility};
use atoll_sql::stack;
use atoll_sql::syntax::tree::{Dml, Position, Statement};
use atoll_sql::types::{Settings, Type};
use std::sync::Arc;

/// Maximum number of functions that are inlined within each other. This also ends a recursion.
const MAX_DEPTH: usize = 3;
/// The number of inlined calls after which the others of a statement stay calls.
const MAX_CALLS: usize = 32;

/// Inlines the calls of a bound statement, and returns their functions.
pub(crate) fn inline(plan: &mut Plan, definitions: &Arc<Definitions>, identity: &Identity) -> Vec<RelationId> {
    let mut inliner = Inliner { definitions, identity, depth: 0, inlined: Vec::new() };
    inliner.plan(plan);
    inliner.inlined
}

struct Inliner<'a> {
    definitions: &'a Arc<Definitions>,
    identity: &'a Identity,
    depth: usize,
    inlined: Vec<RelationId>,
}

/// A plan that receives the queries of functions.
struct Target<'p> {
    plan: &'p mut Plan,
    /// The first number that no common table of the plan has.
    next_table: u32,
}

/// A call that can be inlined if its function's body allows it.
struct Call<'r> {
    function: &'r TableFunction,
    routine: &'r Routine,
    arguments: &'r [Expr],
}

impl<'r> Call<'r> {
    fn of(relation: &'r Relation) -> Option<Call<'r>> {
        let Relation::Functions { calls, ordinality: None } = relation else { return None };
        let [function] = calls.as_slice() else { return None };
        let ExprKind::Call(call) = &function.expr.kind else { return None };
        let routine: &Routine = &call.routine.as_ref()?.routine;
        let is_plain = routine.returns_set
            && !routine.strict
            && routine.volatility != Volatility::Volatile
            && routine.collation.is_none()
            && routine.result.domain().is_none();
        // An argument is evaluated wherever the query names its parameter.
        let is_constant = call.arguments.iter().all(Expr::is_constant);
        (is_plain && is_constant).then_some(Call { function, routine, arguments: &call.arguments })
    }

    /// Returns the value of a parameter of the function's query.
    fn argument(&self, variable: &VariableUse) -> Option<Expr> {
        let argument = self.arguments.get(variable.index)?;
        (variable.field.is_none() && argument.ty.id == variable.ty.id).then(|| argument.clone())
    }
}

impl Inliner<'_> {
    fn plan(&mut self, plan: &mut Plan) {
        let has_call = plan.root.operators().into_iter().any(|operator| Call::of(operator).is_some());
        if !has_call || self.depth == MAX_DEPTH || !plan.system_times.is_empty() {
            return;
        }
        let mut root = std::mem::take(&mut plan.root);
        let mut target = Target { next_table: table_count(&root), plan };
        self.depth += 1;
        self.relation(&mut root, &mut target);
        self.depth -= 1;
        target.plan.root = root;
    }

    fn relation(&mut self, relation: &mut Relation, target: &mut Target<'_>) {
        if let Some(replacement) = Call::of(relation).and_then(|call| self.replacement(&call, target)) {
            *relation = replacement;
            return;
        }
        relation.for_each_expr_mut(&mut |expr| self.subqueries(expr, target));
        stack::grow(|| match relation {
            // The right input also has the calls of a select list, which PostgreSQL does not inline either.
            Relation::Join(join) if join.lateral => self.relation(&mut join.left, target),
            _ => relation.for_each_input_mut(&mut |input| self.relation(input, target)),
        });
    }

    fn subqueries(&mut self, root: &mut Expr, target: &mut Target<'_>) {
        root.walk_mut(&mut |expr| {
            if let ExprKind::Subquery(subquery) = &mut expr.kind {
                self.relation(&mut subquery.relation, target);
            }
        });
    }

    /// Returns the relation that replaces a call, and adds its columns and accesses to the target.
    fn replacement(&mut self, call: &Call<'_>, target: &mut Target<'_>) -> Option<Relation> {
        if self.inlined.len() >= MAX_CALLS {
            return None;
        }
        let mut query = self.bind(call.routine).filter(only_reads_tables)?;
        let row = routines::result_row(&query)?;
        let has_fields = routines::returns_fields(call.routine, Some(&*row)).ok()?;
        let columns = call.function.columns.clone();
        if has_fields != call.function.expand || row.fields.len() != columns.len() {
            return None;
        }
        let types: Vec<Type> = columns.iter().map(|column| target.plan.column_types[column.index()].clone()).collect();
        if !row.fields.iter().zip(&types).all(|(field, ty)| keeps_values(&field.ty, ty)) {
            return None;
        }
        let parameters: Vec<Expr> =
            query.variables.iter().map(|variable| call.argument(variable)).collect::<Option<_>>()?;
        if parameters.len() != query.parameters.len() {
            return None;
        }

        self.inlined.push(RelationId(call.routine.oid));
        self.plan(&mut query);
        let rows = target.adopt(query, &parameters);
        let rows = target.relabel(rows, &types);
        let id = CommonTableId(target.next_table);
        target.next_table += 1;
        let table = CommonTable {
            id,
            name: call.routine.name.clone(),
            column_names: row.fields.iter().map(|field| field.name.clone()).collect(),
            relation: rows.into(),
            materialized: None,
            correlated: false,
            modifies: false,
        };
        let scan = Relation::CommonTableScan { id, columns: columns.clone(), correlated: false };
        Some(Relation::With(Relation::Project(scan.into(), columns).into(), vec![table]))
    }

    /// Binds the body of an SQL function that is one query. An error is left to the call, which reports it in context.
    fn bind(&self, routine: &Routine) -> Option<Plan> {
        let definition = self.definitions.catalog().routines().get(&RelationId(routine.oid))?;
        let is_sql = matches!(definition.body, RoutineBody::Sql(_) | RoutineBody::Standard(_));
        if !is_sql || definition.security_definer || !definition.settings.is_empty() {
            return None;
        }
        let caller = Caller { identity: self.identity, transition_tables: &[], is_replicated: false };
        let schema = CatalogSchema::new(self.definitions, self.identity).for_role(Some(caller)).with_variables(routine);
        let settings = Settings::with_zone(&self.identity.zone);
        let context = Context { schema: &schema, settings: &settings, text: "" };
        let code = Code::new(context, routine, &definition.body).ok()?;
        let Code::Sql { statements, is_stored, .. } = &code else { return None };
        let [Statement::Dml(query @ Dml::Query(_))] = statements.as_slice() else { return None };
        context.schema.use_stored_path(*is_stored);
        context.statement(query, &[]).ok()
    }
}

impl Target<'_> {
    /// Returns the operators of a query, as they are numbered in this plan.
    fn adopt(&mut self, mut query: Plan, parameters: &[Expr]) -> Relation {
        let renumbering = Renumbering { first_column: self.next_column().0, first_table: self.next_table, parameters };
        self.next_table += table_count(&query.root);
        self.plan.column_types.append(&mut query.column_types);
        self.plan.accesses.append(&mut query.accesses);
        renumbering.relation(&mut query.root);
        query.root
    }

    /// Gives the columns of a relation other types, to which they convert without a change.
    fn relabel(&mut self, relation: Relation, types: &[Type]) -> Relation {
        let mut columns = relation.columns();
        let mut conversions = Vec::new();
        for (column, ty) in columns.iter_mut().zip(types) {
            let value = Expr::column(*column, self.plan.column_types[column.index()].clone());
            if value.ty != *ty {
                *column = self.next_column();
                self.plan.column_types.push(ty.clone());
                let conversion = ExprKind::Convert(Conversion::Relabel, Box::new(value));
                conversions.push((*column, Expr::new(conversion, ty.clone(), Position::default())));
            }
        }
        if conversions.is_empty() { relation } else { Relation::Project(relation.map(conversions).into(), columns) }
    }

    fn next_column(&self) -> ColumnId {
        ColumnId(self.plan.column_types.len() as u32)
    }
}

/// Returns true for a query that reads the current rows of at least one table, and neither identifies nor locks them.
fn only_reads_tables(query: &Plan) -> bool {
    let is_plain = |operator: &Relation| match operator {
        Relation::Scan(scan) => !scan.identifies_rows && !scan.table.has_row_version(),
        _ => !matches!(operator, Relation::Lock(..) | Relation::Modify(..)),
    };
    !query.accesses.is_empty()
        && query.system_times.is_empty()
        && !query.root.is_volatile()
        && query.root.operators().into_iter().all(is_plain)
}

/// Returns true if each value of `source` is also a value of `target`.
fn keeps_values(source: &Type, target: &Type) -> bool {
    let unlimited = source.without_modifier();
    let is_varchar = unlimited == Type::from(TypeId::VARCHAR);
    source == target || unlimited == *target || (is_varchar && *target == Type::from(TypeId::TEXT))
}

/// Returns a number that is greater than those of all common tables below `root`.
fn table_count(root: &Relation) -> u32 {
    let mut count = 0;
    for operator in root.operators() {
        let greatest = match operator {
            Relation::With(_, tables) => tables.iter().map(|table| table.id.0).max(),
            Relation::Recursion(recursion) => Some(recursion.id.0),
            _ => None,
        };
        count = count.max(greatest.map_or(0, |id| id + 1));
    }
    count
}
