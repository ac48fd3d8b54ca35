//! `JSON_TABLE`, as lateral joins of one set-returning function for each path.
//!
//! Invariant: the columns of a path precede those of its nested paths, wherever they are written.

use super::arguments::{flag, invoke, is_json};
use super::invalid_call;
use super::path::{Search, cast};
use crate::algebra::{ColumnId, Expr, JoinKind, Relation, TableFunction};
use crate::bind::binder::Binder;
use crate::bind::calls::call;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, expr};
use crate::bind::queries::from::{self, Source};
use crate::bind::queries::from_functions;
use crate::bind::scope::Item;
use crate::bind::typing::type_name;
use crate::catalog::TypeId;
use crate::syntax::tree::{
    self, FromFunctions, JsonBehavior, JsonClauses, JsonColumn, JsonFunction as F, JsonHandling, Name,
};
use crate::types::{Jsonb, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashSet;

/// Binds an item of FROM, if it is `JSON_TABLE`.
pub(in crate::bind) fn bind(b: &mut Binder<'_>, syntax: &FromFunctions) -> Result<Option<Source>> {
    let [(tree::Expr { kind: tree::ExprKind::Call(call), .. }, _)] = syntax.calls.as_slice() else { return Ok(None) };
    let Some(clauses) = call.json.as_deref().filter(|clauses| !clauses.columns.is_empty()) else { return Ok(None) };
    if syntax.rows_from || syntax.ordinality || !syntax.column_types.is_empty() || !call::is_simple(call) {
        return Err(invalid_call(call));
    }
    let (relation, item) =
        from::laterally(b, true, |b| clause::within(b, Clause::FromFunction, |b| rows(b, call, clauses)))?;
    let item = from::declare(b, item, syntax.alias.as_ref())?;
    b.scopes.current().locks.check_unlockable(item.name.as_deref().unwrap_or_default(), "a table function")?;
    Ok(Some(Source::new(relation, item)))
}

fn rows(b: &mut Binder<'_>, call: &tree::FunctionCall, clauses: &JsonClauses) -> Result<(Relation, Item)> {
    let [document, path] = call.arguments.as_slice() else { return Err(invalid_call(call)) };
    let raises = match clauses.handling.on_error {
        Some(JsonBehavior::Error) => true,
        None | Some(JsonBehavior::EmptyArray) => false,
        _ => return Err(Error::new(ErrorKind::Syntax, "invalid ON ERROR behavior")),
    };
    // The path is not bound as an expression, because PostgreSQL rejects the cast that a dump would then have.
    let tree::ExprKind::Literal(tree::Literal::String(path)) = &path.value.kind else {
        return Err(Error::unsupported("only string constants are supported in JSON_TABLE path specification"));
    };
    let document = expr::bind(b, &document.value)?;
    let mut search = Search::new(b, document, Expr::constant(path.clone(), TypeId::UNKNOWN), &clauses.passing)?;
    [&search.document, &search.variables].into_iter().try_for_each(from_functions::reject_set_calls)?;
    let shared = (!clauses.passing.is_empty()).then(|| {
        let column = b.new_column(TypeId::JSONB);
        (column, std::mem::replace(&mut search.variables, Expr::column(column, TypeId::JSONB)))
    });
    let names = clauses.path_name.iter().cloned().collect();
    let mut table = JsonTable { variables: search.variables.clone(), raises, names, output: Vec::new() };
    let mut relation = table.path_rows(b, search, &clauses.columns)?;
    if let Some(variables) = shared {
        relation = from::combine(Relation::Unit.map(vec![variables]), JoinKind::Inner, relation, flag(true));
    }
    constructor::check_width(table.output.len(), "column definition lists")?;
    let relation = Relation::Project(relation.into(), table.output.iter().map(|(_, column)| *column).collect());
    Ok((relation, Item::new(Some(call.name.name.clone()), table.output)))
}

struct JsonTable {
    variables: Expr,
    /// True for ERROR ON ERROR, which applies to the paths of rows but not to those of columns.
    raises: bool,
    /// The names of the columns and paths so far.
    names: HashSet<Name>,
    output: Vec<(Name, ColumnId)>,
}

impl JsonTable {
    fn path_rows(&mut self, b: &mut Binder<'_>, search: Search, columns: &[JsonColumn]) -> Result<Relation> {
        let item = b.new_column(TypeId::JSONB);
        let number = b.new_column(TypeId::INT8);
        let arguments = vec![search.document, search.path, search.variables, flag(self.raises)];
        let expr = invoke("sql_json_rows", arguments, TypeId::JSONB)?;
        let calls = vec![TableFunction { expr, columns: vec![item], expand: false }];
        let mut computed = Vec::new();
        for column in columns {
            let (name, value) = match column {
                JsonColumn::Ordinality(name) => {
                    (name, cast(b, Expr::column(number, TypeId::INT8), &TypeId::INT4.into())?)
                }
                JsonColumn::Typed { name, ty, function, path, handling } => {
                    let search = self.search(b, item, path.clone().unwrap_or_else(|| member_path(name)))?;
                    let ty = type_name::resolve(b.schema, ty)?;
                    (name, column_value(b, search, *function, ty, handling)?)
                }
                JsonColumn::Nested { .. } => continue,
            };
            from_functions::reject_set_calls(&value)?;
            self.claim(name)?;
            let id = b.new_column(value.ty.clone());
            self.output.push((name.clone(), id));
            computed.push((id, value));
        }
        let own = Relation::Functions { calls, ordinality: Some(number) }.map(computed);
        let depth = columns.iter().filter(|column| matches!(column, JsonColumn::Nested { .. })).count();
        Ok(match b.nested(depth, |b| self.nested_rows(b, item, columns))? {
            Some(nested) => from::combine(own, JoinKind::Left, nested, flag(true)),
            None => own,
        })
    }

    /// Returns the rows of all nested paths. In each row, the columns of the other paths are NULL.
    fn nested_rows(&mut self, b: &mut Binder<'_>, item: ColumnId, columns: &[JsonColumn]) -> Result<Option<Relation>> {
        let mut all = Vec::new();
        for column in columns {
            let JsonColumn::Nested { path, name, columns } = column else { continue };
            name.iter().try_for_each(|name| self.claim(name))?;
            let search = self.search(b, item, path.clone())?;
            all.push(self.path_rows(b, search, columns)?);
        }
        Ok(all.into_iter().reduce(|left, right| left.join(JoinKind::Full, right, flag(false), false)))
    }

    fn search(&self, b: &mut Binder<'_>, item: ColumnId, path: Name) -> Result<Search> {
        let path = cast(b, Expr::constant(path, TypeId::UNKNOWN), &TypeId::JSONPATH.into())?;
        Ok(Search { document: Expr::column(item, TypeId::JSONB), path, variables: self.variables.clone() })
    }

    fn claim(&mut self, name: &Name) -> Result<()> {
        if self.names.insert(name.clone()) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::DuplicateAlias, format!("duplicate JSON_TABLE column or path name: {name}")))
    }
}

fn member_path(name: &str) -> Name {
    let mut path = String::from("$.");
    Jsonb::String(name.into()).write(&mut path);
    path.into()
}

fn column_value(b: &mut Binder<'_>, search: Search, function: F, ty: Type, handling: &JsonHandling) -> Result<Expr> {
    if function == F::Exists {
        let mut exists = search.result(b, function, None, handling)?;
        if is_json(&ty) {
            exists = cast(b, exists, &TypeId::TEXT.into())?;
        }
        return cast(b, exists, &ty);
    }
    let is_structured = is_json(&ty) || ty.id == TypeId::RECORD || ty.id.element().is_some();
    let is_query = is_structured || handling.wrapper.is_some() || handling.omits_quotes.is_some();
    search.result(b, if is_query { F::Query } else { function }, Some(ty), handling)
}
