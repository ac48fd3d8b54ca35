//! Binds ATTACH PARTITION and DETACH PARTITION. A fragment is not a table, so both define a new relation, pass the
//! [rows](super::partition_rows) to it, and drop the old one.
//!
//! Invariant: the rows, indexes, constraints and triggers of the partition survive, and no event trigger sees them
//! dropped or created. Apart from [views](super::partition_views), it must have no other dependents.

use super::copied_members::{Rows, add_members, copy_trigger, declaration};
use super::partition_rows::{self, Attachment, TransferSteps};
use super::{alter_constraint, carry_over, partition_member, partition_not_null, partition_views, replica_identity};
use crate::ddl::admin::cascade;
use crate::ddl::clauses::validation;
use crate::ddl::names::{column_names, wrong_kind};
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, fragment, like, partition_key, rebuild, typed};
use crate::ddl::{Binder, BoundDdl, DdlStep, object, table_name, undefined_table};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ForeignKey, Fragment, Fragmentation, NewFragment, NewFragmentation,
    NewTable, ObjectCommand, ObjectId, RegionOptions, RelationName, Result, Table, TableChange, Transfer,
};
use atoll_query::system::Relations as _;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{
    Expr, ExprKind, LikeOption, ObjectKind, ObjectName, Partition, QualifiedName, Query, Select,
};

