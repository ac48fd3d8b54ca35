//! Binds CREATE TYPE and ALTER TYPE, and passes the statements on domains to [`domain`].
//!
//! Invariant: only a type's owner can change it. No change rewrites a row.

use super::domain;
use crate::ddl::admin::{cascade, rename};
use crate::ddl::clauses::type_definition::{component, find, redefine};
use crate::ddl::clauses::{collation, types};
use crate::ddl::names::{duplicate_column, undefined_column};
use crate::ddl::relations::alter::bind_actions;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl, names, object};
use atoll_model::{
    CatalogCommand, ColumnId, EnumLabel, Error, ErrorKind, ObjectId, RelationId, Result, TypeAttribute, TypeChange,
    TypeCommand, TypeKind, UserType,
};
use atoll_query::datums;
use atoll_sql::syntax::tree::{
    AlterObject, ColumnAction, LabelPlacement, ObjectAction, ObjectKind, ObjectName, OptionValue, QualifiedName,
    Statement, StorageOption, TableAction, TypeAction, TypeDefinition, TypeName,
};
use atoll_sql::syntax::{build, parse_type, truncate_identifier};
use atoll_sql::types::Type;

const ALTER: &str = "ALTER TYPE";

pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    let bound = match statement {
        Statement::CreateType { name, definition } => create(binder, name, definition),
        Statement::AlterType { name, action } => alter_enum(binder, owned(binder, name)?, action),
        Statement::AlterTable(alter) if alter.kind == ObjectKind::Type => {
            let mut bound = BoundDdl::empty(ALTER);
            let mut preview = CatalogPreview::new(binder, &bound);
            for action in &alter.actions {
                alter_attribute(&preview.after(&bound)?, &alter.table.name, action, &mut bound)?;
                let cascades = matches!(
                    action,
                    TableAction::AddColumn { cascade: true, .. }
                        | TableAction::DropColumn { cascade: true, .. }
                        | TableAction::AlterColumn { cascade: true, .. }
                );
                for table in typed_tables(binder, owned(binder, &alter.table.name)?, cascades)? {
                    bind_actions(&preview.after(&bound)?, &ObjectId::Relation(table), &[action], &mut bound)?;
                }
            }
            Ok(bound)
        }
        Statement::AlterObject(alter) => return rename_part(binder, alter),
        Statement::CreateDomain(create) => domain::create(binder, create),
        Statement::AlterDomain { name, action } => domain::alter(binder, owned(binder, name)?, action),
        _ => return Ok(None),
    };
    bound.map(Some)
}

fn owned<'a>(binder: &Binder<'a>, name: &QualifiedName) -> Result<&'a UserType> {
    let missing = || Error::new(ErrorKind::UndefinedObject, format!("type \"{}\" does not exist", name.name));
    let ty = find(binder, name)?.ok_or_else(missing)?;
    binder.check_owner(ty.id, "type", &ty.name).map(|()| &**ty)
}

fn create(binder: &Binder<'_>, name: &QualifiedName, definition: &TypeDefinition) -> Result<BoundDdl> {
    let name = binder.new_name(name)?;
    let kind = match definition {
        TypeDefinition::Enum(labels) => {
            TypeKind::Enum(labels.iter().zip(1..).map(|(label, position)| EnumLabel::new(label, position)).collect())
        }
        TypeDefinition::Composite(fields) => {
            let mut attributes = Vec::new();
            for field in fields {
                append(&mut attributes, &field.name.name, &component(binder, &field.ty, field.collation.as_ref())?)?;
            }
            TypeKind::Composite(attributes)
        }
        TypeDefinition::Range(options) => range(binder, &name, options)?,
        TypeDefinition::Base(_) => return Err(Error::unsupported("base types and shell types are not supported")),
    };
    Ok(BoundDdl::single("CREATE TYPE", CatalogCommand::Type(TypeCommand::Create { name, kind })))
}

fn attribute(name: &str, ty: &Type) -> Result<TypeAttribute> {
    if types::is_pseudo(ty) {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, format!("column \"{name}\" has pseudo-type {ty}")));
    }
    Ok(TypeAttribute { name: name.to_owned(), ty: ty.reference() })
}

fn append(attributes: &mut Vec<TypeAttribute>, name: &str, ty: &Type) -> Result<()> {
    if attributes.iter().any(|other| other.name == name) {
        return Err(duplicate_column(name));
    }
    column::check_count(attributes.len())?;
    attributes.push(attribute(name, ty)?);
    Ok(())
}

