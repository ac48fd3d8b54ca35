//! What each kind of step does in the three stages of an online schema change.

use super::column_fill::ColumnWork;
use super::column_plan::Publication;
use super::index_build::{Target, index_expressions, publish_index};
use crate::commands::{data_steps, index_progress, phase, reindex};
use crate::ddl::DdlStep;
use crate::statement::StatementContext;
use atoll_model::{
    CatalogCommand, ColumnId, Error, IndexId, NewIndex, PartitionMember, PreparationStep, PreparedPart, RelationId,
    Result, Table, TableChange, choose_name,
};
use atoll_ports::progress::{IndexCommand, Progress};
use std::ops::Range;

/// Steps of a statement whose reading of rows is done before the switch.
pub(super) struct Task {
    pub(super) work: Work,
    /// The positions of the steps that the switch replaces.
    pub(super) steps: Range<usize>,
    /// The first of them.
    pub(super) step: DdlStep,
}

/// The content of a task.
#[derive(PartialEq)]
pub(super) enum Work {
    /// Builds an index, which has its final name.
    Index { index: NewIndex, member: Option<PartitionMember> },
    /// Makes writers enforce a new constraint, and validates the existing rows. A CHECK stands in for NOT NULL.
    Constraint {
        change: Box<TableChange>,
        parent: Option<(RelationId, Vec<ColumnId>)>,
        member: Option<PartitionMember>,
    },
    /// Validates a constraint that writers already enforce.
    Validation { name: String, expression: Option<String> },
    /// Builds a temporary index, in which a widening finds the rows whose keys change.
    Widening { index: NewIndex },
    /// Publishes shadow columns, or what depends on them. The first such task of a statement fills them all.
    Columns { fill: Option<Box<ColumnWork>>, publication: Publication },
    /// Builds a temporary index that enforces a key of a rekey's targets, or computes their hidden columns.
    CopySource { index: NewIndex },
    /// Stands for the targets of a rekey, which the statement fills after all tasks.
    Targets,
}

impl Task {
    pub(super) fn needs_hidden_parts(&self) -> bool {
        !matches!(self.work, Work::Validation { .. })
    }

    /// Returns the expressions that the task evaluates.
    pub(super) fn expressions(&self) -> Vec<String> {
        match &self.work {
            Work::Index { index, .. } | Work::Widening { index } | Work::CopySource { index } => {
                index_expressions(index)
            }
            Work::Targets => vec![],
            Work::Columns { fill, .. } => fill.iter().flat_map(|fill| fill.expressions()).collect(),
            Work::Constraint { change, .. } => match &**change {
                TableChange::AddCheck { expression, .. } => vec![expression.clone()],
                _ => vec![],
            },
            Work::Validation { expression, .. } => expression.iter().cloned().collect(),
        }
    }

    /// Returns true if the work of another task also serves this one.
    pub(super) fn is_served_by(&self, other: &Task) -> bool {
        match (&self.work, &other.work) {
            // Another relation may have taken a generated name meanwhile.
            (Work::Index { index, .. }, Work::Index { index: built, .. }) => index.declared() == built.declared(),
            (own, done) => own == done,
        }
    }

    /// Adds the task's parts to the table, in a side transaction.
    pub(super) async fn declare(&self, cx: &StatementContext, table: RelationId) -> Result<Vec<PreparedPart>> {
        let (part, name, member) = match &self.work {
            Work::Index { index, member } => {
                let (id, name) = declare_index(cx, table, index).await?;
                (PreparedPart::Index(id), name, member)
            }
            Work::Constraint { change, member, .. } => {
                let name = declare_constraint(cx, table, TableChange::clone(change)).await?;
                (PreparedPart::Constraint(name.clone()), name, member)
            }
            Work::Widening { index } | Work::CopySource { index } => {
                return Ok(vec![PreparedPart::Index(declare_index(cx, table, index).await?.0)]);
            }
            Work::Targets => return Ok(vec![PreparedPart::Targets]),
            Work::Columns { fill: Some(fill), .. } => return Box::pin(fill.declare(cx, table)).await,
            Work::Validation { .. } | Work::Columns { fill: None, .. } => return Ok(vec![]),
        };
        if let Some(member) = member {
            let member = PartitionMember { name, ..member.clone() };
            reindex::alter(cx, table, TableChange::AddPartitionMember(member)).await?;
        }
        Ok(vec![part])
    }