/// Attaches a table to the fragment `parent`, or else to `table`.
pub(super) fn attach(
    binder: &Binder<'_>,
    table: &Table,
    parent: Option<usize>,
    partition: &Partition,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let object = object::resolve(binder, ObjectKind::Table, &ObjectName::Plain(partition.table.clone()))?;
    object::check_owner(binder, &object)?;
    let name = binder.relation_name(&partition.table)?;
    let is_attached = || Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is already a partition"));
    let child = catalog.table(&name).ok_or_else(is_attached)?;
    let bounds = fragment::bounds(binder, &table.level(parent), &partition.bound)?;
    check_can_attach(catalog, table, child)?;
    check_columns(table, parent, child)?;
    atoll_model::check_bounds(&table.level(parent), &name, &bounds)?;
    carry_over::warn_of_losses(catalog, table, child, bound);
    let is_own = |member: &str| !is_inherited(catalog, table, parent, child, member);
    check_gains_no_privileges(binder, table, child, is_own)?;
    let mut preview = CatalogPreview::new(binder, bound);
    let staging = rebuild::staging_name(binder, &name);
    let sites = catalog.allocations().get(&child.id).into_iter().flat_map(|allocation| &allocation.sites);
    let sites = sites.map(|site| catalog.sites().name_of(*site)).collect();
    // The keys of the child must name the hidden columns of the table.
    let mut layout = Table::clone(child);
    let mut added = vec![];
    for own in layout.columns.iter_mut().filter(|own| own.key_expression().is_some()) {
        own.name = partition_key::find_or_add(table, partition_key::copy(own), &mut added);
    }
    let mut created = BoundDdl::empty(bound.tag);
    let mut planned = CatalogPreview::new(binder, &created);
    added.into_iter().for_each(|own| created.alter(table, TableChange::AddColumn(own)));
    let is_partitioned = child.fragments.is_empty() || catalog.placement().has_declared_fragments(child);
    let fragment = NewFragment {
        parent: parent.map(|position| table.fragments[position].name.clone()),
        key: declared_key(&layout, None).filter(|_| is_partitioned),
        regions: RegionOptions::of(catalog.placement().locality_of_table(child)),
        ..NewFragment::new(&staging, bounds, sites)
    };
    created.apply(CatalogCommand::CreateFragment { table: table.name.clone(), fragment });
    let staged = |fragment: &Fragment| staging_fragment(binder, child, fragment);
    if is_partitioned {
        for mut fragment in subpartitions(catalog, &layout, None, staged) {
            fragment.parent.get_or_insert_with(|| staging.to_string());
            created.apply(CatalogCommand::CreateFragment { table: table.name.clone(), fragment });
        }
    }
    let (extended, target) = planned.table_after(&created, &table.name)?;
    let position = target.fragments.position_of(&staging).ok_or_else(|| undefined_table(&staging))?;
    let attachment = Attachment { binder, child, table: target, position };
    let source = attachment.prepare(&rebuild::staging_name(&extended, &name), bound)?;
    let mut transfer = None;
    if let Some(source) = source {
        let stored = preview.table_after(bound, &source)?.1.clone();
        let first_locking = bound.steps.len();
        bound.steps.extend(created.steps);
        transfer = Some((TransferSteps { first_locking, transfer: bound.steps.len() }, stored));
        let indexes = vec![];
        bound.replace(CatalogCommand::Transfer(Transfer { source: source.clone(), target: staging.clone(), indexes }));
        attachment.check_own_references(&staging, bound);
        if source != name {
            bound.replace(CatalogCommand::DropTable { name: source, cascade: false });
        }
    } else {
        bound.steps.extend(created.steps);
        bound.steps.push(DdlStep::Copy {
            source: name.clone(),
            statement: rebuild::copy(binder, table, &name, &table.name, &[]),
            staging: None,
            role: crate::ddl::CopyRole::Owner,
        });
        bound.steps.push(check_all_arrived(catalog, &name, &staging));
    }
    // A partition cannot own a sequence. That of a serial column may have other users, so it stays.
    for sequence in catalog.tags().owned_sequences(child.id) {
        if !column::visible(child)
            .any(|own| catalog.sequences().is_identity(own) && sequence.owned_by == Some((child.id, own.id)))
        {
            bound.object(ObjectCommand::DisownSequence(sequence.name.clone()));
        }
    }
    let views = partition_views::of(binder, child, None);
    partition_views::check_row_security(binder, &views, &[child, table])?;
    partition_views::attach(&views, child, table, bound);
    let filled = preview.after(bound)?;
    bound
        .replacing(|bound| cascade::drop_replaced(&filled, object, &views, bound))
        .map_err(|error| with_dependents("attach", &name, error))?;
    bound.object(ObjectCommand::Rename {
        object: ObjectId::Fragment(table.id, staging.to_string()),
        name: name.to_string(),
    });
    for own in child.fragments.partitions().filter(|_| is_partitioned) {
        bound.object(ObjectCommand::Rename {
            object: ObjectId::Fragment(table.id, staged(own)),
            name: own.name.clone(),
        });
    }
    let partitions =
        (0..child.fragments.len()).filter(|at| is_partitioned && child.fragments[*at].bounds.is_partition());
    for position in partitions.map(Some).chain([None]) {
        carry_over::partition(child, position, &table.name, bound);
        replica_identity::carry_over(catalog, child, position, bound);
    }
    for trigger in catalog.triggers().of(child.id) {
        copy_trigger(trigger, child, table, Some(trigger.fragment().unwrap_or(name.as_str())), bound)?;
    }
    let indexes = add_members(&preview.after(bound)?, child, is_own, &table.name, Some(&name), Rows::Kept, bound)?;
    let (after, attached) = preview.table_after(bound, &table.name)?;
    carry_over::annotations(catalog, after.catalog, child, attached, &name, bound);
    for own in column::visible(child).filter(|own| own.not_null) {
        let (binder, table) = preview.table_after(bound, &table.name)?;
        if !partition_not_null::is_required(table, parent, &own.name) {
            let declared = own.not_null_name.as_deref().map(|given| partition_member::free_name(table, &name, given));
            let first = bound.steps.len();
            partition_not_null::set(&binder, table, &name, &own.name, declared, bound)?;
            alter_constraint::skip_validation(first, bound);
        }
    }
    partition_views::check(binder, &preview.after(bound)?, &views, &name)?;
    if let Some((steps, source)) = transfer {
        steps.carry_indexes(catalog, &preview.after(bound)?, &source, target, &indexes, bound);
    }
    Ok(())
}

