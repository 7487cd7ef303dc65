//! Tests of error messages and exit statuses for all foreseeable user errors. Each error must also leave the model
//! directory unchanged.
//!
//! A table lists the errors, one per row. Each is tested alone on a new test node.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::events::named;
use e2e::origin::{PREFIX, shards};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::syscall_breakpoint::failing_syscall;
use e2e::test_node::TestNode;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, getsockname, socket};
use oss_server::{ACCESS_KEY_SECRET, Config, Fault, Object, Operation, Rule};

use crate::MIB;

/// A secret that must not appear in any message.
const WRONG_SECRET: &str = "SKWRONGSECRET000001";

/// One row of the table.
struct UserError {
    /// Description of the error.
    name: &'static str,
    /// Causes the error.
    set_up: fn(&TestNode, AgentCommand) -> anyhow::Result<AgentCommand>,
    /// The expected exit status.
    status: i32,
    /// Parts of the expected message.
    message_parts: &'static [&'static str],
}

const USER_ERRORS: &[UserError] = &[
    UserError {
        name: "prefix matches nothing",
        set_up: |_, start| Ok(start.env("OSS_PATH", "oss://test-bucket/models/none/")),
        status: exit::REFUSED,
        message_parts: &["oss://test-bucket/models/none/", "matches no object"],
    },
    UserError {
        name: "no permission to list",
        set_up: |site, start| {
            let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
            site.origin().server().faults().add(Rule::new(fault).operation(Operation::List));
            Ok(start)
        },
        status: exit::REFUSED,
        message_parts: &["AccessDenied", "oss://test-bucket/", "oss:ListObjects"],
    },
    UserError {
        name: "wrong secret",
        set_up: |_, start| Ok(start.env("OSS_ACCESS_KEY_SECRET", WRONG_SECRET)),
        status: exit::REFUSED,
        message_parts: &["SignatureDoesNotMatch"],
    },
    UserError {
        name: "unknown key",
        set_up: |_, start| Ok(start.env("OSS_ACCESS_KEY_ID", "AKIDUNKNOWN00000001")),
        status: exit::REFUSED,
        message_parts: &["InvalidAccessKeyId"],
    },
    UserError {
        name: "no such bucket",
        set_up: |_, start| Ok(start.env("OSS_PATH", "oss://other-bucket/models/test/")),
        status: exit::REFUSED,
        message_parts: &["NoSuchBucket", "other-bucket"],
    },
    UserError {
        name: "no space",
        set_up: |site, start| {
            site.origin().server().put(&format!("{PREFIX}huge.bin"), Object::tiled(1, 64 << 30));
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["not enough space", "/model"],
    },
    UserError {
        name: "a directory in the way of a file",
        set_up: |site, start| {
            fs::create_dir(first_file(site)?)?;
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["in the way", "model-00001-of-00002.bin"],
    },
    UserError {
        name: "a file in the way of a file",
        set_up: |site, start| {
            fs::write(first_file(site)?, "not made by the agent")?;
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["in the way", "model-00001-of-00002.bin"],
    },
    UserError {
        name: "a file in the way of a directory",
        set_up: |site, start| {
            site.origin().server().put(&format!("{PREFIX}nested/a.bin"), Object::synthetic(1, MIB));
            fs::write(site.model_dir().join("nested"), "not made by the agent")?;
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["in the way", "nested"],
    },
    UserError {
        name: "a key that would leave the model directory",
        set_up: |site, start| {
            site.origin().server().put(&format!("{PREFIX}../../outside.bin"), Object::synthetic(1, MIB));
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["../../outside.bin"],
    },
    UserError {
        name: "model directory on proc",
        set_up: |_, start| Ok(start.env("MODEL_DIR", "/proc/sys")),
        status: exit::LOCAL,
        message_parts: &["/proc/sys", "ext4, xfs, btrfs"],
    },
    UserError {
        name: "model directory is a file",
        set_up: |site, start| {
            let file = site.scratch_dir().join("file");
            fs::write(&file, "")?;
            Ok(start.env("MODEL_DIR", file))
        },
        status: exit::LOCAL,
        message_parts: &["/file"],
    },
    UserError {
        name: "configuration is not JSON",
        set_up: |site, start| with_config(site, start, "{\"logLevel\": "),
        status: exit::USAGE,
        message_parts: &["config.json"],
    },
    UserError {
        name: "configuration with a value of the wrong type",
        set_up: |site, start| with_config(site, start, "{\"prefetch\": {\"vcpus\": \"many\"}}"),
        status: exit::USAGE,
        message_parts: &["config.json", "prefetch.vcpus", "many"],
    },
    UserError {
        name: "configuration file missing",
        set_up: |_, start| Ok(start.option("--config", "/nonexistent/config.json")),
        status: exit::USAGE,
        message_parts: &["/nonexistent/config.json"],
    },
    UserError {
        name: "unknown flag",
        set_up: |_, start| Ok(start.arg("--no-such-flag")),
        status: exit::USAGE,
        message_parts: &["--no-such-flag"],
    },
    UserError {
        name: "no OSS_PATH",
        set_up: |_, start| Ok(start.env_remove("OSS_PATH")),
        status: exit::USAGE,
        message_parts: &["OSS_PATH"],
    },
    UserError {
        name: "OSS_PATH of another scheme",
        set_up: |_, start| Ok(start.env("OSS_PATH", "ftp://test-bucket/models/")),
        status: exit::USAGE,
        message_parts: &["ftp://test-bucket/models/"],
    },
    UserError {
        name: "no MODEL_DIR",
        set_up: |_, start| Ok(start.env_remove("MODEL_DIR")),
        status: exit::USAGE,
        message_parts: &["MODEL_DIR"],
    },
    UserError {
        name: "no OSS_ENDPOINT",
        set_up: |_, start| Ok(start.env_remove("OSS_ENDPOINT")),
        status: exit::USAGE,
        message_parts: &["OSS_ENDPOINT"],
    },
    UserError {
        name: "key without a secret",
        set_up: |_, start| Ok(start.env_remove("OSS_ACCESS_KEY_SECRET")),
        status: exit::USAGE,
        message_parts: &["OSS_ACCESS_KEY_SECRET"],
    },
    UserError {
        name: "immutable directory in the model directory",
        set_up: |site, start| {
            site.origin().server().put(&format!("{PREFIX}sub/file.bin"), Object::synthetic(1, 4 * MIB));
            let directory = site.model_dir().join("sub");
            fs::create_dir(&directory)?;
            run(Command::new("chattr").arg("+i").arg(directory))?;
            Ok(start)
        },
        status: exit::LOCAL,
        message_parts: &["sub/file.bin", "Operation not permitted"],
    },
    UserError {
        name: "limit of file sizes",
        set_up: |_, start| Ok(start.wrapped_by(["prlimit", "--fsize=1000000"])),
        status: exit::LOCAL,
        message_parts: &["model-00001-of-00002.bin", "File too large"],
    },
    UserError {
        name: "too few descriptors",
        set_up: |_, start| Ok(start.wrapped_by(["prlimit", "--nofile=900:900"])),
        status: exit::KERNEL,
        message_parts: &["900 open files", "LimitNOFILE"],
    },
    UserError {
        name: "no kernel memory for the second fanotify mark",
        set_up: |_, start| Ok(start.wrapped_by(failing_syscall("fanotify_mark", "ENOMEM", 2))),
        status: exit::KERNEL,
        message_parts: &["fanotify mark", "Cannot allocate memory"],
    },
];

#[test]
fn user_errors_are_reported_and_leave_no_files() -> anyhow::Result<()> {
    let wrong: Vec<_> = USER_ERRORS
        .iter()
        .filter_map(|row| {
            let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 4 * MIB));
            let result = site.and_then(|site| {
                let start = (row.set_up)(&site, site.agent()).context("cause the error")?;
                expect_failure(&site, &start, row.status, row.message_parts)
            });
            result.err().map(|error| format!("{}: {error:#}", row.name))
        })
        .collect();
    ensure!(wrong.is_empty(), "{}", wrong.join("\n\n"));
    Ok(())
}

#[test]
fn refused_connection_to_the_endpoint_is_reported() -> anyhow::Result<()> {
    // The socket is bound, but does not listen. So no other program can use the port, and connections are refused.
    let bound = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    bind(bound.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0))?;
    let address: SockaddrIn = getsockname(bound.as_raw_fd())?;
    let endpoint = format!("http://{address}");
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 4 * MIB))?;
    expect_failure(
        &site,
        &site.agent().env("OSS_ENDPOINT", endpoint),
        exit::NETWORK,
        &["refused", &address.to_string(), "check the endpoint"],
    )
}

