//! Configures name look-ups for statically linked builds.
//!
//! In such builds, for example the packages (`cargo xtask dist`), the C library is part of the program and cannot load
//! the machine's NSS plugins. `cli` calls this module before the first look-up.

/// Restricts look-ups of hosts, users and groups to DNS and the files in /etc.
///
/// Every other service in /etc/nsswitch.conf is a plugin of the machine's C library, and such a plugin crashes a
/// statically linked C library. In a dynamically linked program, this function does nothing.
pub fn disable_nss_modules() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            /// Declared in glibc's <nss.h>.
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }

        let accounts = [c"passwd", c"group", c"initgroups"].map(|database| (database, c"files"));
        for (database, services) in accounts.into_iter().chain([(c"hosts", c"files dns")]) {
            // SAFETY: both strings end with a NUL and are only read; no other thread looks names up yet.
            let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
            debug_assert_eq!(status, 0, "the databases and services are glibc's own");
        }
    }
}
