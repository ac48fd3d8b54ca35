//! The collation of a value, and the keys through which an operation follows it.
//!
//! Invariant: an array has the collation of its elements, and a row value has one for each field.

use super::marker::wrap;
use crate::algebra::Expr;
use crate::catalog::TypeId;
use crate::stack::grow;
use crate::types::{Array, Collation, Datum, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::BTreeMap;

/// Maximum number of fields with a collation in a row value. A nested field counts once for each level.
const MAX_FIELDS: usize = 4096;

/// The indexes that lead to a field of a row value. The empty path stands for the value itself.
type FieldPath = Vec<usize>;

/// The collations of the strings in a value. If the default collation compares bytewise, the strings
/// that do so implicitly have no entry.
#[derive(Clone, Default)]
pub(super) struct Derived(BTreeMap<FieldPath, Derivation>);

/// A collation, and where it comes from.
#[derive(Clone)]
enum Derivation {
    /// From a column, a variable or the database.
    Implicit(Collation),
    /// From columns with different collations.
    Indeterminate,
    /// From COLLATE.
    Explicit(Collation),
}

/// What an operation needs a collation for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Equality,
    Order,
}

impl Derivation {
    fn combine(self, other: Derivation) -> Result<Derivation> {
        use Derivation::{Explicit, Implicit, Indeterminate};
        match (self, other) {
            (Explicit(a), Explicit(b)) if a != b => {
                let message =
                    format!("collation mismatch between explicit collations \"{}\" and \"{}\"", a.name, b.name);
                Err(Error::new(ErrorKind::CollationMismatch, message))
            }
            (Explicit(collation), _) | (_, Explicit(collation)) => Ok(Explicit(collation)),
            (Implicit(own), other) | (other, Implicit(own)) if own.is_default() => Ok(other),
            (Implicit(a), Implicit(b)) if a == b => Ok(Implicit(a)),
            _ => Ok(Indeterminate),
        }
    }

    /// Returns the collation, unless a bytewise comparison serves the purpose.
    fn needed_for(&self, purpose: Purpose) -> Result<Option<&Collation>> {
        let (Derivation::Implicit(collation) | Derivation::Explicit(collation)) = self else {
            let message = "could not determine which collation to use for string comparison";
            return Err(Error::new(ErrorKind::IndeterminateCollation, message)
                .hint("Use the COLLATE clause to set the collation explicitly."));
        };
        Ok(Some(collation).filter(|it| it.locale.is_some() && (purpose == Purpose::Order || !it.deterministic)))
    }
}

impl Derived {
    pub(super) fn implicit(collation: Option<&Collation>) -> Derived {
        Derived(collation.map(|own| (FieldPath::new(), Derivation::Implicit(own.clone()))).into_iter().collect())
    }

    pub(super) fn explicit(collation: Collation) -> Derived {
        Derived([(FieldPath::new(), Derivation::Explicit(collation))].into())
    }

    /// Returns the collations of a row value with these fields.
    pub(super) fn row(fields: Vec<Derived>) -> Result<Derived> {
        let mut all = BTreeMap::new();
        for (index, field) in fields.into_iter().enumerate() {
            all.extend(field.into_implicit().0.into_iter().map(|(path, own)| ([vec![index], path].concat(), own)));
        }
        if all.keys().map(Vec::len).sum::<usize>() > MAX_FIELDS {
            let message = format!("a row value can have at most {MAX_FIELDS} fields with an ICU collation");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        Ok(Derived(all))
    }

    pub(super) fn field(&self, index: usize) -> Derived {
        let own = self.0.range(vec![index]..vec![index + 1]).map(|(path, own)| (path[1..].to_vec(), own.clone()));
        Derived(own.collect())
    }

    pub(super) fn combine<'d>(operands: impl IntoIterator<Item = &'d Derived>) -> Result<Derived> {
        let mut all = BTreeMap::<FieldPath, Derivation>::new();
        for (path, next) in operands.into_iter().flat_map(|operand| &operand.0) {
            let combined = all.remove(path).map_or(Ok(next.clone()), |so_far| so_far.combine(next.clone()))?;
            all.insert(path.clone(), combined);
        }
        Ok(Derived(all))
    }

    /// Returns the collations that a column or a field gets from this value.
    pub(super) fn into_implicit(self) -> Derived {
        let weakened = self.0.into_iter().map(|(path, own)| match own {
            Derivation::Explicit(collation) => (path, Derivation::Implicit(collation)),
            other => (path, other),
        });
        Derived(weakened.collect())
    }

