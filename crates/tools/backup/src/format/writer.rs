//! Writes the data objects of one backup, and uploads them in the background.
//!
//! An *object* is a file in the backup *store*, a directory or bucket. An `Archive` is a store with
//! its encryption keys.
//!
//! A *run* is a sorted sequence of records from one range (shard). Its records are packed into
//! compressed *frames*. The frames of all runs are interleaved in the same objects, and each
//! [`Run`] records the *extents* (byte ranges) that belong to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::Entropy;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;

use super::frame::{CompressedFrame, DATA_MAGIC, FrameCodec, Header, SALT_BYTES, VERSION};
use super::record::pack;
use super::{Extent, Key, OBJECT_BYTES, Object, Record, Run, object_name};
use crate::store::Store;
use crate::{Archive, Error, Result};

/// Maximum number of concurrent uploads.
const UPLOADS_MAX: u32 = 2;

/// The writer of the objects of one backup. Several runs can be written at a time.
///
/// It holds one object that is being filled and two that are being uploaded. Each call of
/// [`Writer::append`] that waits for an upload holds another one.
pub struct Writer {
    store: Arc<dyn Store>,
    directory: String,
    key: Option<Key>,
    entropy: Arc<dyn Entropy>,
    object_bytes: usize,
    /// Locked because runs share the object that is being filled.
    buffer: Mutex<WriteBuffer>,
    uploads: Arc<Semaphore>,
    /// Locked because the tasks that upload report here.
    uploaded: Arc<Mutex<UploadResults>>,
}

#[derive(Default)]
struct WriteBuffer {
    open: Option<OpenObject>,
    /// The number of objects that were begun.
    count: usize,
}

struct OpenObject {
    index: usize,
    salt: [u8; SALT_BYTES],
    /// Encrypts and checksums the frames of this object.
    codec: FrameCodec,
    content: Vec<u8>,
}

#[derive(Default)]
struct UploadResults {
    objects: BTreeMap<usize, Object>,
    failure: Option<Error>,
}

impl Writer {
    /// Returns a writer into `directory`, which encrypts with the first key of `archive`.
    pub fn new(archive: &Archive, directory: String, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            store: archive.store().clone(),
            directory,
            key: archive.key().cloned(),
            entropy,
            object_bytes: OBJECT_BYTES,
            buffer: Mutex::default(),
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX as usize)),
            uploaded: Arc::default(),
        }
    }

    /// Sets the size of objects, up to [`OBJECT_BYTES`]. An object has at least one frame.
    #[must_use]
    pub fn with_object_bytes(self, bytes: usize) -> Self {
        Self { object_bytes: bytes.min(OBJECT_BYTES), ..self }
    }

    /// Appends `records` to `run`. They must sort after those that it has.
    ///
    /// # Errors
    /// An upload has failed. The backup cannot be completed; call [`Writer::discard`].
    pub async fn append<R: Record>(&self, run: &mut Run, records: Vec<R>) -> Result<()> {
        run.records += records.len() as u64;
        run.bytes += records.iter().map(|record| record.encoded_len() as u64).sum::<u64>();
        for object in self.append_frames(run, pack(records)) {
            self.upload(object).await?;
        }
        self.check()
    }

    /// Uploads the rest, and returns all objects once they are durable.
    ///
    /// # Errors
    /// As for [`Writer::append`].
    pub async fn finish(&self) -> Result<Vec<Object>> {
        let last = self.buffer.lock().open.take();
        if let Some(object) = last {
            self.upload(object).await?;
        }
        drop(self.uploads.acquire_many(UPLOADS_MAX).await);
        self.check()?;
        let objects: Vec<Object> = self.uploaded.lock().objects.values().cloned().collect();
        assert_eq!(objects.len(), self.buffer.lock().count, "an append was abandoned");
        Ok(objects)
    }

    /// Waits for the uploads in flight, and deletes the objects. It stops at the first failure, and
    /// leaves the rest to the pruning of old backups.
    pub async fn discard(&self) {
        drop(self.uploads.acquire_many(UPLOADS_MAX).await);
        let count = self.buffer.lock().count;
        for index in 0..count {
            if self.store.delete(&self.name(index)).await.is_err() {
                return;
            }
        }
    }

    /// Adds `frames` to the open object, and returns the objects that have become full.
    fn append_frames(&self, run: &mut Run, frames: Vec<CompressedFrame>) -> Vec<OpenObject> {
        let mut full = Vec::new();
        let buffer = &mut *self.buffer.lock();
        for frame in frames {
            let is_full =
                |open: &mut OpenObject| open.content.len() + frame.bytes_max() > self.object_bytes;
            full.extend(buffer.open.take_if(is_full));
            let open = buffer.open.get_or_insert_with(|| {
                buffer.count += 1;
                self.begin(buffer.count - 1)
            });
            let offset = open.content.len() as u64;
            open.codec.append(&mut open.content, &frame);
            let (object, bytes) = (open.index as u32, open.content.len() as u64 - offset);
            match run.extents.last_mut() {
                Some(last) if last.object == object && last.offset + last.bytes == offset => {
                    last.bytes += bytes;
                }
                _ => run.extents.push(Extent { object, offset, bytes }),
            }
        }
        full
    }

    fn begin(&self, index: usize) -> OpenObject {
        let mut salt = [0; SALT_BYTES];
        self.entropy.fill(&mut salt);
        // Most increments have one small object. Later ones are filled, and must not be copied.
        let mut content = Vec::with_capacity(if index == 0 { 0 } else { self.object_bytes });
        let key_id = self.key.as_ref().map(Key::id);
        Header { version: VERSION, key_id, salt }.encode(DATA_MAGIC, &mut content);
        OpenObject { index, salt, codec: FrameCodec::new(&salt, self.key.as_ref()), content }
    }

    async fn upload(&self, object: OpenObject) -> Result<()> {
        let permit = self.uploads.clone().acquire_owned().await.expect("it is never closed");
        self.check()?;
        let (store, uploaded) = (self.store.clone(), self.uploaded.clone());
        let OpenObject { index, salt, content, .. } = object;
        let name = self.name(index);
        holdfast_runtime::spawn(async move {
            let object = Object {
                bytes: content.len() as u64,
                sha256: Bytes::copy_from_slice(digest(&SHA256, &content).as_ref()),
                salt: Bytes::copy_from_slice(&salt),
            };
            match store.put(&name, content.into()).await {
                Ok(()) => {
                    uploaded.lock().objects.insert(index, object);
                }
                Err(error) => {
                    uploaded.lock().failure.get_or_insert(error.into());
                }
            }
            drop(permit);
        });
        Ok(())
    }

    fn check(&self) -> Result<()> {
        self.uploaded.lock().failure.clone().map_or(Ok(()), Err)
    }

    fn name(&self, index: usize) -> String {
        format!("{}/{}", self.directory, object_name(index))
    }
}
