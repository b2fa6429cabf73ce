//! Applies a consumer's priority policy. The shard's leader decides, so the policy covers the clients of all nodes.

use std::collections::BTreeSet;

use super::{Owner, PriorityPolicy, Source, Task, Wait};
use crate::service::{Puller, ServiceError};

impl Task {
    pub(super) fn is_pinning(&self) -> bool {
        self.config.priority_policy == PriorityPolicy::PinnedClient
    }

    pub(super) fn apply_priority_policy(&mut self, puller: &mut Puller) {
        if !self.is_pinning() {
            self.set_pin(0);
        }
        let Owner::Credential(_, rank) = self.key.owner else {
            return;
        };
        match self.config.priority_policy {
            PriorityPolicy::Overflow => puller.set_rank(0, rank.min_pending, rank.min_ack_pending),
            PriorityPolicy::Prioritized => puller.set_rank(rank.priority, 0, 0),
            PriorityPolicy::None | PriorityPolicy::PinnedClient => {}
        }
    }

    /// Records the current pin, and ends the requests of the clients that had another one.
    fn set_pin(&mut self, pin: u64) {
        self.pin = pin;
        self.end_pulls(|pull| {
            (pull.is_established && pull.pin != 0 && pull.pin != pin).then(|| pull.status("423 Nats-Pin-Id mismatch"))
        });
    }

    /// Delivers one page to the pinned client. If there is none, pins the client that has waited longest.
    pub(super) async fn deliver_pinned(&mut self) -> Result<Wait, ServiceError> {
        // A rejected or abandoned request must neither receive nor renew the pin.
        self.demand();
        let (Some(Source::Stored(puller)), false) = (&mut self.source, self.pulls.is_empty()) else {
            return Ok(Wait::Demand);
        };
        let new = self.pulls.iter().filter(|pull| !pull.is_established);
        let renewals: BTreeSet<u64> = new.map(|pull| pull.pin).collect();
        let next = self.pulls.iter().position(|pull| pull.pin == 0);
        let candidate = next.map_or(0, |_| rand::random_range(1..u64::MAX));
        let timeout_us = self.config.priority_timeout.div_ceil(1_000);
        let pin = puller
            .renew_pin(Vec::from_iter(renewals), timeout_us, candidate)
            .await?;
        if puller.is_outdated() {
            // The renewal is repeated with the new settings.
            puller.release_pin(candidate).await?;
            return Ok(Wait::Nothing);
        }
        let is_new = pin != 0 && pin == candidate;
        if let Some(next) = next
            && is_new
        {
            self.pulls[next].pin = pin;
        }
        self.pulls.iter_mut().for_each(|pull| pull.is_established = true);
        self.set_pin(pin);
        let delivered = self.progress.delivered;
        let wait = self.deliver().await;
        if is_new && let Some(Source::Stored(puller)) = &mut self.source {
            if self.progress.delivered > delivered {
                puller.renew_pin(vec![pin], timeout_us, 0).await?;
            } else {
                // A client receives its pin's ID only with a message.
                self.pin = 0;
                self.pulls.iter_mut().for_each(|pull| pull.pin = 0);
                puller.release_pin(pin).await?;
            }
        }
        let is_standby = !self.pulls.is_empty() && self.pulls.iter().all(|pull| pull.pin != self.pin);
        wait.map(|wait| if is_standby { Wait::Pin } else { wait })
    }
}
