//! Entity tags (ETags), such as `"7"` or `"7-12.c0ffee42"`, for conditional requests.
//!
//! A tag begins with the revision of the value. Revisions start again when a keyspace is dropped
//! and created again. So in every keyspace that can be dropped, the tag also has a *scope*: the ID
//! of the range (shard), which is never reused, and 32 bits of the cluster ID. A tag then cannot
//! match in a later keyspace of the same name. The raw and the JSON representation share a tag;
//! `Vary` distinguishes them.
//!
//! When a range splits, its values keep their revisions, and its tags also match in the new range.
//!
//! Clients also build tags from revisions. Such a tag matches that revision in any range.
//!
//! Proxies that compress a response make its tag weak (`W/"7"`) or append the coding (`"7-gzip"`).
//! The tag still identifies exactly one stored value, so it matches even in `If-Match`, for which
//! RFC 9110 prescribes the strong comparison.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use holdfast_gateway::api::Header;
use holdfast_model::{DEFAULT_KEYSPACE, ETCD_KEYSPACE, RangeId, Revision};

use crate::problem::Problem;
use crate::request::ApiRequest;

/// The first cluster version with tags that are more than a revision. Earlier nodes refuse them.
const SUFFIXES_VERSION: u32 = 5;
/// The suffixes that compressing proxies append to a tag.
const CODINGS: [&str; 4] = ["-gzip", "-br", "-zstd", "-deflate"];

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Tags {
    /// `*`.
    Any,
    /// A list, without the tags that no node can have issued, since those match nothing.
    Listed(Vec<Tag>),
}

impl Tags {
    /// Reads `If-Match`; `None` if the request has none.
    pub fn required(headers: &HeaderMap) -> Result<Option<Self>, Problem> {
        if !headers.contains_key(header::IF_MATCH) {
            return Ok(None);
        }
        let text = "If-Match must be * or a list of ETags in double quotes, such as \"7\"";
        Self::parse(headers, header::IF_MATCH).map(Some).ok_or_else(|| Problem::invalid(text))
    }

    /// Reads all lines of a header as one list; `None` if it is missing or malformed.
    pub fn parse(headers: &HeaderMap, name: HeaderName) -> Option<Self> {
        let lines = headers.get_all(name).into_iter().map(|line| line.to_str().ok());
        let text = lines.collect::<Option<Vec<_>>>()?.join(",");
        let mut rest = text.trim_matches([' ', '\t', ',']);
        match rest {
            "" => return None,
            "*" => return Some(Self::Any),
            _ => {}
        }
        let mut tags = Vec::new();
        while !rest.is_empty() {
            let quoted = rest.strip_prefix("W/").unwrap_or(rest);
            let (tag, after) = quoted.strip_prefix('"')?.split_once('"')?;
            tags.extend(Tag::parse(tag));
            rest = after.trim_start_matches([' ', '\t', ',']);
        }
        Some(Self::Listed(tags))
    }

    /// Whether they match the value that has `revision` in `range`. A tag with a scope must name
    /// that range, or one from which it was split.
    pub fn include(&self, request: &ApiRequest, range: RangeId, revision: Revision) -> bool {
        let Self::Listed(tags) = self else { return true };
        let is_of_range = |tag: &Tag| {
            tag.range(request).is_none_or(|own| request.gateway.continues_range(range, own))
        };
        tags.iter().any(|tag| tag.revision == revision && is_of_range(tag))
    }
}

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

    /// Returns the tag of a value at `revision`, in the range that has responded with `header`.
    pub fn of(request: &ApiRequest, header: &Header, revision: Revision) -> Self {
        if request.gateway.version() < SUFFIXES_VERSION {
            return Self::bare(revision);
        }
        let is_permanent = matches!(&*request.keyspace, "" | DEFAULT_KEYSPACE | ETCD_KEYSPACE);
        let scope = || Scope { range: header.range, cluster: cluster_of(request) };
        Self { revision, scope: (!is_permanent).then(scope) }
    }

    /// Reads the text between the quotes of a tag; `None` if it has another form.
    fn parse(text: &str) -> Option<Self> {
        let text = CODINGS.iter().find_map(|coding| text.strip_suffix(coding)).unwrap_or(text);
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

    /// Returns the range in which it can match, as it can in those split from that range; `None` if
    /// it has no scope.
    pub fn range(self, request: &ApiRequest) -> Option<RangeId> {
        // For a tag of another cluster, this is an id that no range has.
        let nowhere = RangeId(u64::MAX);
        let is_here = |scope: &Scope| scope.cluster == cluster_of(request);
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

fn cluster_of(request: &ApiRequest) -> u32 {
    request.gateway.plain_header().cluster.0 as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_read_as_it_is_written_and_other_forms_are_refused() {
        for text in ["7", "7-12.00ffee42"] {
            let quoted = format!("\"{text}\"");
            assert_eq!(Tag::parse(text).unwrap().header(), quoted);
        }
        for text in ["", "0", "-7", "7-", "7-12", "7-12.x", "7-json"] {
            assert_eq!(Tag::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_list_keeps_the_tags_of_holdfast_whatever_a_proxy_has_added() {
        let read = |lines: &[&str]| {
            let lines = lines.iter().map(|line| (header::IF_MATCH, line.parse().unwrap()));
            Tags::parse(&lines.collect(), header::IF_MATCH)
        };
        let listed = |revisions: &[u64]| {
            Some(Tags::Listed(revisions.iter().map(|one| Tag::bare(Revision(*one))).collect()))
        };
        assert_eq!(read(&["*"]), Some(Tags::Any));
        assert_eq!(read(&[r#"W/"6", "a,7",, "8-gzip""#, r#""9""#]), listed(&[6, 8, 9]));
        assert_eq!(read(&[r#""0""#]), listed(&[]));
        for malformed in ["", "7", "W/7", r#""7"#, r#""7", 8"#, r#"*, "7""#] {
            assert_eq!(read(&[malformed]), None, "{malformed}");
        }
    }
}
