"""A machine of the cluster: a set of namespaces with `boot.py` as process 1."""

import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from . import cgroups
from .layout import LOGS, STATE, environment
from .process import run, wait_for


def start_time(pid: int) -> str | None:
    """Tells a running process from a later one with its id (proc_pid_stat(5))."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else fields[19]


@dataclass(frozen=True)
class Machine:
    name: str

    def start(self) -> None:
        """Boots the machine. It ends with this process, unless OSSC_KEEP is set."""
        bound = [] if os.environ.get("OSSC_KEEP") else ["setpriv", "--pdeathsig=KILL"]
        unshare = ["unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--kill-child"]
        with (LOGS / f"{self.name}.log").open("a") as log:
            process = subprocess.Popen(
                [*bound, *unshare, sys.executable, "-m", "harness.boot", self.name],
                cwd=Path(__file__).parents[1],
                env=environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

        def has_booted() -> bool:
            assert process.poll() is None, f"{self.name} does not boot: {Path(log.name).read_text()}"
            pid = self.pid()
            daemon = "kube-scheduler" if self.name == "control" else "kubelet"
            return pid is not None and Path(f"/proc/{pid}/root/run/{daemon}.pid").exists()

        wait_for(f"{self.name} to boot", has_booted)

    def record(self, pid: int) -> None:
        (STATE / f"{self.name}.pid").write_text(f"{pid} {start_time(pid)}")

    def pid(self) -> int | None:
        """The id of process 1, if the machine runs."""
        try:
            pid, started = (STATE / f"{self.name}.pid").read_text().split()
        except (FileNotFoundError, ValueError):
            return None
        return int(pid) if start_time(int(pid)) == started else None

    def power_off(self) -> None:
        def has_ended() -> bool:
            cgroups.thaw(self.name)
            return not self.pid()

        if pid := self.pid():
            os.kill(pid, signal.SIGKILL)
            wait_for(f"{self.name} to end", has_ended)

    def reboot(self) -> None:
        """Only the disks of a node stay."""
        control = Machine("control")
        self.power_off()
        # The kernel removes a network namespace some time after its last process.
        control.shell(f"ip link delete {self.name} || true")
        self.start()

    def enter(self) -> list[str]:
        """The start of a command that runs on the machine."""
        return ["nsenter", f"--target={self.pid()}", "--all"]

    def shell(self, script: str) -> str:
        return run(*self.enter(), "sh", "-ec", script)

    def restart(self, daemon: str) -> None:
        """Kills a daemon, and waits until process 1 has started the next one."""
        old = self.shell(f"cat /run/{daemon}.pid")
        self.shell(f"kill -KILL {old}")
        wait_for(f"a new {daemon}", lambda: self.shell(f"cat /run/{daemon}.pid") not in (old, ""))