#[test]
fn unsupported_file_system_is_reported() -> anyhow::Result<()> {
    let disk = Scratch::mounted(FileSystem::Ramfs, 64 * MIB)?;
    let site = TestNode::on_disk(disk, Config::default(), shards(2, 4 * MIB))?;
    expect_failure(&site, &site.agent(), exit::LOCAL, &["ramfs", "ext4, xfs, btrfs"])
}

#[test]
fn untrusted_certificate_is_reported() -> anyhow::Result<()> {
    let config = Config { tls: true, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 4 * MIB))?;
    expect_failure(&site, &site.agent(), exit::NETWORK, &["certificate"])
}

/// Starts an agent that must fail with this exit status and a message that contains these parts.
fn expect_failure(site: &TestNode, start: &AgentCommand, status: i32, parts: &[&str]) -> anyhow::Result<()> {
    let before = list_tree(&site.model_dir())?;
    let ended = start.clone().arg("--exit-when-complete").run()?;
    ended.expect_status(status)?;
    let text = ended.log_text();
    for part in parts {
        ensure!(text.contains(part), "no {part:?} in the message:\n{text}");
    }
    for secret in [ACCESS_KEY_SECRET, WRONG_SECRET] {
        ensure!(!text.contains(secret), "a secret is in the message:\n{text}");
    }
    ensure!(!text.contains("panicked"), "{text}");
    // No reader was held yet, and nothing is left to clean up.
    for event in ["agent_died", "rollback_step_failed", "incomplete_file_truncated"] {
        ensure!(named(&ended.log, event).next().is_none(), "{text}");
    }
    let after = list_tree(&site.model_dir())?;
    ensure!(before == after, "the model directory was {before:?} and is {after:?}");
    Ok(())
}

