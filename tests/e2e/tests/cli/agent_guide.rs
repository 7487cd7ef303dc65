//! Runs the examples for `--pid`, `--cgroup` and the service, as they are printed.
//!
//! The test's machine has two NICs, and its own /etc, /var, /run, /srv and cgroups. An ordinary user types the
//! commands, and sudo is the real one. Scripts stand for the engine and for systemctl;
//! `cargo xtask dist --try` runs the service with the real systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{Build, TIMEOUT};
use e2e::events::{EventLog, text};
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::test_node::TestNode;
use e2e::user;
use oss_server::{Fault, Operation, Rule};
use test_network::links::Links;

use crate::MIB;
use crate::network::nics::{bytes_over_link, run_in_own_thread, site};

const GUIDE: &str = include_str!("../../../../docs/guides/agent.md");
const READMES: [&str; 2] =
    [include_str!("../../../../README.md"), include_str!("../../../../README.zh-CN.md")];
const UNIT: &str = include_str!("../../../../packaging/ossc-agent.service");
const MODEL_DIR: &str = "/srv/qwen3";
/// Reads the files of its model from the last to the first.
const ENGINE: &str = r#"#!/bin/sh -e
echo reading
cat $(ls -r "$2"/*) > /dev/null
"#;
/// Lets the user run all commands as root, but pass no variable on, as the sudo of Ubuntu 25.10 and newer ignores `-E`.
const SUDOERS: &str = "Defaults env_reset, use_pty, !fqdn, !syslog, secure_path=/usr/local/bin:/usr/bin:/bin
nobody ALL=(root) NOPASSWD:NOSETENV: ALL
";
/// Starts and stops the command of the packaged unit, with only the variables of its file.
const SYSTEMCTL: &str = r#"#!/bin/sh -e
case "$*" in
"enable --now ossc-agent")
    env -i $(cat ENVIRONMENT_FILE) EXEC_START > /dev/null 2>&1 &
    echo $! > /run/service.pid
    env -i $(cat ENVIRONMENT_FILE) timeout 60 /usr/local/bin/ossc-agent status --ready visible --wait;;
"stop ossc-agent")
    kill $(cat /run/service.pid)
    while grep -qs . /proc/$(cat /run/service.pid)/cmdline; do sleep 0.05; done;;
*) exit 1;;
esac
"#;

/// A cgroup that contains all processes of a test, and kills them when it is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new() -> anyhow::Result<Self> {
        let mounts = fs::read_to_string("/proc/mounts")?;
        let tree = mounts.lines().find(|line| line.contains(" cgroup2 ")).and_then(|it| it.split(' ').nth(1));
        let path =
            Path::new(tree.context("no cgroup v2")?).join(format!("ossc-guide-{}", std::process::id()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        fs::write(self.0.join("cgroup.kill"), "1").ok();
        let removed = eventually(|| {
            fs::remove_dir(self.0.join("inference")).ok();
            Ok(fs::remove_dir(&self.0)?)
        });
        removed.unwrap_or_else(|error| eprintln!("cannot remove {}: {error}", self.0.display()));
    }
}

struct Machine {
    cgroup: Cgroup,
    disk: Scratch,
    site: TestNode,
    links: Links,
}

impl Machine {
    fn new() -> anyhow::Result<Self> {
        let links = Links::new(&[100, 100])?;
        let (site, disk) = (site(&links, 16 * MIB)?, Scratch::mounted(FileSystem::Ext4, 256 * MIB)?);
        for folder in ["bin", "srv", "etc", "work"] {
            fs::create_dir(disk.path().join(folder))?;
        }
        let of_unit = |key| UNIT.lines().find_map(|line| line.strip_prefix(key)).context("not in the unit");
        let systemctl = SYSTEMCTL.replace("ENVIRONMENT_FILE", of_unit("EnvironmentFile=-")?);
        let systemctl =
            systemctl.replace("EXEC_START", &of_unit("ExecStart=")?.replace("/usr/", "/usr/local/"));
        for (name, script) in [("vllm", ENGINE), ("systemctl", &systemctl)] {
            fs::write(disk.path().join("bin").join(name), script)?;
            fs::set_permissions(disk.path().join("bin").join(name), fs::Permissions::from_mode(0o755))?;
        }
        fs::write(disk.path().join("etc/sudoers"), SUDOERS)?;
        fs::set_permissions(disk.path().join("etc/sudoers"), fs::Permissions::from_mode(0o440))?;
        let config = GUIDE.split("```json\n").nth(1).and_then(|rest| rest.split("```").next());
        fs::create_dir(disk.path().join("etc/oss-connector"))?;
        fs::write(disk.path().join("etc/oss-connector/config.json"), config.context("no config.json")?)?;
        // Only the processes of this test see these mounts.
        let mounts = "mount --bind bin /usr/local/bin; mount --bind srv /srv
            touch bin/ossc-agent; mount --bind \"$0\" /usr/local/bin/ossc-agent
            mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work overlay /etc
            for folder in /run /var/log /var/lib; do mount -t tmpfs -o mode=755 none $folder; done";
        run(Command::new("sh")
            .args(["-ec", mounts])
            .arg(Build::UnderTest.binary()?)
            .current_dir(disk.path()))?;
        Ok(Self { cgroup: Cgroup::new()?, disk, site, links })
    }

    /// Replaces the store and the NICs of a page by those of the test.
    fn filled_in(&self, script: &str) -> String {
        let origin = self.site.origin();
        let mut script = script.replace("oss://my-bucket/qwen3/", &origin.path());
        for (name, value) in origin.environment() {
            script = script.replace(&format!("{name}=..."), &format!("{name}={value}"));
        }
        let endpoint = format!("{} OSS_REGION=cn-hangzhou", origin.server().endpoint());
        script = script.replace("oss-cn-hangzhou-internal.aliyuncs.com", &endpoint);
        script.replace("eth0,eth1", &self.links.names())
    }

    /// Runs commands in a user's shell for which the test's cgroup is the whole tree, and returns their output. `meanwhile` gets it, too.
    fn shell(
        &self,
        script: &str,
        meanwhile: impl FnOnce(&EventLog) -> anyhow::Result<()>,
    ) -> anyhow::Result<String> {
        let enter = r#"echo $$ > "$0/cgroup.procs"; mount --bind "$0" /sys/fs/cgroup; exec "$@" 2>&1"#;
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-ec", enter]).arg(&self.cgroup.0);
        shell.args(user::SETPRIV).args(["bash", "-ec", &self.filled_in(script)]);
        shell.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin").current_dir(self.disk.path());
        let mut shell = Process::spawn(shell.stdin(Stdio::null()).stdout(Stdio::piped()))?;
        let output = EventLog::read_from(shell.child().stdout.take().context("no output")?);
        meanwhile(&output)?;
        let status = shell.wait(TIMEOUT)?;
        ensure!(status.success(), "{script}\n{status}:\n{}", text(&output.snapshot()));
        Ok(text(&output.wait_for_end(TIMEOUT)))
    }

    /// Runs an example on an empty folder. Checks that the engine starts before the first byte, that both NICs carry the
    /// model, and that the order is learned.
    fn load(&self, example: &str) -> anyhow::Result<String> {
        let origin = self.site.origin();
        fs::remove_dir_all(MODEL_DIR).ok();
        origin.server().log().clear();
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let stall = origin.server().faults().add(stall);
        let output = self.shell(example, |output| {
            output.wait_for("the engine", TIMEOUT, |line| line.line() == "reading")?;
            stall.remove();
            Ok(())
        })?;
        for (file, target) in origin.files().iter().zip(origin.targets(MODEL_DIR.as_ref())) {
            target.verify_file(file.size)?;
        }
        ensure!((0..2).all(|link| bytes_over_link(&self.site, link) > 0), "a NIC was not used:\n{output}");
        let order = self.shell("sudo ossc-agent order show oss://my-bucket/qwen3/", |_| Ok(()))?;
        let places: Vec<_> = origin.files().iter().filter_map(|file| order.find(&file.key())).collect();
        ensure!(matches!(places[..], [first, last] if last < first), "{order}\nafter\n{output}");
        Ok(output)
    }
}

/// The blocks of a page that have these texts, one for each.
fn blocks(page: &str, texts: &[&str]) -> anyhow::Result<String> {
    let all = || page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    texts.iter().map(|text| all().find(|block| block.contains(text)).context(text.to_string())).collect()
}

#[test]
fn the_example_with_a_pid_learns_the_order_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| Machine::new()?.load(&blocks(GUIDE, &["export", "--pid"])?).map(drop))
}

#[test]
fn the_example_with_a_cgroup_learns_the_order_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| Machine::new()?.load(&blocks(GUIDE, &["export", "--cgroup"])?).map(drop))
}

#[test]
fn the_service_takes_the_connectors_file_writes_both_logs_and_uses_its_order_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let (machine, example) =
            (Machine::new()?, blocks(GUIDE, &["export", "systemctl enable", "order show"])?);
        let log = |name| fs::read_to_string(Path::new("/var/log/oss-connector").join(name));
        let output = machine.load(&example)?;
        ensure!(machine.links.names().split(',').all(|nic| output.contains(nic)), "no NIC in:\n{output}");
        ensure!(log("audit.log")?.contains(&machine.site.origin().files()[0].key()), "no request is logged");
        ensure!(!log("connector.log")?.contains("learned order found"), "the first load had an order");
        machine.load(&example)?;
        ensure!(log("connector.log")?.contains("learned order found"), "{}", log("connector.log")?);
        Ok(())
    })
}

#[test]
fn the_examples_without_variables_take_the_services_model_and_then_the_folders_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let machine = Machine::new()?;
        let until_complete = |text| -> anyhow::Result<String> {
            Ok(blocks(GUIDE, &[text])?.replace("4711", "$$ --exit-when-complete"))
        };
        let service = blocks(GUIDE, &["export", "systemctl enable"])?;
        let (settings, _) = service.split_once("sudo systemctl").context("no systemctl")?;
        machine.shell(settings, |_| Ok(()))?;

        machine.shell(&until_complete("sudo ossc-agent --pid 4711")?, |_| Ok(()))?;
        let origin = machine.site.origin();
        for (file, target) in origin.files().iter().zip(origin.targets(MODEL_DIR.as_ref())) {
            target.verify_file(file.size)?;
        }

        origin.server().log().clear();
        machine.shell(&until_complete("--pid 4711 --model-dir")?, |_| Ok(()))?;
        ensure!(origin.server().log().select(|_| true).is_empty(), "the store was asked");
        Ok(())
    })
}

#[test]
fn the_commands_of_the_readmes_start_the_service_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let machine = Machine::new()?;
        for readme in READMES {
            // The lines that start an agent are the alternatives to the service.
            let block = blocks(readme, &["systemctl enable"])?;
            let lines = Vec::from_iter(block.lines().filter(|line| !line.starts_with("ossc-agent ")));
            machine.load(&format!("{}\nsudo systemctl stop ossc-agent", lines.join("\n")))?;
        }
        Ok(())
    })
}

#[test]
fn the_lines_of_the_readmes_with_a_pid_and_a_cgroup_load_the_model_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let machine = Machine::new()?;
        for readme in READMES {
            let block = blocks(readme, &["--pid 4711"])?.replace("4711", "$$");
            ensure!(!block.contains("| sudo"), "a pipe leads into sudo:\n{block}");
            let exports = Vec::from_iter(block.lines().filter(|line| line.starts_with("export "))).join("\n");

            for command in ["ossc-agent --pid ", "ossc-agent --cgroup "] {
                let line = block.lines().find(|line| line.starts_with(command)).context(command)?;
                fs::remove_dir_all(MODEL_DIR).ok();
                machine.shell(&format!("{exports}\n{line} --exit-when-complete"), |_| Ok(()))?;

                let origin = machine.site.origin();
                for (file, target) in origin.files().iter().zip(origin.targets(MODEL_DIR.as_ref())) {
                    target.verify_file(file.size)?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn the_line_of_the_readmes_for_trace_reports_on_the_engine_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let machine = Machine::new()?;
        fs::create_dir(MODEL_DIR)?;
        fs::write(Path::new(MODEL_DIR).join("model.safetensors"), vec![1; 1 << 20])?;

        for readme in READMES {
            let line = blocks(readme, &["ossc-agent trace "])?;
            let output = machine.shell(&format!("MODEL_DIR={MODEL_DIR}\n{line}"), |_| Ok(()))?;
            ensure!(output.contains("reading") && output.contains("vllm"), "{output}");
        }
        Ok(())
    })
}