fn range(binder: &Binder<'_>, name: &str, options: &[StorageOption]) -> Result<TypeKind> {
    let syntax = |message: String| Error::new(ErrorKind::Syntax, message);
    let mut subtype = None;
    let mut collate = None;
    let mut multirange = None;
    for option in options {
        let value = match &option.value {
            Some(OptionValue::Type(ty)) => TypeName::clone(ty),
            Some(OptionValue::String(word)) => match parse_type(word) {
                // A keyword such as `integer`.
                Ok(ty) if ty.name.qualifiers == ["pg_catalog"] => ty,
                _ => TypeName { name: build::name(word), modifiers: vec![], array_bounds: vec![], set_of: false },
            },
            _ => return Err(syntax(format!("{} requires a parameter", option.name))),
        };
        match option.name.as_str() {
            "subtype" => subtype = Some(value),
            "collation" => collate = Some(value.name),
            "multirange_type_name" => multirange = Some(value.name.name.to_string()),
            // This function only balances GiST indexes.
            "subtype_diff" => {}
            key @ ("canonical" | "subtype_opclass") => {
                return Err(Error::unsupported(format!("type attribute \"{key}\" is not supported")));
            }
            key => return Err(syntax(format!("type attribute \"{key}\" not recognized"))),
        }
    }
    let subtype = subtype.ok_or_else(|| syntax("type attribute \"subtype\" is required".into()))?;
    // Bounds are compared bytewise.
    let is_bytewise =
        collate.take_if(|name| matches!(name.name.as_str(), "C" | "POSIX" | "ucs_basic" | "pg_c_utf8")).is_some();
    let subtype = component(binder, &subtype, collate.as_ref())?.without_modifier();
    if !is_bytewise && collation::has_icu_default(binder) && subtype.any(&|part| part.id.info().collatable) {
        return Err(Error::unsupported("the default collation of this database is not supported for a range type")
            .hint("Specify collation = \"C\"."));
    }
    check_subtype(&subtype)?;
    let default =
        if name.contains("range") { name.replacen("range", "multirange", 1) } else { format!("{name}_multirange") };
    let multirange = multirange.unwrap_or_else(|| truncate_identifier(&default).to_string());
    Ok(TypeKind::Range { subtype: subtype.reference(), multirange })
}

fn check_subtype(subtype: &Type) -> Result<()> {
    if types::is_pseudo(subtype) {
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("range subtype cannot be {subtype}")));
    }
    if !subtype.id.is_ordered() {
        let message = format!("data type {subtype} has no default operator class for access method \"btree\"");
        return Err(Error::new(ErrorKind::UndefinedObject, message));
    }
    Ok(())
}

fn alter_enum(binder: &Binder<'_>, ty: &UserType, action: &TypeAction) -> Result<BoundDdl> {
    let wrong_kind = |kind: &str| Error::new(ErrorKind::WrongObjectType, format!("{} is not {kind}", ty.name));
    let TypeKind::Enum(labels) = &ty.kind else { return Err(wrong_kind("an enum")) };
    let position = |label: &str| {
        labels
            .iter()
            .position(|own| own.label == label)
            .ok_or_else(|| Error::invalid_value(format!("\"{label}\" is not an existing enum label")))
    };
    match action {
        TypeAction::AddValue { label, if_not_exists: true, .. } if position(label).is_ok() => {
            Ok(BoundDdl::skipped(ALTER, "42710", format!("enum label \"{label}\" already exists, skipping")))
        }
        TypeAction::AddValue { label, neighbor, .. } => {
            let index = match neighbor {
                Some((placement, neighbor)) => position(neighbor)? + usize::from(*placement == LabelPlacement::After),
                None => labels.len(),
            };
            let change = TypeChange::AddLabel(index, label.to_string());
            Ok(BoundDdl::single(ALTER, CatalogCommand::Type(TypeCommand::Alter { id: ty.id, change })))
        }
        TypeAction::RenameValue { from, to } => {
            let mut labels = labels.clone();
            labels[position(from)?].label = to.to_string();
            renamed(binder, ty, TypeKind::Enum(labels))
        }
        TypeAction::SetOptions(_) => Err(wrong_kind("a base type")),
    }
}

/// Gives a type a definition that differs in a name, and rewrites the stored definitions that use that name.
fn renamed(binder: &Binder<'_>, ty: &UserType, kind: TypeKind) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty(ALTER);
    rename::apply_and_rewrite(binder, &ObjectId::Type(ty.id), redefine(ty, kind), &mut bound).map(|()| bound)
}

