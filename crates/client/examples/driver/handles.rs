//! The operations on leases, locks, elections, semaphores and watches, which outlast a request.

use std::collections::HashMap;

use futures_util::stream::{self, AbortHandle, BoxStream};
use futures_util::{Stream, StreamExt};
use holdfast_client::{
    Client, Error, Guard, Holder, KeepAlive, Leadership, Lease, LockGuard, LockState, Permit,
    WatchBatch,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::messages::{
    Outcome, bytes, event, from_hex, leader, number, outcome_of, state, text, to_hex, ttl,
};

/// The lines of a watch or an observer.
pub type Lines = BoxStream<'static, Value>;

/// The open handles, by the ids of their requests.
#[derive(Default)]
pub struct Handles(Mutex<HashMap<u64, Open>>);

enum Open {
    Lease(Lease, KeepAlive),
    Lock(LockGuard),
    Leadership(Leadership),
    Permit(Permit),
    Lines(AbortHandle),
}

impl Open {
    fn is_held(&self) -> bool {
        match self {
            Self::Lease(_, alive) => !alive.is_lost(),
            Self::Lock(lock) => !lock.is_lost(),
            Self::Leadership(leadership) => !leadership.is_lost(),
            Self::Permit(permit) => !permit.is_lost(),
            Self::Lines(_) => false,
        }
    }
}

impl Handles {
    /// Runs `lease`, `lock`, `campaign` or `acquire`.
    pub async fn take(&self, id: u64, client: &Client, request: &Value) -> Outcome {
        let (name, value, ttl) = (bytes(&request["name"]), bytes(&request["value"]), ttl(request));
        let (response, open) = match request["op"].as_str().unwrap_or_default() {
            "lease" => {
                let lease = client.grant_lease(bytes(&request["key"]), ttl).await?;
                let alive = lease.keep_alive();
                (json!({"lease": lease.id().0}), Open::Lease(lease, alive))
            }
            "lock" => {
                let lock = client.lock(name).ttl(ttl).value(value).acquire().await?;
                (granted(&lock.guard()), Open::Lock(lock))
            }
            "campaign" => {
                let leadership = client.election(name).ttl(ttl).campaign(value).await?;
                (granted(&leadership.guard()), Open::Leadership(leadership))
            }
            _ => {
                let semaphore = client.semaphore(name, permits(request));
                let permit = semaphore.ttl(ttl).value(value).acquire().await?;
                let mut response = granted(&permit.guard());
                response["slot"] = permit.slot().into();
                (response, Open::Permit(permit))
            }
        };
        self.0.lock().insert(id, open);
        Ok(response)
    }

    /// Runs `watch`, `observe` or `follow`.
    pub async fn follow(&self, id: u64, client: &Client, request: &Value) -> Outcome<Lines> {
        let lines = if request["op"] == "observe" {
            let leaders = client.election(bytes(&request["name"])).observe();
            lines_of(leaders.into_stream(), |current| vec![leader(current)])
        } else if request["op"] == "follow" {
            let prefix = bytes(&request["prefix"]);
            let states = client.follow(prefix.clone()).into_stream();
            lines_of(states, move |entries| vec![json!({"event": state(&prefix, &entries)})])
        } else {
            watch(client, request).await?
        };
        let (lines, abort) = stream::abortable(lines);
        self.0.lock().insert(id, Open::Lines(abort));
        Ok(lines.boxed())
    }

    pub fn is_held(&self, handle: u64) -> bool {
        self.0.lock().get(&handle).is_some_and(Open::is_held)
    }

    /// Runs `release` or `cancel`, and returns whether the handle was still held.
    pub async fn release(&self, handle: u64) -> Outcome<bool> {
        let Some(open) = self.0.lock().remove(&handle) else { return Ok(false) };
        let is_held = open.is_held();
        match open {
            Open::Lease(lease, alive) => {
                drop(alive);
                match lease.revoke().await {
                    Err(Error::LeaseNotFound(_)) => return Ok(false),
                    revoked => _ = revoked?,
                }
            }
            Open::Lock(lock) => lock.release().await?,
            Open::Leadership(leadership) => leadership.release().await?,
            Open::Permit(permit) => permit.release().await?,
            Open::Lines(lines) => lines.abort(),
        }
        Ok(is_held)
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Runs `inspect`, `leader` or `holders`.
pub async fn inspect(client: &Client, request: &Value) -> Outcome {
    let name = bytes(&request["name"]);
    match request["op"].as_str().unwrap_or_default() {
        "inspect" => {
            let state = client.lock(name).inspect().await?;
            let LockState { held, fencing_token, value, waiters, .. } = state;
            let value = text(&value);
            Ok(json!({"held": held, "token": fencing_token, "value": value, "waiters": waiters}))
        }
        "leader" => Ok(leader(client.election(name).leader().await?)),
        _ => {
            let state = client.semaphore(name, permits(request)).inspect().await?;
            let holders = state.holders.iter().map(|Holder { slot, fencing_token, value }| {
                json!({"slot": slot, "token": fencing_token, "value": text(value)})
            });
            Ok(json!({"holders": holders.collect::<Value>(), "waiters": state.waiters}))
        }
    }
}

async fn watch(client: &Client, request: &Value) -> Outcome<Lines> {
    let key = bytes(&request["key"]);
    let mut watch =
        if request["prefix"] == true { client.watch_prefix(key) } else { client.watch(key) };
    if let Some(token) = request["resume_token"].as_str() {
        watch = watch.resume(from_hex(token)?);
    }
    if request["grouped"] == true {
        return Ok(lines_of(watch.grouped().start().await?.into_stream(), |batch| {
            let events: Value = batch.events.iter().map(event).collect();
            vec![json!({"events": events, "resume_token": to_hex(&batch.resume_token)})]
        }));
    }
    Ok(lines_of(watch.start().await?.into_stream(), |batch: WatchBatch| {
        batch.events.iter().map(|one| json!({"event": event(one)})).collect()
    }))
}

fn lines_of<T: 'static>(
    items: impl Stream<Item = Outcome<T>> + Send + 'static,
    lines: impl Fn(T) -> Vec<Value> + Send + 'static,
) -> Lines {
    let lines = items.map(move |item| item.map_or_else(|end| vec![outcome_of(Err(end))], &lines));
    lines.flat_map(stream::iter).boxed()
}

fn granted(guard: &Guard) -> Value {
    json!({"token": guard.fencing_token(), "guard": guard.to_string()})
}

fn permits(request: &Value) -> u32 {
    u32::try_from(number(&request["permits"])).unwrap_or(u32::MAX)
}
