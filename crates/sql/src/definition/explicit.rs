//! Brings a definition into the form in which PostgreSQL prints it.
//!
//! Literals have their types, implicit casts within expressions are written, and BETWEEN, IN and LIKE become operators.
//! Migration tools compare this form with their models.
//!
//! Invariant: a shorthand is expanded only if that does not repeat a compound operand, so the size stays linear.

use super::labels::Labels;
use super::{Resolved, Tree};
use crate::bind::Annotations;
use crate::catalog::TypeId;
use crate::syntax::tree::{
    Expr, ExprKind as K, FromItem, LikeKind, Literal, Position, QualifiedName, QuantifiedSource, Query, Target,
    TypeName, Window,
};
use crate::syntax::visit::{Visitor, walk_expr, walk_query, walk_source, walk_window};
use crate::syntax::{build, parse_type};
use crate::types::{Datum, Settings, Type};
use std::mem;

pub(super) fn apply(Resolved { tree, annotations, labels, .. }: &mut Resolved, settings: &Settings) {
    tree.accept(&mut Expander { annotations, labels, settings, shows_cast: false });
}

/// Casts each literal with COLLATE to its type. Otherwise it would be `text` in an index or a generated column.
pub(super) fn cast_collated_literals(Resolved { tree, annotations, labels, .. }: &mut Resolved, settings: &Settings) {
    if matches!(tree, Tree::Expression(_)) {
        tree.accept(&mut CollatedLiterals(Expander { annotations, labels, settings, shows_cast: false }));
    }
}

struct CollatedLiterals<'a>(Expander<'a>);

impl Visitor for CollatedLiterals<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        // If the binder has dropped the clause, the conversion is recorded for the whole expression.
        let converted = self.0.converted(expr);
        if let K::Collate { operand, .. } = &mut expr.kind
            && is_untyped(operand)
            && let Some(ty) = self.0.converted(operand).or(converted)
            && ty.id.info().collatable
            && ty.id != TypeId::TEXT
        {
            self.0.cast(operand, &ty.base().without_modifier());
        }
        walk_expr(self, expr);
    }
}

struct Expander<'a> {
    annotations: &'a mut Annotations,
    labels: &'a mut Labels,
    settings: &'a Settings,
    /// True if the implicit cast of the next expression is written.
    shows_cast: bool,
}

fn take(expr: &mut Expr) -> Expr {
    mem::replace(expr, K::Default.into())
}

fn is_untyped(expr: &Expr) -> bool {
    matches!(expr.kind, K::Literal(Literal::String(_) | Literal::Null))
}

/// Returns the type as which the binder reads a literal. It applies modifiers later, except for the fields of an
/// interval, which decide what a number without a unit means.
fn literal_type(target: &Type) -> Type {
    if target.id == TypeId::INTERVAL { target.clone() } else { target.without_modifier() }
}

/// Returns true for a column or literal, possibly within casts and calls with one argument.
fn is_simple(mut expr: &Expr) -> bool {
    loop {
        expr = match &expr.kind {
            K::Column(_) | K::Literal(_) => return true,
            K::Cast { operand, .. } => operand,
            K::Call(call) if call.arguments.len() == 1 && call.filter.is_none() && call.order_by.is_empty() => {
                &call.arguments[0].value
            }
            _ => return false,
        };
    }
}

fn operator(symbol: &str, position: Position) -> Box<QualifiedName> {
    Box::new(QualifiedName { position, ..build::name(symbol) })
}

