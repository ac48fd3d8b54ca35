//! Takes backups while the writer runs, and restores its tables to earlier times.
//!
//! Invariant under test: a restored state is one that the history has had. It has every transaction that was
//! acknowledged before the time, and none that began to commit after it, as far as the clocks were right. The latest
//! state equals the final tables, also those of other workloads.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, SqlType, Value, clock, probes, text};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::capture::replay::Replay;
use super::capture::repository::{self, EndOfHistory};
use super::capture::tables::{self, Format, Tables};
use super::capture::writer::Writer;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::workload::{self, Context, Failure, Shape, SharedTable, Verdict, Workload};
use crate::cluster::simulation::world;

/// A repository without the change log. Its backups take their snapshots in another way.
const PLAIN_REPOSITORY: &str = "plain";

/// The number of earlier states that the check restores.
const CHECKED_STATES: usize = 2;

/// The most tables of other workloads that it restores.
const MAX_FOREIGN_TABLES: usize = 2;

/// A stamp can be this much later than its clock, because stamps are unique.
const STAMP_RESOLUTION: Duration = Duration::from_millis(1);

/// Once a clock has been wrong by more than this, a time may be refused, or mean another state as the archive grows.
const MAX_HARMLESS_ERROR: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
struct Backup {
    id: String,
    taken_at: i64,
    /// The number of transactions that were acknowledged before it began.
    acknowledged: usize,
    ended_at: Duration,
}

/// A state to restore.
#[derive(Clone, Debug)]
enum Target {
    Backup(Backup),
    /// A time, or else the end of the log, and the backup to start from unless Atoll chooses it.
    Log {
        time: Option<i64>,
        backup: Option<String>,
    },
}

#[derive(Default)]
struct Records {
    backups: Vec<Backup>,
    /// The times of the nodes' clocks just after transactions.
    times: Vec<i64>,
    /// The states that have been restored. They are checked at the end, when all outcomes are known.
    restored: Vec<(Target, Tables)>,
}

struct Restores {
    writer: Writer,
    has_log: bool,
    /// True if the repository is created during the faults.
    starts_late: bool,
    /// The shares of the steps that take a backup and that restore a state, in thousandths.
    backup_share: usize,
    restore_share: usize,
    /// What a correct wall clock has shown at the start of the run.
    epoch: OnceLock<i64>,
    last_copy: AtomicU64,
    records: Mutex<Records>,
    end: EndOfHistory,
    is_checked: AtomicBool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Restores {
        writer: Writer::draw("restores", shape, rng),
        has_log: rng.chance(800),
        starts_late: rng.chance(250),
        backup_share: one_of(rng, &[20, 60]),
        restore_share: one_of(rng, &[0, 20, 80]),
        epoch: OnceLock::new(),
        last_copy: AtomicU64::new(0),
        records: Mutex::default(),
        end: EndOfHistory::default(),
        is_checked: AtomicBool::new(false),
    }))
}

