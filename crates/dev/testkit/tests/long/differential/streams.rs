//! Scans, and watches from their tokens.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_runtime::timeout;
use holdfast_wire::v1;
use tonic::Response;

use super::program::Program;
use crate::splits::SECOND;

impl Program {
    /// Scans with any options, and resumes after the first page when a key has been written.
    pub async fn scan(&mut self) {
        let mut request = v1::ScanRequest {
            read: self.read(),
            limit: self.pick(&[0, 0, 3, 10]),
            keys_only: self.random.chance(25),
            reverse: self.random.chance(40),
            page_keys: self.pick(&[0, 2, 7]),
            ..Default::default()
        };
        match self.random.chance(60) {
            true => request.prefix = self.prefix(),
            false => (request.start, request.end) = self.interval(),
        }
        if let [first, _, ..] = self.pages(request.clone()).await.as_slice() {
            self.write_one().await;
            self.pages(v1::ScanRequest { resume_token: first.resume_token.clone(), ..request })
                .await;
        }
    }

    /// Records a scan, which may be a snapshot, and returns its pages.
    pub async fn pages(&mut self, request: v1::ScanRequest) -> Vec<v1::ScanResponse> {
        let (keyspace, snapshot) = (self.keyspace.into(), self.random.chance(40));
        let request = v1::ScanRequest { keyspace, snapshot, ..request };
        let mut kv = self.kv();
        let pages = async { kv.scan(request.clone()).await?.into_inner().try_collect().await };
        let pages: Result<Vec<v1::ScanResponse>, _> = pages.await;
        self.record(&request, pages.clone().map(Response::new), |program, pages| {
            for page in pages {
                (page.header, page.points, page.now_ms) = Default::default();
                for token in [&mut page.resume_token, &mut page.watch_token] {
                    *token = if token.is_empty() { "" } else { "token" }.into();
                }
                program.names.rename_entries(&mut page.entries);
            }
        });
        pages.unwrap_or_default()
    }

    /// Records the events of each key since the scan that returned `resume_token`.
    pub async fn watch(&mut self, key: Bytes, resume_token: Bytes) {
        let create = v1::WatchCreate {
            watch_id: 1,
            keyspace: self.keyspace.into(),
            key,
            prefix: true,
            resume_token,
            previous: self.random.chance(50),
            no_puts: self.random.chance(10),
            no_deletes: self.random.chance(10),
            ..Default::default()
        };
        let request = Some(v1::watch_request::Request::Create(create.clone()));
        let requests = stream::iter([v1::WatchRequest { request }]).chain(stream::pending());
        let mut messages = self.kv().watch(requests).await.unwrap().into_inner();
        let mut events = Vec::new();
        let receive = async {
            while let Some(message) = messages.message().await.unwrap() {
                assert!(!message.canceled, "{message:?}");
                events.extend(message.events);
            }
        };
        timeout(SECOND, receive).await.unwrap_err();
        events.sort_by_key(|event| event.entry.as_ref().unwrap().key.clone());
        self.record(create, Ok(Response::new(events)), |program, events| {
            for event in events {
                program.names.rename_entries(event.previous.iter_mut().chain(&mut event.entry));
            }
        });
    }
}
