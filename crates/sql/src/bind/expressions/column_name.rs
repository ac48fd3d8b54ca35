//! The name of a result column that has no alias.

use crate::algebra::{Expr, ExprKind};
use crate::bind::binder::Binder;
use crate::stack;
use crate::syntax::tree::{self, ExprKind as Syntax, Name, PathStep, SessionValue};

/// Returns the name for `syntax`, which was bound to `bound`.
pub(crate) fn of(b: &Binder<'_>, syntax: &tree::Expr, bound: &Expr) -> Name {
    match derive(syntax) {
        Derived::Strong(name) | Derived::Weak(name) => name.into(),
        Derived::Subquery => subquery_column(b, bound).unwrap_or(UNNAMED),
        Derived::Nothing => UNNAMED,
    }
}

const UNNAMED: Name = Name::new_static("?column?");

enum Derived<'a> {
    Strong(&'a str),
    /// A name that an enclosing cast or CASE replaces.
    Weak(&'a str),
    /// The name of a scalar subquery's column.
    Subquery,
    Nothing,
}

fn derive(expr: &tree::Expr) -> Derived<'_> {
    let or_weak = |inner: Option<_>, name| match inner.map(derive) {
        Some(derived @ (Derived::Strong(_) | Derived::Subquery)) => derived,
        _ => Derived::Weak(name),
    };
    stack::grow(|| {
        Derived::Strong(match &expr.kind {
            Syntax::Column(names) | Syntax::Star(names) => match names.last() {
                Some(name) => name,
                None => return Derived::Nothing,
            },
            Syntax::Indirection { base, path } => match path.iter().rfind(|step| matches!(step, PathStep::Field(_))) {
                Some(PathStep::Field(name)) => name,
                _ => return derive(base),
            },
            Syntax::Call(call) => &call.name.name,
            Syntax::Cast { operand, target } => return or_weak(Some(&**operand), &target.name.name),
            Syntax::Case { otherwise, .. } => return or_weak(otherwise.as_deref(), "case"),
            Syntax::Collate { operand, .. } => return derive(operand),
            Syntax::Subquery(_) => return Derived::Subquery,
            Syntax::Exists(_) => "exists",
            Syntax::Array(_) | Syntax::ArraySubquery(_) => "array",
            Syntax::Row { .. } => "row",
            Syntax::Coalesce(_) => "coalesce",
            Syntax::Greatest(_) => "greatest",
            Syntax::Least(_) => "least",
            Syntax::NullIf(..) => "nullif",
            Syntax::Grouping(_) => "grouping",
            Syntax::SessionValue(value, _) => keyword(*value),
            _ => return Derived::Nothing,
        })
    })
}

fn keyword(value: SessionValue) -> &'static str {
    match value {
        SessionValue::CurrentDate => "current_date",
        SessionValue::CurrentTime => "current_time",
        SessionValue::CurrentTimestamp => "current_timestamp",
        SessionValue::LocalTime => "localtime",
        SessionValue::LocalTimestamp => "localtimestamp",
        SessionValue::CurrentRole => "current_role",
        SessionValue::CurrentUser => "current_user",
        SessionValue::SessionUser => "session_user",
        SessionValue::User => "user",
        SessionValue::CurrentCatalog => "current_catalog",
        SessionValue::CurrentSchema => "current_schema",
    }
}

/// Finds the subquery below the casts, subscripts and ELSE branches that [`derive`] followed, and returns its name.
fn subquery_column(b: &Binder<'_>, mut expr: &Expr) -> Option<Name> {
    loop {
        expr = match &expr.kind {
            ExprKind::Subquery(subquery) => {
                return b.columns.info(subquery.value.as_column()?).label.as_ref().map(|(_, name)| name.clone());
            }
            ExprKind::Case(_, inner) | ExprKind::Let(_, inner) | ExprKind::Convert(_, inner) => inner,
            ExprKind::MapArray(inner, _) | ExprKind::Subscript(inner, _) => inner,
            ExprKind::Call(call) => call.arguments.first()?,
            _ => return None,
        };
    }
}
