//! The health section of the console's overview: the verdict and findings of `holdfast-health`.

use holdfast_health::{Assessment, Level, Observation};
use holdfast_model::ClusterMap;
use serde::Serialize;

use super::nodes::NodeReports;

/// The state of the cluster, for people.
#[derive(Debug, Serialize)]
pub(crate) struct Health<'a> {
    /// `good`, `warn` or `bad`.
    level: &'static str,
    /// The verdict, as `cluster status` prints it.
    text: String,
    /// Everything that is wrong, a sentence each; the first ones matter most.
    problems: Vec<&'a str>,
}

impl<'a> Health<'a> {
    pub fn of(assessment: &'a Assessment) -> Self {
        Self {
            level: match assessment.level() {
                Level::Good => "good",
                Level::Warn => "warn",
                Level::Bad => "bad",
            },
            text: assessment.verdict(),
            problems: assessment.findings.iter().map(|finding| finding.text.as_str()).collect(),
        }
    }
}

/// Assesses the cluster that `map` describes, from the reports of its nodes.
pub(crate) fn assess(map: &ClusterMap, reports: &NodeReports) -> Assessment {
    let observations = reports.iter().map(|(node, report)| {
        let error = report.status.as_ref().err().or(report.client_port_error.as_ref()).cloned();
        (*node, Observation { status: report.status.as_ref().ok(), error })
    });
    Assessment::of(map, &observations.collect())
}
