//! The state of binding one statement. The other modules are functions over this state.
//!
//! Invariant: while a statement is bound, the position of an error is a byte offset. [`super::Context`] converts it.

use super::Schema;
use super::annotations::{self, Annotations};
use super::queries::system_time;
use super::scope::{QueryScope, Scopes};
use crate::algebra::{ColumnId, CommonTableId, Expr, ExprKind, Table, TableAccess};
use crate::catalog::TypeId;
use crate::stack;
use crate::syntax::MAX_DEPTH;
use crate::syntax::tree::{Name, Position};
use crate::types::{Settings, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// The maximum number of expressions and columns in a statement, after views and shorthands are expanded.
const MAX_NODES: usize = 4_000_000;
/// The number of parameters that the wire protocol can carry.
const MAX_PARAMETERS: usize = u16::MAX as usize;

/// Creates an error at a position in the statement.
pub(super) fn error_at(position: Position, kind: ErrorKind, message: impl Into<String>) -> Error {
    Error::new(kind, message.into()).position(position.0)
}

/// Gives an error a position, unless it has one.
pub(super) fn located(position: Position) -> impl Fn(Error) -> Error {
    move |error| if error.position_in_statement().is_some() { error } else { error.position(position.0) }
}

pub(crate) struct Binder<'a> {
    pub schema: &'a dyn Schema,
    pub settings: &'a Settings,
    pub scopes: Scopes,
    pub columns: Columns,
    pub parameters: Parameters,
    pub accesses: Vec<TableAccess>,
    /// The variables that the parameters stand for, in a statement of a routine.
    pub variables: Vec<crate::algebra::VariableUse>,
    /// The innermost view whose definition is being bound.
    pub view: Option<Arc<Table>>,
    /// What the names resolve to, if that is recorded.
    pub annotations: Option<Box<Annotations>>,
    /// The policies whose conditions are being bound.
    pub policies: Vec<atoll_model::RelationId>,
    /// The collations that COLLATE clauses name.
    pub collations: Vec<crate::types::Collation>,
    /// True if the statement calls `pg_collation_for`, which also distinguishes the collations that compare bytewise.
    pub reports_collations: bool,
    /// True for a table's computed expression. Its values are stored, so it keeps the rules of release 0.5:
    /// an untyped operand of COLLATE is `text`, and a nondeterministic collation decides the equality of `citext`.
    pub is_row_expression: bool,
    pub system_times: system_time::SystemTimes,
    /// The tables whose `xmin` the statement reads, each with that column.
    pub versioned: Vec<Arc<Table>>,
    common_tables: u32,
    nodes: usize,
    depth: usize,
}

impl<'a> Binder<'a> {
    pub fn new(schema: &'a dyn Schema, settings: &'a Settings, parameters: &[Option<Type>]) -> Self {
        Binder {
            schema,
            settings,
            scopes: Scopes::default(),
            columns: Columns::default(),
            parameters: Parameters {
                declared: parameters.iter().map(Option::is_some).collect(),
                types: parameters.iter().map(|ty| ty.clone().unwrap_or(TypeId::UNKNOWN.into())).collect(),
            },
            accesses: Vec::new(),
            variables: Vec::new(),
            view: None,
            annotations: None,
            policies: Vec::new(),
            collations: Vec::new(),
            reports_collations: false,
            is_row_expression: false,
            system_times: Default::default(),
            versioned: Vec::new(),
            common_tables: 0,
            nodes: 0,
            depth: 0,
        }
    }

