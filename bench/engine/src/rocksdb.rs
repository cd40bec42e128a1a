//! RocksDB through its C interface, from a library that is opened at run time: each process takes
//! the version it is told to. Its write-ahead log is disabled, because Holdfast's engine has none.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use std::{mem, ptr, thread};

use anyhow::{Context, Result, bail, ensure};

use crate::store::{Key, Settings, Store};

/// Options besides those of all engines, for the report.
pub const OPTIONS: &str = "no write-ahead log, LZ4, dynamic levels, 7 memtables with whole-key \
                           filters, hash index in data blocks, filters and indexes outside of the \
                           cache, two background jobs; HyperClockCache where available";
/// A function that only builds with assertions contain. Those are up to 1.8 times as slow, and
/// Linux distributions ship them.
const ASSERTIONS: &str = "_ZN7rocksdb9SyncPoint11GetInstanceEv";

const RESOLVE_NOW: c_int = 2;
const LZ4: c_int = 4;
const BINARY_SEARCH_AND_HASH: c_int = 1;
const LEVEL0_TABLES: c_int = 4;
/// Number of memtables, the active one included: Holdfast stops its writers at six that wait.
const MEMTABLES: c_int = 7;

/// A pointer returned by the library.
type Handle = *mut c_void;
type CreateCache = unsafe extern "C" fn(usize, usize) -> Handle;

#[link(name = "dl")]
unsafe extern "C" {
    fn dlopen(name: *const c_char, flags: c_int) -> Handle;
    fn dlsym(library: Handle, name: *const c_char) -> Handle;
    fn dlerror() -> *const c_char;
}

/// Declares functions of the C interface without the prefix that all their names have.
macro_rules! functions {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of a library.
        #[allow(non_snake_case)]
        struct Functions {
            $($name: unsafe extern "C" fn($($type),*) $(-> $result)?,)*
            /// Newer versions recommend this cache; older ones do not offer it here.
            cache_create_hyper_clock: Option<CreateCache>,
        }

        impl Functions {
            fn of(library: Handle) -> Result<Self> {
                let hyper_clock = symbol(library, "rocksdb_cache_create_hyper_clock");
                Ok(Self {
                    $(
                        // SAFETY: the types are those that the library's header declares.
                        $name: unsafe {
                            mem::transmute::<
                                Handle,
                                unsafe extern "C" fn($($type),*) $(-> $result)?,
                            >(symbol(library, concat!("rocksdb_", stringify!($name)))?)
                        },
                    )*
                    // SAFETY: as above.
                    cache_create_hyper_clock: hyper_clock
                        .ok()
                        .map(|found| unsafe { mem::transmute::<Handle, CreateCache>(found) }),
                })
            }
        }
    };
}

