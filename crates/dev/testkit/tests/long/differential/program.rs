//! A seeded client of one keyspace, which records all its responses.

use std::fmt::Debug;

use bytes::Bytes;
use holdfast_testkit::Random;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::keys::Write;
use super::names::Names;

#[derive(Clone, Copy)]
enum Form {
    Get,
    Write,
    Txn,
    IntervalTxn,
    ReplacePrefix,
    Retry,
    BatchGet,
    BatchWrite,
    DeletePrefix,
    Scan,
    Lease,
    Lock,
    Expiry,
    InitialTtl,
    LeaseEnd,
}

/// The number of times that each form occurs in a round.
const ROUND: [(Form, usize); 15] = [
    (Form::Get, 6),
    (Form::Write, 14),
    (Form::Txn, 40),
    (Form::IntervalTxn, 5),
    (Form::ReplacePrefix, 2),
    (Form::Retry, 8),
    (Form::BatchGet, 2),
    (Form::BatchWrite, 5),
    (Form::DeletePrefix, 1),
    (Form::Scan, 4),
    (Form::Lease, 8),
    (Form::Lock, 6),
    (Form::Expiry, 1),
    (Form::InitialTtl, 1),
    (Form::LeaseEnd, 2),
];

/// Requests with their responses. Only the responses are normalized.
pub type Transcript = Vec<(String, String)>;

pub struct Program {
    pub keyspace: &'static str,
    pub random: Random,
    pub names: Names,
    /// The writes that were sent in a session.
    pub repeatable: Vec<Write>,
    /// The leases in use, which may have been revoked; 0 before the first grant.
    pub leases: [u64; 2],
    /// The intervals that transactions have read, each as its start and a compare with the result.
    pub intervals: Vec<(Bytes, v1::CompareInterval)>,
    /// The read points of the last transaction.
    pub points: Vec<v1::ReadPoint>,
    pub transcript: Transcript,
    nodes: Vec<Channel>,
}

impl Program {
    pub fn new(seed: u64, keyspace: &'static str, nodes: Vec<Channel>) -> Self {
        Self {
            keyspace,
            random: Random::new(seed),
            names: Names::default(),
            repeatable: Vec::new(),
            leases: [0; 2],
            intervals: Vec::new(),
            points: Vec::new(),
            transcript: Vec::new(),
            nodes,
        }
    }

    /// Lists a prefix, sends all forms in a random order, and then watches from that listing.
    pub async fn round(&mut self) {
        let prefix: Bytes = self.pick(&["", "", "n/", "n/{x}"]).into();
        let listing = v1::ScanRequest { prefix: prefix.clone(), ..Default::default() };
        let token = self.pages(listing).await.remove(0).watch_token;
        let mut forms: Vec<Form> = ROUND.iter().flat_map(|(form, n)| vec![*form; *n]).collect();
        while !forms.is_empty() {
            match forms.swap_remove(self.random.below(forms.len() as u64) as usize) {
                Form::Get => self.get().await,
                Form::Write => self.write_one().await,
                Form::Txn => self.txn().await,
                Form::IntervalTxn => self.interval_txn().await,
                Form::ReplacePrefix => self.replace_prefix().await,
                Form::Retry => self.retry().await,
                Form::BatchGet => self.batch_get().await,
                Form::BatchWrite => self.batch_write().await,
                Form::DeletePrefix => self.delete_prefix().await,
                Form::Scan => self.scan().await,
                Form::Lease => self.lease().await,
                Form::Lock => self.lock().await,
                Form::Expiry => self.expiry().await,
                Form::InitialTtl => self.initial_ttl().await,
                Form::LeaseEnd => self.lease_end().await,
            }
        }
        self.watch(prefix, token).await;
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize].clone()
    }

    /// Returns up to `count_max` generated items.
    pub fn several<T>(&mut self, count_max: u64, item: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.random.below(count_max + 1)).map(|_| item(self)).collect()
    }

    pub fn node(&mut self) -> Channel {
        self.pick(&self.nodes.clone())
    }

    pub fn kv(&mut self) -> KvClient<Channel> {
        KvClient::new(self.node())
    }

    /// Records an error, or a response after `normalize` has removed what may differ.
    pub fn record<T: Debug>(
        &mut self,
        request: impl Debug,
        response: Result<Response<T>, Status>,
        normalize: impl FnOnce(&mut Self, &mut T),
    ) {
        let text = match response.map(Response::into_inner) {
            Ok(mut response) => {
                normalize(self, &mut response);
                format!("{response:?}")
            }
            Err(status) => match holdfast_wire::error_info(&status).unwrap() {
                // Its details are revisions.
                info if info.code() == ErrorCode::FutureRevision => "FutureRevision".to_owned(),
                info => format!("{:?} {info:?}", status.code()),
            },
        };
        self.transcript.push((format!("{request:?}"), text));
    }
}