impl Restores {
    fn repository(&self) -> &'static str {
        if self.has_log { repository::NAME } else { PLAIN_REPOSITORY }
    }

    fn has_backup(&self) -> bool {
        !self.records.lock().backups.is_empty()
    }

    async fn back_up(&self, client: &mut Client) -> Verdict {
        if !self.has_backup() {
            repository::create(client, self.repository()).await?;
        }
        let acknowledged = self.writer.acknowledged();
        let rows = client.query(&format!("BACKUP TO {}", self.repository())).await?;
        let Some([Value::Text(id), Value::TimestampTz(taken_at), ..]) = rows.first().map(Vec::as_slice) else {
            return Err(Failure::Violation(format!("BACKUP returns {rows:?}")));
        };
        let backup = Backup { id: id.clone(), taken_at: *taken_at, acknowledged, ended_at: world::now() };
        self.records.lock().backups.push(backup);
        Ok(())
    }

    /// Draws an earlier state. There must be a backup.
    fn draw_target(&self, rng: &mut Rng) -> Target {
        let records = self.records.lock();
        let backup = &records.backups[rng.below(records.backups.len())];
        let times: Vec<i64> = records.times.iter().copied().filter(|time| *time >= backup.taken_at).collect();
        match rng.pick(&times) {
            Some(time) if self.has_log && rng.chance(750) => {
                Target::Log { time: Some(*time), backup: rng.chance(700).then(|| backup.id.clone()) }
            }
            _ => Target::Backup(backup.clone()),
        }
    }

    /// Restores tables one by one under other names, and returns their rows.
    async fn restore(&self, client: &mut Client, target: &Target, tables: &[SharedTable]) -> Verdict<Tables> {
        let (as_of, mut backup) = match target {
            Target::Backup(backup) => (String::new(), Some(backup.id.clone())),
            Target::Log { time, backup } => {
                let time_text = |time| text::to_text(&SqlType::TimestampTz(None), &Value::TimestampTz(time));
                (format!("AS OF '{}'", time.map_or_else(|| "latest".to_owned(), time_text)), backup.clone())
            }
        };
        let mut restored = Tables::new();
        for table in tables {
            let name = format!("restores_copy_{}", self.last_copy.fetch_add(1, Ordering::Relaxed));
            let option = backup.as_ref().map(|id| format!("WITH (backup = '{id}')")).unwrap_or_default();
            let sql = format!("RESTORE TABLE {} AS {name} FROM {} {as_of} {option}", table.name, self.repository());
            // A backup that completes meanwhile must not change the choice.
            if let Some(Value::Text(id)) = client.query(&sql).await?.first().and_then(|row| row.first()) {
                backup = Some(id.clone());
            }
            let copy = SharedTable { name, ..table.clone() };
            restored.insert(table.name.clone(), tables::read(client, &copy, Format::Text).await?);
            // The copy's global indexes are still being built, and one step of that can outlast a run's short timeout.
            client.query(&format!("SET LOCAL lock_timeout = '4s'; DROP TABLE {}", copy.name)).await?;
        }
        Ok(restored)
    }

    /// Restores an earlier state of the writer's tables. Returns the error with which Atoll has refused it, if any.
    async fn restore_earlier(&self, cx: &mut Context) -> Verdict<Result<(Target, Tables), atoll_model::Error>> {
        let target = self.draw_target(&mut cx.rng);
        match self.restore(&mut cx.client, &target, &self.writer.tables()).await {
            Ok(restored) => Ok(Ok((target, restored))),
            Err(Failure::Statement(error)) if error.kind() == ErrorKind::NotInPrerequisiteState => Ok(Err(error)),
            Err(failure) => Err(failure),
        }
    }

    async fn check_latest(&self, cx: &mut Context) -> Verdict<Tables> {
        let mut tables = self.writer.tables_with_earlier(cx);
        let own = self.writer.tables().len();
        while tables.len() > own + MAX_FOREIGN_TABLES {
            tables.remove(cx.rng.below(tables.len() - own));
        }
        // The first backup needs the most of the log.
        let backup = self.records.lock().backups.first().map(|backup| backup.id.clone());
        let last = tables::read_all(&mut cx.client, &tables, Format::Text).await?;
        if !self.has_log {
            return Ok(last);
        }
        let target = Target::Log { time: None, backup: backup.filter(|_| cx.rng.chance(800)) };
        let restored = self.restore(&mut cx.client, &target, &tables).await?;
        tables::compare(&last, &restored, &format!("the restore of {target:?} differs from the final tables"))?;
        Ok(last)
    }

    fn check_restored(&self, last: &Tables) -> Verdict {
        let history = self.writer.history();
        let last = Replay::explain_final(&history, last)?;
        let check = |target: &Target, restored: &Tables| {
            let replay = Replay::explain(&history, restored)?;
            let (acknowledged, sent_by) = match target {
                Target::Backup(backup) => (backup.acknowledged, backup.ended_at),
                Target::Log { time, .. } => {
                    let (earliest, latest) = self.true_times(*time);
                    (history.acknowledged.partition_point(|(_, at)| *at < earliest), latest)
                }
            };
            replay.require_acknowledged(acknowledged, "in the restored tables")?;
            replay.require_sent_by(sent_by, "was restored")?;
            replay.require_within(&last)
        };
        for (target, restored) in &self.records.lock().restored {
            check(target, restored).map_err(|failure| Failure::Violation(format!("in {target:?}: {failure}")))?;
        }
        Ok(())
    }

    /// Returns the first and the last true time at which a clock can have shown a time, or else the present.
    fn true_times(&self, time: Option<i64>) -> (Duration, Duration) {
        let Some((time, epoch)) = time.zip(self.epoch.get()) else { return (world::now(), world::now()) };
        let margin = (workload::clock_error() + STAMP_RESOLUTION).as_micros() as i64;
        let shifted = |micros: i64| Duration::from_micros(u64::try_from(time - epoch + micros).unwrap_or(0));
        (shifted(-margin), shifted(margin))
    }
}

#[dyn_async]
impl Workload for Restores {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        self.writer.tables()
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        self.epoch.get_or_init(|| clock::now() - world::now().as_micros() as i64);
        self.writer.set_up(cx).await?;
        if !self.starts_late {
            self.back_up(&mut cx.client).await?;
        }
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let has_backup = self.has_backup();
        if cx.rng.chance(if has_backup { self.backup_share } else { 100 }) {
            return self.back_up(&mut cx.client).await;
        }
        if has_backup && cx.rng.chance(self.restore_share) {
            // A fault may keep the archive from reaching the time.
            let restored = self.restore_earlier(cx).await?.map_err(|error| Failure::Pending(error.to_string()))?;
            if workload::clock_error() <= MAX_HARMLESS_ERROR {
                probes::rare("workload restores: a state was restored during the faults");
                self.records.lock().restored.push(restored);
            }
            return Ok(());
        }
        let verdict = self.writer.write(cx).await;
        self.records.lock().times.push(clock::now());
        verdict
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        if !self.has_backup() {
            self.back_up(&mut cx.client).await?;
        }
        if self.has_log {
            self.end.require_passed(&mut cx.client, "SELECT archived_until, error FROM atoll.change_log").await?;
        }
        for _ in 0..CHECKED_STATES {
            match self.restore_earlier(cx).await? {
                Ok(restored) => self.records.lock().restored.push(restored),
                Err(_) if workload::clock_error() > MAX_HARMLESS_ERROR => {}
                Err(error) => return Err(error.into()),
            }
        }
        let last = self.check_latest(cx).await?;
        self.check_restored(&last)?;
        probes::rare("workload restores: the restored states fit the history");
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}