functions! {
    fn options_create() -> Handle;
    fn options_destroy(options: Handle);
    fn options_set_create_if_missing(options: Handle, value: u8);
    fn options_set_write_buffer_size(options: Handle, bytes: usize);
    fn options_set_max_write_buffer_number(options: Handle, count: c_int);
    fn options_set_memtable_whole_key_filtering(options: Handle, value: u8);
    fn options_set_memtable_prefix_bloom_size_ratio(options: Handle, ratio: f64);
    fn options_set_compression(options: Handle, compression: c_int);
    fn options_set_max_background_jobs(options: Handle, jobs: c_int);
    fn options_set_bytes_per_sync(options: Handle, bytes: u64);
    fn options_set_level_compaction_dynamic_level_bytes(options: Handle, value: u8);
    fn options_set_max_bytes_for_level_base(options: Handle, bytes: u64);
    fn options_set_target_file_size_base(options: Handle, bytes: u64);
    fn options_set_level0_file_num_compaction_trigger(options: Handle, files: c_int);
    fn options_set_enable_blob_files(options: Handle, value: u8);
    fn options_set_min_blob_size(options: Handle, bytes: u64);
    fn options_set_blob_compression_type(options: Handle, compression: c_int);
    fn options_set_blob_cache(options: Handle, cache: Handle);
    fn options_set_block_based_table_factory(options: Handle, table: Handle);
    fn block_based_options_create() -> Handle;
    fn block_based_options_destroy(table: Handle);
    fn block_based_options_set_block_size(table: Handle, bytes: usize);
    fn block_based_options_set_filter_policy(table: Handle, policy: Handle);
    fn block_based_options_set_block_cache(table: Handle, cache: Handle);
    fn block_based_options_set_data_block_index_type(table: Handle, kind: c_int);
    fn block_based_options_set_data_block_hash_ratio(table: Handle, ratio: f64);
    fn filterpolicy_create_bloom_full(bits: f64) -> Handle;
    fn cache_create_lru(bytes: usize) -> Handle;
    fn cache_destroy(cache: Handle);
    fn open(options: Handle, name: *const c_char, error: *mut *mut c_char) -> Handle;
    fn close(db: Handle);
    fn writeoptions_create() -> Handle;
    fn writeoptions_destroy(options: Handle);
    fn writeoptions_disable_WAL(options: Handle, value: c_int);
    fn readoptions_create() -> Handle;
    fn readoptions_destroy(options: Handle);
    fn writebatch_create() -> Handle;
    fn writebatch_destroy(batch: Handle);
    fn writebatch_clear(batch: Handle);
    fn writebatch_put(
        batch: Handle, key: *const u8, key_bytes: usize, value: *const u8, value_bytes: usize
    );
    fn write(db: Handle, options: Handle, batch: Handle, error: *mut *mut c_char);
    fn get_pinned(
        db: Handle, options: Handle, key: *const u8, key_bytes: usize, error: *mut *mut c_char
    ) -> Handle;
    fn pinnableslice_value(slice: Handle, bytes: *mut usize) -> *const c_char;
    fn pinnableslice_destroy(slice: Handle);
    fn create_iterator(db: Handle, options: Handle) -> Handle;
    fn iter_destroy(iterator: Handle);
    fn iter_seek(iterator: Handle, key: *const u8, key_bytes: usize);
    fn iter_seek_for_prev(iterator: Handle, key: *const u8, key_bytes: usize);
    fn iter_valid(iterator: Handle) -> u8;
    fn iter_next(iterator: Handle);
    fn iter_prev(iterator: Handle);
    fn iter_key(iterator: Handle, bytes: *mut usize) -> *const u8;
    fn iter_value(iterator: Handle, bytes: *mut usize) -> *const u8;
    fn property_value(db: Handle, name: *const c_char) -> *mut c_char;
    fn property_int(db: Handle, name: *const c_char, value: *mut u64) -> c_int;
    fn flush(db: Handle, options: Handle, error: *mut *mut c_char);
    fn flushoptions_create() -> Handle;
    fn flushoptions_destroy(options: Handle);
    fn free(memory: *mut c_void);
}

static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

/// Returns the functions of the library of this process.
fn api() -> &'static Functions {
    FUNCTIONS.get().expect("a library is loaded before it is used")
}

fn symbol(library: Handle, name: &str) -> Result<Handle> {
    let name = CString::new(name)?;
    // SAFETY: the library stays open, and the name is a C string.
    let found = unsafe { dlsym(library, name.as_ptr()) };
    ensure!(!found.is_null(), "the library has no {name:?}");
    Ok(found)
}

/// Loads the library that this process measures.
///
/// # Errors
/// If it is not a library of RocksDB, or one that was built with assertions.
pub fn load(path: &Path) -> Result<()> {
    let name = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the name is a C string; the library's initializers run, as they do in every program
    // that is linked with it.
    let library = unsafe { dlopen(name.as_ptr(), RESOLVE_NOW) };
    if library.is_null() {
        // SAFETY: after a failure there is a message, which is a C string.
        bail!("{}", unsafe { CStr::from_ptr(dlerror()) }.to_string_lossy());
    }
    ensure!(
        symbol(library, ASSERTIONS).is_err(),
        "{} was built with assertions, which makes it up to 1.8 times as slow: measure a release \
         build",
        path.display()
    );
    let functions = Functions::of(library).with_context(|| path.display().to_string())?;
    ensure!(FUNCTIONS.set(functions).is_ok(), "a process measures one library");
    Ok(())
}

struct RocksDb {
    db: Handle,
    cache: Handle,
    write: Handle,
    read: Handle,
}

// SAFETY: RocksDB allows all functions that are called with these handles from several threads.
unsafe impl Send for RocksDb {}
// SAFETY: as above.
unsafe impl Sync for RocksDb {}

