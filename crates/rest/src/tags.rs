//! Entity tags: `"7"`, `"7-12.c0ffee42"`.
//!
//! A tag begins with the revision. Revisions start again when a keyspace is dropped and created
//! again, so in a keyspace that can be dropped the id of the range follows, which is never reused,
//! and 32 bits of the id of the cluster. The first keyspace of a name needs them too: its tags are
//! the ones that must not match later. Representations share a tag; `Vary` tells them apart.
//!
//! Clients also build tags from revisions. Such a tag matches that revision in any range.

use axum::http::HeaderValue;
use holdfast_gateway::api::Header;
use holdfast_model::{DEFAULT_KEYSPACE, ETCD_KEYSPACE, RangeId, Revision};

use crate::asked::ApiRequest;

/// The first cluster version with tags that are more than a revision. Earlier nodes refuse them.
const SUFFIXES_VERSION: u32 = 5;

/// An entity tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag {
    pub revision: Revision,
    scope: Option<Scope>,
}

/// The range whose revision a tag names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scope {
    range: RangeId,
    cluster: u32,
}

impl Tag {
    /// The tag that consists of a revision alone.
    pub fn bare(revision: Revision) -> Self {
        Self { revision, scope: None }
    }

    /// The tag of a value at `revision` in the range that has answered with `header`.
    pub fn of(asked: &ApiRequest, header: &Header, revision: Revision) -> Self {
        if asked.gateway.version() < SUFFIXES_VERSION {
            return Self::bare(revision);
        }
        let is_permanent = matches!(&*asked.keyspace, "" | DEFAULT_KEYSPACE | ETCD_KEYSPACE);
        let scope = || Scope { range: header.range, cluster: cluster_of(asked) };
        Self { revision, scope: (!is_permanent).then(scope) }
    }

    /// Reads a strong tag with its quotes; `None` if it has another form.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix('"')?.strip_suffix('"')?;
        let (revision, scope) = match text.split_once('-') {
            None => (text, None),
            Some((revision, scope)) => {
                let (range, cluster) = scope.split_once('.')?;
                let range = RangeId(range.parse().ok()?);
                (revision, Some(Scope { range, cluster: u32::from_str_radix(cluster, 16).ok()? }))
            }
        };
        let revision = Revision(revision.parse().ok().filter(|revision| *revision != 0)?);
        Some(Self { revision, scope })
    }

    /// Returns the only range in which it can match; `None` if it names none.
    pub fn range(self, asked: &ApiRequest) -> Option<RangeId> {
        // For a tag of another cluster, this is an id that no range has.
        let nowhere = RangeId(u64::MAX);
        let is_here = |scope: &Scope| scope.cluster == cluster_of(asked);
        self.scope.map(|scope| if is_here(&scope) { scope.range } else { nowhere })
    }

    /// Returns the value of the header `ETag`.
    pub fn header(self) -> HeaderValue {
        let Self { revision, scope } = self;
        let scope = scope.map(|Scope { range, cluster }| format!("-{}.{cluster:08x}", range.0));
        let scope = scope.unwrap_or_default();
        let text = format!("\"{revision}{scope}\"");
        HeaderValue::try_from(text).unwrap_or_else(|_| revision.0.into())
    }
}

fn cluster_of(asked: &ApiRequest) -> u32 {
    asked.gateway.plain_header().cluster.0 as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_read_as_it_is_written_and_other_forms_are_refused() {
        for text in ["7", "7-12.00ffee42"] {
            let quoted = format!("\"{text}\"");
            assert_eq!(Tag::parse(&quoted).unwrap().header(), quoted);
        }
        for text in ["", "0", "-7", "7-", "7-12", "7-12.x", "7-json"] {
            assert_eq!(Tag::parse(&format!("\"{text}\"")), None, "{text}");
        }
    }
}