    /// Reads the existing rows, in side transactions.
    pub(super) async fn work(&self, cx: &StatementContext, table: RelationId, parts: &[PreparedPart]) -> Result<()> {
        match &self.work {
            Work::Columns { fill: Some(fill), .. } => return Box::pin(fill.work(cx, table)).await,
            Work::Columns { fill: None, .. } | Work::Targets => return Ok(()),
            _ => {}
        }
        let definition = reindex::current_table(&cx.shared.cluster.catalog(), table)?;
        if let (
            Work::Index { index, .. } | Work::Widening { index } | Work::CopySource { index },
            [PreparedPart::Index(id)],
        ) = (&self.work, parts)
        {
            let progress = index_progress::start(cx, IndexCommand::Create, Some(&*definition));
            let filled = Target { table, index: *id }.fill(cx, &progress).await;
            cx.view.session.commands.keep_until_commit(progress);
            return filled.map_err(|error| with_final_name(error, &definition, *id, index));
        }
        let step = &self.step;
        phase::run(cx, |cx: StatementContext| async move { data_steps::check_enforced(&cx, step).await }).await
    }

    /// Returns the steps that replace those of the task. The parts that they do not publish are discarded first.
    pub(super) fn switch(&self, table: &Table, parts: &[PreparedPart]) -> Vec<DdlStep> {
        let alter = |change| DdlStep::Apply(CatalogCommand::AlterTable { table: table.name.clone(), change });
        match (&self.work, parts) {
            (Work::Index { index, .. }, [PreparedPart::Index(id)]) => {
                publish_index(*id, index).into_iter().map(alter).collect()
            }
            (Work::Widening { .. }, [PreparedPart::Index(id)]) => {
                let removal = TableChange::Preparation(PreparationStep::Remove(PreparedPart::Index(*id)));
                vec![alter(TableChange::AdvanceIndex(*id)), self.step.clone(), alter(removal)]
            }
            (Work::Columns { publication, .. }, _) => publication.steps(table),
            _ => vec![],
        }
    }
}

/// Returns true for a part that the switch publishes. It adds a constraint anew, because that reads no rows.
pub(super) fn is_published(part: &PreparedPart) -> bool {
    !matches!(part, PreparedPart::Constraint(_))
}

/// Adds an invalid index, and returns its ID and its name.
pub(super) async fn declare_index(
    cx: &StatementContext,
    table: RelationId,
    index: &NewIndex,
) -> Result<(IndexId, String)> {
    let name = free_name(cx, table, index.name.as_deref().unwrap_or_default(), true)?;
    let mut index = NewIndex { name: Some(name.clone()), constraint: false, concurrently: true, ..index.clone() };
    index.definition.iter_mut().for_each(|definition| definition.primary = false);
    Ok((reindex::create(cx, table, index, None, &Progress::default()).await?, name))
}

/// Adds a constraint as NOT VALID, and returns its name.
async fn declare_constraint(cx: &StatementContext, table: RelationId, mut change: TableChange) -> Result<String> {
    let name = match &mut change {
        TableChange::AddCheck { name, .. } => name,
        TableChange::AddForeignKey(key) => key.name.get_or_insert_default(),
        _ => return Err(Error::internal("a prepared change adds no constraint")),
    };
    *name = free_name(cx, table, name, false)?;
    let name = name.clone();
    reindex::alter(cx, table, change).await?;
    reindex::alter(cx, table, TableChange::SetValid { name: name.clone(), valid: false }).await?;
    Ok(name)
}

/// Returns the name of a hidden part. The errors of writers show it, so it is the final one unless that is still taken.
fn free_name(cx: &StatementContext, table: RelationId, wanted: &str, is_index: bool) -> Result<String> {
    let catalog = cx.catalog();
    let table = reindex::current_table(&catalog, table)?;
    let is_taken = |name: &str| {
        table.has_constraint(name)
            || table.indexes.iter().any(|index| index.name == name)
            || (is_index && catalog.names().contains_key(&table.name.sibling(name)))
    };
    Ok(if is_taken(wanted) { choose_name(wanted, "", "new", is_taken) } else { wanted.to_owned() })
}

/// Restates the error of a build for the name that the index would have had.
fn with_final_name(error: Error, table: &Table, id: IndexId, index: &NewIndex) -> Error {
    let stored = table.index(id).map(|own| own.name.as_str());
    match index.name.as_deref() {
        Some(name) if error.constraint_name() == stored && stored != Some(name) => {
            error.while_building_index(name, table.name.as_str())
        }
        _ => error,
    }
}
