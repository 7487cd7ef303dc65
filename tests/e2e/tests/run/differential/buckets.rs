//! A seeded differential test of `run` with the URL of a bucket in the command.
//!
//! Each case is a caller and some starts. Before a start, the bucket may get a new version in any layout, and the store may go down. The
//! engine reads the same as alone, and during an outage the same as at its last start.

use anyhow::{Context, ensure};
use e2e::agent::exit;
use e2e::origin::from_store;
use e2e::python;
use oss_server::{Config, Dialect, Object};

use crate::recovery::crash_storm::{SEED_VARIABLE, env_number};
use crate::run::machine::{Machine, SHARDS, WEIGHT_BYTES, on_own_address};
use crate::run::sudo::run_as_sudoer;

const PREFIX: &str = "team/Model-1.5B";
const INDEX: &str = "model.safetensors.index.json";
/// The files of a version besides its `config.json`.
const LAYOUTS: [&[&str]; 5] = [
    &["model.safetensors"],
    &["model.safetensors", INDEX],
    &[SHARDS[0], SHARDS[1], INDEX],
    &[SHARDS[0], SHARDS[1], INDEX, "original/consolidated.00.pth", "pytorch_model.bin"],
    &["model.safetensors", "checkpoint-500/model.safetensors", "checkpoint-500/optimizer.pt"],
];
const STARTS: usize = 4;

/// Replaces the version in the bucket. A file has one of two contents, so that some stay as they are.
fn upload(machine: &Machine, random: &mut fastrand::Rng) {
    let server = machine.site.origin().server();
    for name in LAYOUTS.concat() {
        server.delete(&format!("{PREFIX}/{name}"));
    }
    let index = format!(r#"{{"weight_map": {{"a": "{}", "b": "{}"}}}}"#, SHARDS[0], SHARDS[1]);
    server.put(&format!("{PREFIX}/config.json"), Object::bytes(format!("[{}]", random.u8(..2))));
    for (name, seed) in LAYOUTS[random.usize(..LAYOUTS.len())].iter().zip(0..) {
        let variant = random.u64(..2);
        let weights = || Object::synthetic(2 * seed + variant, WEIGHT_BYTES >> (2 * variant));
        server.put(
            &format!("{PREFIX}/{name}"),
            if *name == INDEX { Object::bytes(index.clone()) } else { weights() },
        );
    }
}

fn check(case: u64, random: &mut fastrand::Rng) -> anyhow::Result<()> {
    let machine =
        from_store(Dialect::S3, || Machine::new(Config { public: true, ..on_own_address() }, Vec::new()))?;
    machine.install(
        "vllm",
        &format!("#!{}\n{}", python::interpreter()?.display(), include_str!("streamer.py")),
    )?;
    let caller = match case % 3 {
        0 => machine.run(),
        1 => run_as_sudoer(&machine)?,
        _ => machine.run_with_agent(),
    };
    let mut expected = String::new();
    for start in 0..STARTS {
        let url = format!("s3://test-bucket/{PREFIX}{}", if random.bool() { "/" } else { "" });
        let (words, is_down) = (["vllm", "serve", &url], start > 0 && random.u8(..4) == 0);
        if start == 0 || random.u8(..3) > 0 {
            upload(&machine, random);
        }
        if !is_down {
            expected = String::from_utf8(machine.alone(&words)?.stdout)?;
            ensure!(expected.contains(".safetensors"), "the engine fails alone");
        }
        machine.site.origin().server().set_refusing(is_down)?;
        let ended = caller.clone().env_remove("OSSC_FROM").command(words).run()?;
        machine.site.origin().server().set_refusing(false)?;
        machine.wait_until_idle()?;
        ended.expect_status(exit::OK)?;
        let log = ended.log_text();
        ensure!(
            ended.output.trim() == expected.trim(),
            "start {start}: {}\nis not\n{expected}\n{log}",
            ended.output
        );
        ensure!(log.contains("loaded") && !log.contains("streamed"), "start {start} has run alone: {log}");
    }
    Ok(())
}

#[test]
fn an_engine_reads_the_same_from_its_url_as_without_run_slow() -> anyhow::Result<()> {
    let (seed, count) = (env_number(SEED_VARIABLE, 1)?, env_number("OSSC_TEST_CASES", 6)?);
    let mut random = fastrand::Rng::with_seed(seed);
    for case in 0..count {
        check(case, &mut random).with_context(|| format!("case {case} of {SEED_VARIABLE}={seed}"))?;
    }
    println!("0 of {count} cases of {SEED_VARIABLE}={seed} differ");
    Ok(())
}
