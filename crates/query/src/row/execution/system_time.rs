//! AS OF SYSTEM TIME in a statement. Each clause has a read-only transaction of its own, which ends with the statement.
//!
//! Invariant: a scan under a clause reads through that clause's transaction, or fails.

use super::backend::TransactionBackend;
use crate::partition_keys::PartitionKeys;
use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::system::functions::CallContext;
use atoll_model::{Error, RelationId, Result, clock};
use atoll_ports::cluster::SnapshotAt;
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_sql::algebra::{self, Expr};
use atoll_sql::eval::Evaluator;
use atoll_sql::types::{Datum, Interval, Settings, TimestampTz};
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;

/// How far in the future a time may be, because it can come from the clock of another machine.
const MAX_CLOCK_SKEW: Duration = Duration::from_millis(500);

impl RunContext {
    /// Returns the context for a statement with AS OF SYSTEM TIME, or `None` if this context will do.
    pub(crate) async fn at_system_times(&self, plan: &RowPlan, parameters: &[Datum]) -> Result<Option<RunContext>> {
        if plan.algebra.system_times.is_empty() || !self.past.is_empty() {
            return Ok(None);
        }
        open(plan, self, parameters).boxed().await.map(Some)
    }

    /// Returns the context through which a scan of the plan reads its table.
    pub(crate) fn reader_of(&self, plan: &RowPlan, table: &algebra::Table) -> Result<&RunContext> {
        let Some(clause) = plan.algebra.system_time_of(table) else { return Ok(self) };
        self.past.get(clause).ok_or_else(|| Error::unsupported("AS OF SYSTEM TIME is not supported here"))
    }

    /// Returns the context through which all scans of a plan read, or `None` if they read at different times.
    pub(crate) fn only_reader(&self, plan: &RowPlan) -> Option<&RunContext> {
        if plan.algebra.system_times.is_empty() {
            return Some(self);
        }
        let scans = algebra::scans(&plan.algebra.root);
        let mut readers = scans.iter().map(|(scan, _)| self.reader_of(plan, &scan.table).ok());
        let first = readers.next().unwrap_or(Some(self))?;
        readers.all(|other| other.is_some_and(|other| Arc::ptr_eq(&other.txn, &first.txn))).then_some(first)
    }

    /// Corrects the result of `partition_oid`, which follows the current bounds, if the statement reads partitions that
    /// have since been detached, dropped, split or merged.
    pub(crate) fn partition_as_read(&self, cx: &CallContext<'_>, arguments: &[Datum], current: Datum) -> Result<Datum> {
        let Some((Datum::Oid(oid), values)) = arguments.split_first() else { return Ok(current) };
        let Some(table) = cx.catalog.tables().get(&RelationId(*oid)) else { return Ok(current) };
        let unknown = || {
            Error::unsupported(format!("cannot determine tableoid of table \"{}\" at an earlier time", table.name))
                .detail("The partitions of the table have changed since then.")
        };
        let current_oid = if let Datum::Oid(own) = &current { Some(*own) } else { None };
        let partition_for = |reader: &RunContext| -> Result<Option<u32>> {
            let Some(earlier) = reader.txn.earlier_layout(table) else { return Ok(current_oid) };
            // The arguments are the values of the current key.
            let key = table.fragmentation_positions();
            let has_values = earlier.fragmentation_positions().iter().all(|position| key.contains(position));
            // Only a repartition can give partitions to a table that had none.
            let had_partitions = earlier.repartitioning.generation == table.repartitioning.generation
                || cx.catalog.placement().has_declared_fragments(&earlier);
            if !has_values || !had_partitions {
                return Err(unknown());
            }
            let Some(bound) = cx.relations.table(&table.name) else { return Ok(current_oid) };
            let keys = PartitionKeys::new(table, &bound);
            let position = keys.partition(&earlier, values.iter(), cx.session.interrupt())?;
            Ok(position.map(|position| earlier.fragments[position].oid()))
        };
        // The call does not tell from which of the statement's times its row comes.
        let partition = partition_for(self)?;
        for reader in &self.past {
            if partition_for(reader)? != partition {
                return Err(unknown());
            }
        }
        Ok(partition.map_or(Datum::Null, Datum::Oid))
    }
}