pub fn open(dir: &Path, settings: Settings) -> Result<Box<dyn Store>> {
    let (api, name) = (api(), CString::new(dir.as_os_str().as_bytes())?);
    let cache_bytes = usize::try_from(settings.cache_bytes)?;
    // SAFETY: every handle is used as the C interface requires and freed once. 0 as the size of an
    // entry lets the cache find out by itself.
    unsafe {
        let cache = match api.cache_create_hyper_clock {
            Some(create) => create(cache_bytes, 0),
            None => (api.cache_create_lru)(cache_bytes),
        };
        let options = options(settings, cache)?;
        let mut error = ptr::null_mut();
        let db = (api.open)(options, name.as_ptr(), &mut error);
        (api.options_destroy)(options);
        check(error)?;
        let write = (api.writeoptions_create)();
        (api.writeoptions_disable_WAL)(write, 1);
        let read = (api.readoptions_create)();
        Ok(Box::new(RocksDb { db, cache, write, read }))
    }
}

/// Returns the options, which the caller destroys. Each is either the same for all engines, or
/// recommended by RocksDB's documentation for what is measured here.
fn options(settings: Settings, cache: Handle) -> Result<Handle> {
    let api = api();
    // SAFETY: the handles are those just created; `set_block_based_table_factory` copies the
    // table's options, and the filter policy belongs to them.
    unsafe {
        let table = (api.block_based_options_create)();
        (api.block_based_options_set_block_size)(table, settings.block_bytes);
        let filter = (api.filterpolicy_create_bloom_full)(settings.filter_bits as f64);
        (api.block_based_options_set_filter_policy)(table, filter);
        (api.block_based_options_set_block_cache)(table, cache);
        // "Improving Point-Lookup Using Data Block Hash Index": less processor time for gets, with
        // this share of entries to buckets.
        (api.block_based_options_set_data_block_index_type)(table, BINARY_SEARCH_AND_HASH);
        (api.block_based_options_set_data_block_hash_ratio)(table, 0.75);
        let options = (api.options_create)();
        (api.options_set_create_if_missing)(options, 1);
        (api.options_set_write_buffer_size)(options, usize::try_from(settings.memtable_bytes)?);
        (api.options_set_max_write_buffer_number)(options, MEMTABLES);
        // Spares gets most walks through the memtable, as Holdfast's index of keys does.
        (api.options_set_memtable_whole_key_filtering)(options, 1);
        (api.options_set_memtable_prefix_bloom_size_ratio)(options, 0.1);
        (api.options_set_compression)(options, LZ4);
        (api.options_set_max_background_jobs)(options, 2);
        // From the starting set of "Setup Options and Basic Tuning", as are dynamic levels.
        (api.options_set_bytes_per_sync)(options, 1 << 20);
        (api.options_set_level_compaction_dynamic_level_bytes)(options, 1);
        (api.options_set_max_bytes_for_level_base)(options, settings.level_base_bytes);
        (api.options_set_target_file_size_base)(options, settings.table_bytes);
        (api.options_set_level0_file_num_compaction_trigger)(options, LEVEL0_TABLES);
        if let Some(bytes) = settings.apart_bytes_min {
            // Recommended for large values.
            (api.options_set_enable_blob_files)(options, 1);
            (api.options_set_min_blob_size)(options, bytes as u64);
            (api.options_set_blob_compression_type)(options, LZ4);
            // The other engines keep these values in their caches, too.
            (api.options_set_blob_cache)(options, cache);
        }
        (api.options_set_block_based_table_factory)(options, table);
        (api.block_based_options_destroy)(table);
        Ok(options)
    }
}

fn check(error: *mut c_char) -> Result<()> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: an error is a C string owned by the caller.
    unsafe {
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        (api().free)(error.cast());
        bail!("rocksdb: {text}")
    }
}

/// A batch of writes, which its thread uses again and again.
struct Batch(Handle);

thread_local! {
    // SAFETY: the batch is destroyed with its thread.
    static BATCH: Batch = Batch(unsafe { (api().writebatch_create)() });
}

impl Drop for Batch {
    fn drop(&mut self) {
        // SAFETY: the last use of the handle.
        unsafe { (api().writebatch_destroy)(self.0) };
    }
}

impl RocksDb {
    fn property(&self, name: &CStr) -> u64 {
        let mut value = 0;
        // SAFETY: the handle is open, and the name is a C string.
        unsafe { (api().property_int)(self.db, name.as_ptr(), &mut value) };
        value
    }
}

