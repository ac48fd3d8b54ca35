//! Plans the layout of a table that follows a parent: one that becomes co-located, or whose parent's layout changes.
//!
//! Invariant: rows are placed by their parent rows only if a validated foreign key guarantees that those exist.

use crate::catalog::apply::errors::{check_all_serve, check_idle, invalid};
use crate::catalog::apply::tables::columns::hashes_alike;
use crate::catalog::apply::tables::fragments::{derived_fragment, referenced_parent_column};
use crate::catalog::objects::names;
use crate::{
    Allocation, Catalog, ColumnId, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, Fragmentation, RelationName,
    Result, Table, TargetLayout,
};

/// Plans `SET (colocate_with = parent, colocate_on = column)`.
pub(super) fn attach(
    catalog: &Catalog,
    table: &Table,
    parent: &RelationName,
    column: &str,
) -> Result<(TargetLayout, Vec<Fragment>)> {
    let parent = catalog.table_named(parent)?;
    let refuse = |reason: &str| {
        invalid(format!("cannot co-locate table \"{}\" with \"{}\"", table.name, parent.name)).detail(reason)
    };
    let mut ancestors = std::iter::successors(Some(&parent), |child| match &child.fragmentation {
        Fragmentation::Derived { parent, .. } => catalog.tables.get(parent),
        _ => None,
    });
    if ancestors.any(|ancestor| ancestor.id == table.id) {
        return Err(refuse("A table cannot be derived from itself."));
    }
    if parent.fragments.is_empty() || catalog.topics.broker_topic(parent.id).is_some() {
        return Err(refuse("The parent has no fragments."));
    }
    let declared = parent.without_shards();
    if declared.has_subpartitions() {
        return Err(refuse("The parent has subpartitions."));
    }
    check_idle(catalog, &parent)?;
    check_all_serve(&parent)?;
    parent.fragments.iter().try_for_each(|fragment| parent.check_not_lost(fragment))?;
    let own = table.columns.iter().find(|own| own.name == column && !own.hidden);
    let own = own.ok_or_else(|| names::no_column(table, column))?;
    let referenced = referenced_parent_column(&declared, column).and_then(|(id, _)| parent.position(id));
    let Some(referenced) = referenced.map(|position| &parent.columns[position]) else {
        return Err(refuse("The parent has neither a fragmentation column of this name nor a single-column key."));
    };
    if !hashes_alike(&own.ty, &referenced.ty) {
        return Err(type_mismatch(table, own.id, &parent));
    }
    let (layout, targets) = derive(table, &parent, [own.id, referenced.id], false)?;
    // The parent keeps its fragments, and only the parent row tells which of them a row joins.
    let is_indirect = matches!(layout.fragmentation, Fragmentation::Derived { direct: false, .. });
    Ok((TargetLayout { blocks_writers: layout.blocks_writers || is_indirect, ..layout }, targets))
}

/// Plans the layout of a derived table. `parent` has its target layout.
pub(super) fn follow(child: &Table, parent: &Table, keeps_bounds: bool) -> Result<(TargetLayout, Vec<Fragment>)> {
    let Fragmentation::Derived { column, parent_column, .. } = child.fragmentation else {
        return Err(Error::internal(format!("table \"{}\" is not derived", child.name)));
    };
    derive(child, parent, [column, parent_column], keeps_bounds)
}

fn derive(
    child: &Table,
    parent: &Table,
    [column, parent_column]: [ColumnId; 2],
    keeps_bounds: bool,
) -> Result<(TargetLayout, Vec<Fragment>)> {
    let direct = match &parent.fragmentation {
        _ if keeps_bounds => matches!(child.fragmentation, Fragmentation::Derived { direct: true, .. }),
        Fragmentation::None => true,
        Fragmentation::List(key) | Fragmentation::Derived { column: key, direct: true, .. } => *key == parent_column,
        Fragmentation::Range(key) | Fragmentation::Hash(key) => *key == [parent_column],
        Fragmentation::Derived { direct: false, .. } | Fragmentation::Nested { .. } | Fragmentation::Regional(_) => {
            false
        }
    };
    let ty = |table: &Table, id| table.position(id).map(|position| table.columns[position].ty.clone());
    let is_hashed = |own: &Fragment| matches!(own.bounds, FragmentBounds::All | FragmentBounds::Hash { .. });
    if let Some((own, referenced)) =
        ty(child, column).zip(ty(parent, parent_column)).filter(|_| direct && !keeps_bounds)
        && !(hashes_alike(&own, &referenced)
            && (own.arrow() == referenced.arrow() || parent.fragments.iter().all(is_hashed)))
    {
        return Err(type_mismatch(child, column, parent));
    }
    // Bounds and the lookup of a parent row compare stored values, in which trailing spaces count.
    let holds_bpchar = |table: &Table, id| table.columns.iter().any(|own| own.id == id && own.holds_bpchar());
    let is_only_hashed = direct && parent.has_only_hash_bounds();
    if !is_only_hashed && (holds_bpchar(child, column) || holds_bpchar(parent, parent_column)) {
        let message =
            format!("table \"{}\" cannot be co-located by a column of type bpchar in this layout", child.name);
        return Err(Error::unsupported(message).hint("Change the type of the column to text."));
    }
    if !direct && !keeps_bounds {
        check_references(child, parent, column, parent_column)?;
    }
    let target = |(position, own): (usize, &Fragment)| {
        let target = derived_fragment(&child.name, &parent.name, FragmentId(0), own, direct, position);
        if keeps_bounds { Fragment { name: child.fragments[position].name.clone(), ..target } } else { target }
    };
    let layout = TargetLayout {
        fragmentation: Fragmentation::Derived { parent: parent.id, column, parent_column, direct },
        replication: parent.replication.clone(),
        on_replica_down: parent.on_replica_down,
        allocation: Allocation::new(vec![], 1),
        is_declared: false,
        keeps_bounds,
        blocks_writers: child.leaderless().is_some(),
    };
    Ok((layout, parent.fragments.iter().enumerate().map(target).collect()))
}

fn type_mismatch(child: &Table, column: ColumnId, parent: &Table) -> Error {
    let name = child.column_names(&[column]).concat();
    let parent = &parent.name;
    let message =
        format!("type of column \"{}.{name}\" does not match the referenced column of \"{parent}\"", child.name);
    Error::new(ErrorKind::DatatypeMismatch, message)
}

/// Checks that the rows of `child` can be stored with their parent rows.
fn check_references(child: &Table, parent: &Table, column: ColumnId, parent_column: ColumnId) -> Result<()> {
    let has_foreign_key = child.foreign_keys.iter().any(|key| {
        key.parent == parent.id
            && key.columns == [column]
            && key.parent_columns == [parent_column]
            && !key.options.not_valid
    });
    let has_index =
        child.key.first() == Some(&column) || child.indexes.iter().any(|index| index.columns.first() == Some(&column));
    let name = child.column_names(&[column]).concat();
    let detail = if parent.key != [parent_column] {
        format!("Column \"{name}\" would refer to neither the fragmentation key nor the primary key of the parent.")
    } else if !has_foreign_key || !has_index {
        format!(
            "Storing each row with its parent row requires a validated foreign key and an index on column \"{name}\"."
        )
    } else {
        return Ok(());
    };
    let message =
        format!("table \"{}\" cannot be co-located with this layout of table \"{}\"", child.name, parent.name);
    Err(Error::new(ErrorKind::InvalidTableDefinition, message)
        .detail(detail)
        .hint("ALTER TABLE … SET (colocate_with = none) gives a co-located table a layout of its own."))
}
