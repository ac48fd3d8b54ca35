//! Creates, changes and drops user-defined types.
//!
//! Invariant: the stored text and the rank of an enum label never change, and are unique within its type.

use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, DomainType, EnumLabel, Error, ErrorKind, RelationId, Result, TypeChange, TypeCommand, TypeKind, UserType,
};
use std::collections::BTreeSet;
use std::sync::Arc;

const MAX_LABELS: usize = 16_384;
const MAX_LABEL_BYTES: usize = 63;

pub(super) fn apply(catalog: &mut Catalog, command: &TypeCommand) -> Result<()> {
    let mut ty = match command {
        TypeCommand::Create { name, kind } => {
            limits::check("types", catalog.types.len(), limits::MAX_RELATIONS)?;
            UserType { id: RelationId(catalog.fresh_id()?), name: name.clone(), kind: kind.clone() }
        }
        TypeCommand::Alter { id, change } => alter(catalog, *id, change)?,
        TypeCommand::Drop(id) => return catalog.types.remove(id).map(drop).ok_or_else(|| undefined(*id)),
    };
    ty.names().try_for_each(|(name, _)| names::check(name))?;
    let oids: Vec<&mut u32> = match &mut ty.kind {
        TypeKind::Enum(labels) => {
            check_labels(labels)?;
            labels.iter_mut().map(|label| &mut label.oid).collect()
        }
        TypeKind::Domain(DomainType { checks, .. }) => {
            limits::check("constraints", checks.len().saturating_sub(1), limits::MAX_CONSTRAINTS)?;
            checks.iter_mut().map(|check| &mut check.oid).collect()
        }
        TypeKind::Composite(_) | TypeKind::Range { .. } => Vec::new(),
    };
    for oid in oids.into_iter().filter(|oid| **oid == 0) {
        *oid = catalog.fresh_id()?;
    }
    catalog.types.insert(ty.id, Arc::new(ty));
    Ok(())
}

pub(super) fn undefined(id: RelationId) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("type with OID {id} does not exist"))
}

fn alter(catalog: &mut Catalog, id: RelationId, change: &TypeChange) -> Result<UserType> {
    let mut ty = UserType::clone(catalog.types.get(&id).ok_or_else(|| undefined(id))?);
    match (change, &mut ty.kind) {
        (TypeChange::Rename(name), _) => ty.name = name.clone(),
        (TypeChange::Redefine(new), kind) => {
            *kind = new.clone();
            if !matches!(new, TypeKind::Enum(_)) {
                revise_columns(catalog, id);
            }
        }
        (TypeChange::AddLabel(index, label), TypeKind::Enum(labels)) if *index <= labels.len() => {
            add_label(labels, *index, label);
        }
        (TypeChange::SetDefault(default), TypeKind::Domain(domain)) => domain.default.clone_from(default),
        (TypeChange::DropCheck(name), TypeKind::Domain(domain)) => domain.checks.retain(|check| check.name != *name),
        (TypeChange::DropAttribute(name), TypeKind::Composite(fields)) => fields.retain(|field| field.name != *name),
        _ => return Err(Error::internal(format!("the change does not apply to type \"{}\"", ty.name))),
    }
    Ok(ty)
}

/// Changes the definition of each column that holds values of a type.
fn revise_columns(catalog: &mut Catalog, id: RelationId) {
    let mut tables = catalog.tables.clone();
    for table in tables.values_mut() {
        for position in 0..table.columns.len() {
            if let Some(mut declared) = table.columns[position].declared
                && catalog.objects().type_contains(declared.ty, id)
            {
                declared.revision = declared.revision.wrapping_add(1);
                Arc::make_mut(table).columns[position].declared = Some(declared);
            }
        }
    }
    catalog.tables = tables;
}

fn check_labels(labels: &[EnumLabel]) -> Result<()> {
    limits::check("labels in an enum type", labels.len().saturating_sub(1), MAX_LABELS)?;
    let mut seen = BTreeSet::new();
    for EnumLabel { label, .. } in labels {
        if label.len() > MAX_LABEL_BYTES {
            return Err(Error::new(ErrorKind::InvalidName, format!("invalid enum label \"{label}\""))
                .detail(format!("Labels must be {MAX_LABEL_BYTES} bytes or less.")));
        }
        if !seen.insert(label) {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("enum label \"{label}\" already exists")));
        }
    }
    Ok(())
}

fn add_label(labels: &mut Vec<EnumLabel>, index: usize, label: &str) {
    let mut new = EnumLabel::new(label, 1);
    // A renamed label keeps the text that it was created with.
    while labels.iter().any(|other| other.stored == new.stored) {
        new.stored.push('~');
    }
    match (labels[..index].last(), labels.get(index)) {
        (None, None) => {}
        (Some(last), None) => (new.order, new.rank) = (last.order + 1.0, vec![last.rank[0] + 1]),
        (None, Some(first)) => (new.order, new.rank) = (first.order - 1.0, vec![first.rank[0] - 1]),
        (Some(before), Some(after)) => {
            (new.order, new.rank) = (before.order.midpoint(after.order), rank_between(&before.rank, &after.rank));
            if new.order <= before.order || new.order >= after.order {
                labels.iter_mut().zip(1_u16..).for_each(|(label, position)| label.order = position.into());
                new.order = labels[index].order - 0.5;
            }
        }
    }
    labels.insert(index, new);
}

/// Returns a rank that sorts between two others.
fn rank_between(before: &[i32], after: &[i32]) -> Vec<i32> {
    let common = before.iter().zip(after).take_while(|(a, b)| a == b).count();
    let (prefix, last) = match before.get(common + 1) {
        _ if common == before.len() => (before, after[common] - 1),
        Some(next) => (&before[..=common], next + 1),
        None => (before, 0),
    };
    [prefix, &[last][..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_can_be_inserted_anywhere_without_changing_ranks() {
        let places: [fn(usize) -> usize; 4] = [|n| n.min(1), |n| n.saturating_sub(1), |n| n / 2, |n| 7919 % (n + 1)];
        for place in places {
            let mut labels = Vec::new();
            for count in 0..100 {
                add_label(&mut labels, place(count), &count.to_string());
                assert!(labels.is_sorted_by(|a, b| a.rank < b.rank && a.order < b.order));
            }
        }
    }
}
