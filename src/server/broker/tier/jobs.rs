//! Work on one shard that an operator has requested. It runs on the leader, and outlasts the calls that wait for it.

use std::time::Duration;

use tokio::sync::watch;

use super::sweep::{Scope, Swept};
use super::{CALL_TIMEOUT, Tier, TierError};
use crate::base::boxed;
use crate::error::ReadError;
use crate::model::ShardId;
use crate::wire::internal::{self as pb, tier_call::Op};
use crate::wire::v1::{self, TierJobKind};

/// Time for which a call waits for its job.
const WAIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);

/// A shard's last job, until its result has been reported.
#[derive(Clone)]
pub(super) struct Job {
    id: u64,
    result: watch::Receiver<Option<Result<(), TierError>>>,
}

fn job_error(error: ReadError) -> TierError {
    if let ReadError::Tier(error) = error {
        return error;
    }
    TierError::Unavailable(error.to_string())
}

impl Tier {
    /// Starts a job or waits for it. Returns whether it is done.
    #[boxed]
    pub async fn run_job(&self, request: v1::RunTierJobRequest) -> Result<bool, ReadError> {
        let shard = ShardId::new(request.shard_id);
        let invalid = |why: &str| Err(TierError::Invalid(why.to_owned()).into());
        let stream = self.broker.view.stream_of(shard);
        let Some(stream) = stream.filter(|stream| stream.id.to_string() == request.stream_id) else {
            return invalid("this cluster does not store the stream; connect to one that does");
        };
        match request.kind() {
            TierJobKind::Unspecified => return invalid("the job has no kind"),
            _ if !stream.uses_tier => return Ok(true),
            TierJobKind::Recall if stream.spec.is_tiered() => {
                return invalid(
                    "the stream has local limits; remove them with `mainstem stream edit --local-age none --local-bytes none`",
                );
            }
            TierJobKind::Erase | TierJobKind::Recall => {}
        }
        let group = self.broker.view.owner_of(shard).ok_or(ReadError::Removed)?;
        let leader = self.broker.leader_of(group);
        let job = pb::TierJob {
            shard_id: request.shard_id,
            id: request.job_id,
            kind: request.kind,
        };
        let call = pb::TierCall { op: Some(Op::Job(job)) };
        let calls = self.control.node_calls();
        let mut reply = match leader {
            Some(leader) => calls.call(self, leader, call, CALL_TIMEOUT).await,
            None => None,
        };
        if reply
            .as_ref()
            .is_none_or(|reply| reply.error == Some(ReadError::ReplicaUnavailable.to_string()))
        {
            // This updates the known leader for the next attempt.
            let place = stream.shards.iter().find(|place| place.shard == shard);
            self.ready(&stream, place.ok_or(ReadError::Removed)?.index).await?;
            reply = None;
        }
        let reply = reply.ok_or(ReadError::ReplicaUnavailable)?;
        match reply.error {
            Some(error) if reply.is_permanent => Err(TierError::Invalid(error).into()),
            Some(error) => {
                Err(TierError::Unavailable(error.trim_start_matches("the tier is unavailable: ").into()).into())
            }
            None => Ok(!reply.is_running),
        }
    }

    pub(super) async fn serve_job(&self, request: pb::TierJob) -> Result<bool, ReadError> {
        let shard = ShardId::new(request.shard_id);
        let mut job = {
            let mut jobs = self.jobs.lock();
            // Another job's caller may have left.
            if jobs
                .get(&shard)
                .is_some_and(|job| job.id != request.id && job.result.borrow().is_some())
            {
                jobs.remove(&shard);
            }
            if !jobs.contains_key(&shard) {
                self.led(shard).ok_or(ReadError::ReplicaUnavailable)?;
            }
            jobs.entry(shard).or_insert_with(|| self.start_job(request)).clone()
        };
        let _ = tokio::time::timeout(WAIT, job.result.wait_for(Option::is_some)).await;
        let result = job.result.borrow().clone();
        let (Some(result), true) = (result, job.id == request.id) else {
            return Ok(false);
        };
        self.jobs
            .lock()
            .retain(|other, job| *other != shard || job.id != request.id);
        result.map(|()| true).map_err(ReadError::from)
    }

    fn start_job(&self, request: pb::TierJob) -> Job {
        let (done, result) = watch::channel(None);
        let this = self.this.upgrade();
        self.broker.tasks.spawn_cancellable("tier job", async move {
            let Some(this) = this else { return };
            let shard = ShardId::new(request.shard_id);
            let outcome = match request.kind() {
                TierJobKind::Erase => Box::pin(this.erase(shard)).await,
                TierJobKind::Recall => Box::pin(this.recall(shard)).await,
                TierJobKind::Unspecified => Err(ReadError::BadRequest("the node does not support this job".into())),
            };
            done.send_replace(Some(outcome.map_err(job_error)));
        });
        Job { id: request.id, result }
    }

    /// Removes the messages that a shard has deleted so far from the store.
    async fn erase(&self, shard: ShardId) -> Result<(), ReadError> {
        let (_, group) = self.confirm_led(shard).await?;
        let generation = self.fence(&group, shard).await?;
        // The uploads that the fence has invalidated must be in the listing.
        drop(self.uploads.write().await);
        let fail = |why: &str| Err(TierError::Invalid(why.to_owned()).into());
        loop {
            let mut sweep = self.begin_sweep().await?;
            match sweep.scope {
                Scope::Shared => {
                    return fail("another copy of the cluster may need the objects; see `mainstem cluster tier claim`");
                }
                Scope::Moving => return fail("the tier is moving; finish or cancel the move"),
                Scope::Usual | Scope::Erase { .. } => sweep.scope = Scope::Erase { generation },
            }
            match sweep.shard(shard).await? {
                Swept::Done => return Ok(()),
                Swept::Changed => tokio::time::sleep(PAUSE).await,
                Swept::Blocked => return fail("an object is missing or damaged; run `mainstem cluster tier verify`"),
            }
        }
    }
}