fn rename_part(binder: &Binder<'_>, alter: &AlterObject) -> Result<Option<BoundDdl>> {
    let name = match &alter.object.name {
        ObjectName::Plain(name) => name,
        ObjectName::Type(ty) => &ty.name,
        _ => return Ok(None),
    };
    match (alter.object.kind, &alter.action) {
        (ObjectKind::Domain, ObjectAction::RenameConstraint { from, to }) => {
            domain::rename_constraint(owned(binder, name)?, from, to).map(Some)
        }
        (ObjectKind::Type, ObjectAction::RenameColumn { from, to, cascade }) => {
            let (ty, mut attributes) = composite(binder, name)?;
            let index = position_of(ty, &attributes, from)?;
            check_unused(ty, &attributes, to)?;
            attributes[index].name = to.to_string();
            let mut bound = renamed(binder, ty, TypeKind::Composite(attributes))?;
            let mut preview = CatalogPreview::new(binder, &BoundDdl::empty(ALTER));
            for table in typed_tables(binder, ty, *cascade)? {
                rename::rename(&preview.after(&bound)?, &object::column(binder.catalog, table, from)?, to, &mut bound)?;
            }
            Ok(Some(bound))
        }
        _ => Ok(None),
    }
}

/// Returns the tables that must follow a change of their type's attributes.
fn typed_tables(binder: &Binder<'_>, ty: &UserType, cascades: bool) -> Result<Vec<RelationId>> {
    let tables: Vec<_> = binder.catalog.annotations().tables_of_type(ty.id).collect();
    if !cascades && !tables.is_empty() {
        let message = format!("cannot alter type \"{}\" because it is the type of a typed table", ty.name);
        return Err(Error::new(ErrorKind::DependentObjects, message)
            .hint("Use ALTER ... CASCADE to alter the typed tables too."));
    }
    tables.iter().try_for_each(|table| object::check_owner(binder, &ObjectId::Relation(*table)))?;
    Ok(tables)
}

fn composite<'a>(binder: &Binder<'a>, name: &QualifiedName) -> Result<(&'a UserType, Vec<TypeAttribute>)> {
    match owned(binder, name)? {
        ty @ UserType { kind: TypeKind::Composite(attributes), .. } => Ok((ty, attributes.clone())),
        ty => Err(names::wrong_kind(&ty.name, "composite type")),
    }
}

fn position_of(ty: &UserType, attributes: &[TypeAttribute], name: &str) -> Result<usize> {
    attributes.iter().position(|own| own.name == name).ok_or_else(|| undefined_column(name, &ty.name))
}

fn check_unused(ty: &UserType, attributes: &[TypeAttribute], name: &str) -> Result<()> {
    if attributes.iter().any(|own| own.name == name) {
        let message = format!("column \"{name}\" of relation \"{}\" already exists", ty.name);
        return Err(Error::new(ErrorKind::DuplicateColumn, message));
    }
    Ok(())
}

fn alter_attribute(
    binder: &Binder<'_>,
    name: &QualifiedName,
    action: &TableAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    let (ty, mut attributes) = composite(binder, name)?;
    match action {
        TableAction::AddColumn { column, .. } if let Some(declared) = &column.ty => {
            check_unused(ty, &attributes, &column.name.name)?;
            let added = component(binder, declared, column.collation.as_ref())?;
            append(&mut attributes, &column.name.name, &added)?;
            if !datums::is_readable(&added) && domain::columns_with(binder.catalog, ty).next().is_some() {
                return Err(Error::unsupported(format!("type {added} is not supported within columns")));
            }
        }
        TableAction::AlterColumn { name, action, .. }
            if let ColumnAction::SetType { ty: declared, collation, .. } = &**action =>
        {
            let index = position_of(ty, &attributes, &name.name)?;
            attributes[index] = attribute(&name.name, &component(binder, declared, collation.as_ref())?)?;
        }
        TableAction::DropColumn { name, if_exists, cascade } => {
            match position_of(ty, &attributes, name) {
                Err(error) if *if_exists => bound.notice("00000", format!("{}, skipping", error.message())),
                index => {
                    let object = ObjectId::Column(ty.id, ColumnId(index? as u16 + 1));
                    cascade::drop_with_dependents(binder, &[object], *cascade, bound)?;
                }
            }
            return Ok(());
        }
        _ => return Err(Error::unsupported("this action is not supported for composite types")),
    }
    for dependent in atoll_query::references::dependents(binder.definitions, &ObjectId::Type(ty.id)) {
        if let ObjectId::Index(_, index) = dependent {
            let message = format!("cannot alter type \"{}\" because index \"{index}\" uses it", ty.name);
            return Err(Error::unsupported(message).hint("Drop the index first, and create it again afterwards."));
        }
    }
    bound.apply(redefine(ty, TypeKind::Composite(attributes)));
    Ok(())
}
