//! The difference between this node's wall clock and those of the other nodes.

use holdfast_model::NodeId;

/// The offset of this node's wall clock from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSkew {
    /// Milliseconds by which this node's clock is ahead; negative if it is behind.
    pub offset_ms: i64,
    /// The largest offset that the cluster tolerates, milliseconds.
    pub limit_ms: u64,
    /// The node that it is compared with, if no majority agrees on the time.
    pub from: Option<NodeId>,
}

impl ClockSkew {
    /// Describes the skew for operators if it exceeds the limit.
    pub(crate) fn problem(&self) -> Option<String> {
        let Self { offset_ms, limit_ms, from } = *self;
        if offset_ms.unsigned_abs() <= limit_ms {
            return None;
        }
        let amount = amount(offset_ms.unsigned_abs());
        let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
        let (others, wrong) = match from {
            None => ("the other nodes".to_owned(), "it"),
            Some(node) => {
                (format!("node {}, and no majority of the clocks agrees", node.0), "all nodes")
            }
        };
        Some(format!(
            "clock skew: the wall clock is {amount} {direction} {others} \
             (limit {limit_ms} ms); synchronize {wrong} with NTP"
        ))
    }
}

/// Formats milliseconds in the largest unit of which there are at least two.
fn amount(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min")];
    let unit = units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms);
    let (unit_ms, name) = unit.unwrap_or((1_000, "s"));
    let tenths = ms.saturating_add(unit_ms / 20) / (unit_ms / 10);
    format!("{}.{} {name}", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_beyond_the_limit_is_reported_with_its_size_and_direction() {
        let problem = |offset_ms, from| ClockSkew { offset_ms, limit_ms: 500, from }.problem();
        assert_eq!([problem(500, None), problem(-500, None)], [None, None]);
        let ahead = "clock skew: the wall clock is 1.0 s ahead of the other nodes \
                     (limit 500 ms); synchronize it with NTP";
        assert_eq!(problem(998, None).unwrap(), ahead);
        let behind = problem(-365 * 86_400_000, Some(NodeId(2))).unwrap();
        assert!(
            behind.contains("365.0 days behind node 2, and no majority of the clocks agrees"),
            "{behind}"
        );
        assert!(problem(i64::MIN, None).is_some());
    }
}