/// Returns the PARTITION BY clause of a fragment, or else of the table.
fn declared_key(table: &Table, fragment: Option<usize>) -> Option<NewFragmentation> {
    let key = table.declared_key(fragment);
    let names = column_names(table, key.columns());
    match key {
        Fragmentation::List(_) => Some(NewFragmentation::List(names.concat())),
        Fragmentation::Range(_) => Some(NewFragmentation::Range(names)),
        Fragmentation::Hash(_) => Some(NewFragmentation::Hash(names)),
        Fragmentation::None
        | Fragmentation::Derived { .. }
        | Fragmentation::Nested { .. }
        | Fragmentation::Regional(_) => None,
    }
}

/// Returns a free name for a fragment while it exists in two tables.
fn staging_fragment(binder: &Binder<'_>, table: &Table, fragment: &Fragment) -> String {
    rebuild::staging_name(binder, &table.name.sibling(&fragment.id.0.to_string())).to_string()
}

/// Defines copies of the fragments under `top`, parents first. The direct partitions of `top` get no parent.
fn subpartitions(
    catalog: &Catalog,
    table: &Table,
    top: Option<usize>,
    name_of: impl Fn(&Fragment) -> String,
) -> Vec<NewFragment> {
    let fragments = &table.fragments;
    let define = |position: usize| {
        let own = &fragments[position];
        let sites = own.replicas.iter().filter(|site| !catalog.sites().is_default_group(**site));
        let sites = sites.map(|site| catalog.sites().name_of(*site)).collect();
        NewFragment {
            parent: fragments.parent(position).filter(|at| Some(*at) != top).map(|at| name_of(&fragments[at])),
            key: declared_key(table, Some(position)),
            regions: RegionOptions::of(catalog.placement().locality_of(own)),
            ..NewFragment::new(&name_of(own), own.bounds.own().clone(), sites)
        }
    };
    fragments.descendants(top).filter(|at| fragments[*at].bounds.is_partition()).map(define).collect()
}

/// Returns true if a constraint of `child` equals the one of that name which applies to its new parent.
fn is_inherited(catalog: &Catalog, table: &Table, parent: Option<usize>, child: &Table, name: &str) -> bool {
    let definition = |owner: &Table| {
        let check = owner.checks.iter().find(|own| own.name == name);
        let key = owner.foreign_keys.iter().find(|own| own.name == name);
        let condition = check.and_then(|own| partition_member::without_guards(owner, name, &own.expression));
        (condition, key.and_then(|own| declaration(catalog, owner, own).ok()))
    };
    let own = definition(child);
    (own.0.is_some() || own.1.is_some()) && table.applies_to(name, parent) && own == definition(table)
}

/// Checks that the selected indexes and constraints of `child` bring no code that would run as another owner.
fn check_gains_no_privileges(
    binder: &Binder<'_>,
    table: &Table,
    child: &Table,
    is_selected: impl Fn(&str) -> bool,
) -> Result<()> {
    let owner = binder.catalog.security().owner_of(table.id);
    if binder.catalog.security().has_privileges_of_role(binder.catalog.security().owner_of(child.id), owner) {
        return Ok(());
    }
    // The actions of foreign keys fire triggers as the table's owner.
    if let Some(trigger) = binder.catalog.triggers().of(child.id).first() {
        let name = trigger.declared_name();
        return Err(Error::unsupported(format!("cannot attach partition \"{}\" of another owner", child.name))
            .detail(format!("Trigger \"{name}\" could run with the privileges of role \"{owner}\"."))
            .hint("If you trust the trigger, give both tables the same owner."));
    }
    let may_run_code = |object: &ObjectId| match object {
        ObjectId::Type(id) => {
            !binder.catalog.types().get(id).is_some_and(|ty| matches!(ty.kind, atoll_model::TypeKind::Enum(_)))
        }
        other => matches!(other, ObjectId::Routine(_)),
    };
    for (object, used) in binder.definitions.text_dependencies() {
        if let ObjectId::Index(id, name) | ObjectId::Constraint(id, name) = object
            && *id == child.id
            && is_selected(name)
            && used.iter().any(may_run_code)
        {
            return Err(Error::unsupported(format!("cannot attach partition \"{}\" of another owner", child.name))
                .detail(format!("The expression of \"{name}\" would run with the privileges of role \"{owner}\"."))
                .hint("If you trust the expression, give both tables the same owner."));
        }
    }
    Ok(())
}

