//! Unit tests that run the fuzz targets of a crate without a fuzzer's tools. Each target gets its whole corpus, then as
//! many random mutations of it as a second or two allow. The seed is fixed. `OSSC_FUZZ_SEED` sets another seed, and
//! `OSSC_FUZZ_RUNS` a larger number of mutations. A failure prints the bytes, which should be added to the corpus.

use std::collections::BTreeSet;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::TARGETS;

/// Mutated inputs for each target.
const MUTATED_INPUTS: u64 = 4_000;
/// Longest input, in bytes: long enough for every seed.
const MAX_INPUT_LEN: usize = 4096;
/// Most mutations of one input.
const MAX_MUTATIONS: usize = 6;
/// Lengths and counts that parsers meet, near the limits of their types.
const BOUNDARY_VALUES: [u64; 10] =
    [0, 1, 23, 24, 255, 65_535, 1 << 31, u32::MAX as u64, i64::MAX as u64, u64::MAX];

/// The kept inputs of a target, in the order of their names.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fuzz/corpus").join(target);
    let entries = fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let paths: BTreeSet<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    let inputs: Vec<_> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
    assert!(!inputs.is_empty(), "no corpus in {}", folder.display());
    inputs
}

fn check(name: &str, target: fn(&[u8]), bytes: &[u8], what: &str) {
    let outcome = catch_unwind(AssertUnwindSafe(|| target(bytes)));
    assert!(outcome.is_ok(), "target {name}, {what}: \"{}\"", bytes.escape_ascii());
}

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn the_corpus_finds_no_fault() {
    for &(name, target) in TARGETS {
        for input in corpus(name) {
            check(name, target, &input, "of the corpus");
        }
    }
}

#[test]
fn mutated_inputs_find_no_fault_slow() {
    let (seed, runs) = (env_number("OSSC_FUZZ_SEED", 1), env_number("OSSC_FUZZ_RUNS", MUTATED_INPUTS));
    for &(name, target) in TARGETS {
        let corpus = corpus(name);
        let mut rng = fastrand::Rng::with_seed(seed);
        for run in 0..runs {
            let mut input = rng.choice(&corpus).unwrap().clone();
            for _ in 0..rng.usize(1..=MAX_MUTATIONS) {
                mutate(&mut input, &corpus, &mut rng);
            }
            input.truncate(MAX_INPUT_LEN);
            check(name, target, &input, &format!("seed {seed}, run {run}"));
        }
    }
}

/// Applies one of the mutations that fuzzers make.
fn mutate(input: &mut Vec<u8>, corpus: &[Vec<u8>], rng: &mut fastrand::Rng) {
    let at = rng.usize(..=input.len());
    let end = (at + rng.usize(..=16)).min(input.len());
    match rng.u8(..8) {
        0 if at < input.len() => input[at] ^= 1 << rng.u8(..8),
        1 if at < input.len() => input[at] = rng.u8(..),
        2 => input.insert(at, rng.u8(..)),
        3 => drop(input.drain(at..end)),
        4 => {
            let repeated = input[at..end].to_vec();
            input.splice(at..at, repeated);
        }
        5 => {
            let number = rng.choice(BOUNDARY_VALUES).unwrap_or(0).to_le_bytes();
            let len = rng.choice([1, 2, 4, 8]).unwrap_or(8).min(input.len() - at);
            input[at..at + len].copy_from_slice(&number[..len]);
        }
        6 => {
            let text = rng.choice(BOUNDARY_VALUES).unwrap_or(0).to_string();
            input.splice(at..end, text.bytes());
        }
        _ => {
            let other = rng.choice(corpus).unwrap();
            let from = rng.usize(..=other.len());
            let to = (from + rng.usize(..=64)).min(other.len());
            input.splice(at..end, other[from..to].iter().copied());
        }
    }
}
