//! Converts the results of the state machine into etcd's response messages.
//!
//! A simple put or delete runs as a *native* command, the same as from Holdfast's own API. Other
//! requests run as an etcd transaction, with a single step unless the client sent a transaction.
//!
//! A *step* is one operation of a transaction. A *range* is, as in etcd, a read of an interval.

use holdfast_gateway::api::Header;
use holdfast_kv::{Entry, EtcdOutcome, EtcdResult, Mutation};
use holdfast_model::migration::etcd_cluster_id;
use holdfast_model::{ClusterId, KeyspaceId, Revision};
use holdfast_wire::etcd::etcdserverpb::response_op::Response;
use holdfast_wire::etcd::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use holdfast_wire::etcd::mvccpb::KeyValue;

/// Builds the responses of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseBuilder {
    cluster_id: u64,
}

impl ResponseBuilder {
    /// Creates the builder for a keyspace, which is an etcd cluster of its own.
    pub fn of(cluster: ClusterId, keyspace: KeyspaceId) -> Self {
        Self { cluster_id: etcd_cluster_id(cluster, keyspace) }
    }

    /// Converts the header of a response.
    pub fn header(self, header: &Header) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: header.node.0,
            revision: signed(header.revision.0),
            raft_term: header.term.0,
        }
    }

    /// Returns the response to a put that was executed natively.
    pub fn put(self, header: &Header, mutation: Mutation) -> PutResponse {
        let prev_kv = mutation.previous.map(key_value);
        PutResponse { header: Some(self.header(header)), prev_kv }
    }

    /// Returns the response to the deletion of one key that was executed natively.
    pub fn delete(self, header: &Header, mutation: Mutation) -> DeleteRangeResponse {
        DeleteRangeResponse {
            header: Some(self.header(header)),
            deleted: signed(mutation.count),
            prev_kvs: mutation.previous.map(key_value).into_iter().collect(),
        }
    }

    /// Returns the response to a transaction. The headers of its steps hold only a revision.
    pub fn txn(self, header: &Header, outcome: EtcdOutcome) -> TxnResponse {
        let EtcdOutcome { succeeded, results, .. } = outcome;
        let responses = results.into_iter().map(response_op).collect();
        TxnResponse { header: Some(self.header(header)), succeeded, responses }
    }

    /// Returns the response to a range, which was executed as a transaction of one step; `None` if
    /// the outcome belongs to another kind of step.
    pub fn range(self, header: &Header, outcome: EtcdOutcome) -> Option<RangeResponse> {
        match only(outcome)? {
            Response::ResponseRange(range) => {
                Some(RangeResponse { header: Some(self.header(header)), ..range })
            }
            _ => None,
        }
    }

    /// Returns the response to a put that was executed as such a transaction.
    pub fn etcd_put(self, header: &Header, outcome: EtcdOutcome) -> Option<PutResponse> {
        match only(outcome)? {
            Response::ResponsePut(put) => {
                Some(PutResponse { header: Some(self.header(header)), ..put })
            }
            _ => None,
        }
    }

    /// Returns the response to the deletion of an interval that was executed as such a transaction.
    pub fn delete_range(
        self,
        header: &Header,
        outcome: EtcdOutcome,
    ) -> Option<DeleteRangeResponse> {
        match only(outcome)? {
            Response::ResponseDeleteRange(delete) => {
                Some(DeleteRangeResponse { header: Some(self.header(header)), ..delete })
            }
            _ => None,
        }
    }
}

/// Converts an entry into etcd's message.
pub fn key_value(entry: Entry) -> KeyValue {
    KeyValue {
        key: entry.key,
        create_revision: signed(entry.create_revision.0),
        mod_revision: signed(entry.revision.0),
        version: signed(entry.version),
        value: entry.value,
        lease: entry.lease.0.cast_signed(),
    }
}

/// Returns the response of the only step of an outcome.
fn only(outcome: EtcdOutcome) -> Option<Response> {
    let mut results = outcome.results.into_iter();
    match (results.next(), results.next()) {
        (Some(result), None) => response_op(result).response,
        _ => None,
    }
}