fn check_can_attach(catalog: &Catalog, table: &Table, child: &Table) -> Result<()> {
    if child.id == table.id {
        return Err(Error::new(ErrorKind::DuplicateTable, "circular inheritance not allowed"));
    }
    typed::check_untyped(catalog, child.id, "attach a")?;
    if catalog.tables().get(&child.id).is_some_and(|own| catalog.tables().root_of(own).region_column().is_some()) {
        return Err(Error::unsupported(format!("cannot attach table \"{}\", whose rows have regions", child.name))
            .hint("Set its option \"region\" first."));
    }
    if child.name.schema() != table.name.schema() {
        return Err(Error::unsupported("a partition must be in the schema of its table"));
    }
    if !catalog.row_security().policies_of(child.id).is_empty() {
        return Err(Error::unsupported("a fragment cannot have its own policies"));
    }
    check_can_copy(catalog, table).and(check_can_copy(catalog, child))
}

fn check_can_copy(catalog: &Catalog, table: &Table) -> Result<()> {
    if table.leaderless().is_some() {
        let message = format!("cannot attach or detach a partition because table \"{}\" is leaderless", table.name);
        return Err(Error::unsupported(message));
    }
    atoll_model::check_can_rebuild(catalog, table)
}

fn check_columns(table: &Table, parent: Option<usize>, child: &Table) -> Result<()> {
    let mismatch = |message: String| Err(Error::new(ErrorKind::DatatypeMismatch, message));
    if let Some(extra) = column::visible(child).find(|column| table.position_of(&column.name).is_none()) {
        return mismatch(format!(
            "table \"{}\" contains column \"{}\" not found in parent \"{}\"",
            child.name, extra.name, table.name
        ));
    }
    for column in column::visible(table) {
        let name = &column.name;
        match column::find(child, name) {
            Err(_) => return mismatch(format!("child table is missing column \"{name}\"")),
            Ok(own)
                if own.ty.exact() != column.ty.exact()
                    || own.declared.map(|d| d.ty) != column.declared.map(|d| d.ty) =>
            {
                return mismatch(format!("child table \"{}\" has different type for column \"{name}\"", child.name));
            }
            Ok(own) if (&own.collation, &own.expression) != (&column.collation, &column.expression) => {
                return mismatch(format!("column \"{name}\" in child table has another collation or expression"));
            }
            Ok(own) if !own.not_null && partition_not_null::is_required(table, parent, name) => {
                return mismatch(format!("column \"{name}\" in child table must be marked NOT NULL"));
            }
            Ok(_) => {}
        }
    }
    let mut shared = table.checks.iter().filter(|check| table.partition_member(&check.name).is_none());
    match shared
        .find(|check| !child.checks.iter().any(|own| (&own.name, &own.expression) == (&check.name, &check.expression)))
    {
        Some(check) => mismatch(format!("child table is missing constraint \"{}\"", check.name)),
        None => Ok(()),
    }
}

