//! Binds CREATE DOMAIN and ALTER DOMAIN.
//!
//! Invariant: a new constraint enters the catalog before the stored values are validated. That locks their tables, so
//! no value escapes both the constraint and its validation.

use crate::ddl::clauses::type_definition::{component, redefine};
use crate::ddl::clauses::{expression, types};
use crate::ddl::{Binder, BoundDdl, DdlStep, table_name};
use atoll_model::{
    Catalog, CatalogCommand, Column, DomainCheck, DomainType, Error, ErrorKind, RelationId, Result, Table, TypeCommand,
    TypeKind, TypeRef, UserType, choose_name,
};
use atoll_query::user_types;
use atoll_sql::syntax::tree::{Alias, Constraint, ConstraintKind, CreateDomain, DomainAction, Expr, FromItem, Query};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Type;

const ALTER: &str = "ALTER DOMAIN";
/// The name by which a constraint refers to the value.
const VALUE: &str = "value";

pub(super) fn create(binder: &Binder<'_>, create: &CreateDomain) -> Result<BoundDdl> {
    let name = binder.new_name(&create.name)?;
    let base = component(binder, &create.ty, create.collation.as_ref())?;
    if types::is_pseudo(&base) {
        let message = format!("\"{base}\" is not a valid base type for a domain");
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    let default = definition_of(binder.catalog, base.reference()).and_then(|inherited| inherited.default.clone());
    let mut domain = DomainType { base: base.reference(), not_null: false, default, checks: Vec::new() };
    let mut is_nullable = false;
    let mut has_default = false;
    for constraint in &create.constraints {
        match &constraint.kind {
            ConstraintKind::Null => is_nullable = true,
            ConstraintKind::NotNull => domain.not_null = true,
            ConstraintKind::Default(_) if has_default => {
                return Err(Error::new(ErrorKind::Syntax, "multiple default expressions"));
            }
            ConstraintKind::Default(expr) => {
                (domain.default, has_default) = (bind_default(binder, &name, &base, expr)?, true)
            }
            _ => domain.checks.push(bind_check(binder, &name, &domain, constraint)?),
        }
    }
    if is_nullable && domain.not_null {
        return Err(Error::new(ErrorKind::Syntax, "conflicting NULL/NOT NULL constraints"));
    }
    let command = TypeCommand::Create { name, kind: TypeKind::Domain(domain) };
    Ok(BoundDdl::single("CREATE DOMAIN", CatalogCommand::Type(command)))
}

fn definition_of(catalog: &Catalog, ty: TypeRef) -> Option<&DomainType> {
    match &catalog.types().get(&RelationId(ty.oid))?.kind {
        TypeKind::Domain(domain) if !ty.array => Some(domain),
        _ => None,
    }
}

fn bind_default(binder: &Binder<'_>, domain: &str, base: &Type, expr: &Expr) -> Result<Option<String>> {
    let unsupported = || Error::unsupported(format!("a domain over type {base} cannot have a default"));
    let mut ty = types::storage(base).ok_or_else(unsupported)?;
    ty.stored = ty.stored.exact();
    expression::bind_default(binder, domain, &ty, expr)
}

fn bind_check(binder: &Binder<'_>, name: &str, domain: &DomainType, constraint: &Constraint) -> Result<DomainCheck> {
    let ConstraintKind::Check(expr) = &constraint.kind else {
        let kind = match constraint.kind {
            ConstraintKind::Unique(_) => "unique",
            ConstraintKind::PrimaryKey(_) => "primary key",
            ConstraintKind::ForeignKey(_) => "foreign key",
            ConstraintKind::Exclude(_) => "exclusion",
            _ => "generation",
        };
        return Err(Error::new(ErrorKind::Syntax, format!("{kind} constraints not possible for domains")));
    };
    let is_taken = |check: &str| position(name, domain, check).is_ok();
    let name = match &constraint.name {
        Some(own) if is_taken(own) => return Err(duplicate_constraint(name, own)),
        Some(own) => own.to_string(),
        None => choose_name(name, "", "check", is_taken),
    };
    let base = user_types::resolve(binder.catalog, domain.base)?;
    let expression = expression::bind_check(binder, &"".into(), expr, &[(VALUE, base)])?.expression;
    Ok(DomainCheck { oid: 0, name, expression, valid: !constraint.attributes.not_valid })
}

fn duplicate_constraint(domain: &str, check: &str) -> Error {
    Error::new(ErrorKind::DuplicateObject, format!("constraint \"{check}\" for domain \"{domain}\" already exists"))
}

fn position(name: &str, domain: &DomainType, check: &str) -> Result<usize> {
    domain.checks.iter().position(|own| own.name == check).ok_or_else(|| {
        Error::new(ErrorKind::UndefinedObject, format!("constraint \"{check}\" of domain \"{name}\" does not exist"))
    })
}

fn definition(ty: &UserType) -> Result<DomainType> {
    match &ty.kind {
        TypeKind::Domain(domain) => Ok(domain.clone()),
        _ => Err(Error::new(ErrorKind::WrongObjectType, format!("{} is not a domain", ty.name))),
    }
}

pub(super) fn rename_constraint(ty: &UserType, from: &str, to: &str) -> Result<BoundDdl> {
    let mut domain = definition(ty)?;
    let index = position(&ty.name, &domain, from)?;
    if position(&ty.name, &domain, to).is_ok() {
        return Err(duplicate_constraint(&ty.name, to));
    }
    to.clone_into(&mut domain.checks[index].name);
    let mut bound = BoundDdl::empty(ALTER);
    bound.replace(redefine(ty, TypeKind::Domain(domain)));
    Ok(bound)
}

pub(super) fn alter(binder: &Binder<'_>, ty: &UserType, action: &DomainAction) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let mut domain = definition(ty)?;
    let mut validations = Vec::new();
    match action {
        DomainAction::SetDefault(expr) => {
            domain.default = bind_default(binder, &ty.name, &user_types::resolve(catalog, domain.base)?, expr)?;
        }
        DomainAction::DropDefault => domain.default = None,
        DomainAction::SetNotNull => (domain.not_null, validations) = (true, validate(catalog, ty, None)?),
        DomainAction::DropNotNull => domain.not_null = false,
        DomainAction::AddConstraint(constraint) => {
            let check = bind_check(binder, &ty.name, &domain, constraint)?;
            if check.valid {
                validations = validate(catalog, ty, Some(&check))?;
            }
            domain.checks.push(check);
        }
        DomainAction::DropConstraint { name, if_exists, .. } => match position(&ty.name, &domain, name) {
            Err(error) if *if_exists => {
                return Ok(BoundDdl::skipped(ALTER, "00000", format!("{}, skipping", error.message())));
            }
            // As in PostgreSQL 15, the name of a NOT NULL constraint is not recorded.
            Err(error) if domain.not_null => {
                return Err(error.hint("To remove NOT NULL, use ALTER DOMAIN ... DROP NOT NULL."));
            }
            index => drop(domain.checks.remove(index?)),
        },
        DomainAction::ValidateConstraint(name) => {
            let index = position(&ty.name, &domain, name)?;
            domain.checks[index].valid = true;
            validations = validate(catalog, ty, Some(&domain.checks[index]))?;
        }
    }
    let mut bound = BoundDdl::single(ALTER, redefine(ty, TypeKind::Domain(domain)));
    bound.steps.extend(validations);
    Ok(bound)
}

/// Returns the columns whose values are, or contain, values of a type.
pub(super) fn columns_with<'a>(
    catalog: &'a Catalog,
    ty: &'a UserType,
) -> impl Iterator<Item = (&'a Table, &'a Column)> {
    let columns =
        catalog.tables().values().flat_map(|table| table.columns.iter().map(move |column| (&**table, column)));
    columns.filter(move |(_, column)| {
        column.declared.is_some_and(|declared| catalog.objects().type_contains(declared.ty, ty.id))
    })
}