fn response_op(result: EtcdResult) -> ResponseOp {
    let response = match result {
        EtcdResult::Range { entries, more, count, revision } => {
            let kvs = entries.into_iter().map(key_value).collect();
            let header = header_at(revision);
            let count = signed(count);
            Response::ResponseRange(RangeResponse { header, kvs, more, count })
        }
        EtcdResult::Put { previous, revision } => {
            let prev_kv = previous.map(key_value);
            Response::ResponsePut(PutResponse { header: header_at(revision), prev_kv })
        }
        EtcdResult::DeleteRange { count, previous, revision } => {
            let prev_kvs = previous.into_iter().map(key_value).collect();
            let header = header_at(revision);
            let deleted = signed(count);
            Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
        }
        EtcdResult::Txn { succeeded, results } => {
            let responses = results.into_iter().map(response_op).collect();
            let header = Some(ResponseHeader::default());
            Response::ResponseTxn(TxnResponse { header, succeeded, responses })
        }
    };
    ResponseOp { response: Some(response) }
}

fn header_at(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: signed(revision.0), ..ResponseHeader::default() })
}

/// Converts a revision or a count; neither ever comes near the bound.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LeaseId, NodeId, Term};

    use super::*;

    fn header() -> Header {
        Header { node: NodeId(3), revision: Revision(9), term: Term(4), ..Header::default() }
    }

    fn builder() -> ResponseBuilder {
        ResponseBuilder::of(ClusterId(7), KeyspaceId(2))
    }

    fn entry() -> Entry {
        Entry {
            key: "k".into(),
            value: "v".into(),
            revision: Revision(5),
            create_revision: Revision(3),
            version: 2,
            lease: LeaseId(u64::MAX),
            expires_at_ms: 0,
        }
    }

    fn outcome(results: Vec<EtcdResult>) -> EtcdOutcome {
        EtcdOutcome { succeeded: true, revision: Revision(9), changed: true, results }
    }

    #[test]
    fn every_keyspace_is_a_cluster_of_its_own() {
        let other_keyspace = ResponseBuilder::of(ClusterId(7), KeyspaceId(3));
        let other_cluster = ResponseBuilder::of(ClusterId(8), KeyspaceId(2));
        assert_ne!(builder(), other_keyspace);
        assert_ne!(builder(), other_cluster);
        assert_eq!(builder(), ResponseBuilder::of(ClusterId(7), KeyspaceId(2)));
    }

    #[test]
    fn an_entry_keeps_every_figure_and_a_lease_its_sign() {
        let expected = KeyValue {
            key: "k".into(),
            create_revision: 3,
            mod_revision: 5,
            version: 2,
            value: "v".into(),
            lease: -1,
        };
        assert_eq!(key_value(entry()), expected);
    }

    #[test]
    fn a_step_answered_alone_has_the_header_of_the_call() {
        let revision = Revision(8);
        let (more, count) = (true, 7);
        let range = EtcdResult::Range { entries: vec![entry()], more, count, revision };
        let answer = builder().range(&header(), outcome(vec![range.clone()])).unwrap();
        let given = answer.header.unwrap();
        assert_eq!((given.member_id, given.revision, given.raft_term), (3, 9, 4));
        assert_eq!((answer.kvs.len(), answer.more, answer.count), (1, true, 7));
        assert!(builder().etcd_put(&header(), outcome(vec![range.clone()])).is_none());
        assert!(builder().range(&header(), outcome(vec![range.clone(), range])).is_none());
    }

    #[test]
    fn the_parts_of_a_transaction_tell_their_revision_alone() {
        let revision = Revision(9);
        let put = EtcdResult::Put { previous: Some(entry()), revision };
        let nested = EtcdResult::Txn { succeeded: false, results: vec![put.clone()] };
        let answer = builder().txn(&header(), outcome(vec![put, nested]));
        assert_eq!(answer.header, Some(builder().header(&header())));
        let [first, second] = answer.responses.as_slice() else { panic!("two parts") };
        let Some(Response::ResponsePut(put)) = &first.response else { panic!("a put") };
        assert_eq!(put.header, header_at(revision));
        let Some(Response::ResponseTxn(nested)) = &second.response else { panic!("nested") };
        assert_eq!(nested.header, Some(ResponseHeader::default()));
        assert!(!nested.succeeded);
    }
}