    /// Gives the database's collation to the strings in a value of type `ty` that have no other.
    pub(super) fn or_default(mut self, ty: &Type, default: Option<&Collation>) -> Result<Derived> {
        let Some(default) = default else {
            self.0.retain(|_, own| !matches!(own, Derivation::Implicit(collation) if collation.is_plain()));
            return Ok(self);
        };
        if let Some(row) = &ty.row {
            let fields = row.fields.iter().enumerate();
            let fields = fields.map(|(index, field)| grow(|| self.field(index).or_default(&field.ty, Some(default))));
            return Derived::row(fields.collect::<Result<_>>()?);
        }
        Ok(match ty.id.element().unwrap_or(ty.id) {
            id if !self.0.is_empty() || !id.info().collatable => self,
            TypeId::NAME => Derived::implicit(Some(&Collation::bytewise())),
            _ => Derived::implicit(Some(default)),
        })
    }

    /// Keeps the collations that a value of type `ty` can have.
    pub(super) fn restricted_to(mut self, ty: TypeId) -> Derived {
        let is_row = matches!(ty, TypeId::RECORD | TypeId::RECORD_ARRAY);
        let is_string = ty.info().collatable || ty == TypeId::UNKNOWN;
        self.0.retain(|path, _| if path.is_empty() { is_string } else { is_row });
        self
    }

    /// Returns the ICU collation of a string or an array of strings.
    pub(super) fn collation(&self) -> Result<Option<&Collation>> {
        self.0.get(&FieldPath::new()).map_or(Ok(None), |own| own.needed_for(Purpose::Order))
    }

    /// Returns the locale that maps the case of a string. Like a comparison, it needs a determinate collation.
    pub(super) fn case_mapping(&self) -> Result<Option<&str>> {
        self.collation().map(|_| self.determined()?.case_locale.as_deref())
    }

    /// Returns the collation of a string or an array of strings, unless it is the default or indeterminate.
    pub(super) fn declared(&self) -> Option<&Collation> {
        self.determined().filter(|own| !own.is_default())
    }

    /// Returns the collation of a string or an array of strings, unless it is indeterminate.
    pub(super) fn determined(&self) -> Option<&Collation> {
        match self.0.get(&FieldPath::new())? {
            Derivation::Implicit(own) | Derivation::Explicit(own) => Some(own),
            Derivation::Indeterminate => None,
        }
    }

    /// Returns false if a bytewise comparison serves the purpose.
    pub(super) fn matters_for(&self, purpose: Purpose) -> Result<bool> {
        self.0.values().try_fold(false, |matters, own| Ok(own.needed_for(purpose)?.is_some() || matters))
    }

    pub(super) fn require_deterministic(&self, operation: &str) -> Result<()> {
        if self.matters_for(Purpose::Equality)? {
            return Err(Error::unsupported(format!("nondeterministic collations are not supported for {operation}")));
        }
        Ok(())
    }

    /// Replaces the strings in `expr` with their collation keys, as far as the purpose requires that.
    pub(super) fn apply(&self, purpose: Purpose, expr: &mut Expr) -> Result<()> {
        // As in PostgreSQL, a collation decides the order and the uniqueness of `citext`, but not its equality.
        if purpose == Purpose::Equality && expr.ty.id.element().unwrap_or(expr.ty.id) == TypeId::CITEXT {
            return Ok(());
        }
        self.apply_to_any_type(purpose, expr)
    }

    /// Like [`Derived::apply`], without the exception for `citext`.
    pub(super) fn apply_to_any_type(&self, purpose: Purpose, expr: &mut Expr) -> Result<()> {
        for (path, own) in &self.clone().restricted_to(expr.ty.id).0 {
            own.needed_for(purpose)?.map_or(Ok(()), |collation| to_key(expr, path, collation))?;
        }
        Ok(())
    }

    /// Like [`Derived::apply`], for keys from which [`from_key`] can recover the strings.
    pub(super) fn apply_reversibly(&self, expr: &mut Expr) -> Result<()> {
        let message = "this function cannot order row values with an ICU collation";
        let collation =
            self.collation()?.ok_or_else(|| Error::unsupported(message).hint("Use a subquery with ORDER BY."))?;
        to_key(expr, &[], &Collation { deterministic: true, ..collation.clone() })
    }
}

fn to_key(expr: &mut Expr, path: &[usize], collation: &Collation) -> Result<()> {
    let locale = Expr::constant(collation.locale.clone(), TypeId::TEXT);
    let deterministic = Expr::constant(collation.deterministic, TypeId::BOOL);
    if path.is_empty() {
        // A key is longer than its string, so its type has no modifier.
        return wrap(expr, "collation_key", vec![locale, deterministic]).map(|()| expr.ty = expr.ty.id.into());
    }
    let path = Array::from_elements(TypeId::INT4, path.iter().map(|index| Datum::Int4(*index as i32)).collect());
    wrap(expr, "field_collation_key", vec![locale, deterministic, Expr::constant(path, TypeId::INT4_ARRAY)])
}

pub(super) fn from_key(expr: &mut Expr) -> Result<()> {
    wrap(expr, "collated_value", Vec::new())
}
