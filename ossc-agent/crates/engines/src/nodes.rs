//! Finds the first node of an inference engine that runs on several machines.
//!
//! Each node of such an engine loads the same model, so the nodes can share the download. They must find each other for
//! that. The engine's own options, such as `--master-addr`, already give every node the address of the first node. ossc
//! contacts that node if its own settings name no other.

use std::net::IpAddr;

use super::arguments::Arguments;
use super::start::Start;
use super::table::ENGINES;
use crate::command_line::strip_command;
use ossc_config::{Environment, Nodes};

/// The option of torchrun that gives the address of the first node.
const TORCHRUN_OPTION: &str = "--master-addr";
/// The environment variables of LeaderWorkerSet, Ray and PyTorch's launchers that give the address of the first node.
const VARIABLES: [&str; 3] = ["LWS_LEADER_ADDRESS", "RAY_ADDRESS", "MASTER_ADDR"];

/// Examines the command `words`. `start` is the parsed command, if it starts an engine that ossc knows.
pub(super) fn of(words: &[String], start: Option<&Start<'_>>, env: &Environment) -> Nodes {
    let command_arguments = Arguments::new(words);
    let (arguments, env) = match start {
        Some(start) => (&start.arguments, &start.env),
        None => (&command_arguments, env),
    };
    let is_ray_node = (0..words.len()).any(|at| is_ray_start(&words[at..]));

    let ray_options: &[&str] = if is_ray_node { &["--address"] } else { &[] };
    // An unknown program may be a script that passes its options on, so the options of all engines count.
    let addresses = [TORCHRUN_OPTION]
        .iter()
        .chain(ENGINES.iter().flat_map(|engine| engine.first_node))
        .chain(ray_options)
        .filter_map(|name| arguments.value(name))
        .chain(VARIABLES.iter().filter_map(|name| env.get(name)));
    let slurm_host = env.get("SLURM_JOB_NODELIST").and_then(first_slurm_host);

    let is_remote =
        |host: &str| host != "localhost" && !host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    // Prefer a host that is not a loopback address.
    let hosts: Vec<String> = addresses.filter_map(host_of).map(str::to_owned).chain(slurm_host).collect();
    let first = hosts.iter().find(|host| is_remote(host.as_str())).or(hosts.first()).cloned();
    let has_several_nodes = arguments.value("--nnodes").is_some_and(|count| count != "1");

    Nodes { has_others: has_several_nodes || first.as_deref().is_some_and(is_remote), first, is_ray_node }
}

/// Whether the words begin with the command that starts a node of Ray.
pub(super) fn is_ray_start(words: &[String]) -> bool {
    strip_command(words, "ray start").is_some()
}

/// Extracts the host from `HOST`, `HOST:PORT` or a URL. Returns `None` for values such as `auto`, by which the first
/// node refers to itself.
fn host_of(address: &str) -> Option<&str> {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/');
    let host = match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next()?,
        None if address.parse::<IpAddr>().is_ok() => address,
        None => address.split(':').next()?,
    };

    let is_unspecified = ["", "auto", "local", "0.0.0.0", "::"].contains(&host);
    if is_unspecified { None } else { Some(host) }
}

/// Returns the first host of a Slurm node list, or `None` if the job has only one host.
///
/// For `rack[1-2]-gpu[03-05,9],login`, the result is `rack1-gpu03` (scontrol(1), `hostnames`).
fn first_slurm_host(list: &str) -> Option<String> {
    let mut host = String::new();
    let mut rest = list;
    // Replace each `[RANGES]` with its first number. A comma before the next bracket ends the first host.
    while let Some((head, tail)) = rest.split_once('[').filter(|(head, _)| !head.contains(',')) {
        let (ranges, after) = tail.split_once(']')?;
        let first_number = ranges.split([',', '-']).next()?;
        host.push_str(head);
        host.push_str(first_number);
        rest = after;
    }
    host.push_str(rest.split(',').next()?);

    let is_single_host = host == list;
    if is_single_host { None } else { Some(host) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(line: &str, variable: (&str, &str)) -> Nodes {
        let (words, env): (Vec<_>, _) =
            (line.split(' ').map(str::to_owned).collect(), Environment::from([variable]));
        of(&words, Start::find(&words, ossc_config::Subcommand::Run, &env).as_ref(), &env)
    }

    #[test]
    fn the_command_or_its_launcher_names_the_first_node() {
        let none = ("", "");
        for (line, variable, first, has_others) in [
            ("vllm serve /m --nnodes 2 --master-addr n0", ("MASTER_ADDR", "other"), Some("n0"), true),
            ("vllm serve /m --nnodes 2 --master-addr 0.0.0.0", none, None, true),
            ("vllm serve /m -dp 4 -dpa fd00::1", none, Some("fd00::1"), true),
            ("sglang serve /m --dist-init-addr [fd00::1]:5000", none, Some("fd00::1"), true),
            ("torchrun --master_addr=n0 a.py", none, Some("n0"), true),
            ("ray start --address n0:6379 --block", none, Some("n0"), true),
            ("ray start --head", ("RAY_ADDRESS", "auto"), None, false),
            ("server --address n0:80", none, None, false),
            ("vllm serve /m", ("RAY_ADDRESS", "ray://n0:10001"), Some("n0"), true),
            ("vllm serve /m", ("LWS_LEADER_ADDRESS", "a-0.a.default"), Some("a-0.a.default"), true),
            ("vllm serve /m", ("MASTER_ADDR", "127.0.0.1"), Some("127.0.0.1"), false),
            ("vllm serve /m", ("SLURM_JOB_NODELIST", "rack[1-2]-gpu[03,05-9],b"), Some("rack1-gpu03"), true),
            ("vllm serve /m", ("SLURM_JOB_NODELIST", "a,gpu[1-2]"), Some("a"), true),
            ("vllm serve /m", ("SLURM_JOB_NODELIST", "gpu-1"), None, false),
            (
                "env MASTER_ADDR=localhost vllm serve /m",
                ("SLURM_JOB_NODELIST", "gpu[1-2]"),
                Some("gpu1"),
                true,
            ),
            ("vllm serve /m --master-addr 127.0.0.1", ("LWS_LEADER_ADDRESS", "a-0"), Some("a-0"), true),
        ] {
            let found = nodes(line, variable);
            assert_eq!(
                (found.first.as_deref(), found.has_others),
                (first, has_others),
                "{line} {variable:?}"
            );
        }
    }
}
