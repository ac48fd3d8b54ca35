//! The requests of a [transfer](crate::sites::groups::replication::tasks::transfer), to its donor and to the blank
//! member.

use super::{Metadata, NodeLog, unexpected_response};
use atoll_model::Result;
use atoll_ports::group::{Applied, Blob, CopiedPiece, CopyRange, FragmentOutline, LogCommand, LogRequest, LogResponse};
use atoll_protocol::group::{Epoch, History, MemberRole};

impl NodeLog {
    /// Returns the position and the fragments of a donor.
    pub(crate) async fn outline(&self, epoch: Epoch) -> Result<(Applied, Vec<FragmentOutline>)> {
        match self.site.member_log(self.id.group, LogRequest::Outline(self.fence(epoch))).await? {
            LogResponse::Outline(applied, fragments) => Ok((applied, fragments)),
            _ => Err(unexpected_response()),
        }
    }

    /// Reads the first piece of a range from a donor.
    pub(crate) async fn copy(&self, epoch: Epoch, range: CopyRange) -> Result<CopiedPiece> {
        match self.site.member_log(self.id.group, LogRequest::Copy(self.fence(epoch), range)).await? {
            LogResponse::Copied(piece) => Ok(piece),
            _ => Err(unexpected_response()),
        }
    }

    /// Ends the commands of an earlier transfer, and returns the checkpoint that they have left.
    pub(crate) async fn copy_checkpoint(&self, epoch: Epoch) -> Result<Option<Blob>> {
        self.begin_session(epoch).await?;
        match self.site.member_log(self.id.group, LogRequest::CopyCheckpoint).await? {
            LogResponse::CopyCheckpoint(checkpoint) => Ok(checkpoint),
            _ => Err(unexpected_response()),
        }
    }

    /// Gives a member whose keys are copied a position and an empty log. It stays blank.
    pub(crate) async fn begin_log(&self, epoch: Epoch, applied: Applied) -> Result<()> {
        self.restart(epoch, applied, vec![], Metadata { role: MemberRole::Blank, ..self.metadata() }).await
    }

    /// Makes a member a learner, once its log completes its copied keys.
    pub(crate) async fn finish_transfer(&self, epoch: Epoch, history: History) -> Result<()> {
        // The checkpoint goes first. A later rebuild must not take the rows of a former learner for a copy.
        self.execute(epoch, LogCommand::EndCopy).await?;
        self.update(epoch, Metadata { role: MemberRole::Learner, history, ..self.metadata() }, None).await.map(drop)
    }
}
