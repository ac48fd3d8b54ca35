//! Finds the places at which [short addresses](crate::access::ShortAddresses) enter and leave a plan.
//!
//! Invariant: a plan compares only full addresses with `ctid`, so no join, order or range depends on the session.

use super::address_columns::{AddressColumns, Content, has_address_type};
use atoll_model::{Catalog, Error, RelationId, Result, SqlType};
use atoll_sql::algebra::{self, Expr, ExprKind, FunctionCall, Plan, Relation, SubqueryKind};
use atoll_sql::catalog::{self, Function, TypeId};

/// The function that replaces a short address with the full one.
const EXPANSION: &str = "full_address";

/// Makes a plan expand the addresses that it receives, if it reads a `ctid` that can be long. Returns the positions of
/// the result columns that can have such an address.
pub(crate) fn expand_inputs(plan: &mut Plan, catalog: &Catalog) -> Result<Vec<usize>> {
    if !reads_long_address(&plan.root, catalog) {
        return Ok(Vec::new());
    }
    let function = catalog::functions_named(EXPANSION).first().copied();
    let function = function.ok_or_else(|| Error::internal("the catalog lacks the function that expands addresses"))?;
    let expander = Expander { columns: AddressColumns::of(&plan.root), function };
    expander.relation(&mut plan.root);
    plan.root.walk_exprs_mut(&mut Expr::mark_waiting);
    let mut positions = Vec::new();
    for (position, (output, id)) in plan.output.iter().flatten().zip(plan.root.columns()).enumerate() {
        let element = output.ty.id.element().unwrap_or(output.ty.id);
        if element == TypeId::TID || (is_text(element) && expander.columns.column(id) == Content::Whole) {
            positions.push(position);
        }
    }
    Ok(positions)
}

pub(crate) fn is_expansion(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Call(call) if call.function.implementation == EXPANSION)
}

fn reads_long_address(root: &Relation, catalog: &Catalog) -> bool {
    let operators = root.operators();
    let mut addressed = Vec::new();
    for operator in &operators {
        operator.for_each_expr(&mut |root| root.walk(&mut |expr| addressed.extend(algebra::addressed_row(expr))));
    }
    let has_short_keys = |oid: u32| {
        catalog.tables().get(&RelationId(oid)).is_some_and(|table| match table.key_positions().as_slice() {
            [_] if table.has_hidden_key() => true,
            [only] => matches!(table.columns[*only].ty, SqlType::Int2 | SqlType::Int4),
            _ => false,
        })
    };
    for operator in operators {
        if let Relation::Scan(scan) = operator
            && addressed.contains(&scan.row_id)
            && has_short_keys(scan.table.oid)
        {
            addressed.retain(|id| *id != scan.row_id);
        }
    }
    !addressed.is_empty()
}

fn is_text(ty: TypeId) -> bool {
    matches!(ty, TypeId::TEXT | TypeId::VARCHAR)
}

struct Expander {
    columns: AddressColumns,
    function: &'static Function,
}

impl Expander {
    fn relation(&self, relation: &mut Relation) {
        relation.walk_exprs_mut(&mut |root| {
            if self.is_supplied(root) {
                self.expand(root);
            }
            root.walk_mut(&mut |expr| self.operands(expr));
        });
    }

    /// Expands the operands that the client has supplied, and any that are compared with `ctid` or its text.
    fn operands(&self, expr: &mut Expr) {
        if is_expansion(expr) || self.is_supplied(expr) {
            return;
        }
        if let ExprKind::Subquery(subquery) = &mut expr.kind {
            self.relation(&mut subquery.relation);
        }
        expr.for_each_operand_mut(&mut |operand| {
            if self.is_supplied(operand) {
                self.expand(operand);
            }
        });
        if let ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) | ExprKind::Distinct(call) =
            &mut expr.kind
            && (call.comparison().is_some() || call.function.implementation == "<>")
            && let [left, right] = call.arguments.as_mut_slice()
        {
            match (self.columns.content(left), self.columns.content(right)) {
                (Content::Whole, Content::Nothing) => self.expand(right),
                (Content::Nothing, Content::Whole) => self.expand(left),
                _ => {}
            }
        }
    }

    fn is_supplied(&self, expr: &Expr) -> bool {
        has_address_type(expr)
            && matches!(
                expr.kind,
                ExprKind::Constant(_) | ExprKind::Parameter(_) | ExprKind::Convert(..) | ExprKind::Array(_)
            )
            && self.columns.content(expr) == Content::Nothing
    }

    fn expand(&self, expr: &mut Expr) {
        let is_expandable = has_address_type(expr) || is_text(expr.ty.id.element().unwrap_or(expr.ty.id));
        match &mut expr.kind {
            ExprKind::Call(call) if matches!(call.function.implementation, EXPANSION | "cursor_address") => {}
            // The subquery's result is then computed only once.
            ExprKind::Subquery(subquery) if matches!(subquery.kind, SubqueryKind::Single | SubqueryKind::Array) => {
                self.expand(&mut subquery.value);
            }
            _ if is_expandable => {
                let ty = expr.ty.clone();
                let position = expr.position;
                let call = FunctionCall::new(self.function, vec![std::mem::take(expr)]);
                *expr = Expr::new(ExprKind::Call(call), ty, position);
            }
            _ => {}
        }
    }
}