impl Expander<'_> {
    fn converted(&self, expr: &Expr) -> Option<Type> {
        self.annotations.values.get(&expr.position.0)?.converted.clone()
    }

    /// Wraps an expression in a cast. The name of a user-defined type is chosen later.
    fn cast(&mut self, expr: &mut Expr, ty: &Type) {
        let has_name = ty.user.is_some() || !(ty.id.info().pseudo || ty.id == TypeId::UNKNOWN);
        if has_name && let Ok(mut target) = parse_type(&ty.to_string()) {
            target.name.position = self.labels.allocate();
            self.annotations.types.insert(target.name.position.0, ty.clone());
            *expr = K::Cast { operand: Box::new(take(expr)), target: Box::new(target) }.into();
        }
    }

    /// Writes a string literal or NULL as a constant of type `ty`.
    fn constant(&mut self, expr: &mut Expr, ty: &Type) {
        if let K::Literal(Literal::String(text)) = &mut expr.kind
            && let Some(canonical) = self.canonical(text, ty)
        {
            let is_unsigned = canonical.starts_with(|first: char| first.is_ascii_digit());
            let is_number = ty.id == TypeId::INT4 || (*ty == TypeId::NUMERIC.into() && canonical.contains('.'));
            *text = canonical.into();
            if ty.id == TypeId::BOOL {
                *expr = build::boolean(text.as_str() == "t");
                return;
            }
            if is_number && is_unsigned {
                expr.kind = K::Literal(Literal::Number(text.clone()));
                return;
            }
        }
        self.cast(expr, ty);
    }

    /// Returns the text in which a value is printed, unless it depends on the time or names an object.
    fn canonical(&self, text: &str, ty: &Type) -> Option<String> {
        let element = ty.id.element().unwrap_or(ty.id).info();
        let words = text.to_ascii_lowercase();
        let is_relative =
            element.category.0 == b'D' && ["now", "day", "morrow"].iter().any(|word| words.contains(word));
        if is_relative || ty.user.is_some() || element.name.starts_with("reg") {
            return None;
        }
        Datum::parse(text, &literal_type(ty), self.settings).and_then(|value| value.try_to_text(self.settings)).ok()
    }

    /// Rewrites an expression whose operands have been rewritten.
    fn expand(&mut self, expr: &mut Expr, ty: Option<&Type>) {
        let position = expr.position;
        match (&mut expr.kind, ty) {
            (K::Literal(number @ (Literal::Integer(_) | Literal::Number(_))), Some(ty)) => {
                *number = Literal::String(number.to_string().into());
                self.constant(expr, ty);
            }
            (K::Case { otherwise: otherwise @ None, .. }, Some(ty)) => {
                let mut null = Expr::from(K::Literal(Literal::Null));
                self.cast(&mut null, ty);
                *otherwise = Some(Box::new(null));
            }
            (K::Cast { operand, .. }, Some(ty)) if self.is_typed_array(operand, ty) => *expr = take(operand),
            (K::Row { explicit, .. }, Some(_)) => *explicit = true,
            (K::Distinct { negated: negated @ true, .. }, _) => {
                *negated = false;
                *expr = build::not(take(expr));
            }
            (K::Between { operand, low, high, negated, symmetric: false }, _)
                if is_simple(operand) && self.final_type(low) == self.final_type(high) =>
            {
                let [lower, upper] = if *negated { ["<", ">"] } else { [">=", "<="] };
                let first = build::binary((**operand).clone(), lower, take(low));
                let tests = vec![first, build::binary(take(operand), upper, take(high))];
                expr.kind = if *negated { K::Or(tests) } else { K::And(tests) };
            }
            (
                K::Like { kind: kind @ (LikeKind::Like | LikeKind::ILike), operand, pattern, escape: None, negated },
                _,
            ) => {
                let symbol = if *kind == LikeKind::Like { "!~~" } else { "!~~*" };
                let name = operator(&symbol[usize::from(!*negated)..], position);
                expr.kind = K::Operator { name, left: Some(Box::new(take(operand))), right: Box::new(take(pattern)) };
            }
            // The binder has made the list one comparison.
            (K::InList { operand, list, negated }, _) if self.annotations.functions.contains_key(&position.0) => {
                let name = operator(if *negated { "<>" } else { "=" }, position);
                let left = Box::new(take(operand));
                expr.kind = if let [only] = list.as_mut_slice() {
                    K::Operator { name, left: Some(left), right: Box::new(take(only)) }
                } else {
                    let right = QuantifiedSource::Array(Box::new(self.array(mem::take(list))));
                    K::Quantified { left, operator: name, all: *negated, right }
                };
            }
            _ => {}
        }
    }

    /// Returns the OID of the type of a rewritten expression.
    fn final_type(&self, expr: &Expr) -> Option<u32> {
        match &expr.kind {
            K::Cast { target, .. } => self.annotations.types.get(&target.name.position.0).map(Type::oid),
            _ => self.annotations.values.get(&expr.position.0).map(|value| value.ty.oid()),
        }
    }

    /// Returns true for an array constructor whose elements already give it the type `ty`.
    fn is_typed_array(&self, expr: &Expr, ty: &Type) -> bool {
        let (K::Array(elements), Some(element)) = (&expr.kind, ty.element()) else { return false };
        let is_plain = ty.domain().is_none() && !ty.id.is_vector() && *ty == ty.without_modifier();
        is_plain && !elements.is_empty() && elements.iter().all(|own| self.final_type(own) == Some(element.oid()))
    }

    /// Returns the array for an IN list. `varchar` has no operators of its own.
    fn array(&mut self, elements: Vec<Expr>) -> Expr {
        let element_type = elements.first().and_then(|first| self.final_type(first));
        let mut array = K::Array(elements).into();
        if element_type == Some(TypeId::VARCHAR.oid()) {
            self.cast(&mut array, &TypeId::TEXT_ARRAY.into());
        }
        array
    }

    fn with_casts(&mut self, shows_cast: bool, walk: impl FnOnce(&mut Self)) {
        let outer = mem::replace(&mut self.shows_cast, shows_cast);
        walk(self);
        self.shows_cast = outer;
    }
}

