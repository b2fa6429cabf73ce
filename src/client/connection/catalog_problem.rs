//! Tracks whether the catalog has lost its quorum, according to the latest responses.

use super::Connection;
use crate::wire::v1;

impl Connection {
    pub(crate) fn catalog_problem(&self) -> Option<String> {
        Some(self.discovery.lock().catalog_problem.clone()).filter(|problem| !problem.is_empty())
    }

    pub(crate) fn clear_catalog_problem(&self) {
        self.discovery.lock().catalog_problem.clear();
    }

    /// Forgets an earlier loss of the catalog's quorum if the report shows that the quorum is back.
    pub(crate) fn apply_report(&self, report: &v1::GetReportResponse) {
        if let Some(meta) = &report.meta
            && self.linked.is_none()
            && meta.leader_node.is_some()
            && meta.quorum_have >= meta.quorum_need
        {
            self.clear_catalog_problem();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn report_with_a_quorum_clears_the_catalog_problem() {
        let client = crate::Client::new(crate::ClientConfig::new(["127.0.0.1:1"])).expect("the address is valid");
        client.connection.discovery.lock().catalog_problem = "no quorum".to_owned();
        for (quorum_have, has_problem) in [(1, true), (2, false)] {
            let meta = Some(crate::message!(v1::GroupReport {
                leader_node: Some(1),
                quorum_have,
                quorum_need: 2,
            }));
            client
                .connection
                .apply_report(&crate::message!(v1::GetReportResponse { meta }));
            assert_eq!(client.catalog_problem().is_some(), has_problem);
        }
    }
}
