//! The node log of a member on another node.

use crate::fixture::{Fixture, TestResult, error_kind_of};
use atoll_model::{ErrorKind, SiteId};
use atoll_ports::group::{Blob, Fence, LogCommand, LogRequest, LogResponse, TRANSFER_BYTES};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_any_size_reach_a_remote_member() -> TestResult {
    let fixture = Fixture::remote(crate::remote::over_tcp).await?;
    let site = fixture.first_site();
    let group = SiteId(9);
    let fence = Fence { epoch: 2, session: 1 };
    site.member_log(group, LogRequest::Seal(fence)).await?;
    let batches = [10, TRANSFER_BYTES + 1, 10].map(|length| Blob::from(vec![7; length]));
    for (batch, first) in batches.iter().zip(1..) {
        let append = LogCommand::Append { first, batches: vec![batch.clone()], committed: 0 };
        site.member_log(group, LogRequest::Fenced(fence, append)).await?;
    }
    let response = site.member_log(group, LogRequest::Read { first: 1, last: 3 }).await?;
    assert!(matches!(&response, LogResponse::Batches(read) if read[..] == batches[..2]), "{response:?}");

    let older_seal = LogRequest::Seal(Fence { epoch: 1, session: 1 });
    assert_eq!(error_kind_of(site.member_log(group, older_seal.clone()).await), Some(ErrorKind::CoordinatorChanged));
    // Another member in the same store has its own promise.
    fixture.sites[1].member_log(group, older_seal).await?;
    Ok(())
}
