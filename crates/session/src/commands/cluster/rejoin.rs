//! START STANDBY on a fenced primary, which reverses the commits that the new primary lacks.

use crate::backups::logged::await_abandoned_log;
use crate::shared::EngineShared;
use atoll_backup::log::Forks;
use atoll_backup::replay::{ReplayContext, rewind};
use atoll_model::{Error, ErrorKind, Repository, Result, Standby, StandbyOptions};
use atoll_ports::session::{Notice, ObjectStoreRef};
use std::sync::Arc;

pub(super) async fn run(
    engine: &EngineShared,
    standby: &Arc<Standby>,
    repository: &Repository,
    options: StandbyOptions,
    notices: &mut Vec<Notice>,
) -> Result<()> {
    if repository.id != standby.repository {
        let message = format!("repository \"{}\" does not have this cluster's change log", repository.name);
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    let store = engine.repository(repository).await?;
    let forks = Forks::read(store.objects()).await?;
    let (fork, end) = await_abandoned_log(&*engine.cluster, &forks).await?;
    let catalog = engine.cluster.catalog();
    let site = catalog.services().object_store();
    let cx = ReplayContext {
        cluster: engine.cluster.clone(),
        standby: standby.clone(),
        store,
        blobs: engine.objects(ObjectStoreRef::Site(site)).map(|store| (store, site.map(|site| site.name.clone()))),
        spill_dir: engine.read_engine.spill_dir(),
    };
    let message = match Box::pin(rewind(&cx, fork.parent, end, options)).await? {
        0 => return Ok(()),
        1 => "1 transaction that the new primary lacks has been reversed".to_owned(),
        count => format!("{count} transactions that the new primary lacks have been reversed"),
    };
    notices.push(Notice::new("WARNING", "01000", message).hint("atoll.missed_transactions() lists what was lost."));
    Ok(())
}