/// Returns the steps that test all stored values of a domain against a CHECK constraint, or else NOT NULL.
fn validate(catalog: &Catalog, ty: &UserType, check: Option<&DomainCheck>) -> Result<Vec<DdlStep>> {
    let (violation, kind, problem) = match check {
        Some(check) => {
            let violation = build::not(parse_expression(&check.expression)?);
            (violation, ErrorKind::CheckViolation, "values that violate the new constraint")
        }
        None => (build::is_null(build::column(VALUE)), ErrorKind::NotNullViolation, "null values"),
    };
    let mut steps = Vec::new();
    for (Table { name: table, .. }, Column { name, declared, .. }) in columns_with(catalog, ty) {
        let base_of = |own: &TypeRef| definition_of(catalog, *own).map(|domain| domain.base);
        if !std::iter::successors(declared.map(|own| own.ty), base_of).any(|own| own == TypeRef::new(ty.id.0)) {
            let message = format!("cannot alter type \"{}\" because column \"{table}.{name}\" uses it", ty.name);
            return Err(Error::unsupported(message));
        }
        if catalog.materialized_view(table).is_some_and(|view| view.as_of.is_none()) {
            continue;
        }
        let values = FromItem::Subquery {
            query: Box::new(build::select([build::column(name)], build::table(table_name(catalog, table)), None)),
            alias: Some(Alias { name: "stored".into(), columns: vec![VALUE.into()] }),
            lateral: false,
        };
        let query = build::select([build::integer(1)], values, Some(violation.clone()));
        let error = Error::new(kind, format!("column \"{name}\" of table \"{table}\" contains {problem}"));
        steps.push(DdlStep::Check {
            locked_tables: vec![table.clone()],
            query: Query { limit: Some(build::integer(1)), ..query }.into(),
            owner: Some(catalog.security().owner_of(ty.id).to_owned()),
            error: error.schema(catalog.schemas().name_of(table.schema())).table(table).column(name),
            subject: crate::ddl::Validated::Rows,
        });
    }
    Ok(steps)
}