async fn open(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<RunContext> {
    let clauses = &plan.algebra.system_times;
    let covers_statement = clauses.first().is_some_and(|clause| clause.covers_statement) && !plan.writes();
    let may_read_in_routines = plan.summary.calls_stable_routines || plan.summary.calls_volatile_routines;
    if covers_statement && may_read_in_routines && cx.nesting.has_waiting_statements() {
        // Their statements would be adjusted for the writes of the waiting ones, which belong to another transaction.
        return Err(Error::unsupported(
            "within a function, a query with AS OF SYSTEM TIME can call only IMMUTABLE functions",
        ));
    }
    let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..cx.txn.options() };
    let mut result = RunContext { partials: None, ..cx.clone() };
    let mut times = Vec::new();
    for clause in clauses {
        let time = evaluate(&clause.time, plan, cx, parameters).await?;
        let txn = match times.iter().position(|earlier| *earlier == time) {
            Some(index) => result.past[index].txn.clone(),
            None => {
                let txn = cx.cluster.begin(options);
                txn.counters().set_database(cx.txn.counters().database());
                txn.set_snapshot(SnapshotAt::Time(time)).await?;
                txn.begin_statement().await?;
                txn
            }
        };
        times.push(time);
        result.past.push(RunContext { txn, partials: None, ..cx.clone() });
    }
    if covers_statement {
        result.txn = result.past[0].txn.clone();
        result.session = cx.session.in_transaction(result.txn.clone());
    }
    Ok(result)
}

async fn evaluate(time: &Expr, plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<i64> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut backend = TransactionBackend::for_expressions(plan, cx);
    let value = Evaluator::new(&plan.algebra, parameters, &mut backend, &environment).evaluate(time).await?;
    // The default settings print times without ambiguity or loss.
    let text = (!value.is_null()).then(|| value.try_to_text(&Settings::default())).transpose()?;
    resolve_system_time(text.as_deref(), &plan.settings_at(cx.execution_start)).await
}

/// Converts the argument of AS OF SYSTEM TIME to microseconds since the Unix epoch. An interval is relative to the time
/// in `settings`. Waits for a time that is slightly in the future.
///
/// # Errors
/// 22023 unless the text is a timestamp in the past, a negative interval or a number of nanoseconds.
pub async fn resolve_system_time(text: Option<&str>, settings: &Settings) -> Result<i64> {
    let invalid = |message: String| {
        Error::invalid_value(message).hint("Use a timestamp in the past, or a negative interval such as '-10s'.")
    };
    let text = text.ok_or_else(|| invalid("argument of AS OF SYSTEM TIME must not be null".into()))?;
    let time = parse(text.trim(), settings).ok_or_else(|| invalid(format!("invalid system time \"{text}\"")))?;
    match u64::try_from(time.saturating_sub(clock::now())).map(Duration::from_micros) {
        Ok(lead) if lead > MAX_CLOCK_SKEW => return Err(invalid(format!("system time \"{text}\" is in the future"))),
        Ok(lead) => tokio::time::sleep(lead).await,
        Err(_) => {}
    }
    Ok(time.max(0))
}

fn parse(text: &str, settings: &Settings) -> Option<i64> {
    // CockroachDB writes a logical counter after the nanoseconds.
    let (whole, counter) = text.split_once('.').unwrap_or((text, ""));
    if let Ok(nanos) = whole.parse::<i128>()
        && counter.bytes().all(|byte| byte.is_ascii_digit())
    {
        return i64::try_from(nanos / 1000).ok().filter(|_| nanos > 0);
    }
    if let Ok(time) = TimestampTz::parse(text, settings) {
        return time.to_unix_micros().filter(|_| time.is_finite());
    }
    let offset = i64::try_from(Interval::parse(text, -1, settings).ok()?.length()).ok()?;
    settings.now.to_unix_micros()?.checked_add(offset).filter(|_| offset < 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps_intervals_and_nanoseconds() {
        let settings = Settings { now: TimestampTz::from_unix_micros(100_000_000), ..Settings::default() };
        for text in
            ["-1m", "-60s", "-00:01:00", "1 minute ago", "1970-01-01 01:00:40+01", "40000000999", "40000000000.01"]
        {
            assert_eq!(parse(text, &settings), Some(40_000_000), "{text}");
        }
        for text in ["", "soon", "10s", "0s", "0", "-10", "infinity", "-infinity"] {
            assert_eq!(parse(text, &settings), None, "{text}");
        }
    }
}
