//! Fuzzes the target that is named by the environment variable `OSSC_FUZZ_TARGET`.

#![no_main]

use std::env;
use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = env::var("OSSC_FUZZ_TARGET").expect("OSSC_FUZZ_TARGET");
    let all = [
        ossc_bpf::fuzzing::TARGETS,
        ossc_config::fuzzing::TARGETS,
        ossc_csi::fuzzing::TARGETS,
        ossc_formats::fuzzing::TARGETS,
        ossc_keeper::fuzzing::TARGETS,
        ossc_order::fuzzing::TARGETS,
        ossc_origin::fuzzing::TARGETS,
        ossc_peer::fuzzing::TARGETS,
        ossc_modeldir::fuzzing::TARGETS,
        ossc_sys::fanotify::fuzzing::TARGETS,
    ];
    let target = all.into_iter().flatten().find(|(known, _)| *known == name);
    target.unwrap_or_else(|| panic!("no fuzz target is called {name}")).1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
