//! Watches that follow all swapped keys, as the API servers of Kubernetes follow their objects.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use crate::{ANSWER_BYTES_MAX, Channel, KvClient, RequestUnion, WatchClient, pb, put};

const WATCHES: usize = 10;
/// The last key that is written.
const END: &str = "swap/end";
/// The most by which a watch may lag at the end, if the rate is to count as sustained.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Open watches, each of which must receive every revision.
pub struct Followers {
    kv: KvClient<Channel>,
    watches: JoinSet<Result<()>>,
}

impl Followers {
    pub async fn new(channels: &[Channel]) -> Result<Self> {
        let mut watches = JoinSet::new();
        for channel in channels.iter().cycle().take(WATCHES) {
            let (key, range_end) = ("swap/".into(), "swap0".into());
            let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
            let request_union = Some(RequestUnion::CreateRequest(create));
            let requests = tokio_stream::once(pb::WatchRequest { request_union });
            let client = WatchClient::new(channel.clone());
            let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
            let mut responses =
                client.watch(requests.chain(tokio_stream::pending())).await?.into_inner();
            let created = responses.message().await?.is_some_and(|response| response.created);
            ensure!(created, "a watch was not created");
            watches.spawn_local(follow(responses));
        }
        let kv = KvClient::new(channels.first().context("no connection")?.clone());
        Ok(Self { kv, watches })
    }

    /// Checks that all watches have kept up.
    pub async fn finish(mut self) -> Result<()> {
        self.kv.put(put(END.into(), "".into())).await?;
        let ended = tokio::time::timeout(LAG_MAX, self.watches.join_all()).await;
        ended.context("a watch has fallen behind")?.into_iter().collect()
    }
}

async fn follow(mut responses: tonic::Streaming<pb::WatchResponse>) -> Result<()> {
    let mut previous = None;
    loop {
        let response = responses.message().await?.context("a watch has ended")?;
        for entry in response.events.into_iter().filter_map(|event| event.kv) {
            let before = previous.replace(entry.mod_revision);
            ensure!(before.is_none_or(|at| at + 1 == entry.mod_revision), "an event is missing");
            if entry.key == END {
                return Ok(());
            }
        }
    }
}
