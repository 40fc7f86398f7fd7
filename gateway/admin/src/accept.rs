//! The AcceptWarnings endpoint.

use super::health::warnings;
use super::{Admin, AdminError, AdminResult};
use hayloft_common::schema::setting::Targets;
use hayloft_common::schema::setting::number::ACCEPTED_WARNINGS;
use hayloft_proto::admin::{AcceptWarnings, WarningDetail};

impl Admin {
    /// Concurrent requests can overwrite each other. The lost warnings then show again.
    pub(super) async fn accept_warnings(&self, request: AcceptWarnings) -> AdminResult<Vec<WarningDetail>> {
        self.monitor.poll_nodes().await;
        self.monitor.read_acceptances().await?;
        let mut facts = self.monitor.facts();
        let mut present = warnings(&facts);
        for id in &request.ids {
            let warning = present.iter().find(|warning| warning.has_id(id)).ok_or_else(|| {
                let text = format!(
                    "nothing was changed, because no warning has the ID `{id}`. It may have changed or ended: see `hayloft status --details`"
                );
                AdminError::not_found("NoSuchWarning", text)
            })?;
            facts.accepted.set(warning, !request.undo);
        }
        self.gateway.control.set_record(Targets::BUCKET, ACCEPTED_WARNINGS, &facts.accepted).await?;
        self.monitor.read_acceptances().await?;
        present.retain(|warning| request.ids.iter().any(|id| warning.has_id(id)));
        Ok(present.into_iter().map(|warning| warning.into_detail(&facts.accepted)).collect())
    }
}
