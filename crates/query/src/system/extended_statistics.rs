//! The definitions of statistics objects.

use super::definitions::column_list;
use super::print::{self, clause, commas};
use super::{Reader, texts};
use atoll_model::{Auxiliary, ObjectId, StatisticsObject};

/// Returns the expressions of a statistics object.
pub(crate) fn expressions(reader: &Reader<'_>, object: &Auxiliary) -> Vec<String> {
    let stored = object.statistics().into_iter().flat_map(|statistics| &statistics.expressions);
    stored.map(|text| texts::show(reader, &ObjectId::Auxiliary(object.id), text, true)).collect()
}

/// Returns what follows ON in the definition of a statistics object.
pub(crate) fn keys(reader: &Reader<'_>, object: &Auxiliary) -> Option<String> {
    let statistics = object.statistics()?;
    let columns = column_list(reader.catalog.tables().get(&statistics.table)?, &statistics.columns);
    let printed = expressions(reader, object).into_iter().map(print::key_expression);
    Some(commas(Some(columns).filter(|columns| !columns.is_empty()).into_iter().chain(printed)))
}

/// Returns CREATE STATISTICS.
pub(crate) fn definition(reader: &Reader<'_>, object: &Auxiliary) -> Option<String> {
    let statistics = object.statistics()?;
    let mut kinds = StatisticsObject::KINDS.to_vec();
    kinds.retain(|(_, letter)| statistics.kinds.contains(*letter));
    let named = if kinds.len() < StatisticsObject::KINDS.len() { kinds.as_slice() } else { &[] };
    Some(format!(
        "CREATE STATISTICS {}{} ON {} FROM {}",
        reader.qualified(&object.qualified_name()?),
        clause(" (", named.iter().map(|(name, _)| name), ")"),
        keys(reader, object)?,
        reader.relation_by_oid(statistics.table.0)?,
    ))
}
