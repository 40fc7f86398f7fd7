//! A problem or a warning, as data.
//!
//! Its kind and its subject identify it for as long as it lasts, whatever its measure and its wording. Events, alerts and acceptances are
//! keyed by these two, never by a sentence.

use super::kind::{Kind, Parts};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{ClusterHealth, Measure, ProblemDetail, ProblemKey, Unit};
use std::time::Duration;

/// The first part of the subject of a problem that only this gateway can detect.
const GATEWAY: &str = "gateway";

/// What a problem is about.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    /// A path such as `node:ID/disk:PATH`. It has nothing that varies over time or between gateways.
    id: String,
    /// How a sentence refers to it.
    name: String,
}

impl Subject {
    pub(crate) fn cluster() -> Self {
        Self { id: "cluster".to_owned(), name: String::new() }
    }

    pub(super) fn gateway() -> Self {
        Self { id: GATEWAY.to_owned(), name: "this gateway".to_owned() }
    }

    pub(super) fn new(class: &str, id: &str, name: impl Into<String>) -> Self {
        Self { id: format!("{class}:{id}"), name: name.into() }
    }

    pub(super) fn node(id: NodeId, name: impl Into<String>) -> Self {
        Self::new("node", &id.to_string(), name)
    }

    pub(super) fn zone(zone: &str) -> Self {
        Self::new("zone", zone, zone)
    }

    /// `part` as a part of this subject.
    pub(super) fn join(&self, part: Self) -> Self {
        Self { id: format!("{}/{}", self.id, part.id), name: part.name }
    }

    pub(super) fn disk(&self, path: &str) -> Self {
        self.join(Self::new("disk", path, format!("{path} on {}", self.name)))
    }

    pub(super) fn worker(&self, worker: &str) -> Self {
        self.join(Self::new("worker", worker, format!("\"{worker}\" of {}", self.name)))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(super) kind: Kind,
    subject: Subject,
    pub(super) measure: Option<Measure>,
    detail: String,
    pub(super) advice: String,
}

impl Problem {
    pub(crate) fn new(kind: Kind, subject: Subject, advice: impl Into<String>) -> Self {
        Self { kind, subject, measure: None, detail: String::new(), advice: advice.into() }
    }

    /// Sets the measure. That of a standing risk must grow as the risk does.
    pub(super) fn measure(self, value: u64, unit: Unit) -> Self {
        Self { measure: Some(Measure { value, unit, of: None }), ..self }
    }

    /// Sets a measure that is compared with a total or a limit.
    pub(super) fn measure_of(self, value: u64, of: u64, unit: Unit) -> Self {
        Self { measure: Some(Measure { value, unit, of: Some(of) }), ..self }
    }

    pub(super) fn detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    pub(super) fn key(&self) -> ProblemKey {
        ProblemKey { kind: self.kind.name().to_owned(), subject: self.subject.id.clone() }
    }

    pub(super) fn what(&self) -> String {
        let [measure, of] = self.measure.map_or_else(Default::default, |Measure { value, unit, of }| {
            [Some(value), of].map(|number| number.map_or_default(|number| quantity(number, unit)))
        });
        self.kind.sentence(&Parts {
            subject: &self.subject.name,
            measure: &measure,
            of: &of,
            detail: &self.detail,
        })
    }

    /// The sentence, followed by the advice.
    pub(crate) fn text(&self) -> String {
        format!("{} {}", self.what(), self.advice).trim_end().to_owned()
    }

    pub(crate) fn into_detail(self) -> ProblemDetail {
        ProblemDetail {
            key: self.key(),
            measure: self.measure,
            what: self.what(),
            advice: self.advice,
            manual: self.kind.manual().to_owned(),
        }
    }
}

fn quantity(number: u64, unit: Unit) -> String {
    match unit {
        Unit::Bytes => human_size(number),
        Unit::Seconds => human_duration(Duration::from_secs(number)),
        Unit::Count => number.to_string(),
    }
}

/// The problems and warnings that cause events and alerts. Those of this gateway name its `machine`, because they are read elsewhere.
pub(crate) fn reportable(health: &ClusterHealth, machine: &str) -> Vec<ProblemDetail> {
    let warnings = health.alerting_warnings().map(|warning| ProblemDetail {
        key: warning.key.clone(),
        measure: warning.measure,
        what: warning.what.clone(),
        advice: warning.advice.clone(),
        manual: warning.manual.clone(),
    });
    let with_machine = |mut problem: ProblemDetail| {
        if let Some(part) = problem.key.subject.strip_prefix(GATEWAY) {
            problem.key.subject = format!("{GATEWAY}:{machine}{part}");
            for (phrase, article) in [("This gateway", "The"), ("this gateway", "the")] {
                problem.what = problem.what.replace(phrase, &format!("{article} gateway on {machine}"));
            }
        }
        problem
    };
    health.problem_details.iter().cloned().chain(warnings).map(with_machine).collect()
}

/// The machine of the gateway that a [`reportable`] problem is about, if it is about one.
pub(crate) fn gateway_of(key: &ProblemKey) -> Option<&str> {
    key.subject.strip_prefix(GATEWAY)?.strip_prefix(':')?.split('/').next()
}
