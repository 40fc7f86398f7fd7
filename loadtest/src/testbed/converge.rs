//! Waits for a cluster to converge, by running `hayloft verify` until it is clean.

use super::{Operator, Testbed, retry};
use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval between two verifications.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long one verification may take.
const VERIFY_TIMEOUT: Duration = Duration::from_mins(20);

/// What `hayloft verify` found, all nodes together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The number of errors, by kind.
    pub errors: BTreeMap<String, u64>,
    /// The number of findings that background work will resolve, by kind.
    pub pending: BTreeMap<String, u64>,
    /// Descriptions of the first errors.
    pub samples: Vec<String>,
}

impl Findings {
    /// Whether there are no errors and no pending work.
    pub fn is_clean(&self) -> bool {
        self.errors.is_empty() && self.pending.is_empty()
    }

    /// Adds every JSON object named `wrong` or `pending`, at any depth.
    fn collect(&mut self, json: &Value) {
        match json {
            Value::Array(list) => list.iter().for_each(|value| self.collect(value)),
            Value::Object(fields) => {
                for (name, value) in fields {
                    if name == "samples" {
                        let texts = value.as_array().into_iter().flatten().filter_map(Value::as_str);
                        self.samples.extend(texts.map(str::to_owned));
                        continue;
                    }
                    let kinds = match name.as_str() {
                        "wrong" => &mut self.errors,
                        "pending" => &mut self.pending,
                        _ => {
                            self.collect(value);
                            continue;
                        }
                    };
                    for (kind, count) in value.as_object().into_iter().flatten() {
                        let count = count.as_u64().unwrap_or(0);
                        if count > 0 {
                            *kinds.entry(kind.clone()).or_default() += count;
                        }
                    }
                }
            }
            _ => {}
        }
    }
}

/// Runs `hayloft verify` once. The exit status is ignored, because it is also nonzero when a completed verification has found errors.
pub async fn findings(operator: &Operator) -> Result<Findings> {
    let json = operator.printed_json(&["verify"], VERIFY_TIMEOUT).await?;
    let fields = |name: &str| json.get(name).and_then(Value::as_object);
    if fields("success").is_none_or(serde_json::Map::is_empty) {
        bail!("`hayloft verify` got no response from any node: {json}");
    }
    if let Some(errors) = fields("error").filter(|errors| !errors.is_empty()) {
        bail!("nodes could not verify: {errors:?}");
    }
    let mut found = Findings::default();
    found.collect(&json);
    Ok(found)
}

/// Whether `hayloft status` shows every storage node up.
fn all_up(status: &Value, ids: &[String]) -> bool {
    let nodes = || status["nodes"].as_array().into_iter().flatten();
    ids.iter().all(|id| nodes().any(|node| node["id"] == *id && node["isUp"] == true))
}

impl Testbed {
    /// Waits until every gateway says that all storage nodes are up.
    pub async fn wait_until_all_up(&self, timeout: Duration) -> Result<()> {
        let ids: Vec<String> =
            self.processes.cluster.storage.iter().filter_map(|node| node.node_id.clone()).collect();
        let up = retry(&self.env, timeout, Duration::from_millis(200), async |_| {
            for gateway in 0..self.processes.cluster.gateways.len() {
                let status = self.operator.via_gateway(gateway).json(&["status"]).await?;
                ensure!(all_up(&status, &ids), "{status}");
            }
            Ok(())
        });
        up.await.with_context(|| format!("not every node is up after {timeout:?}"))
    }

    /// Waits until the layout is stable and `verify` reports no errors and, if `require_clean`, no pending work;
    /// returns how long that took.
    pub async fn converged(&self, require_clean: bool, timeout: Duration) -> Result<Duration> {
        let start = self.env.now();
        self.operator.layout_settled(0, timeout).await?;
        let (mut printed, mut samples) = (String::new(), Vec::new());
        loop {
            let summary = match findings(&self.operator).await {
                Ok(found) if found.is_clean() || (!require_clean && found.errors.is_empty()) => {
                    return Ok(self.env.now().saturating_sub(start));
                }
                Ok(found) => {
                    samples = found.samples;
                    format!("errors: {:?}, pending: {:?}", found.errors, found.pending)
                }
                Err(error) => format!("{error:#}"),
            };
            let waited = self.env.now().saturating_sub(start);
            if waited > timeout {
                bail!("did not converge within {timeout:?}: {summary}; examples: {samples:?}");
            }
            if printed != summary {
                println!("  not converged yet ({:.0} s): {summary}", waited.as_secs_f64());
                printed = summary;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn findings_of_all_nodes_are_added_up() {
        let response = json!({"success": {
            "a": {"wrong": {"orphan": 2, "none": 0}, "pending": {}, "samples": ["x"]},
            "b": {"wrong": {"orphan": 1}, "pending": {"CheckBlock": 4}}}, "error": {}});
        let mut found = Findings::default();
        found.collect(&response);
        assert_eq!(found.errors, BTreeMap::from([("orphan".to_owned(), 3)]));
        assert_eq!(found.pending, BTreeMap::from([("CheckBlock".to_owned(), 4)]));
        assert_eq!(found.samples, ["x"]);
        assert!(!found.is_clean() && Findings::default().is_clean());
    }
}