    /// Runs `bind` for a whole statement. Starts again whenever it turns out to need the `xmin` of another table,
    /// or to report collations.
    pub fn with_row_versions<T>(
        &mut self,
        parameters: &[Option<Type>],
        bind: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<T> {
        loop {
            let known = (self.versioned.len(), self.reports_collations);
            let result = bind(self);
            if (self.versioned.len(), self.reports_collations) == known {
                return result;
            }
            let versioned = std::mem::take(&mut self.versioned);
            let annotations = self.annotations.is_some().then(Box::default);
            *self = Binder {
                versioned,
                annotations,
                nodes: self.nodes,
                reports_collations: self.reports_collations,
                ..Binder::new(self.schema, self.settings, parameters)
            };
        }
    }

    /// Returns a table with `xmin` if the statement reads that, and otherwise the table itself.
    pub fn with_system_columns(&self, table: Arc<Table>) -> Arc<Table> {
        self.versioned.iter().find(|own| own.oid == table.oid && own.name == table.name).cloned().unwrap_or(table)
    }

    /// Runs `bind` for a node that adds `depth` levels to the plan.
    pub fn nested<T>(&mut self, depth: usize, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.charge(1)?;
        if self.depth + depth > 2 * MAX_DEPTH {
            return Err(Error::new(ErrorKind::StatementTooComplex, "statement is nested too deeply"));
        }
        self.depth += depth;
        let result = stack::grow(|| bind(self));
        self.depth -= depth;
        result
    }

    fn charge(&mut self, nodes: usize) -> Result<()> {
        self.nodes += nodes;
        if self.nodes + self.columns.0.len() > MAX_NODES {
            let detail = format!("A statement can have {MAX_NODES} expressions, including those of its views.");
            return Err(Error::new(ErrorKind::StatementTooComplex, "statement is too large").detail(detail));
        }
        Ok(())
    }

    /// Clones an expression, and counts the clone towards the size of the statement.
    pub fn duplicate(&mut self, expr: &Expr) -> Result<Expr> {
        self.charge(size(expr))?;
        match expr.kind {
            // An earlier copy may have determined the parameter's type.
            ExprKind::Parameter(index) => self.parameters.reference(index as u32 + 1, expr.position),
            _ => Ok(expr.clone()),
        }
    }

    /// Runs `bind` in the scope of a new query.
    pub fn in_query<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.scopes.push(QueryScope::default());
        let result = self.nested(1, bind);
        self.scopes.pop();
        result
    }

    /// Runs `bind` for a stored definition, which sees no enclosing query and is not part of the statement's text.
    pub fn in_definition<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let settings = self.settings;
        self.settings = self.schema.definition_settings().unwrap_or(settings);
        let used_stored_path = self.schema.use_stored_path(true);
        let result = self.in_query(|b| {
            b.scopes.current().isolated = true;
            bind(b)
        });
        self.settings = settings;
        self.schema.use_stored_path(used_stored_path);
        result.map_err(Error::without_position)
    }

    /// Creates a column of the current query.
    pub fn new_column(&mut self, ty: impl Into<Type>) -> ColumnId {
        self.columns.add(ty.into(), self.scopes.level(), Role::Input)
    }

    pub fn new_common_table(&mut self) -> CommonTableId {
        self.common_tables += 1;
        CommonTableId(self.common_tables)
    }

    /// Records a reference to a table, and returns its index in `accesses`.
    pub fn new_access(&mut self, table: &Arc<Table>) -> usize {
        let view =
            self.view.clone().filter(|view| self.schema.rules().is_none_or(|rules| !rules.runs_as_invoker(view)));
        let table = Arc::clone(table);
        let select = None;
        let insert = None;
        let update = None;
        self.accesses.push(TableAccess { table, view, select, insert, update, delete: false, is_barrier: false });
        self.accesses.len() - 1
    }

    /// Returns a reference to a column that the statement names, which requires the privilege to read it.
    pub fn read(&mut self, column: ColumnId, position: Position) -> Expr {
        annotations::column(self, position, column);
        let info = self.columns.info(column);
        if let (Some(access), Some((_, index))) = (info.access, &info.origin) {
            self.accesses[access].select.get_or_insert_default().insert(*index);
        }
        self.columns.reference(column, position)
    }
}

/// Returns the number of nodes in an expression, including its subqueries.
pub(super) fn size(expr: &Expr) -> usize {
    let mut nodes = 0;
    expr.walk(&mut |expr| {
        nodes += 1;
        if let ExprKind::Subquery(subquery) = &expr.kind {
            subquery.relation.walk_exprs(&mut |expr| nodes += size(expr));
        }
    });
    nodes
}

/// What defines a column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// An item of FROM, or a computed column.
    Input,
    /// An aggregate, GROUPING or a grouping key.
    Aggregate,
    Window,
    /// A set-returning function outside FROM.
    Set,
}

