//! The health of the cluster as the overview shows it.

use holdfast_health::{Assessment, Level, Observation};
use holdfast_model::ClusterMap;
use serde::Serialize;

use super::nodes::Answers;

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
    /// Describes `assessment`.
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

/// Compares the answers of the nodes with the map.
pub(crate) fn assess(map: &ClusterMap, answers: &Answers) -> Assessment {
    let observations = answers.iter().map(|(node, answer)| {
        let error = answer.status.as_ref().err().or(answer.detour.as_ref()).cloned();
        (*node, Observation { status: answer.status.as_ref().ok(), error })
    });
    Assessment::of(map, &observations.collect())
}