/// Path, kind and size of everything below a directory, sorted.
fn list_tree(directory: &Path) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))? {
        let path = entry?.path();
        let about = fs::symlink_metadata(&path)?;
        let (kind, size) = if about.is_dir() { ("directory", 0) } else { ("file", about.len()) };
        found.push(format!("{} {kind} {size}", path.display()));
        if about.is_dir() {
            found.extend(list_tree(&path)?);
        }
    }
    found.sort();
    Ok(found)
}

fn first_file(site: &TestNode) -> anyhow::Result<std::path::PathBuf> {
    let targets = site.targets();
    Ok(targets.first().context("the first file")?.path().to_owned())
}

fn with_config(site: &TestNode, start: AgentCommand, text: &str) -> anyhow::Result<AgentCommand> {
    let file = site.scratch_dir().join("config.json");
    fs::write(&file, text)?;
    Ok(start.option("--config", file))
}

#[test]
fn an_agent_of_the_driver_leaves_its_error_in_a_file() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), Vec::new())?;
    // The log may go anywhere.
    let start = site.agent().option("--log-path", site.scratch_dir().join("log"));
    for (status, start, cause) in [
        (exit::REFUSED, start.clone(), "matches no object"),
        (exit::USAGE, start.option("--threads", "0"), "threads"),
    ] {
        let file = site.scratch_dir().join(status.to_string());
        start.env("OSSC_VOLUME_ERROR_FILE", &file).run()?.expect_status(status)?;
        let error = std::fs::read_to_string(file)?;
        ensure!(error.contains(cause), "{error}");
    }
    Ok(())
}