pub(crate) struct ColumnInfo {
    pub ty: Type,
    /// The nesting level of the query that the column belongs to.
    pub level: usize,
    pub role: Role,
    /// The names of the FROM item and the column, for errors.
    pub label: Option<(Name, Name)>,
    /// The table column whose values this column has.
    pub origin: Option<(Arc<Table>, usize)>,
    /// The entry of [`Binder::accesses`] that records reads of this column.
    pub access: Option<usize>,
    /// For a column that USING merges, its value in terms of the joined columns.
    pub definition: Option<Expr>,
}

/// The columns of a statement.
#[derive(Default)]
pub(crate) struct Columns(Vec<ColumnInfo>);

impl Columns {
    pub fn add(&mut self, ty: Type, level: usize, role: Role) -> ColumnId {
        self.0.push(ColumnInfo { ty, level, role, label: None, origin: None, access: None, definition: None });
        ColumnId(self.0.len() as u32 - 1)
    }

    pub fn info(&self, column: ColumnId) -> &ColumnInfo {
        &self.0[column.index()]
    }

    pub fn info_mut(&mut self, column: ColumnId) -> &mut ColumnInfo {
        &mut self.0[column.index()]
    }

    pub fn reference(&self, column: ColumnId, position: Position) -> Expr {
        Expr::new(ExprKind::Column(column), self.info(column).ty.clone(), position)
    }

    /// Returns true if `expr` reads a column with the given role at the given level.
    pub fn is_read_by(&self, expr: &Expr, level: usize, role: Role) -> bool {
        expr.reads(|column| self.info(column).level == level && self.info(column).role == role)
    }

    pub fn into_types(self) -> Vec<Type> {
        self.0.into_iter().map(|info| info.ty).collect()
    }
}

/// The types of the parameters. A type is `unknown` until a use of the parameter determines it.
pub(crate) struct Parameters {
    declared: Vec<bool>,
    types: Vec<Type>,
}

impl Parameters {
    /// Returns true if the client declared the type of the parameter with the given index.
    pub fn is_declared(&self, index: usize) -> bool {
        self.declared.get(index) == Some(&true)
    }

    /// Returns true if the client declared `$number` as `void`.
    pub fn is_void(&self, number: u32) -> bool {
        let index = (number as usize).checked_sub(1);
        index.is_some_and(|index| self.is_declared(index) && self.types[index].id == TypeId::VOID)
    }

    /// Adds a parameter that the statement's text does not number, and returns its index.
    pub fn add(&mut self, ty: Type) -> usize {
        self.types.push(ty);
        self.types.len() - 1
    }

    /// Returns a reference to `$number`.
    pub fn reference(&mut self, number: u32, position: Position) -> Result<Expr> {
        let count = number as usize;
        if !(1..=MAX_PARAMETERS).contains(&count) {
            return Err(error_at(position, ErrorKind::UndefinedParameter, format!("there is no parameter ${number}")));
        }
        self.types.resize(self.types.len().max(count), TypeId::UNKNOWN.into());
        Ok(Expr::new(ExprKind::Parameter(count - 1), self.types[count - 1].clone(), position))
    }

    /// Gives the parameter with the given index its type.
    pub fn infer(&mut self, index: usize, ty: &Type) -> Result<()> {
        let known = &self.types[index];
        if known.id != TypeId::UNKNOWN && !known.is_same(ty) {
            let message = format!("inconsistent types deduced for parameter ${}", index + 1);
            return Err(Error::new(ErrorKind::AmbiguousParameter, message).detail(format!("{known} versus {ty}")));
        }
        self.types[index] = ty.clone();
        Ok(())
    }

    /// Returns all types. A parameter that no use has determined gets `fallback`, or is an error.
    pub fn finish(self, fallback: Option<TypeId>) -> Result<Vec<Type>> {
        let resolve = |(index, ty): (usize, Type)| {
            Some(ty).filter(|ty| ty.id != TypeId::UNKNOWN).or(fallback.map(Type::from)).ok_or_else(|| {
                let message = format!("could not determine data type of parameter ${}", index + 1);
                Error::new(ErrorKind::IndeterminateDatatype, message)
            })
        };
        self.types.into_iter().enumerate().map(resolve).collect()
    }
}
