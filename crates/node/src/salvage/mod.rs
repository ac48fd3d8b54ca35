//! Reads what remains of a database from the stores of stopped nodes and from its external sites.
//!
//! `metadata` finds the newest catalog and the outcomes of distributed commits, and `sources` ranks the replicas of a
//! fragment. Each fragment is read once in advance, so that a damaged replica is passed over for another.
//!
//! Invariants: external databases are only read. Embedded stores are changed, so they must be copies. Every fragment
//! that may lack committed rows is reported.

mod metadata;
mod sources;
mod survivor;

use atoll_model::{Catalog, Error, Fragment, FragmentId, Generated, RelationId, Result, Row, Table};
use atoll_ports::backup::{BackupMoment, has_backed_up_rows};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::Metadata;
use sources::{Source, Sources, describe};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
pub use survivor::{SiteOpener, Survivor};

/// The readable part of a database.
pub struct Salvage {
    /// The catalog and the sequences.
    pub moment: BackupMoment,
    /// One sentence for each reason why the rows may be incomplete.
    pub problems: Vec<String>,
    /// The number of fragments that are missing, damaged or outdated.
    pub incomplete_fragments: usize,
    /// True if the catalog is from a damaged store, so that whole tables may be missing.
    pub has_damaged_catalog: bool,
    chosen: BTreeMap<FragmentId, (Source, Survey)>,
}

/// The result of reading a replica in advance.
#[derive(Default)]
struct Survey {
    rows: u64,
    chunks: usize,
    /// The least and the greatest value in the columns of each sequence.
    generated: BTreeMap<RelationId, (i64, i64)>,
    /// The error after the counted chunks, if any.
    error: Option<Error>,
}

/// Returns true if a survivor's catalog is readable.
pub fn has_catalog(survivor: &Survivor) -> bool {
    Metadata::of(survivor).is_ok()
}

impl Salvage {
    /// Chooses a replica for each fragment of the tables in the newest catalog that `is_wanted` selects.
    ///
    /// # Errors
    /// Fails if the survivors have no catalog, or are not distinct nodes of one cluster.
    pub async fn open(survivors: &[Survivor], is_wanted: fn(&Catalog, &Table) -> bool) -> Result<Salvage> {
        let mut problems = vec![];
        let metadata = Metadata::read(survivors, &mut problems)?;
        let catalog = &metadata.catalog;
        let sources = Sources::open(survivors, &metadata, &mut problems).await;
        let moment = BackupMoment {
            cluster: metadata.cluster,
            taken_at: atoll_model::clock::now(),
            catalog: catalog.clone(),
            sequences: metadata.sequences.clone(),
            log: None,
            pause: Duration::ZERO,
        };
        let mut salvage = Salvage {
            moment,
            problems,
            incomplete_fragments: 0,
            has_damaged_catalog: metadata.is_damaged,
            chosen: BTreeMap::new(),
        };
        for table in
            catalog.tables().values().filter(|table| has_backed_up_rows(catalog, table) && is_wanted(catalog, table))
        {
            for fragment in &table.fragments {
                let candidates = sources.of(table, fragment, &mut salvage.problems).await;
                salvage.choose(catalog, table, fragment, candidates).await;
            }
        }
        Ok(salvage)
    }

    /// Returns the number of readable rows.
    pub fn rows(&self) -> u64 {
        self.chosen.values().map(|(_, survey)| survey.rows).sum()
    }

    /// Returns the readable rows of a fragment.
    ///
    /// # Errors
    /// Fails if the chosen replica has become unreadable.
    pub async fn scan(&self, table: &Arc<Table>, fragment: FragmentId) -> Result<BoxStream<'static, Result<Vec<Row>>>> {
        Ok(match self.chosen.get(&fragment) {
            Some((source, Survey { error: None, .. })) => source.scan(table).await?,
            Some((source, Survey { chunks: chunks @ 1.., .. })) => source.scan(table).await?.take(*chunks).boxed(),
            _ => stream::empty().boxed(),
        })
    }

    /// Takes the first candidate that is up to date and intact, or else the one with the most readable rows.
    async fn choose(&mut self, catalog: &Catalog, table: &Arc<Table>, fragment: &Fragment, candidates: Vec<Source>) {
        let mut best: Option<(Source, Survey)> = None;
        for source in candidates {
            let mut survey = Survey::default();
            survey.error = survey.read(&source, table).await.err();
            let is_complete = survey.error.is_none() && !source.is_outdated && !source.is_damaged;
            if is_complete || best.as_ref().is_none_or(|(_, other)| survey.rows > other.rows) {
                best = Some((source, survey));
            }
            if is_complete {
                break;
            }
        }
        let defect = match &best {
            None => Some("is missing: no replica of it remains".to_owned()),
            Some((source, Survey { rows, error, .. })) => match (catalog.sites().name_of(source.site.id()), error) {
                (site, Some(error)) => Some(format!("has only {rows} rows from site \"{site}\": {}", error.message())),
                (site, None) if source.is_damaged => Some(format!(
                    "may lack rows or have outdated ones: its {rows} rows are from the damaged site \"{site}\""
                )),
                (site, None) => source.is_outdated.then(|| format!("has the outdated rows of site \"{site}\"")),
            },
        };
        if let Some(defect) = defect {
            self.incomplete_fragments += 1;
            self.problems.push(format!("{} {defect}.", describe(catalog, table, fragment)));
        }
        if let Some((source, survey)) = best {
            self.advance_sequences(catalog, &survey);
            self.chosen.insert(fragment.id, (source, survey));
        }
    }

    /// Moves sequences past the values in the rows, because the survivors may lack their last leases.
    fn advance_sequences(&mut self, catalog: &Catalog, survey: &Survey) {
        for (id, (least, greatest)) in &survey.generated {
            let Some((sequence, position)) = catalog.sequences().get(id).zip(self.moment.sequences.get_mut(id)) else {
                continue;
            };
            let (last, is_reached) = if sequence.increment > 0 {
                (*greatest, *greatest >= position.0)
            } else {
                (*least, *least <= position.0)
            };
            if is_reached && !sequence.cycle && (sequence.min..=sequence.max).contains(&last) {
                *position = (last, true);
            }
        }
    }
}

impl Survey {
    async fn read(&mut self, source: &Source, table: &Arc<Table>) -> Result<()> {
        let mut chunks = source.scan(table).await?;
        while let Some(rows) = chunks.try_next().await? {
            // Embedded scans never wait, which would delay an interrupt.
            tokio::task::yield_now().await;
            self.chunks += 1;
            self.rows += rows.len() as u64;
            for (position, column) in table.columns.iter().enumerate() {
                let Some(Generated::ByDefault(id) | Generated::Always(id)) = column.generated else { continue };
                for value in rows.iter().filter_map(|row| row[position].as_i64()) {
                    let (least, greatest) = self.generated.entry(id).or_insert((value, value));
                    (*least, *greatest) = (value.min(*least), value.max(*greatest));
                }
            }
        }
        Ok(())
    }
}
