//! Replaces the stored SQL texts of objects.

use crate::{AuxiliaryDefinition, Catalog, Error, ObjectId, Result, RoutineBody, TypeKind};
use std::sync::Arc;

/// Applies [`CatalogCommand::ReplaceTexts`](crate::CatalogCommand::ReplaceTexts).
pub(super) fn replace_texts(catalog: &mut Catalog, replacements: &[(ObjectId, Vec<String>)]) -> Result<()> {
    for (object, texts) in replacements {
        let stored = texts_mut(catalog, object).filter(|stored| stored.len() == texts.len());
        let stored = stored.ok_or_else(|| Error::internal(format!("cannot replace the text of {object:?}")))?;
        stored.into_iter().zip(texts).for_each(|(stored, text)| stored.clone_from(text));
    }
    Ok(())
}

fn texts_mut<'a>(catalog: &'a mut Catalog, object: &ObjectId) -> Option<Vec<&'a mut String>> {
    Some(match object {
        ObjectId::Relation(id) => match catalog.views.get_mut(id) {
            Some(view) => vec![&mut Arc::make_mut(view).query],
            None => vec![&mut Arc::make_mut(catalog.materialized.get_mut(id)?).query],
        },
        ObjectId::Default(id, column) if catalog.views.contains_key(id) => {
            vec![catalog.view_options.get_mut(id)?.defaults.get_mut(&usize::from(column.0.checked_sub(1)?))?]
        }
        ObjectId::Default(id, column) | ObjectId::Column(id, column) => {
            let column = Arc::make_mut(catalog.tables.get_mut(id)?).columns.iter_mut().find(|own| own.id == *column)?;
            column.default.iter_mut().chain(&mut column.expression).collect()
        }
        ObjectId::Constraint(id, _) | ObjectId::Type(id) if catalog.types.contains_key(id) => {
            let TypeKind::Domain(domain) = &mut Arc::make_mut(catalog.types.get_mut(id)?).kind else { return None };
            let ObjectId::Constraint(_, name) = object else { return Some(domain.default.iter_mut().collect()) };
            vec![&mut domain.checks.iter_mut().find(|check| check.name == *name)?.expression]
        }
        ObjectId::Constraint(id, name) => {
            let checks = &mut Arc::make_mut(catalog.tables.get_mut(id)?).checks;
            vec![&mut checks.iter_mut().find(|check| check.name == *name)?.expression]
        }
        ObjectId::Index(id, name) => {
            let indexes = &mut Arc::make_mut(catalog.tables.get_mut(id)?).indexes;
            indexes.iter_mut().find(|index| index.name == *name)?.expressions_mut().collect()
        }
        ObjectId::Trigger(id, name) => {
            let trigger = catalog.triggers.get_mut(id)?.iter_mut().find(|trigger| trigger.name == *name)?;
            Arc::make_mut(trigger).condition.iter_mut().collect()
        }
        ObjectId::Policy(id, name) => {
            let policies = &mut catalog.row_security.get_mut(id)?.policies;
            let policy = Arc::make_mut(policies.iter_mut().find(|policy| policy.name == *name)?);
            policy.using.iter_mut().chain(&mut policy.check).collect()
        }
        ObjectId::PublicationMember(table, id) => {
            let members = &mut catalog.table_publishing.get_mut(table)?.members;
            members.iter_mut().find(|member| member.id == *id)?.filter.iter_mut().collect()
        }
        ObjectId::Auxiliary(id) => match &mut Arc::make_mut(catalog.auxiliaries.get_mut(id)?).definition {
            AuxiliaryDefinition::Statistics(statistics) => statistics.expressions.iter_mut().collect(),
            _ => return None,
        },
        ObjectId::Routine(id) => {
            let routine = Arc::make_mut(catalog.routines.get_mut(id)?);
            let body = if let RoutineBody::Standard(text) = &mut routine.body { Some(text) } else { None };
            routine.parameters.iter_mut().filter_map(|parameter| parameter.default.as_mut()).chain(body).collect()
        }
        _ => return None,
    })
}
