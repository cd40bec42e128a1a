//! Restricts name lookups in a binary that is statically linked with glibc.
//!
//! Such a binary still reads `/etc/nsswitch.conf` and loads the modules listed there. They belong
//! to the host's glibc, and can crash a binary that contains another version. The services `files`
//! and `dns` are built into glibc since version 2.34.
#![allow(unsafe_code)]

/// Makes host lookups use only `/etc/hosts` and DNS if glibc is linked statically, and does nothing
/// otherwise. Call it at the start of `main`, before any lookup.
pub fn restrict() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if cfg!(target_feature = "crt-static") {
        glibc::restrict();
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use std::ffi::{CStr, c_char, c_int};

    /// The databases that the standard library can reach, with their services: the first two
    /// through `getaddrinfo`, and `passwd` through `home_dir`.
    const DATABASES: [(&CStr, &CStr); 3] =
        [(c"hosts", c"files dns"), (c"services", c"files"), (c"passwd", c"files")];

    unsafe extern "C" {
        /// Overrides the line of `database` in `/etc/nsswitch.conf`; declared in `<nss.h>`.
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }

    pub(super) fn restrict() {
        for (database, services) in DATABASES {
            // It fails only without memory, or if `/etc/nsswitch.conf` cannot be parsed or read.
            // Lookups then fail with their own error, and IP addresses still work.
            // SAFETY: both strings end in NUL and are static, and glibc only reads them.
            let _ = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
}