/// Returns a step that fails if some of the copied rows were placed in other fragments.
fn check_all_arrived(catalog: &Catalog, source: &RelationName, fragment: &RelationName) -> DdlStep {
    let count = |name| {
        let query =
            build::select([build::call("count", [build::integer(1)])], build::table(table_name(catalog, name)), None);
        Expr::from(ExprKind::Subquery(Box::new(query)))
    };
    let filter = Some(build::binary(count(source), "<>", count(fragment)));
    let query =
        Query::from(Select { targets: build::targets([build::integer(1)]), filter, ..Select::default() }).into();
    DdlStep::Check {
        locked_tables: vec![],
        query,
        owner: None,
        error: partition_rows::bounds_violation(source),
        subject: crate::ddl::Validated::Rows,
    }
}

fn with_dependents(verb: &str, name: &str, error: Error) -> Error {
    let Some(detail) = error.detail_text().filter(|_| error.kind() == ErrorKind::DependentObjects) else {
        return error;
    };
    Error::unsupported(format!("cannot {verb} partition \"{name}\" while other objects depend on it")).detail(detail)
}

/// Detaches a partition of the fragment `parent`, or else of `table`.
pub(super) fn detach(
    binder: &Binder<'_>,
    table: &Table,
    parent: Option<usize>,
    name: &QualifiedName,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let object = object::relation(binder, name)?;
    let name = binder.relation_name(name)?;
    let found = catalog.fragment(&name).filter(|(own, at)| own.id == table.id && own.fragments.parent(*at) == parent);
    let Some((_, position)) = found else {
        let message = format!("relation \"{name}\" is not a partition of relation \"{}\"", table.level(parent).name);
        return Err(Error::new(ErrorKind::UndefinedTable, message));
    };
    if catalog.topics().contains_key(&table.id) {
        return Err(wrong_kind(&table.name, "table"));
    }
    check_can_copy(catalog, table)?;
    let views = partition_views::of(binder, table, Some(position));
    partition_views::check_row_security(binder, &views, &[table])?;
    cascade::drop_replaced(binder, object.clone(), &views, &mut BoundDdl::empty(bound.tag))
        .map_err(|error| with_dependents("detach", &name, error))?;
    let bounds = table.partition_bounds(Some(position));
    let is_checked_first = |child: &Table, key: &ForeignKey| {
        child.id != table.id && bounds.columns().all(|(column, _)| key.parent_columns.contains(column))
    };
    for (child, key) in catalog.tags().references_to(table.id).filter(|(child, key)| is_checked_first(child, key)) {
        let error = still_referenced(&name, child, key);
        bound.steps.push(partition_rows::check_unreferenced(catalog, (table, &name), (&**child, key), error));
    }
    let mut preview = CatalogPreview::new(binder, bound);
    let staging = rebuild::staging_name(binder, &name);
    let sites = table.fragments[position].replicas.iter().map(|site| catalog.sites().name_of(*site)).collect();
    let fragmentation = declared_key(table, Some(position)).unwrap_or(NewFragmentation::Replicated);
    let mut new = NewTable { fragmentation, sites, ..NewTable::new(&staging, vec![]) };
    like::copy_definition(binder, &mut new, &name, &[(LikeOption::Defaults, true), (LikeOption::Generated, true)])?;
    let keys: Vec<_> =
        table.fragments.subtree(position).flat_map(|at| table.declared_key(Some(at)).columns()).collect();
    new.columns
        .extend(table.columns.iter().filter(|own| own.hidden && keys.contains(&&own.id)).map(partition_key::copy));
    let key = atoll_model::choose_name(&name, "", "pkey", |key| catalog.names().contains_key(&name.sibling(key)));
    new.primary_key = table.primary_key.as_ref().map(|_| (Some(key), column_names(table, &table.key)));
    bound.replace(CatalogCommand::CreateTable(Box::new(new)));
    for own in
        table.fragments[table.fragments.descendants(Some(position))].iter().filter(|own| own.bounds.is_partition())
    {
        let object = ObjectId::Fragment(table.id, own.name.clone());
        bound.object(ObjectCommand::Rename { object, name: staging_fragment(binder, table, own) });
    }
    for fragment in subpartitions(catalog, table, Some(position), |own| own.name.clone()) {
        bound.cascade(CatalogCommand::CreateFragment { table: staging.clone(), fragment });
    }
    let target = preview.table_after(bound, &staging)?.1.clone();
    let is_transferred = partition_rows::can_detach(binder, table, position, &target);
    if is_transferred {
        // The subpartitions have other names by now.
        let (_, renamed) = preview.table_after(bound, &table.name)?;
        partition_rows::cancel_moves(renamed, &renamed.fragments[renamed.fragments.subtree(position)], bound);
    }
    let steps = TransferSteps { first_locking: bound.steps.len(), transfer: bound.steps.len() };
    if is_transferred {
        let indexes = vec![];
        bound.replace(CatalogCommand::Transfer(Transfer { source: name.clone(), target: staging.clone(), indexes }));
    } else {
        bound.steps.push(DdlStep::Copy {
            source: name.clone(),
            statement: rebuild::copy(binder, table, &name, &staging, &[]),
            staging: None,
            role: crate::ddl::CopyRole::Owner,
        });
    }
    let emptied = preview.after(bound)?;
    bound.replacing(|bound| cascade::drop_replaced(&emptied, object, &views, bound))?;
    let change = TableChange::DetachFragment(name.to_string());
    bound.replace(CatalogCommand::AlterTable { table: table.name.clone(), change });
    let remaining = preview.after(bound)?.catalog;
    for (child, key) in remaining.tags().references_to(table.id).filter(|(child, key)| !is_checked_first(child, key)) {
        let mut step = validation::constraint(remaining, child, &key.name, remaining.security().owner_of(child.id))?;
        if let Some(DdlStep::Check { error, .. }) = &mut step {
            *error = still_referenced(&name, child, key);
        }
        bound.steps.extend(step);
    }
    bound.cascade(CatalogCommand::AlterTable { table: staging, change: TableChange::Rename(name.to_string()) });
    carry_over::access(binder, table, &name, bound);
    carry_over::key_include(catalog, table, &name, bound);
    for position in table.fragments.descendants(Some(position)) {
        carry_over::partition(table, Some(position), &name, bound);
    }
    for position in table.fragments.subtree(position).filter(|at| table.fragments[*at].bounds.is_partition()) {
        replica_identity::carry_over(catalog, table, Some(position), bound);
    }
    let (_, detached) = preview.table_after(bound, &name)?;
    for trigger in catalog.triggers().of(table.id) {
        if table.is_within(trigger.fragment().and_then(|own| table.fragments.position_of(own)), &name) {
            copy_trigger(trigger, table, detached, trigger.fragment().filter(|own| *own != name.as_str()), bound)?;
        }
    }
    let applies = |member: &str| {
        let is_below = table.constrained_fragments(member).is_some_and(|own| table.is_within(Some(own.start), &name));
        table.primary_key.as_deref() != Some(member) && (is_below || table.applies_to(member, Some(position)))
    };
    let indexes = add_members(&preview.after(bound)?, table, applies, &name, None, Rows::Kept, bound)?;
    let (after, detached) = preview.table_after(bound, &name)?;
    carry_over::annotations(catalog, after.catalog, table, detached, &name, bound);
    partition_views::check(binder, &after, &views, &name)?;
    partition_views::detach(&after, &views, table, detached, bound);
    if !views.is_empty() {
        let (after, detached) = preview.table_after(bound, &name)?;
        partition_views::warn_of_lost_access(&after, &views, detached, bound);
    }
    if is_transferred {
        steps.carry_indexes(catalog, &preview.after(bound)?, table, &target, &indexes, bound);
    }
    Ok(())
}

fn still_referenced(partition: &str, child: &Table, key: &ForeignKey) -> Error {
    let message = format!("removing partition \"{partition}\" violates foreign key constraint \"{}\"", key.name);
    Error::new(ErrorKind::ForeignKeyViolation, message).table(&child.name).constraint(&key.name)
}
