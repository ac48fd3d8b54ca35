//! The types of an encoded function, with their definitions, because a task has no catalog.
//!
//! Invariant: a type refers to its parts by their positions in the table, which precede its own.

use crate::datums::STORED_FORM;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::parse_expression;
use atoll_sql::types::{Datum, Domain, EnumValue, Field, RowType, Type, UserKind, UserType};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The maximum nesting of a type that can be encoded.
const MAX_DEPTH: usize = 32;

type WireFields = Vec<(String, usize)>;

#[derive(Serialize, Deserialize)]
pub(super) enum WireType {
    BuiltIn { oid: u32, modifier: i32, fields: Option<WireFields> },
    Defined { oid: u32, schema: String, name: String, kind: WireKind },
}

#[derive(Serialize, Deserialize)]
pub(super) enum WireKind {
    /// The rank, the label and the stored label of each value.
    Enum(Vec<(Vec<i32>, String, String)>),
    Domain {
        base: usize,
        not_null: bool,
        checks: Vec<(String, String)>,
        default: Option<String>,
    },
    Composite(WireFields),
    Range {
        subtype: usize,
        multirange: String,
    },
    Multirange(usize),
    Array(usize),
}

/// Collects distinct types.
#[derive(Default)]
pub(super) struct TypeTable {
    types: Vec<Type>,
    pub encoded: Vec<WireType>,
    depth: usize,
}

impl TypeTable {
    /// Returns the position of a type.
    pub fn add(&mut self, ty: &Type) -> Option<usize> {
        if let Some(position) = self.types.iter().position(|known| known == ty) {
            return Some(position);
        }
        self.depth += 1;
        let encoded = if self.depth <= MAX_DEPTH { self.encode(ty) } else { None };
        self.depth -= 1;
        self.encoded.push(encoded?);
        self.types.push(ty.clone());
        Some(self.types.len() - 1)
    }

    fn encode(&mut self, ty: &Type) -> Option<WireType> {
        let Some(user) = &ty.user else {
            let fields = ty.row.as_ref().map_or(Some(None), |row| self.fields(row).map(Some))?;
            return Some(WireType::BuiltIn { oid: ty.id.oid(), modifier: ty.modifier, fields });
        };
        let kind = match &user.kind {
            UserKind::Enum(values) => WireKind::Enum(values.iter().map(enum_value).collect()),
            UserKind::Domain(domain) => WireKind::Domain {
                base: self.add(&domain.base)?,
                not_null: domain.not_null,
                checks: domain.checks.iter().map(|(name, check)| (name.to_string(), check.to_string())).collect(),
                default: domain.default.as_ref().map(ToString::to_string),
            },
            UserKind::Composite(row) => WireKind::Composite(self.fields(row)?),
            UserKind::Range { subtype, multirange } => {
                WireKind::Range { subtype: self.add(subtype)?, multirange: multirange.to_string() }
            }
            UserKind::Multirange(range) => WireKind::Multirange(self.add(range)?),
            UserKind::Array(element) => WireKind::Array(self.add(element)?),
        };
        Some(WireType::Defined { oid: user.oid, schema: user.schema.to_string(), name: user.name.to_string(), kind })
    }

    fn fields(&mut self, row: &RowType) -> Option<WireFields> {
        row.fields.iter().map(|field| Some((field.name.to_string(), self.add(&field.ty)?))).collect()
    }
}

fn enum_value(value: &EnumValue) -> (Vec<i32>, String, String) {
    let stored = Datum::Enum(value.clone()).to_text(&STORED_FORM);
    (value.rank().to_vec(), value.label().to_owned(), stored)
}

/// The inverse of [`TypeId::oid`], also for the IDs that represent user-defined types.
pub(super) fn type_id(oid: u32) -> Option<TypeId> {
    let carriers = [TypeId::ENUM, TypeId::RANGE, TypeId::MULTIRANGE].into_iter();
    TypeId::from_oid(oid)
        .or_else(|| carriers.flat_map(|id| [Some(id), id.array()]).flatten().find(|id| id.oid() == oid))
}

pub(super) fn decode(encoded: &[WireType]) -> Option<Vec<Type>> {
    let mut types: Vec<Type> = Vec::with_capacity(encoded.len());
    for ty in encoded {
        let ty = match ty {
            WireType::BuiltIn { oid, modifier, fields } => {
                let row = fields.as_ref().map_or(Some(None), |fields| decode_fields(fields, &types).map(Some))?;
                Type { row, ..Type::with_modifier(type_id(*oid)?, *modifier) }
            }
            WireType::Defined { oid, schema, name, kind } => {
                let kind = decode_kind(kind, &types)?;
                Type::defined(UserType { oid: *oid, schema: schema.as_str().into(), name: name.as_str().into(), kind })
            }
        };
        types.push(ty);
    }
    Some(types)
}

fn decode_kind(kind: &WireKind, types: &[Type]) -> Option<UserKind> {
    let ty = |position: &usize| types.get(*position).cloned();
    Some(match kind {
        WireKind::Enum(values) => {
            UserKind::Enum(values.iter().map(|(rank, label, stored)| EnumValue::new(rank, label, stored)).collect())
        }
        WireKind::Domain { base, not_null, checks, default } => {
            let default = default.as_deref().map(parse_expression).transpose().ok()?;
            let mut domain = Domain { base: ty(base)?, not_null: *not_null, checks: Vec::new(), default };
            for (name, check) in checks {
                domain.checks.push((name.as_str().into(), parse_expression(check).ok()?));
            }
            UserKind::Domain(Box::new(domain))
        }
        WireKind::Composite(fields) => UserKind::Composite(decode_fields(fields, types)?),
        WireKind::Range { subtype, multirange } => {
            UserKind::Range { subtype: ty(subtype)?, multirange: multirange.as_str().into() }
        }
        WireKind::Multirange(range) => UserKind::Multirange(ty(range)?),
        WireKind::Array(element) => UserKind::Array(ty(element)?),
    })
}

fn decode_fields(fields: &[(String, usize)], types: &[Type]) -> Option<Arc<RowType>> {
    let fields =
        fields.iter().map(|(name, ty)| Some(Field { name: name.as_str().into(), ty: types.get(*ty)?.clone() }));
    Some(Arc::new(RowType::new(fields.collect::<Option<_>>()?)))
}
