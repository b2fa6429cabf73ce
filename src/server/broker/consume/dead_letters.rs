//! Reads a consumer's dead letters from storage. The shard's leader keeps only some of them in memory.

use crate::base::blocking::run_blocking;
use crate::machine::{Claimed, DEAD_LETTERS_SHOWN, DeadLetterPage};
use crate::raft::transport::CallFailure;
use crate::raft::{Groups, ShardHandle};
use crate::wire::internal as pb;

use super::rejected;

/// Loads the dead letters from storage into the response `found`, if the list in memory may be incomplete.
pub(super) async fn load(
    groups: &Groups,
    shared: &ShardHandle,
    look: &pb::RelayConsumerLook,
    found: &mut pb::RelayConsumers,
) -> Result<(), CallFailure> {
    let id = found.consumers.first().and_then(|figures| figures.consumer.as_ref());
    let status = id.and_then(|consumer| shared.consumer(consumer.id));
    let Some(status) = status.filter(|status| look.dead_from > 0 && status.dead_letters.len() >= DEAD_LETTERS_SHOWN)
    else {
        return Ok(());
    };
    let (state, shard, from) = (groups.state().clone(), shared.shard, look.dead_from);
    let read = run_blocking(move || {
        let (mut page, mut needs_more) = (DeadLetterPage::new(from), Ok(true));
        let scanned = state.consumer_from(shard, status.consumer.id, page.first_part(), |part, record| {
            needs_more = page.push(part, record);
            matches!(needs_more, Ok(true))
        });
        scanned.map_err(|error| error.to_string())?;
        needs_more.map(|_| page.letters).map_err(|error| error.to_string())
    });
    let letters = read
        .await
        .map_err(|error| rejected(error.to_string()))?
        .map_err(rejected)?;
    found.dead = Claimed::to_numbers(&letters);
    Ok(())
}