impl Store for RocksDb {
    fn write(&self, pairs: &[(Key, &[u8])]) -> Result<()> {
        let (api, mut error) = (api(), ptr::null_mut());
        // SAFETY: the library copies keys and values before it returns.
        BATCH.with(|Batch(batch)| unsafe {
            (api.writebatch_clear)(*batch);
            for (key, value) in pairs {
                let (k, v) = (key.as_ptr(), value.as_ptr());
                (api.writebatch_put)(*batch, k, key.len(), v, value.len());
            }
            (api.write)(self.db, self.write, *batch, &mut error);
        });
        check(error)
    }

    fn get(&self, key: &Key) -> Result<Option<usize>> {
        let (api, mut error) = (api(), ptr::null_mut());
        // SAFETY: the slice is read before it is destroyed, and destroyed once.
        unsafe {
            let slice = (api.get_pinned)(self.db, self.read, key.as_ptr(), key.len(), &mut error);
            check(error)?;
            if slice.is_null() {
                return Ok(None);
            }
            let mut bytes = 0;
            (api.pinnableslice_value)(slice, &mut bytes);
            (api.pinnableslice_destroy)(slice);
            Ok(Some(bytes))
        }
    }

    fn scan(&self, from: &Key, count: usize, is_backward: bool) -> Result<usize> {
        let api = api();
        let (seek, step) = match is_backward {
            true => (api.iter_seek_for_prev, api.iter_prev),
            false => (api.iter_seek, api.iter_next),
        };
        let (mut total, mut bytes) = (0, 0);
        // SAFETY: key and value are read only while the iterator is valid.
        unsafe {
            let iterator = (api.create_iterator)(self.db, self.read);
            seek(iterator, from.as_ptr(), from.len());
            for _ in 0..count {
                if (api.iter_valid)(iterator) == 0 {
                    break;
                }
                std::hint::black_box((api.iter_key)(iterator, &mut bytes));
                std::hint::black_box((api.iter_value)(iterator, &mut bytes));
                total += bytes;
                step(iterator);
            }
            (api.iter_destroy)(iterator);
        }
        Ok(total)
    }

    fn settle(&self) -> Result<()> {
        let (api, mut error) = (api(), ptr::null_mut());
        // SAFETY: the options are freed once, after their use.
        unsafe {
            let options = (api.flushoptions_create)();
            (api.flush)(self.db, options, &mut error);
            (api.flushoptions_destroy)(options);
        }
        check(error)?;
        let mut quiet = 0;
        while quiet < 5 {
            thread::sleep(Duration::from_millis(2));
            let busy = [
                c"rocksdb.mem-table-flush-pending",
                c"rocksdb.num-running-flushes",
                c"rocksdb.compaction-pending",
                c"rocksdb.num-running-compactions",
            ];
            let is_idle = busy.iter().all(|name| self.property(name) == 0);
            quiet = if is_idle { quiet + 1 } else { 0 };
        }
        Ok(())
    }

    fn level0_tables(&self) -> u64 {
        // This property is only available as text.
        // SAFETY: the value is null or a C string owned by the caller.
        unsafe {
            let name = c"rocksdb.num-files-at-level0";
            let text = (api().property_value)(self.db, name.as_ptr());
            if text.is_null() {
                return 0;
            }
            let tables = CStr::from_ptr(text).to_string_lossy().parse().unwrap_or(0);
            (api().free)(text.cast());
            tables
        }
    }

    fn filter_bytes(&self) -> Option<u64> {
        Some(self.property(c"rocksdb.estimate-table-readers-mem"))
    }
}

impl Drop for RocksDb {
    fn drop(&mut self) {
        let api = api();
        // SAFETY: the last use of every handle.
        unsafe {
            (api.writeoptions_destroy)(self.write);
            (api.readoptions_destroy)(self.read);
            (api.close)(self.db);
            (api.cache_destroy)(self.cache);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_build_with_assertions_is_refused() {
        let dir = std::env::temp_dir().join(format!("bench-engine-test-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a folder");
        let (source, library) = (dir.join("debug.c"), dir.join("libdebug.so"));
        std::fs::write(&source, format!("void {ASSERTIONS}(void) {{}}\n")).expect("a file");
        let compiled =
            Command::new("cc").arg("-shared").arg("-o").arg(&library).arg(&source).status();
        assert!(compiled.expect("Rust needs a linker, too").success());
        let refused = load(&library).expect_err("it has assertions").to_string();
        std::fs::remove_dir_all(&dir).expect("the folder is there");
        assert!(refused.contains("built with assertions"), "{refused}");
    }
}
