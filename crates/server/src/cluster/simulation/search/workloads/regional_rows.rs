//! Moves accounts between regions, together with their co-located notes, while the table's layout changes. The
//! table has either a region column or a partition in each region.
//!
//! Invariant under test: every snapshot has each account once, with its note and with a count of exactly the logged
//! moves. A move that is seen in both regions or in neither breaks that.

use atoll_macros::dyn_async;
use atoll_model::{Catalog, Fragment, Row};
use atoll_sim::Rng;

use super::application::{Application, TransactionId, index_at};
use super::layouts::rearrange;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};
use crate::cluster::simulation::world::region_name;

const ACCOUNTS: usize = 6;

/// The number of fragments at which the accounts are no longer split.
const MAX_FRAGMENTS: usize = 24;

/// Returns the ID and the moves of each account, and the ID of each logged move with NULL.
const AUDIT: &str = "SELECT a.id, a.moves FROM regional_accounts a JOIN regional_notes n ON n.account = a.id
                     UNION ALL SELECT id, NULL::bigint FROM regional_log";

struct RegionalRows {
    /// The record of a move has its account.
    application: Application<Option<usize>>,
    regions: u16,
    is_partitioned: bool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let application = Application::draw("regional_rows", rng);
    Some(Box::new(RegionalRows { application, regions: shape.regions, is_partitioned: rng.chance(400) }))
}

#[dyn_async]
impl Workload for RegionalRows {
    fn clients(&self) -> usize {
        3
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let home = self.draw_region(&mut cx.rng);
        let layout = if self.is_partitioned { "PARTITION BY LIST (home)" } else { "WITH (region_column = home)" };
        let mut statements =
            vec![format!("CREATE TABLE regional_accounts (id int PRIMARY KEY, home text, moves bigint) {layout}")];
        for region in (1..=self.regions).filter(|_| self.is_partitioned).map(|node| region_name(node, self.regions)) {
            statements.push(format!(
                "CREATE TABLE accounts_in_{region} PARTITION OF regional_accounts FOR VALUES IN ('{region}')
                 WITH (region = '{region}')"
            ));
        }
        statements.extend([
            "CREATE TABLE regional_notes (id int PRIMARY KEY, account int)
             WITH (colocate_with = regional_accounts, colocate_on = account)"
                .to_owned(),
            format!("CREATE TABLE regional_log (id int PRIMARY KEY) WITH (region = '{home}')"),
            format!("INSERT INTO regional_accounts SELECT id, '{home}', 0 FROM generate_series(0, {ACCOUNTS} - 1) id"),
            "INSERT INTO regional_notes SELECT id, id FROM regional_accounts".to_owned(),
        ]);
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(20) {
            0..2 => self.change_layout(cx).await,
            2..7 => self.check(cx).await,
            _ => self.move_account(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.check(cx).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        let reply = txn.query(AUDIT).await?;
        let (entries, accounts): (Vec<&Row>, Vec<&Row>) = reply.rows.iter().partition(|row| row[1].is_null());
        let logged: Vec<TransactionId> = entries.into_iter().map(|row| index_at(row, 0)).collect();
        txn.observe(&logged, Option::is_some)?;
        let moved: Vec<usize> =
            self.application.with_records(|records| logged.iter().filter_map(|id| records[*id].write).collect());
        let moves_of = |account: usize| moved.iter().filter(|own| **own == account).count();
        let expected: Vec<(usize, usize)> = (0..ACCOUNTS).map(|account| (account, moves_of(account))).collect();
        let mut found: Vec<_> = accounts.into_iter().map(|row| (index_at(row, 0), index_at(row, 1))).collect();
        found.sort_unstable();
        txn.ensure(found == expected, || format!("the accounts are {found:?}, but the log gives {expected:?}"))?;
        txn.end().await
    }
}

impl RegionalRows {
    fn draw_region(&self, rng: &mut Rng) -> String {
        region_name(rng.between(1, self.regions.into()) as u16, self.regions)
    }

    async fn move_account(&self, cx: &mut Context) -> Verdict {
        let account = cx.rng.below(ACCOUNTS);
        let region = self.draw_region(&mut cx.rng);
        let mut txn = self.application.start(cx, Some(account)).await?;
        let id = txn.id;
        txn.begin().await?;
        let update = format!("UPDATE regional_accounts SET home = '{region}', moves = moves + 1 WHERE id = {account}");
        txn.query(&update).await?;
        txn.query(&format!("INSERT INTO regional_log VALUES ({id})")).await?;
        txn.end().await
    }

    async fn change_layout(&self, cx: &mut Context) -> Verdict {
        let catalog = placement::catalog(cx).await?;
        // A node without a majority does not show all groups.
        if catalog.placement().open_regions().len() < usize::from(self.regions) {
            return Ok(());
        }
        let survive = if self.regions >= 3 { one_of(&mut cx.rng, &["zone", "region"]) } else { "zone" };
        let region = self.draw_region(&mut cx.rng);
        let statement = match cx.rng.below(5) {
            0 => format!("ALTER TABLE regional_log SET (region = '{region}')"),
            1 => format!("ALTER TABLE regional_accounts SET (survive = '{survive}')"),
            2 if self.is_partitioned => {
                format!("ALTER TABLE accounts_in_{} SET (region = '{region}')", self.draw_region(&mut cx.rng))
            }
            2 => format!("ALTER TABLE regional_accounts SET (fragments = {})", cx.rng.between(1, 2)),
            _ => draw_split(&catalog, &mut cx.rng)
                .unwrap_or_else(|| format!("ALTER TABLE regional_log SET (region = '{region}')")),
        };
        rearrange(cx, &catalog, &statement).await
    }
}

/// Returns a statement that gives the accounts more fragments in a region, which the notes follow online.
fn draw_split(catalog: &Catalog, rng: &mut Rng) -> Option<String> {
    let table = catalog.table("regional_accounts").filter(|table| table.fragments.len() < MAX_FRAGMENTS)?;
    if table.has_one_fragment_per_region() {
        return Some("ALTER TABLE regional_accounts SET (fragments = 2)".to_owned());
    }
    let stored: Vec<&Fragment> = table.fragments.iter().filter(|own| own.bounds.partition_key().is_none()).collect();
    Some(format!("SPLIT FRAGMENT \"{}\" OF regional_accounts", rng.pick(&stored)?.name))
}