impl Visitor for Expander<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        let ty = self.annotations.values.get(&expr.position.0).map(|value| value.ty.clone());
        let converted = self.converted(expr);
        if is_untyped(expr) {
            return converted.iter().for_each(|ty| self.constant(expr, &literal_type(ty.base())));
        }
        match (&mut expr.kind, &ty) {
            (K::Cast { operand, .. }, Some(ty)) if is_untyped(operand) && ty.row.is_none() && !ty.id.info().pseudo => {
                *expr = take(operand);
                self.constant(expr, ty);
            }
            (K::Cast { operand, .. }, _) if is_untyped(operand) => {}
            // The first argument is a keyword.
            (K::Call(call), _) if call.name.name == "extract" && call.arguments.len() == 2 => {
                self.with_casts(true, |v| v.expr(&mut call.arguments[1].value));
            }
            (kind, _) => {
                // An array without a type is the operand of a cast, which converts its elements.
                let shows_cast = ty.is_some() && !matches!(kind, K::Cast { .. } | K::Indirection { .. });
                self.with_casts(shows_cast, |v| walk_expr(v, expr));
                self.expand(expr, ty.as_ref());
            }
        }
        if let Some(converted) = converted.filter(|_| self.shows_cast) {
            self.cast(expr, &converted);
        }
    }

    fn query(&mut self, query: &mut Query) {
        self.with_casts(false, |v| walk_query(v, query));
    }

    fn source(&mut self, item: &mut FromItem) {
        if let FromItem::Functions(functions) = item
            && let Some(label) = functions.calls.first().map(|(call, _)| call.position.0)
            && let Some(alias) = self.annotations.function_aliases.remove(&label)
        {
            functions.alias = Some(alias);
        }
        walk_source(self, item);
    }

    fn window(&mut self, window: &mut Window) {
        self.with_casts(false, |v| walk_window(v, window));
    }

    fn targets(&mut self, targets: &mut Vec<Target>) {
        for Target { expr, alias } in targets {
            let default = self.annotations.values.get(&expr.position.0).map(|value| value.name.clone());
            self.expr(expr);
            let implied = match &expr.kind {
                K::Column(path) => path.last().map(|name| name.as_str()),
                K::Literal(Literal::Number(_)) => Some("?column?"),
                _ => None,
            };
            *alias = alias.take().or(default).filter(|name| Some(name.as_str()) != implied);
        }
    }

    fn type_name(&mut self, name: &mut TypeName) {
        let position = name.name.position;
        if let Some(ty) = self.annotations.types.get(&position.0).filter(|ty| ty.user.is_none())
            && let Ok(standard) = parse_type(&ty.to_string())
        {
            *name = standard;
            name.name.position = position;
        }
    }
}
